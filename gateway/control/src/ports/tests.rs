//! Tests of shared ports, and of invalid listeners and rules. The tests create objects, and then
//! check which route a request reaches.

use base64::prelude::*;
use serde_json::json;
use skiff_client::Change;
use skiff_gateway::table::{Protocol, Table};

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
fn the_holder_of_an_unshared_port_keeps_its_hosts_in_an_upgrade() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    create_http_route(cluster, "a/r", 1, "a.test", WEB_BACKEND);
    create_ingress(cluster, "b/i", 2, "a.test");
    let labels = "kubernetes.io/service-name: skiff-ingress, endpointslice.kubernetes.io/managed-by: skiff-gateway";
    let slice = format!("{{metadata: {{labels: {{{labels}}}}}, ports: [{{name: tcp-80}}]}}");
    cluster.put(Kind::EndpointSlice, "kube-system/s", &slice);
    restart_gateway(cluster);
    assert_eq!(reached_route(cluster, "http://a.test/"), "b/i");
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

/// Returns which of five clients any socket serves the host `a.test` to: a pod, a node, the
/// gateway's own machine, a machine in 198.51.100.0/24, and a stranger.
fn admitted_clients(cluster: &Cluster) -> String {
    let clients = [
        ("pod", [10, 244, 1, 7]),
        ("node", [192, 0, 2, 2]),
        ("local", [127, 0, 0, 1]),
        ("office", [198, 51, 100, 9]),
        ("stranger", [203, 0, 113, 9]),
    ];
    let (table, _) =
        cluster.model.plan_table(&cluster.objects, &[[192, 0, 2, 1].into()], &[].into());
    let admitted = clients.into_iter().filter(|(_, address)| {
        let mut table = table.clone();
        table.sockets.retain(|socket| socket.port.clients.contains((*address).into()));
        table.sockets.into_iter().any(|socket| {
            reached_route_in_table(&Table { sockets: vec![socket] }, "http://a.test/") != "-"
        })
    });
    Vec::from_iter(admitted.map(|(name, _)| name)).join(" ")
}

fn put_node(cluster: &mut Cluster) {
    let node = "{spec: {podCIDR: 10.244.1.0/24}, status: {addresses: [{address: 192.0.2.2}]}}";
    cluster.put(Kind::Node, "/other", node);
}

#[test]
fn every_port_of_a_gateway_admits_only_the_clients_of_its_service() {
    const CLUSTER: &str = "pod node local";
    const OFFICE: &str = "pod node local office";
    const EVERYONE: &str = "pod node local office stranger";
    let field = "loadBalancerSourceRanges: [198.51.100.0/24]";
    let annotation = |ranges: &str| {
        format!(
            "infrastructure: {{annotations: {{service.beta.kubernetes.io/load-balancer-source-ranges: '{ranges}'}}}}"
        )
    };
    // Each case has the Service type, more fields of the Gateway, and the spec of the Service.
    for (service_type, fields, service, expected) in [
        ("NodePort", "", "", EVERYONE),
        ("LoadBalancer", "", "", EVERYONE),
        ("ClusterIP", "", "", CLUSTER),
        ("internal", "", "", CLUSTER),
        ("ClusterIP", "addresses: [{value: 192.0.2.80}]", "", EVERYONE),
        ("LoadBalancer", "", field, OFFICE),
        ("LoadBalancer", &annotation("198.51.100.0/24"), "", OFFICE),
        ("NodePort", &annotation("198.51.100.0/24"), "", OFFICE),
        ("LoadBalancer", &annotation("typo"), "", CLUSTER),
    ] {
        for has_public_ingress in [false, true] {
            let cluster = &mut cluster_with_listeners("");
            let gateway = format!(
                "{{metadata: {{annotations: {{skiff.dev/service-type: {service_type}}}}}, \
                 spec: {{gatewayClassName: skiff, listeners: [{HTTP_LISTENER}], {fields}}}}}"
            );
            cluster.put(Kind::Gateway, "a/gw", &gateway);
            create_http_route(cluster, "a/r", 1, "a.test", WEB_BACKEND);
            if has_public_ingress {
                create_ingress(cluster, "b/i", 2, "b.test");
                assert_eq!(reached_route(cluster, "http://b.test/"), "b/i");
            }
            let translated =
                cluster.put(Kind::Service, "a/gw-skiff", &format!("spec: {{{service}}}"));
            assert_eq!(translated.is_empty(), service.is_empty(), "new ranges need a new table");
            put_node(cluster);
            assert_eq!(admitted_clients(cluster), expected, "{service_type} {fields} {service}");
        }
    }
}

#[test]
fn only_a_load_balancer_gets_the_source_range_annotation_of_kubernetes() {
    let ranges = json!({SOURCE_RANGES_ANNOTATION: "198.51.100.0/24"});
    for (service_type, expected_name) in [
        ("LoadBalancer", SOURCE_RANGES_ANNOTATION),
        ("NodePort", GATEWAY_RANGES_ANNOTATION),
        ("ClusterIP", GATEWAY_RANGES_ANNOTATION),
    ] {
        for is_in_metadata in [false, true] {
            let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
            let mut gateway = cluster.objects.value(&key(Kind::Gateway, "a/gw"));
            if is_in_metadata {
                gateway["metadata"]["annotations"] = ranges.clone();
            } else {
                gateway["spec"]["infrastructure"] = json!({"annotations": ranges});
            }
            gateway["metadata"]["annotations"]["skiff.dev/service-type"] = json!(service_type);
            cluster.put(Kind::Gateway, "a/gw", &gateway.to_string());
            apply_leader_writes(cluster);

            let service = cluster.objects.value(&key(Kind::Service, "a/gw-skiff"));
            let mut names = Vec::from_iter(service["metadata"]["annotations"].entries());
            names.retain(|(name, _)| name.ends_with("source-ranges"));
            let names = Vec::from_iter(names.iter().map(|(name, _)| name.as_str()));
            assert_eq!(names, [expected_name], "{service_type}, {is_in_metadata}");
        }
    }
}

#[test]
fn the_source_ranges_of_the_ingresses_outlive_the_last_ingress() {
    for (ranges, is_kept) in [("", false), ("198.51.100.0/24", true)] {
        let cluster = &mut cluster_with_listeners("");
        create_ingress(cluster, "b/i", 1, "a.test");
        let metadata = "labels: {app.kubernetes.io/managed-by: skiff-gateway}";
        let service =
            format!("{{metadata: {{{metadata}}}, spec: {{loadBalancerSourceRanges: [{ranges}]}}}}");
        cluster.put(Kind::Service, "kube-system/skiff-ingress", &service);
        let writes = cluster.planned_writes(Kind::IngressClass, "/skiff");
        let PlannedWrite::Apply(_, applied) = &writes[0] else { panic!("{writes:?}") };
        assert_eq!(applied["metadata"]["ownerReferences"].is_null(), is_kept, "{ranges}");

        delete_object(cluster, Kind::Ingress, "b/i");
        let writes = cluster.planned_writes(Kind::IngressClass, "/skiff");
        let is_deleted = writes
            .iter()
            .any(|write| matches!(write, PlannedWrite::Delete(key) if key.kind == Kind::Service));
        assert_eq!(is_deleted, !is_kept, "{ranges}");
    }
}

#[test]
fn internal_ingresses_stay_internal_if_a_public_gateway_shares_their_address() {
    let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
    put_node(cluster);
    cluster.put(
        Kind::ConfigMap,
        "kube-system/skiff-gateway",
        "data: {share-ingress-address: 'true'}",
    );
    let class = "{metadata: {annotations: {skiff.dev/service-type: ClusterIP}}, spec: {controller: skiff.dev/gateway}}";
    cluster.put(Kind::IngressClass, "/skiff", class);
    create_ingress(cluster, "b/i", 1, "a.test");
    create_http_route(cluster, "a/r", 2, "r.test", WEB_BACKEND);
    assert_eq!(admitted_clients(cluster), "pod node local");
    assert_eq!(reached_route(cluster, "http://r.test/"), "a/r");
}

fn make_accounts(cluster: &mut Cluster, namespaces: &str) {
    for name in namespaces.split_whitespace() {
        let labels = format!("metadata: {{labels: {{skiff.dev/user: {name}}}}}");
        cluster.put(Kind::Namespace, &format!("/{name}"), &labels);
    }
}

/// Creates an Ingress or an HTTPRoute from a description such as `ingress a.test /api`. Further
/// words are annotations. `-` stands for no host, and the path `default` for a default backend.
fn publish(cluster: &mut Cluster, path: &str, second: u8, description: &str) {
    let words = Vec::from_iter(description.split(' '));
    let host = words[1].trim_matches('-');
    let prefix = words[2];
    if words[0] == "route" {
        let hosts = if host.is_empty() { String::new() } else { format!("'{host}'") };
        let rule = format!("matches: [{{path: {{value: {prefix}}}}}], {WEB_BACKEND}");
        return create_http_route(cluster, path, second, &hosts, &rule);
    }
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": prefix, "pathType": "Prefix", "backend": backend}]);
    let spec = match prefix {
        "default" => json!({"defaultBackend": backend}),
        _ => json!({"rules": [{"host": host, "http": {"paths": paths}}]}),
    };
    let annotations = words[3..].iter().filter_map(|pair| pair.split_once('='));
    let annotations: serde_json::Value = annotations
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value))
        .collect();
    let created = format!("2020-01-01T00:00:{second:02}Z");
    let metadata = json!({"creationTimestamp": created, "annotations": annotations});
    cluster.put(Kind::Ingress, path, &json!({"metadata": metadata, "spec": spec}).to_string());
}

fn is_told_why(cluster: &Cluster, namespace: &str) -> bool {
    let warnings = cluster.model.warnings.iter().filter(|(key, _)| *key.namespace == *namespace);
    let mut warnings = warnings.flat_map(|(_, warnings)| warnings);
    warnings.any(|warning| warning.message.contains("an account shares no host"))
}

#[test]
fn an_account_shares_no_host() {
    // Each case has the first namespace's object, the second namespace's object, and a host.
    for (first, second, host) in [
        ("ingress a.test /", "ingress a.test /api", "a.test"),
        ("ingress a.test /", "ingress b.test /api server-alias=a.test", "a.test"),
        ("ingress a.test /", "ingress a.test / canary=true canary-weight=100", "a.test"),
        ("ingress a.test /", "route a.test /api", "a.test"),
        ("ingress b.test / server-alias=a.test", "ingress a.test /api", "a.test"),
        ("ingress *.a.test /", "ingress *.a.test /api", "x.a.test"),
        ("ingress *.a.test /", "ingress x.a.test /api", "x.a.test"),
        ("ingress *.a.test /", "ingress b.test /api server-alias=x.a.test", "x.a.test"),
        ("ingress *.a.test /", "route x.a.test /api", "x.a.test"),
        ("ingress - /", "ingress - /api", "192.0.2.1"),
        ("ingress - default", "ingress - /api", "192.0.2.1"),
        ("route a.test /", "route a.test /api", "a.test"),
        ("route a.test /", "ingress a.test /api", "a.test"),
        ("route *.a.test /", "route x.y.a.test /api", "x.y.a.test"),
        ("route *.a.test /", "ingress *.y.a.test /api", "x.y.a.test"),
        ("route - /", "route - /api", "192.0.2.1"),
    ] {
        // The second namespace also cannot take the host by editing an older object.
        for (accounts, is_edit) in [("a b", false), ("b", false), ("a b", true)] {
            let case = format!("{first}, {second}, accounts {accounts}, {is_edit}");
            let listener = if case.contains("route") { HTTP_LISTENER } else { "" };
            let cluster = &mut cluster_with_listeners(listener);
            make_accounts(cluster, accounts);
            publish(cluster, "a/first", 2, first);
            publish(cluster, "b/second", if is_edit { 1 } else { 3 }, second);
            let url = format!("http://{host}/api/login");
            assert_eq!(reached_route(cluster, &url), "a/first", "{case}");
            assert!(is_told_why(cluster, "b") && !is_told_why(cluster, "a"), "{case}");
            apply_leader_writes(cluster);
            restart_gateway(cluster);
            assert_eq!(reached_route(cluster, &url), "a/first", "{case}, after a restart");
        }
    }
}

#[test]
fn only_accounts_are_kept_from_sharing() {
    // Each case has the accounts, the setting `exclusive-hosts`, the two namespaces' objects, and
    // the object that gets a request for a.a.test/api.
    let site = "ingress a.a.test /";
    let api = "ingress a.a.test /api";
    for (accounts, setting, first, second, expected) in [
        ("", "", site, api, "b/second"),
        ("c", "", site, api, "b/second"),
        ("a", "", site, api, "a/first"),
        ("a b", "false", site, api, "b/second"),
        ("a b", "", "ingress - /", api, "b/second"),
        ("a b", "", "route - /", "route a.a.test /api", "b/second"),
        ("a b", "", "ingress *.test /", api, "b/second"),
        ("a", "", "ingress *.a.test /", api, "b/second"),
        ("a b", "", "ingress a.a.test / canary=true", api, "b/second"),
        ("a b", "", site, "ingress *.a.test /api", "a/first"),
        ("a b", "", "ingress a.a.test /x", "ingress *.a.test /api", "-"),
        ("a b", "", "ingress a.a.test /x", "ingress - default", "-"),
    ] {
        let cluster = &mut cluster_with_listeners(
            "{protocol: HTTP, port: 80, hostname: '*.test', allowedRoutes: {namespaces: {from: All}}}",
        );
        cluster.put(
            Kind::ConfigMap,
            "kube-system/skiff-gateway",
            &format!("data: {{exclusive-hosts: '{setting}'}}"),
        );
        publish(cluster, "a/first", 1, first);
        publish(cluster, "b/second", 2, second);
        make_accounts(cluster, accounts);
        let reached = reached_route(cluster, "http://a.a.test/api");
        assert_eq!(reached, expected, "{accounts}, {setting}, {first}, {second}");
    }
}

#[test]
fn the_wildcard_of_an_account_needs_the_name_of_the_account() {
    // Each case has the object of the account `b`, and whether that object serves x.b.test.
    for (wildcard, is_served) in [
        ("ingress *.b.test /", true),
        ("route *.b.test /", true),
        ("route *.test /", false),
        ("route *.b /", false),
        ("ingress *.school.test /", false),
        ("ingress b.test / server-alias=*.school.test", false),
    ] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        make_accounts(cluster, "a b");
        publish(cluster, "b/wide", 1, wildcard);
        publish(cluster, "a/site", 2, "ingress a.school.test /");
        assert_eq!(reached_route(cluster, "http://a.school.test/"), "a/site", "{wildcard}");
        assert_eq!(reached_route(cluster, "http://c.school.test/"), "-", "{wildcard}");
        assert_eq!(reached_route(cluster, "http://x.b.test/") == "b/wide", is_served, "{wildcard}");
        assert_eq!(is_told_why(cluster, "b"), !is_served, "{wildcard}");
    }
}

#[test]
fn an_account_gets_no_address_or_name_of_the_cluster() {
    for (host, is_refused) in [
        ("192.0.2.1", true),
        ("198.51.100.7", true),
        ("localhost", true),
        ("server", true),
        ("server.school.lan", true),
        ("app", true),
        ("app.local", true),
        ("app.lab.test", true),
        ("skiff-ingress.kube-system.svc", true),
        ("gw-skiff.a", true),
        ("server.test", false),
        ("app.example.com", false),
        ("shop.localhost", false),
        ("shop.school.lan", false),
        ("shop.192.0.2.1.nip.io", false),
    ] {
        for description in [
            format!("ingress {host} /"),
            format!("ingress b.test / server-alias={host}"),
            format!("route {host} /"),
        ] {
            for accounts in ["b", "c"] {
                let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
                make_accounts(cluster, accounts);
                publish(cluster, "b/named", 1, &description);
                publish(cluster, "a/site", 2, "ingress - /");
                cluster.put(Kind::Node, "/server", "spec: {}");
                cluster.put(Kind::Node, "/app.lab.test", "spec: {}");

                let case = format!("{description}, accounts {accounts}");
                let loses_host = is_refused && accounts == "b";
                let expected = if loses_host { "a/site" } else { "b/named" };
                assert_eq!(reached_route(cluster, &format!("http://{host}/")), expected, "{case}");
                assert_eq!(is_told_why(cluster, "b"), loses_host, "{case}");
            }
        }
    }
}

#[test]
fn the_hostless_rule_of_an_account_yields_to_a_later_one_outside_the_accounts() {
    let wildcard_listener = HTTP_LISTENER.replace("port: 80", "port: 80, hostname: '*.test'");
    for (listener, first, second) in [
        ("", "ingress - /api", "ingress - /"),
        ("", "ingress - default", "ingress - default"),
        (HTTP_LISTENER, "ingress - /api", "route - /"),
        (HTTP_LISTENER, "route - /api", "ingress - /"),
        (HTTP_LISTENER, "route - /api", "route - /"),
        (wildcard_listener.as_str(), "route - /api", "route - /"),
    ] {
        let case = format!("{listener}, {first}, {second}");
        let url = "http://any.test/api/login";
        let cluster = &mut cluster_with_listeners(listener);
        make_accounts(cluster, "b");
        publish(cluster, "b/first", 1, first);
        assert_eq!(reached_route(cluster, url), "b/first", "{case}");
        apply_leader_writes(cluster);

        publish(cluster, "a/second", 2, second);
        assert_eq!(reached_route(cluster, url), "a/second", "{case}");
        assert!(is_told_why(cluster, "b") && !is_told_why(cluster, "a"), "{case}");
        restart_gateway(cluster);
        assert_eq!(reached_route(cluster, url), "a/second", "{case}, after a restart");
    }
}

/// Creates the Gateway `a/gw` with the listeners `h` (port 80) and `other`. The route `c/site` for
/// `c.test` is attached only to `other`.
fn cluster_with_host_at_other_listener(accounts: &str) -> Cluster {
    let other =
        "{name: other, protocol: HTTP, port: 8080, allowedRoutes: {namespaces: {from: All}}}";
    let mut cluster = cluster_with_listeners(&format!("{HTTP_LISTENER}, {other}"));
    make_accounts(&mut cluster, accounts);
    let parents = "parentRefs: [{namespace: a, name: gw, sectionName: other}]";
    let spec = format!("{parents}, hostnames: [c.test], rules: [{{{WEB_BACKEND}}}]");
    create_at_second(&mut cluster, Kind::HttpRoute, "c/site", 1, &spec);
    cluster
}

#[test]
fn the_host_of_an_account_is_reserved_at_every_listener() {
    for (accounts, route, hosts, expected) in [
        ("", "b/wide", "", "b/wide"),
        ("d", "b/wide", "", "b/wide"),
        ("b", "b/wide", "", "-"),
        ("c", "b/wide", "", "-"),
        ("c", "b/wide", "'*.test'", "-"),
        ("c", "a/wide", "", "a/wide"),
        ("a c", "a/wide", "", "-"),
    ] {
        let cluster = &mut cluster_with_host_at_other_listener(accounts);
        create_http_route(cluster, route, 2, hosts, WEB_BACKEND);
        let case = format!("accounts {accounts}, {route}, {hosts}");
        assert_eq!(reached_route(cluster, "http://c.test/"), expected, "{case}");
        assert_eq!(reached_route(cluster, "http://free.test/"), route, "{case}");
    }
}

#[test]
fn the_host_of_an_account_is_reserved_at_other_gateways_and_ingresses() {
    let passthrough = "protocol: TLS, tls: {mode: Passthrough}";
    // Each case has the kind of an object without a host, a listener, and the object's URL.
    for (kind, listener, url) in [
        (Kind::HttpRoute, "protocol: HTTP, port: 8081", "http://HOST:8081/"),
        (Kind::TlsRoute, &*format!("{passthrough}, port: 443"), "https://HOST/"),
        (Kind::TlsRoute, &*format!("{passthrough}, port: 8443"), "https://HOST:8443/"),
        (Kind::Ingress, "protocol: HTTP, port: 8081", "http://HOST/"),
    ] {
        for (accounts, expected) in [("d", "b/wide"), ("b", "-"), ("c", "-")] {
            let all = "allowedRoutes: {namespaces: {from: All}}";
            let cluster =
                &mut cluster_with_listeners(&format!("{{protocol: HTTP, port: 8080, {all}}}"));
            make_accounts(cluster, accounts);
            create_http_route(cluster, "c/site", 1, "c.test", WEB_BACKEND);
            cluster.put_gateway("a/other", &format!("{{{listener}, {all}}}"));
            if kind == Kind::Ingress {
                create_ingress(cluster, "b/wide", 2, "");
            } else {
                let parents = "parentRefs: [{namespace: a, name: other}]";
                let spec = format!("{parents}, rules: [{{{WEB_BACKEND}}}]");
                create_at_second(cluster, kind, "b/wide", 2, &spec);
            }
            let reached = ["c.test", "free.test"]
                .map(|host| reached_route(cluster, &url.replace("HOST", host)));
            assert_eq!(reached, [expected, "b/wide"], "{kind:?} at {url}, accounts {accounts}");
        }
    }
}

const REDIRECT: &str =
    "filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}]";

#[test]
fn the_redirect_of_a_gateway_reserves_no_domain() {
    for (rule, is_refused) in [(REDIRECT, false), (WEB_BACKEND, true)] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        make_accounts(cluster, "b");
        create_http_route(cluster, "a/wide", 1, "'*.test'", rule);
        publish(cluster, "b/site", 2, "route b.test /");
        assert_eq!(is_told_why(cluster, "b"), is_refused, "{rule}");
    }
}

#[test]
fn only_the_namespace_of_the_gateway_may_redirect_the_host_of_an_account() {
    for (route, status) in [("a/redirect", 301), ("b/redirect", 404)] {
        let cluster = &mut cluster_with_host_at_other_listener("b c");
        create_http_route(cluster, route, 2, "", REDIRECT);
        let outcome = simulate_request(&cluster.node_table(), "http://c.test/");
        assert_eq!(outcome, RequestOutcome::Status(status), "{route}");
    }
}

#[test]
fn a_refused_route_says_so_in_its_status_until_the_host_is_free() {
    let tcp = "{name: t, protocol: TCP, port: 5432, allowedRoutes: {namespaces: {from: All}}}";
    for kind in [Kind::HttpRoute, Kind::TcpRoute] {
        let cluster = &mut cluster_with_listeners(&format!("{HTTP_LISTENER}, {tcp}"));
        make_accounts(cluster, "a b");
        let spec = format!("parentRefs: [{{namespace: a, name: gw}}], rules: [{{{WEB_BACKEND}}}]");
        create_at_second(cluster, kind, "a/r", 2, &spec);
        create_at_second(cluster, kind, "b/r", 1, &spec);
        let reasons = |cluster: &Cluster| {
            let mut writes = cluster.planned_writes(kind, "b/r").into_iter();
            writes.find_map(|write| match write {
                PlannedWrite::Status(_, patch) => {
                    Some(condition_reasons(&patch["status"]["parents"][0]))
                }
                _ => None,
            })
        };
        assert_eq!(reasons(cluster).unwrap(), "HostConflict ResolvedRefs");
        let owner = cluster.objects.value(&key(kind, "a/r"));
        assert!(cluster.apply_event(kind, Change::Delete(owner)).contains(&key(kind, "b/r")));
        assert_eq!(reasons(cluster).unwrap(), "Accepted ResolvedRefs");
    }
}

#[test]
fn the_check_before_an_upgrade_lists_the_objects_that_lose_clients() {
    let cluster = &mut cluster_with_listeners("");
    make_accounts(cluster, "b");
    publish(cluster, "a/first", 1, "ingress a.test /");
    publish(cluster, "b/second", 2, "ingress a.test /api");
    publish(cluster, "a/typo", 3, "ingress t.test / whitelist-source-ranges=10.0.0.0/8");
    publish(cluster, "a/login", 4, "ingress l.test / auth-type=basic auth-secret=unread");
    let gateway = format!(
        "{{metadata: {{annotations: {{skiff.dev/service-type: ClusterIP}}}}, \
         spec: {{gatewayClassName: skiff, listeners: [{HTTP_LISTENER}]}}}}"
    );
    cluster.put(Kind::Gateway, "a/gw", &gateway);
    let labels = "kubernetes.io/service-name: gw-skiff, endpointslice.kubernetes.io/managed-by: skiff-gateway";
    let upgraded = format!("unavailable.skiff.dev/tcp-80: \"{}\"", super::RESTRICTED);
    for (annotations, expected) in [("", "gw typo second"), (&upgraded, "typo second")] {
        let slice = format!(
            "{{metadata: {{labels: {{{labels}}}, annotations: {{{annotations}}}}}, ports: [{{name: tcp-80}}]}}"
        );
        cluster.put(Kind::EndpointSlice, "a/s", &slice);
        let all = Kind::ALL.iter().flat_map(|kind| cluster.objects.keys(*kind)).collect();
        cluster.objects.changes.edited = all;
        let problems = find_problems(&cluster.objects);
        assert_eq!(Vec::from_iter(problems.iter().map(|(key, _)| &*key.name)).join(" "), expected);
    }
}
