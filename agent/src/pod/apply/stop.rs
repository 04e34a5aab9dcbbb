//! Stops a pod's containers gracefully, and removes a pod from the node.
//!
//! An application needs time to finish its work before it exits. So a container is stopped in three
//! steps:
//!
//! 1. Its `preStop` hook runs.
//! 2. It gets the stop signal.
//! 3. It is killed if it is still running when its grace period is over.
//!
//! This file also reads the termination message of an exited container, and runs lifecycle hooks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::bail;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use skiff_api::pod::{container_named, spec, uid};
use skiff_api::reasons;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::super::context::Context;
use super::super::hooks;
use super::super::model::Attempt;
use super::rescue::{save_files_of_container, save_files_of_pod};
use super::sandbox::{kill_sandbox, tear_down_volumes};
use super::stop_record::write_stop_record;
use super::{lift_cpu_limit, pod_container_labels, termination_message_path};
use crate::add_on::SandboxStep;
use crate::error::{describe, ignore_error_kind};
use crate::events::Severity;
use crate::runtime::{Container, LogOptions, Output, Runtime, RuntimeError};
use crate::volume;

/// The maximum size of a termination message that a container writes to its file.
const MAX_MESSAGE_BYTES: usize = 4096;
/// The maximum size of a termination message that is taken from the container's log.
const MAX_LOG_MESSAGE_BYTES: usize = 2048;
/// The maximum number of lines in a termination message that is taken from the container's log.
const MAX_LOG_MESSAGE_LINES: i64 = 80;

/// The minimum time between a container's stop signal and the kill. It applies even if the
/// `preStop` hook has used up the grace period. The kubelet does the same.
const MIN_GRACE_AFTER_HOOK: Duration = Duration::from_secs(2);

/// A pause would use up a part of the grace period, so no pause begins during this first part of a
/// stop. Later pauses are allowed, because a pod that drains for an hour must not prevent a backup.
const UNDISTURBED_STOP_TIME: Duration = Duration::from_secs(40);
/// The time that Docker gets to send the stop signal before a pause may begin.
const SIGNAL_TIME: Duration = Duration::from_secs(5);

/// A killed container needs CPU time to exit, so its CPU limit can make the exit very slow. If the
/// container has not exited this long after the kill, the agent removes its CPU limit.
///
/// Even thousands of processes normally exit in less time. Until then, the limit keeps them from
/// slowing down other containers.
const EXIT_TIME_AFTER_KILL: Duration = Duration::from_secs(5);

/// Returns the termination message of an exited container, in which the container can explain why
/// it exited. The result is empty if there is no message.
pub(crate) async fn termination_message(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    attempt: &Attempt,
) -> String {
    // Prefer the message that the container has written to its file. A missing or unreadable file
    // is treated like an empty file.
    let path = termination_message_path(ctx, pod, name, attempt.number);
    let written = volume::read_file_tail(&path, MAX_MESSAGE_BYTES).await.unwrap_or_default();
    if !written.is_empty() {
        return String::from_utf8_lossy(&written).into_owned();
    }

    // The container has written no termination message. If the container has failed and its policy
    // is `FallbackToLogsOnError`, use the end of its log as the termination message.
    let falls_back_to_logs = container_named(pod, name).is_some_and(|container| {
        container.termination_message_policy.as_deref() == Some("FallbackToLogsOnError")
    });
    if !falls_back_to_logs || attempt.exit_code() == Some(0) {
        return String::new();
    }
    read_log_tail(ctx, attempt.id()).await
}

/// Returns the last lines of a container's log, or an empty string if the log cannot be read.
async fn read_log_tail(ctx: &Context, id: &str) -> String {
    let options = LogOptions {
        tail: Some(MAX_LOG_MESSAGE_LINES),
        stdout: true,
        stderr: true,
        ..LogOptions::default()
    };
    let Ok(mut log) = ctx.runtime.logs(id, &options).await else {
        return String::new();
    };

    let mut tail = Vec::new();
    while let Some(Ok(Output::Stdout(chunk) | Output::Stderr(chunk))) = log.next().await {
        tail.extend_from_slice(&chunk);
        // A line can have any length, so drop the oldest bytes that exceed the size limit.
        let excess_bytes = tail.len().saturating_sub(MAX_LOG_MESSAGE_BYTES);
        tail.drain(..excess_bytes);
    }
    String::from_utf8_lossy(&tail).into_owned()
}

/// Removes a container that is no longer needed, and the file with its termination message.
pub(crate) async fn discard(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    attempt: &Attempt,
) -> Result<(), RuntimeError> {
    Box::pin(save_files_of_container(ctx, pod, &attempt.container)).await?;
    ctx.runtime.remove(attempt.id()).await?;

    let message_path = termination_message_path(ctx, pod, name, attempt.number);
    let removal = tokio::fs::remove_file(&message_path).await;
    if let Err(error) = ignore_error_kind(std::io::ErrorKind::NotFound, removal) {
        // The failure is harmless, because the file is later removed with the pod's directory.
        tracing::debug!(%error, file = %message_path.display(), "cannot remove a termination log");
    }
    Ok(())
}

/// Makes a container wait for its turn to stop. Some containers, such as sidecars, may get their
/// stop signal only after certain other containers of the pod have exited.
#[derive(Debug)]
pub(crate) struct Turn {
    /// The ids of the containers that must exit before this container gets its stop signal.
    preceding_ids: Vec<String>,
    /// The ids of the pod's running containers. The pod worker keeps this set up to date.
    running_rx: watch::Receiver<BTreeSet<String>>,
}

impl Turn {
    /// Creates a `Turn` that waits until none of the containers in `preceding_ids` is running.
    pub(crate) fn new(
        preceding_ids: Vec<String>,
        running_rx: watch::Receiver<BTreeSet<String>>,
    ) -> Self {
        Self { preceding_ids, running_rx }
    }

    /// Waits until all containers that must stop first have exited.
    async fn wait_for_preceding_containers(mut self) {
        let have_all_exited =
            |running: &BTreeSet<String>| !self.preceding_ids.iter().any(|id| running.contains(id));
        // The wait fails only if the pod worker has finished, so the error can be ignored.
        let _ = self.running_rx.wait_for(have_all_exited).await;
    }
}

/// The parameters for stopping one container.
#[derive(Debug)]
pub(crate) struct Stop {
    /// The container's name in the pod's spec.
    pub name: String,
    /// The container's id in the runtime.
    pub id: String,
    /// The grace period, which is the time that the container gets to exit before it is killed.
    pub grace: Duration,
    /// The message of the `Killing` Event. If it is empty, a default message is used.
    pub message: String,
    /// The pod's IP addresses, to which an HTTP `preStop` hook is sent.
    pub ips: Vec<IpAddr>,
    /// Tells when this container may get the stop signal. Its turn comes after the containers that
    /// must stop first have exited.
    pub turn: Turn,
}

/// Stops one container: runs its `preStop` hook, sends the stop signal, and kills the container
/// after the grace period. Returns the stopped container, or `None` if it no longer exists.
///
/// The hook starts at once, but the signal waits for the containers that must stop first. So a
/// sidecar proxy can begin to drain its connections while the application still uses the proxy.
pub(crate) async fn stop(
    ctx: &Context,
    pod: &Pod,
    stop: Stop,
) -> Result<Option<Container>, RuntimeError> {
    let blocker = ctx.pause_gate(pod).block_pauses().await;
    let stopping = Box::pin(stop_gracefully(ctx, pod, stop));
    blocker.release_when(sleep(UNDISTURBED_STOP_TIME), stopping).await
}

async fn stop_gracefully(
    ctx: &Context,
    pod: &Pod,
    stop: Stop,
) -> Result<Option<Container>, RuntimeError> {
    let Stop { name, id, grace, message, ips, turn } = stop;
    let name = name.as_str();
    let id = id.as_str();

    // A stop has a message only if its purpose is a restart.
    if !message.is_empty() {
        write_stop_record(ctx, pod, name, id, &message).await;
    }
    let event_message =
        if message.is_empty() { format!("Stopping container {name}") } else { message };
    ctx.recorder.pod(pod, Some(name), Severity::Normal, reasons::KILLING, event_message);

    // The grace period begins now, and includes the time that the hook takes.
    let grace_started_at = Instant::now();
    let remaining_grace = || grace.saturating_sub(grace_started_at.elapsed());
    run_pre_stop_hook(ctx, pod, name, id, &ips, grace).await;

    // Wait for the containers that must stop first. When the grace period is over, go on anyway.
    let _ = tokio::time::timeout(remaining_grace(), turn.wait_for_preceding_containers()).await;

    // Docker resumes a paused container when it sends a signal, so wait for the end of a pause.
    let blocker = ctx.pause_gate(pod).block_pauses().await;

    // Send the stop signal. Even if the grace period is used up, the container gets a short time
    // before it is killed. That time is never longer than the whole grace period.
    let minimum_time = MIN_GRACE_AFTER_HOOK.min(grace);
    let time_until_kill = remaining_grace().max(minimum_time);
    let remove_cpu_limit = async || lift_cpu_limit(ctx, pod, id).await;
    let stopping =
        stop_even_if_throttled(ctx.runtime.as_ref(), id, time_until_kill, remove_cpu_limit);
    blocker.release_when(sleep(SIGNAL_TIME), stopping).await?;

    // Read the container's final state.
    match ctx.runtime.inspect(id).await {
        Ok(container) => Ok(Some(container)),
        Err(RuntimeError::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Runs the container's `preStop` hook, if it has one, for at most the grace period. A failure is
/// only reported, because the container must stop in any case.
async fn run_pre_stop_hook(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    id: &str,
    ips: &[IpAddr],
    grace: Duration,
) {
    let hook = container_named(pod, name)
        .and_then(|container| container.lifecycle.as_ref()?.pre_stop.clone());
    let Some(hook) = hook else { return };
    if grace.is_zero() {
        return;
    }

    match tokio::time::timeout(grace, run_hook(ctx, pod, name, id, &hook, ips)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            let message = format!("PreStopHook failed: {}", describe(&error));
            ctx.recorder.pod(pod, Some(name), Severity::Warning, "FailedPreStopHook", message);
        }
        Err(_) => tracing::info!(container = name, "preStop hook used up the grace period"),
    }
}

/// Stops a container, and waits until it has exited. If the container does not exit soon after it
/// is killed, this calls `remove_cpu_limit`.
///
/// A killed process needs CPU time to exit, and that time counts towards its container's CPU limit.
/// A fork bomb may have reached the container's memory limit. The kernel then spends all of this
/// time on reclaiming memory. With the CPU limit in force, the kill could take minutes.
async fn stop_even_if_throttled(
    runtime: &dyn Runtime,
    id: &str,
    grace: Duration,
    remove_cpu_limit: impl AsyncFnOnce() -> anyhow::Result<()>,
) -> Result<(), RuntimeError> {
    let mut stopping = pin!(runtime.stop(id, grace));
    let time_limit = grace.saturating_add(EXIT_TIME_AFTER_KILL);
    if let Ok(result) = tokio::time::timeout(time_limit, &mut stopping).await {
        return result;
    }

    if let Err(error) = remove_cpu_limit().await {
        // Only log the error, because the container may have just exited. If it is still running,
        // it will exit anyway, only more slowly.
        tracing::debug!(
            error = describe(&error),
            container = id,
            "cannot remove the CPU limit of a killed container"
        );
    }
    stopping.await
}

/// Runs a `postStart` or `preStop` hook of a container, and waits until the hook has finished.
pub(crate) async fn run_hook(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    id: &str,
    hook: &LifecycleHandler,
    ips: &[IpAddr],
) -> anyhow::Result<()> {
    // An HTTP hook is sent to the pod's first address, unless the hook specifies a host.
    let pod_ip = match spec(pod).host_network {
        Some(true) => ctx.node_ips.first().copied(),
        _ => ips.first().copied(),
    };
    let container = container_named(pod, name).unwrap_or_default();
    let blocker = ctx.pause_gate(pod).block_pauses().await;
    let warning = hooks::run(ctx.runtime.as_ref(), id, hook, pod_ip, &container, blocker).await?;
    if let Some(warning) = warning {
        ctx.recorder.pod(pod, None, Severity::Warning, "LifecycleHTTPFallback", warning);
    }
    Ok(())
}

/// Removes everything that belongs to a pod from this node: its sandbox, containers, network,
/// cgroup and files.
///
/// If a container or the network cannot be removed, the others are still tried, and the error lists
/// all failures. The cgroup and the files are then kept.
pub(crate) async fn clean_up(
    ctx: &Context,
    pod: &Pod,
    sandbox: Option<Attempt>,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    if let Err(error) = ctx.notify_add_ons(pod, SandboxStep::Ending).await {
        failures.push(describe(&error));
    }

    Box::pin(save_files_of_pod(ctx, pod)).await?;

    // Remove all of the pod's containers concurrently.
    if let Some(sandbox) = sandbox {
        kill_sandbox(ctx, &sandbox.container).await;
    }
    match ctx.runtime.ids(&pod_container_labels(ctx, pod)).await {
        Ok(ids) => {
            let removals = ids.iter().map(|id| ctx.runtime.remove(id));
            for result in futures::future::join_all(removals).await {
                if let Err(error) = result {
                    failures.push(error.to_string());
                }
            }
        }
        Err(error) => failures.push(error.to_string()),
    }

    // Disconnect the pod from the network.
    if let Err(error) = ctx.detach(pod).await {
        failures.push(describe(&error));
    }
    if !failures.is_empty() {
        bail!(failures.join("; "));
    }

    // Remove the cgroup and the files last, because a remaining container could still use them.
    ctx.cgroups.remove(uid(pod)).await?;
    tear_down_volumes(ctx, pod).await?;
    Ok(volume::remove(&ctx.config.pod_dir(uid(pod))).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::fake::FakeRuntime;
    use crate::runtime::{ContainerSpec, Limits};

    /// Starts a container in a fake runtime, in which a container cannot exit while it has a CPU
    /// limit. Returns the runtime and the container's id.
    async fn start_in_throttling_runtime(cpu_quota_us: Option<i64>) -> (FakeRuntime, String) {
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        runtime.throttle();
        let limits = Limits { cpu_quota_us, pids: Some(7), ..Limits::default() };
        let spec = ContainerSpec { image: "img:1".into(), limits, ..ContainerSpec::default() };
        let id = runtime.create(&spec).await.unwrap();
        runtime.start(&id).await.unwrap();
        (runtime, id)
    }

    fn cpu_limit_remover(
        runtime: &FakeRuntime,
        id: &str,
    ) -> impl AsyncFnOnce() -> anyhow::Result<()> {
        async move || runtime.lift_cpu_limit(id).await.map_err(anyhow::Error::from)
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_containers_lose_their_cpu_limit_after_the_kill() {
        let (runtime, id) = start_in_throttling_runtime(Some(50_000)).await;
        let started_at = Instant::now();
        let grace = Duration::from_secs(30);
        stop_even_if_throttled(&runtime, &id, grace, cpu_limit_remover(&runtime, &id))
            .await
            .unwrap();
        assert_eq!(started_at.elapsed(), grace + EXIT_TIME_AFTER_KILL);
        let exited = runtime.inspect(&id).await.unwrap();
        assert!(!exited.is_running());
        assert_eq!(exited.limits, Limits { pids: Some(7), ..Limits::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn containers_that_end_in_time_keep_their_limits() {
        let (runtime, id) = start_in_throttling_runtime(None).await;
        runtime.slow_stops(Duration::from_secs(30));
        let remove_cpu_limit = cpu_limit_remover(&runtime, &id);
        stop_even_if_throttled(&runtime, &id, Duration::from_secs(30), remove_cpu_limit)
            .await
            .unwrap();
        assert!(!runtime.calls().contains(&format!("lift_cpu_limit {id}")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_removal_of_the_limit_does_not_end_the_wait() {
        let (runtime, id) = start_in_throttling_runtime(None).await;
        runtime.slow_stops(2 * EXIT_TIME_AFTER_KILL);
        // The container exits before its CPU limit is removed, so the removal fails.
        let (result, ()) = tokio::join!(
            stop_even_if_throttled(&runtime, &id, Duration::ZERO, cpu_limit_remover(&runtime, &id)),
            async {
                runtime.exit(&id, 137);
            }
        );
        result.unwrap();
        assert!(runtime.calls().contains(&format!("lift_cpu_limit {id}")));
    }
}
