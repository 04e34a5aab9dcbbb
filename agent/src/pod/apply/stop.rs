//! Stops containers and removes pods: hooks, signals, termination messages, clean-up.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{LifecycleHandler, Pod};
use skiff_api::pod::{container_named, spec, uid};
use skiff_api::reasons;
use tokio::sync::watch;
use tokio::time::Instant;

use super::super::context::Context;
use super::super::hooks;
use super::super::model::Attempt;
use super::sandbox::tear_down_volumes;
use super::{labels_of, lift_cpu_limit, termination_log};
use crate::add_on::Step;
use crate::error::tolerate;
use crate::events::Severity;
use crate::runtime::{Container, LogOptions, Output, Runtime, RuntimeError};
use crate::volume;

/// Maximum size of a termination message.
const MESSAGE_BYTES: usize = 4096;
const MESSAGE_LOG_BYTES: usize = 2048;
const MESSAGE_LOG_LINES: i64 = 80;

/// Minimum rest of the grace period after a preStop hook; as in the kubelet.
const AFTER_HOOK: Duration = Duration::from_secs(2);

/// Time for a killed container to end before its CPU limit is removed. Thousands of
/// processes end within less, and within their limit they do not disturb others.
const AFTER_KILL: Duration = Duration::from_secs(5);

/// The termination message of an ended container.
pub async fn termination_message(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    attempt: &Attempt,
) -> String {
    let path = termination_log(ctx, pod, name, attempt.number);
    // A container that failed to start has no file; an unreadable one counts as
    // missing.
    let written = volume::read_end(&path, MESSAGE_BYTES).await.unwrap_or_default();
    if !written.is_empty() {
        return String::from_utf8_lossy(&written).into_owned();
    }
    let fallback = container_named(pod, name).is_some_and(|container| {
        container.termination_message_policy.as_deref() == Some("FallbackToLogsOnError")
    });
    if !fallback || attempt.exit_code() == Some(0) {
        return String::new();
    }
    let options = LogOptions {
        tail: Some(MESSAGE_LOG_LINES),
        stdout: true,
        stderr: true,
        ..LogOptions::default()
    };
    let Ok(mut pieces) = ctx.runtime.logs(attempt.id(), &options).await else {
        return String::new();
    };
    let mut text = Vec::new();
    while let Some(Ok(Output::Stdout(piece) | Output::Stderr(piece))) = pieces.next().await {
        text.extend_from_slice(&piece);
        // Lines may have any length, and only the end is kept.
        text.drain(..text.len().saturating_sub(MESSAGE_LOG_BYTES));
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// Removes an unneeded container and its termination message.
pub async fn discard(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    attempt: &Attempt,
) -> Result<(), RuntimeError> {
    ctx.runtime.remove(attempt.id()).await?;
    let words = termination_log(ctx, pod, name, attempt.number);
    if let Err(error) = tolerate(std::io::ErrorKind::NotFound, tokio::fs::remove_file(&words).await)
    {
        // The file is removed with the pod's directory at the latest.
        tracing::debug!(%error, file = %words.display(), "termination message not removed");
    }
    Ok(())
}

/// Delays a container's stop signal until other containers have ended.
#[derive(Debug)]
pub struct Turn {
    /// Ids of the containers that end first.
    after: Vec<String>,
    /// Ids of running containers.
    running_rx: watch::Receiver<BTreeSet<String>>,
}

impl Turn {
    /// Waits for these containers.
    pub fn new(after: Vec<String>, running_rx: watch::Receiver<BTreeSet<String>>) -> Self {
        Self { after, running_rx }
    }

    /// Waits until they have ended.
    async fn comes(mut self) {
        let over = |running: &BTreeSet<String>| !self.after.iter().any(|id| running.contains(id));
        // Fails only if the worker has finished.
        let _ = self.running_rx.wait_for(over).await;
    }
}

/// Parameters for stopping a container.
#[derive(Debug)]
pub struct Stop {
    /// The container's name.
    pub name: String,
    /// The runtime's id.
    pub id: String,
    /// The grace period.
    pub grace: Duration,
    /// The reason for the event; empty for the default message.
    pub message: String,
    /// The pod's addresses.
    pub ips: Vec<IpAddr>,
    /// Delays the stop signal.
    pub turn: Turn,
}

/// Stops one container: preStop hook, signal, and kill after the grace period. The hook
/// starts at once; the signal waits for its `turn` within the grace period. So a proxy
/// can start draining while the application still uses it.
pub async fn stop(ctx: &Context, pod: &Pod, stop: Stop) -> Result<Option<Container>, RuntimeError> {
    let Stop { name, id, grace, message, ips, turn } = stop;
    let name = name.as_str();
    let id = id.as_str();
    let event_message =
        if message.is_empty() { format!("Stopping container {name}") } else { message };
    ctx.recorder.pod(pod, Some(name), Severity::Normal, reasons::KILLING, event_message);
    let since = Instant::now();
    let hook = container_named(pod, name)
        .and_then(|container| container.lifecycle.as_ref()?.pre_stop.clone());
    if let Some(hook) = &hook
        && !grace.is_zero()
    {
        let run = run_hook(ctx, pod, name, id, hook, &ips);
        match tokio::time::timeout(grace, run).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                let error = format!("PreStopHook failed: {error}");
                ctx.recorder.pod(pod, Some(name), Severity::Warning, "FailedPreStopHook", error);
            }
            Err(_) => tracing::info!(container = name, "preStop hook used up the grace period"),
        }
    }
    // After this time-out the signal is sent anyway.
    let _ = tokio::time::timeout(grace.saturating_sub(since.elapsed()), turn.comes()).await;
    // The container always gets some time between signal and kill.
    let left = grace.saturating_sub(since.elapsed()).max(AFTER_HOOK.min(grace));
    let lift = async || lift_cpu_limit(ctx, pod, id).await;
    end(ctx.runtime.as_ref(), id, left, lift).await?;
    match ctx.runtime.inspect(id).await {
        Ok(container) => Ok(Some(container)),
        Err(RuntimeError::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Stops a container. If it does not end soon after the kill, `lift` removes its CPU
/// limit.
///
/// A killed process needs CPU time of its container to end. A fork bomb at its memory
/// limit leaves none, because the kernel spends it on reclaiming memory; without `lift`
/// the kill could take minutes.
async fn end(
    runtime: &dyn Runtime,
    id: &str,
    grace: Duration,
    lift: impl AsyncFnOnce() -> Result<(), String>,
) -> Result<(), RuntimeError> {
    let mut stop = pin!(runtime.stop(id, grace));
    if let Ok(ended) = tokio::time::timeout(grace.saturating_add(AFTER_KILL), &mut stop).await {
        return ended;
    }
    if let Err(error) = lift().await {
        // The container may have ended; otherwise it will later.
        tracing::debug!(error, container = id, "CPU limit not lifted");
    }
    stop.await
}

/// Runs a lifecycle hook of a container.
pub async fn run_hook(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    id: &str,
    hook: &LifecycleHandler,
    ips: &[IpAddr],
) -> Result<(), String> {
    let host = match spec(pod).host_network {
        Some(true) => ctx.node_ips.first(),
        _ => ips.first(),
    };
    let container = container_named(pod, name).unwrap_or_default();
    let warning = hooks::run(ctx.runtime.as_ref(), id, hook, host.copied(), &container).await?;
    if let Some(warning) = warning {
        ctx.recorder.pod(pod, None, Severity::Warning, "LifecycleHTTPFallback", warning);
    }
    Ok(())
}

/// Removes everything of a pod from this node: its sandbox, containers, network and
/// files. Carries on past failures and returns them all.
pub async fn clean_up(ctx: &Context, pod: &Pod, sandbox: Option<Attempt>) -> Result<(), String> {
    let ending = ctx.notify_add_ons(pod, Step::Ending).await;
    let mut failures = Vec::from_iter(ending.err().map(String::from));
    if let Some(sandbox) = sandbox {
        ctx.runtime.kill_now(&sandbox.container).await;
    }
    match ctx.runtime.ids(&labels_of(ctx, pod)).await {
        Ok(found) => {
            let removals = found.iter().map(|id| ctx.runtime.remove(id));
            let removed = futures::future::join_all(removals).await;
            failures
                .extend(removed.into_iter().filter_map(Result::err).map(|error| error.to_string()));
        }
        Err(error) => failures.push(error.to_string()),
    }
    failures.extend(ctx.detach(pod).await.err());
    if !failures.is_empty() {
        return Err(failures.join("; "));
    }
    ctx.cgroups.remove(uid(pod)).await?;
    tear_down_volumes(ctx, pod).await?;
    // Files are removed last, because remaining containers may write to them.
    volume::remove(&ctx.config.pod_dir(uid(pod))).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::fake::FakeRuntime;
    use crate::runtime::{ContainerSpec, Limits};

    /// A running container in a fake runtime where containers with a CPU limit never
    /// end.
    async fn throttled(cpu_quota_us: Option<i64>) -> (FakeRuntime, String) {
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        runtime.throttle();
        let limits = Limits { cpu_quota_us, pids: Some(7), ..Limits::default() };
        let spec = ContainerSpec { image: "img:1".into(), limits, ..ContainerSpec::default() };
        let id = runtime.create(&spec).await.unwrap();
        runtime.start(&id).await.unwrap();
        (runtime, id)
    }

    fn lift(runtime: &FakeRuntime, id: &str) -> impl AsyncFnOnce() -> Result<(), String> {
        async move || runtime.lift_cpu_limit(id).await.map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_containers_lose_their_cpu_limit_after_the_kill() {
        let (runtime, id) = throttled(Some(50_000)).await;
        let since = Instant::now();
        let grace = Duration::from_secs(30);
        end(&runtime, &id, grace, lift(&runtime, &id)).await.unwrap();
        assert_eq!(since.elapsed(), grace + AFTER_KILL);
        let ended = runtime.inspect(&id).await.unwrap();
        assert!(!ended.is_running());
        assert_eq!(ended.limits, Limits { pids: Some(7), ..Limits::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn containers_that_end_in_time_keep_their_limits() {
        let (runtime, id) = throttled(None).await;
        runtime.slow_stops(Duration::from_secs(30));
        end(&runtime, &id, Duration::from_secs(30), lift(&runtime, &id)).await.unwrap();
        assert!(!runtime.calls().contains(&format!("lift_cpu_limit {id}")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_removal_of_the_limit_does_not_end_the_wait() {
        let (runtime, id) = throttled(None).await;
        runtime.slow_stops(2 * AFTER_KILL);
        // It ends before its limit is removed.
        let (ended, ()) =
            tokio::join!(end(&runtime, &id, Duration::ZERO, lift(&runtime, &id)), async {
                runtime.exit(&id, 137);
            });
        ended.unwrap();
        assert!(runtime.calls().contains(&format!("lift_cpu_limit {id}")));
    }
}
