//! Finds the hosts of accounts that lose their certificate from the ingress CA, because a site on
//! the internet could have the same name. This module does no I/O.

use std::collections::BTreeSet;

use kube::api::DynamicObject;
use serde_json::Value;
use skiff_api::gateway::{NAME, NAMESPACE};
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_controllers::{can_be_public, certificate_hosts, strip_to_class_and_hosts};
use skiff_gateway_control::check::Name;
use skiff_gateway_control::{FrontendPortGroup, Kind, ObjectKey, WatchedObjects};
use skiff_gateway_dataplane::table::{Serves, host_patterns};

use crate::skiff::commands::check::finding::Finding;

pub(super) fn public_hosts(
    objects: &WatchedObjects,
    frontends: &[FrontendPortGroup],
    accounts: &BTreeSet<String>,
) -> Vec<Finding> {
    let mut keys = served_ingresses(frontends);
    keys.extend(objects.keys(Kind::Gateway));
    keys.extend(objects.keys(Kind::ListenerSet));

    let settings = objects.value(&ObjectKey::new(Kind::ConfigMap, NAMESPACE, NAME));
    let has_default_certificate = settings.pointer("/data/default-ssl-certificate").is_some();

    // A host keeps its certificate if an object outside the accounts requests the host too.
    let mut trusted_hosts = BTreeSet::new();
    let mut requests = Vec::new();
    for key in &keys {
        let object = objects.value(key);
        let is_ingress = object.pointer("/spec/listeners").is_none();
        let gets_default = is_ingress && has_default_certificate;
        for host in requested_public_hosts(&object) {
            if !accounts.contains(meta::namespace(&object)) {
                trusted_hosts.insert(host);
            } else if !gets_default && !has_own_certificate(objects, &object, &host) {
                requests.push((key, host));
            }
        }
    }
    requests.retain(|(_, host)| !trusted_hosts.contains(host));
    let findings = requests.into_iter().map(|(key, host)| {
        Finding::warning(
            Name::from(key).to_string(),
            format!("the ingress CA gives an account no certificate for the public name {host}"),
            "for HTTPS, use your own TLS Secret or a name that ends in .test",
        )
    });
    findings.collect()
}

fn served_ingresses(frontends: &[FrontendPortGroup]) -> BTreeSet<ObjectKey> {
    let ports = frontends.iter().flat_map(|frontend| &frontend.ports);
    let mut keys = BTreeSet::new();
    for listener in ports.flat_map(|port| port.listeners()) {
        let Serves::Http(routes) = &listener.serves else { continue };
        for route in routes.iter().filter(|route| route.source.kind == "Ingress") {
            keys.insert(ObjectKey::new(Kind::Ingress, &route.source.namespace, &route.source.name));
        }
    }
    keys
}

fn requested_public_hosts(object: &Value) -> Vec<String> {
    let Ok(mut object) = serde_json::from_value::<DynamicObject>(object.clone()) else {
        return Vec::new();
    };
    strip_to_class_and_hosts(&mut object);
    certificate_hosts(&object).filter(|host| can_be_public(host)).map(str::to_owned).collect()
}

/// Returns whether an entry of an Ingress's `spec.tls` applies to `host`, and its Secret exists.
fn has_own_certificate(objects: &WatchedObjects, ingress: &Value, host: &str) -> bool {
    let covers_host = |listed: &Value| {
        host_patterns(host).any(|pattern| pattern == text(listed).trim_start_matches('*'))
    };
    let entries = items(ingress.pointer("/spec/tls").unwrap_or(&Value::Null));
    entries.iter().any(|entry| {
        let hosts = items(entry.get("hosts").unwrap_or(&Value::Null));
        let name = entry.get("secretName").map_or("", text);
        let secret = objects.value(&ObjectKey::new(Kind::Secret, meta::namespace(ingress), name));
        !secret.is_null() && (hosts.is_empty() || hosts.iter().any(covers_host))
    })
}
