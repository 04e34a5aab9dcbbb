//! Tests of the translation of objects, and of their statuses. The tests deliver watch events, and
//! then check the planned writes.

pub(crate) mod closed;
mod nginx;
mod restrictions;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use skiff_api::gateway::references::{SOURCES, named};
use skiff_client::Change;

use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::model::GatewayModel;
use crate::objects::WatchedObjects;
use crate::publish::address::{Reachability, explain_port_in_use};
use crate::publish::{PlannedWrite, WritePlanner, ready_pods};

#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) objects: WatchedObjects,
    pub(crate) model: GatewayModel,
    pub(crate) now: i64,
}

pub(crate) fn key(kind: Kind, path: &str) -> ObjectKey {
    let (namespace, name) = path.split_once('/').unwrap();
    ObjectKey::new(kind, namespace, name)
}

pub(crate) fn named_object(path: &str, yaml: &str) -> Value {
    let (namespace, name) = path.split_once('/').unwrap();
    let mut object: Value = skiff_text::yaml::read(yaml).unwrap();
    object["metadata"]["namespace"] = json!(namespace);
    object["metadata"]["name"] = json!(name);
    object
}

impl Cluster {
    /// Creates a cluster with a ready gateway pod, the Gateway `a/gw`, and the Services `a/web` and
    /// `b/web`.
    pub(crate) fn new() -> Self {
        let mut cluster = Self::default();
        cluster.put(
            Kind::Pod,
            "kube-system/p",
            "status: {hostIPs: [{ip: 192.0.2.1}, {ip: '2001:db8::1'}], conditions: [{type: Ready, \
             status: 'True'}]}",
        );
        cluster.put(Kind::GatewayClass, "/skiff", "spec: {controllerName: skiff.dev/gateway}");
        cluster.put_gateway("a/gw", "{name: l, protocol: HTTP, port: 80, hostname: '*.test'}");
        for service in ["a/web", "b/web"] {
            cluster.put(Kind::Service, service, "spec: {ports: [{port: 80}]}");
        }
        cluster
    }

    /// Writes an object, and returns the objects that were translated again.
    pub(crate) fn put(&mut self, kind: Kind, path: &str, yaml: &str) -> Vec<ObjectKey> {
        self.apply_event(kind, Change::Put(named_object(path, yaml)))
    }

    pub(crate) fn apply_event(
        &mut self,
        kind: Kind,
        event: Change<Value, ObjectKey>,
    ) -> Vec<ObjectKey> {
        self.objects.apply_event(kind, event);
        let changes = std::mem::take(&mut self.objects.changes);
        self.model.update(&self.objects, &changes, self.now)
    }

    pub(crate) fn put_gateway(&mut self, path: &str, listeners: &str) {
        self.put(
            Kind::Gateway,
            path,
            &format!("spec: {{gatewayClassName: skiff, listeners: [{listeners}]}}"),
        );
    }

    /// Writes an Ingress with one rule for the path `url`, and returns the text of its warnings.
    pub(crate) fn put_ingress(&mut self, path: &str, annotations: &str, url: &str) -> String {
        let pairs = annotations.split(' ').filter_map(|pair| pair.split_once('='));
        let annotations: Value = pairs
            .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value))
            .collect();
        let paths =
            json!([{"path": url, "backend": {"service": {"name": "web", "port": {"number": 80}}}}]);
        let ingress = json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"http": {"paths": paths}}]}});
        self.put(Kind::Ingress, path, &ingress.to_string());
        let warnings = self.model.ingresses.warnings(&key(Kind::Ingress, path)).unwrap();
        warnings.into_iter().map(|warning| warning.message).collect()
    }

    pub(crate) fn planned_writes(&self, kind: Kind, path: &str) -> Vec<PlannedWrite> {
        let Self { objects, model, .. } = self;
        let pods = &ready_pods(&self.objects);
        let now = jiff::Timestamp::now().to_string();
        WritePlanner {
            objects,
            model,
            pods,
            own_pod: &pods[0],
            bound: &[],
            ingress_reach: &Reachability::default(),
            now,
        }
        .plan_api_writes_for_object(&key(kind, path))
    }

    pub(crate) fn planned_status(&self, kind: Kind, path: &str) -> Value {
        match self.planned_writes(kind, path).pop() {
            Some(PlannedWrite::Status(_, patch)) => patch["status"].clone(),
            _ => Value::Null,
        }
    }

    pub(crate) fn route_reasons(&self, path: &str) -> String {
        condition_reasons(&self.planned_status(Kind::HttpRoute, path)["parents"][0])
    }
}

pub(crate) fn condition_reasons(status: &Value) -> String {
    Vec::from_iter(status["conditions"].list().iter().map(|condition| condition["reason"].text()))
        .join(" ")
}

const ROUTE: &str = "spec: {parentRefs: [{name: gw}], rules: [{backendRefs: [{namespace: b, name: web, port: 80}]}]}";

#[test]
fn a_change_translates_only_its_readers() {
    let mut cluster = Cluster::new();
    cluster.put_ingress("a/i", "", "/");
    for service in ["a/web", "b/web"] {
        cluster.put(Kind::Service, service, "spec: {selector: {a: b}, ports: [{port: 80}]}");
    }
    let route = [key(Kind::HttpRoute, "a/r")];
    assert_eq!(cluster.put(Kind::HttpRoute, "a/r", ROUTE), route);
    assert_eq!(cluster.route_reasons("a/r"), "Accepted RefNotPermitted");
    let grant = "spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: a}], to: [{kind: Service}]}";
    assert_eq!(cluster.put(Kind::ReferenceGrant, "c/g", grant), []);
    assert_eq!(cluster.put(Kind::ReferenceGrant, "b/g", grant), route);
    assert_eq!(cluster.route_reasons("a/r"), "Accepted ResolvedRefs");
    assert_eq!(
        cluster.put(
            Kind::EndpointSlice,
            "b/s",
            "metadata: {labels: {kubernetes.io/service-name: web}}"
        ),
        []
    );
    // Simulate that the ReferenceGrant was deleted while the watch was interrupted.
    assert_eq!(cluster.apply_event(Kind::ReferenceGrant, Change::Listed([].into())), route);
    assert_eq!(cluster.route_reasons("a/r"), "Accepted RefNotPermitted");
}

#[test]
fn a_status_is_written_once_and_keeps_foreign_entries() {
    let mut cluster = Cluster::new();
    cluster.put(
        Kind::HttpRoute,
        "a/r",
        &format!("{ROUTE}\nstatus: {{parents: [{{controllerName: other}}]}}"),
    );
    let status = cluster.planned_status(Kind::HttpRoute, "a/r");
    assert_eq!(status["parents"][0], json!({"controllerName": "other"}));
    assert_eq!(status["parents"][1]["parentRef"]["name"], "gw");
    assert_eq!(cluster.put(Kind::HttpRoute, "a/r", &format!("{ROUTE}\nstatus: {status}")), []);
    assert!(cluster.planned_writes(Kind::HttpRoute, "a/r").is_empty());
}

#[test]
fn routes_report_their_problems() {
    let slow = "{matches: [{path: {type: RegularExpression, value: '((a{999}){999}){999}'}}]}";
    for (path, parent, fields, expected) in [
        ("a/r", "port: 81", "", "NoMatchingParent ResolvedRefs"),
        ("b/r", "namespace: a", "", "NotAllowedByListeners ResolvedRefs"),
        ("a/r", "", "hostnames: [test]", "NoMatchingListenerHostname ResolvedRefs"),
        ("a/r", "", "rules: [{backendRefs: [{name: web, port: 1}]}]", "Accepted BackendNotFound"),
        ("a/r", "", &format!("rules: [{slow}]"), "UnsupportedValue ResolvedRefs"),
        ("a/r", "", &format!("rules: [{slow}, {{}}]"), "Accepted ResolvedRefs UnsupportedValue"),
    ] {
        let mut cluster = Cluster::new();
        cluster.put(
            Kind::HttpRoute,
            path,
            &format!("spec: {{parentRefs: [{{name: gw, {parent}}}], {fields}}}"),
        );
        assert_eq!(cluster.route_reasons(path), expected, "{parent} {fields}");
    }
}

#[test]
fn a_port_of_the_node_has_one_holder() {
    let mut cluster = Cluster::new();
    let listeners = [("TCP", 80), ("UDP", 80), ("TCP", 22), ("TCP", 8080), ("HTTP", 8080)];
    cluster.put_gateway(
        "b/gw",
        &listeners
            .map(|(protocol, port)| format!("{{protocol: {protocol}, port: {port}}}"))
            .join(","),
    );
    let (_, placements) =
        cluster.model.plan_table(&cluster.objects, &[[192, 0, 2, 1].into()], &[].into());
    let actual = Vec::from_iter(
        placements
            .iter()
            .map(|placed| (&*placed.frontend.namespace, placed.port.number, placed.node.is_ok())),
    );
    assert_eq!(actual, [("a", 80, true), ("b", 22, false), ("b", 80, false), ("b", 80, true)]);
    assert!(
        condition_reasons(&cluster.planned_status(Kind::Gateway, "b/gw")["listeners"][3])
            .starts_with("ProtocolConflict")
    );
}

#[test]
fn each_family_has_its_sockets_and_its_slice() {
    let mut cluster = Cluster::new();
    let addresses = &ready_pods(&cluster.objects)[0].addresses;
    let (table, _) = cluster.model.plan_table(&cluster.objects, addresses, &[].into());
    let sockets = Vec::from_iter(table.sockets.iter().map(|socket| socket.bind.to_string()));
    assert_eq!(sockets, ["0.0.0.0:80", "[::]:80", "192.0.2.1:0", "[2001:db8::1]:0"]);
    let labels = "metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}";
    cluster.put(Kind::Service, "a/gw-skiff", labels);
    let writes = cluster.planned_writes(Kind::Gateway, "a/gw");
    let families = writes.iter().filter_map(|write| match write {
        PlannedWrite::Apply(_, object) => object["addressType"].as_str(),
        _ => None,
    });
    assert_eq!(Vec::from_iter(families), ["IPv4", "IPv6"]);
}

#[test]
fn the_message_for_a_busy_port_mentions_the_load_balancer_that_uses_it() {
    let mut cluster = Cluster::new();
    let node = [[192, 0, 2, 1].into()];
    let (_, placements) = cluster.model.plan_table(&cluster.objects, &node, &[].into());
    for (ip, port, holder) in [
        ("192.0.2.9", 80, "another program"),
        ("192.0.2.1", 81, "another program"),
        ("192.0.2.1", 80, "LoadBalancer Service b/lb"),
    ] {
        let service = json!({"spec": {"ports": [{"port": port, "protocol": "TCP"}]},
            "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
        cluster.put(Kind::Service, "b/lb", &service.to_string());
        let message = explain_port_in_use(&cluster.objects, &node, &placements[0].port).to_string();
        assert!(message.contains(holder), "{message}");
    }
}

#[test]
fn a_load_balancer_gets_the_ports_of_the_node() {
    let mut cluster = Cluster::new();
    cluster.put_ingress("a/i", "", "/");
    let class = "{metadata: {annotations: {skiff.dev/service-type: LoadBalancer}}, spec: {controller: skiff.dev/gateway}}";
    assert_ne!(cluster.put(Kind::IngressClass, "/skiff", class), [], "the table is planned anew");
    let (table, _) =
        cluster.model.plan_table(&cluster.objects, &[[192, 0, 2, 1].into()], &[].into());
    assert!(table.sockets.iter().all(|socket| socket.bind.port() != 443));
}

#[test]
fn certificates_that_clients_reject_are_reported() {
    use base64::prelude::*;

    for (host, now, expected) in [
        ("a.test", 0, ""),
        ("b.test", 0, "is not valid for b.test"),
        ("a.test", i64::MAX, "has expired"),
    ] {
        let mut cluster = Cluster { now, ..Cluster::new() };
        let generated = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let [certificate, private_key] =
            [generated.cert.pem(), generated.signing_key.serialize_pem()]
                .map(|pem| BASE64_STANDARD.encode(pem));
        let secret = json!({"type": "kubernetes.io/tls", "data": {"tls.crt": certificate, "tls.key": private_key}});
        cluster.put(Kind::Secret, "a/tls", &secret.to_string());
        let ingress = format!("spec: {{tls: [{{hosts: [{host}], secretName: tls}}]}}");
        cluster.put(Kind::Ingress, "a/i", &ingress);
        let warnings = cluster.model.ingresses.warnings(&key(Kind::Ingress, "a/i")).unwrap();
        let messages: String = warnings.into_iter().map(|warning| warning.message).collect();
        assert!(
            messages.contains(expected) && messages.is_empty() == expected.is_empty(),
            "{messages}"
        );
    }
}

#[test]
fn the_api_server_sends_exactly_the_data_that_translations_read() {
    #[rustfmt::skip]
    let objects = [
        (Kind::Ingress, "spec: {tls: [{secretName: tls}]}"),
        (Kind::Ingress, "spec: {ingressClassName: other, tls: [{secretName: unserved}]}"),
        (Kind::Ingress, "metadata: {annotations: {ingress.kubernetes.io/auth-type: basic, ingress.kubernetes.io/auth-secret: ' a/users'}}"),
        (Kind::Ingress, "metadata: {annotations: {ingress.kubernetes.io/auth-type: basic, ingress.kubernetes.io/auth-secret: b/foreign}}"),
        (Kind::Ingress, "metadata: {annotations: {nginx.ingress.kubernetes.io/backend-protocol: HTTPS, nginx.ingress.kubernetes.io/proxy-ssl-secret: proxy}}"),
        (Kind::Gateway, "spec: {gatewayClassName: skiff, allowedListeners: {namespaces: {from: All}},
            listeners: [{protocol: HTTPS, port: 1, tls: {certificateRefs: [{name: listener}]}},
                        {protocol: HTTPS, port: 2, tls: {certificateRefs: [{namespace: b, name: foreign}]}}],
            tls: {backend: {clientCertificateRef: {name: client}}}}"),
        (Kind::ListenerSet, "spec: {parentRef: {name: '5'}, listeners: [{protocol: HTTPS, port: 3, tls: {certificateRefs: [{name: set}]}}]}"),
        (Kind::Gateway, "spec: {gatewayClassName: skiff, listeners: [{protocol: HTTPS, port: 1}, {protocol: HTTPS, port: 2}],
            tls: {frontend: {default: {validation: {caCertificateRefs: [{name: ca}]}},
                             perPort: [{port: 2, tls: {validation: {caCertificateRefs: [{kind: Secret, name: ca}]}}}]}}}"),
        (Kind::BackendTlsPolicy, "spec: {validation: {caCertificateRefs: [{name: backend}]}}"),
        (Kind::TrafficPolicy, "spec: {basicAuth: {secretRef: {name: basic}}}"),
        (Kind::TrafficPolicy, "spec: {apiKey: {secretRef: {name: keys}}}"),
        (Kind::TrafficPolicy, "spec: {jwt: {secretRef: {name: jwt}}}"),
        (Kind::TrafficPolicy, "spec: {grpcTranscoding: {configMapRef: {name: protos}}}"),
    ];
    let mut cluster = Cluster::new();
    for (index, (kind, yaml)) in objects.into_iter().enumerate() {
        cluster.put(kind, &format!("a/{index}"), yaml);
    }
    let summaries = Vec::from_iter(SOURCES.iter().flat_map(|(_, plural, summarize)| {
        let kind = Kind::ALL.iter().find(|kind| kind.names().contains(plural)).unwrap();
        cluster.objects.list(*kind, "").map(|(_, object)| summarize(&object.value()))
    }));
    let read = BTreeSet::from_iter(
        cluster.model.missing.values().flatten().map(ObjectKey::to_reference_object),
    );
    assert_eq!(named(&Vec::from_iter(&summaries)), read.iter().collect());
    assert_eq!(read.len(), 13);

    cluster.put(Kind::Secret, "a/tls", "{}");
    assert!(!cluster.model.missing.contains_key(&key(Kind::Ingress, "a/0")));
}

#[test]
fn a_users_service_is_not_taken_over() {
    let mut cluster = Cluster::new();
    assert!(matches!(
        cluster.planned_writes(Kind::Gateway, "a/gw")[..],
        [PlannedWrite::Apply(..), PlannedWrite::Status(..)]
    ));
    cluster.put(Kind::Service, "a/gw-skiff", "spec: {}");
    assert!(matches!(
        cluster.planned_writes(Kind::Gateway, "a/gw")[..],
        [PlannedWrite::Status(..)]
    ));
    assert_eq!(
        condition_reasons(&cluster.planned_status(Kind::Gateway, "a/gw")),
        "Accepted AddressNotAssigned ResolvedRefs"
    );
}

#[test]
fn ingresses_report_their_problems() {
    for (path, annotations, url, expected) in [
        ("a/z", "canary=true canary-weight=30 canary-by-cookie=c", "/", ""),
        ("a/z", "backend-protocol=GRPCS proxy-body-size=8M proxy-read-timeout=5", "/z", ""),
        ("a/z", "affinity=cookie session-cookie-name=s upstream-vhost=a.test", "/z", ""),
        ("a/z", "", "/", "served by the older Ingress a/main"),
        ("b/z", "canary=true", "/", "no Ingress of this namespace"),
        ("c/z", "", "/z", "Service c/web does not exist"),
        ("a/z", "use-regex=true", "/(a", "the path is not served"),
        ("a/z", "configuration-snippet=x", "/z", "configuration-snippet has no effect"),
        ("a/z", "canary-weight=5", "/z", "needs another annotation"),
        ("a/z", "proxy-body-size=99999999999999g", "/z", "is not a size"),
        ("a/z", "proxy-body-size=1é", "/z", "is not a size"),
        ("a/z", "affinity=cookie session-cookie-path=/;x", "/z", "part of a cookie"),
        ("a/z", "whitelist-source-range=,", "/z", "requests get a 503"),
        ("a/z", "ssl-passthrough=true", "/z", "it needs the path /"),
        ("a/z", "ssl-passthrough=true limit-rps=1", "/z", "it would bypass"),
        ("a/z", "auth-url=https://$host/auth", "/z", "needs a rule with an exact host"),
        ("a/z", "auth-url=https://$host.test/auth", "/z", "requests get a 503"),
        ("a/z", "auth-tls-secret=ca", "/z", "all hosts of this Ingress get a 403"),
        ("a/z", "auth-type=basic auth-secret=b/users", "/z", "in another namespace"),
    ] {
        let mut cluster = Cluster::new();
        cluster.put_ingress("a/main", "", "/");
        let warnings = cluster.put_ingress(path, annotations, url);
        assert!(
            warnings.contains(expected) && warnings.is_empty() == expected.is_empty(),
            "{annotations}: {warnings}"
        );
    }
}

#[test]
fn the_slice_of_a_deleted_pod_is_kept_until_its_ready_successor_has_one() {
    let mut cluster = Cluster::new();
    let service = "metadata: {labels: {app.kubernetes.io/managed-by: skiff-gateway}}";
    let slice = "metadata: {labels: {kubernetes.io/service-name: gw-skiff, \
        endpointslice.kubernetes.io/managed-by: skiff-gateway}}";
    let deleted_pod = "metadata: {deletionTimestamp: '2026-01-01T00:00:00Z'}";
    cluster.put(Kind::Service, "a/gw-skiff", service);
    cluster.put(Kind::EndpointSlice, "a/gw-skiff-old", slice);
    let deletes_slice = |cluster: &Cluster| {
        let writes = cluster.planned_writes(Kind::Gateway, "a/gw");
        writes
            .iter()
            .any(|write| matches!(write, PlannedWrite::Delete(key) if &*key.name == "gw-skiff-old"))
    };
    assert!(deletes_slice(&cluster), "the slice's pod does not exist");

    cluster.put(Kind::Pod, "kube-system/old", deleted_pod);
    assert!(!deletes_slice(&cluster));

    cluster.put(Kind::EndpointSlice, "a/gw-skiff-p", slice);
    cluster.put(Kind::EndpointSlice, "a/gw-skiff-p-ipv6", slice);
    assert!(deletes_slice(&cluster));
}
