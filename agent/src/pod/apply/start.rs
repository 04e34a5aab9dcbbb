//! Creates and starts one container.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use skiff_api::pod::{container_named, is_static, uid};
use skiff_api::reasons;
use tokio::sync::SemaphorePermit;

use super::super::container::{self, Inputs};
use super::super::context::Context;
use super::image::image;
use super::sandbox::{base_sources, with_devices};
use super::{Failed, Start, cgroup, create, declared_volumes, termination_log};
use crate::env::{self, EnvFile, FileKey, Sources};
use crate::error::StepError;
use crate::events::Severity;
use crate::images;
use crate::runtime::{Container, ContainerSpec, Image, labels};
use crate::selinux::{self, level};
use crate::volume::{self, Volumes};

/// Maximum size of a file with variables, since containers write it.
const ENV_FILE_BYTES: usize = 1 << 20;

/// Time after which a creation or start does not count as work for the runtime.
const HANGING: Duration = Duration::from_secs(30);

/// Gets the image, then creates and starts the container.
pub async fn start(ctx: &Context, pod: &Pod, start: &Start) -> Result<Container, Failed> {
    let Some(wanted) = container_named(pod, &start.name) else {
        return Err(config_error(format!("no container {} in the pod", start.name)));
    };
    let say = |severity, reason: &str, message: String| {
        ctx.recorder.pod(pod, Some(&start.name), severity, reason, message);
    };
    let image = image(ctx, pod, &wanted).await?;
    let spec = container_spec(ctx, pod, &wanted, start, &image).await.inspect_err(|failed| {
        say(Severity::Warning, reasons::FAILED, format!("Error: {}", failed.message));
    })?;
    cgroup::warn_of_void_limits(ctx, pod, &start.name, &spec.limits);
    let mut permit = ctx.starts.acquire().await.ok();
    ctx.metrics.starts.inc();
    let timer = ctx.metrics.start_seconds.start_timer();
    let id = holding(&mut permit, create(ctx, &spec, &start.shared)).await.map_err(|error| {
        say(Severity::Warning, reasons::FAILED, format!("Error: {error}"));
        ctx.metrics.start_errors.inc();
        Failed::new("CreateContainerError", error)
    })?;
    say(Severity::Normal, "Created", "Container created".to_owned());
    ctx.cgroups.before_start(&id, &start.sandbox.container);
    let started = holding(&mut permit, ctx.runtime.start(&id)).await;
    drop(permit);
    timer.observe_duration();
    if start.attempt > 0 {
        ctx.metrics.restarts.inc();
    }
    let found = ctx.runtime.inspect(&id).await;
    ctx.metrics.start_errors.inc_by(started.is_err().into());
    match started {
        Ok(()) => {
            say(Severity::Normal, reasons::STARTED, "Container started".to_owned());
            let found = found.map_err(|error| Failed::new("RunContainerError", error))?;
            Box::pin(declared_volumes::warn_of_hidden(ctx, pod, &found)).await;
            Ok(found)
        }
        Err(error) => {
            say(Severity::Warning, reasons::FAILED, format!("Error: {error}"));
            // The container remains as a record of the failed attempt.
            Err(Failed { container: found.ok(), ..Failed::new("RunContainerError", error) })
        }
    }
}

/// Awaits a call of the runtime. One that hangs, as on a dead mount, gives up its `permit`, so
/// that other pods can start.
async fn holding<T>(permit: &mut Option<SemaphorePermit<'_>>, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    if let Ok(done) = tokio::time::timeout(HANGING, &mut call).await {
        return done;
    }
    *permit = None;
    call.await
}

/// Reads all objects that the container's spec refers to, and computes its parameters.
async fn container_spec(
    ctx: &Context,
    pod: &Pod,
    wanted: &Spec,
    start: &Start,
    image: &Image,
) -> Result<ContainerSpec, Failed> {
    let target = start.target.clone().map_err(config_error)?;
    let pod_dir = ctx.config.pod_dir(uid(pod));
    let access = volume::Access::check(wanted, &pod_dir).await.map_err(|message| {
        ctx.pods.volumes_changed(uid(pod));
        Failed::new("CreateContainerError", message)
    })?;
    let mut sources = env_sources(ctx, pod, wanted, &start.ips).await.map_err(config_error)?;
    sources.files = env_files(wanted, &start.volumes).await;
    let mut env = env::resolve(pod, wanted, &sources).map_err(config_error)?;
    for warning in env::binary_data_warnings(wanted, &sources) {
        ctx.recorder.pod(pod, Some(&start.name), Severity::Warning, "BinaryDataInEnv", warning);
    }
    let mut devices = ctx.devices.grant(pod, wanted).await.map_err(config_error)?;
    let of_plugins = ctx.devices.grant_of_plugins(pod, wanted).await.map_err(config_error)?;
    of_plugins.apply_env(&mut env, &mut devices);
    let seccomp = seccomp_text(ctx, pod, wanted).await.map_err(config_error)?;
    volume::restore_host_paths(pod, wanted, &pod_dir).await.map_err(config_error)?;
    let volumes = volume::container_mounts(wanted, &start.volumes, &env, &pod_dir)
        .await
        .map_err(|error| Failed::new(error.reason, error))?;
    let termination_log = termination_log(ctx, pod, &start.name, start.attempt);
    make_empty(&termination_log).await.map_err(config_error)?;
    let image_users = if container::needs_image_users(pod, wanted, image) {
        let read = ctx.image_users.of(image, ctx.runtime.as_ref(), &ctx.config).await;
        read.map_err(|error| config_error(format!("cannot read the image's users: {error}")))?
    } else {
        Arc::default()
    };
    let parent = cgroup::parent(ctx, pod).await;
    let parent = parent.map_err(|error| Failed::new("CreateContainerError", error))?;
    let inputs = Inputs {
        attempt: start.attempt,
        crashes: start.crashes,
        sandbox_id: start.sandbox.id(),
        sandbox: start.sandbox.number,
        target: target.as_deref(),
        image,
        image_users,
        env,
        volumes,
        pod_dir: &pod_dir,
        termination_log: &termination_log,
        seccomp,
        node_memory_bytes: ctx.memory_bytes,
        pids: ctx.config.container_pids,
        cgroup_parent: parent,
        devices,
    };
    let made = container::container(&ctx.owner(pod), wanted, inputs);
    // Containers use the same OCI runtime as their sandbox, since they share
    // namespaces.
    let handler = start.sandbox.container.label(labels::HANDLER);
    let mut spec = made
        .map(|spec| with_devices(ctx, pod, spec).with_handler(handler))
        .map_err(config_error)?;
    let asked = wanted.image.as_deref().unwrap_or_default();
    spec.labels.insert(labels::IMAGE.into(), images::reference(asked, image));
    of_plugins.apply(&mut spec);
    access.grant(wanted, &mut spec);
    confine(ctx, pod, wanted, start, &mut spec).await.map_err(config_error)?;
    let data_dir = &ctx.config.data_dir;
    let logs_dir = ctx.runtime.logs_dir();
    volume::for_add_ons::complete(&mut spec.mounts, data_dir, logs_dir)
        .await
        .map_err(config_error)?;
    for add_on in ctx.add_ons() {
        add_on.complete(pod, wanted, &mut spec).await.map_err(config_error)?;
    }
    let declared =
        Box::pin(declared_volumes::mounts(ctx, pod, wanted, start, &spec, &image.id)).await;
    spec.mounts.extend(
        declared.map_err(|error| Failed::new("CreateContainerError", format!("{error:#}")))?,
    );
    Ok(spec)
}

fn config_error(cause: impl ToString) -> Failed {
    Failed::new("CreateContainerConfigError", cause)
}

/// Applies the node's default for seccomp, and SELinux labels to the container and its files.
async fn confine(
    ctx: &Context,
    pod: &Pod,
    wanted: &Spec,
    start: &Start,
    spec: &mut ContainerSpec,
) -> Result<(), StepError> {
    let context = wanted.security_context.clone().unwrap_or_default();
    if !ctx.runtime.seccomp_default() && container::seccomp_profile(pod, &context).is_none() {
        spec.security_opt.push("seccomp=unconfined".to_owned());
    }
    if !selinux::confines(ctx.runtime.as_ref()).await? {
        return Ok(());
    }
    let level = start.sandbox.container.label(level::LABEL);
    level::inherit(level, spec);
    let paths = start.volumes.paths.values().map(|volume| volume.path.clone());
    let paths = paths.chain(spec.mounts.iter().map(|mount| mount.source.clone().into()));
    let files = level::own_files(&ctx.config.pod_dir(uid(pod)), paths);
    let level = level::of_files(pod, level);
    let relabel = move || {
        files.iter().for_each(|path| selinux::relabel(path, &level));
        Ok(())
    };
    Ok(volume::blocking(relabel).await?)
}

/// The text of a `Localhost` seccomp profile: a file below `seccomp/` in the data
/// directory. Validation ensures that the name stays within it.
async fn seccomp_text(
    ctx: &Context,
    pod: &Pod,
    container: &Spec,
) -> Result<Option<String>, StepError> {
    let context = container.security_context.clone().unwrap_or_default();
    let profile = container::seccomp_profile(pod, &context);
    let local = profile.filter(|profile| profile.type_ == "Localhost");
    let Some(name) = local.and_then(|profile| profile.localhost_profile.as_deref()) else {
        return Ok(None);
    };
    let path = ctx.config.data_dir.join("seccomp").join(name);
    let step = format!("cannot load seccomp profile {:?}", path.display());
    tokio::fs::read_to_string(&path).await.map(Some).map_err(|error| StepError::during(step, error))
}

async fn env_sources(
    ctx: &Context,
    pod: &Pod,
    container: &Spec,
    ips: &[IpAddr],
) -> Result<Sources, StepError> {
    let mut sources = base_sources(ctx, pod, ips);
    // Without `KUBERNETES_SERVICE_HOST` the container would never find the API.
    if !is_static(pod) && !ctx.objects.knows_services().await {
        return Err("the API has not listed the Services for the container's variables yet".into());
    }
    sources.services = ctx.services(pod).await;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let from = container.env_from.iter().flatten();
    let keys = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
    let maps = from.clone().filter_map(|from| Some(&from.config_map_ref.as_ref()?.name));
    let map_keys = keys.clone().filter_map(|from| Some(&from.config_map_key_ref.as_ref()?.name));
    for name in maps.chain(map_keys) {
        let found = ctx.objects.config_maps.get(namespace, name, uid(pod)).await?;
        sources.config_maps.insert(name.clone(), found);
    }
    let secrets = from.filter_map(|from| Some(&from.secret_ref.as_ref()?.name));
    let secret_keys = keys.filter_map(|from| Some(&from.secret_key_ref.as_ref()?.name));
    for name in secrets.chain(secret_keys) {
        let found = ctx.objects.secrets.get(namespace, name, uid(pod)).await?;
        sources.secrets.insert(name.clone(), found);
    }
    Ok(sources)
}

/// Files in volumes that the container's variables refer to.
async fn env_files(container: &Spec, volumes: &Volumes) -> BTreeMap<FileKey, EnvFile> {
    let mut files = BTreeMap::new();
    let sources = container.env.iter().flatten().filter_map(|one| one.value_from.as_ref());
    for key in sources.filter_map(|from| from.file_key_ref.as_ref()) {
        let read = match volumes.paths.get(&key.volume_name) {
            Some(volume) => volume::read_beneath(&volume.path, &key.path, ENV_FILE_BYTES)
                .await
                .map_err(|error| error.to_string()),
            None => Err(format!("volume {:?} is not there", key.volume_name)),
        };
        files.insert((key.volume_name.clone(), key.path.clone()), read);
    }
    files
}

/// Creates an empty file that every user in the container can write to.
async fn make_empty(path: &Path) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        tokio::fs::create_dir_all(parent).await?;
    }
    tokio::fs::write(path, "").await?;
    tokio::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).await
}
