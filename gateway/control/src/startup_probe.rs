//! The startup probe of the gateway's pods. It succeeds when the gateway serves its first table.
//!
//! In a rollout, the old pod stops only after the new pod on its node is ready. So the new pod must
//! not be ready before it has taken over the node's ports.
//!
//! An HTTP probe cannot tell that. Both pods accept connections on the same admin port, so the old
//! pod could answer for the new one. Instead, the gateway opens a Unix socket that is named after
//! its pod, and the probe is a command that waits for this socket.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use skiff_api::gateway::STARTUP_PROBE;
use tracing::warn;

/// Time after which one run of the probe fails. It is shorter than the probe's `timeoutSeconds`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two attempts to connect. The kernel does not announce a new socket.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs the startup probe of a gateway's pod, if the program was started as that probe.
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

/// The gateway's side of the probe. The socket closes when this value is dropped.
#[derive(Default)]
pub(crate) struct StartupSignal {
    socket: Option<UnixListener>,
}

impl StartupSignal {
    /// Lets the probe of `pod` succeed. A gateway that runs outside a pod has no probe.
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

/// Returns whether the gateway in `pod` has signalled its start in time.
fn wait_for_signal(pod: &str, timeout: Duration) -> bool {
    let began = Instant::now();
    loop {
        // The connection succeeds although the gateway never accepts it.
        if socket_address(pod).and_then(|address| UnixStream::connect_addr(&address)).is_ok() {
            return true;
        }
        if began.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

/// An abstract socket disappears with its process, so a restarted container cannot inherit it.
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
