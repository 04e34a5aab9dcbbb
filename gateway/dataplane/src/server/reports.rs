//! Gives reports, such as the metrics, to the agent of the same node.
//!
//! A report shows the traffic of all namespaces, so its readers need a permission. The agent
//! already has a TLS port and checks permissions, so it serves the reports for the gateway and the
//! mesh proxy. These two run in the agent's network namespace, where each report has an abstract
//! Unix socket. A client connects, and reads the report until the socket is closed.
//!
//! Only a process of the proxy's own user, which is root, gets a report. A TCP port for local
//! clients would not be enough, because a route can make the gateway connect to such a port.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

/// The delay before another attempt to bind the socket or to accept a connection. During an update,
/// the old pod still has the socket's name, and the kernel does not announce when it becomes free.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time that a client has to read a report. Clients are served one after the other.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the result of `render` to each client of the Unix socket `name`. Never returns.
pub async fn offer_report<F>(name: &str, render: impl Fn() -> F)
where
    F: Future<Output = io::Result<Bytes>>,
{
    let listener = loop {
        match UnixListener::bind(name) {
            Ok(listener) => break listener,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    loop {
        let Ok((client, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if let Err(error) = send_report(client, render()).await {
            tracing::debug!(%error, "cannot send a report to the agent");
        }
    }
}

async fn send_report(
    mut client: UnixStream,
    report: impl Future<Output = io::Result<Bytes>>,
) -> io::Result<()> {
    if client.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let report = report.await?;
    timeout(WRITE_TIMEOUT, client.write_all(&report)).await?
}
