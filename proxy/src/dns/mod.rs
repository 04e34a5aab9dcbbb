//! Cluster DNS: one server per node, on the node's loopback.
//!
//! Pods and host processes send queries to 10.96.0.10:53. The rules redirect them to
//! this server ([`crate::rules::base`]), so DNS works without any running pod, and
//! queries never leave the node. [`mod@answer`] resolves names of the cluster and is
//! pure; [`forward`] sends all other queries to the host's name servers.
//!
//! Until all Services are listed, a missing name proves nothing, and clients would treat
//! NXDOMAIN as final. Queries that depend on Services therefore wait after a start, and get
//! SERVFAIL if no master answers in time, as from CoreDNS.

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
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use rand::seq::SliceRandom;
use skiff_hostnet::local;
use skiff_ip::Family;
use skiff_panics::{Work, guard};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::view::View;
use answer::{Answer, Zone, answer};
use exchange::{Question, Response};
use forward::{Forwarder, Reply};
use places::Places;

/// Preferred port on the private address. Any other works as well, but a constant one keeps
/// flows working after a restart.
pub(crate) const PREFERRED_PORT: u16 = 10053;

/// Time after the start during which queries wait for the list of Services.
const LISTING_GRACE: Duration = Duration::from_secs(5);

/// A server that is bound to its port, and answers once `serve` runs.
pub struct DnsServer {
    udp: UdpSocket,
    tcp: TcpListener,
    address: SocketAddr,
    handler: Handler,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for DnsServer {}
impl std::panic::RefUnwindSafe for DnsServer {}

impl DnsServer {
    /// Binds a loopback port for both UDP and TCP. `listed` becomes true when the view
    /// has all Services.
    pub fn bind(
        zone: Zone,
        view: Arc<RwLock<View>>,
        listed: watch::Receiver<bool>,
    ) -> io::Result<Self> {
        let ip = local::loopback(Family::of(zone.cluster_dns)).addr();
        let bind = |port| {
            let address = SocketAddr::new(ip, port);
            Self::bind_at(address, zone.clone(), Arc::clone(&view), listed.clone(), None)
        };
        // The port may be free only for UDP; then another one is tried.
        (0..4).fold(bind(PREFERRED_PORT), |bound, _| bound.or_else(|_| bind(0)))
    }

    /// Binds `address`. With `machines`, the server answers only these and pods.
    pub(crate) fn bind_at(
        address: SocketAddr,
        zone: Zone,
        view: Arc<RwLock<View>>,
        listed: watch::Receiver<bool>,
        machines: Option<watch::Receiver<BTreeSet<IpAddr>>>,
    ) -> io::Result<Self> {
        let (udp, tcp, address) = bind_both(address)?;
        let handler = Handler {
            forwarder: Forwarder::new(zone.cluster_dns, vec![address]),
            zone,
            view,
            listed,
            grace_ends: skiff_clock::after(Instant::now(), LISTING_GRACE),
            waiting: Places::default(),
            machines,
        };
        Ok(Self { udp, tcp, address, handler })
    }

    /// The server's address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Like [`Self::serve`], with the host names and stub zones of the cluster of `client`.
    pub(crate) async fn serve_cluster(
        self,
        client: kube::Client,
        copy: Option<PathBuf>,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let follow = self.handler.forwarder.follow(client, copy);
        tokio::select! {
            ended = self.serve(cancel) => ended,
            never = follow => match never {},
        }
    }

    /// Answers queries until cancelled.
    pub async fn serve(self, cancel: CancellationToken) -> anyhow::Result<()> {
        let handler = Arc::new(self.handler);
        let mut server = Server::new(UdpHandler(Arc::clone(&handler)));
        server.register_socket(self.udp);
        tokio::select! {
            () = cancel.cancelled() => server.shutdown_gracefully().await?,
            ended = server.block_until_done() => ended?,
            never = tcp::serve(self.tcp, handler, Places::for_sockets()) => match never {},
        }
        Ok(())
    }
}

fn bind_both(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener, SocketAddr)> {
    let udp = UdpSocket::from_std(bind(address, Type::DGRAM)?.into())?;
    let address = udp.local_addr()?;
    let tcp = bind(address, Type::STREAM)?;
    tcp.listen(nix::libc::SOMAXCONN)?;
    Ok((udp, TcpListener::from_std(tcp.into())?, address))
}

fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    if address.is_ipv6() {
        // A route makes the address local; no interface has it.
        socket.set_freebind_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

struct Handler {
    zone: Zone,
    view: Arc<RwLock<View>>,
    listed: watch::Receiver<bool>,
    grace_ends: Instant,
    forwarder: Forwarder,
    /// Queries that wait for `listed`.
    waiting: Places,
    /// The clients besides pods, for a server that the network can reach.
    machines: Option<watch::Receiver<BTreeSet<IpAddr>>>,
}

impl Handler {
    fn admits(&self, client: IpAddr) -> bool {
        self.machines.as_ref().is_none_or(|machines| machines.borrow().contains(&client))
            || self.zone.cluster_cidr.iter().any(|pods| pods.contains(&client))
    }

    /// Checks a request, and sends its response.
    async fn handle(&self, request: &Request, responses: impl ResponseHandler) -> ResponseInfo {
        let reply = match wire::question(request) {
            Ok(_) if !self.admits(request.src().ip()) => ResponseCode::Refused.into(),
            Ok(question) => {
                let name = &question.name;
                let reply = self.respond(request.src().ip(), &question);
                let reply = guard(Work::Request, || format!("DNS query for {name}"), reply).await;
                reply.unwrap_or_else(|_| ResponseCode::ServFail.into())
            }
            Err(code) => code.into(),
        };
        wire::send(request, reply, responses).await
    }

    /// The complete response to a query.
    async fn respond(&self, client: IpAddr, question: &Question) -> Response {
        let is_unknown = || !*self.listed.borrow() && self.zone.needs_services(&question.name);
        if is_unknown()
            && let Some(_place) = self.waiting.take(client)
        {
            let mut listed = self.listed.clone();
            let _ = timeout_at(self.grace_ends, listed.wait_for(|listed| *listed)).await;
        }
        if is_unknown() {
            return ResponseCode::ServFail.into();
        }
        let found = {
            let view = self.view.read().unwrap_or_else(PoisonError::into_inner);
            answer(&question.name, question.kind, &self.zone, &view)
        };
        let mut response = match found {
            Answer::Records { answers, additionals } => {
                Reply { authoritative: true, answers, additionals, ..Reply::default() }.into()
            }
            Answer::NoData => self.negative(ResponseCode::NoError),
            Answer::NoName => self.negative(ResponseCode::NXDomain),
            Answer::Elsewhere => self.forwarder.relay(client, question).await,
            Answer::Alias { records, target } => {
                // The alias belongs to the cluster, but its target does not.
                let mut reply = self.forwarder.forward(client, target, question.kind).await;
                reply.answers.splice(0..0, records);
                // After NXDOMAIN a client would search on, and might find another host.
                if reply.code == ResponseCode::NXDomain {
                    reply.code = ResponseCode::NoError;
                }
                reply.into()
            }
        };
        // Most clients take the first address. Aliases stay in front of them.
        let answers = &mut response.reply.answers;
        let last = answers.iter().rposition(|record| !record.record_type().is_ip_addr());
        answers[last.map_or(0, |at| at + 1)..].shuffle(&mut rand::rng());
        response
    }

    fn negative(&self, code: ResponseCode) -> Response {
        let authorities = vec![self.zone.authority()];
        Reply { authoritative: true, code, authorities, ..Reply::default() }.into()
    }
}

/// Passes the queries that hickory receives over UDP to the handler, which [`tcp`] uses too.
struct UdpHandler(Arc<Handler>);

#[async_trait::async_trait]
impl RequestHandler for UdpHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        responses: R,
    ) -> ResponseInfo {
        self.0.handle(request, responses).await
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
        let own = SocketAddr::from(([127, 0, 0, 1], 0));
        let (machines_tx, machines) = watch::channel([].into());
        let bind = |_| {
            let listed = watch::channel(true).1;
            DnsServer::bind_at(own, zone.clone(), Arc::default(), listed, Some(machines.clone()))
                .ok()
        };
        let server = (0..9).find_map(bind).unwrap();
        let client = UdpSocket::bind(own).await.unwrap();
        assert!(server.handler.admits([10, 244, 7, 2].into()));
        client.connect(server.address()).await.unwrap();
        tokio::spawn(server.serve(CancellationToken::new()));
        let mut question = Message::query();
        let mut answer = [0; 512];
        question.add_query(Query::query("ns.dns.cluster.local.".parse().unwrap(), RecordType::A));
        for expected in [ResponseCode::Refused, ResponseCode::NoError] {
            client.send(&question.to_vec().unwrap()).await.unwrap();
            let length = client.recv(&mut answer).await.unwrap();
            assert_eq!(Message::from_vec(&answer[..length]).unwrap().response_code, expected);
            machines_tx.send_replace([own.ip()].into());
        }
    }
}
