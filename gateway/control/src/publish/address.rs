//! Gives each Gateway its own IP address, so that several Gateways can use the same port number.
//! All Ingresses together also get one address. The code calls a Gateway, or the group of all
//! Ingresses, a *frontend*.
//!
//! The address belongs to a Service without a selector. Each gateway pod lets the kernel pick free
//! ports, and listens on them. The pod lists these ports in an EndpointSlice, so that the Service
//! forwards traffic to them.
//!
//! A pod may also fail to listen on a requested port of its node. It reports this to the leader in
//! the same EndpointSlice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::gateway::{MANAGED_BY, NAME, NAMESPACE, SLICE_MANAGED_BY, short_hash};
use skiff_api::untyped::Place as _;
use skiff_api::{messages, reasons};
use skiff_gateway_dataplane::table::Port;

use super::{GatewayPod, PlannedWrite, WritePlanner};
use crate::isolation::audience::{
    Audience, GATEWAY_RANGES_ANNOTATION, SOURCE_RANGES_ANNOTATION, allowed_source_ranges,
    requested_source_ranges,
};
use crate::json::has_desired_fields;
use crate::kind::{Kind, ObjectKey};
use crate::objects::{SERVICE_LABEL, WatchedObjects};
use crate::ports::{BALANCED, HOLDS, PortUnavailable, RESTRICTED, port_name, transport_protocol};
use crate::problem::Problem;
use crate::resources::gateway::Frontend;
use crate::resources::node::Pod;
use crate::resources::service::{
    BalancerAddress, EndpointSlice, Service, ServicePort, ServiceSpec, ServiceStatus, SlicePort,
};
use crate::resources::{Metadata, decode};
use crate::translation::{FrontendPortGroup, UNAVAILABLE, key_of_exposing_service};

/// The annotation that contains a hash of the applied object. If a field is no longer desired, the
/// hash changes, so the gateway notices that it must apply the object again.
const APPLIED_HASH_ANNOTATION: &str = "skiff.dev/applied";
/// The maximum number of node addresses to publish. A Gateway's status has room for only 16
/// addresses in total.
const MAX_NODE_ADDRESSES: usize = 12;

/// The sockets that this gateway pod has opened for one port of a Gateway or of the Ingresses.
pub(crate) struct BoundPort {
    pub(crate) frontend: ObjectKey,
    pub(crate) port: Arc<Port>,
    /// The Service of the Gateway or of the Ingresses forwards its traffic to these addresses. The
    /// kernel chose free port numbers for them when the sockets were bound.
    pub(crate) private: Vec<SocketAddr>,
    /// The reason why this gateway pod does not listen on the requested port, such as 80, at its
    /// node's addresses.
    pub(crate) unavailable: Option<PortUnavailable>,
}

/// The addresses where clients can reach a Gateway or the Ingresses. The struct also lists the
/// problems that keep clients from reaching them.
#[derive(Default, PartialEq)]
pub(crate) struct Reachability {
    pub(super) balancer: Vec<String>,
    pub(super) cluster: Vec<String>,
    /// The addresses of the nodes that serve all ports of the Gateway or of the Ingresses.
    pub(super) nodes: Vec<String>,
    pub(super) has_pods: bool,
    /// The reason why clients cannot reach the Gateway or the Ingresses yet. It is `None` once a
    /// gateway pod serves all their ports.
    pub(super) pending: Option<Problem>,
    pub(super) warnings: Vec<Problem>,
}

impl Reachability {
    /// Finds the addresses of a Gateway or of the Ingresses. It reads their Service, and the
    /// EndpointSlices that the gateway's pods have written for that Service.
    pub(crate) fn from_service_and_endpoint_slices(
        objects: &WatchedObjects,
        pods: &[GatewayPod],
        frontend: &FrontendPortGroup,
    ) -> Self {
        let key = key_of_exposing_service(&frontend.key);
        let pending = |reason, message: String| Self {
            pending: Some(Problem::new(reason, message)),
            ..Self::default()
        };
        let Some(stored) = objects.get(&key) else {
            return pending(
                "Pending",
                format!(
                    "waiting for {key}; if it does not appear, see the log of daemonset/{NAME} \
                     in {NAMESPACE}"
                ),
            );
        };
        let service: Service = stored.decode();
        if !is_managed_by_gateway(&service) {
            return pending(
                "AddressNotAssigned",
                format!(
                    "{key} already exists and is not managed by Skiff; rename that Service or \
                     the Gateway"
                ),
            );
        }
        let mut reach =
            pending("Pending", "waiting for a gateway pod to listen on the ports".to_owned());
        reach.balancer = load_balancer_addresses(objects, &key);
        let cluster_ip = service.spec.cluster_ip.as_str();
        reach.cluster.push(cluster_ip.to_owned());
        let mut unavailable: BTreeMap<(u16, String), Vec<&str>> = BTreeMap::new();
        for pod in pods {
            let first = pod.addresses.first().map(|address| slice_key(&key, pod, *address));
            let Some(slice) = first.and_then(|first| objects.get(&first)) else { continue };
            let slice: EndpointSlice = decode(&slice.value());
            reach.has_pods = true;
            let serves_all_ports = frontend.ports.iter().all(|port| {
                let name = port_name(port);
                slice.ports.iter().any(|entry| entry.name == name)
                    && service.spec.ports.iter().any(|entry| entry.name == name)
            });
            if !serves_all_ports {
                continue;
            }
            reach.pending = None;
            let reason = |port: &Port| {
                slice.metadata.annotation(&format!("{UNAVAILABLE}{}", port_name(port)))
            };
            let reasons = Vec::from_iter(
                frontend
                    .ports
                    .iter()
                    .filter_map(|port| Some((port.number, reason(port)?.to_owned()))),
            );
            if reasons.is_empty() {
                reach.nodes.extend(pod.addresses.iter().map(IpAddr::to_string));
            }
            for reason in reasons {
                unavailable.entry(reason).or_default().push(&pod.node);
            }
        }
        reach.nodes.retain(|node| !reach.balancer.contains(node));
        reach.nodes.sort();
        reach.nodes.dedup();
        reach.nodes.truncate(MAX_NODE_ADDRESSES);
        reach.warnings.extend(explain_lost_clients(objects, frontend));
        if !frontend.is_published_on_nodes(objects) {
            return reach;
        }
        // Warn about each unavailable port of the nodes, and suggest the Service's addresses
        // instead.
        for ((number, reason), nodes) in unavailable {
            if reason == BALANCED {
                reach.balancer = load_balancer_addresses(
                    objects,
                    &key_of_exposing_service(&FrontendPortGroup::ingress_key()),
                );
                continue;
            }
            let port = service.spec.ports.iter().find(|port| port.port == number);
            let node_port =
                port.and_then(|port| port.node_port).map(|port| format!(" or node port {port}"));
            let node_port = node_port.unwrap_or_default();
            let cluster_address = cluster_ip
                .parse()
                .map(|ip| SocketAddr::new(ip, number).to_string())
                .unwrap_or_default();
            let message = format!(
                "{}: {reason}; use {cluster_address}{node_port}",
                messages::port_unavailable(number, &nodes)
            );
            reach.warnings.push(Problem::new(reasons::PORT_UNAVAILABLE, message));
        }
        reach
    }
}

/// Returns a warning if only some clients may connect to `frontend`, but an EndpointSlice shows
/// that a gateway pod has served all clients until now. That pod runs an older release, or the user
/// has just limited the clients.
pub(crate) fn explain_lost_clients(
    objects: &WatchedObjects,
    frontend: &FrontendPortGroup,
) -> Option<Problem> {
    let Audience::ClusterAnd(ranges) = frontend.audience(objects) else { return None };
    let service = key_of_exposing_service(&frontend.key);
    let serves_everyone = |slice: &EndpointSlice| {
        let is_open = |port: &SlicePort| {
            slice.metadata.annotation(&format!("{UNAVAILABLE}{}", port.name)) != Some(RESTRICTED)
        };
        is_slice_of_gateway(slice) && slice.ports.iter().any(is_open)
    };
    objects.endpoint_slices_of(&service).iter().any(serves_everyone).then(|| {
        let message = if ranges.is_empty() {
            format!(
                "only pods and nodes may connect, through {service}; to admit other machines, \
                 annotate {} with skiff.dev/service-type=NodePort",
                frontend.key
            )
        } else {
            format!(
                "the source ranges of {service} apply at every port, including the node ports; to \
                 admit other machines, add their addresses to these ranges, and create a \
                 ReferenceGrant for each other namespace whose backend or mirror leads to this \
                 Service"
            )
        };
        Problem::new("ClientsRestricted", message)
    })
}

/// Says who uses a port that the gateway cannot open at the node's `addresses`. The function looks
/// for a LoadBalancer Service. The agent reserves the ports of such Services with sockets, but the
/// `ss` command does not show these sockets.
pub(crate) fn explain_port_in_use(
    objects: &WatchedObjects,
    addresses: &[IpAddr],
    port: &Port,
) -> PortUnavailable {
    let is_here =
        |entry: &BalancerAddress| entry.ip.parse().is_ok_and(|ip| addresses.contains(&ip));
    let is_same = |entry: &ServicePort| {
        entry.port == port.number && entry.protocol() == transport_protocol(port)
    };
    let balancer = objects.list(Kind::Service, "").find(|(_, service)| {
        service.decode_status::<ServiceStatus>().load_balancer.ingress.iter().any(is_here)
            && service.decode::<ServiceSpec>().spec.ports.iter().any(is_same)
    });
    match balancer {
        Some((service, _)) => PortUnavailable::HeldByBalancer(service.clone()),
        None => PortUnavailable::HeldByProgram,
    }
}

impl WritePlanner<'_> {
    /// Plans the writes to the Service and the EndpointSlices of a Gateway or of the Ingresses.
    /// Returns API requests that create, update or delete these objects. Only objects that the
    /// gateway manages are deleted.
    pub(super) fn plan_service_and_slices(&self, frontend: &ObjectKey) -> Vec<PlannedWrite> {
        let key = key_of_exposing_service(frontend);
        let service = self.objects.get(&key).map(|service| service.decode::<ServiceSpec>());
        if service.as_ref().is_some_and(|service| !is_managed_by_gateway(service)) {
            return self.plan_ownership_record_deletions(&key);
        }
        let mut writes =
            if service.is_none() { self.plan_ownership_record_deletions(&key) } else { Vec::new() };
        let is_skiff_gateway = self.model.gateway_api.gateways.get(frontend).is_some();
        if self.is_leader() {
            match self.model.frontend(frontend) {
                Some(frontend) => writes.extend(
                    self.plan_apply_if_changed(key.clone(), self.desired_service(frontend)),
                ),
                // Do not delete the Service of an invalid Gateway, so that the Gateway keeps its
                // address.
                None if is_skiff_gateway || service.is_none() => {}
                None if self.must_keep_ingress_service(frontend) => {}
                None => {
                    writes.extend(self.plan_ownership_record_deletions(&key));
                    writes.push(PlannedWrite::Delete(key));
                    return writes;
                }
            }
            // Delete the EndpointSlices of gateway pods that are no longer ready.
            let mut live = Vec::from_iter(self.pods.iter().flat_map(|pod| {
                pod.addresses.iter().map(|address| slice_key(&key, pod, *address))
            }));
            live.extend(self.slices_of_pods_being_replaced(&key));
            let slices = self.objects.endpoint_slices_of(&key);
            let managed_slices = slices.iter().filter(|slice| is_slice_of_gateway(slice));
            let keys = managed_slices
                .map(|slice| ObjectKey::from_metadata(Kind::EndpointSlice, &slice.metadata));
            writes.extend(keys.filter(|slice| !live.contains(slice)).map(PlannedWrite::Delete));
        }
        let Some(service) = service else { return writes };
        writes.extend(self.own_pod.addresses.iter().filter_map(|&address| {
            self.plan_apply_if_changed(
                slice_key(&key, self.own_pod, address),
                self.desired_endpoint_slice(frontend, &service.metadata, address),
            )
        }));
        writes
    }

    /// Returns whether `frontend` stands for the Ingresses, and a user has set source ranges only
    /// in their Service. That Service must outlive the last Ingress, because a new Service would
    /// publish the next Ingress to all clients.
    fn must_keep_ingress_service(&self, frontend: &ObjectKey) -> bool {
        let service: Service = self.objects.decode(&key_of_exposing_service(frontend));
        frontend.kind != Kind::Gateway
            && allowed_source_ranges(&service).is_some()
            && requested_source_ranges(&self.objects.decode(frontend)).is_none()
    }

    /// Returns the EndpointSlices of terminating gateway pods that are still needed. A node port
    /// leads only to the gateway pod on the same node. So the slice of an old pod must stay until
    /// the new pod on that node has written its own slice.
    fn slices_of_pods_being_replaced(&self, service: &ObjectKey) -> Vec<ObjectKey> {
        let lacks_slice = |pod: &&GatewayPod| {
            let mut slices = pod.addresses.iter().map(|address| slice_key(service, pod, *address));
            slices.any(|slice| self.objects.get(&slice).is_none())
        };
        let nodes = BTreeSet::from_iter(self.pods.iter().filter(lacks_slice).map(|pod| &*pod.node));
        let mut slices = Vec::new();
        if nodes.is_empty() {
            return slices;
        }
        for (key, stored) in self.objects.list(Kind::Pod, "") {
            let pod: Pod = stored.decode();
            if pod.metadata.is_deleting() && nodes.contains(pod.spec.node_name.as_str()) {
                slices.extend(slice_keys(service, &key.name));
            }
        }
        slices
    }

    /// An annotation on some of the Service's EndpointSlices lists the ports and host names of a
    /// Gateway or of the Ingresses. This method plans to delete these slices.
    ///
    /// Use this if the leader can no longer update that list. This happens, for example, if a user
    /// has changed the Service's labels or has orphaned the Service. An outdated list would take
    /// host names away from those who serve them now.
    fn plan_ownership_record_deletions(&self, service: &ObjectKey) -> Vec<PlannedWrite> {
        let mut slices = self.objects.endpoint_slices_of(service);
        slices.retain(|slice| {
            self.is_leader()
                && is_slice_of_gateway(slice)
                && slice.metadata.annotation(HOLDS).is_some_and(|record| !record.is_empty())
        });
        slices
            .iter()
            .map(|slice| {
                PlannedWrite::Delete(ObjectKey::from_metadata(Kind::EndpointSlice, &slice.metadata))
            })
            .collect()
    }

    fn desired_service(&self, frontend: &FrontendPortGroup) -> Value {
        let object: Frontend = self.objects.decode(&frontend.key);
        let ports = frontend.ports.iter().map(|port| json!({"name": port_name(port), "protocol": transport_protocol(port), "port": port.number}));
        let service_type = frontend.service_type(self.objects);
        let mut service = json!({"spec": {
            "type": service_type, "ipFamilyPolicy": "PreferDualStack",
            "ports": Value::from_iter(ports), "externalIPs": frontend.addresses,
        }});
        if service_type != "ClusterIP" || !frontend.addresses.is_empty() {
            // The policy `Local` preserves the client's address, which allow-lists and rate limits
            // need.
            service.put(&["spec", "externalTrafficPolicy"], json!("Local"));
        }
        let mut annotations = object.spec.infrastructure.annotations.clone();
        if let Some(ranges) = requested_source_ranges(&object) {
            annotations.remove(SOURCE_RANGES_ANNOTATION);
            let name = match service_type.as_str() {
                "LoadBalancer" => SOURCE_RANGES_ANNOTATION,
                _ => GATEWAY_RANGES_ANNOTATION,
            };
            annotations.insert(name.to_owned(), ranges.to_owned());
        }
        service.put(&["metadata", "annotations"], json!(annotations));
        service.put(&["metadata", "labels"], json!(object.spec.infrastructure.labels));
        service.put(&["metadata", "labels", MANAGED_BY], json!(NAME));
        let mut owner = self.own_pod.owner.clone();
        if frontend.key.kind == Kind::Gateway {
            owner = owner_reference(Kind::Gateway, &object.metadata);
            if frontend.key.name.len() <= 63 {
                service.put(
                    &["metadata", "labels", "gateway.networking.k8s.io/gateway-name"],
                    json!(frontend.key.name),
                );
            }
        }
        if !self.must_keep_ingress_service(&frontend.key) {
            service.put(&["metadata", "ownerReferences"], json!([owner]));
        }
        service
    }

    fn desired_endpoint_slice(
        &self,
        frontend: &ObjectKey,
        service: &Metadata,
        address: IpAddr,
    ) -> Value {
        let bound = self.bound.iter().filter(|bound| bound.frontend == *frontend);
        let ports = bound.clone().filter_map(|BoundPort { port, private, .. }| {
            let number = private.iter().find(|socket| socket.ip() == address)?.port();
            Some(json!({"name": port_name(port), "protocol": transport_protocol(port), "port": number}))
        });
        let reasons = bound.filter_map(|bound| {
            let reason = bound.unavailable.as_ref()?;
            Some((format!("{UNAVAILABLE}{}", port_name(&bound.port)), reason.to_string()))
        });
        let ownership_record = self.is_leader().then(|| {
            self.model.host_port_assignments.holders.format_assigned_ports_and_hosts(frontend)
        });
        let annotations: BTreeMap<String, String> =
            reasons.chain([(HOLDS.to_owned(), ownership_record.unwrap_or_default())]).collect();
        json!({
            "metadata": {
                "labels": {SERVICE_LABEL: service.name, SLICE_MANAGED_BY: NAME},
                "annotations": annotations,
                "ownerReferences": [owner_reference(Kind::Service, service)],
            },
            "addressType": if address.is_ipv4() { "IPv4" } else { "IPv6" },
            "endpoints": [{"addresses": [address], "nodeName": self.own_pod.node, "conditions": {"ready": true}}],
            "ports": Value::from_iter(ports),
        })
    }

    /// Returns a server-side apply of `desired`, or `None` if the object already has the desired
    /// fields.
    fn plan_apply_if_changed(&self, key: ObjectKey, mut desired: Value) -> Option<PlannedWrite> {
        desired.put(&["metadata", "name"], json!(key.name));
        desired.put(
            &["metadata", "annotations", APPLIED_HASH_ANNOTATION],
            json!(short_hash(&desired.to_string())),
        );
        if self
            .objects
            .get(&key)
            .is_some_and(|observed| has_desired_fields(&observed.value(), &desired))
        {
            return None;
        }
        desired.put(&["apiVersion"], json!(key.kind.api_version()));
        desired.put(&["kind"], json!(key.kind.name()));
        Some(PlannedWrite::Apply(key, desired))
    }
}

fn load_balancer_addresses(objects: &WatchedObjects, service: &ObjectKey) -> Vec<String> {
    let Some(service) = objects.get(service) else { return Vec::new() };
    let entries = service.decode_status::<ServiceStatus>().load_balancer.ingress;
    entries.into_iter().map(|entry| entry.ip).filter(|ip| !ip.is_empty()).take(3).collect()
}

fn is_managed_by_gateway(service: &Service) -> bool {
    service.metadata.label(MANAGED_BY) == Some(NAME)
}

fn is_slice_of_gateway(slice: &EndpointSlice) -> bool {
    slice.metadata.label(SLICE_MANAGED_BY) == Some(NAME)
}

/// Returns whether the gateway pod `pod_name` still has an EndpointSlice in the Service of any
/// Gateway or of the Ingresses.
pub(crate) fn pod_has_endpoint_slices(
    objects: &WatchedObjects,
    frontends: &[FrontendPortGroup],
    pod_name: &str,
) -> bool {
    frontends.iter().any(|frontend| {
        let slices = slice_keys(&key_of_exposing_service(&frontend.key), pod_name);
        slices.iter().any(|slice| objects.get(slice).is_some())
    })
}

/// Returns the kind, namespace and name of the two EndpointSlices that a gateway pod can have for
/// `service`: one for IPv4 and one for IPv6.
fn slice_keys(service: &ObjectKey, pod_name: &str) -> [ObjectKey; 2] {
    [true, false].map(|is_ipv4| slice_key_of_family(service, pod_name, is_ipv4))
}

fn slice_key(service: &ObjectKey, pod: &GatewayPod, address: IpAddr) -> ObjectKey {
    slice_key_of_family(service, &pod.name, address.is_ipv4())
}

fn slice_key_of_family(service: &ObjectKey, pod_name: &str, is_ipv4: bool) -> ObjectKey {
    let family = if is_ipv4 { "" } else { "-ipv6" };
    let suffix = pod_name.rsplit('-').next().unwrap_or_default();
    ObjectKey::new(
        Kind::EndpointSlice,
        &service.namespace,
        &format!("{}-{suffix}{family}", service.name),
    )
}

fn owner_reference(kind: Kind, owner: &Metadata) -> Value {
    json!({
        "apiVersion": kind.api_version(), "kind": kind.name(),
        "name": owner.name, "uid": owner.uid, "controller": true,
    })
}
