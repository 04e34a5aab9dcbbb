//! GatewayRestriction: limits the gateway's writes to what its routes ask for.
//!
//! Every node can get the gateway's token. RBAC decides by kind; this plug-in keeps the
//! account from naming further Secrets, from taking the traffic of other Services, and
//! from scaling other Deployments until one of their pods lands on its node. The mesh's
//! account writes only statuses, under the same rule.

use std::net::IpAddr;

use serde_json::Value;
use skiff_api::gateway::{
    CLASS, CONTROLLER, GROUP, INGRESS_SERVICE, MANAGED_BY, NAME, NAMESPACE, POLICY_GROUP,
    SLICE_MANAGED_BY, service_name, service_type,
};
use skiff_api::meta;
use skiff_api::untyped::items;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct GatewayRestriction;

impl Plugin for GatewayRestriction {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.user.is_built_in_proxy() {
            return Ok(());
        }
        let (info, old) = (request.info, request.old.unwrap_or(&Value::Null));
        let is_marked = |label| {
            [object].into_iter().chain(request.old).all(|it| meta::label(it, label) == Some(NAME))
        };
        let deletes = !request.is_write();
        let (is_allowed, rule) = match (&*info.api_group, &*info.resource, &*info.subresource) {
            // The annotations of an Ingress name Secrets and its class.
            (_, _, "status") => (
                ["annotations", "labels", "finalizers"]
                    .iter()
                    .all(|field| old["metadata"][field] == object["metadata"][field]),
                "write a status without changing metadata",
            ),
            ("", "services", _) => (
                is_marked(MANAGED_BY) && (deletes || fits_frontend(request, old, object)),
                "write its own Services, as their Gateway or IngressClass describes them",
            ),
            ("discovery.k8s.io", "endpointslices", _) => (
                is_marked(SLICE_MANAGED_BY) && (deletes || has_own_service(request, object)),
                "write its own EndpointSlices of its own Services",
            ),
            (_, _, "scale") => (
                object["spec"]["replicas"].as_u64() <= Some(1) && scales_to_zero(request),
                "scale a Deployment that a TrafficPolicy names in scaleToZero, to 0 or 1",
            ),
            _ => return Ok(()),
        };
        let name = request.user.name.rsplit(':').next().unwrap_or_default();
        if is_allowed { Ok(()) } else { Err(request.forbidden(format!("{name} can only {rule}"))) }
    }
}

/// Whether a Service gets no other addresses and targets than its frontend asks for. Values
/// that users have set may stay.
fn fits_frontend(request: &Attributes<'_>, old: &Value, service: &Value) -> bool {
    let Some(frontend) = frontend(request, service) else { return false };
    let (old, spec) = (&old["spec"], &service["spec"]);
    let ip = |text: &Value| text.as_str()?.parse::<IpAddr>().ok();
    let asked = items(&frontend["spec"]["addresses"]).iter().map(|address| &address["value"]);
    let allowed = Vec::from_iter(asked.chain(items(&old["externalIPs"])).filter_map(ip));
    spec["type"] == service_type(&frontend)
        && items(&spec["externalIPs"])
            .iter()
            .all(|it| ip(it).is_some_and(|it| allowed.contains(&it)))
        && ["selector", "externalName", "loadBalancerIP"].iter().all(|of| spec[of] == old[of])
}

/// The Gateway or IngressClass whose Service has this name.
fn frontend(request: &Attributes<'_>, service: &Value) -> Option<Value> {
    let (objects, namespace, name) = (request.objects, &request.info.namespace, &request.info.name);
    if namespace == NAMESPACE && name == INGRESS_SERVICE {
        // Ingresses are served without the class, too.
        let class = objects.get("networking.k8s.io", "ingressclasses", "", CLASS);
        return Some(class.unwrap_or_default());
    }
    let owners = items(&service["metadata"]["ownerReferences"]);
    let owner =
        owners.iter().filter_map(|it| it["name"].as_str()).find(|it| service_name(it) == *name)?;
    let gateway = objects.get(GROUP, "gateways", namespace, owner)?;
    let class = gateway["spec"]["gatewayClassName"].as_str()?;
    let class = objects.get(GROUP, "gatewayclasses", "", class)?;
    (class["spec"]["controllerName"] == CONTROLLER).then_some(gateway)
}

fn has_own_service(request: &Attributes<'_>, slice: &Value) -> bool {
    let name = meta::label(slice, "kubernetes.io/service-name").unwrap_or_default();
    let service = request.objects.get("", "services", &request.info.namespace, name);
    request.info.name.starts_with(name)
        && service.is_some_and(|service| meta::label(&service, MANAGED_BY) == Some(NAME))
}

fn scales_to_zero(request: &Attributes<'_>) -> bool {
    let policies = request.objects.list(POLICY_GROUP, "trafficpolicies", &request.info.namespace);
    policies.iter().any(|policy| policy["spec"]["scaleToZero"]["deployment"] == request.info.name)
}
