//! Sets up the pod around its containers: files, volumes, sandbox and network.
//!
//! A finished pod loses its `emptyDir`s, projections and image volumes once none of its containers
//! runs. A dead sandbox is removed after its successor has started.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use skiff_api::messages::RUNTIME_CLASS;
use skiff_api::pod::{spec, uid};
use skiff_api::reasons;
use skiff_client::Api;
use skiff_pod_network::HostPort;

use super::super::api::{ApiLookup, Tokens};
use super::super::container;
use super::super::context::Context;
use super::super::files;
use super::super::model::Attempt;
use super::super::vanished;
use super::{Failed, Ready, Shared, cgroup, create, declared_volumes};
use crate::add_on::Step;
use crate::env::Sources;
use crate::error::{StepError, tolerate};
use crate::events::Severity;
use crate::runtime::{Container, ContainerSpec, RuntimeError, State, labels, sandbox_image};
use crate::selinux;
use crate::volume::{self, Volumes};

/// Prepares the pod's files and volumes, starts its sandbox, and connects it to the
/// network. `old` is the previous sandbox, running or not; `known` are volumes that
/// were prepared before.
pub async fn set_up(
    ctx: &Context,
    pod: &Pod,
    attempt: u32,
    old: Option<Attempt>,
    work: &Shared,
    known: &Volumes,
) -> Result<Ready, Failed> {
    if spec(pod).host_users == Some(false) {
        // Docker maps users either for all of its containers or for none.
        let message = "the container runtime cannot give a pod a user namespace (hostUsers: false)";
        return Err(no_sandbox(message));
    }
    // Volumes. If no container is running, the next ones get new files.
    if !old.as_ref().is_some_and(Attempt::is_running) {
        if let Some(why) = vanished::obstacle(ctx, pod) {
            return Err(Failed::new(reasons::FAILED_MOUNT, why));
        }
        remove_files(ctx, pod).await.map_err(no_sandbox)?;
    }
    let volumes = prepare_volumes(ctx, pod, &[], &work.tokens, known).await?;
    // Sandbox: the container that holds the pod's namespaces.
    let sandbox = match old {
        Some(old) if old.is_running() => {
            Box::pin(declared_volumes::warn_of_adopted(ctx, pod)).await;
            old.container
        }
        dead => new_sandbox(ctx, pod, attempt, dead, work).await?,
    };
    // Network, and the files that name the pod's addresses.
    let is_on_host = spec(pod).host_network == Some(true);
    let ips = if is_on_host { Vec::new() } else { attach(ctx, pod, &sandbox).await? };
    ensure_files(ctx, pod, &ips).await.map_err(no_sandbox)?;
    Ok(Ready { sandbox, ips, volumes })
}

async fn new_sandbox(
    ctx: &Context,
    pod: &Pod,
    attempt: u32,
    dead: Option<Attempt>,
    work: &Shared,
) -> Result<Container, Failed> {
    let parent = cgroup::parent(ctx, pod).await;
    let parent =
        parent.map_err(|error| Failed::new(reasons::FAILED_CREATE_POD_CONTAINER, error))?;
    let netns = ctx.netns.as_deref();
    let hostname = files::sandbox_hostname(pod, &ctx.config.cluster_domain).map_err(no_sandbox)?;
    let spec = container::sandbox(&ctx.owner(pod), attempt, &ctx.sandbox_image, netns, hostname);
    let spec = ContainerSpec { cgroup_parent: parent, ..with_devices(ctx, pod, spec) };
    let handler = match &dead {
        // The handler cannot change, and the API may be unavailable.
        Some(dead) => dead.container.label(labels::HANDLER).to_owned(),
        None => runtime_handler(ctx, pod).await?,
    };
    let mut spec = spec.with_handler(&handler);
    if selinux::confines(ctx.runtime.as_ref()).await.map_err(no_sandbox)? {
        if netns.is_some() && skiff_api::pod::spec(pod).host_network == Some(true) {
            // A confined process may not join the node's network namespace.
            spec.security_opt.push("label=type:spc_t".to_owned());
        }
        selinux::level::assign(pod, &mut spec);
    }
    let permit = ctx.starts.acquire().await;
    let started = start_filtered(ctx, &spec, attempt, work).await.map_err(no_sandbox)?;
    drop(permit);
    if let Some(dead) = dead
        && let Err(error) = ctx.runtime.remove(dead.id()).await
    {
        tracing::warn!(%error, id = dead.id(), "dead sandbox not removed");
    }
    Ok(started)
}

/// Gives a sandbox its interface and addresses, after its NetworkPolicies are in force.
async fn attach(ctx: &Context, pod: &Pod, sandbox: &Container) -> Result<Vec<IpAddr>, Failed> {
    let State::Running { pid, .. } = sandbox.state else {
        return Err(no_sandbox("the sandbox ended right after its start"));
    };
    ctx.notify_add_ons(pod, Step::Attaching).await.map_err(no_sandbox)?;
    let attached = ctx.network.attach(uid(pod), pid, &HostPort::all_of(spec(pod))).await;
    let mut ips = Vec::new();
    ips.extend(attached.map_err(no_sandbox)?.iter());
    ctx.notify_add_ons(pod, Step::Attached(&ips)).await.map_err(no_sandbox)?;
    Ok(ips)
}

fn no_sandbox(why: impl ToString) -> Failed {
    Failed::new(reasons::FAILED_CREATE_POD_SANDBOX, why)
}

/// Adds the label with the pod's devices to a container.
pub(super) fn with_devices(ctx: &Context, pod: &Pod, mut spec: ContainerSpec) -> ContainerSpec {
    let label = ctx.devices.label(pod);
    spec.labels.extend(label.map(|label| (labels::DEVICES.to_owned(), label)));
    spec
}

/// The handler in the pod's RuntimeClass, which is the name of an OCI runtime in
/// Docker; empty for the default.
async fn runtime_handler(ctx: &Context, pod: &Pod) -> Result<String, Failed> {
    let Some(name) = &spec(pod).runtime_class_name else { return Ok(String::new()) };
    let classes = Api::<RuntimeClass>::all(ctx.client.clone());
    let unread = |error| StepError::during(format!("{RUNTIME_CLASS} {name:?} not read"), error);
    Ok(classes.get(name).await.map_err(unread).map_err(no_sandbox)?.handler)
}

/// Starts a sandbox with the short seccomp filter, or else with Docker's: another version of runc
/// may need more system calls.
///
/// A sandbox without any filter would offer all calls to a container that can trace it, even to
/// one of another pod with `hostPID`.
async fn start_filtered(
    ctx: &Context,
    spec: &ContainerSpec,
    attempt: u32,
    work: &Shared,
) -> Result<Container, RuntimeError> {
    // The filter may have ended an earlier attempt. It has no calls for other runtimes or for
    // further capabilities.
    let is_plain = attempt == 0 && spec.handler.is_none() && spec.cap_add.is_empty();
    if is_plain && ctx.runtime.has_stock_seccomp().await.unwrap_or(false) {
        let mut short = spec.clone();
        short.security_opt.push(sandbox_image::SECCOMP.to_owned());
        match start_sandbox(ctx, &short, work).await {
            Err(RuntimeError::Refused(error)) => {
                tracing::debug!(error, "sandbox not started, trying Docker's seccomp filter");
            }
            Ok(ended) if !ended.is_running() => ctx.runtime.remove(&ended.id).await?,
            other => return other,
        }
    }
    start_sandbox(ctx, spec, work).await
}

async fn start_sandbox(
    ctx: &Context,
    spec: &ContainerSpec,
    work: &Shared,
) -> Result<Container, RuntimeError> {
    let id = match create(ctx, spec, work).await {
        Err(RuntimeError::NotFound(_)) => {
            // A user removed the sandbox image.
            sandbox_image::ensure(ctx.runtime.as_ref()).await?;
            create(ctx, spec, work).await?
        }
        other => other?,
    };
    if let Err(error) = ctx.runtime.start(&id).await {
        // Otherwise every attempt would leave a sandbox behind.
        if let Err(error) = ctx.runtime.remove(&id).await {
            tracing::warn!(%error, id, "sandbox that did not start is not removed");
        }
        return Err(error);
    }
    ctx.runtime.inspect(&id).await
}

/// Files that are mounted at `/etc/hosts`, `/etc/resolv.conf` and `/etc/hostname`.
const FILES: [&str; 3] = ["etc-hosts", "resolv.conf", "hostname"];

/// Writes those of the pod's [`FILES`] that are missing. Existing
/// ones may have been changed by the pod, for example by a VPN client.
async fn ensure_files(ctx: &Context, pod: &Pod, ips: &[IpAddr]) -> std::io::Result<()> {
    let dir = ctx.config.pod_dir(uid(pod));
    // A missing file on the node counts as empty.
    let read = async |path| tokio::fs::read_to_string(path).await.unwrap_or_default();
    for name in FILES {
        let path = dir.join(name);
        if tokio::fs::try_exists(&path).await? {
            continue;
        }
        let text = match name {
            "resolv.conf" => {
                let dns = ctx.config.cluster_dns;
                let domain = &ctx.config.cluster_domain;
                let host = read("/etc/resolv.conf").await;
                files::resolv_conf(pod, dns, domain, &host, &read(UPLINK).await)
            }
            "hostname" => hostname(ctx, pod)? + "\n",
            _ if spec(pod).host_network == Some(true) => {
                files::node_hosts(pod, &read("/etc/hosts").await)
            }
            _ => files::hosts(pod, ips, &ctx.config.cluster_domain),
        };
        // Written completely before it gets its name.
        let half = dir.join(format!(".{name}"));
        tokio::fs::write(&half, text).await?;
        // Every user must read it, whatever the umask.
        tokio::fs::set_permissions(&half, std::fs::Permissions::from_mode(0o644)).await?;
        tokio::fs::rename(half, path).await?;
    }
    Ok(())
}

/// The host name that the pod's containers have.
fn hostname(ctx: &Context, pod: &Pod) -> std::io::Result<String> {
    let own = files::sandbox_hostname(pod, &ctx.config.cluster_domain);
    let own = own.unwrap_or_else(|_| files::hostname(pod));
    match container::sandbox(&ctx.owner(pod), 0, "", ctx.netns.as_deref(), own).hostname {
        Some(name) => Ok(name),
        None => Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned()),
    }
}

/// systemd-resolved's file with its upstream servers.
const UPLINK: &str = "/run/systemd/resolve/resolv.conf";

async fn remove_files(ctx: &Context, pod: &Pod) -> std::io::Result<()> {
    for name in FILES {
        let removed = tokio::fs::remove_file(ctx.config.pod_dir(uid(pod)).join(name)).await;
        tolerate(std::io::ErrorKind::NotFound, removed)?;
    }
    Ok(())
}

/// Prepares the pod's volumes. With `known`, updates those that were prepared before.
pub async fn prepare_volumes(
    ctx: &Context,
    pod: &Pod,
    ips: &[IpAddr],
    tokens: &Tokens,
    known: &Volumes,
) -> Result<Volumes, Failed> {
    let failed = |error: std::io::Error| Failed::new(reasons::FAILED_MOUNT, error);
    let dir = ctx.config.pod_dir(uid(pod));
    let made = dir.clone();
    let make = move || volume::ensure_pod_dirs(&made);
    volume::blocking(make).await.map_err(failed)?;
    vanished::note(pod, &dir).await;
    if spec(pod).host_network == Some(true) {
        // The setup may be skipped for a running sandbox, so the files are checked
        // here.
        ensure_files(ctx, pod, &[]).await.map_err(failed)?;
    }
    let sources = base_sources(ctx, pod, ips);
    let lookup = ApiLookup { ctx, pod, tokens: tokens.clone() };
    let prepared =
        volume::prepare_with(&ctx.pods.drivers, pod, &dir, &sources, &lookup, known).await;
    prepared.map_err(|error| Failed::new(error.reason(), error))
}

/// Has the drivers tear down the pod's volumes. A failure becomes an Event.
pub(super) async fn tear_down_volumes(ctx: &Context, pod: &Pod) -> Result<(), StepError> {
    let dir = ctx.config.pod_dir(uid(pod));
    Box::pin(ctx.pods.drivers.tear_down(&dir)).await.inspect_err(|error| {
        // Remains without containers have no name.
        if pod.metadata.name.as_ref().is_some_and(|name| !name.is_empty()) {
            ctx.recorder.pod(
                pod,
                None,
                Severity::Warning,
                reasons::FAILED_UNMOUNT,
                error.to_string(),
            );
        }
    })
}

/// Data on the node and the pod for environment variables and volumes.
pub(super) fn base_sources(ctx: &Context, pod: &Pod, ips: &[IpAddr]) -> Sources {
    let ips = if spec(pod).host_network == Some(true) { &ctx.node_ips } else { ips };
    Sources {
        host_ips: ctx.node_ips.iter().map(IpAddr::to_string).collect(),
        pod_ips: ips.iter().map(IpAddr::to_string).collect(),
        allocatable: ctx.allocatable.clone(),
        ..Sources::default()
    }
}

/// Removes the pod's network, volumes, sandbox and cgroup; ended containers remain.
pub async fn release_sandbox(
    ctx: &Context,
    pod: &Pod,
    sandbox: Option<Attempt>,
) -> Result<(), String> {
    ctx.notify_add_ons(pod, Step::Ending).await?;
    if spec(pod).host_network != Some(true) {
        ctx.detach(pod).await?;
    }
    ctx.objects.release(uid(pod));
    // Before the sandbox, whose presence makes the next plan try again.
    tear_down_volumes(ctx, pod).await?;
    let released = volume::release(&ctx.config.pod_dir(uid(pod))).await;
    released.map_err(|error| format!("volumes not removed: {error}"))?;
    if let Some(sandbox) = sandbox {
        ctx.runtime.kill_now(&sandbox.container).await;
        ctx.runtime.remove(sandbox.id()).await.map_err(|error| error.to_string())?;
    }
    ctx.cgroups.remove(uid(pod)).await
}
