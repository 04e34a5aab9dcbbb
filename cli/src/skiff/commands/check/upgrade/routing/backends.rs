//! Finds the backends that the routes of accounts may not use, such as the ports of a node.
//!
//! The gateway checks a backend's address only when it connects. This module runs the same check
//! for each address that the backend has now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use skiff_api::gateway::{MANAGED_BY, NAME};
use skiff_api::meta;
use skiff_gateway_control::check::Name;
use skiff_gateway_control::{FrontendPortGroup, Kind, ObjectKey, WatchedObjects};
use skiff_gateway_dataplane::table::{
    Address, Backend, Filter, Policy, Protocol, Serves, Source, Upstream,
};

use crate::skiff::commands::check::finding::Finding;

/// The longest time to wait for the addresses of one host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn refused_addresses(
    frontends: &[FrontendPortGroup],
    accounts: &BTreeSet<String>,
) -> Vec<Finding> {
    // A route appears at several ports and hosts, but needs only one check of each server.
    let mut upstreams = BTreeMap::new();
    for (object, upstream) in frontends.iter().flat_map(list_upstreams) {
        if let Some(fence) = upstream.endpoints.fence()
            && accounts.contains(&object.namespace)
        {
            upstreams.insert((object, &upstream.name, fence.id()), upstream);
        }
    }
    let checks = upstreams.iter().map(|((object, ..), upstream)| check_upstream(object, upstream));
    join_all(checks).await.into_iter().flatten().collect()
}

/// Reports the ExternalName Services of accounts that point to another namespace's Gateway, or to
/// the Ingresses. The routing table has no address for such a backend.
pub(super) fn aliases_of_gateways(
    objects: &WatchedObjects,
    accounts: &BTreeSet<String>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for key in objects.keys(Kind::Service) {
        let service = objects.value(&key);
        let host = service.pointer("/spec/externalName").and_then(Value::as_str).unwrap_or("");
        let [name, namespace, "svc", ..] = Vec::from_iter(host.split('.'))[..] else { continue };
        let target = objects.value(&ObjectKey::new(Kind::Service, namespace, name));
        if accounts.contains(meta::namespace(&service))
            && meta::namespace(&service) != namespace
            && meta::label(&target, MANAGED_BY) == Some(NAME)
        {
            findings.push(Finding::warning(
                Name::from(&key).to_string(),
                format!("an account's routes need a ReferenceGrant to forward to {host}"),
                "let the routes use the application's Service instead of the gateway",
            ));
        }
    }
    findings
}

async fn check_upstream(object: &Name, upstream: &Upstream) -> Option<Finding> {
    let fence = upstream.endpoints.fence()?;
    let mut addresses = Vec::new();
    for endpoint in upstream.endpoints.get().iter() {
        addresses.extend(resolve(&endpoint.address).await);
    }
    let refusal = addresses.into_iter().find_map(|address| fence.check(address).err())?;
    let text = format!("cannot connect to {}, because {refusal}", upstream.name);
    Some(Finding::with_fix(object.to_string(), &text))
}

/// Returns no address for a Service's name, because only the DNS of pods knows such names.
async fn resolve(address: &Address) -> Vec<SocketAddr> {
    match address {
        Address::Ip(address) => vec![*address],
        Address::Name(host, _) if host.split('.').any(|label| label == "svc") => Vec::new(),
        Address::Name(host, port) => {
            let lookup = tokio::net::lookup_host((host.to_string(), *port));
            match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
                Ok(Ok(addresses)) => addresses.collect(),
                _ => Vec::new(),
            }
        }
    }
}

/// Lists all servers that the gateway calls for `frontend`, each with its route or Gateway.
fn list_upstreams(frontend: &FrontendPortGroup) -> Vec<(Name, &Upstream)> {
    let mut by_object = Vec::new();
    let mut streams = Vec::new();
    for port in &frontend.ports {
        if let Protocol::Tcp(route) | Protocol::Udp(route) = &port.protocol {
            streams.push(route);
        }
        for listener in port.listeners() {
            by_object.push((Name::from(&frontend.key), of_policies(&listener.policies)));
            match &listener.serves {
                Serves::Streams(routes) => streams.extend(routes.iter().map(|(_, route)| route)),
                Serves::Http(routes) => {
                    for route in routes.iter() {
                        let mut upstreams = of_backends(&route.backends);
                        upstreams.extend(route.filters.iter().filter_map(of_filter));
                        upstreams.extend(of_policies(&route.policies));
                        by_object.push((name_of(&route.source), upstreams));
                    }
                }
            }
        }
    }
    for route in streams {
        by_object.push((name_of(&route.source), of_backends(&route.backends)));
    }

    let mut pairs = Vec::new();
    for (object, upstreams) in by_object {
        pairs.extend(upstreams.into_iter().map(|upstream| (object.clone(), upstream)));
    }
    pairs
}

fn of_backends(backends: &[Backend]) -> Vec<&Upstream> {
    let mut upstreams = Vec::new();
    for backend in backends {
        upstreams.extend(backend.upstream.as_ref().ok());
        upstreams.extend(backend.filters.iter().filter_map(of_filter));
    }
    upstreams
}

fn of_filter(filter: &Filter) -> Option<&Upstream> {
    match filter {
        Filter::Mirror(upstream, _) => Some(upstream),
        Filter::ExternalAuth(authentication) => Some(&authentication.upstream),
        _ => None,
    }
}

fn of_policies(policies: &[Arc<Policy>]) -> Vec<&Upstream> {
    let mut upstreams = Vec::new();
    for policy in policies {
        upstreams.extend(policy.servers());
        upstreams.extend(policy.edits.default_backend.as_ref());
        upstreams.extend(policy.edits.mirror.as_ref().map(|mirror| &mirror.upstream));
    }
    upstreams
}

fn name_of(source: &Source) -> Name {
    Name::new(source.kind, &source.namespace, &source.name)
}
