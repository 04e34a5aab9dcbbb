//! Sets the resource limits of a pod's cgroup, and changes the limits of running containers.
//!
//! Docker limits each container separately. To limit a pod as a whole, the agent creates a cgroup
//! for the pod, and Docker puts the cgroups of the pod's containers below it.

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{spec, uid};

use super::super::context::Context;
use super::super::resources::{memory_limit_of, pod_limits};
use crate::cgroup::controllers::enforceable_limits;
use crate::events::Severity;
use crate::runtime::{Container, Limits, labels};

/// Creates or updates the pod's cgroup, and returns it for use as the parent cgroup of the pod's
/// containers. Returns `None` if the pod needs no cgroup.
pub(super) async fn ensure_pod_cgroup(ctx: &Context, pod: &Pod) -> anyhow::Result<Option<String>> {
    let Some(limits) = pod_limits(pod, ctx.config.pod_pids, &ctx.allocatable) else {
        return Ok(None);
    };

    let started_at = std::time::Instant::now();
    let result = ctx.cgroups.ensure(uid(pod), &limits).await;
    crate::metrics::operations::CGROUPS
        .observe_time_since(&[("operation_type", "update")], started_at);
    result.map(Some).context("cannot create or update the pod's cgroup")
}

/// Records a warning Event for each limit of a container that this node's kernel cannot enforce.
pub(super) fn warn_of_unenforceable_limits(
    ctx: &Context,
    pod: &Pod,
    container: &str,
    limits: &Limits,
) {
    // Skiff gives every container a default limit on its number of processes. The user did not ask
    // for that limit, so it deserves no warning. Replace it by the process limit for pods from the
    // node's configuration, if there is one.
    let limits = Limits { pids: ctx.config.pod_pids, ..limits.clone() };
    for controller in ctx.cgroups.missing() {
        if !controller.is_needed_for(&limits) {
            continue;
        }
        let message = format!(
            "On node {} {}",
            ctx.config.node_name,
            controller.warning_about_missing_controller()
        );
        ctx.recorder.pod(pod, Some(container), Severity::Warning, "LimitNotEnforced", message);
    }
}

/// Changes the resource limits of a running container without restarting it. Returns the updated
/// container.
pub(crate) async fn resize(
    ctx: &Context,
    pod: &Pod,
    id: &str,
    limits: &Limits,
) -> anyhow::Result<Container> {
    check_usage_fits_memory_limit(ctx, pod, id, limits).await?;

    // Update the pod's cgroup too, because its CPU weight is the sum of its containers' weights.
    ensure_pod_cgroup(ctx, pod).await?;
    ctx.runtime.update(id, limits).await?;

    // Read the limits back, to verify that the runtime has applied them.
    let container = ctx.runtime.inspect(id).await?;
    let reported = Limits { pids: limits.pids, ..container.limits.clone() };
    let enforced = enforceable_limits(reported, &ctx.cgroups.missing());
    if enforced == *limits {
        Ok(container)
    } else {
        Err(anyhow!(
            "after the resize, the container runtime enforces {enforced} instead of {limits}"
        ))
    }
}

/// Returns an error if the container's memory usage is not below its new limit. A limit below the
/// current usage would make the kernel kill the container.
async fn check_usage_fits_memory_limit(
    ctx: &Context,
    pod: &Pod,
    id: &str,
    limits: &Limits,
) -> anyhow::Result<()> {
    let container = ctx.runtime.inspect(id).await?;

    // The resize is dangerous only if it adds a memory limit or lowers the limit.
    let Some(new_limit) = limits.memory_bytes else { return Ok(()) };
    if container.limits.memory_bytes.is_some_and(|old_limit| old_limit <= new_limit) {
        return Ok(());
    }

    // Find the limit that the pod's spec sets for this container.
    let name = container.label(labels::CONTAINER);
    let pod_spec = spec(pod);
    let mut containers = pod_spec.init_containers.iter().flatten().chain(&pod_spec.containers);
    let desired = containers.find(|candidate| candidate.name == name);
    let resources = desired.and_then(|desired| desired.resources.as_ref());
    let Some(limit) = memory_limit_of(pod_spec, resources) else { return Ok(()) };

    // Compare the container's new memory limit with the memory that the container uses now.
    let used = ctx.runtime.stats(id).await?.memory_bytes;
    if i64::try_from(used).is_ok_and(|used| used < limit) {
        return Ok(());
    }
    Err(anyhow!(
        "attempting to set container {name:?} memory limit ({limit}) below current usage ({used})"
    ))
}

/// Removes the CPU limit of a container and the CPU limit of its pod. The pod's limit is restored
/// when the next container of the pod starts.
pub(crate) async fn lift_cpu_limit(ctx: &Context, pod: &Pod, id: &str) -> anyhow::Result<()> {
    if let Some(limits) = pod_limits(pod, ctx.config.pod_pids, &ctx.allocatable)
        && limits.cpu_quota_us.is_some()
    {
        ctx.cgroups.ensure(uid(pod), &Limits { cpu_quota_us: None, ..limits }).await?;
    }
    Ok(ctx.runtime.lift_cpu_limit(id).await?)
}
