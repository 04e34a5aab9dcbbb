//! Tests of shared ports, and of invalid listeners and rules. The tests create objects, and then
//! check which route a request reaches.

mod accounts;
mod clients;

use base64::prelude::*;
use serde_json::json;
use skiff_client::Change;
use skiff_gateway_dataplane::table::{Protocol, Table};

use crate::check::upgrade::find_problems;
use crate::isolation::audience::{GATEWAY_RANGES_ANNOTATION, SOURCE_RANGES_ANNOTATION};
use crate::json::Json as _;
use crate::kind::Kind;
use crate::model::GatewayModel;
use crate::objects::ObjectChanges;
use crate::publish::PlannedWrite;
use crate::tests::closed::{RequestOutcome, simulate_request};
use crate::tests::{Cluster, condition_reasons, key};

const HTTP_LISTENER: &str =
    "{name: h, protocol: HTTP, port: 80, allowedRoutes: {namespaces: {from: All}}}";
const WEB_BACKEND: &str = "backendRefs: [{name: web, port: 80}]";

/// Creates a cluster that has the Secret `a/tls`, and the Gateway `a/gw` with these listeners.
fn cluster_with_listeners(listeners: &str) -> Cluster {
    let mut cluster = Cluster::new();
    let generated = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let [chain, private] = [generated.cert.pem(), generated.signing_key.serialize_pem()]
        .map(|pem| BASE64_STANDARD.encode(pem));
    cluster.put(
        Kind::Secret,
        "a/tls",
        &json!({"data": {"tls.crt": chain, "tls.key": private}}).to_string(),
    );
    cluster.put_gateway("a/gw", listeners);
    cluster
}

fn https_listener(host: &str, secrets: &str) -> String {
    format!(
        "{{protocol: HTTPS, port: 443, hostname: '{host}', tls: {{certificateRefs: [{secrets}]}}}}"
    )
}

fn create_at_second(cluster: &mut Cluster, kind: Kind, path: &str, second: u8, spec: &str) {
    let metadata = format!("metadata: {{creationTimestamp: '2020-01-01T00:00:{second:02}Z'}}");
    cluster.put(kind, path, &format!("{metadata}\nspec: {{{spec}}}"));
}

fn create_ingress(cluster: &mut Cluster, path: &str, second: u8, host: &str) {
    let paths =
        "[{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]";
    let spec = format!("rules: [{{host: '{host}', http: {{paths: {paths}}}}}]");
    create_at_second(cluster, Kind::Ingress, path, second, &spec);
}

fn create_http_route(cluster: &mut Cluster, path: &str, second: u8, hosts: &str, rule: &str) {
    let parents = "parentRefs: [{namespace: a, name: gw}]";
    let spec = format!("{parents}, hostnames: [{hosts}], rules: [{{{rule}}}]");
    create_at_second(cluster, Kind::HttpRoute, path, second, &spec);
}

fn delete_object(cluster: &mut Cluster, kind: Kind, path: &str) {
    let object = cluster.objects.get(&key(kind, path)).unwrap().value();
    cluster.apply_event(kind, Change::Delete(object));
}

/// Sends a request to the node's port, and returns the Ingress or route that forwards it. Returns
/// `-` if the request is not forwarded, or has to pass an access rule.
fn reached_route(cluster: &Cluster, url: &str) -> String {
    reached_route_in_table(&cluster.node_table(), url)
}

fn reached_route_in_table(table: &Table, url: &str) -> String {
    match simulate_request(table, url) {
        RequestOutcome::Forwarded { route, is_guarded: false, .. } => route,
        _ => "-".into(),
    }
}

pub(crate) fn restart_gateway(cluster: &mut Cluster) {
    let edited = Kind::ALL.iter().flat_map(|kind| cluster.objects.keys(*kind)).collect();
    cluster.model = GatewayModel::default();
    cluster.model.update(
        &cluster.objects,
        &ObjectChanges { edited, ..ObjectChanges::default() },
        0,
    );
}

/// Applies the objects that the leader would write: first its Services, and then its
/// EndpointSlices.
fn apply_leader_writes(cluster: &mut Cluster) {
    for (kind, path) in [(Kind::Gateway, "a/gw"), (Kind::IngressClass, "/skiff")].repeat(2) {
        for write in cluster.planned_writes(kind, path) {
            if let PlannedWrite::Apply(key, object) = write {
                cluster.put(
                    key.kind,
                    &format!("{}/{}", key.namespace, key.name),
                    &object.to_string(),
                );
            }
        }
    }
}

#[test]
fn frontends_share_ports_by_host() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    create_ingress(cluster, "b/exact", 1, "i.test");
    create_ingress(cluster, "b/wild", 2, "*.w.test");
    create_ingress(cluster, "b/rest", 3, "");
    create_http_route(cluster, "a/exact", 4, "r.test, r.w.test", WEB_BACKEND);
    create_http_route(
        cluster,
        "a/wild",
        5,
        "'*.test'",
        &format!("matches: [{{path: {{value: /a}}}}], {WEB_BACKEND}"),
    );
    for (url, expected) in [
        ("http://i.test/a", "b/exact"),
        ("https://i.test/", "b/exact"),
        ("http://r.test/", "a/exact"),
        ("https://r.test/", "-"),
        ("http://r.w.test/", "a/exact"),
        ("http://x.w.test/a", "b/wild"),
        ("http://x.x.w.test/a", "a/wild"),
        ("http://x.test/b", "-"),
        ("http://other/", "b/rest"),
    ] {
        assert_eq!(reached_route(cluster, url), expected, "{url}");
    }
}

#[test]
fn a_host_moves_when_its_holder_gives_it_up() {
    for listener in [HTTP_LISTENER, "{protocol: HTTP, port: 80, hostname: a.test}"] {
        let cluster = &mut cluster_with_listeners(listener);
        create_ingress(cluster, "b/other", 1, "b.test");
        create_ingress(cluster, "a/i", 2, "a.test");
        create_http_route(cluster, "a/r", 3, "a.test", WEB_BACKEND);
        assert_eq!(reached_route(cluster, "http://a.test/"), "a/i");
        let warned_objects = Vec::from_iter(cluster.model.warnings.keys().map(|key| &*key.name));
        assert_eq!(warned_objects, ["i", "r"]);
        delete_object(cluster, Kind::Ingress, "a/i");
        create_ingress(cluster, "a/i", 4, "a.test");
        assert_eq!(reached_route(cluster, "http://a.test/"), "a/r");
        delete_object(cluster, Kind::HttpRoute, "a/r");
        assert_eq!(reached_route(cluster, "http://a.test/"), "a/i");
        assert_eq!(reached_route(cluster, "http://b.test/"), "b/other");
    }
}

#[test]
fn holders_outlast_their_oldest_object_and_a_restart() {
    for listener in [HTTP_LISTENER, "{protocol: TCP, port: 80}"] {
        let cluster = &mut cluster_with_listeners("");
        create_ingress(cluster, "b/old", 1, "a.test");
        cluster.put_gateway("a/gw", listener);
        create_http_route(cluster, "a/r", 2, "a.test", WEB_BACKEND);
        create_ingress(cluster, "b/shop", 3, "a.test");
        delete_object(cluster, Kind::Ingress, "b/old");
        assert_eq!(reached_route(cluster, "http://a.test/"), "b/shop", "{listener}");
        apply_leader_writes(cluster);
        restart_gateway(cluster);
        assert_eq!(reached_route(cluster, "http://a.test/"), "b/shop", "{listener}");
    }
}

#[test]
fn an_old_ingress_cannot_take_a_host_by_an_edit() {
    let name_host = |cluster: &mut Cluster, path: &str, second: u8, by_alias: bool| {
        create_ingress(cluster, path, second, if by_alias { &path[2..] } else { "a.test" });
        let mut object = cluster.objects.get(&key(Kind::Ingress, path)).unwrap().value();
        object["metadata"]["creationTimestamp"] = json!(format!("2020-01-01T00:00:0{second}Z"));
        object["metadata"]["annotations"] =
            json!({"nginx.ingress.kubernetes.io/server-alias": "a.test"});
        cluster.put(Kind::Ingress, path, &object.to_string());
    };
    for by_alias in [[false, false], [false, true], [true, false], [true, true]] {
        let cluster = &mut cluster_with_listeners("");
        create_ingress(cluster, "b/old", 1, "old");
        name_host(cluster, "a/shop", 2, by_alias[0]);
        name_host(cluster, "b/old", 1, by_alias[1]);
        assert_eq!(reached_route(cluster, "http://a.test/"), "a/shop", "{by_alias:?}");
        apply_leader_writes(cluster);
        restart_gateway(cluster);
        assert_eq!(reached_route(cluster, "http://a.test/"), "a/shop", "{by_alias:?}");
        delete_object(cluster, Kind::Ingress, "a/shop");
        assert_eq!(reached_route(cluster, "http://a.test/"), "b/old", "{by_alias:?}");
    }
}

#[test]
fn tcp_and_udp_listeners_obey_address_lists() {
    for (protocol, kind) in [("TCP", Kind::TcpRoute), ("UDP", Kind::UdpRoute)] {
        let cluster =
            &mut cluster_with_listeners(&format!("{{name: l, protocol: {protocol}, port: 5432}}"));
        create_at_second(
            cluster,
            kind,
            "a/r",
            1,
            &format!("parentRefs: [{{name: gw}}], rules: [{{{WEB_BACKEND}}}]"),
        );
        for (section, fields, expected, reason) in [
            ("", "allow: [10.0.0.0/8]", [true, false], "Accepted"),
            ("l", "deny: [10.0.0.1]", [false, true], "Accepted"),
            ("lost", "deny: [10.0.0.1]", [false, true], "TargetNotFound"),
            ("", "allow: [typo]", [false, false], "Invalid"),
        ] {
            let target = format!("{{kind: Gateway, name: gw, sectionName: '{section}'}}");
            let spec = format!("targetRefs: [{target}], {fields}");
            create_at_second(cluster, Kind::TrafficPolicy, "a/p", 2, &spec);
            let port = &cluster.model.frontend(&key(Kind::Gateway, "a/gw")).unwrap().ports[0];
            let (Protocol::Tcp(route) | Protocol::Udp(route)) = &port.protocol else {
                panic!("no {protocol} port");
            };
            let admits = |client: &str| route.admits(client.parse().unwrap());
            assert_eq!(["::ffff:10.0.0.1", "192.0.2.7"].map(admits), expected, "{spec}");
            assert_eq!(
                condition_reasons(&cluster.planned_status(Kind::TrafficPolicy, "a/p")),
                reason,
                "{spec}"
            );
        }
    }
}

#[test]
fn a_host_moves_back_past_the_ingress_of_another_namespace() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    create_http_route(cluster, "a/r", 1, "a.test", WEB_BACKEND);
    create_ingress(cluster, "b/waiting", 2, "a.test");
    create_ingress(cluster, "a/i", 3, "a.test");
    assert_eq!(reached_route(cluster, "http://a.test/"), "a/r");
    apply_leader_writes(cluster);
    restart_gateway(cluster);
    delete_object(cluster, Kind::HttpRoute, "a/r");
    assert_eq!(reached_route(cluster, "http://a.test/"), "a/i");
}

#[test]
fn a_record_that_cannot_be_kept_current_is_deleted() {
    let service = format!("a/{}", skiff_api::gateway::service_name("gw"));
    for (change, expected) in [("none", 0), ("relabel", 2), ("orphan", 2), ("finalizer", 2)] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        apply_leader_writes(cluster);
        match change {
            "relabel" => _ = cluster.put(Kind::Service, &service, "spec: {}"),
            "orphan" => delete_object(cluster, Kind::Service, &service),
            "finalizer" => delete_object(cluster, Kind::Gateway, "a/gw"),
            _ => {}
        }
        let mut writes = cluster.planned_writes(Kind::Gateway, "a/gw");
        writes.retain(
            |write| matches!(write, PlannedWrite::Delete(key) if key.kind == Kind::EndpointSlice),
        );
        assert_eq!(writes.len(), expected, "{change}");
    }
}

#[test]
fn a_broken_listener_keeps_its_host() {
    let wide = https_listener("", "{name: tls}");
    for (secrets, other, expected) in [
        ("{name: gone}, {name: tls}", "", "a/r"),
        ("{name: gone}", &*wide, "-"),
        ("{name: gone}", HTTP_LISTENER, "-"),
        ("{name: gone}", "", "-"),
    ] {
        let cluster =
            &mut cluster_with_listeners(&format!("{}, {other}", https_listener("a.test", secrets)));
        create_http_route(cluster, "a/r", 1, "", WEB_BACKEND);
        create_ingress(cluster, "b/i", 2, "*.test");
        assert_eq!(reached_route(cluster, "https://a.test/"), expected, "{secrets} {other}");
        assert_eq!(reached_route(cluster, "https://b.test/"), "b/i");
        let status = cluster.planned_status(Kind::Gateway, "a/gw");
        assert!(condition_reasons(&status["listeners"][0]).ends_with("InvalidCertificateRef"));
    }
}

#[test]
fn an_invalid_rule_does_not_expose_its_requests() {
    let broken = "matches: [{path: {type: RegularExpression, value: '/admin/('}}]";
    // Each case has another route, that route's hosts, whether the invalid rule has a policy, and
    // the routes that two paths are expected to reach.
    for (neighbour, hosts, is_guarded, expected) in [
        ("a/open", "a.test", true, ["-", "a/open"]),
        ("a/open", "a.test", false, ["a/open", "a/open"]),
        ("b/open", "a.test", false, ["-", "b/open"]),
        ("b/open", "", true, ["-", "-"]),
    ] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        create_http_route(cluster, "a/r", 1, "a.test", &format!("{broken}, {WEB_BACKEND}"));
        create_http_route(cluster, neighbour, 2, hosts, WEB_BACKEND);
        if is_guarded {
            let spec = "targetRefs: [{kind: HTTPRoute, name: r}], allow: [10.0.0.0/8]";
            create_at_second(cluster, Kind::TrafficPolicy, "a/p", 3, spec);
        }
        let actual =
            ["http://a.test/admin/x", "http://a.test/"].map(|url| reached_route(cluster, url));
        assert_eq!(actual, expected, "{neighbour} {hosts} {is_guarded}");
    }
}

#[test]
fn a_host_that_moves_between_frontends_stays_in_its_namespace() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    create_ingress(cluster, "a/i", 1, "a.test");
    create_ingress(cluster, "b/guest", 2, "a.test");
    create_http_route(cluster, "a/r", 3, "a.test", WEB_BACKEND);
    apply_leader_writes(cluster);
    delete_object(cluster, Kind::Ingress, "a/i");
    assert_eq!(reached_route(cluster, "http://a.test/"), "a/r");
    restart_gateway(cluster);
    assert_eq!(reached_route(cluster, "http://a.test/"), "a/r");
}

#[test]
fn only_the_same_namespace_stands_in_on_the_other_port() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    create_http_route(cluster, "b/r", 1, "a.test", WEB_BACKEND);
    create_ingress(cluster, "b/rest", 2, "");
    assert_eq!(reached_route(cluster, "https://a.test/"), "b/rest");
    let path = "{path: /x, backend: {service: {name: web, port: {number: 80}}}}";
    create_at_second(
        cluster,
        Kind::Ingress,
        "a/rest",
        3,
        &format!("rules: [{{http: {{paths: [{path}]}}}}]"),
    );
    assert_eq!(reached_route(cluster, "https://a.test/x"), "-");
    cluster.put_gateway("a/tls", &https_listener("*.test", "{name: tls}"));
    let spec = format!("parentRefs: [{{name: tls}}], rules: [{{{WEB_BACKEND}}}]");
    create_at_second(cluster, Kind::HttpRoute, "a/secure", 3, &spec);
    assert_eq!(reached_route(cluster, "https://a.test/"), "a/secure");
}

#[test]
fn a_gateway_is_published_only_where_it_was_meant_to_be() {
    // Each case has the Service type of the Ingresses, the Service type of the Gateway, and the
    // setting `share-ingress-address`. The last value says whether the Gateway's route is reachable
    // at the node's port, and at the Service of the Ingresses.
    for (class, gateway, shares, expected) in [
        ("NodePort", "NodePort", false, [true, false]),
        ("NodePort", "ClusterIP", false, [false, false]),
        ("ClusterIP", "ClusterIP", false, [false, false]),
        ("LoadBalancer", "ClusterIP", false, [false, false]),
        ("LoadBalancer", "clusterip", false, [false, false]),
        ("ClusterIP", "NodePort", false, [true, false]),
        ("ClusterIP", "NodePort", true, [true, true]),
        ("LoadBalancer", "NodePort", true, [false, true]),
        ("LoadBalancer", "ClusterIP", true, [false, false]),
    ] {
        let cluster = &mut cluster_with_listeners("");
        let typed = |service_type: &str, spec: &str| {
            format!(
                "metadata: {{annotations: {{skiff.dev/service-type: {service_type}}}}}\nspec: {{{spec}}}"
            )
        };
        let settings = format!("data: {{share-ingress-address: '{shares}'}}");
        cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", &settings);
        cluster.put(Kind::IngressClass, "/skiff", &typed(class, "controller: skiff.dev/gateway"));
        if !shares {
            create_ingress(cluster, "b/i", 1, "b.test");
        }
        let spec = format!("gatewayClassName: skiff, listeners: [{HTTP_LISTENER}]");
        cluster.put(Kind::Gateway, "a/gw", &typed(gateway, &spec));
        create_http_route(cluster, "a/r", 2, "a.test", WEB_BACKEND);
        let actual = ["node", "IngressClass"].map(|name| {
            let (mut table, _) =
                cluster.model.plan_table(&cluster.objects, &[[192, 0, 2, 1].into()], &[].into());
            table.sockets.retain(|socket| socket.name.starts_with(name));
            reached_route_in_table(&table, "http://a.test/") == "a/r"
        });
        assert_eq!(actual, expected, "{class} {gateway} {shares}");
    }
}

#[test]
fn an_access_rule_still_applies_if_its_listener_is_renamed() {
    let others = "{name: o, protocol: HTTP, port: 81}, {name: t, protocol: TCP, port: 5432}";
    let cluster = &mut cluster_with_listeners(&format!("{HTTP_LISTENER}, {others}"));
    create_http_route(cluster, "a/r", 1, "", WEB_BACKEND);
    for (section, setting, expected) in [
        ("o", "allow: [10.0.0.0/8]", ["a/r", "Accepted"]),
        ("t", "allow: [10.0.0.0/8]", ["a/r", "Accepted"]),
        ("t", "cache: {}", ["a/r", "TargetNotFound"]),
        ("gone", "allow: [10.0.0.0/8]", ["-", "TargetNotFound"]),
        ("gone", "cache: {}", ["a/r", "TargetNotFound"]),
    ] {
        let spec =
            format!("targetRefs: [{{kind: Gateway, name: gw, sectionName: {section}}}], {setting}");
        create_at_second(cluster, Kind::TrafficPolicy, "a/p", 2, &spec);
        let reason = condition_reasons(&cluster.planned_status(Kind::TrafficPolicy, "a/p"));
        assert_eq!([reached_route(cluster, "http://a/"), reason], expected, "{spec}");
    }
}

#[test]
fn a_listener_in_conflict_keeps_its_host_from_a_listener_set() {
    let cluster = &mut Cluster::new();
    let class = "gatewayClassName: skiff, allowedListeners: {namespaces: {from: All}}";
    let spec =
        format!("{class}, listeners: [{HTTP_LISTENER}, {{name: t, protocol: TCP, port: 80}}]");
    create_at_second(cluster, Kind::Gateway, "a/gw", 1, &spec);
    let spec = format!("parentRef: {{namespace: a, name: gw}}, listeners: [{HTTP_LISTENER}]");
    create_at_second(cluster, Kind::ListenerSet, "b/s", 2, &spec);
    let gateway = cluster.model.gateway_api.gateways.get(&key(Kind::Gateway, "a/gw")).unwrap();
    assert_eq!(
        gateway.listeners[2].blocking_problem().map(|problem| problem.reason),
        Some("HostnameConflict")
    );
}

#[test]
fn an_access_rule_still_applies_if_its_route_rule_is_renamed() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    let spec = "targetRefs: [{kind: HTTPRoute, name: r, sectionName: old}], allow: [10.0.0.0/8]";
    create_at_second(cluster, Kind::TrafficPolicy, "a/p", 1, spec);
    for (name, expected) in [("old", ["-", "a/r"]), ("new", ["-", "-"])] {
        let rules = format!(
            "name: {name}, matches: [{{path: {{value: /x}}}}], {WEB_BACKEND}}}, {{{WEB_BACKEND}"
        );
        create_http_route(cluster, "a/r", 2, "", &rules);
        assert_eq!(
            ["http://a/x", "http://a/"].map(|url| reached_route(cluster, url)),
            expected,
            "{name}"
        );
    }
}
