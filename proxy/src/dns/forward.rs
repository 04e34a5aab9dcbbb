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

use super::answer::lower_case;
use super::exchange::{Question, Response};
use super::own_names::{self, Known};
use super::places::{Places, Share};
use super::upstream::{Server, ask_any};

/// The servers behind systemd-resolved.
const UPLINKS: &str = "/run/systemd/resolve/resolv.conf";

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
    own: Vec<SocketAddr>,
    /// Locked for look-ups and updates, never across an await.
    upstream: Mutex<Upstream>,
    places: Places,
    /// The sockets to other name servers. A query has one for each server that it waits for.
    sockets: Places,
    names_tx: watch::Sender<Known>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for Forwarder {}
impl std::panic::RefUnwindSafe for Forwarder {}

#[derive(Default)]
struct Upstream {
    read_at: Option<SystemTime>,
    servers: Vec<Arc<Server>>,
}

impl Forwarder {
    /// A forwarder that never sends queries to `cluster_dns` or `own`.
    pub fn new(cluster_dns: IpAddr, own: Vec<SocketAddr>) -> Self {
        let own = own.into_iter().chain([SocketAddr::new(cluster_dns, 53)]);
        Self {
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            own: own.collect(),
            upstream: Mutex::default(),
            places: Places::default(),
            sockets: Places::for_sockets(),
            names_tx: watch::Sender::new(Known::Names(Arc::default())),
        }
    }

    /// Keeps the cluster's own names current. Queries wait for them from this call on.
    pub(super) fn follow(
        &self,
        client: kube::Client,
        copy: Option<PathBuf>,
    ) -> impl Future<Output = Infallible> + use<> {
        self.names_tx.send_replace(Known::Soon);
        own_names::follow(client, self.own.clone(), copy, self.names_tx.clone())
    }

    /// Forwards a query of `client`. Returns SERVFAIL on errors.
    pub async fn forward(&self, client: IpAddr, name: Name, kind: RecordType) -> Reply {
        self.relay(client, &Question::plain(name, kind)).await.reply
    }

    pub(super) async fn relay(&self, client: IpAddr, question: &Question) -> Response {
        let Some(_place) = self.places.take(client) else {
            debug!(%client, "too many queries wait for upstream name servers");
            return ResponseCode::ServFail.into();
        };
        let mut names_rx = self.names_tx.subscribe();
        let names = match names_rx.wait_for(|it| !matches!(it, Known::Soon)).await.as_deref() {
            Ok(Known::Names(names)) => names.clone(),
            _ => return ResponseCode::ServFail.into(),
        };
        if let Some(reply) = names.answer(&question.name, question.kind) {
            return reply.into();
        }
        let sockets = self.sockets.share_of(client);
        match names.servers(&question.name) {
            Some(servers) => ask_any(&servers, question, &sockets).await,
            None => ask_host(&self.servers(), || self.uplinks(), question, &sockets).await,
        }
    }

    /// The servers behind systemd-resolved. Its proxy at 127.0.0.54 serves `/etc/hosts` too.
    fn uplinks(&self) -> Vec<Arc<Server>> {
        // Another local resolver may block names with a loopback address.
        if !self.servers().iter().any(|it| it.address.ip() == IpAddr::from([127, 0, 0, 53])) {
            return Vec::new();
        }
        let Ok(text) = fs::read_to_string(UPLINKS) else { return Vec::new() };
        let real = plan_upstream(&text, &self.own).into_iter().filter(|ip| !ip.is_loopback());
        real.map(|ip| Server::new((ip, 53).into())).collect()
    }

    /// The servers of the current resolv.conf.
    fn servers(&self) -> Vec<Arc<Server>> {
        let changed_at = fs::metadata(&self.resolv_conf).and_then(|meta| meta.modified()).ok();
        let mut upstream = self.upstream.lock();
        if upstream.read_at != changed_at || upstream.servers.is_empty() {
            let text = fs::read_to_string(&self.resolv_conf).unwrap_or_default();
            let servers = plan_upstream(&text, &self.own).into_iter();
            let servers = servers.map(|ip| Server::new((ip, 53).into())).collect();
            *upstream = Upstream { read_at: changed_at, servers };
        }
        upstream.servers.clone()
    }
}

/// Asks the host's `servers`, and the `uplinks` if the answer may come from `/etc/hosts`.
async fn ask_host(
    servers: &[Arc<Server>],
    uplinks: impl FnOnce() -> Vec<Arc<Server>>,
    question: &Question,
    sockets: &Share,
) -> Response {
    let loopback = |record: &Record| record.data.ip_addr().filter(IpAddr::is_loopback);
    let mut response = ask_any(servers, question, sockets).await;
    if response.reply.answers.iter().all(|record| loopback(record).is_none()) {
        return response;
    }
    // Records from `/etc/hosts` expire at once. Others may come from a VPN, unknown to the uplinks.
    let is_local = servers.iter().any(|server| server.address.ip().is_loopback())
        && response.reply.answers.iter().any(|record| record.ttl <= 1);
    // The file may have the machine's real address too, which no uplink need know.
    let is_real = |record: &Record| record.data.ip_addr().is_some_and(|ip| !ip.is_loopback());
    let has_real = response.reply.answers.iter().any(is_real);
    let uplinks = if is_local && !has_real { uplinks() } else { Vec::new() };
    if !uplinks.is_empty() {
        response = ask_any(&uplinks, question, sockets).await;
    }
    let host = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = lower_case(&question.name);
    let has_label = name.split('.').next() == host.split('.').next();
    // Any server may be a dnsmasq on this machine, whose names Debian gives this address.
    let is_machine = |ip| match (ip == IpAddr::from([127, 0, 1, 1]), is_local && uplinks.is_empty())
    {
        (is_debians, true) => has_label || is_debians,
        (is_debians, false) => has_label && (is_debians || name == host),
    };
    let answers = &mut response.reply.answers;
    let removed = answers.extract_if(.., |record| loopback(record).is_some_and(is_machine)).count();
    if removed > 0 && answers.is_empty() { ResponseCode::NXDomain.into() } else { response }
}

/// The name servers of a resolv.conf, without this server.
fn plan_upstream(resolv_conf: &str, own: &[SocketAddr]) -> Vec<IpAddr> {
    resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"))
        // Left out: IPv6 zones (`%eth0`).
        .filter_map(|rest| {
            rest.split(['%', '#', ';']).next()?.split_whitespace().next()?.parse().ok()
        })
        .filter(|ip| !own.contains(&SocketAddr::new(*ip, 53)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::upstream::tests::sockets;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 0, 7));

    #[test]
    fn own_addresses_are_no_upstreams() {
        let own =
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
            assert_eq!(plan_upstream(text, &own), expected, "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_pod_gets_no_loopback_address_from_the_hosts_file() {
        let fake =
            async |ip| crate::dns::upstream::tests::fake(ip, Some(ResponseCode::NoError)).await.0;
        let question = Question::plain("no-such-host.test.".parse().unwrap(), RecordType::A);
        let machine = [127, 0, 1, 1];
        let loopback = [127, 0, 0, 1];
        let real = [192, 0, 2, 1];
        for (stub, uplink, expected) in [
            (machine, Some(real), Some(real)),
            (loopback, Some(real), Some(real)),
            (real, Some(loopback), Some(real)),
            (loopback, Some(loopback), Some(loopback)),
            (loopback, None, Some(loopback)),
            ([127, 0, 0, 2], Some(real), Some([127, 0, 0, 2])),
            (machine, None, None),
        ] {
            let uplinks = futures::future::join_all(uplink.map(fake)).await;
            let reply =
                ask_host(&[fake(stub).await], || uplinks, &question, &sockets()).await.reply;
            let found = reply.answers.first().and_then(|record| record.data.ip_addr());
            assert_eq!(found, expected.map(IpAddr::from), "{stub:?} {uplink:?}");
        }
        let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let question = Question::plain(Name::from_ascii(host + ".lan.").unwrap(), RecordType::A);
        let dnsmasq = fake(machine).await;
        let reply =
            ask_host(&[fake(machine).await], || vec![dnsmasq], &question, &sockets()).await.reply;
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
        forwarder.places = Places::new(1, 1);
        // A query that waits for a server that never answers.
        let _waiting = forwarder.places.take(CLIENT).unwrap();
        let name = Name::from_ascii("example.org.").unwrap();
        let reply = forwarder.forward(CLIENT, name, RecordType::A).await;
        assert_eq!(reply.code, ResponseCode::ServFail);
        assert!(forwarder.upstream.lock().read_at.is_none(), "nobody was asked");
    }
}
