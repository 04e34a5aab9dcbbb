//! Add-ons are the agent's optional features: NetworkPolicies and the service mesh. This interface
//! lets them take part in a pod's lifecycle.
//!
//! The module `pod` implements Kubernetes' rules and knows nothing about the mesh. It calls
//! [`AddOn::handle_sandbox_network_step`] while it sets up and removes a pod's network.
//!
//! Some add-ons also need to observe a running pod. Such an add-on gives a [`PodObserver`] to the
//! task that manages the pod (the pod worker). The observer returns its requests to the worker as
//! plain data, in `PodObserverRequests`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use skiff_api::pod::uid;

use crate::runtime::ContainerSpec;

/// The types of the pod conditions that add-ons set.
pub(crate) const CONDITIONS: [&str; 1] = [skiff_api::mesh::CONDITION];

/// A step in the lifecycle of a sandbox's network. An add-on may be told of the same step more than
/// once.
#[derive(Clone, Copy)]
pub(crate) enum SandboxStep<'a> {
    /// The sandbox is about to get its network interface.
    Attaching,
    /// The sandbox is attached to the pod network, and has these addresses.
    Attached(&'a [IpAddr]),
    /// The pod's containers have exited and will not restart. The sandbox still has its network
    /// interface.
    Ending,
    /// The sandbox's network interface has been removed.
    Detached,
}

/// A callback that wakes a pod worker, so that the worker plans again.
pub(crate) type WakeWorker = Arc<dyn Fn() + Send + Sync>;

/// An extension that takes part in the lifecycle of pods, such as the mesh.
#[async_trait]
pub(crate) trait AddOn: Send + Sync {
    /// Lets this extension act when a pod's network is set up or removed. `step` says how far the
    /// setup or removal has come. The pod worker waits until this call returns. If the call fails,
    /// the step fails and is tried again.
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> anyhow::Result<()>;

    /// Lets the add-on change the `ContainerSpec` of a container before the container is created.
    async fn extend_container_spec(
        &self,
        _: &Pod,
        _: &Container,
        _: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        Ok(())
    }

    /// Creates the object through which this extension observes one running pod. Returns `None` if
    /// the extension does not observe running pods.
    fn new_pod_observer(self: Arc<Self>, _: WakeWorker) -> Option<Box<dyn PodObserver>> {
        None
    }
}

/// Observes one pod for an extension of the agent, such as the service mesh. The task that manages
/// the pod owns the observer and calls it.
pub(crate) trait PodObserver: Send + Sync {
    /// Shows this observer the pod's current state, and returns what the observer asks the pod
    /// worker to do. The pod worker calls this each time before it decides on its next actions.
    fn observe_pod(
        &mut self,
        pod: &Pod,
        sandbox: &Sandbox<'_>,
        now: Timestamp,
    ) -> PodObserverRequests;

    /// Adds what this observer reports about the pod, such as a condition, to the pod's next
    /// `status`.
    fn add_to_status(&self, status: &mut PodStatus, pod: &Pod, now: Timestamp);
}

/// The facts that a pod worker knows about its pod's sandbox.
pub(crate) struct Sandbox<'a> {
    /// The ID of the sandbox's process, or `None` if the sandbox is not running.
    pub(crate) pid: Option<i32>,
    /// The pod's IP addresses. The list is empty until the sandbox is attached to the network.
    pub(crate) addresses: Vec<IpAddr>,
    /// The handler of the pod's RuntimeClass.
    pub(crate) handler: &'a str,
    /// Whether any container has been started in the sandbox.
    pub(crate) has_begun: bool,
    /// The maximum time that a terminating pod may still take to stop.
    pub(crate) grace: Option<Duration>,
}

/// A [`PodObserver`]'s requests to the task that manages the pod. For example, the observer can ask
/// the task not to start containers yet.
#[derive(Default)]
pub(crate) struct PodObserverRequests {
    /// If true, the pod worker must not start any container yet.
    pub(crate) holds_starts: bool,
    /// The grace period for containers that are stopped for a restart. If set, it overrides the
    /// pod's grace period.
    pub(crate) restart_grace: Option<Duration>,
    /// The time at which the pod worker should call `PodObserver::observe_pod` again.
    pub(crate) due: Option<Timestamp>,
    /// The reason and the message of a warning Event that the pod worker should record.
    pub(crate) warning: Option<(&'static str, String)>,
}

#[async_trait]
impl AddOn for skiff_network_policy::Gate {
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> anyhow::Result<()> {
        match step {
            SandboxStep::Attaching => self.before_attach(pod).await?,
            SandboxStep::Attached(addresses) => self.attached(pod, addresses).await,
            SandboxStep::Ending => {}
            SandboxStep::Detached => self.detached(uid(pod)).await,
        }
        Ok(())
    }
}
