//! Resolves names of the cluster as CoreDNS does, which answers more than the Kubernetes
//! DNS specification 1.1.0 requires.
//!
//! ```text
//! web.shop.svc.cluster.local              A    cluster IP, or every ready endpoint
//! web.shop.svc.cluster.local              SRV  all ports
//! _http._tcp.web.shop.svc.cluster.local   SRV  the port, and the name above
//! web-0.web.shop.svc.cluster.local        A    one endpoint
//! 10-244-1-5.shop.pod.cluster.local       A    that address
//! 7.0.96.10.in-addr.arpa                  PTR  web.shop.svc.cluster.local
//! dns-version.cluster.local               TXT  1.1.0
//! ```
//!
//! IPv6 addresses have AAAA records, and PTR records below `ip6.arpa`.
//!
//! A name that exists without records of the requested type gets an empty response
//! (`NoData`), an unknown name gets NXDOMAIN: resolvers stop searching after the first,
//! and continue after the second. Names in the cluster's domain and addresses of the
//! cluster are never forwarded.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use skiff_ip::Cidrs;

use crate::view::{Endpoint, Entry, ObjectName, Protocol, Service, View};

/// TTL of responses in seconds. Short, because endpoints change often and a query only
/// costs a packet over the loopback.
const TTL: u32 = 5;

/// Maximum number of aliases to follow within the cluster.
const MAX_ALIASES: usize = 8;

/// The zone for which this server has authority.
#[derive(Debug, Clone)]
pub struct Zone {
    /// The cluster's domain in lower case, without leading or trailing dot.
    domain: String,
    /// The address of cluster DNS.
    pub cluster_dns: IpAddr,
    pub(super) cluster_cidr: Cidrs,
    service_cidr: Cidrs,
}

impl Zone {
    /// The zone of a cluster.
    pub fn new(
        domain: &str,
        cluster_dns: IpAddr,
        cluster_cidr: Cidrs,
        service_cidr: Cidrs,
    ) -> Self {
        let domain = domain.trim_matches('.').to_ascii_lowercase();
        Self { domain, cluster_dns, cluster_cidr, service_cidr }
    }

    /// The SOA record for negative responses.
    pub fn authority(&self) -> Record {
        let name = |labels: &str| self.name(labels);
        let soa = SOA::new(name("ns.dns"), name("hostmaster"), 1, 7200, 1800, 86400, TTL);
        Record::from_rdata(name(""), TTL, RData::SOA(soa))
    }

    /// Whether the answer for a name depends on Services. An endpoint may have any address.
    pub(super) fn needs_services(&self, name: &Name) -> bool {
        parse_reversed(&lower_case(name)).is_some()
            || self.name("svc").zone_of(name)
            || self.name("pod") == name.base_name()
    }

    /// The name for these labels in the domain. Validation rules out invalid labels;
    /// for one the domain itself is returned.
    fn name(&self, labels: &str) -> Name {
        let separator = if labels.is_empty() { "" } else { "." };
        let text = format!("{labels}{separator}{}.", self.domain);
        Name::from_ascii(text).unwrap_or_default()
    }

    /// The name of a Service, or of one of its hosts.
    fn service_name(&self, host: Option<&str>, service: &ObjectName) -> Name {
        let host = host.map(|host| format!("{host}.")).unwrap_or_default();
        self.name(&format!("{host}{}.{}.svc", service.name, service.namespace))
    }
}

/// Result of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Records of the requested type.
    Records {
        /// The requested records.
        answers: Vec<Record>,
        /// Records that the client will need next.
        additionals: Vec<Record>,
    },
    /// The name is an alias for an external name, which must be resolved.
    Alias {
        /// The aliases so far.
        records: Vec<Record>,
        /// The external name.
        target: Name,
    },
    /// The name exists without records of this type.
    NoData,
    /// The name does not exist.
    NoName,
    /// The name does not belong to the cluster.
    Elsewhere,
}

/// Resolves a query with the view.
pub fn answer(name: &Name, kind: RecordType, zone: &Zone, view: &View) -> Answer {
    let text = lower_case(name);
    if let Some(ip) = parse_reversed(&text) {
        return answer_reverse(name, ip, kind, zone, view);
    }
    let labels = match text.strip_suffix(&zone.domain) {
        Some("") => return answer_apex(name, kind, zone),
        Some(below) if below.ends_with('.') => below.trim_end_matches('.'),
        _ => return Answer::Elsewhere,
    };
    let labels: Vec<&str> = labels.split('.').collect();
    match labels.as_slice() {
        ["dns-version"] => one(name, kind, RData::TXT(TXT::new(vec!["1.1.0".to_owned()]))),
        ["ns", "dns"] => one(name, kind, address_data(zone.cluster_dns)),
        ["svc" | "pod" | "dns"] => Answer::NoData,
        [namespace, "svc" | "pod"] if view.has_namespace(namespace) => Answer::NoData,
        [address, _, "pod"] => match parse_dashed(address) {
            Some(IpAddr::V4(ip)) => one(name, kind, RData::A(A(ip))),
            Some(IpAddr::V6(ip)) => one(name, kind, RData::AAAA(AAAA(ip))),
            None => Answer::NoName,
        },
        [below @ .., service, namespace, "svc"] => {
            let service = ObjectName::new(namespace, service);
            answer_service(name, below, &service, kind, zone, view)
        }
        _ => Answer::NoName,
    }
}

fn answer_apex(name: &Name, kind: RecordType, zone: &Zone) -> Answer {
    match kind {
        RecordType::SOA => one(name, kind, zone.authority().data),
        RecordType::NS => one(name, kind, RData::NS(NS(zone.name("ns.dns")))),
        _ => Answer::NoData,
    }
}

fn answer_service(
    name: &Name,
    below: &[&str],
    at: &ObjectName,
    kind: RecordType,
    zone: &Zone,
    view: &View,
) -> Answer {
    let Some(entry) = view.entry(at) else { return Answer::NoName };
    let Some(service) = &entry.service else { return Answer::NoName };
    if let Some(target) = &service.external_name {
        return match below {
            [] if target.parse::<IpAddr>().is_err() => answer_alias(name, target, kind, zone, view),
            _ => Answer::NoName,
        };
    }
    let targets = match below {
        [] => targets_of(entry, service),
        [host] => endpoint_targets(entry, service)
            .filter(|target| target.host.as_deref() == Some(host))
            .collect(),
        [port, protocol] => {
            // The underscores are optional, and one alone matches everything.
            let fits = |label: &str, name: &str| {
                label == "_" || label.strip_prefix('_').unwrap_or(label) == name
            };
            let mut targets = targets_of(entry, service);
            targets.retain_mut(|target| {
                target.ports.retain(|own| fits(port, own.0) && fits(protocol, own.1.as_str()));
                !target.ports.is_empty()
            });
            targets
        }
        _ => Vec::new(),
    };
    match kind {
        _ if targets.is_empty() => Answer::NoName,
        RecordType::SRV => ports_answer(name, at, &targets, zone),
        _ => addresses_answer(name, kind, targets.iter().map(|target| target.ip).collect()),
    }
}

/// Resolves an ExternalName service. Follows the alias while its target is in the
/// cluster.
fn answer_alias(name: &Name, target: &str, kind: RecordType, zone: &Zone, view: &View) -> Answer {
    let absolute = |text: &str| Name::from_ascii(format!("{}.", text.trim_end_matches('.')));
    let Ok(mut target) = absolute(target) else { return Answer::NoData };
    let mut records = vec![record(name, RData::CNAME(CNAME(target.clone())))];
    if kind == RecordType::CNAME {
        return Answer::Records { answers: records, additionals: Vec::new() };
    }
    if !kind.is_ip_addr() {
        return Answer::NoData;
    }
    for _ in 0..MAX_ALIASES {
        let text = lower_case(&target);
        let labels = text.strip_suffix(&format!(".{}", zone.domain)).unwrap_or_default();
        let next = match labels.split('.').collect::<Vec<_>>().as_slice() {
            [service, namespace, "svc"] => view
                .entry(&ObjectName::new(namespace, service))
                .and_then(|entry| entry.service.as_ref()?.external_name.clone()),
            _ => None,
        };
        let Some(next) = next else {
            return match answer(&target, kind, zone, view) {
                Answer::Elsewhere => Answer::Alias { records, target },
                Answer::Records { answers, additionals } => {
                    records.extend(answers);
                    Answer::Records { answers: records, additionals }
                }
                // The alias exists, whatever its target is.
                _ => Answer::NoData,
            };
        };
        let Ok(next) = absolute(&next) else { break };
        records.push(record(&target, RData::CNAME(CNAME(next.clone()))));
        target = next;
    }
    // The aliases form a loop.
    Answer::NoData
}

/// An SRV record for each host and port, and the addresses of the hosts.
fn ports_answer(name: &Name, at: &ObjectName, targets: &[Target<'_>], zone: &Zone) -> Answer {
    let count: usize = targets.iter().map(|target| target.ports.len().max(1)).sum();
    let weight = u16::try_from(100 / count).unwrap_or(0).max(1);
    let mut answers = Vec::new();
    let mut additionals = Vec::new();
    // A pod with a host name has an endpoint for each family, and may be in several slices.
    let mut seen_ports = HashSet::new();
    let mut seen_ips = HashSet::new();
    for Target { host, ip, ports } in targets {
        let full = zone.service_name(host.as_deref(), at);
        for (_, _, port) in ports {
            if seen_ports.insert((host, port)) {
                answers.push(record(name, RData::SRV(SRV::new(0, weight, *port, full.clone()))));
            }
            if seen_ips.insert((host, ip)) {
                additionals.push(record(&full, address_data(*ip)));
            }
        }
    }
    if answers.is_empty() { Answer::NoData } else { Answer::Records { answers, additionals } }
}

/// PTR records: the Service at a cluster IP, or the names of an endpoint.
fn answer_reverse(name: &Name, ip: IpAddr, kind: RecordType, zone: &Zone, view: &View) -> Answer {
    let of_endpoints = |at| {
        let entry = view.entry(at)?;
        let here =
            endpoint_targets(entry, entry.service.as_ref()?).filter(|target| target.ip == ip);
        Some(here.map(|target| zone.service_name(target.host.as_deref(), at)))
    };
    let names: BTreeSet<_> = match view.at_cluster_ip(ip) {
        Some(service) => [zone.service_name(None, service)].into(),
        None => view.at_endpoint_ip(ip).filter_map(of_endpoints).flatten().collect(),
    };
    if names.is_empty() {
        let ours =
            zone.cluster_cidr.iter().chain(zone.service_cidr.iter()).any(|net| net.contains(&ip));
        return if ours { Answer::NoName } else { Answer::Elsewhere };
    }
    if kind != RecordType::PTR {
        return Answer::NoData;
    }
    let answers = names.into_iter().map(|target| record(name, RData::PTR(PTR(target)))).collect();
    Answer::Records { answers, additionals: Vec::new() }
}

/// An address behind a name.
struct Target<'a> {
    /// The name of an endpoint within its Service; `None` for a cluster IP.
    host: Option<String>,
    ip: IpAddr,
    ports: Vec<(&'a str, Protocol, u16)>,
}

/// The targets of a Service's own name.
fn targets_of<'a>(entry: &'a Entry, service: &'a Service) -> Vec<Target<'a>> {
    if service.headless {
        return endpoint_targets(entry, service).collect();
    }
    let ports = service.ports.iter().map(|port| (port.name.as_str(), port.protocol, port.port));
    let target = |&ip| Target { host: None, ip, ports: ports.clone().collect() };
    service.cluster_ips.iter().map(target).collect()
}

fn endpoint_targets<'a>(
    entry: &'a Entry,
    service: &'a Service,
) -> impl Iterator<Item = Target<'a>> {
    entry.slices.values().flat_map(|slice| {
        let published = slice.endpoints.iter().filter(|one| one.ready || service.publish_not_ready);
        let ports = slice.ports.iter().map(|((name, protocol), port)| (&**name, *protocol, *port));
        let hosts =
            published.flat_map(|one| one.addresses.iter().map(|&ip| (host_of(one, ip), ip)));
        hosts.map(move |(host, ip)| Target { host: Some(host), ip, ports: ports.clone().collect() })
    })
}

/// An endpoint's name within its service: its host name, or its address with dashes.
fn host_of(endpoint: &Endpoint, ip: IpAddr) -> String {
    endpoint.hostname.clone().unwrap_or_else(|| {
        let dashed = ip.to_string().replace(['.', ':'], "-");
        if dashed.ends_with('-') { dashed + "0" } else { dashed }
    })
}

/// A name in lower case, without the final dot.
pub(super) fn lower_case(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

/// The address in a name below `in-addr.arpa` or `ip6.arpa`.
pub(super) fn parse_reversed(name: &str) -> Option<IpAddr> {
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        return octets.rsplit('.').collect::<Vec<_>>().join(".").parse().map(IpAddr::V4).ok();
    }
    let nibbles: Vec<_> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let complete = nibbles.len() == 32 && nibbles.iter().all(|nibble| nibble.len() == 1);
    let number = u128::from_str_radix(&nibbles.concat(), 16).ok().filter(|_| complete)?;
    Some(IpAddr::V6(number.into()))
}

fn parse_dashed(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse().map(IpAddr::V4);
    v4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6)).ok()
}

fn addresses_answer(name: &Name, kind: RecordType, addresses: BTreeSet<IpAddr>) -> Answer {
    let answers: Vec<_> = addresses
        .into_iter()
        .map(address_data)
        .filter(|data| data.record_type() == kind)
        .map(|data| record(name, data))
        .collect();
    match answers.is_empty() {
        true => Answer::NoData,
        false => Answer::Records { answers, additionals: Vec::new() },
    }
}

pub(super) fn address_data(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    }
}

fn one(name: &Name, kind: RecordType, data: RData) -> Answer {
    match data.record_type() == kind {
        true => Answer::Records { answers: vec![record(name, data)], additionals: Vec::new() },
        false => Answer::NoData,
    }
}

pub(super) fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}

#[cfg(test)]
mod tests;
