//! The one way in which NetworkPolicies and the mesh take part in a pod's life.
//!
//! `pod` holds Kubernetes' rules and knows no mesh. It calls [`AddOn::on_sandbox`] around the
//! start and the end of a pod's network. An add-on that follows a running pod gives its worker a
//! [`Companion`], whose [`Wishes`] are plain data.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use skiff_api::pod::uid;

use crate::error::StepError;
use crate::runtime::ContainerSpec;

/// The types of the conditions that add-ons set.
pub(crate) const CONDITIONS: [&str; 1] = [skiff_api::mesh::CONDITION];

/// A step in the life of a sandbox's network. Each may come more than once.
#[derive(Clone, Copy)]
pub(crate) enum SandboxStep<'a> {
    /// It is about to get its interface.
    Attaching,
    /// It has these addresses.
    Attached(&'a [IpAddr]),
    /// The pod's containers have ended for good, and it still has its interface.
    Ending,
    /// Its interface is gone.
    Detached,
}

/// Makes a pod's worker plan again.
pub(crate) type WakeWorker = Arc<dyn Fn() + Send + Sync>;

#[async_trait]
pub(crate) trait AddOn: Send + Sync {
    /// The pod's life goes on when this returns. An error fails the step, which is tried again.
    async fn on_sandbox(&self, pod: &Pod, step: SandboxStep<'_>) -> Result<(), StepError>;

    /// Completes a container before it is created.
    async fn extend_container_spec(
        &self,
        _: &Pod,
        _: &Container,
        _: &mut ContainerSpec,
    ) -> Result<(), StepError> {
        Ok(())
    }

    /// The add-on's part in the worker of one pod.
    fn companion(self: Arc<Self>, _: WakeWorker) -> Option<Box<dyn Companion>> {
        None
    }
}

pub(crate) trait Companion: Send + Sync {
    /// Is called before each plan.
    fn observe_pod(
        &mut self,
        pod: &Pod,
        sandbox: &Sandbox<'_>,
        now: Timestamp,
    ) -> CompanionRequests;

    /// Completes the next `status` of the pod.
    fn add_to_status(&self, status: &mut PodStatus, pod: &Pod, now: Timestamp);
}

/// A worker's knowledge of its pod's sandbox.
pub(crate) struct Sandbox<'a> {
    /// Its process, while it runs.
    pub(crate) pid: Option<i32>,
    /// Empty until it is connected.
    pub(crate) addresses: Vec<IpAddr>,
    /// The handler of its RuntimeClass.
    pub(crate) handler: &'a str,
    /// Whether any container has been started in it.
    pub(crate) has_begun: bool,
    /// The most time that an ending pod may still take.
    pub(crate) grace: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct CompanionRequests {
    /// No container may start yet.
    pub(crate) holds_starts: bool,
    /// The grace period before a restart, in place of the pod's own.
    pub(crate) restart_grace: Option<Duration>,
    /// The time at which the companion wants its next call.
    pub(crate) due: Option<Timestamp>,
    /// Reason and message of an Event.
    pub(crate) warning: Option<(&'static str, String)>,
}

#[async_trait]
impl AddOn for skiff_policy::Gate {
    async fn on_sandbox(&self, pod: &Pod, step: SandboxStep<'_>) -> Result<(), StepError> {
        match step {
            SandboxStep::Attaching => self.before_attach(pod).await.map_err(StepError::other)?,
            SandboxStep::Attached(addresses) => self.attached(pod, addresses).await,
            SandboxStep::Ending => {}
            SandboxStep::Detached => self.detached(uid(pod)).await,
        }
        Ok(())
    }
}
