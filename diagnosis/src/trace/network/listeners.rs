//! Compares a route with the listeners of its Gateways, and a listener with the certificates that
//! exist.

use serde::Deserialize;
use skiff_api::reasons;

use super::{Scope, gateway, join_sorted};
use crate::object::Object;
use crate::trace::correction::Correction;

/// One item of a Gateway's `spec.listeners`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Listener {
    name: String,
    port: i64,
    protocol: String,
    hostname: Option<String>,
    tls: ListenerTls,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListenerTls {
    certificate_refs: Vec<Reference>,
}

/// A reference to a Secret in `certificateRefs`, or to a Gateway in `parentRefs`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reference {
    name: String,
    namespace: Option<String>,
    section_name: Option<String>,
    port: Option<i64>,
}

/// Returns advice for a route that no listener of its Gateways accepts. `reason` comes from the
/// route's `Accepted` condition. `gateways` lacks the Gateways of other namespaces.
pub(super) fn unattached_route_remedy(
    reason: &str,
    route: &Object,
    gateways: &[&Object],
) -> String {
    let listeners: Vec<Listener> =
        gateways.iter().flat_map(|gateway| listeners_of(gateway)).collect();
    match reason {
        reasons::NO_MATCHING_LISTENER_HOSTNAME => correct_hostname(route, &listeners)
            .unwrap_or_else(|| {
                "Make the route's hostnames match the hostname of its listener.".into()
            }),
        reasons::NO_MATCHING_PARENT => {
            let names = join_sorted(listeners.iter().map(|listener| &listener.name));
            let separator = if names.is_empty() { "" } else { ": " };
            let correction = correct_parent_reference(route, &listeners).unwrap_or_default();
            format!(
                "{correction}The parentRef's sectionName and port must be those of a \
                 listener{separator}{names}."
            )
        }
        // By default, a listener accepts the routes of its own namespace. So for a Gateway in the
        // route's namespace, the protocol is the more likely cause.
        reasons::NOT_ALLOWED_BY_LISTENERS if !listeners.is_empty() => format!(
            "The listener's protocol ({}) must fit the route's kind ({}), and the listener's \
             allowedRoutes must include namespace {}.",
            join_sorted(listeners.iter().map(|listener| &listener.protocol)),
            route.kind.name(),
            route.metadata.namespace
        ),
        reasons::NOT_ALLOWED_BY_LISTENERS => format!(
            "Create the route in the Gateway's namespace, or let the listener's allowedRoutes \
             include namespace {}. By default, allowedRoutes.namespaces.from is Same. The \
             listener's protocol must also fit the route's kind.",
            route.metadata.namespace
        ),
        _ => String::new(),
    }
}

/// Returns advice for the listener `name` of `gateway`, whose certificate cannot be used.
pub(super) fn certificate_remedy(scope: &Scope<'_>, gateway: &Object, name: &str) -> String {
    let listener = listeners_of(gateway).into_iter().find(|listener| listener.name == name);
    let references = listener.map(|listener| listener.tls.certificate_refs).unwrap_or_default();
    let certificates: Vec<&str> = gateway::certificate_names(scope).collect();
    let wrong = references.iter().find(|reference| {
        reference.namespace.is_none() && !certificates.contains(&reference.name.as_str())
    });
    match wrong.and_then(|reference| Correction::find(&reference.name, certificates)) {
        Some(correction) => {
            let create = "create the Secret with `skiffctl create secret tls`.";
            correction.advise_or("the listener's certificateRefs", create)
        }
        None => "In the listener's certificateRefs, specify a Secret that was created with \
                 `skiffctl create secret tls`."
            .into(),
    }
}

fn correct_hostname(route: &Object, listeners: &[Listener]) -> Option<String> {
    let hostnames: Vec<String> = skiff_codec::decode(&route.spec.hostnames).ok()?;
    let accepted = listeners.iter().filter_map(|listener| listener.hostname.as_deref());
    let correction = Correction::find(hostnames.first()?, accepted)?;
    Some(format!("{}, which its listener accepts.", correction.advise("the route's hostname")))
}

/// Corrects a `sectionName` or a `port` in the route's `parentRefs` that no listener has.
fn correct_parent_reference(route: &Object, listeners: &[Listener]) -> Option<String> {
    let parents: Vec<Reference> = skiff_codec::decode(&route.spec.parent_refs).ok()?;
    let names: Vec<&str> = listeners.iter().map(|listener| listener.name.as_str()).collect();
    for parent in parents {
        let section = parent.section_name.as_deref();
        if let Some(wrong) = section.filter(|section| !names.contains(section)) {
            return Some(Correction::find(wrong, names)?.advise("sectionName") + ". ");
        }

        let named_listeners =
            listeners.iter().filter(|listener| section.is_none_or(|name| name == listener.name));
        let ports: Vec<i64> = named_listeners.map(|listener| listener.port).collect();
        if let Some(wrong) = parent.port.filter(|port| !ports.is_empty() && !ports.contains(port)) {
            return Some(format!(
                "Change the parentRef's port from {wrong} to {}. ",
                join_sorted(ports)
            ));
        }
    }
    None
}

fn listeners_of(gateway: &Object) -> Vec<Listener> {
    skiff_codec::decode(&gateway.spec.listeners).unwrap_or_default()
}
