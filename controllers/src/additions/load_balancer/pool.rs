//! Assigns addresses of the pools to load balancers, and reads MetalLB's annotations.
//!
//! Holders come first, then Services that name an address, then the rest. A holder follows an
//! annotation to another address only if it gets that one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use skiff_api::load_balancer::{accepts, assigned, frontends, is_local, requested};

use super::nodes::holds;
use super::plan::{Assignment, families};
use super::settings::{Pool, Settings};
use crate::framework::meta::{self, Key};

const CONFIG_MAP: &str = "the ConfigMap kube-system/skiff-load-balancer";

/// The reason why a Service gets no address from the pools.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("loadBalancerIPs: \"{0:.100}\" is no IP address")]
    NoAddress(String),
    #[error("both {0} and {1} are asked for: name one per family")]
    TwoOfFamily(IpAddr, IpAddr),
    #[error("unknown pool: add addresses.{0:.100} to {CONFIG_MAP}")]
    UnknownPool(String),
    #[error("loadBalancerIP {0} is {1}: choose another or none")]
    Unavailable(IpAddr, String),
    #[error("the pool has no free {0} address: add some to {CONFIG_MAP}")]
    Exhausted(&'static str),
}

/// `foreign` are the addresses of nodes and of other programs' Services.
pub(super) fn from_pool(
    services: &[&Service],
    settings: &Settings,
    foreign: BTreeSet<IpAddr>,
) -> Vec<Assignment> {
    // A holder that stays may block the move of another, which then stays too.
    let mut staying = HashMap::new();
    loop {
        let mut all = assign(services, settings, foreign.clone(), &staying);
        let before = staying.len();
        for (index, (service, one)) in services.iter().zip(&mut all).enumerate() {
            if let Some(why) = staying.get(&index) {
                one.obstacle.get_or_insert_with(|| why.clone());
            } else if assigned(service).iter().any(|ip| !one.has(ip.is_ipv4())) {
                staying.extend(one.obstacle.clone().map(|why| (index, why)));
            }
        }
        if staying.len() == before {
            return all;
        }
    }
}

/// `staying` has the holders that cannot move, by index, with the reasons.
fn assign(
    services: &[&Service],
    settings: &Settings,
    foreign: BTreeSet<IpAddr>,
    staying: &HashMap<usize, String>,
) -> Vec<Assignment> {
    let mut all = vec![Assignment { from_pool: true, ..Assignment::default() }; services.len()];
    let mut users = Users { foreign, services: BTreeMap::new() };
    let mut holders = Vec::from_iter(services.iter().zip(&mut all).enumerate());
    // On a shared address, the Service whose ports have changed is the one that yields.
    holders.sort_by_cached_key(|(_, (one, _))| !assigned(one).iter().all(|ip| holds(one, *ip)));
    for (index, (service, one)) in holders {
        // An invalid annotation takes no working address away.
        let request = Request::of(service, settings).ok().filter(|_| !staying.contains_key(&index));
        for ip in assigned(service) {
            let is_valid = settings.contains(ip)
                && accepts(service, ip)
                && request.as_ref().is_none_or(|request| request.permits(ip));
            if is_valid && !one.has(ip.is_ipv4()) && users.take(service, ip).is_ok() {
                one.addresses.push(ip);
            }
        }
    }
    for step in [Users::assign_named, Users::assign_free] {
        for (service, one) in
            services.iter().zip(&mut all).filter(|(_, one)| one.obstacle.is_none())
        {
            let outcome =
                Request::of(service, settings).and_then(|request| step(&mut users, &request, one));
            one.obstacle = outcome.err().map(|obstacle| obstacle.to_string());
        }
    }
    all
}

/// The key of the Services with which this one may share an address.
pub(super) fn sharing_key(service: &Service) -> Option<&str> {
    annotation(service, "allow-shared-ip")
}

/// One of MetalLB's annotations, unless it is empty.
pub(super) fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let read = |prefix: &str| meta::annotation(&service.metadata, &format!("{prefix}/{name}"));
    read("metallb.io").or_else(|| read("metallb.universe.tf")).filter(|value| !value.is_empty())
}

/// The addresses that a Service asks for.
struct Request<'a> {
    service: &'a Service,
    /// At most one for each family.
    addresses: Vec<IpAddr>,
    /// The pool that the Service names.
    named: Option<&'a Pool>,
    default: &'a Pool,
}

impl<'a> Request<'a> {
    fn of(service: &'a Service, settings: &'a Settings) -> Result<Self, Obstacle> {
        let mut addresses = Vec::from_iter(requested(service));
        for text in annotation(service, "loadBalancerIPs").iter().flat_map(|all| all.split(',')) {
            let invalid = |_| Obstacle::NoAddress(text.to_owned());
            let ip: IpAddr = text.trim().parse().map_err(invalid)?;
            if let Some(other) =
                addresses.iter().find(|own| **own != ip && own.is_ipv4() == ip.is_ipv4())
            {
                return Err(Obstacle::TwoOfFamily(*other, ip));
            }
            addresses.push(ip);
        }
        // A cluster's only pool has every name.
        let name = annotation(service, "address-pool").filter(|_| !settings.named.is_empty());
        let named = name.map(|name| {
            let unknown = || Obstacle::UnknownPool(name.to_owned());
            settings.named.get(name).ok_or_else(unknown)
        });
        let named = named.transpose()?;
        for &ip in &addresses {
            if !accepts(service, ip) {
                return Err(refusal(ip, "of none of the Service's ipFamilies"));
            }
            if !named.map_or(settings.contains(ip), |pool| pool.contains(ip)) {
                return Err(refusal(ip, "not in the pool"));
            }
        }
        Ok(Self { service, addresses, named, default: &settings.pool })
    }

    fn permits(&self, ip: IpAddr) -> bool {
        self.named.is_none_or(|pool| pool.contains(ip))
            && self.addresses.iter().all(|own| *own == ip || own.is_ipv4() != ip.is_ipv4())
    }
}

fn refusal(ip: IpAddr, why: &str) -> Obstacle {
    Obstacle::Unavailable(ip, why.to_owned())
}

/// The users of each address.
struct Users<'a> {
    foreign: BTreeSet<IpAddr>,
    services: BTreeMap<IpAddr, Vec<&'a Service>>,
}

impl<'a> Users<'a> {
    fn assign_named(
        &mut self,
        request: &Request<'a>,
        one: &mut Assignment,
    ) -> Result<(), Obstacle> {
        for &ip in &request.addresses {
            if !one.has(ip.is_ipv4()) {
                self.take(request.service, ip)?;
                one.addresses.push(ip);
            }
        }
        Ok(())
    }

    fn assign_free(&mut self, request: &Request<'a>, one: &mut Assignment) -> Result<(), Obstacle> {
        let service = request.service;
        let pool = request.named.unwrap_or(request.default);
        let mut outcome = Ok(());
        for ipv4 in Vec::from_iter(families(service).filter(|ipv4| !one.has(*ipv4))) {
            let shared = sharing_key(service).into_iter().flat_map(|_| self.services.keys());
            let shared = shared.copied().filter(|ip| ip.is_ipv4() == ipv4 && pool.contains(*ip));
            let is_free =
                |ip: &IpAddr| !self.foreign.contains(ip) && !self.services.contains_key(ip);
            let candidates = Vec::from_iter(shared.chain(pool.addresses(ipv4).find(is_free)));
            match candidates.into_iter().find(|ip| self.take(service, *ip).is_ok()) {
                Some(ip) => one.addresses.push(ip),
                None => outcome = Err(Obstacle::Exhausted(if ipv4 { "IPv4" } else { "IPv6" })),
            }
        }
        outcome
    }

    fn take(&mut self, service: &'a Service, ip: IpAddr) -> Result<(), Obstacle> {
        if self.foreign.contains(&ip) {
            return Err(refusal(ip, "in use by a node or another load balancer"));
        }
        let users = self.services.entry(ip).or_default();
        for user in users.iter() {
            if let Some(why) = conflict(service, user, ip) {
                return Err(refusal(
                    ip,
                    &format!("in use by service {}, {why}", Key::of(&user.metadata)),
                ));
            }
        }
        users.push(service);
        Ok(())
    }
}

/// The reason why two Services cannot share an address.
fn conflict(new: &Service, old: &Service, ip: IpAddr) -> Option<&'static str> {
    // One node announces the address, so with `Local` it needs the pods of both.
    let pods = |one: &Service| {
        let selector = one.spec.as_ref()?.selector.clone().filter(|_| is_local(one))?;
        Some((one.metadata.namespace.clone(), selector))
    };
    if sharing_key(new).is_none() || sharing_key(new) != sharing_key(old) {
        return Some("and sharing needs the same metallb.io/allow-shared-ip on both");
    }
    if (is_local(new) || is_local(old)) && (pods(new).is_none() || pods(new) != pods(old)) {
        return Some("and externalTrafficPolicy: Local shares only with Local for the same pods");
    }
    let taken = frontends(old, ip);
    frontends(new, ip).iter().any(|one| taken.contains(one)).then_some("with the same port")
}
