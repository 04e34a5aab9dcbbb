//! Forwards queries for external names to the host's name servers, unless `OwnNames` has
//! the name or its zone.
//!
//! The servers are those in the host's `/etc/resolv.conf`, which is read again when it
//! changes. If there is none other than this one, the response is SERVFAIL at once, so
//! that clients in a cluster without network do not wait for a time-out. The same
//! applies when too many queries are pending, or when they have too many sockets open.
//!
//! A resolver on the host's loopback also serves `/etc/hosts`, whose loopback addresses would
//! lead a pod to itself. For such a name the servers behind systemd-resolved decide.

use std::convert::Infallible;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::debug;

use super::answer::to_lowercase_text;
use super::exchange::{DnsResponse, Question};
use super::own_names::{self, CustomNamesState};
use super::places::{ClientQuota, PerClientLimiter};
use super::upstream::{UpstreamServer, query_with_failover};

/// The servers behind systemd-resolved.
const SYSTEMD_RESOLVED_UPLINKS_FILE: &str = "/run/systemd/resolve/resolv.conf";

/// Parts of a DNS response that a server sets.
#[derive(Debug, Clone, Default)]
pub struct Reply {
    /// The response code.
    pub code: ResponseCode,
    /// Whether this server has authority for it.
    pub authoritative: bool,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section.
    pub authorities: Vec<Record>,
    /// The additional section.
    pub additionals: Vec<Record>,
}

/// Forwards queries to upstream servers.
pub struct Forwarder {
    resolv_conf: PathBuf,
    /// Addresses of this server.
    own_addresses: Vec<SocketAddr>,
    /// Locked for look-ups and updates, never across an await.
    host_servers: Mutex<HostNameServers>,
    pending_queries: PerClientLimiter,
    /// The sockets to other name servers. A query has one for each server that it waits for.
    sockets: PerClientLimiter,
    names_tx: watch::Sender<CustomNamesState>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for Forwarder {}
impl std::panic::RefUnwindSafe for Forwarder {}

#[derive(Default)]
struct HostNameServers {
    file_modified_at: Option<SystemTime>,
    servers: Vec<Arc<UpstreamServer>>,
}

impl Forwarder {
    /// A forwarder that never sends queries to `cluster_dns` or `own_addresses`.
    pub fn new(cluster_dns: IpAddr, own_addresses: Vec<SocketAddr>) -> Self {
        let excluded = own_addresses.into_iter().chain([SocketAddr::new(cluster_dns, 53)]);
        Self {
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            own_addresses: excluded.collect(),
            host_servers: Mutex::default(),
            pending_queries: PerClientLimiter::default(),
            sockets: PerClientLimiter::for_sockets(),
            names_tx: watch::Sender::new(CustomNamesState::Loaded(Arc::default())),
        }
    }

    /// Keeps the cluster's own names current. Queries wait for them from this call on.
    pub(super) fn watch_custom_names(
        &self,
        client: kube::Client,
        settings_file: Option<PathBuf>,
    ) -> impl Future<Output = Infallible> + use<> {
        self.names_tx.send_replace(CustomNamesState::Loading);
        own_names::watch_dns_settings(
            client,
            self.own_addresses.clone(),
            settings_file,
            self.names_tx.clone(),
        )
    }

    /// Forwards a query of `client`. Returns SERVFAIL on errors.
    pub async fn forward(&self, client: IpAddr, name: Name, kind: RecordType) -> Reply {
        self.forward_question(client, &Question::without_dnssec(name, kind)).await.reply
    }

    pub(super) async fn forward_question(
        &self,
        client: IpAddr,
        question: &Question,
    ) -> DnsResponse {
        let Some(_permit) = self.pending_queries.try_acquire(client) else {
            debug!(%client, "too many queries wait for upstream name servers");
            return ResponseCode::ServFail.into();
        };

        // Any name could be a custom name, so wait until the custom names are loaded.
        let mut names_rx = self.names_tx.subscribe();
        let is_decided = |state: &CustomNamesState| !matches!(state, CustomNamesState::Loading);
        let custom_names = match names_rx.wait_for(is_decided).await.as_deref() {
            Ok(CustomNamesState::Loaded(names)) => names.clone(),
            _ => return ResponseCode::ServFail.into(),
        };
        if let Some(reply) = custom_names.reply_for_host_name(&question.name, question.kind) {
            return reply.into();
        }

        let sockets = self.sockets.quota_for(client);
        if let Some(servers) = custom_names.stub_zone_servers(&question.name) {
            return query_with_failover(&servers, question, &sockets).await;
        }
        let servers = self.current_host_servers();
        query_host_servers(&servers, || self.systemd_resolved_uplinks(), question, &sockets).await
    }

    /// The servers behind systemd-resolved. Its proxy at 127.0.0.54 serves `/etc/hosts` too.
    fn systemd_resolved_uplinks(&self) -> Vec<Arc<UpstreamServer>> {
        // Other local resolvers are not bypassed, because they may return a loopback address on
        // purpose, to block a name.
        let systemd_resolved_ip = IpAddr::from([127, 0, 0, 53]);
        let host_servers = self.current_host_servers();
        if !host_servers.iter().any(|server| server.address.ip() == systemd_resolved_ip) {
            return Vec::new();
        }

        let Ok(text) = fs::read_to_string(SYSTEMD_RESOLVED_UPLINKS_FILE) else { return Vec::new() };
        let uplink_ips = parse_name_servers(&text, &self.own_addresses);
        let remote_ips = uplink_ips.into_iter().filter(|ip| !ip.is_loopback());
        remote_ips.map(|ip| UpstreamServer::new((ip, 53).into())).collect()
    }

    /// The servers of the current resolv.conf.
    fn current_host_servers(&self) -> Vec<Arc<UpstreamServer>> {
        let modified_at = fs::metadata(&self.resolv_conf).and_then(|meta| meta.modified()).ok();
        let mut cached = self.host_servers.lock();
        if cached.file_modified_at != modified_at || cached.servers.is_empty() {
            let text = fs::read_to_string(&self.resolv_conf).unwrap_or_default();
            let servers = parse_name_servers(&text, &self.own_addresses).into_iter();
            let servers = servers.map(|ip| UpstreamServer::new((ip, 53).into())).collect();
            *cached = HostNameServers { file_modified_at: modified_at, servers };
        }
        cached.servers.clone()
    }
}

/// Asks the host's `servers`, and the `find_uplinks` if the answer may come from `/etc/hosts`.
async fn query_host_servers(
    servers: &[Arc<UpstreamServer>],
    find_uplinks: impl FnOnce() -> Vec<Arc<UpstreamServer>>,
    question: &Question,
    sockets: &ClientQuota,
) -> DnsResponse {
    let mut response = query_with_failover(servers, question, sockets).await;
    let answers = &response.reply.answers;
    if !answers.iter().any(|record| loopback_address_in(record).is_some()) {
        return response;
    }

    // A local resolver gives the records from `/etc/hosts` a TTL of at most one second. Records
    // with a longer TTL may come from a VPN, whose names the uplinks do not know.
    let has_local_resolver = servers.iter().any(|server| server.address.ip().is_loopback());
    let is_from_hosts_file = has_local_resolver && answers.iter().any(|record| record.ttl <= 1);

    // `/etc/hosts` may also contain the machine's real address, which the uplinks may not know. In
    // that case, keep the response.
    let has_real_address =
        answers.iter().any(|record| record.data.ip_addr().is_some_and(|ip| !ip.is_loopback()));

    let uplinks = if is_from_hosts_file && !has_real_address { find_uplinks() } else { Vec::new() };
    if !uplinks.is_empty() {
        response = query_with_failover(&uplinks, question, sockets).await;
    }

    let is_still_from_hosts_file = is_from_hosts_file && uplinks.is_empty();
    without_own_loopback_records(response, &question.name, is_still_from_hosts_file)
}

/// Removes the answers that map this machine's own name to a loopback address. If no answer remains
/// after such a removal, the response becomes NXDOMAIN.
fn without_own_loopback_records(
    mut response: DnsResponse,
    queried_name: &Name,
    is_from_hosts_file: bool,
) -> DnsResponse {
    let host_name = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_lowercase();
    let queried_name = to_lowercase_text(queried_name);
    let has_same_first_label = queried_name.split('.').next() == host_name.split('.').next();

    let refers_to_this_machine = |ip: IpAddr| {
        // Debian maps the machine's own names to this address in `/etc/hosts`.
        let is_debian_host_ip = ip == IpAddr::from([127, 0, 1, 1]);
        if is_from_hosts_file {
            has_same_first_label || is_debian_host_ip
        } else {
            // Any other server could still be a dnsmasq on this machine that serves `/etc/hosts`.
            has_same_first_label && (is_debian_host_ip || queried_name == host_name)
        }
    };

    let answers = &mut response.reply.answers;
    let original_count = answers.len();
    answers.retain(|record| !loopback_address_in(record).is_some_and(refers_to_this_machine));
    if original_count > 0 && answers.is_empty() {
        return ResponseCode::NXDomain.into();
    }
    response
}

/// Returns the address in an A or AAAA record, if it is a loopback address.
fn loopback_address_in(record: &Record) -> Option<IpAddr> {
    record.data.ip_addr().filter(IpAddr::is_loopback)
}

/// The name servers of a resolv.conf, without this server.
fn parse_name_servers(resolv_conf: &str, own_addresses: &[SocketAddr]) -> Vec<IpAddr> {
    let parse_line = |line: &str| -> Option<IpAddr> {
        let value = line.trim().strip_prefix("nameserver")?;
        // Cut off a comment, and also an IPv6 zone such as `%eth0`, because zones are unsupported.
        let value = value.split(['%', '#', ';']).next()?;
        value.split_whitespace().next()?.parse().ok()
    };
    let addresses = resolv_conf.lines().filter_map(parse_line);
    addresses.filter(|ip| !own_addresses.contains(&SocketAddr::new(*ip, 53))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::upstream::tests::large_socket_quota;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 7));

    #[test]
    fn own_addresses_are_no_upstreams() {
        let own_addresses =
            [SocketAddr::from(([10, 96, 0, 10], 53)), SocketAddr::from(([127, 0, 0, 1], 10053))];
        let cases = [
            ("nameserver 192.0.2.53\n", vec!["192.0.2.53"]),
            ("nameserver 10.96.0.10\nnameserver 127.0.0.53", vec!["127.0.0.53"]),
            ("# nameserver 192.0.2.1\n  nameserver\t192.0.2.2  \n", vec!["192.0.2.2"]),
            ("nameserver fe80::1%eth0", vec!["fe80::1"]),
            ("search example.org\nnameserver nonsense", vec![]),
            (
                "nameserver 192.0.2.1 # router\r\nnameserver 192.0.2.2 old",
                vec!["192.0.2.1", "192.0.2.2"],
            ),
            ("", vec![]),
        ];
        for (text, expected) in cases {
            let expected: Vec<IpAddr> = expected.iter().map(|ip| ip.parse().unwrap()).collect();
            assert_eq!(parse_name_servers(text, &own_addresses), expected, "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_pod_gets_no_loopback_address_from_the_hosts_file() {
        let fake = async |ip| {
            crate::dns::upstream::tests::start_fake_server(ip, Some(ResponseCode::NoError)).await.0
        };
        let question =
            Question::without_dnssec("no-such-host.test.".parse().unwrap(), RecordType::A);
        let debian_host_ip = [127, 0, 1, 1];
        let loopback = [127, 0, 0, 1];
        let real = [192, 0, 2, 1];
        for (stub, uplink, expected) in [
            (debian_host_ip, Some(real), Some(real)),
            (loopback, Some(real), Some(real)),
            (real, Some(loopback), Some(real)),
            (loopback, Some(loopback), Some(loopback)),
            (loopback, None, Some(loopback)),
            ([127, 0, 0, 2], Some(real), Some([127, 0, 0, 2])),
            (debian_host_ip, None, None),
        ] {
            let uplinks = futures::future::join_all(uplink.map(fake)).await;
            let reply = query_host_servers(
                &[fake(stub).await],
                || uplinks,
                &question,
                &large_socket_quota(),
            )
            .await
            .reply;
            let first_address = reply.answers.first().and_then(|record| record.data.ip_addr());
            assert_eq!(first_address, expected.map(IpAddr::from), "{stub:?} {uplink:?}");
        }
        let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let question =
            Question::without_dnssec(Name::from_ascii(host + ".lan.").unwrap(), RecordType::A);
        let dnsmasq = fake(debian_host_ip).await;
        let reply = query_host_servers(
            &[fake(debian_host_ip).await],
            || vec![dnsmasq],
            &question,
            &large_socket_quota(),
        )
        .await
        .reply;
        assert_eq!((reply.code, reply.answers), (ResponseCode::NXDomain, vec![]));
    }

    #[tokio::test]
    async fn without_upstreams_queries_fail_at_once() {
        let mut forwarder = Forwarder::new([10, 96, 0, 10].into(), Vec::new());
        forwarder.resolv_conf = PathBuf::from("/nonexistent/resolv.conf");
        let name = Name::from_ascii("example.org.").unwrap();
        let reply = forwarder.forward(CLIENT, name, RecordType::A).await;
        assert_eq!(reply.code, ResponseCode::ServFail);
    }

    #[tokio::test]
    async fn queries_beyond_the_limit_fail_at_once() {
        let mut forwarder = Forwarder::new([10, 96, 0, 10].into(), Vec::new());
        forwarder.pending_queries = PerClientLimiter::new(1, 1);
        // A query that waits for a server that never answers.
        let _waiting = forwarder.pending_queries.try_acquire(CLIENT).unwrap();
        let name = Name::from_ascii("example.org.").unwrap();
        let reply = forwarder.forward(CLIENT, name, RecordType::A).await;
        assert_eq!(reply.code, ResponseCode::ServFail);
        assert!(forwarder.host_servers.lock().file_modified_at.is_none(), "nobody was asked");
    }
}
