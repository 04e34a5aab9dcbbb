//! Runs one probe: a command in the container, an HTTP request, a TCP connection, or a
//! gRPC health check. Connections go from the node to the pod's address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::Probe;
use skiff_api::messages::{self, COMMAND_TIMED_OUT, TIMEOUT};
use skiff_api::pod::port_number;
use tokio::time::{sleep, timeout};

use super::exec::{begin, ended};
use super::{Target, grpc, http};
use crate::env::expand;
use crate::runtime::Runtime;

/// Time for the runtime to start a command and to report its end.
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(120);

const NO_ADDRESS: &str = "the pod has no such port or no address";

/// Result of a probe; the texts appear in events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Success, possibly with a warning.
    Success(Option<String>),
    /// A negative answer, or none.
    Failure(String),
    /// The probe could not run, which says nothing about the container.
    Unknown(String),
}

impl Outcome {
    /// The label `result` in metrics.
    pub(super) fn word(&self) -> &'static str {
        match self {
            Self::Success(_) => "successful",
            Self::Failure(_) => "failed",
            Self::Unknown(_) => "unknown",
        }
    }
}

/// A prepared probe.
pub(super) struct Check {
    id: String,
    pod: Option<IpAddr>,
    timeout: Duration,
    action: Action,
}

enum Action {
    Exec(Vec<String>),
    Http(http::Request),
    Tcp(String, u16),
    Grpc {
        to: SocketAddr,
        service: String,
    },
    /// The probe has no valid target.
    Invalid(String),
}

impl Check {
    pub(super) fn of(probe: &Probe, target: &Target) -> Self {
        let timeout = u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1);
        let action = if let Some(exec) = &probe.exec {
            // As in the kubelet, a variable with `valueFrom` counts as empty.
            let value = |name: &str| {
                let found = target.container.env.iter().flatten().rfind(|one| one.name == name)?;
                Some(found.value.clone().unwrap_or_default())
            };
            Action::Exec(exec.command.iter().flatten().map(|word| expand(word, value)).collect())
        } else if let Some(get) = &probe.http_get {
            let request =
                http::Request::of(get, target.host, &target.container, http::Purpose::Probe);
            request.map_or_else(Action::Invalid, Action::Http)
        } else if let Some(socket) = &probe.tcp_socket {
            let host = socket.host.clone().filter(|host| !host.is_empty());
            let host = host.or(target.host.map(|host| host.to_string()));
            match host.zip(port_number(&socket.port, &target.container)) {
                Some((host, port)) => Action::Tcp(host, port),
                None => Action::Invalid(NO_ADDRESS.to_owned()),
            }
        } else if let Some(grpc) = &probe.grpc {
            match target.host.zip(u16::try_from(grpc.port).ok()) {
                Some(to) => Action::Grpc {
                    to: to.into(),
                    service: grpc.service.clone().unwrap_or_default(),
                },
                None => Action::Invalid(NO_ADDRESS.to_owned()),
            }
        } else {
            Action::Exec(Vec::new())
        };
        Self {
            id: target.id.clone(),
            pod: target.host,
            timeout: Duration::from_secs(timeout),
            action,
        }
    }

    pub(super) async fn run(self, runtime: &dyn Runtime) -> Outcome {
        match &self.action {
            Action::Exec(command) => self.exec(runtime, command).await,
            Action::Http(request) => self.get(request).await,
            Action::Tcp(host, port) => self.connect(host, *port).await,
            Action::Grpc { to, service } => match grpc::health(*to, service, self.timeout).await {
                Ok(()) => Outcome::Success(None),
                Err(error) => Outcome::Failure(error.to_string()),
            },
            Action::Invalid(why) => Outcome::Unknown(why.clone()),
        }
    }

    /// Runs the command. If the runtime cannot do that, the result is unknown.
    async fn exec(&self, runtime: &dyn Runtime, command: &[String]) -> Outcome {
        let in_time = self.timeout;
        let session = match timeout(RUNTIME_TIMEOUT, begin(runtime, &self.id, command)).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => return Outcome::Unknown(error.to_string()),
            Err(_) => {
                let message =
                    format!("the container runtime does not answer within {RUNTIME_TIMEOUT:?}");
                return Outcome::Unknown(message);
            }
        };
        let id = session.id.clone();
        // Only the time of the process counts. A child may keep its output open for longer.
        let result = tokio::select! {
            biased;
            result = ended(runtime, session) => Some(result),
            Ok(true) = runtime.exec_outlasts(&id, in_time) => None,
            // A process that never starts is a failure, as for the kubelet.
            () = sleep(in_time.saturating_add(RUNTIME_TIMEOUT)) => None,
        };
        match result {
            Some(Ok((0, _))) => Outcome::Success(None),
            // Docker reports a command that it cannot start as output.
            Some(Ok((_, output))) if output.starts_with("OCI runtime exec failed") => {
                Outcome::Unknown(output)
            }
            Some(Ok((_, output))) => Outcome::Failure(output),
            Some(Err(error)) => Outcome::Unknown(error.to_string()),
            None => {
                end(runtime, &id).await;
                let command = command.join(" ");
                let message =
                    format!("{COMMAND_TIMED_OUT}: {command:?} timed out after {in_time:?}");
                Outcome::Failure(message)
            }
        }
    }

    async fn get(&self, request: &http::Request) -> Outcome {
        match http::fetch(request, self.timeout).await {
            Ok(http::Answer { status: 200..300, .. }) => Outcome::Success(None),
            // A redirect to another host is not followed.
            Ok(http::Answer { status: 300..400, body, .. }) => {
                Outcome::Success(Some(format!("Probe terminated redirects, Response body: {body}")))
            }
            Ok(http::Answer { status, .. }) => {
                Outcome::Failure(messages::http_probe_failed(status))
            }
            Err(error) => Outcome::Failure(error.to_string()),
        }
    }

    async fn connect(&self, host: &str, port: u16) -> Outcome {
        let to = http::authority(host, port);
        match timeout(self.timeout, crate::mesh::connect_to_host(host, port, self.pod)).await {
            Ok(Ok(_)) => Outcome::Success(None),
            Ok(Err(error)) => Outcome::Failure(http::dial_error(&to, &error)),
            Err(_) => Outcome::Failure(format!("dial tcp {to}: i/o {TIMEOUT}")),
        }
    }
}

/// Time for killing a command after its time-out.
const END: Duration = Duration::from_secs(2);

/// Kills a command after its time-out, so that hanging commands do not accumulate in
/// the container.
async fn end(runtime: &dyn Runtime, session: &str) {
    match timeout(END, runtime.end_exec(session)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, session, "cannot end the command of a probe"),
        Err(_) => tracing::debug!(session, "cannot end the command of a probe"),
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

    async fn ask(probe: Value, host: Option<IpAddr>) -> Outcome {
        let probe: Probe = serde_json::from_value(probe).unwrap();
        Check::of(&probe, &target("a", host)).run(&FakeRuntime::new()).await
    }

    fn target(id: &str, host: Option<IpAddr>) -> Target {
        Target {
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
            let outcome = ask(probe.clone(), host).await;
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
        let begun = tokio::time::Instant::now();
        let outcome = Check::of(&probe, &target(&id, None)).run(&runtime).await;
        assert!(begun.elapsed() >= Duration::from_millis(3900), "the command has its full second");
        assert!(matches!(outcome, Outcome::Failure(_)), "{outcome:?}");
        let calls = runtime.calls();
        assert!(calls.last().unwrap().starts_with("end_exec exec-"), "{calls:?}");

        runtime.slow_creates(2 * RUNTIME_TIMEOUT);
        let outcome = Check::of(&probe, &target(&id, None)).run(&runtime).await;
        assert!(matches!(outcome, Outcome::Unknown(_)), "a silent runtime: {outcome:?}");
    }

    #[tokio::test]
    async fn tcp_probes_connect_to_the_given_host() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = server.local_addr().unwrap().port();
        let probe = json!({"tcpSocket": {"host": "localhost", "port": port}});
        assert_eq!(ask(probe, None).await, Outcome::Success(None));
    }

    #[test]
    fn commands_have_the_containers_variables() {
        let mut target = target("a", None);
        target.container.env =
            serde_json::from_value(json!([{"name": "P", "value": "1"}])).unwrap();
        let probe = json!({"exec": {"command": ["-p$(P)", "$$(P)", "$(date)"]}});
        let action = Check::of(&serde_json::from_value(probe).unwrap(), &target).action;
        assert!(matches!(action, Action::Exec(words) if words == ["-p1", "$(P)", "$(date)"]));
    }
}
