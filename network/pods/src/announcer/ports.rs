//! Reserves the ports that LoadBalancer Services use on the node's own addresses. Reports these
//! ports in an annotation of the Node.
//!
//! If a server on the host used such a port, the service proxy's rules would silently take its
//! traffic away. So this module binds a socket to the port. A successful bind proves that no server
//! uses the port, and a server that starts later fails with a clear error. The socket never
//! listens.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Patch, PatchParams};
use nix::libc;
use serde_json::json;
use skiff_api::load_balancer::{Frontend, RESERVED, UNAVAILABLE};
use skiff_client::{Api, chain};
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::announcer::view::LoadBalancerPortsAndAddresses;

/// The maximum number of ports that one node reserves for LoadBalancer Services. Each port needs a
/// file descriptor, and space in an annotation of the Node.
const MAX_RESERVED_PORTS: usize = 256;
/// The delay before the next attempt to reserve a port that is in use. Polling is needed because
/// the kernel does not report when a port becomes free.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Reserves the ports that `duties_rx` lists, and updates the Node's annotation when the
/// reservations change. Never returns.
pub(crate) async fn reconcile_port_reservations(
    node_name: &str,
    client: Client,
    mut duties_rx: watch::Receiver<LoadBalancerPortsAndAddresses>,
) {
    let nodes = Api::<Node>::all(client);
    let mut reservations = Reservations::default();
    let mut retry_at = None;
    loop {
        tokio::select! {
            Ok(()) = duties_rx.changed() => {}
            () = skiff_util::clock::sleep_until(retry_at) => {}
        }
        let duties = duties_rx.borrow_and_update().clone();
        let report = reservations.ensure_ports_reserved(&duties.frontends);
        let mut is_done = reservations.busy.is_empty();
        if report != duties.reported_ports {
            let report = (!report.is_empty()).then_some(report);
            let patch = Patch::Merge(json!({"metadata": {"annotations": {RESERVED: report}}}));
            if let Err(err) = nodes.patch(node_name, &PatchParams::default(), &patch).await {
                warn!(error = chain(&err), "cannot report the ports of load balancers, will retry");
                is_done = false;
            }
        }
        retry_at = (!is_done).then(|| skiff_util::clock::after(Instant::now(), RETRY_DELAY));
    }
}

#[derive(Default)]
struct Reservations {
    reserved_sockets: BTreeMap<Frontend, Option<Socket>>,
    /// The desired ports that could not be reserved, usually because another process uses them.
    busy: Vec<Frontend>,
}

impl Reservations {
    /// Reserves the desired ports and releases all other ports. Returns the text of the Node's
    /// annotation, which lists the reserved and the unavailable ports.
    fn ensure_ports_reserved(&mut self, desired: &BTreeSet<Frontend>) -> String {
        self.reserved_sockets.retain(|frontend, _| desired.contains(frontend));
        let missing: Vec<_> = desired
            .iter()
            .filter(|frontend| !self.reserved_sockets.contains_key(frontend))
            .collect();
        let room = MAX_RESERVED_PORTS - self.reserved_sockets.len();
        if missing.len() > room {
            warn!(
                "cannot reserve all ports, because load balancers want more than \
                 {MAX_RESERVED_PORTS} ports on this node; configure an address pool, so that \
                 LoadBalancer Services get addresses of their own"
            );
        }
        self.busy.clear();
        for frontend in missing.into_iter().take(room) {
            match bind_reservation_socket(frontend) {
                Ok(socket) => drop(self.reserved_sockets.insert(frontend.clone(), socket)),
                Err(error) => {
                    debug!(%frontend, %error, "cannot reserve a port");
                    self.busy.push(frontend.clone());
                }
            }
        }
        let busy = self.busy.iter().map(|frontend| format!("{frontend}{UNAVAILABLE}"));
        self.reserved_sockets
            .keys()
            .map(Frontend::to_string)
            .chain(busy)
            .collect::<Vec<_>>()
            .join(",")
    }
}

/// Binds a socket to the frontend's address and port. Returns `None` if the kernel does not support
/// the protocol. In that case no server can use the port, so no reservation is needed.
fn bind_reservation_socket(frontend: &Frontend) -> io::Result<Option<Socket>> {
    let (type_, protocol) = match frontend.protocol.as_str() {
        "UDP" => (Type::DGRAM, libc::IPPROTO_UDP),
        "SCTP" => (Type::STREAM, libc::IPPROTO_SCTP),
        _ => (Type::STREAM, libc::IPPROTO_TCP),
    };
    let socket =
        match Socket::new(Domain::for_address(frontend.socket), type_, Some(protocol.into())) {
            Err(err) if err.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(None),
            other => other?,
        };
    // Enable `SO_REUSEADDR` during the bind, so that recently closed connections do not block the
    // port. Disable it afterwards, so that no other socket can share the port.
    socket.set_reuse_address(type_ == Type::STREAM)?;
    socket.bind(&frontend.socket.into())?;
    socket.set_reuse_address(false)?;
    Ok(Some(socket))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_belongs_to_its_first_user() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = server.local_addr().unwrap();
        let desired = BTreeSet::from([Frontend { socket, protocol: "TCP".into() }]);
        let mut reservations = Reservations::default();
        assert_eq!(
            reservations.ensure_ports_reserved(&desired),
            format!("{socket}/TCP unavailable")
        );
        drop(server);
        assert_eq!(reservations.ensure_ports_reserved(&desired), format!("{socket}/TCP"));
        assert_eq!(TcpListener::bind(socket).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(reservations.ensure_ports_reserved(&BTreeSet::new()), "");
        TcpListener::bind(socket).unwrap();
    }
}
