//! The startup probe of the gateway's pods. It succeeds when the gateway serves its first routing
//! table.
//!
//! In a rollout, the old pod stops only after the new pod on its node is ready. So the new pod must
//! not be ready before it has taken over the node's ports.
//!
//! An HTTP probe cannot detect this takeover. Both pods accept connections on the same admin port,
//! so the old pod could answer for the new one. Instead, the gateway opens a Unix socket that is
//! named after its pod. The probe is a command that waits for this socket.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use skiff_api::gateway::STARTUP_PROBE;
use tracing::warn;

/// How long one run of the startup probe waits for the gateway before it reports a failure. It is
/// shorter than `timeoutSeconds` in the pod's spec, so that the probe ends before it is killed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts to connect. The probe has to poll, because the kernel does not
/// announce a new socket.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// If this process was started as the startup probe of a gateway's pod, runs the probe and returns
/// its exit code. Otherwise returns `None`.
///
/// Call this before parsing the command line, because the probe's arguments contain `--help`.
pub fn run_startup_probe_if_asked() -> Option<ExitCode> {
    let arguments = std::env::args_os().skip(1);
    if !arguments.eq(STARTUP_PROBE.iter().skip(1).copied()) {
        return None;
    }
    let pod = std::env::var("SKIFF_POD_NAME").unwrap_or_default();
    if wait_for_signal(&pod, PROBE_TIMEOUT) {
        return Some(ExitCode::SUCCESS);
    }
    eprintln!("the gateway has not yet read its routes from the API server; see the pod's log");
    Some(ExitCode::FAILURE)
}

/// The gateway uses this Unix socket to tell its startup probe that it has started. The socket
/// closes when this value is dropped.
#[derive(Default)]
pub(crate) struct StartupSignal {
    socket: Option<UnixListener>,
}

impl StartupSignal {
    /// Lets the startup probe of `pod` succeed, by opening the Unix socket that the probe tries to
    /// connect to. It does nothing if `pod` is `None`, because a gateway outside a pod has no
    /// probe.
    pub(crate) fn let_probe_succeed(&mut self, pod: Option<&str>) {
        let Some(pod) = pod else { return };
        if self.socket.is_some() {
            return;
        }
        match socket_address(pod).and_then(|address| UnixListener::bind_addr(&address)) {
            Ok(socket) => self.socket = Some(socket),
            Err(error) => warn!(%error, "cannot open the socket for the pod's startup probe"),
        }
    }
}

/// Waits until the gateway in `pod` signals that it has started, which it does by opening a Unix
/// socket. Returns `false` if the timeout passes first.
fn wait_for_signal(pod: &str, timeout: Duration) -> bool {
    let began = Instant::now();
    loop {
        // Try to connect to the gateway's Unix socket. The gateway never calls `accept`, but the
        // kernel completes the connection as soon as the socket is listening.
        if socket_address(pod).and_then(|address| UnixStream::connect_addr(&address)).is_ok() {
            return true;
        }
        if began.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// Returns the address of the pod's socket. It is an abstract Unix socket, which disappears with
/// its process. So a restarted container cannot inherit the socket of the previous container.
fn socket_address(pod: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("skiff-gateway/started/{pod}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_pod_does_not_answer_for_the_new_pod() {
        let old_pod = format!("old-{}", rand::random::<u64>());
        let new_pod = format!("new-{}", rand::random::<u64>());
        let mut old_gateway = StartupSignal::default();
        old_gateway.let_probe_succeed(Some(&old_pod));
        assert!(!wait_for_signal(&new_pod, Duration::ZERO));

        let mut new_gateway = StartupSignal::default();
        new_gateway.let_probe_succeed(Some(&new_pod));
        assert!(wait_for_signal(&new_pod, Duration::ZERO));
    }
}
