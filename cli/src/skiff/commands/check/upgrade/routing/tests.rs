//! Tests of the findings for small clusters. The namespace `ann` is an account, and the others are not.

use serde_json::Value;

use super::*;

/// A kind, a name such as `ann/web`, and the object's fields as YAML.
type Object = (Kind, &'static str, String);

/// Returns the subjects of the findings for a cluster with one node and these objects.
async fn subjects(extra: Vec<Object>) -> String {
    let web = "spec: {selector: {app: web}, ports: [{port: 80}]}";
    let node = "status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}";
    let mut all = vec![
        (Kind::Namespace, "/ann", format!("metadata: {{labels: {{{}: ann}}}}", account::LABEL)),
        (Kind::Namespace, "/shop", String::new()),
        (Kind::Namespace, "/blog", String::new()),
        (Kind::Node, "/node-1", node.to_owned()),
        (Kind::GatewayClass, "/skiff", "spec: {controllerName: skiff.dev/gateway}".to_owned()),
        (Kind::Service, "ann/web", web.to_owned()),
        (Kind::Service, "shop/web", web.to_owned()),
        (Kind::Service, "blog/web", web.to_owned()),
    ];
    all.extend(extra);
    let mut objects = WatchedObjects::default();
    for (kind, path, fields) in all {
        let (namespace, name) = path.split_once('/').unwrap();
        let mut object: Value = skiff_text::yaml::read(&format!("{{{fields}}}")).unwrap();
        object.put(&["metadata", "namespace"], namespace);
        object.put(&["metadata", "name"], name);
        objects.apply_event(kind, Change::Put(object));
    }
    let findings = check_objects(objects).await;
    Vec::from_iter(findings.into_iter().map(|finding| finding.subject)).join(", ")
}

fn ingress(path: &'static str, host: &str, annotations: &str, tls: &str) -> Object {
    let paths =
        "[{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]";
    let spec = format!("tls: [{tls}], rules: [{{host: {host}, http: {{paths: {paths}}}}}]");
    (Kind::Ingress, path, format!("metadata: {{annotations: {{{annotations}}}}}, spec: {{{spec}}}"))
}

fn external_name(host: &str) -> Object {
    (Kind::Service, "ann/web", format!("spec: {{type: ExternalName, externalName: {host}}}"))
}

#[tokio::test]
async fn an_account_is_listed_if_its_route_leads_to_a_node() {
    for (path, annotation, url, expected) in [
        ("ann/site", "auth-url", "http://192.0.2.1:9000/", "Ingress ann/site"),
        ("ann/site", "mirror-target", "http://192.0.2.1:9000/", "Ingress ann/site"),
        ("ann/site", "auth-url", "http://198.51.100.1:9000/", ""),
        ("shop/site", "auth-url", "http://192.0.2.1:9000/", ""),
    ] {
        let annotations = format!("nginx.ingress.kubernetes.io/{annotation}: '{url}'");
        let objects = vec![ingress(path, "a.test", &annotations, "")];
        assert_eq!(subjects(objects).await, expected, "{path} {annotations}");
    }
    let objects = vec![ingress("ann/site", "a.test", "", ""), external_name("192.0.2.1")];
    assert_eq!(subjects(objects).await, "Ingress ann/site");
}

#[tokio::test]
async fn an_account_is_listed_if_its_service_leads_to_the_gateway() {
    let labels = format!("metadata: {{labels: {{{MANAGED_BY}: {NAME}}}}}");
    for (host, expected) in
        [("skiff-ingress.kube-system.svc", "Service ann/web"), ("web.shop.svc", "")]
    {
        let of_gateway = (Kind::Service, "kube-system/skiff-ingress", labels.clone());
        assert_eq!(subjects(vec![of_gateway, external_name(host)]).await, expected, "{host}");
    }
}

#[tokio::test]
async fn an_account_is_listed_if_it_needs_the_ca_for_a_public_name() {
    for (path, host, tls, expected) in [
        ("ann/site", "example.com", "", "Ingress ann/site"),
        ("ann/site", "example.com", "{secretName: missing}", "Ingress ann/site"),
        ("ann/site", "example.com", "{secretName: tls, hosts: [example.com]}", ""),
        ("ann/site", "a.test", "", ""),
        ("shop/site", "example.com", "", ""),
    ] {
        let secret = (Kind::Secret, "ann/tls", String::new());
        let objects = vec![ingress(path, host, "", tls), secret];
        assert_eq!(subjects(objects).await, expected, "{path} {host} {tls}");
    }
}

#[tokio::test]
async fn a_route_is_listed_if_it_loses_the_host_of_an_account() {
    let listener = |name: &str, port: u16| {
        let allowed = "allowedRoutes: {namespaces: {from: All}}";
        format!("{{name: {name}, protocol: HTTP, port: {port}, {allowed}}}")
    };
    let route = |path: &'static str, listener: &str, hosts: &str| {
        let parents =
            format!("parentRefs: [{{namespace: shop, name: gw, sectionName: {listener}}}]");
        let rules = "rules: [{backendRefs: [{name: web, port: 80}]}]";
        (Kind::HttpRoute, path, format!("spec: {{{parents}, hostnames: [{hosts}], {rules}}}"))
    };
    let listeners = format!("{}, {}", listener("a", 80), listener("b", 8080));
    let gateway = format!("spec: {{gatewayClassName: skiff, listeners: [{listeners}]}}");
    for (owner, expected) in [("ann/site", "HTTPRoute blog/wide"), ("shop/site", "")] {
        let objects = vec![
            (Kind::Gateway, "shop/gw", gateway.clone()),
            route("blog/wide", "a", ""),
            route(owner, "b", "site.test"),
        ];
        assert_eq!(subjects(objects).await, expected, "{owner}");
    }
}

#[tokio::test]
async fn a_restricted_gateway_is_listed_if_it_has_no_service() {
    let ranges = "service.beta.kubernetes.io/load-balancer-source-ranges: 10.0.0.0/8";
    for (service_type, annotations, expected) in [
        ("NodePort", ranges, "Gateway shop/gw"),
        ("Internal", "", "Gateway shop/gw"),
        ("LoadBalancer", ranges, ""),
        ("NodePort", "", ""),
    ] {
        let fields = format!(
            "metadata: {{annotations: {{skiff.dev/service-type: {service_type}}}}}, \
             spec: {{gatewayClassName: skiff, infrastructure: {{annotations: {{{annotations}}}}}, \
             listeners: [{{name: a, protocol: HTTP, port: 80}}]}}"
        );
        let objects = vec![(Kind::Gateway, "shop/gw", fields)];
        assert_eq!(subjects(objects).await, expected, "{service_type} {annotations}");
    }
}

#[tokio::test]
async fn a_gateway_is_listed_if_it_uses_a_port_of_the_mesh() {
    for (port, expected) in [(10264, "Gateway shop/gw"), (10265, "Gateway shop/gw"), (10266, "")] {
        let listener = format!("{{name: a, protocol: TCP, port: {port}}}");
        let fields = format!("spec: {{gatewayClassName: skiff, listeners: [{listener}]}}");
        assert_eq!(subjects(vec![(Kind::Gateway, "shop/gw", fields)]).await, expected, "{port}");
    }
}
