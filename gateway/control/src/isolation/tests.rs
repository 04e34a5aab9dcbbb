//! Tests of the backend address checks that translations add to backends.

use skiff_gateway_dataplane::table::{Fence, Protocol, Serves, Upstream};

use super::{NamespaceIsolation, Purpose};
use crate::kind::Kind;
use crate::memo::Reader;
use crate::objects::ObjectChanges;
use crate::tests::{Cluster, key};

const GRANT: &str = "from: [{group: networking.k8s.io, kind: Ingress, namespace: a}]";

fn put_endpoint_slice(cluster: &mut Cluster, service: &str, manager: &str, address: &str) {
    let labels = format!(
        "kubernetes.io/service-name: {}, endpointslice.kubernetes.io/managed-by: {manager}",
        &service[2..]
    );
    let rest = format!("ports: [{{port: 8080}}], endpoints: [{{addresses: [{address}]}}]");
    let slice = format!("{{metadata: {{labels: {{{labels}}}}}, {rest}}}");
    cluster.put(Kind::EndpointSlice, &format!("{service}-{manager}"), &slice);
}

/// Returns the backend address check of the backend of the only Ingress.
fn backend_address_check(cluster: &Cluster) -> Option<Fence> {
    let port = &cluster.model.frontends.last().unwrap().ports[0];
    let Protocol::Http(listeners) = &port.protocol else { panic!("not HTTP") };
    let Serves::Http(routes) = &listeners[0].serves else { panic!("not HTTP") };
    let backend = routes.iter().find_map(|route| route.backends.first()).unwrap();
    backend.upstream.as_ref().unwrap().endpoints.fence().cloned()
}

#[test]
fn every_address_of_another_namespace_needs_a_grant() {
    let mut cluster = Cluster::new();
    #[rustfmt::skip]
    let objects = [
        (Kind::Node, "/n", "{spec: {podCIDRs: [10.244.0.0/24]}, status: {addresses: [{address: 192.0.2.2}]}}"),
        (Kind::Pod, "kube-system/q", r#"{metadata: {annotations: {skiff.dev/host-ports: '{"TCP/81": "b/p"}'}}, status: {hostIPs: [{ip: 192.0.2.2}]}}"#),
        (Kind::Pod, "kube-system/r", r#"metadata: {annotations: {skiff.dev/pod-addresses: '{"a": ["10.244.0.3"], "b": ["10.244.0.4"]}'}}"#),
        (Kind::Service, "a/web", "spec: {type: ExternalName, externalName: any.test}"),
        (Kind::Service, "a/own", "spec: {selector: {a: b}, clusterIPs: [10.96.0.1], externalIPs: [10.244.0.2, 10.244.0.9], ports: [{port: 8080}]}"),
        (Kind::Service, "a/hop", "spec: {clusterIPs: [10.96.0.3], ports: [{port: 80}]}"),
        (Kind::Service, "b/db", "{spec: {selector: {a: b}, clusterIPs: [10.96.0.2, 'fd00::2'], externalIPs: [203.0.113.1], ports: [{port: 80, nodePort: 30000}]}, status: {loadBalancer: {ingress: [{ip: 203.0.113.2}]}}}"),
        (Kind::Service, "b/in-skiff", "{metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}, spec: {type: ClusterIP, clusterIPs: [10.96.0.5], ports: [{port: 80}]}}"),
        (Kind::Service, "b/gw-skiff", "{metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}, spec: {clusterIPs: [10.96.0.4], ports: [{port: 80}]}}"),
    ];
    for (kind, path, yaml) in objects {
        cluster.put(kind, path, yaml);
    }
    for (service, pod) in [("a/own", "10.244.0.1"), ("b/db", "10.244.0.2"), ("a/hop", "10.244.0.2")]
    {
        put_endpoint_slice(&mut cluster, service, "endpointslice-controller.k8s.io", pod);
    }
    put_endpoint_slice(&mut cluster, "a/web", "me", "10.244.0.3, 10.244.0.4, 10.244.0.9");
    put_endpoint_slice(&mut cluster, "b/db", "me", "10.244.0.4");
    put_endpoint_slice(&mut cluster, "b/in-skiff", "skiff-gateway", "192.0.2.2");
    cluster.put_ingress("a/i", "", "/");
    let fences = ["name: other", "name: db", ""].map(|name| {
        let grant = format!("spec: {{{GRANT}, to: [{{kind: Service, {name}}}]}}");
        cluster.put(Kind::ReferenceGrant, "b/g", &grant);
        backend_address_check(&cluster).unwrap()
    });
    assert_ne!(fences[0].id(), fences[1].id());
    for (addresses, expected) in [
        ("10.244.0.1:1 10.96.0.1:8080 10.96.0.4:80 192.0.2.2:443 203.0.113.1:81", [true; 3]),
        ("10.244.0.2:8080 [::ffff:10.244.0.2]:8080 10.96.0.2:80 [fd00::2]:80", [false, true, true]),
        ("192.0.2.2:30000 203.0.113.1:80 203.0.113.2:80 10.96.0.3:80", [false, true, true]),
        ("10.244.0.2:22 192.0.2.2:81 10.96.0.5:80 192.0.2.2:8080", [false, false, true]),
        ("10.244.0.3:8080 10.244.0.3:22", [true; 3]),
        ("10.244.0.4:8080", [false, true, true]),
        ("10.244.0.4:22", [false, false, true]),
        ("10.244.0.9:8080", [false; 3]),
    ] {
        for address in addresses.split(' ') {
            let found =
                fences.each_ref().map(|fence| fence.check(address.parse().unwrap()).is_ok());
            assert_eq!(found, expected, "{address}");
        }
    }
}

#[test]
fn a_manually_managed_slice_adds_an_address_check() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::Service, "a/web", "spec: {selector: {a: b}, ports: [{port: 80}]}");
    cluster.put_ingress("a/i", "", "/");
    assert!(backend_address_check(&cluster).is_none());
    put_endpoint_slice(&mut cluster, "a/web", "me", "10.244.0.2");
    assert!(backend_address_check(&cluster).is_some());
}

#[test]
fn a_foreign_name_is_reported_until_it_is_granted() {
    let external = "spec: {type: ExternalName, externalName: web.b.svc.cluster.local.}";
    let plain = "spec: {ports: [{port: 80}]}";
    for (service, annotations) in [
        (external, ""),
        (plain, "auth-url=http://web.b.svc/auth"),
        (plain, "mirror-target=http://WEB.b.svc.cluster.local/"),
    ] {
        let mut cluster = Cluster::new();
        cluster.put(Kind::Service, "a/web", service);
        let found = cluster.put_ingress("a/i", annotations, "/");
        assert!(found.contains("create a ReferenceGrant"), "{annotations}: {found}");
        let grant = format!("spec: {{{GRANT}, to: [{{kind: Service}}]}}");
        cluster.put(Kind::ReferenceGrant, "b/g", &grant);
        assert_eq!(cluster.put_ingress("a/i", annotations, "/"), "");
    }
}

#[test]
fn a_policy_with_a_foreign_url_is_invalid() {
    for guard in ["jwt: {jwksURL: 'http://web.b.svc'}", "externalAuth: {url: 'http://web.b.svc'}"] {
        let mut cluster = Cluster::new();
        cluster.put(Kind::TrafficPolicy, "a/p", &format!("spec: {{{guard}}}"));
        let status = cluster.planned_status(Kind::TrafficPolicy, "a/p").to_string();
        assert!(status.contains("from kind TrafficPolicy"), "{status}");
    }
}

#[test]
fn global_authentication_needs_no_grant() {
    let mut cluster = Cluster::new();
    let settings = "data: {global-auth-url: 'http://web.b.svc/auth'}";
    cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", settings);
    assert_eq!(cluster.put_ingress("a/i", "", "/"), "");
    assert!(
        cluster.put_ingress("a/i", "auth-url=http://web.b.svc/x", "/").contains("ReferenceGrant")
    );
}

/// Returns whether the Ingress `a/i` may connect to `address`, first to forward requests and then
/// to authenticate them.
fn may_forward_and_authenticate(cluster: &Cluster, address: &str) -> [bool; 2] {
    let touched = Kind::ALL.iter().flat_map(|kind| cluster.objects.keys(*kind)).collect();
    let changes = ObjectChanges { touched, ..ObjectChanges::default() };
    let isolation = NamespaceIsolation::default();
    isolation.update_address_directory(&cluster.objects, &changes);
    let ingress = key(Kind::Ingress, "a/i");
    let reader = Reader::new(&ingress, &cluster.objects);
    [Purpose::Forwarding, Purpose::Authentication].map(|purpose| {
        let (upstream, _) = Upstream::from_url("http://any.test/", None).unwrap();
        isolation.add_address_check(&reader, &upstream, None, purpose).unwrap();
        upstream.endpoints.fence().unwrap().check(address.parse().unwrap()).is_ok()
    })
}

/// Creates the Ingresses' Service, with the load balancer address 203.0.113.1.
fn put_ingress_service(cluster: &mut Cluster, fields: &str) {
    let metadata = "metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}";
    let status = "status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}";
    let service = format!("{{{metadata}, spec: {{ports: [{{port: 443}}], {fields}}}, {status}}}");
    cluster.put(Kind::Service, "kube-system/skiff-ingress", &service);
}

#[test]
fn source_ranges_of_the_gateway_stop_forwarding_but_not_authentication() {
    for (fields, expected) in [
        ("type: LoadBalancer", [true, true]),
        ("type: LoadBalancer, loadBalancerSourceRanges: [10.0.0.0/8]", [false, true]),
        ("type: ClusterIP", [false, false]),
    ] {
        let mut cluster = Cluster::new();
        put_ingress_service(&mut cluster, fields);
        assert_eq!(may_forward_and_authenticate(&cluster, "203.0.113.1:443"), expected, "{fields}");
        let url = "auth-url=https://skiff-ingress.kube-system.svc/auth";
        let warnings = cluster.put_ingress("a/i", url, "/");
        assert_eq!(!warnings.contains("ReferenceGrant"), expected[1], "{fields}: {warnings}");
    }
}

#[test]
fn source_ranges_of_a_node_port_service_stop_forwarding() {
    let mut cluster = Cluster::new();
    let metadata = "labels: {app.kubernetes.io/managed-by: skiff-gateway}, \
        annotations: {skiff.dev/source-ranges: 10.0.0.0/8}";
    let spec = "type: NodePort, clusterIPs: [203.0.113.1], ports: [{port: 80}]";
    let service = format!("{{metadata: {{{metadata}}}, spec: {{{spec}}}}}");
    cluster.put(Kind::Service, "b/gw-skiff", &service);
    assert_eq!(may_forward_and_authenticate(&cluster, "203.0.113.1:80"), [false, true]);
}

const ACCOUNT: &str = "metadata: {labels: {skiff.dev/user: a}}";

#[test]
fn an_account_cannot_connect_to_the_own_ports_of_a_node() {
    let mut cluster = Cluster::new();
    #[rustfmt::skip]
    let objects = [
        (Kind::Node, "/n", "status: {addresses: [{address: 198.51.100.2}]}"),
        (Kind::Service, "a/own", "spec: {selector: {a: b}, externalIPs: [198.51.100.2], ports: [{port: 9100, nodePort: 30000}]}"),
        (Kind::Service, "a/hop", "spec: {clusterIPs: [10.96.0.3], ports: [{port: 80}]}"),
        (Kind::Service, "b/db", "spec: {selector: {a: b}, ports: [{port: 80, nodePort: 30001}]}"),
    ];
    for (kind, path, yaml) in objects {
        cluster.put(kind, path, yaml);
    }
    put_endpoint_slice(&mut cluster, "a/hop", "me", "198.51.100.2");
    put_ingress_service(&mut cluster, "type: LoadBalancer");
    // Each case has an address, the result for a normal namespace, and the result for an account.
    let cases = [
        ("198.51.100.2:2375", [true; 2], [false; 2]),
        ("198.51.100.2:9100", [true; 2], [false; 2]),
        ("10.96.0.3:80", [true; 2], [false; 2]),
        ("198.51.100.2:443", [true; 2], [false, true]),
        ("203.0.113.1:443", [true; 2], [false, true]),
        ("198.51.100.2:30000", [true; 2], [true; 2]),
        ("198.51.100.2:30001", [false; 2], [false; 2]),
        ("203.0.113.9:2375", [true; 2], [true; 2]),
    ];
    for (address, expected, _) in cases {
        assert_eq!(may_forward_and_authenticate(&cluster, address), expected, "{address}");
    }
    cluster.put(Kind::Namespace, "/a", ACCOUNT);
    for (address, _, expected) in cases {
        assert_eq!(may_forward_and_authenticate(&cluster, address), expected, "account, {address}");
    }
}

#[test]
fn a_namespace_that_becomes_an_account_gets_a_new_address_check() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::Service, "a/web", "spec: {type: ExternalName, externalName: any.test}");
    cluster.put_ingress("a/i", "", "/");
    let before = backend_address_check(&cluster).unwrap();
    cluster.put(Kind::Namespace, "/a", ACCOUNT);
    let after = backend_address_check(&cluster).unwrap();
    let node = "192.0.2.1:2375".parse().unwrap();
    assert_eq!(before.check(node), Ok(()));
    assert!(after.check(node).is_err());
    assert_ne!(before.id(), after.id());
}
