//! The interface through which add-ons (NetworkPolicies and the mesh) take part in a pod's
//! lifecycle.
//!
//! The module `pod` implements Kubernetes' rules and knows nothing about the mesh. It calls
//! [`AddOn::on_sandbox`] while it sets up and removes a pod's network. An add-on that needs to
//! observe a running pod gives the pod worker a [`PodObserver`]. The companion tells the worker what
//! it needs through plain data, the `CompanionRequests`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use skiff_api::pod::uid;

use crate::error::AgentStepError;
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
    /// Tells the add-on about a step of the sandbox's network. The pod worker waits until this call
    /// returns. If the call fails, the step fails and is tried again.
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> Result<(), AgentStepError>;

    /// Lets the add-on change the `ContainerSpec` of a container before the container is created.
    async fn extend_container_spec(
        &self,
        _: &Pod,
        _: &Container,
        _: &mut ContainerSpec,
    ) -> Result<(), AgentStepError> {
        Ok(())
    }

    /// Creates the object that represents this add-on in one pod's worker. Returns `None` if the
    /// add-on does not observe running pods.
    fn new_pod_observer(self: Arc<Self>, _: WakeWorker) -> Option<Box<dyn PodObserver>> {
        None
    }
}

/// The part of an add-on that lives in one pod's worker and observes that pod.
pub(crate) trait PodObserver: Send + Sync {
    /// Shows the companion the pod's current state, and returns the companion's requests. The pod
    /// worker calls this before each plan.
    fn observe_pod(
        &mut self,
        pod: &Pod,
        sandbox: &Sandbox<'_>,
        now: Timestamp,
    ) -> PodObserverRequests;

    /// Adds the add-on's information, such as a condition, to the pod's next `status`.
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
    /// If the pod is terminating, the longest time that it may still take to stop.
    pub(crate) grace: Option<Duration>,
}

/// The requests of a [`PodObserver`] to its pod worker.
#[derive(Default)]
pub(crate) struct PodObserverRequests {
    /// If true, the pod worker must not start any container yet.
    pub(crate) holds_starts: bool,
    /// The grace period for containers that are stopped for a restart. If set, it overrides the
    /// pod's grace period.
    pub(crate) restart_grace: Option<Duration>,
    /// The time at which the pod worker should call the companion again.
    pub(crate) due: Option<Timestamp>,
    /// The reason and the message of a warning Event that the pod worker should record.
    pub(crate) warning: Option<(&'static str, String)>,
}

#[async_trait]
impl AddOn for skiff_policy::Gate {
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> Result<(), AgentStepError> {
        match step {
            SandboxStep::Attaching => {
                self.before_attach(pod).await.map_err(AgentStepError::other)?
            }
            SandboxStep::Attached(addresses) => self.attached(pod, addresses).await,
            SandboxStep::Ending => {}
            SandboxStep::Detached => self.detached(uid(pod)).await,
        }
        Ok(())
    }
}
