//! Resolves the DNS names of the cluster's Services and pods. The answers are the same as those of
//! CoreDNS, which resolves more names than version 1.1.0 of the Kubernetes DNS specification
//! requires.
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
//! IPv6 addresses have AAAA records, and their PTR records are under `ip6.arpa`.
//!
//! A name that exists but has no records of the requested type gets an empty response (`NoData`).
//! An unknown name gets NXDOMAIN. The difference matters, because a resolver stops after an empty
//! response, but tries its next search domain after NXDOMAIN. Queries for names in the cluster's
//! domain, or for the cluster's addresses, are never forwarded.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use skiff_util::ip::Cidrs;

use crate::view::{Endpoint, Entry, ObjectName, Protocol, Service, View};

/// Clients may cache the cluster's records for this many seconds. The time is short because
/// endpoints change often. Repeated queries are cheap, because they never leave the node.
const TTL_SECONDS: u32 = 5;

/// The maximum number of aliases (ExternalName Services) that one query follows within the cluster.
const MAX_ALIASES: usize = 8;

/// The cluster's DNS domain and address ranges. This server is authoritative for them.
#[derive(Debug, Clone)]
pub struct Zone {
    /// The cluster's domain, such as `cluster.local`. It is in lower case, and has no leading or
    /// trailing dot.
    domain: String,
    /// The cluster IP for the pods' DNS queries, such as 10.96.0.10.
    pub cluster_dns: IpAddr,
    pub(super) cluster_cidr: Cidrs,
    service_cidr: Cidrs,
}

impl Zone {
    /// Creates the zone for a cluster with this `domain`. `cluster_cidr` contains the address
    /// ranges of pods, and `service_cidr` contains the address ranges of Services.
    pub fn new(
        domain: &str,
        cluster_dns: IpAddr,
        cluster_cidr: Cidrs,
        service_cidr: Cidrs,
    ) -> Self {
        let domain = domain.trim_matches('.').to_ascii_lowercase();
        Self { domain, cluster_dns, cluster_cidr, service_cidr }
    }

    /// Returns the zone's SOA record. Negative responses contain this record in their authority
    /// section.
    pub fn authority(&self) -> Record {
        let name = |labels: &str| self.name_in_domain(labels);
        let soa = SOA::new(name("ns.dns"), name("hostmaster"), 1, 7200, 1800, 86400, TTL_SECONDS);
        Record::from_rdata(name(""), TTL_SECONDS, RData::SOA(soa))
    }

    /// Returns `true` if a query for `name` can be answered only after the Services are listed.
    pub(super) fn depends_on_services(&self, name: &Name) -> bool {
        // A reverse lookup asks for the name of an IP address. An endpoint of a Service may have
        // any address, so every reverse lookup needs the list of Services.
        if parse_reverse_name(&to_lowercase_text(name)).is_some() {
            return true;
        }
        if self.name_in_domain("svc").zone_of(name) {
            return true;
        }
        // A name such as `shop.pod.cluster.local` exists only if the namespace `shop` has at least
        // one Service.
        self.name_in_domain("pod") == name.base_name()
    }

    /// Returns the full DNS name that consists of `labels` and the cluster's domain. Invalid labels
    /// would give an empty name, but the API's validation rules them out.
    fn name_in_domain(&self, labels: &str) -> Name {
        let separator = if labels.is_empty() { "" } else { "." };
        let text = format!("{labels}{separator}{}.", self.domain);
        Name::from_ascii(text).unwrap_or_default()
    }

    /// Returns the DNS name of a Service. If `host` is set, returns the name of that endpoint
    /// within the Service.
    fn service_name(&self, host: Option<&str>, service: &ObjectName) -> Name {
        let host = host.map(|host| format!("{host}.")).unwrap_or_default();
        self.name_in_domain(&format!("{host}{}.{}.svc", service.name, service.namespace))
    }
}

/// The result of looking up a name in the cluster's own DNS data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The name has records of the requested type.
    Records {
        /// The records that answer the question.
        answers: Vec<Record>,
        /// Extra DNS records that the client will probably need next, such as the addresses of the
        /// hosts in SRV records.
        additionals: Vec<Record>,
    },
    /// The name is an alias for a name outside the cluster. The caller must resolve that external
    /// name.
    Alias {
        /// The CNAME records that lead from the requested name to `target`.
        records: Vec<Record>,
        /// The name outside the cluster that the last alias points to.
        target: Name,
    },
    /// The queried DNS name exists, but has no records of the requested type.
    NoData,
    /// The name does not exist (NXDOMAIN).
    NoName,
    /// The name does not belong to the cluster, so the query must be forwarded.
    Elsewhere,
}

/// Looks up the records of type `kind` for `name`, using the Services and endpoints in `view`.
pub fn answer(name: &Name, kind: RecordType, zone: &Zone, view: &View) -> Answer {
    let text = to_lowercase_text(name);
    if let Some(ip) = parse_reverse_name(&text) {
        return answer_reverse(name, ip, kind, zone, view);
    }
    let labels = match text.strip_suffix(&zone.domain) {
        Some("") => return answer_apex(name, kind, zone),
        Some(prefix) if prefix.ends_with('.') => prefix.trim_end_matches('.'),
        _ => return Answer::Elsewhere,
    };
    let labels: Vec<&str> = labels.split('.').collect();
    match labels.as_slice() {
        ["dns-version"] => {
            let version =
                TXT::try_from("1.1.0".to_owned()).expect("the text is short enough for a record");
            answer_with_single_record(name, kind, RData::TXT(version))
        }
        ["ns", "dns"] => {
            answer_with_single_record(name, kind, address_record_data(zone.cluster_dns))
        }
        ["svc" | "pod" | "dns"] => Answer::NoData,
        [namespace, "svc" | "pod"] if view.has_namespace(namespace) => Answer::NoData,
        [address, _, "pod"] => match parse_dashed_ip(address) {
            Some(IpAddr::V4(ip)) => answer_with_single_record(name, kind, RData::A(A(ip))),
            Some(IpAddr::V6(ip)) => answer_with_single_record(name, kind, RData::AAAA(AAAA(ip))),
            None => Answer::NoName,
        },
        [prefix_labels @ .., service, namespace, "svc"] => {
            let service = ObjectName::new(namespace, service);
            answer_query_for_service_name(name, prefix_labels, &service, kind, zone, view)
        }
        _ => Answer::NoName,
    }
}

/// Answers a query for the cluster's domain itself (the zone apex), such as `cluster.local`.
fn answer_apex(name: &Name, kind: RecordType, zone: &Zone) -> Answer {
    match kind {
        RecordType::SOA => answer_with_single_record(name, kind, zone.authority().data),
        RecordType::NS => {
            answer_with_single_record(name, kind, RData::NS(NS(zone.name_in_domain("ns.dns"))))
        }
        _ => Answer::NoData,
    }
}

/// Answers a query for the name of a Service, or for a name under it. `prefix_labels` are the
/// labels before the Service's name: none, an endpoint's host name, or a port and a protocol.
fn answer_query_for_service_name(
    name: &Name,
    prefix_labels: &[&str],
    service_name: &ObjectName,
    kind: RecordType,
    zone: &Zone,
    view: &View,
) -> Answer {
    let Some(entry) = view.entry(service_name) else { return Answer::NoName };
    let Some(service) = &entry.service else { return Answer::NoName };
    if let Some(target) = &service.external_name {
        // An ExternalName Service has no names under it, and its target must not be an IP address.
        if !prefix_labels.is_empty() || target.parse::<IpAddr>().is_ok() {
            return Answer::NoName;
        }
        return answer_query_for_external_name(name, target, kind, zone, view);
    }

    let targets = match prefix_labels {
        [] => service_targets(entry, service),
        [host] => endpoint_targets(entry, service)
            .filter(|target| target.host.as_deref() == Some(host))
            .collect(),
        [port_label, protocol_label] => {
            // In a name such as `_http._tcp.web…`, the first two DNS labels specify a port name and
            // a protocol. Their leading underscore is optional, and a lone `_` matches any port or
            // protocol.
            let label_matches = |label: &str, value: &str| {
                label == "_" || label.strip_prefix('_').unwrap_or(label) == value
            };
            let mut targets = service_targets(entry, service);
            for target in &mut targets {
                target.ports.retain(|&(port_name, protocol, _)| {
                    label_matches(port_label, port_name)
                        && label_matches(protocol_label, protocol.as_str())
                });
            }
            targets.retain(|target| !target.ports.is_empty());
            targets
        }
        _ => Vec::new(),
    };

    if targets.is_empty() {
        return Answer::NoName;
    }
    if kind == RecordType::SRV {
        return answer_with_srv_records(name, service_name, &targets, zone);
    }
    let addresses = targets.iter().map(|target| target.ip).collect();
    answer_with_addresses(name, kind, addresses)
}

/// Answers a query for an ExternalName Service, which is an alias for `target`. If the target is
/// another ExternalName Service in the cluster, that alias is followed too.
fn answer_query_for_external_name(
    name: &Name,
    target: &str,
    kind: RecordType,
    zone: &Zone,
    view: &View,
) -> Answer {
    let to_absolute_name =
        |text: &str| Name::from_ascii(format!("{}.", text.trim_end_matches('.')));
    let Ok(mut target) = to_absolute_name(target) else { return Answer::NoData };
    let mut records = vec![record_with_default_ttl(name, RData::CNAME(CNAME(target.clone())))];
    if kind == RecordType::CNAME {
        return Answer::Records { answers: records, additionals: Vec::new() };
    }
    if !kind.is_ip_addr() {
        return Answer::NoData;
    }
    for _ in 0..MAX_ALIASES {
        let Some(next) = external_name_of_service(&target, zone, view) else {
            // The target of the CNAME record is not another ExternalName Service, so resolve it in
            // the normal way.
            return match answer(&target, kind, zone, view) {
                Answer::Elsewhere => Answer::Alias { records, target },
                Answer::Records { answers, additionals } => {
                    records.extend(answers);
                    Answer::Records { answers: records, additionals }
                }
                // The alias itself exists, so the response is not NXDOMAIN even if the target does
                // not exist.
                _ => Answer::NoData,
            };
        };
        let Ok(next) = to_absolute_name(&next) else { break };
        records.push(record_with_default_ttl(&target, RData::CNAME(CNAME(next.clone()))));
        target = next;
    }
    // The ExternalName Services form a loop or too long a chain, or one of them has an invalid
    // `externalName`.
    Answer::NoData
}

/// Returns the `externalName` of the Service whose DNS name is `name`. Returns `None` if the name
/// does not belong to an ExternalName Service.
fn external_name_of_service(name: &Name, zone: &Zone, view: &View) -> Option<String> {
    let text = to_lowercase_text(name);
    let prefix = text.strip_suffix(&format!(".{}", zone.domain))?;
    let labels: Vec<&str> = prefix.split('.').collect();
    let [service, namespace, "svc"] = labels.as_slice() else { return None };

    let entry = view.entry(&ObjectName::new(namespace, service))?;
    entry.service.as_ref()?.external_name.clone()
}
/// Returns an answer with one SRV record for each host and port of the `targets`. The hosts'
/// addresses are added as additional records.
fn answer_with_srv_records(
    name: &Name,
    service_name: &ObjectName,
    targets: &[ResolvedAddress<'_>],
    zone: &Zone,
) -> Answer {
    // The SRV records share a total weight of 100 equally, but each gets at least 1.
    let record_count: usize = targets.iter().map(|target| target.ports.len().max(1)).sum();
    let weight = u16::try_from(100 / record_count).unwrap_or(0).max(1);
    let mut answers = Vec::new();
    let mut additionals = Vec::new();
    // The same host name can occur several times, because a pod has an endpoint for each IP family
    // and may be in several EndpointSlices. Each record is added only once.
    let mut seen_ports = HashSet::new();
    let mut seen_ips = HashSet::new();
    for ResolvedAddress { host, ip, ports } in targets {
        let host_name = zone.service_name(host.as_deref(), service_name);
        for (_, _, port) in ports {
            if seen_ports.insert((host, port)) {
                answers.push(record_with_default_ttl(
                    name,
                    RData::SRV(SRV::new(0, weight, *port, host_name.clone())),
                ));
            }
            if seen_ips.insert((host, ip)) {
                additionals.push(record_with_default_ttl(&host_name, address_record_data(*ip)));
            }
        }
    }
    if answers.is_empty() { Answer::NoData } else { Answer::Records { answers, additionals } }
}

/// Answers a reverse lookup of `ip`. The PTR records contain the name of the Service that has this
/// cluster IP, or the names of the endpoints that have this address.
fn answer_reverse(name: &Name, ip: IpAddr, kind: RecordType, zone: &Zone, view: &View) -> Answer {
    let endpoint_names_in = |service_name| {
        let entry = view.entry(service_name)?;
        let service = entry.service.as_ref()?;
        let targets = endpoint_targets(entry, service).filter(|target| target.ip == ip);
        Some(targets.map(|target| zone.service_name(target.host.as_deref(), service_name)))
    };
    let names: BTreeSet<_> = match view.at_cluster_ip(ip) {
        Some(service) => [zone.service_name(None, service)].into(),
        None => view.at_endpoint_ip(ip).filter_map(endpoint_names_in).flatten().collect(),
    };

    if names.is_empty() {
        // No Service or endpoint has a name for this address. Forward the query only if the address
        // is outside the cluster's ranges, because other name servers cannot know the cluster's
        // addresses.
        let mut cluster_ranges = zone.cluster_cidr.iter().chain(zone.service_cidr.iter());
        let is_cluster_address = cluster_ranges.any(|range| range.contains(&ip));
        return if is_cluster_address { Answer::NoName } else { Answer::Elsewhere };
    }
    if kind != RecordType::PTR {
        return Answer::NoData;
    }
    let answers = names
        .into_iter()
        .map(|target| record_with_default_ttl(name, RData::PTR(PTR(target))))
        .collect();
    Answer::Records { answers, additionals: Vec::new() }
}

/// One address behind a Service's DNS name, with the ports at that address.
struct ResolvedAddress<'a> {
    /// The endpoint's host name within its Service, or `None` if the address is a cluster IP.
    host: Option<String>,
    ip: IpAddr,
    /// The name, protocol and number of each port.
    ports: Vec<(&'a str, Protocol, u16)>,
}

/// Returns the addresses behind the Service's name: its endpoints if the Service is headless, and
/// its cluster IPs otherwise.
fn service_targets<'a>(entry: &'a Entry, service: &'a Service) -> Vec<ResolvedAddress<'a>> {
    if service.headless {
        return endpoint_targets(entry, service).collect();
    }
    let ports = service.ports.iter().map(|port| (port.name.as_str(), port.protocol, port.port));
    let target = |&ip| ResolvedAddress { host: None, ip, ports: ports.clone().collect() };
    service.cluster_ips.iter().map(target).collect()
}

/// Returns the addresses of the Service's endpoints that DNS publishes. These are the ready
/// endpoints, or all endpoints if the Service sets `publishNotReadyAddresses`.
fn endpoint_targets<'a>(
    entry: &'a Entry,
    service: &'a Service,
) -> impl Iterator<Item = ResolvedAddress<'a>> {
    entry.slices.values().flat_map(|slice| {
        let published =
            slice.endpoints.iter().filter(|endpoint| endpoint.ready || service.publish_not_ready);
        let ports =
            slice.ports.iter().map(|((name, protocol), port)| (name.as_str(), *protocol, *port));
        let hosts = published.flat_map(|endpoint| {
            endpoint.addresses.iter().map(move |&ip| (endpoint_host_name(endpoint, ip), ip))
        });
        hosts.map(move |(host, ip)| ResolvedAddress {
            host: Some(host),
            ip,
            ports: ports.clone().collect(),
        })
    })
}

/// Returns the DNS label of an endpoint within its Service. This is the endpoint's `hostname` if it
/// has one, and otherwise its address with dashes, such as `10-244-1-5`.
fn endpoint_host_name(endpoint: &Endpoint, ip: IpAddr) -> String {
    if let Some(hostname) = &endpoint.hostname {
        return hostname.clone();
    }
    let mut label = ip.to_string().replace(['.', ':'], "-");
    // An IPv6 address can end with `::`, but a DNS label must not end with a dash.
    if label.ends_with('-') {
        label.push('0');
    }
    label
}

/// Converts a DNS name into lower-case text without the final dot.
pub(super) fn to_lowercase_text(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

/// Parses the IP address from a reverse lookup name under `in-addr.arpa` or `ip6.arpa`. Returns
/// `None` for any other name.
pub(super) fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    // An IPv4 name lists the four bytes of the address in reverse order.
    if let Some(reversed_octets) = name.strip_suffix(".in-addr.arpa") {
        let octets: Vec<&str> = reversed_octets.rsplit('.').collect();
        return octets.join(".").parse().map(IpAddr::V4).ok();
    }

    // An IPv6 name lists all 32 hexadecimal digits in reverse order, with one digit in each label.
    let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    if !is_complete {
        return None;
    }
    let number = u128::from_str_radix(&digits.concat(), 16).ok()?;
    Some(IpAddr::V6(number.into()))
}

/// Parses an IP address whose dots or colons were replaced with dashes, such as `10-244-1-5`.
fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    if let Ok(ip) = label.replace('-', ".").parse() {
        return Some(IpAddr::V4(ip));
    }
    label.replace('-', ":").parse().map(IpAddr::V6).ok()
}

/// Returns an answer with those `addresses` that have the requested record type, A or AAAA.
fn answer_with_addresses(name: &Name, kind: RecordType, addresses: BTreeSet<IpAddr>) -> Answer {
    let answers: Vec<_> = addresses
        .into_iter()
        .map(address_record_data)
        .filter(|data| data.record_type() == kind)
        .map(|data| record_with_default_ttl(name, data))
        .collect();
    if answers.is_empty() {
        return Answer::NoData;
    }
    Answer::Records { answers, additionals: Vec::new() }
}

pub(super) fn address_record_data(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    }
}

/// Returns the answer for a name that has exactly one record. The answer is `NoData` if the query
/// is for another type of record.
fn answer_with_single_record(name: &Name, kind: RecordType, data: RData) -> Answer {
    if data.record_type() != kind {
        return Answer::NoData;
    }
    Answer::Records { answers: vec![record_with_default_ttl(name, data)], additionals: Vec::new() }
}

pub(super) fn record_with_default_ttl(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL_SECONDS, data)
}

#[cfg(test)]
mod tests;
