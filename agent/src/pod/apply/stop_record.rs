//! Remembers on disk that the agent has stopped a container in order to restart it.
//!
//! Many programs exit with the code 0 when they get their stop signal. With the restart policy
//! `OnFailure`, such a container looks as if it had finished its work. Only the agent knows that
//! the container must run again, for example because its liveness probe has failed. If the agent
//! restarted and forgot this, a Job would count unfinished work as a success.
//!
//! So the agent writes a record before it sends the stop signal. The record is a file in the pod's
//! directory. Its first line is the ID of the stopped container, and the rest is the reason. After
//! a failed `postStart` hook, the reason is exactly `FailedPostStartHook`.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{container_named, uid};
use skiff_util::files::Access;

use super::super::context::Context;
use super::super::model::FAILED_HOOK;
use super::super::restart_policy::restarts;
use crate::probe::KillCause;
use crate::volume;

/// Records that the run `id` of the container `name` is being stopped for a restart.
pub(super) async fn write_stop_record(ctx: &Context, pod: &Pod, name: &str, id: &str, why: &str) {
    let Some(path) = record_path(ctx, pod, name) else { return };
    let text = format!("{id}\n{why}");
    let write = move || skiff_util::files::replace(&path, text.as_bytes(), Access::Private);
    // A failure is only logged, because a hanging container must restart even if the disk is full.
    if let Err(error) = volume::run_blocking(write).await {
        tracing::warn!(
            %error,
            container = name,
            "cannot record why the container is stopped, so a restart of the agent may forget it"
        );
    }
}

/// Returns why the run `id` of the container `name` was stopped for a restart, as the cause and
/// the message. Returns `None` if there is no record of that run.
pub(in crate::pod) async fn read_stop_record(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    id: &str,
) -> Option<(KillCause, String)> {
    let path = record_path(ctx, pod, name)?;
    let text = tokio::fs::read_to_string(path).await.ok()?;
    let (recorded_id, why) = text.split_once('\n')?;
    let cause = if why == FAILED_HOOK { KillCause::FailedHook } else { KillCause::BegunRestart };
    (recorded_id == id).then(|| (cause, why.to_owned()))
}

/// Returns the path of the container's record. Returns `None` if the container needs no record,
/// because it restarts even after a successful exit.
fn record_path(ctx: &Context, pod: &Pod, name: &str) -> Option<PathBuf> {
    let container = container_named(pod, name)?;
    if restarts(pod, &container, 0) {
        return None;
    }
    let container_dir = ctx.config.pod_dir(uid(pod)).join("containers").join(name);
    Some(container_dir.join("stop-record"))
}
