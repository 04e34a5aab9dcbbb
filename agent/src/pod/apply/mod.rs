//! Performs the steps of a pod's plan, such as starting or stopping a container.
//!
//! The planner only decides what must happen to a pod. This module does the work: it calls Docker,
//! the pod network and the API server. The pod worker runs each step as a *job*, and receives the
//! job's result.
//!
//! A job can be interrupted at any time, for example because the agent restarts. So every job is
//! safe to repeat. If an interrupted job has already created a container, the next job finds that
//! container by its name, and adopts or replaces it.
//!
//! The main files follow the life of a pod:
//! - `sandbox.rs` prepares the pod's volumes, sandbox and network.
//! - `volume_sources.rs` reads the objects and tokens that the volumes need.
//! - `image.rs` finds or pulls the image of a container.
//! - `start.rs` creates and starts a container.
//! - `stop.rs` stops a container, and removes a pod from the node.
//! - `rescue.rs` saves files that would otherwise be deleted with a container.
//! - `stop_record.rs` remembers on disk that a container was stopped for a restart.

mod cgroup;
mod declared_volumes;
mod image;
mod rescue;
mod sandbox;
mod start;
mod stop;
mod stop_record;
mod volume_sources;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skiff_util::panics::{Work, subtask};

use skiff_api::pod::uid;
use tokio_util::task::TaskTracker;

use super::context::Context;
use super::model::Attempt;
use crate::error::describe;
use crate::runtime::{Container, ContainerSpec, Runtime, RuntimeError, labels};
use crate::volume::Volumes;

pub(crate) use cgroup::{lift_cpu_limit, resize};
pub(crate) use sandbox::{prepare_volumes, release_sandbox, set_up};
pub(crate) use start::start;
pub(crate) use stop::{Stop, Turn};
pub(crate) use stop::{clean_up, discard, run_hook, stop, termination_message};
pub(super) use stop_record::read_stop_record;
pub(crate) use volume_sources::Tokens;

/// Describes why a step of a pod's plan has failed.
#[derive(Debug, Clone)]
pub(crate) struct Failed {
    /// The machine-readable reason that Kubernetes uses for this failure, such as `ErrImagePull`.
    pub reason: &'static str,
    /// The error message for the user.
    pub message: String,
    /// The container that was created before the failure, for example if Docker could create it but
    /// not start it.
    pub container: Option<Container>,
}

impl Failed {
    fn new(reason: &'static str, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), container: None }
    }

    /// Describes a failure whose message consists of `cause` and the errors behind it.
    fn caused_by(reason: &'static str, cause: impl Into<anyhow::Error>) -> Self {
        Self::new(reason, describe(&cause.into()))
    }
}

/// The result of setting up a pod. The pod's containers need these values to start.
#[derive(Debug, Clone)]
pub(crate) struct Ready {
    /// The sandbox, which is the container that keeps the pod's namespaces alive.
    pub sandbox: Container,
    /// The pod's IP addresses. The list is empty if the pod uses the host's network.
    pub ips: Vec<IpAddr>,
    /// The pod's prepared volumes.
    pub volumes: Volumes,
}

/// The parameters for starting one container.
#[derive(Debug, Clone)]
pub(crate) struct Start {
    /// The container's name in the pod's spec.
    pub name: String,
    /// The number of earlier containers with this name in the pod. The first attempt is 0.
    pub attempt: u32,
    /// The number of times in a row that the container has restarted before this start.
    pub crashes: u32,
    /// The sandbox whose namespaces the container joins.
    pub sandbox: Attempt,
    /// The pod's IP addresses.
    pub ips: Vec<IpAddr>,
    /// The pod's prepared volumes.
    pub volumes: Volumes,
    /// An ephemeral container can share the process namespace of a target container. This is the id
    /// of that target, or `None` if the spec sets no target. An error explains why the target is
    /// not available.
    pub target: Result<Option<String>, UnavailableTarget>,
    /// The state that all background tasks for this pod share, such as the pod's service account
    /// tokens.
    pub shared: Shared,
}

/// The reason why an ephemeral container cannot join its target.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum UnavailableTarget {
    /// The target has exited, or has not been started yet.
    #[error("container {0} is not running")]
    NotRunning(String),
    /// The pod's current sandbox has no such container.
    #[error("unable to find target container {0}")]
    NotFound(String),
}

/// The state that all jobs of one pod worker share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shared {
    /// The pod's service account tokens.
    pub tokens: Tokens,
    /// The unfinished calls that create the pod's containers.
    ///
    /// The runtime finishes creating a container even if the job that requested it was dropped. So
    /// each call runs as a task in this tracker. The pod worker waits for these tasks before it
    /// lists the pod's containers, so that the list is complete.
    pub creating: TaskTracker,
}

impl Shared {
    /// Waits until all unfinished calls that create containers have returned.
    pub(crate) async fn created(&self) {
        // `TaskTracker::wait` returns only if the tracker is closed.
        self.creating.close();
        self.creating.wait().await;
        self.creating.reopen();
    }
}

/// A call that creates or starts a container is considered to hang after this time. The call then
/// no longer counts towards the node's limit of concurrent starts.
const HANGING_CALL_THRESHOLD: Duration = Duration::from_secs(30);

/// Waits for a call to the runtime, and returns its result. A call can hang, for example on a mount
/// whose server is down. In that case `permit` is released, so that other pods can start while the
/// call continues.
async fn free_start_slot_if_call_hangs<Permit, T>(
    permit: &mut Option<Permit>,
    call: impl Future<Output = T>,
) -> T {
    let mut call = std::pin::pin!(call);
    if let Ok(result) = tokio::time::timeout(HANGING_CALL_THRESHOLD, &mut call).await {
        return result;
    }
    *permit = None;
    call.await
}

/// Creates a container and returns its id. The creation continues even if the calling job is
/// dropped.
async fn create_container(
    ctx: &Context,
    spec: &ContainerSpec,
    shared: &Shared,
) -> Result<String, RuntimeError> {
    // Docker cannot set an out-of-memory score below `least_oom_score`.
    let spec = ContainerSpec {
        oom_score_adj: spec.oom_score_adj.max(ctx.least_oom_score),
        ..spec.clone()
    };

    // Create the container in a separate task, which keeps running if the caller drops this future.
    let runtime = ctx.runtime.clone();
    let task_name = format!("container {}", spec.name);
    let creation = async move { create_or_adopt(runtime.as_ref(), &spec).await };
    let task = shared.creating.spawn(subtask(Work::Pod, move || task_name.clone(), creation));

    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(error) => Err(RuntimeError::Unavailable(error.to_string())),
    }
}

/// Creates a container and returns its id.
///
/// An interrupted job may have left a container with the same name. If that container is running
/// and has the same spec, it is adopted. If it is not running, it is replaced.
async fn create_or_adopt(
    runtime: &dyn Runtime,
    spec: &ContainerSpec,
) -> Result<String, RuntimeError> {
    // Try to create the container. This usually succeeds. The rest of the function handles the case
    // that a container with the same name already exists.
    let conflict_message = match runtime.create(spec).await {
        Err(RuntimeError::Conflict(message)) => message,
        result => return result,
    };

    let existing = runtime.inspect(&spec.name).await?;
    let has_same_label = |key: &str| {
        let desired_value = spec.labels.get(key).map(String::as_str).unwrap_or_default();
        existing.label(key) == desired_value
    };

    // Never touch a container that does not belong to this Skiff installation.
    if !has_same_label(labels::INSTANCE) {
        return Err(RuntimeError::Conflict(conflict_message));
    }

    // If the container is running, an earlier start succeeded but the agent missed the result.
    if existing.is_running() {
        let is_desired_container = has_same_label(labels::POD_UID)
            && has_same_label(labels::SANDBOX_ATTEMPT)
            && has_same_label(labels::SPEC_HASH);
        if is_desired_container {
            return Ok(existing.id);
        }
        return Err(RuntimeError::Conflict(conflict_message));
    }

    // The existing container is not running, so replace it.
    runtime.remove(&existing.id).await?;
    runtime.create(spec).await
}

/// Returns the host path of a container's termination message file.
fn termination_message_path(ctx: &Context, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
    ctx.config
        .pod_dir(uid(pod))
        .join("containers")
        .join(container)
        .join(format!("{attempt}.message"))
}

/// Lists all of the pod's containers in the runtime, whether they are running or not.
pub(crate) async fn containers_of(
    ctx: &Context,
    pod: &Pod,
) -> Result<Vec<Container>, RuntimeError> {
    ctx.runtime.list(&pod_container_labels(ctx, pod)).await
}

/// Returns the labels that select all containers of a pod.
///
/// The labels omit the node's name, because the node may have been renamed. Containers that were
/// created under the old name also use the pod's files.
fn pod_container_labels(ctx: &Context, pod: &Pod) -> BTreeMap<String, String> {
    BTreeMap::from([
        (labels::INSTANCE.into(), ctx.config.instance.clone()),
        (labels::POD_UID.into(), uid(pod).into()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test]
    async fn containers_of_interrupted_starts_are_adopted() {
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        let spec = |hash: &str| ContainerSpec {
            name: "c".into(),
            image: "img:1".into(),
            labels: [(labels::INSTANCE, "i"), (labels::SPEC_HASH, hash)]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            ..ContainerSpec::default()
        };
        let first = create_or_adopt(&runtime, &spec("1")).await.unwrap();
        runtime.start(&first).await.unwrap();
        assert_eq!(create_or_adopt(&runtime, &spec("1")).await.unwrap(), first);
        let other = create_or_adopt(&runtime, &spec("2")).await;
        assert!(matches!(other, Err(RuntimeError::Conflict(_))), "{other:?}");
        runtime.exit(&first, 1);
        assert_ne!(create_or_adopt(&runtime, &spec("1")).await.unwrap(), first);
    }
}
