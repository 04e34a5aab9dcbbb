//! Sets up everything that a pod needs before its containers start: volumes, sandbox and network.
//!
//! The containers of a pod share one IP address, which must survive the restart of any container.
//! So each pod has one additional container, the *sandbox*, which only keeps the pod's namespaces
//! alive. The pod network connects the sandbox, and the other containers join its namespaces. This
//! file also writes the pod's `/etc/hosts`, `/etc/resolv.conf` and `/etc/hostname`.
//!
//! A dead sandbox is removed only after its replacement has started. When a pod has finished and
//! none of its containers is running, its `emptyDir`, projected and image volumes are removed.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use skiff_api::messages::RUNTIME_CLASS;
use skiff_api::pod::{spec, uid};
use skiff_api::reasons;
use skiff_client::Api;
use skiff_network_pods::HostPort;

use super::super::container;
use super::super::context::Context;
use super::super::files;
use super::super::model::Attempt;
use super::super::shim_groups::Reservation;
use super::super::vanished;
use super::volume_sources::{Tokens, VolumeSourceLookup};
use super::{
    Failed, Ready, Shared, cgroup, create_container, declared_volumes,
    free_start_slot_if_call_hangs,
};
use crate::add_on::SandboxStep;
use crate::env::Sources;
use crate::error::{describe, ignore_error_kind};
use crate::events::Severity;
use crate::runtime::{Container, ContainerSpec, RuntimeError, State, labels, sandbox_image, shims};
use crate::selinux;
use crate::volume::{self, Volumes};

/// Prepares the pod's files and volumes, starts its sandbox, and connects the sandbox to the
/// network.
///
/// `old_sandbox` is the pod's previous sandbox, which is reused if it is still running.
/// `known_volumes` are the volumes that were prepared before.
pub(crate) async fn set_up(
    ctx: &Context,
    pod: &Pod,
    attempt: u32,
    old_sandbox: Option<Attempt>,
    shared: &Shared,
    known_volumes: &Volumes,
) -> Result<Ready, Failed> {
    if spec(pod).host_users == Some(false) {
        // Docker enables user namespaces either for all of its containers or for none.
        let message = "the container runtime cannot give a pod a user namespace (hostUsers: false)";
        return Err(sandbox_failure(anyhow!(message)));
    }

    let has_running_sandbox = old_sandbox.as_ref().is_some_and(Attempt::is_running);
    if !has_running_sandbox {
        // The restore of a backup can remove a pod from the API while it still runs. Do not start
        // this pod while such an old pod uses the same volume, host port or name.
        if let Some(message) = vanished::reason_to_wait(ctx, pod) {
            return Err(Failed::new(reasons::FAILED_MOUNT, message));
        }
        // No container is running, so the next containers can get new files for `/etc`.
        remove_etc_files(ctx, pod).await.map_err(sandbox_failure)?;
    }

    // Prepare the volumes, which the pod's containers will mount.
    let volumes = prepare_volumes(ctx, pod, &[], &shared.tokens, known_volumes).await?;

    // Adopt the sandbox if it is still running. Otherwise, start a new sandbox.
    let sandbox = match old_sandbox {
        Some(running) if running.is_running() => {
            Box::pin(declared_volumes::check_volumes_of_adopted_pod(ctx, pod)).await;
            running.container
        }
        dead_sandbox => start_new_sandbox(ctx, pod, attempt, dead_sandbox, shared).await?,
    };

    // Connect the sandbox to the pod network. Only then can `/etc/hosts` be written, because it
    // contains the pod's addresses.
    let ips = if uses_host_network(pod) {
        Vec::new()
    } else {
        attach_to_network(ctx, pod, &sandbox).await?
    };
    ensure_etc_files(ctx, pod, &ips).await.map_err(sandbox_failure)?;

    Ok(Ready { sandbox, ips, volumes })
}

/// Whether the pod uses the node's network namespace (`hostNetwork: true`).
fn uses_host_network(pod: &Pod) -> bool {
    spec(pod).host_network == Some(true)
}

/// Starts a new sandbox for the pod, and then removes the dead sandbox that it replaces.
async fn start_new_sandbox(
    ctx: &Context,
    pod: &Pod,
    attempt: u32,
    dead_sandbox: Option<Attempt>,
    shared: &Shared,
) -> Result<Container, Failed> {
    let mut spec = build_sandbox_spec(ctx, pod, attempt, dead_sandbox.as_ref()).await?;
    let mut reservation =
        choose_shim(ctx, pod, dead_sandbox.as_ref(), &mut spec).await.map_err(sandbox_failure)?;

    // Two things make other pods wait for this start. The node allows only a few starts at the same
    // time, and the founder of a shim must start before the pods that will join it.
    let permit = ctx.starts.acquire().await;
    let founders_turn = reservation.as_mut().and_then(|place| place.founders_turn.take());
    let mut slot = Some((permit, founders_turn));
    let start = Box::pin(start_with_seccomp_filter(ctx, &spec, attempt, shared));
    let sandbox = free_start_slot_if_call_hangs(&mut slot, start).await.map_err(sandbox_failure)?;
    drop(slot);
    drop(reservation);

    if let Some(dead_sandbox) = dead_sandbox {
        remove_dead_sandbox(ctx, &dead_sandbox).await;
    }
    Ok(sandbox)
}

/// Lets the sandbox `spec` join the shim of other pods, if the node has `--pods-per-shim`. A pod
/// with a RuntimeClass never shares a shim with other pods.
async fn choose_shim<'a>(
    ctx: &'a Context,
    pod: &'a Pod,
    dead_sandbox: Option<&Attempt>,
    spec: &mut ContainerSpec,
) -> Result<Option<Reservation<'a>>, RuntimeError> {
    let Some(groups) = &ctx.shim_groups else { return Ok(None) };
    if spec.handler.is_some() {
        return Ok(None);
    }
    let dead_sandbox = dead_sandbox.map(|attempt| &attempt.container);
    let reservation =
        groups.reserve(ctx.runtime.as_ref(), &ctx.config, uid(pod), dead_sandbox).await?;
    if let Some(group) = &reservation.group {
        shims::join(spec, group);
    }
    Ok(Some(reservation))
}

/// Kills a sandbox that is about to be removed. This makes the removal cheaper.
pub(super) async fn kill_sandbox(ctx: &Context, sandbox: &Container) {
    if let Some(groups) = &ctx.shim_groups {
        groups.leave(sandbox).await;
    }
    ctx.runtime.kill_now(sandbox).await;
}

/// Creates the pod's cgroup, and computes the parameters with which the runtime creates the
/// pod's sandbox.
async fn build_sandbox_spec(
    ctx: &Context,
    pod: &Pod,
    attempt: u32,
    dead_sandbox: Option<&Attempt>,
) -> Result<ContainerSpec, Failed> {
    let cgroup_parent = cgroup::ensure_pod_cgroup(ctx, pod)
        .await
        .map_err(|error| Failed::caused_by(reasons::FAILED_CREATE_POD_CONTAINER, error))?;

    let netns = ctx.netns.as_deref();
    let hostname =
        files::sandbox_hostname(pod, &ctx.config.cluster_domain).map_err(sandbox_failure)?;
    let spec = container::sandbox(&ctx.owner(pod), attempt, &ctx.sandbox_image, netns, hostname);
    let spec = ContainerSpec { cgroup_parent, ..with_devices_label(ctx, pod, spec) };

    // Choose the OCI runtime, which is the `handler` of the pod's RuntimeClass. It never changes
    // for a pod, so a new sandbox copies it from the label of the pod's dead sandbox. That also
    // works while the API server is unavailable.
    let handler = match dead_sandbox {
        Some(dead_sandbox) => dead_sandbox.container.label(labels::HANDLER).to_owned(),
        None => runtime_class_handler(ctx, pod).await?,
    };
    let mut spec = spec.with_handler(&handler);

    add_selinux_options(ctx, pod, &mut spec).await.map_err(sandbox_failure)?;
    Ok(spec)
}

/// Gives the sandbox its pod's SELinux level, if the runtime confines containers with SELinux.
async fn add_selinux_options(
    ctx: &Context,
    pod: &Pod,
    spec: &mut ContainerSpec,
) -> Result<(), RuntimeError> {
    if !selinux::confines_containers(ctx.runtime.as_ref()).await? {
        return Ok(());
    }
    if ctx.netns.is_some() && uses_host_network(pod) {
        // This sandbox must join the node's network namespace by itself. SELinux forbids that for
        // a confined process, so the sandbox gets the unconfined type `spc_t`.
        spec.security_opt.push("label=type:spc_t".to_owned());
    }
    selinux::level::set_selinux_level_of_sandbox(pod, spec);
    Ok(())
}

/// Removes a sandbox that has been replaced. A failure is only logged.
async fn remove_dead_sandbox(ctx: &Context, dead_sandbox: &Attempt) {
    if let Err(error) = ctx.runtime.remove(dead_sandbox.id()).await {
        tracing::warn!(%error, id = dead_sandbox.id(), "cannot remove a dead sandbox");
    }
}

/// Connects the sandbox to the pod network, and returns the pod's IP addresses. The pod's
/// NetworkPolicies are in force before the sandbox gets its network interface.
async fn attach_to_network(
    ctx: &Context,
    pod: &Pod,
    sandbox: &Container,
) -> Result<Vec<IpAddr>, Failed> {
    let State::Running { pid, .. } = sandbox.state else {
        return Err(sandbox_failure(anyhow!(
            "the pod's sandbox container exited right after it started"
        )));
    };

    // Add-ons are notified before and after the sandbox gets its interface and addresses.
    ctx.notify_add_ons(pod, SandboxStep::Attaching).await.map_err(sandbox_failure)?;
    let attached = ctx.network.attach(uid(pod), pid, &HostPort::all_of(spec(pod))).await;
    let mut ips = Vec::new();
    ips.extend(attached.map_err(sandbox_failure)?.iter());
    ctx.notify_add_ons(pod, SandboxStep::Attached(&ips)).await.map_err(sandbox_failure)?;
    Ok(ips)
}

/// Wraps `cause` in a `Failed` with the reason `FailedCreatePodSandBox`. Kubernetes reports this
/// reason if a pod's sandbox cannot be created.
fn sandbox_failure(cause: impl Into<anyhow::Error>) -> Failed {
    Failed::caused_by(reasons::FAILED_CREATE_POD_SANDBOX, cause)
}

/// Adds a Docker label to the container `spec`. The label lists the pod's assigned devices, such as
/// GPUs. Returns `spec` unchanged if the pod has no such devices.
pub(super) fn with_devices_label(
    ctx: &Context,
    pod: &Pod,
    mut spec: ContainerSpec,
) -> ContainerSpec {
    if let Some(devices) = ctx.devices.label(pod) {
        spec.labels.insert(labels::DEVICES.to_owned(), devices);
    }
    spec
}

/// Returns the `handler` of the pod's RuntimeClass, which is the name of an OCI runtime in Docker.
/// An empty string means Docker's default runtime.
async fn runtime_class_handler(ctx: &Context, pod: &Pod) -> Result<String, Failed> {
    let Some(name) = &spec(pod).runtime_class_name else { return Ok(String::new()) };
    let classes = Api::<RuntimeClass>::all(ctx.client.clone());
    let class = classes.get(name).await;
    let class = class
        .with_context(|| format!("{RUNTIME_CLASS} {name:?} not read"))
        .map_err(sandbox_failure)?;
    Ok(class.handler)
}

/// Starts a sandbox with a seccomp filter, which limits the system calls that it may make.
///
/// The first choice is Skiff's own filter, which allows only a few system calls. Another version of
/// runc may need more system calls than that, so Docker's default filter is the fallback.
///
/// A sandbox must never run without a filter. Another container could attach to the sandbox's
/// process with `ptrace`, and make any system call through it. Even a container of another pod
/// could do this if that pod has `hostPID`.
async fn start_with_seccomp_filter(
    ctx: &Context,
    spec: &ContainerSpec,
    attempt: u32,
    shared: &Shared,
) -> Result<Container, RuntimeError> {
    // Use Skiff's own, minimal seccomp filter only for the pod's first sandbox. The filter may be
    // the reason why an earlier sandbox died. It also lacks the system calls for other OCI runtimes
    // and added capabilities.
    let fits_short_filter = attempt == 0 && spec.handler.is_none() && spec.cap_add.is_empty();
    if fits_short_filter && ctx.runtime.has_stock_seccomp().await.unwrap_or(false) {
        let mut short_filter_spec = spec.clone();
        short_filter_spec.security_opt.push(sandbox_image::SECCOMP_OPTION.to_owned());
        match start_in_shared_or_own_shim(ctx, &short_filter_spec, shared).await {
            Ok(sandbox) if sandbox.is_running() => return Ok(sandbox),
            Ok(exited_sandbox) => ctx.runtime.remove(&exited_sandbox.id).await?,
            Err(RuntimeError::Refused(error)) => {
                tracing::debug!(
                    error,
                    "cannot start the sandbox with Skiff's seccomp filter, trying Docker's \
                     seccomp filter"
                );
            }
            Err(error) => return Err(error),
        }
    }

    // Start the sandbox without Skiff's seccomp filter. Docker then applies its default seccomp
    // filter.
    start_in_shared_or_own_shim(ctx, spec, shared).await
}

/// Starts a sandbox. If the sandbox cannot start in the shim of other pods, it gets its own shim.
/// The shared shim may have exited just now, and that is no fault of this pod.
async fn start_in_shared_or_own_shim(
    ctx: &Context,
    spec: &ContainerSpec,
    shared: &Shared,
) -> Result<Container, RuntimeError> {
    let shares_shim = spec.labels.contains_key(labels::SHIM_GROUP);
    match create_and_start_sandbox(ctx, spec, shared).await {
        Err(error) if shares_shim => {
            tracing::debug!(%error, "cannot start the sandbox in a shared shim, trying a new shim");
            let mut spec_with_own_shim = spec.clone();
            spec_with_own_shim.labels.remove(labels::SHIM_GROUP);
            create_and_start_sandbox(ctx, &spec_with_own_shim, shared).await
        }
        result => result,
    }
}

/// Creates and starts the sandbox container, and returns its state after the start.
async fn create_and_start_sandbox(
    ctx: &Context,
    spec: &ContainerSpec,
    shared: &Shared,
) -> Result<Container, RuntimeError> {
    let id = match create_container(ctx, spec, shared).await {
        Err(RuntimeError::NotFound(_)) => {
            // A user has removed the sandbox image, so restore the image and try again.
            sandbox_image::ensure(ctx.runtime.as_ref()).await?;
            create_container(ctx, spec, shared).await?
        }
        result => result?,
    };

    if let Err(error) = ctx.runtime.start(&id).await {
        // Remove the container, because every failed attempt would otherwise leave one behind.
        if let Err(error) = ctx.runtime.remove(&id).await {
            tracing::warn!(%error, id, "cannot remove a sandbox that failed to start");
        }
        return Err(error);
    }
    ctx.runtime.inspect(&id).await
}

/// The names of the files in the pod's directory that its containers see as `/etc/hosts`,
/// `/etc/resolv.conf` and `/etc/hostname`.
const ETC_FILES: [&str; 3] = ["etc-hosts", "resolv.conf", "hostname"];

/// Writes each of the pod's [`ETC_FILES`] that is missing. An existing file is kept, because the
/// pod may have changed it, as a VPN client does.
async fn ensure_etc_files(ctx: &Context, pod: &Pod, ips: &[IpAddr]) -> std::io::Result<()> {
    let pod_dir = ctx.config.pod_dir(uid(pod));
    for name in ETC_FILES {
        let path = pod_dir.join(name);
        if tokio::fs::try_exists(&path).await? {
            continue;
        }
        let text = etc_file_text(ctx, pod, ips, name).await?;

        // Write a temporary file and rename it, so that an incomplete file never has the real name.
        let temporary_path = pod_dir.join(format!(".{name}"));
        tokio::fs::write(&temporary_path, text).await?;
        // Every user in the container must be able to read the file, whatever the agent's umask is.
        tokio::fs::set_permissions(&temporary_path, std::fs::Permissions::from_mode(0o644)).await?;
        tokio::fs::rename(temporary_path, path).await?;
    }
    Ok(())
}

/// Computes the content of the file `name`, which is one of the [`ETC_FILES`].
async fn etc_file_text(
    ctx: &Context,
    pod: &Pod,
    ips: &[IpAddr],
    name: &str,
) -> std::io::Result<String> {
    let domain = &ctx.config.cluster_domain;
    let text = match name {
        "resolv.conf" => {
            let node_conf = read_node_file("/etc/resolv.conf").await;
            let systemd_conf = read_node_file(SYSTEMD_RESOLV_CONF).await;
            files::resolv_conf(pod, ctx.config.cluster_dns, domain, &node_conf, &systemd_conf)
        }
        "hostname" => effective_hostname(ctx, pod)? + "\n",
        // Any other `name` must be `etc-hosts`, which the containers see as `/etc/hosts`.
        _ if uses_host_network(pod) => files::node_hosts(pod, &read_node_file("/etc/hosts").await),
        _ => files::hosts(pod, ips, domain),
    };
    Ok(text)
}

/// Reads a file of the node. A file that is missing or unreadable counts as empty.
async fn read_node_file(path: &str) -> String {
    tokio::fs::read_to_string(path).await.unwrap_or_default()
}

/// Returns the host name that the pod's containers see. This is the node's host name if the
/// sandbox does not get its own.
fn effective_hostname(ctx: &Context, pod: &Pod) -> std::io::Result<String> {
    let pod_hostname = files::sandbox_hostname(pod, &ctx.config.cluster_domain)
        .unwrap_or_else(|_| files::hostname(pod));
    let sandbox_spec =
        container::sandbox(&ctx.owner(pod), 0, "", ctx.netns.as_deref(), pod_hostname);
    match sandbox_spec.hostname {
        Some(name) => Ok(name),
        None => Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned()),
    }
}

/// The file where systemd-resolved lists the DNS servers that it forwards queries to.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Removes the pod's [`ETC_FILES`]. A file that is already missing is not an error.
async fn remove_etc_files(ctx: &Context, pod: &Pod) -> std::io::Result<()> {
    for name in ETC_FILES {
        let removed = tokio::fs::remove_file(ctx.config.pod_dir(uid(pod)).join(name)).await;
        ignore_error_kind(std::io::ErrorKind::NotFound, removed)?;
    }
    Ok(())
}

/// Prepares the pod's volumes on the node. `known_volumes` are the volumes that were prepared
/// before, which are only updated.
pub(crate) async fn prepare_volumes(
    ctx: &Context,
    pod: &Pod,
    ips: &[IpAddr],
    tokens: &Tokens,
    known_volumes: &Volumes,
) -> Result<Volumes, Failed> {
    let mount_failure = |error: std::io::Error| Failed::new(reasons::FAILED_MOUNT, error);

    // Create the pod's directory, which contains its volumes.
    let pod_dir = ctx.config.pod_dir(uid(pod));
    let dir_to_create = pod_dir.clone();
    let create_dirs = move || volume::ensure_pod_dirs(&dir_to_create);
    volume::run_blocking(create_dirs).await.map_err(mount_failure)?;

    // Save on disk what the agent needs to stop the pod, in case the pod vanishes from the API.
    vanished::ensure_stop_file(pod, &pod_dir).await;

    // If the pod uses the host's network, write its `/etc/hosts`, `/etc/resolv.conf` and
    // `/etc/hostname` if they are missing. Normally `set_up` does this, but the agent may skip
    // `set_up` if the sandbox is already running.
    if uses_host_network(pod) {
        ensure_etc_files(ctx, pod, &[]).await.map_err(mount_failure)?;
    }

    // Prepare each volume. Some volumes contain data about the pod, or objects from the API.
    let sources = downward_api_sources(ctx, pod, ips);
    let lookup = VolumeSourceLookup { ctx, pod, tokens: tokens.clone() };
    volume::prepare(&ctx.pods.drivers, pod, &pod_dir, &sources, &lookup, known_volumes)
        .await
        .map_err(|error| Failed::new(error.reason(), error))
}

/// Makes the volume drivers tear down the pod's volumes. A failure is returned, and also recorded
/// as a warning Event.
pub(super) async fn tear_down_volumes(ctx: &Context, pod: &Pod) -> anyhow::Result<()> {
    let pod_dir = ctx.config.pod_dir(uid(pod));
    let result = Box::pin(ctx.pods.drivers.tear_down(&pod_dir)).await;

    // An Event needs the pod's name. The name is unknown for a leftover pod without containers.
    let has_name = pod.metadata.name.as_ref().is_some_and(|name| !name.is_empty());
    if has_name && let Err(error) = &result {
        let message = describe(error);
        ctx.recorder.pod(pod, None, Severity::Warning, reasons::FAILED_UNMOUNT, message);
    }
    result
}

/// Returns the values that the downward API offers to environment variables and volumes. These are
/// the node's and the pod's IP addresses, and the node's allocatable resources.
pub(super) fn downward_api_sources(ctx: &Context, pod: &Pod, ips: &[IpAddr]) -> Sources {
    let ips = if uses_host_network(pod) { &ctx.node_ips } else { ips };
    Sources {
        host_ips: ctx.node_ips.iter().map(IpAddr::to_string).collect(),
        pod_ips: ips.iter().map(IpAddr::to_string).collect(),
        allocatable: ctx.allocatable.clone(),
        ..Sources::default()
    }
}

/// Removes the pod's network, volumes, sandbox and cgroup. The pod's exited containers are kept.
pub(crate) async fn release_sandbox(
    ctx: &Context,
    pod: &Pod,
    sandbox: Option<Attempt>,
) -> anyhow::Result<()> {
    // Disconnect the pod from the network.
    ctx.notify_add_ons(pod, SandboxStep::Ending).await?;
    if !uses_host_network(pod) {
        ctx.detach(pod).await?;
    }

    // The pod no longer needs the ConfigMaps and Secrets that it refers to.
    ctx.objects.release(uid(pod));

    // Remove the volumes before the sandbox. If this fails, the sandbox still exists, and so the
    // next plan tries again.
    Box::pin(super::rescue::save_files_of_pod(ctx, pod)).await?;
    tear_down_volumes(ctx, pod).await?;
    let released = volume::remove_volumes_of_finished_pod(&ctx.config.pod_dir(uid(pod))).await;
    released.context("cannot remove the pod's volumes")?;

    // Remove the sandbox, and then the cgroup in which it ran.
    if let Some(sandbox) = sandbox {
        kill_sandbox(ctx, &sandbox.container).await;
        ctx.runtime.remove(sandbox.id()).await?;
    }
    ctx.cgroups.remove(uid(pod)).await
}
