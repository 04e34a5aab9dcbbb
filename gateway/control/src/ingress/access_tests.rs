//! Checks that each annotation and setting that limits access is either enforced or closes the
//! route. It must also do so if its feature is off, if its Secret is missing, or if its name is
//! unknown.

use std::net::IpAddr;
use std::sync::Arc;

use base64::prelude::*;
use serde_json::{Value, json};
use skiff_client::Change;
use skiff_gateway_dataplane::table::{Route, Serves, StreamRoute};

use crate::kind::Kind;
use crate::tests::closed::{RequestOutcome, simulate_request};
use crate::tests::{Cluster, key};

/// What happens to a request without credentials.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Access {
    Open,
    /// The request must pass a check.
    Checked,
    /// The gateway itself rejects the request.
    Closed,
}
use Access::{Checked, Closed, Open};

fn cluster_with_settings(settings: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", &format!("data: {{{settings}}}"));
    let authority = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap().cert.pem();
    let data = json!({"auth": BASE64_STANDARD.encode("ann:{PLAIN}x"), "ca.crt": BASE64_STANDARD.encode(authority)});
    cluster.put(Kind::Secret, "a/secret", &json!({"data": data}).to_string());
    cluster
}

/// Writes an Ingress for all hosts. `annotations` has the form `NAME=VALUE|NAME=VALUE`.
fn put_ingress(cluster: &mut Cluster, path: &str, annotations: &str) {
    let pairs = annotations.split('|').filter_map(|pair| pair.split_once('='));
    let annotations: Value =
        pairs.map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value)).collect();
    let paths =
        json!([{"path": "/", "backend": {"service": {"name": "web", "port": {"number": 80}}}}]);
    let ingress = json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"http": {"paths": paths}}]}});
    cluster.put(Kind::Ingress, path, &ingress.to_string());
}

fn access(cluster: &Cluster) -> Access {
    match simulate_request(&cluster.node_table(), "http://shop/") {
        RequestOutcome::Forwarded { is_guarded: false, .. } => Open,
        RequestOutcome::Forwarded { is_guarded: true, .. } => Checked,
        RequestOutcome::Status(_) => Closed,
    }
}

#[test]
fn a_restriction_is_enforced_or_closes_the_route() {
    let no_snippets = "allow-snippet-annotations: 'false'";
    #[rustfmt::skip]
    let cases = [
        ("", "", Open),
        // The restriction is supported.
        ("", "allowlist-source-range=10.0.0.0/8", Checked),
        ("", "whitelist-source-range=10.0.0.0/8", Checked),
        ("", "denylist-source-range=10.0.0.0/8", Checked),
        ("", "auth-type=basic|auth-secret=secret", Checked),
        ("", "auth-url=http://192.0.2.9/", Checked),
        ("", "auth-tls-secret=secret|auth-tls-verify-client=on", Checked),
        ("", "configuration-snippet=deny all;", Closed),
        ("allowlist-source-range: 10.0.0.0/8", "", Checked),
        ("denylist-source-range: 10.0.0.0/8", "", Checked),
        ("global-auth-url: 'http://192.0.2.9/'", "", Checked),
        ("server-snippet: 'deny all;'", "", Closed),
        ("location-snippet: 'deny all;'", "", Closed),
        // Its value is invalid.
        ("", "allowlist-source-range=office", Closed),
        ("", "allowlist-source-range=", Closed),
        ("", "denylist-source-range=office", Closed),
        ("", "auth-type=digest|auth-secret=secret", Closed),
        ("", "auth-url=login", Closed),
        ("global-auth-url: login", "", Closed),
        ("allowlist-source-range: office", "", Closed),
        // Its feature is off or not supported.
        (no_snippets, "configuration-snippet=deny all;", Closed),
        (no_snippets, "server-snippet=deny all;", Closed),
        ("", "auth-secret=secret", Closed),
        ("", "auth-type=basic", Closed),
        ("", "auth-tls-verify-client=on", Closed),
        ("", "auth-tls-match-cn=CN=ann", Closed),
        ("", "enable-modsecurity=true", Closed),
        ("", "enable-owasp-core-rules=true", Closed),
        ("", "modsecurity-snippet=SecRuleEngine On", Closed),
        ("block-cidrs: 10.0.0.0/8", "", Closed),
        // Another feature would bypass it.
        ("", "allowlist-source-range=10.0.0.0/8|ssl-passthrough=true", Checked),
        ("allowlist-source-range: 10.0.0.0/8", "ssl-passthrough=true", Checked),
        // Its name is unknown.
        ("", "whitelist-source-ranges=10.0.0.0/8", Closed),
        ("", "allowlist_source_range=10.0.0.0/8", Closed),
        ("", "blocklist-source-range=10.0.0.0/8", Closed),
        ("", "auth-uri=http://192.0.2.9/", Closed),
        ("", "enable-oauth=true", Closed),
        ("whitelist-source-ranges: 10.0.0.0/8", "", Closed),
        // The user has turned it off, or the annotation restricts nothing by itself.
        ("", "auth-type=|auth-secret=secret", Open),
        ("", "auth-tls-verify-client=off", Open),
        ("", "auth-realm=shop|auth-response-headers=user|cors-allow-origin=*", Open),
        ("", "limit-whitelist=10.0.0.0/8|enable-global-auth=true|websocket-services=web", Open),
    ];
    for (settings, annotations, expected) in cases {
        let cluster = &mut cluster_with_settings(settings);
        put_ingress(cluster, "a/i", annotations);
        assert_eq!(access(cluster), expected, "{settings} {annotations}");
    }
}

#[test]
fn a_restriction_rejects_everyone_after_its_secret_is_deleted() {
    for annotations in ["auth-type=basic|auth-secret=secret", "auth-tls-secret=secret"] {
        let cluster = &mut cluster_with_settings("");
        put_ingress(cluster, "a/i", annotations);
        let secret = cluster.objects.value(&key(Kind::Secret, "a/secret"));
        cluster.apply_event(Kind::Secret, Change::Delete(secret));
        let is_closed = access(cluster) == Closed || !admits(cluster, [203, 0, 113, 9].into());
        assert!(is_closed, "{annotations}");
    }
}

fn first_route(cluster: &Cluster) -> Arc<Route> {
    let table = cluster.node_table();
    let listener = table.sockets[0].port.listener("shop").unwrap();
    let Serves::Http(routes) = &listener.serves else { panic!("no HTTP listener") };
    routes.iter().next().unwrap().clone()
}

/// Returns whether the address lists of the Ingress admit `client`. The proxy offers this check by
/// itself only for TCP routes, so the function gives the Ingress's policies to such a route.
fn admits(cluster: &Cluster, client: IpAddr) -> bool {
    let policies = first_route(cluster).policies.clone();
    StreamRoute { policies, ..StreamRoute::default() }.admits(client)
}

#[test]
fn an_address_list_makes_no_exception_for_the_gateways_own_node() {
    let cluster = &mut cluster_with_settings("");
    put_ingress(cluster, "a/i", "allowlist-source-range=10.0.0.0/8");
    let clients = [[10, 0, 0, 1], [192, 0, 2, 1], [127, 0, 0, 1]];
    assert_eq!(clients.map(|client| admits(cluster, client.into())), [true, false, false]);
}

#[test]
fn a_canary_is_used_only_if_its_main_ingress_has_its_restrictions() {
    let office = "allowlist-source-range=10.1.0.0/16";
    for (main, canary, backends) in [
        ("", "", 2),
        (office, "", 2),
        (office, office, 2),
        ("", office, 1),
        ("allowlist-source-range=10.0.0.0/8", office, 1),
        ("", "auth-type=basic|auth-secret=secret", 1),
        ("", "auth-tls-secret=secret", 1),
        ("", "configuration-snippet=allow 10.0.0.0/8; deny all;", 1),
        ("", "server-snippet=deny all;", 1),
    ] {
        let cluster = &mut cluster_with_settings("");
        put_ingress(cluster, "a/main", main);
        put_ingress(cluster, "a/new", &format!("canary=true|canary-weight=50|{canary}"));
        assert_eq!(first_route(cluster).backends.len(), backends, "{main} {canary}");
    }
}

#[test]
fn the_wildcard_certificate_of_an_account_serves_no_other_namespace() {
    for (account, expected) in [("a", &["b.x.test"][..]), ("b", &[])] {
        let mut cluster = Cluster::new();
        cluster.put(
            Kind::Namespace,
            &format!("/{account}"),
            "metadata: {labels: {skiff.dev/user: u}}",
        );
        let generated = rcgen::generate_simple_self_signed(["*.x.test".to_owned()]).unwrap();
        let [chain, private] = [generated.cert.pem(), generated.signing_key.serialize_pem()]
            .map(|pem| BASE64_STANDARD.encode(pem));
        cluster.put(
            Kind::Secret,
            "a/tls",
            &json!({"data": {"tls.crt": chain, "tls.key": private}}).to_string(),
        );
        let spec =
            "spec: {rules: [{host: a.x.test}], tls: [{hosts: ['*.x.test'], secretName: tls}]}";
        cluster.put(Kind::Ingress, "a/i", spec);
        cluster.put(Kind::Ingress, "b/i", "spec: {rules: [{host: b.x.test}]}");
        assert_eq!(cluster.model.ingresses.tls.uncovered_hosts(), expected, "{account}");
    }
}
