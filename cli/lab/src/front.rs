//! The front proxy of a lab forwards a loopback port of the host to the masters. With this port,
//! one kubeconfig on the host works with any running master. The caller decides which master gets
//! each connection.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

use crate::netns;

/// Listens on the host's loopback `port`, and runs `forward` with the listener until `forward`
/// returns.
///
/// `switch` names the network namespace with the bridge that connects the lab's machines. The port
/// is first bound in the host's network namespace. Then the process enters the namespace `switch`,
/// where it can reach the masters. The listener keeps working, because a socket stays in its
/// original namespace.
pub(crate) fn serve<F: Future<Output = io::Result<()>>>(
    switch: &str,
    port: u16,
    forward: impl FnOnce(tokio::net::TcpListener) -> F,
) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    listener.set_nonblocking(true)?;
    netns::enter(switch)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move { forward(tokio::net::TcpListener::from_std(listener)?).await })
}
