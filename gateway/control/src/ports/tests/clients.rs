//! Tests of which clients a Gateway or the Ingresses admit.

use super::*;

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
