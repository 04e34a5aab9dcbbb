//! Tests that feed watch events to the mesh's control plane, and check its routing table and
//! statuses.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_client::Change;
use skiff_gateway_dataplane::table::{AppProtocol, Backend, Destination};
use skiff_mesh_identity::directory::{Directory, Workload};

use super::Table;
use super::model::{MeshModel, PodCache};
use super::status::plan_status_and_event_writes;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::publish::PlannedWrite;
use crate::tests::{Cluster, condition_reasons, key, named_object};

const WEB: &str = "10.96.0.1:80";
const PARENT: &str = "group: '', kind: Service, namespace: a, name: web";

/// The mesh's control plane on a node that is called `here`.
pub(crate) struct TestMesh {
    objects: WatchedObjects,
    directory: Directory,
    model: MeshModel,
}

impl TestMesh {
    /// Creates a mesh with three Services that have one endpoint each: `a/web` at 10.96.0.1,
    /// `a/next` at 10.96.0.2, and `b/own` at 10.96.0.3.
    pub(crate) fn new() -> Self {
        let directory = Directory::default();
        directory.apply(Change::Listing);
        directory.apply(Change::Listed([].into()));
        let mut mesh = Self {
            objects: WatchedObjects::default(),
            model: MeshModel::new("here", directory.clone()),
            directory,
        };
        let node = "{metadata: {labels: {topology.kubernetes.io/zone: z}}, spec: {podCIDRs: [10.0.0.0/24]}, status: {addresses: [{address: 192.0.2.1}]}}";
        mesh.put(Kind::Node, "/here", node);
        for (last, path) in (1..).zip(["a/web", "a/next", "b/own"]) {
            mesh.put_service(path, &format!("clusterIPs: [10.96.0.{last}]"));
            mesh.put_endpoints(path, "IPv4", &format!("{{addresses: [10.0.0.{last}]}}"));
        }
        mesh
    }

    pub(crate) fn put(&mut self, kind: Kind, path: &str, yaml: &str) {
        self.apply_event(kind, Change::Put(named_object(path, yaml)));
    }

    pub(crate) fn apply_event(&mut self, kind: Kind, change: Change<Value, ObjectKey>) {
        self.objects.apply_event(kind, change);
        let changes = std::mem::take(&mut self.objects.changes);
        self.model.update(&self.objects, changes, PodCache::Unchanged);
    }

    /// Adds a pod that is a mesh member to the directory of pods.
    pub(crate) fn put_member_pod(&mut self, path: &str, ip: &str, labels: &str) -> Workload {
        let status = format!(
            "podIPs: [{{ip: {ip}}}], conditions: [{{type: skiff.dev/Mesh, status: 'True'}}]"
        );
        let pod = named_object(
            path,
            &format!("{{metadata: {{uid: {path}, labels: {{{labels}}}}}, status: {{{status}}}}}"),
        );
        self.directory.apply(Change::Put(pod.clone()));
        self.model.update(&self.objects, Default::default(), PodCache::Changed);
        Workload::of(&pod).unwrap()
    }

    pub(crate) fn put_service(&mut self, path: &str, spec: &str) {
        let ports = "{name: http, port: 80, targetPort: 8080}, {name: other, port: 81}, {name: tcp-db, port: 82}";
        self.put(Kind::Service, path, &format!("spec: {{{spec}, ports: [{ports}]}}"));
    }

    pub(crate) fn put_endpoints(&mut self, service: &str, family: &str, endpoints: &str) {
        let labels = format!("kubernetes.io/service-name: {}", key(Kind::Service, service).name);
        let ports = "{name: http, port: 8080}, {name: other, port: 81}, {name: tcp-db, port: 82}";
        let slice = format!(
            "{{metadata: {{labels: {{{labels}}}}}, addressType: {family}, ports: [{ports}], \
             endpoints: [{endpoints}]}}"
        );
        self.put(Kind::EndpointSlice, &format!("{service}-{family}"), &slice);
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        self.model.table.clone()
    }

    pub(crate) fn explainer(&self) -> super::Explainer {
        super::Explainer { directory: self.directory.clone(), table: self.table() }
    }

    pub(crate) fn planned_writes(&self, kind: Kind, path: &str) -> Vec<PlannedWrite> {
        plan_status_and_event_writes(
            &self.objects,
            &self.model,
            &key(kind, path),
            "2026-01-01T00:00:00Z",
        )
    }

    pub(crate) fn planned_status(&self, kind: Kind, path: &str) -> Value {
        match self.planned_writes(kind, path).first() {
            Some(PlannedWrite::Status(_, patch)) => patch["status"].clone(),
            _ => Value::Null,
        }
    }

    /// Stores an HTTPRoute, and returns the reasons of its conditions for the first parent.
    fn put_http_route(&mut self, path: &str, parent: &str, rule: &str) -> String {
        self.put(
            Kind::HttpRoute,
            path,
            &format!("spec: {{parentRefs: [{{{parent}}}], rules: [{{{rule}}}]}}"),
        );
        condition_reasons(&self.planned_status(Kind::HttpRoute, path)["parents"][0])
    }

    fn destination(&self, namespace: &str, to: &str) -> Option<Arc<Destination>> {
        let addresses = vec!["10.0.0.99".parse().unwrap()];
        let client = Workload { namespace: namespace.into(), addresses, ..Workload::default() };
        self.table().outbound(&client, to.parse().unwrap())
    }

    /// Returns the addresses of the endpoints that a request from a client in `namespace` may
    /// reach.
    fn reachable_endpoints(&self, namespace: &str, to: &str, path: &str) -> String {
        let Some(destination) = self.destination(namespace, to) else { return "no Service".into() };
        let Some(routes) = &destination.routes else {
            return endpoint_addresses(&destination.route.backends);
        };
        let found = routes.find("any", path, &http::Request::new(()).into_parts().0);
        found.map_or("404".into(), |found| endpoint_addresses(&found.route.backends))
    }
}

fn endpoint_addresses(backends: &[Backend]) -> String {
    let upstreams = backends.iter().flat_map(|backend| &backend.upstream);
    let endpoints = upstreams.flat_map(|upstream| upstream.endpoints.get().to_vec());
    Vec::from_iter(endpoints.map(|endpoint| endpoint.address.to_string())).join(" ")
}

#[test]
fn a_consumer_route_replaces_producer_routes_in_its_namespace_only() {
    let mut mesh = TestMesh::new();
    mesh.put_http_route(
        "a/r",
        PARENT,
        "matches: [{path: {value: /new}}], backendRefs: [{name: next, port: 80}]",
    );
    mesh.put_http_route("b/r", PARENT, "backendRefs: [{name: own, port: 80}]");
    let reached = ["a", "b", "c"].map(|from| mesh.reachable_endpoints(from, WEB, "/new"));
    assert_eq!(reached, ["10.0.0.2:8080", "10.0.0.3:8080", "10.0.0.2:8080"]);
    assert_eq!(mesh.reachable_endpoints("a", WEB, "/"), "404");
    mesh.apply_event(Kind::HttpRoute, Change::Listed([].into()));
    assert_eq!(mesh.reachable_endpoints("b", WEB, "/new"), "10.0.0.1:8080");
}

#[test]
fn a_route_takes_the_ports_that_it_names_and_that_may_speak_http() {
    let next = "backendRefs: [{name: next, port: 80}]";
    for (only, rule, expected) in [
        ("", next, ["2:8080", "2:8080", "1:82"]),
        (", port: 81", next, ["1:8080", "2:8080", "1:82"]),
        (", sectionName: http", next, ["2:8080", "1:81", "1:82"]),
        ("", "timeouts: {request: 1s}", ["1:8080", "1:81", "1:82"]),
    ] {
        let mut mesh = TestMesh::new();
        mesh.put_http_route("a/r", &format!("{PARENT}{only}"), rule);
        let reached = [80, 81, 82]
            .map(|port| mesh.reachable_endpoints("a", &format!("10.96.0.1:{port}"), "/"));
        assert_eq!(reached, expected.map(|end| format!("10.0.0.{end}")), "{only} {rule}");
    }
}

#[test]
fn a_tcp_route_makes_its_port_opaque() {
    let mut mesh = TestMesh::new();
    let route = format!(
        "spec: {{parentRefs: [{{{PARENT}}}], rules: [{{backendRefs: [{{name: next, port: 82}}]}}]}}"
    );
    mesh.put(Kind::TcpRoute, "a/r", &route);
    let destination = mesh.destination("a", WEB).unwrap();
    assert_eq!(destination.app_protocol, AppProtocol::Opaque);
    assert_eq!(endpoint_addresses(&destination.stream.as_ref().unwrap().backends), "10.0.0.2:82");
    let policy = "spec: {targetRefs: [{kind: Service, name: next}], timeout: 1s}";
    mesh.put(Kind::TrafficPolicy, "a/p", policy);
    assert_eq!(mesh.destination("a", WEB).unwrap().policies.len(), destination.policies.len() + 1);
}

#[test]
fn a_port_takes_one_kind_of_route_from_each_namespace() {
    let mut mesh = TestMesh::new();
    let on_80 = format!("{PARENT}, port: 80");
    let next = "backendRefs: [{name: next, port: 81}]";
    let spec = |parent, rule| format!("spec: {{parentRefs: [{{{parent}}}], rules: [{{{rule}}}]}}");
    mesh.put(Kind::TcpRoute, "a/tcp", &spec(PARENT, next));
    assert_eq!(mesh.put_http_route("a/r", &on_80, ""), "Accepted ResolvedRefs");
    let is_tcp = |to| mesh.destination("a", to).unwrap().stream.is_some();
    assert_eq!([WEB, "10.96.0.1:81"].map(is_tcp), [false, true]);
    assert_eq!(
        condition_reasons(&mesh.planned_status(Kind::TcpRoute, "a/tcp")["parents"][0]),
        "Accepted ResolvedRefs"
    );

    let rule = format!("matches: [{{method: {{service: shop.Cart}}}}], {next}");
    mesh.put(Kind::GrpcRoute, "a/grpc", &spec(&on_80, &rule));
    assert_eq!(
        ["/shop.Cart/Add", "/"].map(|path| mesh.reachable_endpoints("a", WEB, path)),
        ["10.0.0.2:81", "404"]
    );
    assert_eq!(mesh.put_http_route("a/r", &on_80, ""), "Conflicted ResolvedRefs");
    assert_eq!(mesh.put_http_route("b/r", &on_80, ""), "Accepted ResolvedRefs");

    mesh.objects.apply_event(Kind::GrpcRoute, Change::Listed([].into()));
    let changes = std::mem::take(&mut mesh.objects.changes);
    let stale = mesh.model.update(&mesh.objects, changes, PodCache::Unchanged);
    assert!(stale.contains(&key(Kind::HttpRoute, "a/r")));
    assert_eq!(mesh.reachable_endpoints("a", WEB, "/"), "10.0.0.1:8080");
}

#[test]
fn a_missing_target_route_is_reported_once_and_a_gateways_route_gets_no_write() {
    let mut mesh = TestMesh::new();
    for (observed, expected) in [("True", "TargetNotFound"), ("False", "")] {
        let status = format!("status: {{conditions: [{{type: Accepted, status: '{observed}'}}]}}");
        let policy = format!("{{spec: {{targetRefs: [{{kind: HTTPRoute, name: r}}]}}, {status}}}");
        mesh.put(Kind::TrafficPolicy, "a/p", &policy);
        assert_eq!(condition_reasons(&mesh.planned_status(Kind::TrafficPolicy, "a/p")), expected);
    }
    mesh.put_http_route("a/r", "name: gw", "");
    assert!(mesh.planned_writes(Kind::HttpRoute, "a/r").is_empty());
}

#[test]
fn an_external_name_cannot_lead_into_the_clients_pod() {
    let mut mesh = TestMesh::new();
    mesh.put(Kind::Service, "a/alias", "spec: {type: ExternalName, externalName: x.test}");
    mesh.put_http_route("a/r", PARENT, "backendRefs: [{name: alias, port: 80}]");
    let routes = mesh.destination("b", WEB).unwrap().routes.clone().unwrap();
    let found = routes.find("any", "/", &http::Request::new(()).into_parts().0).unwrap();
    let fence = found.route.backends[0].upstream.as_ref().unwrap().endpoints.fence().unwrap();
    for to in ["127.0.0.1:80", "[::ffff:127.0.0.1]:80", "[::]:80", "[fe80::1]:80"] {
        assert!(fence.check(to.parse().unwrap()).is_err(), "{to}");
    }
    assert_eq!(fence.check("192.0.2.5:80".parse().unwrap()), Ok(()));
}

#[test]
fn the_status_of_a_route_names_its_problem() {
    let mut mesh = TestMesh::new();
    mesh.put_service("a/headless", "clusterIPs: [None]");
    for (parent, backend, expected) in [
        ("name: web", "namespace: b, name: own", "Accepted ResolvedRefs"),
        ("name: web, group: core", "name: headless", "Accepted ResolvedRefs"),
        ("name: web", "name: none", "Accepted BackendNotFound"),
        ("name: web", "name: web, kind: Pod", "Accepted InvalidKind"),
        ("name: none", "name: web", "NoMatchingParent ResolvedRefs"),
        ("name: web, port: 1", "name: web", "NoMatchingParent ResolvedRefs"),
        (
            "name: web, group: gateway.networking.k8s.io",
            "name: web",
            "NoMatchingParent ResolvedRefs",
        ),
        ("name: web, port: 82", "name: web", "UnsupportedValue ResolvedRefs"),
        ("name: headless", "name: web", "UnsupportedValue ResolvedRefs"),
    ] {
        let rule = format!("backendRefs: [{{{backend}, port: 80}}]");
        assert_eq!(
            mesh.put_http_route("a/r", &format!("kind: Service, {parent}"), &rule),
            expected,
            "{parent} {backend}"
        );
    }
}

#[test]
fn gateway_and_mesh_settle_on_one_status() {
    let mut mesh = TestMesh::new();
    let mut gateway = Cluster::new();
    let mut route =
        named_object("a/r", &format!("spec: {{parentRefs: [{{name: gw}}, {{{PARENT}}}]}}"));
    let mut wanted = |route: &Value| {
        mesh.put(Kind::HttpRoute, "a/r", &route.to_string());
        gateway.put(Kind::HttpRoute, "a/r", &route.to_string());
        [
            mesh.planned_status(Kind::HttpRoute, "a/r"),
            gateway.planned_status(Kind::HttpRoute, "a/r"),
        ]
    };
    for writer in [0, 1] {
        route["status"] = wanted(&route)[writer].take();
    }
    let writers = [0, 1].map(|index| &route["status"]["parents"][index]["controllerName"]);
    assert_eq!(writers, ["skiff.dev/mesh", "skiff.dev/gateway"]);
    assert_eq!(wanted(&route), [Value::Null, Value::Null]);

    route["spec"]["parentRefs"] = json!([{"kind": "Service", "name": "web"}]);
    wanted(&route);
    for (kind, name, is_of_mesh) in
        [("HTTPRoute", "r", true), ("Service", "web", true), ("Gateway", "gw", false)]
    {
        let policy = format!("spec: {{targetRefs: [{{kind: {kind}, name: {name}}}]}}");
        mesh.put(Kind::TrafficPolicy, "a/p", &policy);
        gateway.put(Kind::TrafficPolicy, "a/p", &policy);
        let both = [
            mesh.planned_status(Kind::TrafficPolicy, "a/p"),
            gateway.planned_status(Kind::TrafficPolicy, "a/p"),
        ];
        assert_eq!(
            both.map(|status| condition_reasons(&status)),
            if is_of_mesh { ["Accepted", ""] } else { ["", "Accepted"] },
            "{kind}"
        );
    }
}

#[test]
fn endpoints_are_those_that_the_node_would_choose() {
    let cluster = "Cluster";
    let local = "Local";
    let near = "hints: {forZones: [{name: z}]}";
    let far = "hints: {forZones: [{name: y}]}";
    let leaving = "nodeName: here, conditions: {ready: false, serving: true}";
    for (policy, first, second, expected) in [
        (cluster, "nodeName: here", "nodeName: there", "1 2"),
        (local, "nodeName: here", "nodeName: there", "1"),
        (local, near, far, ""),
        (local, leaving, far, "1"),
        (cluster, leaving, far, "2"),
        (cluster, near, far, "1"),
        (cluster, far, far, "1 2"),
        (cluster, near, "nodeName: there", "1 2"),
    ] {
        let mut mesh = TestMesh::new();
        mesh.put_service(
            "a/web",
            &format!("clusterIPs: [10.96.0.1], internalTrafficPolicy: {policy}"),
        );
        mesh.put_endpoints(
            "a/web",
            "IPv4",
            &format!("{{addresses: [10.0.0.1], {first}}}, {{addresses: [10.0.0.2], {second}}}"),
        );
        let reached =
            mesh.reachable_endpoints("a", WEB, "/").replace("10.0.0.", "").replace(":8080", "");
        assert_eq!(reached, expected, "{policy} {first} {second}");
    }
}

#[test]
fn a_connection_keeps_its_address_family() {
    let mut mesh = TestMesh::new();
    mesh.put_service("a/web", "clusterIPs: [10.96.0.1, 'fd96::1']");
    mesh.put_endpoints("a/web", "IPv6", "{addresses: ['fd00::1']}");
    assert_eq!(
        [WEB, "[fd96::1]:80"].map(|to| mesh.reachable_endpoints("a", to, "/")),
        ["10.0.0.1:8080", "[fd00::1]:8080"]
    );
    mesh.put_http_route("a/r", "kind: Service, name: next", "backendRefs: [{name: web, port: 80}]");
    assert_eq!(mesh.reachable_endpoints("a", "10.96.0.2:80", "/"), "10.0.0.1:8080");
}

#[test]
fn a_rollout_keeps_the_table_and_another_services_route_keeps_the_destination() {
    let mut mesh = TestMesh::new();
    let table = mesh.table();
    let destination = mesh.destination("a", WEB).unwrap();
    mesh.put_endpoints("a/web", "IPv4", "{addresses: [10.0.0.7]}");
    assert!(Arc::ptr_eq(&table, &mesh.table()));
    assert_eq!(endpoint_addresses(&destination.route.backends), "10.0.0.7:8080");
    mesh.put_http_route("a/r", "kind: Service, name: next", "");
    assert!(Arc::ptr_eq(&destination, &mesh.destination("b", WEB).unwrap()));
}

#[test]
fn a_port_without_endpoints_and_routes_is_refused() {
    let mut mesh = TestMesh::new();
    assert_eq!(mesh.table().refused_addresses(), []);
    mesh.put_http_route("a/r", PARENT, "backendRefs: [{name: next, port: 80}]");
    mesh.put_endpoints("a/web", "IPv4", "");
    assert_eq!(mesh.table().refused_addresses(), ["10.96.0.1:82".parse().unwrap()]);
}

#[test]
fn a_port_whose_requests_wait_for_a_backend_is_not_refused() {
    let mut mesh = TestMesh::new();
    mesh.put_endpoints("a/web", "IPv4", "");
    assert_eq!(mesh.table().refused_addresses().len(), 3);
    let policy = "spec: {targetRefs: [{kind: Service, name: web}], waitForBackend: 5s}";
    mesh.put(Kind::TrafficPolicy, "a/p", policy);
    assert_eq!(mesh.table().refused_addresses(), ["10.96.0.1:82".parse().unwrap()]);
}

#[test]
fn external_addresses_of_members_are_captured_but_take_no_pod_or_service() {
    let mut mesh = TestMesh::new();
    let spec = "type: LoadBalancer, clusterIPs: [10.96.0.1], externalIPs: [192.0.2.7, 10.0.0.3, 10.96.0.2], ports: [{name: http, port: 80, nodePort: 30080}]";
    let status = "loadBalancer: {ingress: [{ip: 192.0.2.8}, {ip: 192.0.2.9, ipMode: Proxy}]}";
    mesh.put(Kind::Service, "a/web", &format!("spec: {{{spec}}}"));
    mesh.put(Kind::Service, "a/web", &format!("{{spec: {{{spec}}}, status: {{{status}}}}}"));
    assert_eq!(mesh.table().extra_addresses(), []);
    mesh.put_member_pod("a/p", "10.0.0.1", "");
    for to in ["192.0.2.1:30080", "192.0.2.7:80", "192.0.2.8:80"] {
        assert!(mesh.table().extra_addresses().contains(&to.parse().unwrap()), "{to}");
        assert_eq!(mesh.reachable_endpoints("b", to, "/"), "10.0.0.1:8080", "{to}");
    }
    assert_eq!(
        mesh.reachable_endpoints("b", "10.0.0.0:30080", "/"),
        "10.0.0.1:8080",
        "the tunnel's end"
    );
    assert_eq!(mesh.reachable_endpoints("b", "10.96.0.2:80", "/"), "10.0.0.2:8080");
    let closed = format!(
        "{{spec: {{{spec}, loadBalancerSourceRanges: [192.0.2.0/24]}}, status: {{{status}}}}}"
    );
    mesh.put(Kind::Service, "a/web", &closed);
    for to in ["10.0.0.3:80", "192.0.2.2:30080", "192.0.2.8:80", "192.0.2.9:80"] {
        assert_eq!(mesh.reachable_endpoints("b", to, "/"), "no Service", "{to}");
    }
}

#[test]
fn an_account_gets_no_external_ips() {
    let mut mesh = TestMesh::new();
    mesh.put_member_pod("a/p", "10.0.0.1", "");
    mesh.put_service(
        "a/web",
        "clusterIPs: [10.96.0.1], externalIPs: [192.0.2.1, 192.0.2.7, 192.0.2.8]",
    );
    mesh.put_service("b/own", "clusterIPs: [10.96.0.3], externalIPs: [192.0.2.7]");
    let web = "10.0.0.1:8080";
    let addresses = ["192.0.2.1:80", "192.0.2.7:80", "192.0.2.8:80"];
    for (labels, expected) in
        [("skiff.dev/user: a", ["no Service", "10.0.0.3:8080", "no Service"]), ("", [web; 3])]
    {
        mesh.put(Kind::Namespace, "/a", &format!("metadata: {{labels: {{{labels}}}}}"));
        assert_eq!(addresses.map(|to| mesh.reachable_endpoints("b", to, "/")), expected);
        let is_captured = mesh.table().extra_addresses().contains(&addresses[0].parse().unwrap());
        assert_eq!(is_captured, labels.is_empty());
    }
}

#[test]
fn an_alias_of_a_service_leads_to_its_pods() {
    for (name, expected) in
        [("own.b.svc.cluster.local", "10.0.0.3:8080"), ("x.test", "x.test:80"), ("alias.a.svc", "")]
    {
        let mut mesh = TestMesh::new();
        mesh.put(
            Kind::Service,
            "a/alias",
            &format!("spec: {{type: ExternalName, externalName: {name}}}"),
        );
        mesh.put_http_route("a/r", PARENT, "backendRefs: [{name: alias, port: 80}]");
        assert_eq!(mesh.reachable_endpoints("a", WEB, "/"), expected);
    }
}

#[test]
fn a_pods_port_has_the_protocol_on_which_its_services_agree() {
    let mut mesh = TestMesh::new();
    let mut pod = mesh.put_member_pod("a/p", "10.0.0.1", "app: web");
    pod.ports = vec![("web".into(), 8080), ("grpc-admin".into(), 90)];
    mesh.put_service("a/web", "clusterIPs: [None], selector: {app: web}");
    let declared = [8080, 81, 82, 90].map(|port| mesh.table().declared(&pod, port));
    assert_eq!(
        declared,
        [AppProtocol::Http, AppProtocol::Unknown, AppProtocol::Opaque, AppProtocol::Http]
    );
    let other = "spec: {selector: {app: web}, ports: [{name: http, appProtocol: tcp, port: 1, targetPort: web}]}";
    for (path, expected) in [("b/other", AppProtocol::Http), ("a/other", AppProtocol::Unknown)] {
        mesh.put(Kind::Service, path, other);
        assert_eq!(mesh.table().declared(&pod, 8080), expected, "{path}");
    }
}

#[test]
fn an_access_rule_gets_a_warning_on_a_route_but_protects_the_pods_of_a_service() {
    let mut mesh = TestMesh::new();
    let pod = mesh.put_member_pod("a/p", "10.0.0.1", "app: web");
    mesh.put_service("a/web", "clusterIPs: [10.96.0.1], selector: {app: web}");
    mesh.put_http_route("a/web", PARENT, "");
    for (kind, expected) in [("HTTPRoute", (true, 0)), ("Service", (false, 1))] {
        let policy =
            format!("spec: {{targetRefs: [{{kind: {kind}, name: web}}], deny: [10.0.0.0/8]}}");
        mesh.put(Kind::TrafficPolicy, "a/p", &policy);
        let last = mesh.planned_writes(Kind::TrafficPolicy, "a/p").pop();
        let is_warned =
            matches!(last, Some(PlannedWrite::Event(event)) if event["reason"] == "GuardAtClient");
        assert_eq!((is_warned, mesh.table().guards(&pod, 8080).len()), expected, "{kind}");
    }
}

#[test]
fn a_policy_that_needs_a_secret_is_told_that_the_mesh_reads_none() {
    let mut mesh = TestMesh::new();
    mesh.put(Kind::HttpRoute, "a/r", "spec: {parentRefs: [{group: '', kind: Service, name: web}]}");
    mesh.put(Kind::ConfigMap, "a/keys", "data: {hmac: x}");
    for (spec, is_told) in [
        ("apiKey: {secretRef: {name: s}}", true),
        ("jwt: {configMapRef: {name: keys}}", true),
        ("jwt: {configMapRef: {name: missing}}", false),
    ] {
        let policy = format!("spec: {{targetRefs: [{{kind: HTTPRoute, name: r}}], {spec}}}");
        mesh.put(Kind::TrafficPolicy, "a/p", &policy);
        let writes = format!("{:?}", mesh.planned_writes(Kind::TrafficPolicy, "a/p"));
        assert!(writes.contains("responds to mesh members with 500"), "{writes}");
        assert_eq!(writes.contains("; the mesh reads no Secrets"), is_told, "{writes}");
    }
}

/// Returns a TrafficPolicy that requires mutual TLS on the port `http` of the Service `a/db`.
fn policy_for_db(uid: &str, status: &Value) -> String {
    let target = json!({"kind": "Service", "name": "db", "sectionName": "http"});
    let spec = json!({"targetRefs": [target], "mutualTLS": "Strict"});
    json!({"metadata": {"uid": uid}, "spec": spec, "status": status}).to_string()
}

impl TestMesh {
    fn put_db_service(&mut self, app: &str, revision: u64) {
        let ports = json!([{"name": "http", "port": 80, "targetPort": 8080}]);
        let metadata = json!({"resourceVersion": revision.to_string()});
        let spec = json!({"selector": {"app": app}, "ports": ports});
        self.put(Kind::Service, "a/db", &json!({"metadata": metadata, "spec": spec}).to_string());
    }

    fn delete_db_service(&mut self) {
        self.apply_event(Kind::Service, Change::Delete(named_object("a/db", "{}")));
    }

    /// Returns whether an access rule would apply to `port` of a new pod whose label `app` has this
    /// value.
    fn protects_pod_port(&self, app: &str, port: u16) -> bool {
        let labels = Arc::new([("app".to_owned(), app.to_owned())].into());
        let pod = Workload { namespace: "a".into(), labels, ..Workload::default() };
        !self.table().guards(&pod, port).is_empty()
    }
}

#[test]
fn a_policy_keeps_its_pods_until_its_service_selects_others() {
    let mut mesh = TestMesh::new();
    mesh.put(Kind::TrafficPolicy, "a/p", &policy_for_db("first", &Value::Null));
    mesh.put_db_service("db", 1);

    mesh.delete_db_service();
    assert!(mesh.protects_pod_port("db", 8080));
    assert!(!mesh.protects_pod_port("db", 9090) && !mesh.protects_pod_port("web", 8080));
    let status = mesh.planned_status(Kind::TrafficPolicy, "a/p");
    assert_eq!(condition_reasons(&status), "TargetNotFound Recorded");
    assert!(status.to_string().contains("still protects the pods with the labels app=db"));

    mesh.put_service("a/db", "selector: {}");
    assert!(mesh.protects_pod_port("db", 8080), "the Service has returned without a selector");

    mesh.put_db_service("next", 2);
    assert!(mesh.protects_pod_port("next", 8080) && !mesh.protects_pod_port("db", 8080));
    assert_eq!(
        condition_reasons(&mesh.planned_status(Kind::TrafficPolicy, "a/p")),
        "Accepted Recorded"
    );

    mesh.delete_db_service();
    mesh.put(Kind::TrafficPolicy, "a/p", &policy_for_db("second", &Value::Null));
    assert!(
        !mesh.protects_pod_port("next", 8080),
        "a new policy with the same name inherits nothing"
    );
}

#[test]
fn other_processes_learn_the_last_selector_from_the_status() {
    let mut leader = TestMesh::new();
    leader.put(Kind::TrafficPolicy, "a/p", &policy_for_db("uid", &Value::Null));
    leader.put_db_service("db", 2);
    let stored = policy_for_db("uid", &leader.planned_status(Kind::TrafficPolicy, "a/p"));
    leader.put(Kind::TrafficPolicy, "a/p", &stored);
    leader.put_db_service("db", 3);
    assert!(
        leader.planned_writes(Kind::TrafficPolicy, "a/p").is_empty(),
        "the selector is unchanged"
    );

    // A selector from the policy's status must not replace a newer selector that this process has
    // seen in the Service.
    leader.put_db_service("next", 4);
    leader.delete_db_service();
    assert!(leader.protects_pod_port("next", 8080));

    let mut restarted = TestMesh::new();
    restarted.put(Kind::TrafficPolicy, "a/p", &stored);
    assert!(restarted.protects_pod_port("db", 8080) && !restarted.protects_pod_port("db", 9090));
    restarted.apply_event(Kind::TrafficPolicy, Change::Delete(named_object("a/p", "{}")));
    assert!(!restarted.protects_pod_port("db", 8080));

    // This process has missed the Service's last change.
    let mut late = TestMesh::new();
    late.put(Kind::TrafficPolicy, "a/p", &policy_for_db("uid", &Value::Null));
    late.put_db_service("previous", 1);
    late.delete_db_service();
    late.put(Kind::TrafficPolicy, "a/p", &stored);
    assert!(late.protects_pod_port("db", 8080) && !late.protects_pod_port("previous", 8080));
}

#[test]
fn a_policy_without_its_service_exempts_no_pod_from_mutual_tls() {
    use skiff_gateway_dataplane::table::policy::MutualTls;

    let mut mesh = TestMesh::new();
    let permissive = policy_for_db("uid", &Value::Null).replace("Strict", "Permissive");
    mesh.put(Kind::TrafficPolicy, "a/p", &permissive);
    let is_exempt = |mesh: &TestMesh| {
        let labels = Arc::new([("app".to_owned(), "db".to_owned())].into());
        let pod = Workload { namespace: "a".into(), labels, ..Workload::default() };
        let guards = mesh.table().guards(&pod, 8080);
        guards.iter().any(|policy| policy.access.mutual_tls == Some(MutualTls::Permissive))
    };

    mesh.put_db_service("db", 1);
    assert!(is_exempt(&mesh));
    mesh.delete_db_service();
    assert!(!is_exempt(&mesh));
}
