//! Assigns addresses from the configured pools to Services of type LoadBalancer. This file also
//! reads MetalLB's annotations.
//!
//! Services that already have an address are handled first. Next come the Services that request a
//! specific address, and then all others. An annotation may request another address for a Service.
//! The Service then gives up its current address only if it gets the new address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use skiff_api::load_balancer::{accepts, assigned, frontends, is_local, requested};

use super::nodes::status_has_address_and_ports;
use super::plan::{AddressAssignment, is_ipv4_for_each_ip_family};
use super::settings::{AddressPool, LoadBalancerSettings};
use crate::framework::meta::{self, Key};

const CONFIG_MAP: &str = "the ConfigMap kube-system/skiff-load-balancer";

/// The reason why a Service gets no address from the pools.
#[derive(Debug, thiserror::Error)]
enum PoolAssignmentError {
    #[error("loadBalancerIPs: \"{0:.100}\" is not an IP address")]
    InvalidAddress(String),
    #[error("the Service requests both {0} and {1}: specify only one per family")]
    TwoAddressesOfOneFamily(IpAddr, IpAddr),
    #[error("unknown address pool: add addresses.{0:.100} to {CONFIG_MAP}")]
    UnknownPool(String),
    #[error("loadBalancerIP {0} is {1}: choose another address, or request none")]
    Unavailable(IpAddr, String),
    #[error("the pool has no free {0} address: add more addresses to {CONFIG_MAP}")]
    Exhausted(&'static str),
}

/// Returns one assignment of pool addresses for each of `services`, in the same order. `foreign`
/// contains the addresses that nodes and the Services of other controllers use.
pub(super) fn plan_pool_addresses(
    services: &[&Service],
    settings: &LoadBalancerSettings,
    foreign: BTreeSet<IpAddr>,
) -> Vec<AddressAssignment> {
    // A Service may request a different address than it has now. If it cannot get the new address,
    // it keeps the old one, and is added to `blocked_moves`. This can block a second Service that
    // requested that old address. So assign all addresses again until no more Services become
    // blocked.
    let mut blocked_moves = HashMap::new();
    loop {
        let mut assignments =
            assign_pool_addresses_once(services, settings, foreign.clone(), &blocked_moves);
        let blocked_before = blocked_moves.len();
        for (index, (service, assignment)) in services.iter().zip(&mut assignments).enumerate() {
            if let Some(why) = blocked_moves.get(&index) {
                assignment.obstacle.get_or_insert_with(|| why.clone());
            } else if assigned(service)
                .iter()
                .any(|ip| !assignment.has_address_of_family(ip.is_ipv4()))
            {
                blocked_moves.extend(assignment.obstacle.clone().map(|why| (index, why)));
            }
        }
        if blocked_moves.len() == blocked_before {
            return assignments;
        }
    }
}

/// Makes one attempt to assign pool addresses to all `services`. `blocked_moves` contains the
/// Services that must keep their current address. It maps each Service's index to the reason.
fn assign_pool_addresses_once(
    services: &[&Service],
    settings: &LoadBalancerSettings,
    foreign: BTreeSet<IpAddr>,
    blocked_moves: &HashMap<usize, String>,
) -> Vec<AddressAssignment> {
    let mut assignments =
        vec![AddressAssignment { from_pool: true, ..AddressAssignment::default() }; services.len()];
    let mut users = AddressesInUse { foreign, services: BTreeMap::new() };
    let mut holders = Vec::from_iter(services.iter().zip(&mut assignments).enumerate());
    // Several Services can share one IP if their ports differ. If a Service changes its ports and
    // causes a conflict, that Service must give up the IP. The first Service in this list wins a
    // conflict, so sort the Services with changed ports to the end.
    holders.sort_by_cached_key(|(_, (service, _))| {
        !assigned(service).iter().all(|ip| status_has_address_and_ports(service, *ip))
    });
    for (index, (service, assignment)) in holders {
        // A Service can ask for a specific IP or address pool. Ignore such a request if it is
        // invalid, so that the Service keeps its working address.
        let request = AddressRequest::from_service(service, settings)
            .ok()
            .filter(|_| !blocked_moves.contains_key(&index));
        for ip in assigned(service) {
            let is_valid = settings.any_pool_contains(ip)
                && accepts(service, ip)
                && request.as_ref().is_none_or(|request| request.permits_address(ip));
            if is_valid
                && !assignment.has_address_of_family(ip.is_ipv4())
                && users.reserve_ip_for_service(service, ip).is_ok()
            {
                assignment.addresses.push(ip);
            }
        }
    }
    for step in
        [AddressesInUse::assign_requested_addresses, AddressesInUse::assign_available_addresses]
    {
        for (service, assignment) in services
            .iter()
            .zip(&mut assignments)
            .filter(|(_, assignment)| assignment.obstacle.is_none())
        {
            let outcome = AddressRequest::from_service(service, settings)
                .and_then(|request| step(&mut users, &request, assignment));
            assignment.obstacle = outcome.err().map(|obstacle| obstacle.to_string());
        }
    }
    assignments
}

/// Returns the value of MetalLB's annotation `allow-shared-ip`. Only Services with the same value
/// may share an address.
pub(super) fn ip_sharing_key(service: &Service) -> Option<&str> {
    metallb_annotation(service, "allow-shared-ip")
}

/// Returns the value of MetalLB's annotation `name`, or `None` if it is missing or empty. Both of
/// MetalLB's prefixes are accepted.
pub(super) fn metallb_annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let read = |prefix: &str| meta::annotation(&service.metadata, &format!("{prefix}/{name}"));
    read("metallb.io").or_else(|| read("metallb.universe.tf")).filter(|value| !value.is_empty())
}

/// The addresses and the pool that a Service requests.
struct AddressRequest<'a> {
    service: &'a Service,
    /// The specific addresses that the Service requests, at most one for each IP family.
    addresses: Vec<IpAddr>,
    /// The pool that the Service selects with the annotation `address-pool`, if any.
    named_pool: Option<&'a AddressPool>,
    default_pool: &'a AddressPool,
}

impl<'a> AddressRequest<'a> {
    fn from_service(
        service: &'a Service,
        settings: &'a LoadBalancerSettings,
    ) -> Result<Self, PoolAssignmentError> {
        let mut addresses = Vec::from_iter(requested(service));
        for text in
            metallb_annotation(service, "loadBalancerIPs").iter().flat_map(|list| list.split(','))
        {
            let invalid = |_| PoolAssignmentError::InvalidAddress(text.to_owned());
            let ip: IpAddr = text.trim().parse().map_err(invalid)?;
            if let Some(other) = addresses
                .iter()
                .find(|requested| **requested != ip && requested.is_ipv4() == ip.is_ipv4())
            {
                return Err(PoolAssignmentError::TwoAddressesOfOneFamily(*other, ip));
            }
            addresses.push(ip);
        }
        // If the cluster has only the default pool, any pool name selects it, so the annotation is
        // ignored.
        let name = metallb_annotation(service, "address-pool")
            .filter(|_| !settings.named_pools.is_empty());
        let named = name.map(|name| {
            let unknown = || PoolAssignmentError::UnknownPool(name.to_owned());
            settings.named_pools.get(name).ok_or_else(unknown)
        });
        let named = named.transpose()?;
        for &ip in &addresses {
            if !accepts(service, ip) {
                return Err(address_unavailable(ip, "not in any of the Service's ipFamilies"));
            }
            if !named.map_or(settings.any_pool_contains(ip), |pool| pool.contains(ip)) {
                return Err(address_unavailable(ip, "not in the pool"));
            }
        }
        Ok(Self { service, addresses, named_pool: named, default_pool: &settings.pool })
    }

    fn permits_address(&self, ip: IpAddr) -> bool {
        self.named_pool.is_none_or(|pool| pool.contains(ip))
            && self
                .addresses
                .iter()
                .all(|requested| *requested == ip || requested.is_ipv4() != ip.is_ipv4())
    }
}

fn address_unavailable(ip: IpAddr, why: &str) -> PoolAssignmentError {
    PoolAssignmentError::Unavailable(ip, why.to_owned())
}

/// Tracks which addresses are in use, and by which Services.
struct AddressesInUse<'a> {
    foreign: BTreeSet<IpAddr>,
    services: BTreeMap<IpAddr, Vec<&'a Service>>,
}

impl<'a> AddressesInUse<'a> {
    fn assign_requested_addresses(
        &mut self,
        request: &AddressRequest<'a>,
        assignment: &mut AddressAssignment,
    ) -> Result<(), PoolAssignmentError> {
        for &ip in &request.addresses {
            if !assignment.has_address_of_family(ip.is_ipv4()) {
                self.reserve_ip_for_service(request.service, ip)?;
                assignment.addresses.push(ip);
            }
        }
        Ok(())
    }

    fn assign_available_addresses(
        &mut self,
        request: &AddressRequest<'a>,
        assignment: &mut AddressAssignment,
    ) -> Result<(), PoolAssignmentError> {
        let service = request.service;
        let pool = request.named_pool.unwrap_or(request.default_pool);
        let mut outcome = Ok(());
        for ipv4 in Vec::from_iter(
            is_ipv4_for_each_ip_family(service)
                .filter(|ipv4| !assignment.has_address_of_family(*ipv4)),
        ) {
            let shared = ip_sharing_key(service).into_iter().flat_map(|_| self.services.keys());
            let shared = shared.copied().filter(|ip| ip.is_ipv4() == ipv4 && pool.contains(*ip));
            let is_free =
                |ip: &IpAddr| !self.foreign.contains(ip) && !self.services.contains_key(ip);
            let candidates =
                Vec::from_iter(shared.chain(pool.addresses_of_family(ipv4).find(is_free)));
            match candidates
                .into_iter()
                .find(|ip| self.reserve_ip_for_service(service, *ip).is_ok())
            {
                Some(ip) => assignment.addresses.push(ip),
                None => {
                    outcome =
                        Err(PoolAssignmentError::Exhausted(if ipv4 { "IPv4" } else { "IPv6" }))
                }
            }
        }
        outcome
    }

    fn reserve_ip_for_service(
        &mut self,
        service: &'a Service,
        ip: IpAddr,
    ) -> Result<(), PoolAssignmentError> {
        if self.foreign.contains(&ip) {
            return Err(address_unavailable(ip, "in use by a node or another load balancer"));
        }
        let users = self.services.entry(ip).or_default();
        for user in users.iter() {
            if let Some(why) = why_services_cannot_share_ip(service, user, ip) {
                return Err(address_unavailable(
                    ip,
                    &format!("in use by service {}, {why}", Key::of(&user.metadata)),
                ));
            }
        }
        users.push(service);
        Ok(())
    }
}

/// Returns the reason why two Services cannot share the address `ip`, or `None` if they can. The
/// reason is not a full sentence, because the caller appends it to "in use by service NAME, ".
fn why_services_cannot_share_ip(new: &Service, old: &Service, ip: IpAddr) -> Option<&'static str> {
    // The Services `new` and `old` want to share an IP, but only one node receives the traffic for
    // that IP. With `externalTrafficPolicy: Local`, that node must run pods of `new` and of `old`.
    // So the two Services must select the same pods.
    let local_pod_selector = |service: &Service| {
        let selector = service.spec.as_ref()?.selector.clone().filter(|_| is_local(service))?;
        Some((service.metadata.namespace.clone(), selector))
    };
    if ip_sharing_key(new).is_none() || ip_sharing_key(new) != ip_sharing_key(old) {
        return Some("and sharing requires the same annotation metallb.io/allow-shared-ip on both");
    }
    if (is_local(new) || is_local(old))
        && (local_pod_selector(new).is_none() || local_pod_selector(new) != local_pod_selector(old))
    {
        return Some(
            "and a Service with externalTrafficPolicy: Local can share only with another Local \
             Service that selects the same pods",
        );
    }
    let taken = frontends(old, ip);
    frontends(new, ip)
        .iter()
        .any(|frontend| taken.contains(frontend))
        .then_some("with the same port")
}
