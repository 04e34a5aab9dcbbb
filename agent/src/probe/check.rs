//! Runs one probe once, and reports whether it has succeeded.
//!
//! A probe can check a container in four ways: it runs a command in the container, sends an HTTP
//! request, opens a TCP connection, or calls the gRPC health service. Connections go from the node
//! to the pod's address.
//!
//! A probe that cannot run at all is not a failure of the container. Its outcome is *unknown*.
//! Otherwise, a problem of the node could get a healthy container killed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ExecAction, GRPCAction, Probe, TCPSocketAction};
use skiff_api::messages::{self, COMMAND_TIMED_OUT, TIMEOUT};
use skiff_api::pod::port_number;
use tokio::time::{sleep, timeout};

use super::exec::{begin, ended};
use super::{Target, grpc, http};
use crate::env::expand;
use crate::pause::PauseGate;
use crate::runtime::Runtime;

/// The extra time that the container runtime gets to start a probe's command and to report its
/// exit. This time does not count towards the probe's own time-out.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(120);

/// The error for a TCP or gRPC probe whose destination cannot be determined.
const NO_ADDRESS: &str = "the container has no such port, or the pod has no IP address";

/// The result of one run of a probe. The strings appear in Events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The probe has succeeded. The string is an optional warning.
    Success(Option<String>),
    /// The container responded negatively, or did not respond.
    Failure(String),
    /// The probe could not run, so the container's health is unknown.
    Unknown(String),
}

impl Outcome {
    /// Returns the value of the label `result` in the probe metrics.
    pub(super) fn metric_label(&self) -> &'static str {
        match self {
            Self::Success(_) => "successful",
            Self::Failure(_) => "failed",
            Self::Unknown(_) => "unknown",
        }
    }
}

/// A probe whose command or destination has been resolved, so that it is ready to run.
pub(super) struct PreparedProbe {
    container_id: String,
    pod_ip: Option<IpAddr>,
    /// The probe's `timeoutSeconds`.
    timeout: Duration,
    action: ProbeAction,
    pause_gate: PauseGate,
}

/// The way in which a probe checks its container.
enum ProbeAction {
    /// Runs this command in the container.
    Exec(Vec<String>),
    /// Sends this HTTP `GET` request.
    Http(http::Request),
    /// Opens a TCP connection to this host and port.
    Tcp(String, u16),
    /// Calls the standard gRPC health service.
    Grpc { address: SocketAddr, service: String },
    /// The probe has no valid destination. The string explains why.
    Invalid(String),
}

impl ProbeAction {
    /// Resolves the command or the destination that `probe` specifies.
    fn from_probe(probe: &Probe, target: &Target) -> Self {
        if let Some(exec) = &probe.exec {
            Self::from_exec(exec, target)
        } else if let Some(get) = &probe.http_get {
            match http::Request::of(get, target.host, &target.container, http::Purpose::Probe) {
                Ok(request) => Self::Http(request),
                Err(error) => Self::Invalid(error.to_string()),
            }
        } else if let Some(socket) = &probe.tcp_socket {
            Self::from_tcp_socket(socket, target)
        } else if let Some(grpc) = &probe.grpc {
            Self::from_grpc(grpc, target)
        } else {
            Self::Exec(Vec::new())
        }
    }

    /// Replaces each `$(NAME)` in the probe's command by the container's environment variable.
    fn from_exec(exec: &ExecAction, target: &Target) -> Self {
        // The last definition of a name wins. As in the kubelet, a variable with `valueFrom` counts
        // as empty.
        let value_of = |name: &str| {
            let mut variables = target.container.env.iter().flatten();
            let variable = variables.rfind(|variable| variable.name == name)?;
            Some(variable.value.clone().unwrap_or_default())
        };
        let arguments = exec.command.iter().flatten();
        Self::Exec(arguments.map(|argument| expand(argument, value_of)).collect())
    }

    /// Resolves the destination of a TCP probe. The host is the pod, unless the probe sets another.
    fn from_tcp_socket(socket: &TCPSocketAction, target: &Target) -> Self {
        let explicit_host = socket.host.clone().filter(|host| !host.is_empty());
        let host = explicit_host.or_else(|| target.host.map(|pod_ip| pod_ip.to_string()));
        let port = port_number(&socket.port, &target.container);
        match (host, port) {
            (Some(host), Some(port)) => Self::Tcp(host, port),
            _ => Self::Invalid(NO_ADDRESS.to_owned()),
        }
    }

    /// Resolves the destination of a gRPC probe, which is always a port of the pod.
    fn from_grpc(grpc: &GRPCAction, target: &Target) -> Self {
        match (target.host, u16::try_from(grpc.port)) {
            (Some(pod_ip), Ok(port)) => Self::Grpc {
                address: SocketAddr::new(pod_ip, port),
                service: grpc.service.clone().unwrap_or_default(),
            },
            _ => Self::Invalid(NO_ADDRESS.to_owned()),
        }
    }
}

impl PreparedProbe {
    pub(super) fn new(probe: &Probe, target: &Target) -> Self {
        // One second is both the default and the minimum of the time-out.
        let timeout_seconds = u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1);
        Self {
            container_id: target.id.clone(),
            pod_ip: target.host,
            timeout: Duration::from_secs(timeout_seconds),
            action: ProbeAction::from_probe(probe, target),
            pause_gate: target.pause_gate.clone(),
        }
    }

    /// Runs the probe once, and returns its outcome.
    pub(super) async fn run(self, runtime: &dyn Runtime) -> Outcome {
        match &self.action {
            ProbeAction::Exec(command) => self.run_command(runtime, command).await,
            ProbeAction::Http(request) => self.send_http_request(request).await,
            ProbeAction::Tcp(host, port) => self.open_tcp_connection(host, *port).await,
            ProbeAction::Grpc { address, service } => {
                match grpc::check_health(*address, service, self.timeout).await {
                    Ok(()) => Outcome::Success(None),
                    Err(error) => Outcome::Failure(error.to_string()),
                }
            }
            ProbeAction::Invalid(message) => Outcome::Unknown(message.clone()),
        }
    }

    /// Runs the probe's command in the container. The probe succeeds if the command exits with
    /// code 0. If the runtime cannot run the command, the outcome is unknown.
    async fn run_command(&self, runtime: &dyn Runtime, command: &[String]) -> Outcome {
        // Start the command. A pause must not freeze it halfway, because Docker would then hang.
        let blocker = self.pause_gate.block_pauses().await;
        let starting = begin(runtime, &self.container_id, command);
        let session = match timeout(RUNTIME_TIMEOUT, starting).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => return Outcome::Unknown(error.to_string()),
            Err(_) => {
                let message =
                    format!("the container runtime did not respond within {RUNTIME_TIMEOUT:?}");
                return Outcome::Unknown(message);
            }
        };

        // Wait until the command exits or times out. The result is `None` after a time-out.
        let session_id = session.id.clone();
        let time_limit = self.timeout;
        let outlasts_limit = async {
            let has_started = runtime.exec_outlasts(&session_id, Duration::ZERO).await;
            drop(blocker);
            has_started?;
            runtime.exec_outlasts(&session_id, time_limit).await
        };
        let result = tokio::select! {
            biased;
            result = ended(runtime, session) => Some(result),
            // Only the run time of the command's own process counts towards the time-out. A child
            // process may keep the output open for longer.
            Ok(true) = outlasts_limit => None,
            // As in the kubelet, the probe also fails if its process never starts.
            () = sleep(time_limit.saturating_add(RUNTIME_TIMEOUT)) => None,
        };
        let Some(result) = result else {
            kill_timed_out_command(runtime, &session_id).await;
            let command = command.join(" ");
            let message =
                format!("{COMMAND_TIMED_OUT}: {command:?} timed out after {time_limit:?}");
            return Outcome::Failure(message);
        };

        let (exit_code, output) = match result {
            Ok(exit_code_and_output) => exit_code_and_output,
            Err(error) => return Outcome::Unknown(error.to_string()),
        };
        if exit_code == 0 {
            Outcome::Success(None)
        } else if output.starts_with("OCI runtime exec failed") {
            // If Docker cannot start a command, it writes this error as the command's output.
            Outcome::Unknown(output)
        } else {
            Outcome::Failure(output)
        }
    }

    /// Sends the probe's HTTP request. The probe succeeds if the status code is between 200 and
    /// 399.
    async fn send_http_request(&self, request: &http::Request) -> Outcome {
        match http::get_following_redirects(request, self.timeout).await {
            Ok(http::Answer { status: 200..300, .. }) => Outcome::Success(None),
            // `get_following_redirects` does not follow a redirect to another host. Such a redirect
            // counts as a success with a warning.
            Ok(http::Answer { status: 300..400, body, .. }) => {
                Outcome::Success(Some(format!("Probe terminated redirects, Response body: {body}")))
            }
            Ok(http::Answer { status, .. }) => {
                Outcome::Failure(messages::http_probe_failed(status))
            }
            Err(error) => Outcome::Failure(error.to_string()),
        }
    }

    /// Opens a TCP connection. The probe succeeds if the connection is accepted in time.
    async fn open_tcp_connection(&self, host: &str, port: u16) -> Outcome {
        let address = http::host_and_port(host, port);
        match timeout(self.timeout, crate::mesh::connect_to_host(host, port, self.pod_ip)).await {
            Ok(Ok(_)) => Outcome::Success(None),
            Ok(Err(error)) => Outcome::Failure(http::dial_error_message(&address, &error)),
            Err(_) => Outcome::Failure(format!("dial tcp {address}: i/o {TIMEOUT}")),
        }
    }
}

/// The time that the container runtime gets to kill a probe's command that has timed out.
const KILL_COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Kills a probe's command that has timed out, so that hanging commands do not accumulate in the
/// container. A failure is only logged.
async fn kill_timed_out_command(runtime: &dyn Runtime, session: &str) {
    match timeout(KILL_COMMAND_TIMEOUT, runtime.end_exec(session)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, session, "cannot kill a probe's timed-out command")
        }
        Err(_) => tracing::debug!(
            session,
            "the container runtime did not kill the command of a probe in time"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use serde_json::{Value, json};
    use tokio::net::TcpListener;

    use super::*;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    async fn run_probe_once(probe: Value, host: Option<IpAddr>) -> Outcome {
        let probe: Probe = serde_json::from_value(probe).unwrap();
        PreparedProbe::new(&probe, &probe_target("a", host)).run(&FakeRuntime::new()).await
    }

    fn probe_target(id: &str, host: Option<IpAddr>) -> Target {
        Target {
            pause_gate: Default::default(),
            age: Duration::ZERO,
            about: crate::events::About::default(),
            container: Default::default(),
            id: id.to_owned(),
            host,
            known: Default::default(),
        }
    }

    #[tokio::test]
    async fn probes_that_cannot_run_are_no_failures() {
        let host = Some(IpAddr::from([127, 0, 0, 1]));
        let cases = [
            (json!({"httpGet": {"port": "nope"}}), host),
            (json!({"httpGet": {"port": 80}}), None),
            (json!({"tcpSocket": {"port": "nope"}}), host),
            (json!({"tcpSocket": {"port": 80}}), None),
            (json!({"grpc": {"port": 80}}), None),
            (json!({"exec": {"command": ["true"]}}), None),
        ];
        for (probe, host) in cases {
            let outcome = run_probe_once(probe.clone(), host).await;
            assert!(matches!(outcome, Outcome::Unknown(_)), "{probe}: {outcome:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commands_are_killed_after_the_time_out() {
        let runtime = FakeRuntime::new();
        runtime.add_image("img");
        let spec = ContainerSpec { image: "img".into(), ..ContainerSpec::default() };
        let id = runtime.create(&spec).await.unwrap();
        runtime.start(&id).await.unwrap();
        let probe = serde_json::from_value(json!({"exec": {"command": ["sleep", "9"]}})).unwrap();
        runtime.slow_creates(Duration::from_millis(2900));
        let started_at = tokio::time::Instant::now();
        let outcome = PreparedProbe::new(&probe, &probe_target(&id, None)).run(&runtime).await;
        assert!(
            started_at.elapsed() >= Duration::from_millis(3900),
            "the time that the runtime needs to start the command does not count towards the \
             time-out"
        );
        assert!(matches!(outcome, Outcome::Failure(_)), "{outcome:?}");
        let calls = runtime.calls();
        assert!(calls.last().unwrap().starts_with("end_exec exec-"), "{calls:?}");

        runtime.slow_creates(2 * RUNTIME_TIMEOUT);
        let outcome = PreparedProbe::new(&probe, &probe_target(&id, None)).run(&runtime).await;
        assert!(
            matches!(outcome, Outcome::Unknown(_)),
            "a runtime that does not respond must give an unknown outcome: {outcome:?}"
        );
    }

    #[tokio::test]
    async fn tcp_probes_connect_to_the_given_host() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = server.local_addr().unwrap().port();
        let probe = json!({"tcpSocket": {"host": "localhost", "port": port}});
        assert_eq!(run_probe_once(probe, None).await, Outcome::Success(None));
    }

    #[test]
    fn commands_have_the_containers_variables() {
        let mut target = probe_target("a", None);
        target.container.env =
            serde_json::from_value(json!([{"name": "P", "value": "1"}])).unwrap();
        let probe = json!({"exec": {"command": ["-p$(P)", "$$(P)", "$(date)"]}});
        let action = PreparedProbe::new(&serde_json::from_value(probe).unwrap(), &target).action;
        assert!(matches!(action, ProbeAction::Exec(words) if words == ["-p1", "$(P)", "$(date)"]));
    }
}
