//! The way from this machine to a master: port, certificate and clock. `skiff
//! check` shows it, and a node that cannot join explains its error with it.

use std::net::SocketAddr;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822;
use kube::client::Body;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time-out for a connection, and for an answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A firewall that drops packets looks silent, and one that rejects them unreachable.
const OPEN_FIREWALL: &str =
    "open the port in its firewall (`skiff check` there prints the command)";

/// State of a master's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    /// Somebody listens.
    Open,
    /// The machine refuses connections.
    Closed,
    /// There is no answer.
    Silent,
    /// There is no way to the machine.
    Unreachable,
}

impl Port {
    /// The problem and its fix, unless the port is open.
    pub(crate) fn problem(self, master: SocketAddr) -> Option<(String, String)> {
        let port = master.port();
        let host = master.ip();
        match self {
            Self::Open => None,
            _ if skiff_agent::address::is_shared(host) => Some((
                format!("no master answers at {master}, and many VMs have {host} for themselves"),
                "use the master's address in a network of both machines".to_owned(),
            )),
            Self::Closed => Some((
                format!("nothing listens on port {port} of {host}"),
                "start the master, or correct the address".to_owned(),
            )),
            Self::Silent => Some((
                format!("{host} does not answer on port {port}"),
                format!("start that machine, or {OPEN_FIREWALL}"),
            )),
            Self::Unreachable => Some((
                format!("there is no way to {host}"),
                format!(
                    "connect both machines to one network, correct the address, or {OPEN_FIREWALL}"
                ),
            )),
        }
    }
}

/// Tries to connect to a master.
pub(crate) async fn port(master: SocketAddr) -> Port {
    match timeout(TIMEOUT, TcpStream::connect(master)).await {
        Ok(Ok(_)) => Port::Open,
        Ok(Err(error)) => match error.kind() {
            std::io::ErrorKind::ConnectionRefused => Port::Closed,
            std::io::ErrorKind::TimedOut => Port::Silent,
            _ => Port::Unreachable,
        },
        Err(_) => Port::Silent,
    }
}

/// Seconds by which this machine's clock is ahead of the server's; `None` if the
/// server does not tell its time.
pub(crate) async fn clock_ahead(client: &kube::Client) -> Option<i64> {
    let request = http::Request::get("/healthz").body(Body::empty()).ok()?;
    let answer = timeout(TIMEOUT, client.send(request)).await.ok()?.ok()?;
    let date = answer.headers().get(http::header::DATE)?.to_str().ok()?;
    let theirs = rfc2822::DateTimeParser::new().parse_timestamp(date).ok()?;
    Some(Timestamp::now().as_second() - theirs.as_second())
}

/// The masters that cannot be reached, with the fix for each; empty if all can.
pub(crate) async fn explain(masters: &[SocketAddr]) -> String {
    let mut problems = Vec::new();
    for master in masters {
        let problem = port(*master).await.problem(*master);
        problems.extend(problem.map(|(what, fix)| format!("{what}: {fix}")));
    }
    problems.join("; ")
}

/// The fix for a [`problem_of_pods`].
pub(crate) const FIX_FOR_PODS: &str = "start the master with a --node-ip that all nodes reach";

/// The problem of a node that reaches a master as `given`, but none as `advertised`. The node
/// works, while its pods cannot use the API.
pub(crate) async fn problem_of_pods(
    given: &[SocketAddr],
    advertised: &[SocketAddr],
) -> Option<String> {
    let first = advertised.first()?;
    if given.iter().any(|one| advertised.contains(one)) {
        return None;
    }
    let reached = first_open(given).await?;
    first_open(advertised).await.is_none().then(|| {
        format!(
            "pods on this node cannot use the API: its master answers at {reached}, but not at \
             {first}, which it advertises"
        )
    })
}

async fn first_open(masters: &[SocketAddr]) -> Option<SocketAddr> {
    for master in masters {
        if port(*master).await == Port::Open {
            return Some(*master);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_closed_port_is_named() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(port(address).await, Port::Open);
        assert_eq!(explain(&[address]).await, "");
        let closed = skiff_test_needs::Port::reserve();
        let told = explain(&[closed.address()]).await;
        assert!(told.starts_with(&format!("nothing listens on port {}", closed.number)), "{told}");

        let open = [address];
        let closed = [closed.address()];
        assert!(problem_of_pods(&open, &closed).await.is_some());
        assert!(FIX_FOR_PODS.contains("--node-ip"));
        assert_eq!(problem_of_pods(&open, &open).await, None);
        assert_eq!(problem_of_pods(&closed, &open).await, None);
    }
}
