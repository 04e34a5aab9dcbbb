//! Checks whether this machine can reach a master's port, and whether the two clocks agree.
//! `skiff check` shows the results. A node that cannot join uses them to explain its error.

use std::net::SocketAddr;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822;
use kube::client::Body;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time-out for connecting to a master, and also for its response.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The advice to open a firewall. It applies to a silent port, because a firewall may drop packets.
/// It also applies to an unreachable port, because a firewall may reject packets.
const OPEN_FIREWALL_ADVICE: &str =
    "open the port in the master's firewall (`skiff check` there prints the command)";

/// The result of an attempt to connect to a master's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    /// A process accepts connections on the port.
    Open,
    /// The machine refuses connections.
    Closed,
    /// The connection attempt times out without a response.
    Silent,
    /// The network reports that the machine cannot be reached.
    Unreachable,
}

impl PortState {
    /// Returns a description of the problem and advice on how to fix it, or `None` if the port is
    /// open.
    pub(crate) fn problem_and_fix(self, master: SocketAddr) -> Option<(String, String)> {
        let port = master.port();
        let host = master.ip();
        match self {
            Self::Open => None,
            _ if skiff_agent::address::is_shared(host) => Some((
                format!(
                    "no master answers at {master}; NAT gives the same address {host} to many \
                     VMs, so it cannot identify the master"
                ),
                "use the master's address in a network that both machines share".to_owned(),
            )),
            Self::Closed => Some((
                format!("nothing listens on port {port} of {host}"),
                "start the master, or correct the address".to_owned(),
            )),
            Self::Silent => Some((
                format!("{host} does not answer on port {port}"),
                format!("start that machine, or {OPEN_FIREWALL_ADVICE}"),
            )),
            Self::Unreachable => Some((
                format!("this machine cannot reach {host}"),
                format!(
                    "connect both machines to one network, correct the address, or \
                     {OPEN_FIREWALL_ADVICE}"
                ),
            )),
        }
    }
}

/// Tries to connect to a master, and returns the state of its port.
pub(crate) async fn probe_port(master: SocketAddr) -> PortState {
    match timeout(TIMEOUT, TcpStream::connect(master)).await {
        Ok(Ok(_)) => PortState::Open,
        Ok(Err(error)) => match error.kind() {
            std::io::ErrorKind::ConnectionRefused => PortState::Closed,
            std::io::ErrorKind::TimedOut => PortState::Silent,
            _ => PortState::Unreachable,
        },
        Err(_) => PortState::Silent,
    }
}

/// Returns the number of seconds by which this machine's clock is ahead of the server's clock.
/// Returns `None` if the server does not report its time.
pub(crate) async fn seconds_ahead_of_server(client: &kube::Client) -> Option<i64> {
    let request = http::Request::get("/healthz").body(Body::empty()).ok()?;
    let response = timeout(TIMEOUT, client.send(request)).await.ok()?.ok()?;
    let date = response.headers().get(http::header::DATE)?.to_str().ok()?;
    let server_time = rfc2822::DateTimeParser::new().parse_timestamp(date).ok()?;
    Some(Timestamp::now().as_second() - server_time.as_second())
}

/// Describes each master that cannot be reached, together with a fix. Returns an empty string if
/// all masters can be reached.
pub(crate) async fn describe_unreachable_masters(masters: &[SocketAddr]) -> String {
    let mut problems = Vec::new();
    for master in masters {
        let problem = probe_port(*master).await.problem_and_fix(*master);
        problems.extend(problem.map(|(what, fix)| format!("{what}: {fix}")));
    }
    problems.join("; ")
}

/// The advice on how to fix the problem that [`explain_if_pods_cannot_reach_api`] reports.
pub(crate) const FIX_FOR_POD_API_ACCESS: &str =
    "start the master with a --node-ip that all nodes reach";

/// Describes the problem if this node reaches a master at a `given` address, but no master at an
/// `advertised` address. The node then works, but its pods cannot use the API, because pods connect
/// to the advertised addresses.
pub(crate) async fn explain_if_pods_cannot_reach_api(
    given: &[SocketAddr],
    advertised: &[SocketAddr],
) -> Option<String> {
    let first = advertised.first()?;
    if given.iter().any(|address| advertised.contains(address)) {
        return None;
    }
    let reached = first_reachable_master(given).await?;
    first_reachable_master(advertised).await.is_none().then(|| {
        format!(
            "pods on this node cannot use the API: its master answers at {reached}, but not at \
             {first}, which it advertises"
        )
    })
}

async fn first_reachable_master(masters: &[SocketAddr]) -> Option<SocketAddr> {
    for master in masters {
        if probe_port(*master).await == PortState::Open {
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
        assert_eq!(probe_port(address).await, PortState::Open);
        assert_eq!(describe_unreachable_masters(&[address]).await, "");
        let closed = skiff_test_needs::Port::reserve();
        let message = describe_unreachable_masters(&[closed.address()]).await;
        assert!(
            message.starts_with(&format!("nothing listens on port {}", closed.number)),
            "{message}"
        );

        let open = [address];
        let closed = [closed.address()];
        assert!(explain_if_pods_cannot_reach_api(&open, &closed).await.is_some());
        assert!(FIX_FOR_POD_API_ACCESS.contains("--node-ip"));
        assert_eq!(explain_if_pods_cannot_reach_api(&open, &open).await, None);
        assert_eq!(explain_if_pods_cannot_reach_api(&closed, &open).await, None);
    }
}
