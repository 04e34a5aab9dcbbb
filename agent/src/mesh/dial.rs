//! Opens the connections to a pod for probes, lifecycle hooks and calls from the API server.
//!
//! If the pod is a mesh member, the socket is created inside the pod's network namespace. There,
//! the capture rules let the socket bypass the mesh. No packet from outside the pod can imitate
//! such a connection. The connection also works while the mesh proxy is down.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use skiff_mesh_capture::{Namespace, Phase};
use skiff_util::ip::Family;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;

/// The time to live (TTL) of the agent's packets to a pod. The rules for NetworkPolicies recognize
/// the gateway by the TTL 255, and some machines use that value as their default.
const TTL: i32 = 64;

/// The pods on this node that take part in the mesh, oldest first. `connect` looks up its
/// destination address here, to find the network namespace for the socket. The list is global, like
/// the kernel's routing table. So any code can connect to a pod by its address alone.
static MEMBERS: Mutex<Vec<Arc<RegisteredMember>>> = Mutex::new(Vec::new());

struct RegisteredMember {
    addresses: Vec<IpAddr>,
    namespace: Namespace,
    phase_rx: watch::Receiver<Option<Phase>>,
}

/// Connects to a pod on this node, and bypasses the mesh if the pod is a member. In both cases, the
/// pod sees the node's address as the source.
pub(crate) async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let found = MEMBERS.lock().iter().rfind(|member| member.addresses.contains(&to.ip())).cloned();
    let Some(member) = found else { return connect_from_node(to).await };
    let mut phase_rx = member.phase_rx.clone();
    let has_rules = (phase_rx.wait_for(Option::is_some).await)
        .is_ok_and(|phase| matches!(*phase, Some(Phase::Member | Phase::Leaving)));
    if !has_rules {
        return connect_from_node(to).await;
    }
    // Enter the pod's namespace on a blocking thread. The main thread must not do it, because
    // Docker treats the main thread's namespace as the node's.
    let socket =
        tokio::task::spawn_blocking(move || member.namespace.inbound(source_address_for(to)?));
    socket.await??.connect(to).await
}

/// Connects to `host` on behalf of the pod whose address is `pod_ip`. Only a connection to that pod
/// bypasses the mesh. So a probe aimed at another pod must still pass the other pod's access rules.
pub(crate) async fn connect_to_host(
    host: &str,
    port: u16,
    pod_ip: Option<IpAddr>,
) -> io::Result<TcpStream> {
    match pod_ip.filter(|pod_ip| host.parse() == Ok(*pod_ip)) {
        Some(pod_ip) => connect((pod_ip, port).into()).await,
        None => TcpStream::connect((host, port)).await,
    }
}

/// Registers a sandbox, so that [`connect`] can find it. The sandbox is unregistered when this
/// value is dropped.
pub(super) struct MemberRegistration(Arc<RegisteredMember>);

impl MemberRegistration {
    pub(super) fn new(
        addresses: &[IpAddr],
        namespace: Namespace,
        phase_rx: watch::Receiver<Option<Phase>>,
    ) -> Self {
        let entry =
            Arc::new(RegisteredMember { addresses: addresses.to_vec(), namespace, phase_rx });
        MEMBERS.lock().push(entry.clone());
        Self(entry)
    }
}

impl Drop for MemberRegistration {
    fn drop(&mut self) {
        MEMBERS.lock().retain(|member| !Arc::ptr_eq(member, &self.0));
    }
}

/// Connects from the node's own network namespace, with a TTL that differs from the gateway's.
async fn connect_from_node(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if to.is_ipv4() {
        setsockopt(&socket, sockopt::Ipv4Ttl, &TTL)?;
    } else {
        setsockopt(&socket, sockopt::Ipv6Ttl, &TTL)?;
    }
    socket.connect(to).await
}

/// Returns the address from which the node would send packets to `to`. This only looks up the
/// route, and sends no packet.
fn source_address_for(to: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Family::of(to.ip()).unspecified(), 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}
