//! Cluster DNS: each node runs its own DNS server, on a loopback address.
//!
//! Pods and host processes send their queries to 10.96.0.10:53. The nftables rules in
//! [`crate::rules::base`] redirect these queries to the node's server. DNS therefore works without
//! any running pod, and queries for cluster names never leave the node. The module [`mod@answer`]
//! resolves the cluster's names without any I/O. The module [`forward`] sends all other queries to
//! the host's name servers.
//!
//! After a start, the server cannot know whether a name is missing until all Services are listed.
//! It must not respond with NXDOMAIN, because clients treat that response as final. Queries that
//! depend on Services therefore wait for the list. If no master responds in time, these queries get
//! SERVFAIL, as they would from CoreDNS.
//!
//! The server records which names each pod has looked up, for `skiffctl trace`; see
//! [`skiff_network_host::lookups`].

pub mod answer;
mod exchange;
pub mod forward;
mod own_names;
mod places;
mod tcp;
mod upstream;
mod wire;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use parking_lot::RwLock;
use rand::seq::SliceRandom;
use skiff_network_host::{local, lookups};
use skiff_util::ip::Family;
use skiff_util::panics::{Work, guard};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::view::View;
use answer::{Answer, Zone, answer, to_lowercase_text};
use exchange::{DnsQuestion, DnsResponse};
use forward::{Forwarder, Reply};
use places::PerClientLimiter;

/// The port that the DNS server tries first. Any other port would also work, but a constant port
/// keeps existing conntrack entries valid after a restart.
pub(crate) const PREFERRED_PORT: u16 = 10053;

/// Queries wait for the list of Services only this long after the server's start. Later, such
/// queries fail at once.
const LISTING_GRACE: Duration = Duration::from_secs(5);

/// A DNS server whose sockets are already bound. It starts to answer queries when `serve` is
/// called.
pub(crate) struct DnsServer {
    udp: UdpSocket,
    tcp: TcpListener,
    address: SocketAddr,
    handler: QueryHandler,
}

impl DnsServer {
    /// Creates a DNS server that uses the same port for UDP and TCP, on a loopback address.
    ///
    /// The server answers from `view`, the cache of Services and endpoints. The caller must set the
    /// channel `listed` to `true` when that cache contains all Services.
    pub(crate) fn bind(
        zone: Zone,
        view: Arc<RwLock<View>>,
        listed: watch::Receiver<bool>,
    ) -> io::Result<Self> {
        let ip = local::loopback(Family::of(zone.cluster_dns)).addr();
        let bind_port = |port| {
            let address = SocketAddr::new(ip, port);
            Self::bind_at(address, zone.clone(), Arc::clone(&view), listed.clone(), None)
        };

        // If the preferred port is taken, port 0 lets the kernel pick a free UDP port. That port
        // may still be taken for TCP, so there are several attempts.
        let mut result = bind_port(PREFERRED_PORT);
        for _ in 0..4 {
            if result.is_ok() {
                break;
            }
            result = bind_port(0);
        }
        result
    }

    /// Binds the server to `address`. If `allowed_machines` is set, the server answers only those
    /// machines and the cluster's pods. Otherwise, it answers all clients.
    pub(crate) fn bind_at(
        address: SocketAddr,
        zone: Zone,
        view: Arc<RwLock<View>>,
        listed: watch::Receiver<bool>,
        allowed_machines: Option<watch::Receiver<BTreeSet<IpAddr>>>,
    ) -> io::Result<Self> {
        let (udp, tcp, address) = bind_udp_and_tcp(address)?;
        let handler = QueryHandler {
            forwarder: Forwarder::new(zone.cluster_dns, vec![address]),
            zone,
            view,
            listed,
            listing_deadline: skiff_util::clock::after(Instant::now(), LISTING_GRACE),
            waiting_queries: PerClientLimiter::default(),
            allowed_machines,
        };
        Ok(Self { udp, tcp, address, handler })
    }

    /// Returns the address and port that the server listens on.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Like [`Self::serve`], but also watches the cluster's custom host names and stub zones
    /// through `client`.
    ///
    /// `settings_file` stores a copy of these settings, for a later start when no master can be
    /// reached.
    pub(crate) async fn serve_and_watch_dns_settings(
        self,
        client: kube::Client,
        settings_file: Option<PathBuf>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let watching = self.handler.forwarder.watch_custom_dns_settings(client, settings_file);
        tokio::select! {
            ended = self.serve(cancel) => ended,
            never = watching => match never {},
        }
    }

    /// Answers queries over UDP and TCP until `cancel` is cancelled.
    pub(crate) async fn serve(self, cancel: CancellationToken) -> anyhow::Result<()> {
        let handler = Arc::new(self.handler);
        let mut server = Server::new(UdpHandler(Arc::clone(&handler)));
        server.register_socket(self.udp);
        tokio::select! {
            () = cancel.cancelled() => server.shutdown_gracefully().await?,
            ended = server.block_until_done() => ended?,
            never = tcp::serve_tcp_clients(self.tcp, handler, PerClientLimiter::for_sockets()) => match never {},
        }
        Ok(())
    }
}

/// Binds a UDP socket and a TCP listener to the same port. Also returns their address, because the
/// kernel chooses the port if `address` has port 0.
fn bind_udp_and_tcp(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener, SocketAddr)> {
    let udp = UdpSocket::from_std(bind_socket(address, Type::DGRAM)?.into())?;
    let address = udp.local_addr()?;
    let tcp = bind_socket(address, Type::STREAM)?;
    tcp.listen(nix::libc::SOMAXCONN)?;
    Ok((udp, TcpListener::from_std(tcp.into())?, address))
}

fn bind_socket(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    if address.is_ipv6() {
        // The node's DNS server uses a fixed IPv6 address that no interface has. Only a route makes
        // the address local. Binding to such an address needs the option `IPV6_FREEBIND`.
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Produces the response to each DNS query, for both UDP and TCP.
struct QueryHandler {
    zone: Zone,
    view: Arc<RwLock<View>>,
    /// Becomes `true` when `view` contains all Services.
    listed: watch::Receiver<bool>,
    /// The time after which queries no longer wait for the list of Services.
    listing_deadline: Instant,
    forwarder: Forwarder,
    /// Limits the number of queries that wait for the list of Services.
    waiting_queries: PerClientLimiter,
    /// The machines that may use the server in addition to pods. This is set only for a server that
    /// other machines can reach. `None` allows all clients.
    allowed_machines: Option<watch::Receiver<BTreeSet<IpAddr>>>,
}

impl QueryHandler {
    fn is_client_allowed(&self, client: IpAddr) -> bool {
        let Some(allowed_machines) = &self.allowed_machines else { return true };
        let is_allowed_machine = allowed_machines.borrow().contains(&client);
        is_allowed_machine || self.is_pod(client)
    }

    fn is_pod(&self, client: IpAddr) -> bool {
        self.zone.cluster_cidr.iter().any(|pod_range| pod_range.contains(&client))
    }

    /// Records a pod's query for the addresses of a name, so that `skiffctl trace` can find out
    /// which Services the pod calls.
    fn record_lookup(&self, client: IpAddr, question: &DnsQuestion, reply: &Reply) {
        if !question.kind.is_ip_addr() || !self.is_pod(client) {
            return;
        }
        // A resolver asks for both IPv4 and IPv6 addresses, and most names have only one kind. So a
        // successful response without an address is neither a success nor a failure of the lookup.
        let has_address = reply.answers.iter().any(|record| record.record_type().is_ip_addr());
        if has_address || reply.code != ResponseCode::NoError {
            lookups::record(client, to_lowercase_text(&question.name), has_address);
        }
    }

    /// Validates a DNS request, resolves its question, and sends the response to the client.
    async fn respond_to_request(
        &self,
        request: &Request,
        responses: impl ResponseHandler,
    ) -> ResponseInfo {
        let client = request.src().ip();
        let response: DnsResponse = match wire::parse_question(request) {
            Err(code) => code.into(),
            Ok(_) if !self.is_client_allowed(client) => ResponseCode::Refused.into(),
            Ok(question) => {
                let name = &question.name;
                let resolving = self.resolve_question(client, &question);
                // A panic fails only this query.
                let result =
                    guard(Work::Request, || format!("DNS query for {name}"), resolving).await;
                let response = result.unwrap_or_else(|_| ResponseCode::ServFail.into());
                self.record_lookup(client, &question, &response.reply);
                response
            }
        };
        wire::send_response_within_limit(request, response, responses).await
    }

    /// Returns the complete response to a question from `client`. The response comes from the
    /// cluster's own data, or from another name server.
    async fn resolve_question(&self, client: IpAddr, question: &DnsQuestion) -> DnsResponse {
        // After a start, wait for the list of Services if the answer depends on that list.
        let needs_missing_list =
            || !*self.listed.borrow() && self.zone.depends_on_services(&question.name);
        if needs_missing_list()
            && let Some(_permit) = self.waiting_queries.try_acquire(client)
        {
            let mut listed = self.listed.clone();
            let _ = timeout_at(self.listing_deadline, listed.wait_for(|listed| *listed)).await;
        }
        if needs_missing_list() {
            return ResponseCode::ServFail.into();
        }

        // The block releases the lock before the next `await`.
        let local_answer = {
            let view = self.view.read();
            answer(&question.name, question.kind, &self.zone, &view)
        };
        let mut response = match local_answer {
            Answer::Records { answers, additionals } => {
                Reply { authoritative: true, answers, additionals, ..Reply::default() }.into()
            }
            Answer::NoData => self.negative_response(ResponseCode::NoError),
            Answer::NoName => self.negative_response(ResponseCode::NXDomain),
            Answer::Elsewhere => self.forwarder.forward_question(client, question).await,
            Answer::Alias { records, target } => {
                // The alias is a name in the cluster, but its target is an external name. Resolve
                // the target, and put the alias records before the target's records.
                let mut reply = self.forwarder.forward(client, target, question.kind).await;
                reply.answers.splice(0..0, records);
                // The queried name is an ExternalName Service, which exists even if its external
                // target does not. So do not respond with NXDOMAIN. Otherwise, the client would try
                // its next search domain, and might find an unrelated host.
                if reply.code == ResponseCode::NXDomain {
                    reply.code = ResponseCode::NoError;
                }
                reply.into()
            }
        };

        // Most clients use the first address, so shuffle the addresses to spread the load. Other
        // records, such as aliases, must remain before the addresses.
        let answers = &mut response.reply.answers;
        let last_other_record =
            answers.iter().rposition(|record| !record.record_type().is_ip_addr());
        let first_address = last_other_record.map_or(0, |index| index + 1);
        answers[first_address..].shuffle(&mut rand::rng());
        response
    }

    /// Returns a response that has no answers, only this `code` and the zone's SOA record.
    fn negative_response(&self, code: ResponseCode) -> DnsResponse {
        let authorities = vec![self.zone.authority()];
        Reply { authoritative: true, code, authorities, ..Reply::default() }.into()
    }
}

/// An adapter that passes the UDP queries from the hickory library to the [`QueryHandler`]. The
/// module [`tcp`] uses the same handler.
struct UdpHandler(Arc<QueryHandler>);

#[async_trait::async_trait]
impl RequestHandler for UdpHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        responses: R,
    ) -> ResponseInfo {
        self.0.respond_to_request(request, responses).await
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::RecordType;

    use super::*;

    #[tokio::test]
    async fn a_masters_server_refuses_machines_that_are_no_kubelets() {
        let pods = "10.244.0.0/16".parse().unwrap();
        let services = "10.96.0.0/12".parse().unwrap();
        let zone = Zone::new("cluster.local", [10, 96, 0, 10].into(), pods, services);
        let local_address = SocketAddr::from(([127, 0, 0, 1], 0));
        let (machines_tx, machines) = watch::channel([].into());
        let bind = |_| {
            let listed = watch::channel(true).1;
            DnsServer::bind_at(
                local_address,
                zone.clone(),
                Arc::default(),
                listed,
                Some(machines.clone()),
            )
            .ok()
        };
        let server = (0..9).find_map(bind).unwrap();
        let client = UdpSocket::bind(local_address).await.unwrap();
        assert!(server.handler.is_client_allowed([10, 244, 7, 2].into()));
        client.connect(server.address()).await.unwrap();
        tokio::spawn(server.serve(CancellationToken::new()));
        let mut question = Message::query();
        let mut answer = [0; 512];
        question.add_query(Query::query("ns.dns.cluster.local.".parse().unwrap(), RecordType::A));
        for expected in [ResponseCode::Refused, ResponseCode::NoError] {
            client.send(&question.to_vec().unwrap()).await.unwrap();
            let length = client.recv(&mut answer).await.unwrap();
            assert_eq!(Message::from_vec(&answer[..length]).unwrap().response_code, expected);
            machines_tx.send_replace([local_address.ip()].into());
        }
    }
}
