//! Chooses the endpoints that the mesh members on this node use for a port of a Service.
//!
//! The node's Service rules would choose the same endpoints, so a pod still reaches the same
//! servers after it joins the mesh.
//!
//! Unlike the gateway, the mesh does not have to check whether an endpoint belongs to another
//! namespace. Each connection starts in the client's own pod, so the client's NetworkPolicies
//! apply.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use skiff_gateway_dataplane::table::{Address, ConfigResult, Endpoints, Fence, Upstream, invalid};
use skiff_mesh_identity::directory::Directory;

use super::attachment::{Selector, selects_pod};
use crate::isolation::service_from_dns_name;
use crate::kind::ObjectKey;
use crate::memo::Reader;
use crate::objects::WatchedObjects;
use crate::resources::service::{
    EndpointSlice, Named, PortRef, Service, ServicePort, ServiceSpec, SliceEndpoint, TopologyHints,
};
use crate::services::{fill_endpoint_list, find_service_port, upstream_for_service};

/// The lists of endpoints that the mesh's routes use.
#[derive(Default)]
pub(crate) struct EndpointLists {
    lists: RefCell<BTreeMap<(ObjectKey, EndpointFilter), Weak<Endpoints>>>,
    /// The Services that have a new, still empty list of endpoints. `update` fills these lists.
    unfilled: RefCell<BTreeSet<ObjectKey>>,
}

/// The criteria that select some of a Service's endpoints.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndpointFilter {
    pub(super) port_name: String,
    /// The IP family of the endpoints, which is `IPv4` or `IPv6`. `None` means both families.
    pub(super) family: Option<&'static str>,
    /// Whether only the endpoints on this node are selected.
    pub(super) is_local: bool,
    /// The labels that the endpoints' pods must have.
    pub(super) subset: Selector,
}

/// The node and the zone in which the clients run.
#[derive(Default)]
pub(super) struct ClientLocality {
    pub(super) node: String,
    pub(super) zone: String,
}

impl EndpointLists {
    /// Resolves a TCP port of a Service, given by number or by name, to an upstream. The upstream
    /// contains only the pods that have the labels of `subset`.
    pub(crate) fn resolve_upstream(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        port: &PortRef,
        subset: &Selector,
    ) -> ConfigResult<Upstream> {
        let service: Service = reader.require(key)?;
        let spec = &service.spec;
        let (service_port, number) = find_service_port(key, spec, port, "TCP")?;
        if !spec.is_external_name() {
            let selection = EndpointFilter {
                subset: subset.clone(),
                ..EndpointFilter::for_service_port(spec, service_port)
            };
            return Ok(upstream_for_service(key, number, self.get_or_create_list(key, selection)));
        }
        let address = Address::Name(spec.external_name.as_str().into(), number);
        match service_from_dns_name(&address) {
            Some(other)
                if reader
                    .get::<ServiceSpec>(&other)
                    .is_some_and(|target| target.spec.is_external_name()) =>
            {
                Err(invalid!(
                    "{key} is an ExternalName Service that points to {other}, which is also of \
                     type ExternalName; refer to {other} directly"
                ))
            }
            // The `externalName` points to a Service inside the cluster, so use the endpoints of
            // that Service. DNS would return only its cluster IP, but mutual TLS needs the address
            // of a pod.
            Some(other) => self.resolve_upstream(reader, &other, &PortRef::Number(number), subset),
            None => Ok(upstream_for_service(key, number, external_host_endpoints(address))),
        }
    }

    /// Returns the list of those endpoints of `service` that match the filter `selection`. If no
    /// route uses that list yet, it is created empty.
    pub(super) fn get_or_create_list(
        &self,
        service: &ObjectKey,
        selection: EndpointFilter,
    ) -> Arc<Endpoints> {
        let mut lists = self.lists.borrow_mut();
        let weak_list = lists.entry((service.clone(), selection)).or_default();
        weak_list.upgrade().unwrap_or_else(|| {
            self.unfilled.borrow_mut().insert(service.clone());
            let list = Arc::default();
            *weak_list = Arc::downgrade(&list);
            list
        })
    }

    /// Iterates over the Services whose lists of endpoints depend on the labels of pods.
    pub(super) fn services_with_subsets(&mut self) -> impl Iterator<Item = ObjectKey> {
        let keys = self.lists.get_mut().keys();
        keys.filter(|(_, selection)| !selection.subset.is_empty())
            .map(|(service, _)| service.clone())
    }

    /// Copies addresses from the EndpointSlices into the lists of endpoints that the routes use. It
    /// updates the lists of the `changed` Services, and the lists that were just created and are
    /// still empty.
    pub(super) fn update(
        &mut self,
        objects: &WatchedObjects,
        changed: &BTreeSet<ObjectKey>,
        locality: &ClientLocality,
        directory: &Directory,
    ) {
        self.lists.get_mut().retain(|_, list| list.strong_count() > 0);
        for service in changed.union(&self.unfilled.take()) {
            let slices = objects.endpoint_slices_of(service);
            let lists = self.lists.get_mut().range((service.clone(), EndpointFilter::default())..);
            for ((_, selection), list) in lists.take_while(|((owner, _), _)| owner == service) {
                let Some(list) = list.upgrade() else { continue };
                let selected = selection.keep_matching_and_nearby_endpoints(
                    slices.clone(),
                    locality,
                    directory,
                );
                fill_endpoint_list(&list, &selected, &selection.port_name, None);
            }
        }
    }
}

impl EndpointFilter {
    /// Selects the endpoints of a Service's port that have the IP family of the first cluster IP.
    /// With both families, each pod would be listed twice, and it may not listen on its second
    /// address.
    pub(super) fn for_service_port(spec: &ServiceSpec, port: &ServicePort) -> Self {
        let is_local = spec.internal_traffic_policy == "Local";
        let family = match spec.cluster_ips.as_slice() {
            [first, _] => Some(if first.contains(':') { "IPv6" } else { "IPv4" }),
            _ => None,
        };
        Self { port_name: port.name.clone(), family, is_local, ..Self::default() }
    }

    fn keep_matching_and_nearby_endpoints(
        &self,
        mut slices: Vec<EndpointSlice>,
        locality: &ClientLocality,
        directory: &Directory,
    ) -> Vec<EndpointSlice> {
        slices.retain(|slice| {
            self.family.is_none_or(|family| slice.address_type == family)
                && slice.ports.iter().any(|port| port.name == self.port_name)
        });
        if !self.subset.is_empty() {
            retain_endpoints(&mut slices, &|endpoint| {
                let pod = endpoint.ip().and_then(|ip| directory.get(ip));
                pod.is_some_and(|pod| selects_pod(&self.subset, &pod))
            });
        }
        if self.is_local {
            retain_endpoints(&mut slices, &|endpoint| {
                endpoint.node_name.as_ref() == Some(&locality.node)
            });
        } else if !apply_topology_hints(
            &mut slices,
            |hints| hints.for_nodes.as_slice(),
            &locality.node,
        ) {
            apply_topology_hints(&mut slices, |hints| hints.for_zones.as_slice(), &locality.zone);
        }
        slices
    }
}

/// Returns a list of endpoints that contains only an external host name.
///
/// The proxy refuses to connect if the name resolves to a loopback, link-local or unspecified
/// address. Otherwise, the author of a route could send a client's requests back into the client's
/// own pod.
fn external_host_endpoints(address: Address) -> Arc<Endpoints> {
    let endpoints = Endpoints::single(address);
    endpoints.restrict(Fence::new("outside the pod", |to| {
        let is_link_local = match to.ip() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if is_link_local || to.ip().is_loopback() || to.ip().is_unspecified() {
            return Err(invalid!(
                "cannot connect to {to}, because that address is local to the client (it is a \
                 loopback, link-local or unspecified address); correct the Service's \
                 externalName"
            ));
        }
        Ok(())
    }));
    endpoints
}

/// Keeps only the endpoints whose topology hints in `field` contain `location`. There are two
/// conditions: every ready endpoint must have hints, and at least one ready endpoint must remain.
/// Returns whether the hints were applied.
fn apply_topology_hints(
    slices: &mut [EndpointSlice],
    field: fn(&TopologyHints) -> &[Named],
    location: &str,
) -> bool {
    let is_near =
        |endpoint: &SliceEndpoint| field(&endpoint.hints).iter().any(|hint| hint.name == location);
    let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
    let mut ready = endpoints.filter(|endpoint| endpoint.is_ready());
    let applies =
        ready.clone().any(is_near) && ready.all(|endpoint| !field(&endpoint.hints).is_empty());
    if applies {
        retain_endpoints(slices, &is_near);
    }
    applies
}

fn retain_endpoints(slices: &mut [EndpointSlice], keep: &dyn Fn(&SliceEndpoint) -> bool) {
    for slice in slices {
        slice.endpoints.retain(keep);
    }
}
