//! Runs the startup, readiness and liveness probes of all containers on the node.
//!
//! A process can be running and still be useless, for example because it hangs or is still loading
//! data. A *probe* is a regular check that finds this out. There are three kinds:
//! - The startup probe checks whether the container has finished starting. The other probes begin
//!   only after it has succeeded.
//! - The readiness probe checks whether the container is ready for requests.
//! - The liveness probe checks whether the container still works.
//!
//! If a startup or liveness probe fails too often, the container must be killed. This module only
//! reports a container's [`Health`] to its pod worker, and the pod worker acts on it.
//!
//! `scheduler.rs` decides when each probe runs, `check.rs` performs one run, `state.rs` counts the
//! results, and `events.rs` words them.
//!
//! Network probes connect from the node to any `host` that they specify. Only admission can reject
//! a `host`, through a Pod Security level of version v1.34 or later.

mod check;
mod events;
pub(crate) mod exec;
mod grpc;
mod health;
pub(crate) mod http;
mod scheduler;
mod state;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Probe};
use skiff_api::messages;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::events::{About, Recorder};
use crate::pause::PauseGate;
use crate::runtime::Runtime;
pub(crate) use health::{Health, KillCause, KillRequest};
use scheduler::{Command, ProbeScheduler};

/// The capacity of the probe scheduler's command queue. Senders wait while the queue is full.
const COMMAND_QUEUE_CAPACITY: usize = 256;

/// The three kinds of probes that a container can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeKind {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeKind {
    /// Returns the name of this kind of probe, as it appears in Events and metrics.
    fn display_name(self) -> &'static str {
        match self {
            Self::Startup => messages::STARTUP,
            Self::Readiness => messages::READINESS,
            Self::Liveness => messages::LIVENESS,
        }
    }
}

/// A running container that is to be probed, with everything that its probes need.
#[derive(Clone)]
pub(crate) struct Target {
    /// The pod and the container that Kubernetes Events about these probes refer to.
    pub about: About,
    /// The container's spec, which defines the probes.
    pub container: Container,
    /// The container's id in the runtime.
    pub id: String,
    /// The pod's IP address, to which network probes connect.
    pub host: Option<IpAddr>,
    /// The container's health when probing begins. After a restart of the agent, this is the health
    /// that the previous agent reported.
    pub known: Health,
    /// How long the container has been running when probing begins. A probe's `initialDelaySeconds`
    /// counts from the container's start.
    pub age: Duration,
    /// Tells when the container's pod is paused.
    pub pause_gate: PauseGate,
}

/// A callback that is called whenever the health of a container changes. Its arguments are the
/// pod's UID, the container's id and the new health.
pub(crate) type Report = Arc<dyn Fn(&str, &str, Health) + Send + Sync>;

/// Pod workers use this handle to start and stop the probing of containers. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Probes {
    commands_tx: mpsc::Sender<Command>,
}

impl Probes {
    /// Returns a `Probes` value for starting and stopping probes, and a future that runs all
    /// probes. The caller must spawn that future.
    pub(crate) fn new(
        runtime: Arc<dyn Runtime>,
        recorder: Recorder,
        report: Report,
        cancel: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (commands_tx, commands_rx) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let scheduler = ProbeScheduler::new(runtime, recorder, report);
        (Self { commands_tx }, scheduler.run(commands_rx, cancel))
    }

    /// Starts probing a container.
    pub(crate) async fn watch(&self, target: Target) {
        self.send_command(Command::StartProbing(Box::new(target))).await;
    }

    /// Stops the startup and liveness probes of a container that is being stopped. The container's
    /// readiness probe continues.
    pub(crate) async fn end(&self, id: &str) {
        self.send_command(Command::KeepOnlyReadinessProbe(id.to_owned())).await;
    }

    /// Stops all probes of the container with this id.
    pub(crate) async fn forget(&self, id: &str) {
        self.send_command(Command::StopProbing(id.to_owned())).await;
    }

    async fn send_command(&self, command: Command) {
        // Sending fails only while the agent shuts down. The command no longer matters then.
        drop(self.commands_tx.send(command).await);
    }
}

/// Returns the health of a container before its first probe. `status` is the container's status in
/// the API, which an earlier run of the agent may have written.
pub(crate) fn initial_health(container: &Container, status: Option<&ContainerStatus>) -> Health {
    let was_ready = status.is_some_and(|status| status.ready);
    let was_started = status.is_some_and(|status| status.started == Some(true));
    Health {
        ready: container.readiness_probe.as_ref().map(|_| was_ready),
        started: container.startup_probe.as_ref().map(|_| was_started),
        ..Health::default()
    }
}

/// Returns the container's probe of this kind, or `None` if its spec defines no such probe.
fn probe_spec(container: &Container, kind: ProbeKind) -> Option<&Probe> {
    match kind {
        ProbeKind::Startup => container.startup_probe.as_ref(),
        ProbeKind::Readiness => container.readiness_probe.as_ref(),
        ProbeKind::Liveness => container.liveness_probe.as_ref(),
    }
}

#[cfg(test)]
mod tests;
