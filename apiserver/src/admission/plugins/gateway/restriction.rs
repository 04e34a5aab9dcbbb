//! GatewayRestriction: allows the gateway's ServiceAccount only the writes that its routes need.
//!
//! Every node can get the gateway's token, so the token must not give much power. RBAC decides
//! which kinds the ServiceAccount may write, and this plug-in checks the contents. It prevents
//! three attacks:
//!
//! - making a route refer to more Secrets, which the gateway could then read;
//! - taking over the traffic of other Services;
//! - scaling up other Deployments until one of their pods is scheduled to the attacker's node.
//!
//! The mesh's ServiceAccount writes only statuses, and the same rule for statuses applies to it.

use std::net::IpAddr;

use k8s_openapi::api::autoscaling::v1::ScaleSpec;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::Value;
use skiff_api::gateway::{
    CLASS, CONTROLLER, GROUP, INGRESS_SERVICE, MANAGED_BY, NAME, NAMESPACE, POLICY_GROUP,
    SLICE_MANAGED_BY, service_name, service_type,
};

use crate::admission::typed::label;
use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct GatewayRestriction;

impl Plugin for GatewayRestriction {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.user.is_built_in_proxy() {
            return Ok(());
        }
        let info = request.info;
        let old = request.decode_metadata(request.old_object_or_null())?;
        let new = request.decode_metadata(object)?;
        let has_gateway_label = |key| {
            label(&new, key) == Some(NAME)
                && (request.old.is_none() || label(&old, key) == Some(NAME))
        };
        let deletes = !request.is_write();
        let (is_allowed, rule) = match (&*info.api_group, &*info.resource, &*info.subresource) {
            // A status update must not change the metadata, because the annotations of an Ingress
            // can refer to Secrets and select its class.
            (_, _, "status") => (
                old.annotations == new.annotations
                    && old.labels == new.labels
                    && old.finalizers == new.finalizers,
                "write a status without changing metadata",
            ),
            ("", "services", _) => (
                has_gateway_label(MANAGED_BY)
                    && (deletes || service_matches_gateway_or_ingress_class(request, object)?),
                "write its own Services, as their Gateway or IngressClass describes them",
            ),
            ("discovery.k8s.io", "endpointslices", _) => (
                has_gateway_label(SLICE_MANAGED_BY)
                    && (deletes || belongs_to_gateway_service(request, &new)?),
                "write its own EndpointSlices of its own Services",
            ),
            (_, _, "scale") => (
                request.decode_spec::<ScaleSpec>(object)?.replicas <= Some(1)
                    && is_scale_to_zero_target(request),
                "scale a Deployment to 0 or 1 replicas, and only if a TrafficPolicy refers to \
                 it in scaleToZero",
            ),
            _ => return Ok(()),
        };
        let account_name = request.user.name.rsplit(':').next().unwrap_or_default();
        if is_allowed {
            Ok(())
        } else {
            Err(request.forbidden(format!("{account_name} can only {rule}")))
        }
    }
}

// This plug-in reads Gateways, GatewayClasses and TrafficPolicies to decide whether the gateway may
// make a write. The following types contain the necessary fields. A write is not allowed if it
// depends on a missing field.

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GatewaySpec {
    gateway_class_name: Option<String>,
    addresses: Option<Vec<Address>>,
}

#[derive(Deserialize)]
struct Address {
    value: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GatewayClassSpec {
    controller_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TrafficPolicySpec {
    scale_to_zero: Option<ScaleToZero>,
}

#[derive(Deserialize)]
struct ScaleToZero {
    deployment: Option<String>,
}

/// The type and the addresses that a Gateway or an IngressClass requests for its Service.
struct DesiredServiceSettings {
    service_type: String,
    addresses: Vec<String>,
}

/// Checks a Service that the gateway wants to write. Returns true if all of these conditions are
/// met:
///
/// - The Service has the type that its Gateway or IngressClass requests.
/// - Each external IP is requested by the Gateway, or was already set on the Service.
/// - The selector, the external name and the load balancer IP are unchanged.
fn service_matches_gateway_or_ingress_class(
    request: &Attributes<'_>,
    service: &Value,
) -> Result<bool, ApiError> {
    let Service { metadata, spec, .. } = request.decode(service)?;
    let Some(desired) = desired_service_settings(request, &metadata)? else { return Ok(false) };
    let old = request.decode::<Service>(request.old_object_or_null())?.spec.unwrap_or_default();
    let new = spec.unwrap_or_default();
    let parse_ip = |text: &String| text.parse::<IpAddr>().ok();
    let allowed: Vec<_> = desired
        .addresses
        .iter()
        .chain(old.external_ips.iter().flatten())
        .filter_map(parse_ip)
        .collect();
    let is_allowed =
        |text: &String| parse_ip(text).is_some_and(|address| allowed.contains(&address));
    Ok(new.type_ == Some(desired.service_type)
        && new.external_ips.iter().flatten().all(is_allowed)
        && new.selector == old.selector
        && new.external_name == old.external_name
        && new.load_balancer_ip == old.load_balancer_ip)
}

/// `request` writes a Service. This function finds the Service's Gateway or IngressClass, and
/// returns the type and addresses that the Service should have. Returns `None` if the Service
/// belongs neither to the Ingresses nor to a Gateway that Skiff manages.
fn desired_service_settings(
    request: &Attributes<'_>,
    service: &ObjectMeta,
) -> Result<Option<DesiredServiceSettings>, ApiError> {
    let objects = request.objects;
    let namespace = &request.info.namespace;
    let name = &request.info.name;
    if namespace == NAMESPACE && name == INGRESS_SERVICE {
        // The IngressClass may be missing, because the gateway serves Ingresses even without it.
        let class = objects.get("networking.k8s.io", "ingressclasses", "", CLASS);
        let service_type = service_type(&class.unwrap_or_default()).to_owned();
        return Ok(Some(DesiredServiceSettings { service_type, addresses: Vec::new() }));
    }
    let mut owners = service.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| service_name(&owner.name) == *name) else {
        return Ok(None);
    };
    let Some(gateway) = objects.get(GROUP, "gateways", namespace, &owner.name) else {
        return Ok(None);
    };
    let spec: GatewaySpec = request.decode_spec(&gateway)?;
    let class = spec
        .gateway_class_name
        .and_then(|class_name| objects.get(GROUP, "gatewayclasses", "", &class_name));
    let class: GatewayClassSpec = request.decode_spec(&class.unwrap_or_default())?;
    if class.controller_name.as_deref() != Some(CONTROLLER) {
        return Ok(None);
    }
    Ok(Some(DesiredServiceSettings {
        service_type: service_type(&gateway).to_owned(),
        addresses: spec
            .addresses
            .into_iter()
            .flatten()
            .filter_map(|address| address.value)
            .collect(),
    }))
}

fn belongs_to_gateway_service(
    request: &Attributes<'_>,
    slice: &ObjectMeta,
) -> Result<bool, ApiError> {
    let name = label(slice, "kubernetes.io/service-name").unwrap_or_default();
    let service = request.objects.get("", "services", &request.info.namespace, name);
    let service = request.decode_metadata(&service.unwrap_or_default())?;
    Ok(request.info.name.starts_with(name) && label(&service, MANAGED_BY) == Some(NAME))
}

fn is_scale_to_zero_target(request: &Attributes<'_>) -> bool {
    let policies = request.objects.list(POLICY_GROUP, "trafficpolicies", &request.info.namespace);
    let specs =
        policies.iter().filter_map(|policy| request.decode_spec::<TrafficPolicySpec>(policy).ok());
    specs.filter_map(|spec| spec.scale_to_zero?.deployment).any(|name| name == request.info.name)
}
