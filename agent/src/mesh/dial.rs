//! Connects probes, hooks and the API server's calls to a pod.
//!
//! For a member the socket is made inside its namespace, where the rules let it pass. No packet
//! from outside can imitate that, and it works while the mesh's process is down.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use parking_lot::Mutex;
use skiff_ip::Family;
use skiff_mesh_capture::{Namespace, Phase};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::blocking;

/// The members, oldest first. Global like the routing table, for which it stands in.
static MEMBERS: Mutex<Vec<Arc<RegisteredMember>>> = Mutex::new(Vec::new());

struct RegisteredMember {
    addresses: Vec<IpAddr>,
    namespace: Namespace,
    phase_rx: watch::Receiver<Option<Phase>>,
}

/// Connects to a pod of this node on its own behalf. It sees the node's address either way.
pub(crate) async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let found = MEMBERS.lock().iter().rfind(|member| member.addresses.contains(&to.ip())).cloned();
    let Some(member) = found else { return TcpStream::connect(to).await };
    let mut phase_rx = member.phase_rx.clone();
    let has_rules = (phase_rx.wait_for(Option::is_some).await)
        .is_ok_and(|phase| matches!(*phase, Some(Phase::Member | Phase::Leaving)));
    if !has_rules {
        return TcpStream::connect(to).await;
    }
    // Not on the main thread, whose namespace Docker takes for the node's.
    let socket = blocking::spawn(move || member.namespace.inbound(source_address_for(to)?));
    socket.await??.connect(to).await
}

/// Connects for the pod at `pod_ip`. A probe that names another pod must pass that one's guards.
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

/// Makes a sandbox known to [`connect`] until dropped.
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

/// The node's address on the route to a pod. Sends nothing.
fn source_address_for(to: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Family::of(to.ip()).unspecified(), 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}
