//! Creates and starts one container of a pod.
//!
//! A container in a pod's spec refers to many other things: an image, ConfigMaps, Secrets, volumes
//! and devices. The container runtime knows nothing about Kubernetes, and needs final values. So
//! `start` gets the image, resolves all references into a `ContainerSpec`, and then tells the
//! runtime to create and start the container.
//!
//! The pod's sandbox and volumes must already exist. Progress and failures are recorded as Events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container as Spec, EnvVarSource, Pod};
use skiff_api::pod::confinement::{self, Profile};
use skiff_api::pod::{container_named, is_static, uid};
use skiff_api::reasons;

use super::super::admit::NO_APP_ARMOR;
use super::super::container::{self, Inputs};
use super::super::context::Context;
use super::super::image_users::ImageUsers;
use super::image::find_container_image;
use super::sandbox::{downward_api_sources, with_devices_label};
use super::{
    Failed, Start, cgroup, create_container, declared_volumes, free_start_slot_if_call_hangs,
    termination_message_path,
};
use crate::env::{self, EnvFile, EnvFileError, FileKey, Sources};
use crate::events::Severity;
use crate::images;
use crate::runtime::{Container, ContainerSpec, Image, labels, shims};
use crate::selinux::{self, level};
use crate::volume::{self, Volumes};

/// The maximum size of a file that provides environment variables. The size needs a limit, because
/// containers write these files.
const MAX_ENV_FILE_BYTES: usize = 1 << 20;

/// Gets the container's image, and then creates and starts the container. Returns the container's
/// state after the start.
pub(crate) async fn start(ctx: &Context, pod: &Pod, start: &Start) -> Result<Container, Failed> {
    let Some(desired) = container_named(pod, &start.name) else {
        return Err(config_error(anyhow!("the pod's spec has no container named {}", start.name)));
    };
    let record_event = |severity, reason: &str, message: String| {
        ctx.recorder.pod(pod, Some(&start.name), severity, reason, message);
    };

    // Get the image. The later steps may write to the pod's volumes, so they wait for a pause's end.
    let image = find_container_image(ctx, pod, &desired).await?;
    let _blocker = ctx.pause_gate(pod).block_pauses().await;

    // Compute the container's parameters for the runtime.
    let spec = match build_container_spec(ctx, pod, &desired, start, &image).await {
        Ok(spec) => spec,
        Err(failed) => {
            record_event(Severity::Warning, reasons::FAILED, format!("Error: {}", failed.message));
            return Err(failed);
        }
    };
    cgroup::warn_of_unenforceable_limits(ctx, pod, &start.name, &spec.limits);

    // Wait for a permit, because only a few containers may start on the node at the same time.
    let mut permit = ctx.starts.acquire().await.ok();
    ctx.metrics.starts.inc();
    let timer = ctx.metrics.start_seconds.start_timer();

    // Create the container.
    let create_result =
        free_start_slot_if_call_hangs(&mut permit, create_container(ctx, &spec, &start.shared))
            .await;
    let id = match create_result {
        Ok(id) => id,
        Err(error) => {
            record_event(Severity::Warning, reasons::FAILED, format!("Error: {error}"));
            ctx.metrics.start_errors.inc();
            return Err(container_creation_failure(error));
        }
    };
    record_event(Severity::Normal, "Created", "Container created".to_owned());

    // Start the container's process.
    ctx.cgroups.before_start(&id, &start.sandbox.container);
    let start_result = free_start_slot_if_call_hangs(&mut permit, ctx.runtime.start(&id)).await;
    drop(permit);
    timer.observe_duration();
    if start.attempt > 0 {
        ctx.metrics.restarts.inc();
    }

    // Read the container's new state from the runtime, even if the start has failed. A container
    // that failed to start is kept, so that the pod's status can show the failure.
    let inspect_result = ctx.runtime.inspect(&id).await;
    ctx.metrics.start_errors.inc_by(start_result.is_err().into());
    if let Err(error) = start_result {
        record_event(Severity::Warning, reasons::FAILED, format!("Error: {error}"));
        return Err(Failed { container: inspect_result.ok(), ..container_start_failure(error) });
    }

    record_event(Severity::Normal, reasons::STARTED, "Container started".to_owned());
    let container = inspect_result.map_err(container_start_failure)?;
    Box::pin(declared_volumes::warn_of_anonymous_volumes(ctx, pod, &container)).await;
    Ok(container)
}

/// Computes the runtime's parameters for creating the container `desired`. Reads all objects that
/// the container refers to, and prepares its devices and mounts on the node.
async fn build_container_spec(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    start: &Start,
    image: &Image,
) -> Result<ContainerSpec, Failed> {
    let target = start.target.clone().map_err(config_error)?;
    let pod_dir = ctx.config.pod_dir(uid(pod));

    check_node_can_confine(ctx, pod, desired).await.map_err(config_error)?;

    // Check that the container's volumes are still usable. If not, notify the pod worker.
    let volume_access =
        volume::VolumesSetUpByDrivers::check_volumes(desired, &pod_dir).await.map_err(|error| {
            ctx.pods.volumes_changed(uid(pod));
            container_creation_failure(error)
        })?;

    let mut env = resolve_env(ctx, pod, desired, start).await?;

    // Get the container's devices, such as GPUs. Device plug-ins can add environment variables.
    let mut devices = ctx.devices.grant(pod, desired).await.map_err(config_error)?;
    let plugin_devices =
        ctx.devices.prepare_plugin_devices(pod, desired).await.map_err(config_error)?;
    plugin_devices.apply_env(&mut env, &mut devices);

    let seccomp = read_localhost_seccomp_profile(ctx, pod, desired).await.map_err(config_error)?;

    // Turn the container's `volumeMounts` into paths on the host.
    volume::restore_host_paths(pod, desired, &pod_dir).await.map_err(config_error)?;
    let volumes = volume::container_mounts(desired, &start.volumes, &env, &pod_dir)
        .await
        .map_err(|error| Failed::new(error.reason, error))?;

    // Create the file to which the container can write its termination message.
    let message_path = termination_message_path(ctx, pod, &start.name, start.attempt);
    create_world_writable_file(&message_path).await.map_err(config_error)?;

    let image_users = read_image_users_if_needed(ctx, pod, desired, image).await?;
    let cgroup_parent =
        cgroup::ensure_pod_cgroup(ctx, pod).await.map_err(container_creation_failure)?;

    // All inputs are known now, so translate the Kubernetes container for the runtime.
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
        termination_log: &message_path,
        seccomp,
        node_memory_bytes: ctx.memory_bytes,
        pids: ctx.config.container_pids,
        cgroup_parent,
        devices,
    };
    let spec = container::container(&ctx.owner(pod), desired, inputs).map_err(config_error)?;

    // A container must use the same OCI runtime as its sandbox, because they share namespaces.
    let handler = start.sandbox.container.label(labels::HANDLER);
    let mut spec = with_devices_label(ctx, pod, spec).with_handler(handler);

    // Record in a label which image the container runs.
    let requested_image = desired.image.as_deref().unwrap_or_default();
    spec.labels.insert(labels::IMAGE.into(), images::reference(requested_image, image));

    // Add the settings and mounts for device plug-ins, volume drivers, seccomp, SELinux and the
    // agent's add-ons, such as the service mesh.
    plugin_devices.apply_to_spec(&mut spec);
    volume_access.add_groups_and_devices(desired, &mut spec);
    apply_seccomp_and_selinux(ctx, pod, desired, start, &mut spec).await.map_err(config_error)?;
    apply_add_on_settings(ctx, pod, desired, &mut spec).await?;

    // The image may declare a directory as `VOLUME` inside one of the pod's persistent volumes. Add
    // a mount that stores its files on that persistent volume, instead of in a temporary Docker
    // volume. Do this last, because it depends on all other mounts.
    let declared_mounts =
        Box::pin(declared_volumes::prepare_mounts(ctx, pod, desired, start, &spec, &image.id))
            .await
            .map_err(container_creation_failure)?;
    spec.mounts.extend(declared_mounts);
    volume_access
        .apply_mount_flags(pod, desired, &pod_dir, &mut spec)
        .await
        .map_err(config_error)?;

    // The container needs no shim of its own, because its sandbox already has one.
    if let Some(group) = shims::group_of(&start.sandbox.container) {
        shims::join(&mut spec, group);
    }
    Ok(spec)
}

/// Prepares the mounts that cluster add-ons, such as log collectors, need. Then lets the optional
/// features inside the agent, such as the service mesh, change `spec`.
async fn apply_add_on_settings(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    spec: &mut ContainerSpec,
) -> Result<(), Failed> {
    let pod_dir = ctx.config.pod_dir(uid(pod));
    let logs_dir = ctx.runtime.logs_dir();
    volume::for_add_ons::prepare_shared_mounts_and_log_access(&mut spec.mounts, &pod_dir, logs_dir)
        .await
        .map_err(config_error)?;
    for add_on in &ctx.add_ons {
        add_on.extend_container_spec(pod, desired, spec).await.map_err(config_error)?;
    }
    Ok(())
}

/// Returns the users and groups that are defined in the image. The result is empty if the
/// container's security context does not depend on them.
async fn read_image_users_if_needed(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    image: &Image,
) -> Result<Arc<ImageUsers>, Failed> {
    if !container::needs_image_users(pod, desired, image) {
        return Ok(Arc::default());
    }
    let result = ctx.image_users.of(image, ctx.runtime.as_ref(), &ctx.config).await;
    result.context("cannot read the image's users").map_err(config_error)
}

/// Returns a failure with the reason `CreateContainerConfigError`. It means that the agent cannot
/// gather the container's settings. For example, a ConfigMap for its environment variables may be
/// missing.
fn config_error(cause: impl Into<anyhow::Error>) -> Failed {
    Failed::caused_by("CreateContainerConfigError", cause)
}

/// Returns the failure for a container that cannot be created.
fn container_creation_failure(cause: impl Into<anyhow::Error>) -> Failed {
    Failed::caused_by("CreateContainerError", cause)
}

/// Returns the failure for a container that was created, but did not start properly.
fn container_start_failure(cause: impl Into<anyhow::Error>) -> Failed {
    Failed::caused_by("RunContainerError", cause)
}

/// Fails if the container asks for AppArmor or SELinux, but this node does not use it. Docker would
/// run the container without the restriction.
///
/// The node's admission cannot replace this check. It does not see ephemeral containers, and the
/// node may have changed since then.
async fn check_node_can_confine(ctx: &Context, pod: &Pod, desired: &Spec) -> anyhow::Result<()> {
    if !ctx.app_armor && confinement::needs_app_armor(pod, desired) {
        let fix = "run the pod on a node with AppArmor, or remove the profile";
        bail!("{NO_APP_ARMOR}; {fix}");
    }
    if let Some(name) = confinement::confining_selinux_type(pod, desired)
        && !selinux::confines_containers(ctx.runtime.as_ref()).await?
    {
        bail!(
            "cannot enforce the SELinux type {name:?}, because Docker does not use SELinux on this \
             node; run the pod on a node with SELinux, or remove seLinuxOptions.type"
        );
    }
    Ok(())
}

/// Applies the node's seccomp default to the container. If the runtime uses SELinux, this also
/// gives the container and the pod's files their SELinux labels.
async fn apply_seccomp_and_selinux(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    start: &Start,
    spec: &mut ContainerSpec,
) -> anyhow::Result<()> {
    // Docker applies its seccomp profile by default. Turn that off if neither the node's settings
    // nor the pod request a profile.
    if !ctx.runtime.seccomp_default() && confinement::seccomp_profile(pod, desired).is_none() {
        spec.security_opt.push("seccomp=unconfined".to_owned());
    }

    if !selinux::confines_containers(ctx.runtime.as_ref()).await? {
        return Ok(());
    }

    // The container gets the SELinux level of its sandbox, unless it sets its own level.
    let sandbox_level = start.sandbox.container.label(level::LABEL);
    level::inherit_from_sandbox(sandbox_level, spec);

    // Label the files that belong only to this pod, so that SELinux lets the container use them.
    let volume_paths = start.volumes.paths.values().map(|volume| volume.path.clone());
    let mount_paths = spec.mounts.iter().map(|mount| PathBuf::from(mount.source.clone()));
    let files =
        level::paths_private_to_pod(&ctx.config.pod_dir(uid(pod)), volume_paths.chain(mount_paths));
    let file_level = level::selinux_level_for_pod_files(pod, sandbox_level);
    let relabel_files = move || {
        for path in &files {
            selinux::relabel(path, &file_level);
        }
        Ok(())
    };
    volume::run_blocking(relabel_files).await?;
    Ok(())
}

/// Reads the container's seccomp profile if its type is `Localhost`, and returns `None` otherwise.
///
/// The profile is a file below `seccomp/` in the data directory.
async fn read_localhost_seccomp_profile(
    ctx: &Context,
    pod: &Pod,
    container: &Spec,
) -> anyhow::Result<Option<String>> {
    let Some(Profile::Localhost(name)) = confinement::seccomp_profile(pod, container) else {
        return Ok(None);
    };
    // The API server does not validate the annotations of all pods, so check the name here.
    if !confinement::is_inside_profile_dir(name) {
        bail!("the seccomp profile {name:?} must be a relative path without ..");
    }

    let path = ctx.config.data_dir.join("seccomp").join(name);
    let text = tokio::fs::read_to_string(&path).await;
    text.map(Some).with_context(|| format!("cannot load seccomp profile {:?}", path.display()))
}

/// Computes the container's environment variables, as pairs of a name and a value.
async fn resolve_env(
    ctx: &Context,
    pod: &Pod,
    desired: &Spec,
    start: &Start,
) -> Result<Vec<(String, String)>, Failed> {
    let mut sources =
        read_env_sources(ctx, pod, desired, &start.ips).await.map_err(config_error)?;
    sources.files = read_env_files(desired, &start.volumes).await;

    let variables = env::resolve(pod, desired, &sources).map_err(config_error)?;
    for warning in env::binary_data_warnings(desired, &sources) {
        ctx.recorder.pod(pod, Some(&start.name), Severity::Warning, "BinaryDataInEnv", warning);
    }
    Ok(variables)
}

/// Reads the Services, ConfigMaps and Secrets that provide the values of the container's
/// environment variables.
async fn read_env_sources(
    ctx: &Context,
    pod: &Pod,
    container: &Spec,
    ips: &[IpAddr],
) -> anyhow::Result<Sources> {
    let mut sources = downward_api_sources(ctx, pod, ips);

    // Do not start the container until the Services are known. Without the variable
    // `KUBERNETES_SERVICE_HOST`, the container would never find the API server.
    if !is_static(pod) && !ctx.objects.wait_for_services_synced().await {
        bail!(
            "cannot set the container's environment variables yet, because the API server has \
             not listed the Services"
        );
    }
    sources.services = ctx.services(pod).await;

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    for name in referenced_config_maps(container) {
        let config_map = ctx.objects.config_maps.get(namespace, name, uid(pod)).await?;
        sources.config_maps.insert(name.clone(), config_map);
    }
    for name in referenced_secrets(container) {
        let secret = ctx.objects.secrets.get(namespace, name, uid(pod)).await?;
        sources.secrets.insert(name.clone(), secret);
    }
    Ok(sources)
}

/// Returns the names of the ConfigMaps that the container's `envFrom` and `env` refer to.
fn referenced_config_maps(container: &Spec) -> impl Iterator<Item = &String> + Send {
    let env_from = container.env_from.iter().flatten();
    let whole_objects = env_from.filter_map(|source| source.config_map_ref.as_ref());
    let single_keys =
        env_var_sources(container).filter_map(|source| source.config_map_key_ref.as_ref());
    whole_objects.map(|object| &object.name).chain(single_keys.map(|key| &key.name))
}

/// Returns the names of the Secrets that the container's `envFrom` and `env` refer to.
fn referenced_secrets(container: &Spec) -> impl Iterator<Item = &String> + Send {
    let env_from = container.env_from.iter().flatten();
    let whole_objects = env_from.filter_map(|source| source.secret_ref.as_ref());
    let single_keys =
        env_var_sources(container).filter_map(|source| source.secret_key_ref.as_ref());
    whole_objects.map(|object| &object.name).chain(single_keys.map(|key| &key.name))
}

/// Returns the `valueFrom` of each of the container's environment variables that has one.
fn env_var_sources(container: &Spec) -> impl Iterator<Item = &EnvVarSource> + Send {
    container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref())
}

/// Reads the files in the pod's volumes that the container's environment variables refer to with
/// `fileKeyRef`. The result contains either the content or the error for each file.
async fn read_env_files(container: &Spec, volumes: &Volumes) -> BTreeMap<FileKey, EnvFile> {
    let mut files = BTreeMap::new();
    for source in env_var_sources(container) {
        let Some(key) = &source.file_key_ref else { continue };
        let content = match volumes.paths.get(&key.volume_name) {
            Some(volume) => {
                volume::read_file_in_volume(&volume.path, &key.path, MAX_ENV_FILE_BYTES)
                    .await
                    .map_err(|error| EnvFileError::Read(Arc::new(error)))
            }
            None => Err(EnvFileError::NoVolume(key.volume_name.clone())),
        };
        files.insert((key.volume_name.clone(), key.path.clone()), content);
    }
    files
}

/// Creates an empty file that every user in the container can write to.
async fn create_world_writable_file(path: &Path) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        tokio::fs::create_dir_all(parent).await?;
    }
    tokio::fs::write(path, "").await?;
    tokio::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).await
}
