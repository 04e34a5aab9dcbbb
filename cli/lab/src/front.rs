//! Front proxy of a lab: a loopback port of the host, so that one kubeconfig
//! works on the host with any running master. The caller decides to which
//! master each connection goes.

use std::io;
use std::net::{Ipv4Addr, TcpListener};

use crate::netns;

/// Runs `forward` with the listening port until it ends. The port is bound in
/// the host's namespace. Then the process enters that of the switch, which can
/// reach the masters; a socket stays in the namespace in which it was created.
pub fn serve<F: Future<Output = io::Result<()>>>(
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
