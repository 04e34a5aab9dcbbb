//! Saves memory in the caches of Ingresses, Gateways and ListenerSets. Only two parts of each
//! object's spec are kept: the host names, and the name of its IngressClass, GatewayClass or parent
//! Gateway. This file does no I/O.

use std::collections::{BTreeSet, HashSet};

use kube::api::DynamicObject;
use serde_json::{Value, json};
use skiff_api::gateway::{CLASS_ANNOTATION, authority};
use skiff_api::untyped::{items, text};

use crate::framework::meta;

/// The ingress CA issues certificates for at most this many host names of one Ingress, Gateway or
/// ListenerSet. The limit leaves room for the certificates of other objects.
const MAX_HOSTS: usize = 5000;

/// Returns the name of an Ingress's IngressClass, or of a Gateway's GatewayClass. For a
/// ListenerSet, returns its parent Gateway as `NAMESPACE/NAME`. The argument must be in the compact
/// form that `strip_to_class_and_hosts` produces.
pub(super) fn class_name_or_parent_gateway(user: &DynamicObject) -> Option<&str> {
    user.data[0].as_str()
}

/// Returns the host names of an Ingress, Gateway or ListenerSet that get a certificate from the
/// ingress CA. The argument must be in the compact form that `strip_to_class_and_hosts` produces.
pub fn certificate_hosts(user: &DynamicObject) -> impl Iterator<Item = &str> {
    text(&user.data[1]).split_whitespace()
}

/// Takes pairs of a namespace and a host, and returns the hosts that no wildcard of the same
/// namespace covers. A wildcard directly below a top-level domain, such as `*.com`, covers no host,
/// because clients reject it.
pub(super) fn hosts_not_covered_by_wildcards(
    namespaced_hosts: &[(&str, &str)],
) -> BTreeSet<String> {
    let wildcard_domains: HashSet<_> = namespaced_hosts
        .iter()
        .filter_map(|&(namespace, host)| Some((namespace, host.strip_prefix("*.")?)))
        .filter(|(_, domain)| domain.contains('.'))
        .collect();
    let uncovered = namespaced_hosts.iter().filter(|&&(namespace, host)| {
        let Some((label, domain)) = host.split_once('.') else { return true };
        label == "*" || !wildcard_domains.contains(&(namespace, domain))
    });
    uncovered.map(|&(_, host)| host.to_owned()).collect()
}

/// Reduces the object to the data that `class_name_or_parent_gateway` and [`certificate_hosts`]
/// read, so that the cache needs less memory.
pub fn strip_to_class_and_hosts(object: &mut DynamicObject) {
    let spec = &object.data["spec"];
    let metadata = &object.metadata;
    let parent = spec.get("parentRef").map(|parent_ref| {
        let namespace = parent_ref["namespace"].as_str().unwrap_or(meta::namespace(metadata));
        format!("{namespace}/{}", text(&parent_ref["name"]))
    });
    let class = spec["gatewayClassName"].as_str().or(parent.as_deref());
    let class = class
        .or(meta::annotation(metadata, CLASS_ANNOTATION))
        .or(spec["ingressClassName"].as_str());
    let mut hosts: BTreeSet<String> = match spec.get("listeners") {
        Some(listeners) => {
            let requested = items(listeners).iter().filter_map(authority::listener_hosts);
            requested.flatten().map(str::to_lowercase).collect()
        }
        None => ingress_hosts(object),
    };
    hosts.retain(|host| is_dns_name_or_wildcard(host));
    let hosts = Vec::from_iter(hosts.into_iter().take(MAX_HOSTS)).join(" ");
    object.data = json!([class, hosts]);
    object.metadata.annotations = None;
    object.metadata.labels = None;
}

/// Returns all host names of an Ingress, so that the ingress CA can issue certificates for them.
/// Hosts that have their own TLS Secret are included. They need the CA's certificate as a fallback
/// if that Secret is missing or damaged.
fn ingress_hosts(ingress: &DynamicObject) -> BTreeSet<String> {
    let spec: &Value = &ingress.data["spec"];
    let annotation = |name: &str| {
        let read =
            |prefix| meta::annotation(&ingress.metadata, &format!("{prefix}.kubernetes.io/{name}"));
        read("nginx.ingress").or_else(|| read("ingress")).unwrap_or_default().to_lowercase()
    };
    let mut hosts = BTreeSet::new();
    let redirects = matches!(annotation("from-to-www-redirect").trim(), "true" | "t" | "on" | "1");
    for host in items(&spec["rules"]).iter().map(|rule| text(&rule["host"])) {
        hosts.insert(host.to_owned());
        if redirects {
            let bare = host.strip_prefix("www.");
            hosts.insert(bare.map_or_else(|| format!("www.{host}"), str::to_owned));
        }
    }
    if hosts.is_empty() || hosts.contains("") {
        hosts.insert("localhost".to_owned());
    }
    let secured = items(&spec["tls"]).iter().flat_map(|tls| items(&tls["hosts"]));
    hosts.extend(secured.map(|host| text(host).to_owned()));
    hosts.extend(annotation("server-alias").split([',', ' ', '\n']).map(str::to_owned));
    hosts
}

/// Returns true if `host` is a DNS name or a wildcard name. IP addresses are excluded, because TLS
/// clients never send an address as the server name (SNI).
fn is_dns_name_or_wildcard(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    host.len() <= 253
        && host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label)
        && host.parse::<std::net::IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_hosts_of_its_namespace() {
        let same_namespace = ["*.a.x", "b.a.x", "c.b.a.x", "*.x", "a.x"].map(|host| ("own", host));
        let uncovered =
            hosts_not_covered_by_wildcards(&[&same_namespace[..], &[("other", "o.a.x")]].concat());
        assert_eq!(Vec::from_iter(uncovered), ["*.a.x", "*.x", "a.x", "c.b.a.x", "o.a.x"]);
    }

    #[test]
    fn hosts_come_from_rules_aliases_and_listeners_that_ask() {
        let annotations = json!({
            "nginx.ingress.kubernetes.io/server-alias": "B.test, ~^x$,192.0.2.1",
            "nginx.ingress.kubernetes.io/from-to-www-redirect": "true",
        });
        let options = json!({authority::OPTION: "true", authority::HOSTS_OPTION: "c.test, é"});
        let listeners =
            json!([{"hostname": "no.test"}, {"hostname": "a.test", "tls": {"options": options}}]);
        #[rustfmt::skip]
        let cases = [
            (json!({"rules": [{"host": "a.test"}, {"host": "*.a.test"}]}), None, "*.a.test a.test b.test www.a.test"),
            (json!({"ingressClassName": "c", "rules": [{}], "tls": [{"hosts": ["t.test"]}]}), Some("c"), "b.test localhost t.test"),
            (json!({"gatewayClassName": "c", "listeners": listeners}), Some("c"), "a.test c.test"),
            (json!({"parentRef": {"name": "g"}, "listeners": listeners}), Some("n/g"), "a.test c.test"),
        ];
        for (spec, expected_class, expected) in cases {
            let metadata = json!({"namespace": "n", "annotations": annotations});
            let mut user: DynamicObject =
                serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            strip_to_class_and_hosts(&mut user);
            assert_eq!(class_name_or_parent_gateway(&user), expected_class);
            assert_eq!(Vec::from_iter(certificate_hosts(&user)).join(" "), expected);
        }
    }
}
