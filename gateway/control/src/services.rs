//! Resolves the ports of Services to lists of endpoints. These lists are updated in place, so a
//! change of endpoints needs no new routing table.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use skiff_gateway_dataplane::table::{
    Address, ConfigResult, Endpoint, Endpoints, Fence, Upstream, Within as _, invalid,
};

use crate::isolation::{NamespaceIsolation, Purpose, is_controller_managed_slice};
use crate::kind::ObjectKey;
use crate::memo::Reader;
use crate::objects::WatchedObjects;
use crate::resources::service::{
    EndpointSlice, PortRef, Service, ServicePort, ServiceSpec, UNLISTED_PORT,
};

/// Identifies a list of endpoints by its Service and port name.
///
/// The last two parts are set only for endpoints that users manage by hand. The first is the ID of
/// the check that keeps these endpoints from pointing to pods of another namespace. The second is
/// the port number to use if no EndpointSlice has a port with that name.
type EndpointListKey = (ObjectKey, String, Option<u128>, Option<u16>);

/// The lists of endpoints that the routes use.
#[derive(Default)]
pub(crate) struct Services {
    pub(crate) isolation: NamespaceIsolation,
    lists: RefCell<BTreeMap<EndpointListKey, Weak<Endpoints>>>,
    /// The Services that have a new, still empty list of endpoints. `update` fills these lists.
    unfilled: RefCell<BTreeSet<ObjectKey>>,
}

impl Services {
    /// Resolves a Service's port, given by number or by name, to an upstream. Also returns the
    /// port's name.
    pub(crate) fn resolve(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        port: &PortRef,
        protocol: &str,
    ) -> ConfigResult<(Upstream, String)> {
        let service: Service = reader.require(key)?;
        let service_port = find_service_port(key, &service.spec, port, protocol)?;
        self.build_upstream(reader, key, &service.spec, service_port, None)
    }

    /// Resolves the backend of an Ingress as ingress-nginx does. `port` may also be the
    /// `targetPort` of a Service's port. Manually managed endpoints do not have to repeat the name
    /// of the Service's port.
    pub(crate) fn resolve_ingress_backend(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        port: &PortRef,
    ) -> ConfigResult<Upstream> {
        let service: Service = reader.require(key)?;
        let spec = &service.spec;
        let service_port = find_service_port(key, spec, port, "TCP").or_else(|error| {
            // Fall back to a TCP port of the Service whose `targetPort` matches.
            let entry = spec.tcp_ports().find(|entry| entry.target_port == *port);
            entry.map(|entry| (entry, entry.port)).ok_or(error)
        })?;
        let target_port = service_port.0.target_port.number();
        let (upstream, _) = self.build_upstream(reader, key, spec, service_port, target_port)?;
        Ok(upstream)
    }

    /// Builds the `Upstream` for one port of a Service, which tells the proxy where to forward
    /// requests. Also returns the port's name.
    fn build_upstream(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
        spec: &ServiceSpec,
        (service_port, number): (&ServicePort, u16),
        target: Option<u16>,
    ) -> ConfigResult<(Upstream, String)> {
        let is_external = spec.is_external_name();
        let port_name = service_port.name.clone();
        let endpoints = if is_external {
            let address = Address::Name(
                spec.external_name.as_str().into(),
                service_port.target_port.number().unwrap_or(number),
            );
            Endpoints::single(address)
        } else {
            let has_manual_endpoints =
                !spec.has_selector() || self.isolation.has_manual_endpoints(key);
            let fence = has_manual_endpoints
                .then(|| self.isolation.cross_namespace_check_for_service(reader, key));
            self.get_or_create_list(key, &port_name, fence, target.filter(|_| has_manual_endpoints))
        };
        let http2 =
            matches!(service_port.app_protocol.as_deref(), Some("kubernetes.io/h2c" | "grpc"));
        let upstream = Upstream { http2, ..upstream_for_service(key, number, endpoints) };
        if is_external {
            self.isolation
                .add_address_check(reader, &upstream, Some(key), Purpose::Forwarding)
                .within(key)?;
        }
        Ok((upstream, port_name))
    }

    /// Copies addresses from the EndpointSlices into the lists of endpoints that the routes use. It
    /// updates the lists of the `changed` Services, and the lists that were just created and are
    /// still empty.
    pub(crate) fn update(&mut self, objects: &WatchedObjects, changed: &BTreeSet<ObjectKey>) {
        let lists = self.lists.get_mut();
        let unfilled = self.unfilled.take();
        if !unfilled.is_empty() {
            lists.retain(|_, list| list.strong_count() > 0);
        }
        for service in changed.union(&unfilled) {
            let ports = lists.range((service.clone(), String::new(), None, None)..);
            for ((_, port, fence, target), list) in
                ports.take_while(|((owner, ..), _)| owner == service)
            {
                if let Some(list) = list.upgrade() {
                    let mut slices = objects.endpoint_slices_of(service);
                    // Hand-written EndpointSlices could point to pods of another namespace. So skip
                    // them if this list of endpoints has no check of its addresses (`fence`). The
                    // next routing table will use a new list that has the check and includes these
                    // slices.
                    slices.retain(|slice| fence.is_some() || is_controller_managed_slice(slice));
                    fill_endpoint_list(&list, &slices, port, *target);
                }
            }
        }
    }

    /// Returns the list of endpoints for a port. If no route uses that list yet, it is created
    /// empty.
    fn get_or_create_list(
        &self,
        service: &ObjectKey,
        port: &str,
        fence: Option<Fence>,
        target: Option<u16>,
    ) -> Arc<Endpoints> {
        let mut lists = self.lists.borrow_mut();
        let weak_list = lists
            .entry((service.clone(), port.to_owned(), fence.as_ref().map(Fence::id), target))
            .or_default();
        weak_list.upgrade().unwrap_or_else(|| {
            let list = Arc::<Endpoints>::default();
            if let Some(fence) = fence {
                list.restrict(fence);
            }
            *weak_list = Arc::downgrade(&list);
            self.unfilled.borrow_mut().insert(service.clone());
            list
        })
    }
}

pub(crate) fn upstream_for_service(
    service: &ObjectKey,
    port: u16,
    endpoints: Arc<Endpoints>,
) -> Upstream {
    let name = format!("{}/{}:{port}", service.namespace, service.name);
    Upstream { name, endpoints, ..Upstream::default() }
}

/// Finds a port of a Service by number or by name. Returns the entry in `spec.ports` and the port's
/// number. An ExternalName Service accepts every number, so the entry may be empty.
pub(crate) fn find_service_port<'a>(
    key: &ObjectKey,
    spec: &'a ServiceSpec,
    port: &PortRef,
    protocol: &str,
) -> ConfigResult<(&'a ServicePort, u16)> {
    let is_wanted = |entry: &ServicePort| match port {
        PortRef::Unset => false,
        PortRef::Number(number) => entry.port == *number,
        PortRef::Name(name) => entry.name == *name,
    };
    let listed = spec.ports.iter().find(|entry| is_wanted(entry) && entry.protocol() == protocol);
    match (listed, port.number()) {
        (Some(entry), _) => Ok((entry, entry.port)),
        (None, Some(number)) if spec.is_external_name() => Ok((&UNLISTED_PORT, number)),
        (None, _) => Err(invalid!("{key} has no {protocol} port {port}")),
    }
}

/// Fills `list` with the ready endpoints of a port. If no endpoint is ready, it uses the endpoints
/// that are terminating but still serving.
///
/// `target` is a fallback port number. If no EndpointSlice has a port called `port_name`, the
/// endpoints get the port `target`. But if `port_name` is empty, they get the first port of their
/// slice. Without `target`, there is no fallback.
pub(crate) fn fill_endpoint_list(
    list: &Endpoints,
    slices: &[EndpointSlice],
    port_name: &str,
    target: Option<u16>,
) {
    let named_port =
        |slice: &EndpointSlice| slice.ports.iter().find(|port| port.name == port_name)?.number();
    let target = target.filter(|_| slices.iter().all(|slice| named_port(slice).is_none()));
    let mut ready = HashMap::new();
    let mut serving = HashMap::new();
    let mut unready = HashMap::new();
    for slice in slices {
        let first_port = || slice.ports.first()?.number().filter(|_| port_name.is_empty());
        let fallback_port = target.map(|target| first_port().unwrap_or(target));
        let Some(port) = named_port(slice).or(fallback_port) else { continue };
        for endpoint in &slice.endpoints {
            let Some(ip) = endpoint.ip() else { continue };
            let address = SocketAddr::new(ip, port);
            let pod = endpoint.target_ref.name.as_str();
            if endpoint.is_ready() {
                ready.insert(address, pod);
            } else if endpoint.is_serving() {
                serving.insert(address, pod);
            } else {
                unready.insert(address, pod);
            }
        }
    }
    let sort_by_pod = |pods_by_address: HashMap<SocketAddr, &str>| {
        let mut sorted =
            Vec::from_iter(pods_by_address.into_iter().map(|(ip, pod)| (pod.to_owned(), ip)));
        sorted.sort();
        Vec::from_iter(
            sorted.into_iter().map(|(pod, ip)| Endpoint { address: Address::Ip(ip), pod }),
        )
    };
    match (ready.is_empty(), serving.is_empty()) {
        (false, _) => list.set(sort_by_pod(ready)),
        (true, false) => list.set_terminating(sort_by_pod(serving)),
        (true, true) => list.set_unready(sort_by_pod(unready)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::decode;

    #[test]
    fn an_ingress_takes_hand_made_endpoints_without_the_ports_name() {
        let endpoints = json!([{"addresses": ["192.0.2.1"]}]);
        let slice = json!({"ports": [{"name": "ui", "port": 8096}], "endpoints": endpoints});
        let slices: [EndpointSlice; 1] = [decode(&slice)];
        for (name, target, expected) in [
            ("ui", Some(81), "192.0.2.1:8096"),
            ("", Some(81), "192.0.2.1:8096"),
            ("web", Some(81), "192.0.2.1:81"),
            ("web", None, ""),
        ] {
            let list = Endpoints::default();
            fill_endpoint_list(&list, &slices, name, target);
            let found =
                String::from_iter(list.get().iter().map(|endpoint| endpoint.address.to_string()));
            assert_eq!(found, expected, "{name} {target:?}");
        }
    }
}
