//! Carries out the steps of a plan. Each function is one job of a worker: it calls
//! Docker, the pod network and the API, and returns the result.
//!
//! Jobs are safe to repeat: a container that an interrupted job created is found by
//! its name, and adopted or replaced.

mod cgroup;
mod declared_volumes;
mod image;
mod sandbox;
mod start;
mod stop;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Pod;
use skiff_panics::{Work, subtask};

use skiff_api::pod::uid;
use tokio_util::task::TaskTracker;

use super::api::Tokens;
use super::context::Context;
use super::model::Attempt;
use crate::runtime::{Container, ContainerSpec, Runtime, RuntimeError, labels};
use crate::volume::Volumes;

pub use cgroup::{lift_cpu_limit, resize};
pub(super) use image::find_image;
pub use sandbox::{prepare_volumes, release_sandbox, set_up};
pub use start::start;
pub use stop::{Stop, Turn, clean_up, discard, run_hook, stop, termination_message};

/// A step that failed.
#[derive(Debug, Clone)]
pub struct Failed {
    /// The reason as Kubernetes spells it.
    pub reason: &'static str,
    /// The error message.
    pub message: String,
    /// The container, if it was created.
    pub container: Option<Container>,
}

impl Failed {
    fn new(reason: &'static str, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), container: None }
    }
}

/// The result of a pod's setup.
#[derive(Debug, Clone)]
pub struct Ready {
    /// The sandbox.
    pub sandbox: Container,
    /// The pod's addresses; empty with the host's network.
    pub ips: Vec<IpAddr>,
    /// Its volumes.
    pub volumes: Volumes,
}

/// Parameters for the start of a container.
#[derive(Debug, Clone)]
pub struct Start {
    /// The container's name.
    pub name: String,
    /// Its attempt number.
    pub attempt: u32,
    /// Number of consecutive restarts before it.
    pub crashes: u32,
    /// The sandbox it joins.
    pub sandbox: Attempt,
    /// The pod's addresses.
    pub ips: Vec<IpAddr>,
    /// The pod's volumes.
    pub volumes: Volumes,
    /// Id of the container whose process namespace it shares, or the reason why there
    /// is none.
    pub target: Result<Option<String>, String>,
    /// State shared with the pod's other jobs.
    pub shared: Shared,
}

/// State shared by the jobs of one worker.
#[derive(Debug, Clone, Default)]
pub struct Shared {
    /// The pod's service account tokens.
    pub tokens: Tokens,
    /// Pending calls that create containers. The runtime completes a call even if its
    /// job was dropped, so the call continues here, and listing the pod's containers
    /// waits for it.
    pub creating: TaskTracker,
}

impl Shared {
    /// Waits for pending calls that create containers.
    pub async fn created(&self) {
        self.creating.close();
        self.creating.wait().await;
        self.creating.reopen();
    }
}

/// Creates a container, even if the caller is dropped.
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

    // Call the runtime in a separate task, which keeps running if this job is dropped.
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

/// Creates a container, or replaces one of the same name from an interrupted start. A
/// running one with the same spec is adopted: its start succeeded, but the agent did
/// not see the result.
async fn create_or_adopt(
    runtime: &dyn Runtime,
    spec: &ContainerSpec,
) -> Result<String, RuntimeError> {
    // Usually the name is free, and this call is all that is needed.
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

/// Path of a container's termination message.
fn termination_message_path(ctx: &Context, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
    ctx.config
        .pod_dir(uid(pod))
        .join("containers")
        .join(container)
        .join(format!("{attempt}.message"))
}

/// All containers of a pod in the runtime.
pub async fn containers_of(ctx: &Context, pod: &Pod) -> Result<Vec<Container>, RuntimeError> {
    ctx.runtime.list(&pod_container_labels(ctx, pod)).await
}

/// Labels of all containers of a pod. The node's name is left out, since containers
/// from before a change of that name use the pod's files as well.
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
