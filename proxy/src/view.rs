//! The view is the proxy's cache of Services and their EndpointSlices.
//!
//! Services and EndpointSlices change often, but many changes do not matter for packets or DNS. The
//! view therefore keeps only the fields that the rules or the DNS responses use. Each update
//! reports which Services it affects, so that the proxy plans only those Services again. A change
//! of an unused field, such as most labels or most of the status, affects no Service.
//!
//! The rules and the DNS server use the same view, so the DNS name and the rules of a Service
//! change together.
//!
//! The proxy trusts EndpointSlices, because the role `edit` cannot write them. The address of a pod
//! is the address that its node reports. However, users with the role `edit` can choose
//! `externalIPs`, unless `--deny-service-external-ips` is set.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use skiff_api::{load_balancer, source_ranges};
use skiff_util::ip::Family;

/// The default time-out of session affinity: three hours. It applies if a Service specifies no
/// valid time-out.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

/// If a Service has one of these labels, the proxy creates no rules for the Service.
const NOT_PROXIED_LABELS: [&str; 2] =
    ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];

/// Namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    /// The namespace.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl ObjectName {
    /// Combines namespace and name.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl std::fmt::Display for ObjectName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Transport protocol of a Service port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, the default.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Parses the `protocol` field of a port. A missing field means TCP. Returns `None` for an
    /// unknown protocol.
    fn parse(text: Option<&str>) -> Option<Self> {
        match text.unwrap_or("TCP") {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// Returns the lower-case name of the protocol, which nftables rules and DNS names use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// The name of the port. The name may be empty if the Service has only one port.
    pub name: String,
    /// The transport protocol of the port.
    pub protocol: Protocol,
    /// The port number at the Service's cluster IPs and external addresses.
    pub port: u16,
    /// The port number that leads to this port on every node, if a node port is allocated.
    pub node_port: Option<u16>,
}

/// The fields of a Service that the proxy uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// The creation time in seconds since 1970. If two Services request the same address and port,
    /// the older Service gets them.
    pub created_at: i64,
    /// The Service's `clusterIPs`. The list is empty for headless and ExternalName Services.
    pub cluster_ips: Vec<IpAddr>,
    /// Whether the Service is headless, which means that it has `clusterIP: None`.
    pub headless: bool,
    /// For an ExternalName Service, the target of its CNAME record.
    pub external_name: Option<String>,
    /// The ports of the Service.
    pub ports: Vec<ServicePort>,
    /// The addresses in the Service's `spec.externalIPs`.
    pub external_ips: BTreeSet<IpAddr>,
    /// The load balancer's ingress addresses.
    pub balancer_ips: BTreeSet<IpAddr>,
    /// The networks whose clients may connect to `balancer_ips`. `None` allows all clients.
    pub source_ranges: Option<Vec<IpNet>>,
    /// Whether another controller provides the load balancer. If not, `source_ranges` apply at the
    /// node ports too.
    pub foreign_balancer: bool,
    /// The Service's `healthCheckNodePort`, at which load balancers check each node.
    pub health_check_port: Option<u16>,
    /// The time-out of session affinity in seconds, or `None` if the Service has no affinity.
    pub affinity_seconds: Option<u32>,
    /// Whether the Service has `internalTrafficPolicy: Local`.
    pub internal_local: bool,
    /// Whether the Service has `externalTrafficPolicy: Local`.
    pub external_local: bool,
    /// Whether DNS also returns endpoints that are not ready (`publishNotReadyAddresses`).
    pub publish_not_ready: bool,
    /// Whether another proxy forwards the Service's traffic. If so, Skiff's proxy serves only the
    /// Service's DNS name.
    pub foreign_proxy: bool,
}

impl Service {
    /// Returns whether the Service has a cluster IP of this IP family. A Service without cluster
    /// IPs belongs to both families.
    pub(crate) fn has_family(&self, family: Family) -> bool {
        self.cluster_ips.is_empty() || self.cluster_ips.iter().any(|ip| Family::of(*ip) == family)
    }
}

/// The topology hints of an endpoint, which specify the zones and nodes whose clients should use
/// the endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hints {
    /// The zones whose clients should use the endpoint (`forZones`).
    pub zones: Vec<String>,
    /// The nodes whose clients should use the endpoint (`forNodes`).
    pub nodes: Vec<String>,
}

/// One endpoint of an EndpointSlice, with its conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The IP addresses of the endpoint. They all belong to the same pod.
    pub addresses: Vec<IpAddr>,
    /// Whether the endpoint accepts new connections. This is false for a terminating pod, unless
    /// the Service sets `publishNotReadyAddresses`.
    pub ready: bool,
    /// Whether the endpoint responds to requests. This can also be true for a terminating pod.
    pub serving: bool,
    /// Whether the endpoint's pod is terminating.
    pub terminating: bool,
    /// The name of the node on which the endpoint runs.
    pub node: Option<String>,
    /// The endpoint's host name, which is the first part of its DNS name within the Service.
    pub hostname: Option<String>,
    /// The endpoint's topology hints. They are boxed to save memory, because most endpoints have no
    /// hints.
    pub hints: Option<Box<Hints>>,
}

/// The ports and endpoints of an EndpointSlice. The proxy needs no other fields of the object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Slice {
    /// Maps the name and protocol of each port to the port number on which the endpoints listen.
    pub ports: BTreeMap<(String, Protocol), u16>,
    /// The endpoints that the EndpointSlice lists.
    pub endpoints: Vec<Endpoint>,
}

/// A Service together with its EndpointSlices. The watches may deliver the Service and the
/// EndpointSlices in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// The Service, or `None` if the proxy knows only its EndpointSlices.
    pub service: Option<Service>,
    /// The Service's EndpointSlices, by name.
    pub slices: BTreeMap<String, Slice>,
}

/// The ports at its external IPs that a Service gets no rules for. Each entry has the address, the
/// protocol and the port.
pub(crate) type DeniedExternalPorts = BTreeSet<(IpAddr, Protocol, u16)>;

/// The cache of all Services and their endpoints, with indexes for DNS lookups.
#[derive(Debug, Default)]
pub struct View {
    /// Each Service with its EndpointSlices, by the name of the Service.
    entries: BTreeMap<ObjectName, Entry>,
    /// Maps the name of each EndpointSlice to the name of its Service. A label of the EndpointSlice
    /// specifies the Service, so the Service can change.
    service_by_slice: HashMap<ObjectName, ObjectName>,
    /// Maps each cluster IP to its Service, for reverse DNS lookups.
    by_cluster_ip: HashMap<IpAddr, ObjectName>,
    /// Maps each endpoint address to the Services that use the address. The `u32` counts how often
    /// the EndpointSlices of that Service list the address.
    by_endpoint_ip: HashMap<IpAddr, BTreeMap<ObjectName, u32>>,
    /// The number of Services in each namespace that has any.
    services_per_namespace: HashMap<String, u32>,
    /// For each Service with external IPs, the ports that the module `external_ips` denies to it.
    pub(crate) denied_external_ports: BTreeMap<ObjectName, DeniedExternalPorts>,
}

impl View {
    /// Returns the Service with this name together with its EndpointSlices.
    pub fn entry(&self, name: &ObjectName) -> Option<&Entry> {
        self.entries.get(name)
    }

    /// Returns the Service with this name, without its EndpointSlices.
    pub(crate) fn service(&self, name: &ObjectName) -> Option<&Service> {
        self.entries.get(name)?.service.as_ref()
    }

    /// Returns all Services with their EndpointSlices, sorted by namespace and name.
    pub fn entries(&self) -> impl Iterator<Item = (&ObjectName, &Entry)> {
        self.entries.iter()
    }

    /// Returns the name of the Service that has this cluster IP.
    pub(crate) fn at_cluster_ip(&self, ip: IpAddr) -> Option<&ObjectName> {
        self.by_cluster_ip.get(&ip)
    }

    /// Returns the names of the Services that have an endpoint at this address.
    pub(crate) fn at_endpoint_ip(&self, ip: IpAddr) -> impl Iterator<Item = &ObjectName> {
        self.by_endpoint_ip.get(&ip).into_iter().flat_map(BTreeMap::keys)
    }

    /// Returns whether the namespace contains at least one Service.
    pub fn has_namespace(&self, namespace: &str) -> bool {
        self.services_per_namespace.contains_key(namespace)
    }

    /// Adds or updates a Service. Returns whether anything changed.
    pub fn put_service(&mut self, name: &ObjectName, service: Service) -> bool {
        let entry = self.entries.entry(name.clone()).or_default();
        if entry.service.as_ref() == Some(&service) {
            return false;
        }

        // Store the Service. If it is new, increase the number of Services in its namespace.
        // Otherwise, remove its previous cluster IPs from the index.
        let cluster_ips = service.cluster_ips.clone();
        let previous = entry.service.replace(service);
        match previous {
            None => *self.services_per_namespace.entry(name.namespace.clone()).or_default() += 1,
            Some(previous) => self.unindex_cluster_ips(name, &previous),
        }

        for ip in cluster_ips {
            self.by_cluster_ip.insert(ip, name.clone());
        }
        true
    }

    /// Removes a Service from this cache. Returns whether the cache contained the Service.
    pub fn remove_service(&mut self, name: &ObjectName) -> bool {
        let Some(entry) = self.entries.get_mut(name) else { return false };
        let Some(service) = entry.service.take() else { return false };

        // The Service's entry in `entries` also stores its EndpointSlices, so remove the entry only
        // if no EndpointSlices remain.
        if entry.slices.is_empty() {
            self.entries.remove(name);
        }

        // Update the indexes.
        self.unindex_cluster_ips(name, &service);
        if let Some(count) = self.services_per_namespace.get_mut(&name.namespace) {
            *count -= 1;
            if *count == 0 {
                self.services_per_namespace.remove(&name.namespace);
            }
        }
        true
    }

    /// Removes the Service's cluster IPs from the index, unless another Service now has them.
    fn unindex_cluster_ips(&mut self, name: &ObjectName, service: &Service) {
        for ip in &service.cluster_ips {
            if self.by_cluster_ip.get(ip) == Some(name) {
                self.by_cluster_ip.remove(ip);
            }
        }
    }

    /// Adds or updates an EndpointSlice that belongs to `service`. Returns the names of the
    /// Services whose endpoints have changed.
    pub fn put_slice(
        &mut self,
        name: &ObjectName,
        service: &ObjectName,
        slice: Slice,
    ) -> Vec<ObjectName> {
        let mut affected = Vec::new();

        // If the slice's label now refers to another Service, the old Service loses the slice.
        let has_moved = self.service_by_slice.get(name).is_some_and(|owner| owner != service);
        if has_moved {
            let old_service = self.remove_slice(name);
            affected.extend(old_service);
        }

        // Store the slice.
        self.service_by_slice.insert(name.clone(), service.clone());
        let entry = self.entries.entry(service.clone()).or_default();
        let previous = entry.slices.insert(name.name.clone(), slice.clone());
        if previous.as_ref() == Some(&slice) {
            return affected;
        }

        // The slice has changed, so replace its addresses in the index.
        if let Some(previous) = previous {
            self.unindex_endpoint_ips(service, &previous);
        }
        self.index_endpoint_ips(service, &slice);
        affected.push(service.clone());
        affected
    }

    /// Removes an EndpointSlice. Returns the name of its Service, or `None` if the EndpointSlice
    /// was not in the view.
    pub(crate) fn remove_slice(&mut self, name: &ObjectName) -> Option<ObjectName> {
        let owner = self.service_by_slice.remove(name)?;
        let entry = self.entries.get_mut(&owner)?;
        let slice = entry.slices.remove(&name.name)?;
        if entry.slices.is_empty() && entry.service.is_none() {
            self.entries.remove(&owner);
        }
        self.unindex_endpoint_ips(&owner, &slice);
        Some(owner)
    }

    /// Records in the index that `service` has endpoints at the addresses of `slice`.
    fn index_endpoint_ips(&mut self, service: &ObjectName, slice: &Slice) {
        for ip in slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses) {
            let services = self.by_endpoint_ip.entry(*ip).or_default();
            *services.entry(service.clone()).or_default() += 1;
        }
    }

    /// Removes from the index what `index_endpoint_ips` has recorded for this EndpointSlice.
    fn unindex_endpoint_ips(&mut self, service: &ObjectName, slice: &Slice) {
        for ip in slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses) {
            let Some(services) = self.by_endpoint_ip.get_mut(ip) else { continue };
            if let Some(count) = services.get_mut(service) {
                *count -= 1;
                if *count == 0 {
                    services.remove(service);
                }
            }
            if services.is_empty() {
                self.by_endpoint_ip.remove(ip);
            }
        }
    }

    /// Removes the Services that are missing from a new, complete list of all Services. Returns the
    /// names of the removed Services.
    pub(crate) fn retain_services(&mut self, listed: &BTreeSet<ObjectName>) -> Vec<ObjectName> {
        let mut deleted = Vec::new();
        for (name, entry) in &self.entries {
            if entry.service.is_some() && !listed.contains(name) {
                deleted.push(name.clone());
            }
        }

        for name in &deleted {
            self.remove_service(name);
        }
        deleted
    }

    /// Removes the EndpointSlices that are missing from a new, complete list of all EndpointSlices.
    /// Returns the names of the affected Services.
    pub(crate) fn retain_slices(&mut self, listed: &BTreeSet<ObjectName>) -> Vec<ObjectName> {
        let known = self.service_by_slice.keys();
        let mut deleted: Vec<_> = known.filter(|name| !listed.contains(name)).cloned().collect();
        deleted.sort();

        let mut affected = Vec::new();
        for name in deleted {
            let service = self.remove_slice(&name);
            affected.extend(service);
        }
        affected
    }
}

/// Extracts the fields that the proxy uses from a Service of the API.
pub(crate) fn read_service(service: &core::Service) -> Service {
    let Some(spec) = &service.spec else { return Service::default() };

    // An ExternalName Service is only an alias in DNS, so it needs no other field.
    if spec.type_.as_deref() == Some("ExternalName") {
        return Service { external_name: spec.external_name.clone(), ..Service::default() };
    }

    let created = service.metadata.creation_timestamp.as_ref();
    Service {
        created_at: created.map_or(0, |time| time.0.as_second()),
        headless: spec.cluster_ip.as_deref() == Some("None"),
        cluster_ips: read_cluster_ips(spec),
        external_name: None,
        ports: spec.ports.iter().flatten().filter_map(read_service_port).collect(),
        external_ips: spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect(),
        balancer_ips: read_balancer_ips(service, spec),
        source_ranges: read_source_ranges(service),
        foreign_balancer: load_balancer::has_foreign_controller(service),
        health_check_port: nonzero_port_number(spec.health_check_node_port),
        affinity_seconds: read_affinity_seconds(spec),
        internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        external_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        publish_not_ready: spec.publish_not_ready_addresses.unwrap_or(false),
        foreign_proxy: has_label_that_disables_proxy(service),
    }
}

/// Returns the addresses in the fields `clusterIPs` and `clusterIP`, sorted and without duplicates.
fn read_cluster_ips(spec: &core::ServiceSpec) -> Vec<IpAddr> {
    let texts = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let unique_ips: BTreeSet<IpAddr> = texts.filter_map(|ip| ip.parse().ok()).collect();
    unique_ips.into_iter().collect()
}

/// Returns the load balancer addresses that get rules from the proxy. They come from the Service's
/// status.
fn read_balancer_ips(service: &core::Service, spec: &core::ServiceSpec) -> BTreeSet<IpAddr> {
    let mut ips = BTreeSet::new();
    if spec.type_.as_deref() != Some("LoadBalancer") {
        return ips;
    }
    let Some(status) = &service.status else { return ips };
    let Some(balancer) = &status.load_balancer else { return ips };

    for ingress in balancer.ingress.iter().flatten() {
        // `ipMode: Proxy` means that packets must pass through the load balancer itself.
        if ingress.ip_mode.as_deref() == Some("Proxy")
            || !load_balancer_covers_all_ports(ingress, spec)
        {
            continue;
        }
        if let Some(text) = &ingress.ip
            && let Ok(ip) = text.parse::<IpAddr>()
        {
            ips.insert(ip);
        }
    }
    ips
}

/// Returns the time-out of session affinity, or `None` if the Service has no session affinity.
fn read_affinity_seconds(spec: &core::ServiceSpec) -> Option<u32> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref();
    let timeout = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let valid_timeout = timeout.and_then(|seconds| u32::try_from(seconds).ok());
    Some(valid_timeout.unwrap_or(DEFAULT_AFFINITY_SECONDS))
}

/// Returns whether a label of the Service tells the proxy to create no rules for the Service.
fn has_label_that_disables_proxy(service: &core::Service) -> bool {
    let Some(labels) = &service.metadata.labels else { return false };
    NOT_PROXIED_LABELS.iter().any(|label| labels.contains_key(*label))
}

/// Returns whether the Service may use the load balancer address `ingress` for all its current
/// ports. The load balancer's controller lists the approved ports in `ingress.ports`. An empty list
/// approves every port.
///
/// The address may belong to a node, which has ports of its own. So after a port of the Service
/// changes, the proxy must wait until the controller has approved the new port.
fn load_balancer_covers_all_ports(
    ingress: &core::LoadBalancerIngress,
    spec: &core::ServiceSpec,
) -> bool {
    let granted: BTreeSet<_> =
        ingress.ports.iter().flatten().map(|port| (port.port, port.protocol.as_str())).collect();
    let is_granted = |port: &core::ServicePort| {
        granted.contains(&(port.port, port.protocol.as_deref().unwrap_or("TCP")))
    };
    granted.is_empty() || spec.ports.iter().flatten().all(is_granted)
}

/// Returns the networks whose clients may use the load balancer, or `None` if all clients may. An
/// invalid range allows no client.
fn read_source_ranges(service: &core::Service) -> Option<Vec<IpNet>> {
    let ranges = source_ranges::of(service)?;
    Some(ranges.into_iter().filter_map(|range| range.parse().ok()).collect())
}

/// Converts a port of a Service. Returns `None` if its protocol or port number is invalid.
fn read_service_port(port: &core::ServicePort) -> Option<ServicePort> {
    Some(ServicePort {
        name: port.name.clone().unwrap_or_default(),
        protocol: Protocol::parse(port.protocol.as_deref())?,
        port: u16::try_from(port.port).ok()?,
        node_port: nonzero_port_number(port.node_port),
    })
}

/// Converts an optional port number of the API. Returns `None` if the number is missing, zero or
/// out of range.
fn nonzero_port_number(number: Option<i32>) -> Option<u16> {
    u16::try_from(number?).ok().filter(|port| *port != 0)
}

/// Extracts the fields that the proxy uses from an EndpointSlice of the API. Returns them together
/// with the name of the slice's Service, or `None` if the slice belongs to no Service.
pub(crate) fn read_slice(slice: &discovery::EndpointSlice) -> Option<(ObjectName, Slice)> {
    let namespace = slice.metadata.namespace.as_deref()?;
    let labels = slice.metadata.labels.as_ref()?;
    let service = ObjectName::new(namespace, labels.get("kubernetes.io/service-name")?);

    // Ports with an unknown protocol or without a valid number are skipped.
    let mut ports = BTreeMap::new();
    for port in slice.ports.iter().flatten() {
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
        let Some(number) = nonzero_port_number(port.port) else { continue };
        let name = port.name.clone().unwrap_or_default();
        ports.insert((name, protocol), number);
    }

    let endpoints = slice.endpoints.iter().map(read_endpoint).collect();
    Some((service, Slice { ports, endpoints }))
}

/// Extracts the fields that the proxy uses from one endpoint of an EndpointSlice.
fn read_endpoint(endpoint: &discovery::Endpoint) -> Endpoint {
    // The API defines that an endpoint without conditions is ready, serving and not terminating.
    let conditions = endpoint.conditions.as_ref();
    Endpoint {
        addresses: endpoint.addresses.iter().filter_map(|ip| ip.parse().ok()).collect(),
        ready: conditions.and_then(|conditions| conditions.ready).unwrap_or(true),
        serving: conditions.and_then(|conditions| conditions.serving).unwrap_or(true),
        terminating: conditions.and_then(|conditions| conditions.terminating).unwrap_or(false),
        node: endpoint.node_name.clone(),
        hostname: endpoint.hostname.clone(),
        hints: endpoint.hints.as_ref().map(read_topology_hints).map(Box::new),
    }
}

fn read_topology_hints(hints: &discovery::EndpointHints) -> Hints {
    Hints {
        zones: hints.for_zones.iter().flatten().map(|zone| zone.name.clone()).collect(),
        nodes: hints.for_nodes.iter().flatten().map(|node| node.name.clone()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice_with_endpoint(ip: [u8; 4]) -> Slice {
        let endpoint = Endpoint {
            addresses: vec![IpAddr::from(ip)],
            ready: true,
            serving: true,
            terminating: false,
            node: None,
            hostname: None,
            hints: None,
        };
        Slice { ports: BTreeMap::new(), endpoints: vec![endpoint] }
    }

    #[test]
    fn only_changes_of_used_fields_affect_a_service() {
        let mut view = View::default();
        let web = ObjectName::new("a", "web");
        let web_1 = ObjectName::new("a", "web-1");
        let service = Service { cluster_ips: vec![[10, 96, 0, 5].into()], ..Service::default() };
        assert!(view.put_service(&web, service.clone()));
        assert!(!view.put_service(&web, service.clone()));
        let first = view.put_slice(&web_1, &web, slice_with_endpoint([10, 0, 0, 1]));
        assert_eq!(first.iter().collect::<Vec<_>>(), [&web]);
        assert!(view.put_slice(&web_1, &web, slice_with_endpoint([10, 0, 0, 1])).is_empty());
        assert_eq!(view.at_cluster_ip([10, 96, 0, 5].into()), Some(&web));

        let db = ObjectName::new("a", "db");
        let moved = view.put_slice(&web_1, &db, slice_with_endpoint([10, 0, 0, 2]));
        assert_eq!(moved, [web.clone(), db.clone()], "the label changed");
        assert!(view.at_endpoint_ip([10, 0, 0, 1].into()).next().is_none());
        assert_eq!(view.at_endpoint_ip([10, 0, 0, 2].into()).collect::<Vec<_>>(), [&db]);

        assert_eq!(view.retain_services(&BTreeSet::new()), [web]);
        assert_eq!(view.retain_slices(&BTreeSet::new()), [db]);
        assert!(!view.has_namespace("a"));
        assert_eq!(view.entries().count(), 0);
    }

    #[test]
    fn services_are_reduced_to_used_fields() {
        let service: core::Service = serde_json::from_value(serde_json::json!({
            "spec": {
                "type": "LoadBalancer", "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
                "ports": [
                    {"port": 80, "nodePort": 30080},
                    {"name": "dns", "port": 53, "protocol": "UDP"},
                    {"name": "odd", "port": 1, "protocol": "DCCP"},
                ],
                "externalIPs": ["192.0.2.7"], "sessionAffinity": "ClientIP",
                "externalTrafficPolicy": "Local",
            },
            "status": {"loadBalancer": {"ingress": [
                {"ip": "192.0.2.8"}, {"ip": "192.0.2.9", "ipMode": "Proxy"},
                {"ip": "192.0.2.10", "ports": [{"port": 80, "protocol": "TCP"}]},
            ]}},
        }))
        .unwrap();
        let read = read_service(&service);
        assert_eq!(read.cluster_ips, [IpAddr::from([10, 96, 0, 7])]);
        assert_eq!(read.external_ips, BTreeSet::from([[192, 0, 2, 7].into()]));
        assert_eq!(read.balancer_ips, BTreeSet::from([[192, 0, 2, 8].into()]));
        assert_eq!(read.affinity_seconds, Some(10_800));
        assert!(read.external_local && !read.internal_local);
        let ports: Vec<_> =
            read.ports.iter().map(|port| (port.protocol, port.port, port.node_port)).collect();
        assert_eq!(ports, [(Protocol::Tcp, 80, Some(30080)), (Protocol::Udp, 53, None)]);
    }

    #[test]
    fn a_load_balancer_is_foreign_by_its_class_or_its_address() {
        use serde_json::json;
        let address = json!({"ingress": [{"hostname": "balancer.example.com"}]});
        let conditions = json!([{
            "type": load_balancer::CONDITION, "status": "True", "reason": "", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }]);
        for (class, status, expected) in [
            (None, json!({}), false),
            (None, json!({"loadBalancer": address, "conditions": conditions}), false),
            (None, json!({"loadBalancer": address}), true),
            (Some("skiff.dev/load-balancer"), json!({"loadBalancer": address}), false),
            (Some("example.com/other"), json!({}), true),
        ] {
            let spec = json!({"type": "LoadBalancer", "loadBalancerClass": class});
            let service = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
            assert_eq!(read_service(&service).foreign_balancer, expected, "{class:?} {status}");
        }
    }

    #[test]
    fn an_endpoint_keeps_its_conditions() {
        use serde_json::json;
        for (conditions, expected) in [
            (json!(null), [true, true, false]),
            (json!({"ready": false, "serving": false}), [false, false, false]),
            (json!({"ready": false, "serving": true, "terminating": true}), [false, true, true]),
        ] {
            let written = json!({"addresses": ["10.0.0.1"], "conditions": conditions});
            let read = read_endpoint(&serde_json::from_value(written).unwrap());
            assert_eq!([read.ready, read.serving, read.terminating], expected, "{conditions}");
        }
    }
}
