//! Forwards queries for external names to the host's name servers.
//!
//! There are two exceptions, which `own_names.rs` provides. A custom host name is answered
//! directly, and a name in a stub zone is forwarded to the name servers of that zone.
//!
//! The host's name servers are listed in `/etc/resolv.conf`, which is read again whenever it
//! changes. If that file lists no server other than cluster DNS itself, a query gets SERVFAIL at
//! once. Clients in a cluster without a network then do not wait for a timeout. A query also gets
//! SERVFAIL at once if too many queries are pending, or if too many sockets are open.
//!
//! A resolver on the host's loopback interface also answers from `/etc/hosts`. A loopback address
//! from that file would make a pod connect to itself. For such a name, the forwarder therefore asks
//! the upstream servers (uplinks) of systemd-resolved.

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
use super::exchange::{DnsQuestion, DnsResponse};
use super::own_names::{self, CustomDnsSettingsState};
use super::places::{ClientQuota, PerClientLimiter};
use super::upstream::{UpstreamServer, query_with_failover};

/// The file that lists the upstream name servers of systemd-resolved.
const SYSTEMD_RESOLVED_UPLINKS_FILE: &str = "/run/systemd/resolve/resolv.conf";

/// The parts of a DNS response that the server decides. The other parts are copied from the
/// request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reply {
    /// The response code, such as NOERROR or NXDOMAIN.
    pub code: ResponseCode,
    /// Whether the responding server is authoritative for the name (the AA flag).
    pub authoritative: bool,
    /// The records that answer the question.
    pub answers: Vec<Record>,
    /// The records of the authority section, such as the zone's SOA record in a negative response.
    pub authorities: Vec<Record>,
    /// The records of the additional section, such as the addresses of the hosts in SRV records.
    pub additionals: Vec<Record>,
}

/// Forwards DNS queries for names outside the cluster to other (upstream) name servers.
pub(crate) struct Forwarder {
    resolv_conf: PathBuf,
    /// The addresses of this DNS server. Queries are never forwarded to them, because that would
    /// cause a loop.
    own_addresses: Vec<SocketAddr>,
    /// The name servers from the host's `resolv.conf`. The lock is never held across an `await`.
    host_servers: Mutex<HostNameServers>,
    /// Limits the number of queries that are being forwarded.
    pending_queries: PerClientLimiter,
    /// Limits the number of sockets to other name servers. A query needs one socket for each server
    /// that it waits for.
    sockets: PerClientLimiter,
    /// The latest custom host names and stub zones.
    names_tx: watch::Sender<CustomDnsSettingsState>,
}

/// The name servers that were last read from the host's `resolv.conf`.
#[derive(Default)]
struct HostNameServers {
    /// The file's modification time when the file was read.
    file_modified_at: Option<SystemTime>,
    servers: Vec<Arc<UpstreamServer>>,
}

impl Forwarder {
    /// Creates a forwarder. To avoid loops, it never forwards queries to `cluster_dns` or to
    /// `own_addresses`, which are the addresses that this server listens on.
    pub(crate) fn new(cluster_dns: IpAddr, own_addresses: Vec<SocketAddr>) -> Self {
        let excluded = own_addresses.into_iter().chain([SocketAddr::new(cluster_dns, 53)]);
        Self {
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            own_addresses: excluded.collect(),
            host_servers: Mutex::default(),
            pending_queries: PerClientLimiter::default(),
            sockets: PerClientLimiter::for_sockets(),
            names_tx: watch::Sender::new(CustomDnsSettingsState::Loaded(Arc::default())),
        }
    }

    /// Returns a future that keeps the custom host names and stub zones up to date. After this
    /// call, forwarded queries wait until these settings are loaded.
    pub(super) fn watch_custom_dns_settings(
        &self,
        client: kube::Client,
        settings_file: Option<PathBuf>,
    ) -> impl Future<Output = Infallible> + use<> {
        self.names_tx.send_replace(CustomDnsSettingsState::Loading);
        own_names::watch_dns_settings(
            client,
            self.own_addresses.clone(),
            settings_file,
            self.names_tx.clone(),
        )
    }

    /// Forwards a query from `client` for the records of type `kind` at `name`. If forwarding
    /// fails, the reply has the code SERVFAIL.
    pub(crate) async fn forward(&self, client: IpAddr, name: Name, kind: RecordType) -> Reply {
        self.forward_question(client, &DnsQuestion::without_dnssec(name, kind)).await.reply
    }

    /// Like [`Self::forward`], but keeps the DNSSEC flags of the question and of the response.
    pub(super) async fn forward_question(
        &self,
        client: IpAddr,
        question: &DnsQuestion,
    ) -> DnsResponse {
        let Some(_permit) = self.pending_queries.try_acquire(client) else {
            debug!(
                %client,
                "rejecting a DNS query, because too many queries are waiting for upstream name \
                 servers"
            );
            return ResponseCode::ServFail.into();
        };

        // The cluster's DNS settings can define custom host names and stub zones, which could match
        // any name. So wait until these settings are loaded.
        let mut names_rx = self.names_tx.subscribe();
        let is_decided =
            |state: &CustomDnsSettingsState| !matches!(state, CustomDnsSettingsState::Loading);
        let custom_names = match names_rx.wait_for(is_decided).await.as_deref() {
            Ok(CustomDnsSettingsState::Loaded(names)) => names.clone(),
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

    /// Returns the upstream name servers of systemd-resolved. The list is empty if the host does
    /// not use systemd-resolved.
    ///
    /// The forwarder asks these servers to avoid answers from `/etc/hosts`. It cannot use the proxy
    /// of systemd-resolved at 127.0.0.54 for this, because that proxy also answers from
    /// `/etc/hosts`.
    fn systemd_resolved_uplinks(&self) -> Vec<Arc<UpstreamServer>> {
        // Return upstream servers only if the host uses systemd-resolved. A different local
        // resolver may block a name on purpose by returning a loopback address. Its answer must not
        // be replaced.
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

    /// Returns the name servers from the host's `resolv.conf`. The file is read again if it has
    /// changed, or if it listed no usable server.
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

/// Sends `question` to the host's name `servers`. Removes answers that map this machine's name to a
/// loopback address, because a pod would connect to itself at that address.
///
/// If the response seems to come from the host's `/etc/hosts`, the question is sent again to the
/// local resolver's upstream servers. `find_uplinks` returns these servers.
async fn query_host_servers(
    servers: &[Arc<UpstreamServer>],
    find_uplinks: impl FnOnce() -> Vec<Arc<UpstreamServer>>,
    question: &DnsQuestion,
    sockets: &ClientQuota,
) -> DnsResponse {
    let mut response = query_with_failover(servers, question, sockets).await;
    let answers = &response.reply.answers;
    if !answers.iter().any(|record| loopback_address_in(record).is_some()) {
        return response;
    }

    // Guess from the TTL whether the answer comes from `/etc/hosts`. A local resolver gives such
    // records a TTL of at most one second. Records with a longer TTL may come from a VPN. They must
    // be kept, because the resolver's upstream servers do not know the VPN's names.
    let has_local_resolver = servers.iter().any(|server| server.address.ip().is_loopback());
    let is_from_hosts_file = has_local_resolver && answers.iter().any(|record| record.ttl <= 1);

    // `/etc/hosts` may also contain the machine's real address, which the upstream name servers may
    // not know. If the response has such an address, do not ask those servers.
    let has_real_address =
        answers.iter().any(|record| record.data.ip_addr().is_some_and(|ip| !ip.is_loopback()));

    let uplinks = if is_from_hosts_file && !has_real_address { find_uplinks() } else { Vec::new() };
    if !uplinks.is_empty() {
        response = query_with_failover(&uplinks, question, sockets).await;
    }

    let is_still_from_hosts_file = is_from_hosts_file && uplinks.is_empty();
    remove_loopback_answers_for_hostname(response, &question.name, is_still_from_hosts_file)
}

/// Removes the answers that map this machine's own name to a loopback address. If no answer remains
/// after such a removal, the response becomes NXDOMAIN.
fn remove_loopback_answers_for_hostname(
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
            // The response does not seem to come from `/etc/hosts`. But the name server could be a
            // local dnsmasq that serves that file, so still remove the clear cases.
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

/// Returns the addresses of the name servers in the text of a `resolv.conf` file. Servers at
/// `own_addresses` are left out, so that this server never forwards to itself.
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
            DnsQuestion::without_dnssec("no-such-host.test.".parse().unwrap(), RecordType::A);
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
            DnsQuestion::without_dnssec(Name::from_ascii(host + ".lan.").unwrap(), RecordType::A);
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
        // Use up the only permit, as if a query were waiting for a server that never responds.
        let _waiting = forwarder.pending_queries.try_acquire(CLIENT).unwrap();
        let name = Name::from_ascii("example.org.").unwrap();
        let reply = forwarder.forward(CLIENT, name, RecordType::A).await;
        assert_eq!(reply.code, ResponseCode::ServFail);
        assert!(forwarder.host_servers.lock().file_modified_at.is_none(), "nobody was asked");
    }
}
