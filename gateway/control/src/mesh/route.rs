//! Attaches a Gateway API route to the Services among its parents.
//!
//! A route in the Service's namespace is a producer route, and applies to all clients. A route in
//! another namespace is a consumer route. It replaces the producer routes, but only for the clients
//! in the route's namespace.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway_dataplane::table::{AppProtocol, Policy};

use super::attachment::{RouteAttachment, Selector};
use super::endpoints::EndpointLists;
use super::istio::TranslatedIstioObjects;
use super::service::app_protocol;
use crate::gateway_api::backends::BackendClient;
use crate::gateway_api::route::RouteRules;
use crate::gateway_api::rules;
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::resources::route::{BackendRef, RouteObject};
use crate::resources::service::{PortRef, Service};
use crate::resources::{Reference, quoted};
use crate::services::find_service_port;
use crate::translation::TranslationContext;

/// The result of applying a route, such as an HTTPRoute, to one of the Services in its
/// `parentRefs`.
pub(super) struct ParentService {
    /// The index of the Service in the route's `parentRefs`.
    pub(super) index: usize,
    /// The reason why the route is not accepted for this parent.
    pub(super) refused: Option<Problem>,
    /// The translated rules. They are used only to report problems in the route's status.
    pub(super) rules: RouteRules,
    pub(super) attachments: Vec<Arc<RouteAttachment>>,
}

pub(super) fn plan_mesh_route(
    scope: TranslationContext<'_>,
    lists: &EndpointLists,
    istio: &TranslatedIstioObjects,
    route: &RouteObject,
) -> Vec<ParentService> {
    let references = route.spec.parent_refs.iter().enumerate();
    let parents = references.filter(|(_, to)| to.has_kind("Service")).map(|(index, reference)| {
        let namespace = reference.namespace.as_deref().unwrap_or(&scope.key.namespace);
        let service = ObjectKey::new(Kind::Service, namespace, &reference.name);
        let ports = select_parent_ports(scope, &service, reference);
        let attach = |port: &u16| {
            Arc::new(attach_route_to_port(scope, lists, istio, route, &service, *port))
        };
        let attachments = ports.iter().flatten().map(attach).collect();
        let (rules, _) = plan_rules(scope, lists, istio, route, None);
        let refused = ports.err().or_else(|| rules.rejection_reason().cloned());
        ParentService { index, refused, rules, attachments }
    });
    parents.collect()
}

/// Returns the ports of the parent Service `key` that the entry of `parentRefs` selects.
fn select_parent_ports(
    scope: TranslationContext<'_>,
    key: &ObjectKey,
    reference: &Reference,
) -> Result<Vec<u16>, Problem> {
    let missing = |message| Problem::new(reasons::NO_MATCHING_PARENT, message);
    let unsupported = |message| Problem::new("UnsupportedValue", message);
    // Accept the group `core` too, because Linkerd's guides use it. If the group is omitted, the
    // API server fills in the group of Gateways, which is wrong for a Service.
    let group = reference.group.as_deref().unwrap_or_default();
    if !matches!(group, "" | "core") {
        return Err(missing(format!(
            "{key} is not in the API group {}; set group: \"\" in parentRefs",
            quoted(group)
        )));
    }
    let service: Service = scope.reader.require(key).map_err(|error| missing(error.message))?;
    if service.spec.cluster_addresses().is_empty() {
        return Err(unsupported(format!(
            "{key} has no cluster IP, so the mesh cannot recognise requests to it; use it as a \
             backend of a Service that has a cluster IP"
        )));
    }
    let mut ports = Vec::from_iter(service.spec.tcp_ports().filter(|port| {
        reference.port.is_none_or(|wanted| wanted == port.port)
            && reference.section_name.as_ref().is_none_or(|name| *name == port.name)
    }));
    if ports.is_empty() {
        return Err(missing(format!(
            "{key} has no TCP port that matches parentRefs; check sectionName and port"
        )));
    }
    ports.retain(|port| {
        scope.key.kind == Kind::TcpRoute || app_protocol(port) != AppProtocol::Opaque
    });
    if ports.is_empty() {
        return Err(unsupported(format!(
            "the port of {key} is not an HTTP port according to its name or appProtocol; set \
             appProtocol: http"
        )));
    }
    Ok(ports.into_iter().map(|port| port.port).collect())
}

fn attach_route_to_port(
    scope: TranslationContext<'_>,
    lists: &EndpointLists,
    istio: &TranslatedIstioObjects,
    route: &RouteObject,
    service: &ObjectKey,
    port: u16,
) -> RouteAttachment {
    // A rule without backends sends its requests to the Service and port that the client has
    // dialled.
    let dialled = BackendRef {
        namespace: Some(service.namespace.to_string()),
        name: service.name.to_string(),
        port: Some(port),
        ..BackendRef::default()
    };
    let (RouteRules { http, stream, .. }, policies) =
        plan_rules(scope, lists, istio, route, Some(&dialled));
    let (rank, namespaces) = if scope.key.namespace == service.namespace {
        (RouteAttachment::PRODUCER_RANK, Vec::new())
    } else {
        (RouteAttachment::CONSUMER_RANK, vec![scope.key.namespace.to_string()])
    };
    RouteAttachment {
        http,
        stream,
        policies,
        ..RouteAttachment::new(service, port, rank, namespaces)
    }
}

/// Converts the `spec.rules` of a Gateway API route into routes of the mesh proxy.
///
/// A backend Service can have its own policies. For HTTP, they are added to each route that uses
/// the backend. For a TCPRoute, they are returned as the second value instead.
fn plan_rules(
    scope: TranslationContext<'_>,
    lists: &EndpointLists,
    istio: &TranslatedIstioObjects,
    object: &RouteObject,
    default_backend: Option<&BackendRef>,
) -> (RouteRules, Vec<Arc<Policy>>) {
    let TranslationContext { reader, policies, .. } = scope;
    let by_upstream = RefCell::new(BTreeMap::new());
    let resolve = |key: &ObjectKey, port: &PortRef| {
        let upstream = lists.resolve_upstream(reader, key, port, &Selector::new())?;
        let service: Service = reader.get(key).unwrap_or_default();
        let (port, _) = find_service_port(key, &service.spec, port, "TCP")?;
        let native = policies.outbound_policies_for(reader, key, &port.name);
        let policy = istio
            .destination_rules_for(reader, key)
            .policy_for_upstream(&upstream, port.port, "", native)?;
        by_upstream.borrow_mut().extend(policy.map(|policy| (upstream.name.clone(), policy)));
        Ok(upstream)
    };
    let client = BackendClient::Member { resolve: &resolve, default_backend };
    let mut rules = rules::plan_rules(scope, client, object);
    if rules.stream.is_some() {
        return (rules, by_upstream.into_inner().into_values().collect());
    }
    for (name, policy) in by_upstream.into_inner() {
        for route in &mut rules.http {
            let mut upstreams = route.backends.iter().flat_map(|backend| &backend.upstream);
            if upstreams.any(|upstream| upstream.name == name) {
                Arc::make_mut(route).policies.push(Arc::clone(&policy));
            }
        }
    }
    (rules, Vec::new())
}
