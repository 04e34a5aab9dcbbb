//! Computes the container runtime's parameters for creating a pod's sandbox and containers.
//!
//! The functions here have no side effects. The caller passes all data from files and from the API
//! in [`Inputs`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, SecurityContext};
use skiff_api::messages::{NO_COMMAND, NON_ROOT, RUN_AS_NON_ROOT};
use skiff_api::pod::confinement::{Profile, app_armor_profile, seccomp_profile};
use skiff_api::pod::{spec, uid};

use super::admit::sysctl_name;
use super::image_users::ImageUsers;
use super::model::spec_hash;
use super::plan::spec_grace;
use super::resources;
use crate::devices::{Granted, VISIBLE};
use crate::env::{expand, variable_value};
use crate::pod::model::fields;
use crate::runtime::{ContainerSpec, Image, Limits, Mount, labels, sandbox_image};
use crate::volume::normalize_mount_path;

/// An error in a container's spec. The container's status shows the message with the reason
/// `CreateContainerConfigError`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(pub String);

/// The installation, the node and the pod to which a container belongs.
#[derive(Debug, Clone)]
pub(crate) struct Owner<'a> {
    /// The ID of this installation of Skiff, which tells its containers from those of other
    /// installations.
    pub instance: &'a str,
    /// The name of the node.
    pub node: &'a str,
    /// The pod that the container is part of.
    pub pod: &'a Pod,
}

/// Everything that is needed to create a container, apart from the container's spec.
#[derive(Debug, Clone)]
pub(crate) struct Inputs<'a> {
    /// The number of this run of the container. The first run is attempt 0, and each restart is a
    /// new attempt.
    pub attempt: u32,
    /// The number of consecutive restarts of the container before this attempt.
    pub crashes: u32,
    /// The runtime's ID of the sandbox whose namespaces the container joins.
    pub sandbox_id: &'a str,
    /// The attempt number of the sandbox that the container joins.
    pub sandbox: u32,
    /// For an ephemeral container with a target: the ID of the container whose process namespace it
    /// shares.
    pub target: Option<&'a str>,
    /// The container's image.
    pub image: &'a Image,
    /// The users and groups that the image defines. They are read only if [`needs_image_users`] is
    /// true.
    pub image_users: Arc<ImageUsers>,
    /// The container's environment variables, as pairs of name and value.
    pub env: Vec<(String, String)>,
    /// The container's volume mounts, whose sources are already resolved to paths on the host.
    pub volumes: Vec<Mount>,
    /// The directory on the host that contains the pod's files.
    pub pod_dir: &'a Path,
    /// The host path of the file where the container writes its termination message.
    pub termination_log: &'a Path,
    /// The text of the container's seccomp profile, if the profile has the type `Localhost`.
    pub seccomp: Option<String>,
    /// The node's total memory in bytes, which is needed to compute the out-of-memory score.
    pub node_memory_bytes: u64,
    /// The maximum number of processes in the container.
    pub pids: Option<i64>,
    /// The pod's cgroup, if it has one.
    pub cgroup_parent: Option<String>,
    /// The devices, such as GPUs, that are allocated to the container.
    pub devices: Granted,
}

/// The path of the termination message inside a container whose spec has no
/// `terminationMessagePath`.
const DEFAULT_TERMINATION_MESSAGE_PATH: &str = "/dev/termination-log";

/// Returns the runtime labels that identify one attempt of a pod's container. `sandbox` is the
/// attempt number of the container's sandbox.
pub(crate) fn labels_of(
    owner: &Owner<'_>,
    container: &str,
    attempt: u32,
    sandbox: u32,
) -> BTreeMap<String, String> {
    let namespace = fields::namespace(owner.pod);
    let pod_name = fields::name(owner.pod);
    let mut container_labels =
        labels::of_container(owner.instance, owner.node, namespace, pod_name, container);
    container_labels.insert(labels::POD_UID.into(), uid(owner.pod).into());
    container_labels.insert(labels::ATTEMPT.into(), attempt.to_string());
    container_labels.insert(labels::SANDBOX_ATTEMPT.into(), sandbox.to_string());
    container_labels
}

/// Returns the runtime's name for one attempt of a container. The name is unique on the machine, so
/// the runtime refuses to create the same attempt twice.
pub(crate) fn name_of(owner: &Owner<'_>, container: &str, attempt: u32) -> String {
    let container = if container == labels::SANDBOX { "POD" } else { container };
    let pod_name = fields::name(owner.pod);
    let namespace = fields::namespace(owner.pod);
    format!(
        "skiff_{}_{container}_{pod_name}_{namespace}_{}_{attempt}",
        owner.instance,
        uid(owner.pod)
    )
}

/// The maximum length of a host name in the Linux kernel.
const MAX_HOSTNAME_LENGTH: usize = 64;

/// Returns the parameters of the pod's sandbox. The sandbox runs an idle process that keeps the
/// pod's Linux namespaces alive.
///
/// `hostname` is used unless the pod has `hostNetwork`. `netns` is the path of the node's network
/// namespace, if Docker runs in a different one. If such a node runs a pod with `hostNetwork`, the
/// sandbox's process joins the node's network namespace by itself.
pub(crate) fn sandbox(
    owner: &Owner<'_>,
    attempt: u32,
    image: &str,
    netns: Option<&Path>,
    hostname: String,
) -> ContainerSpec {
    let spec = spec(owner.pod);
    let host_network = spec.host_network == Some(true);

    // A `hostNetwork` pod must use the node's network namespace. Docker's network mode `host` gives
    // the namespace in which Docker runs, which may be a different one. In that case, mount the
    // file that represents the node's namespace into the sandbox. The sandbox's process uses this
    // file to join the namespace.
    let netns_to_join = netns.filter(|_| host_network);
    let mut mounts = Vec::new();
    let mut args = Vec::new();
    let mut cap_add = Vec::new();
    if let Some(netns) = netns_to_join {
        mounts.push(Mount {
            read_only: true,
            ..Mount::without_propagation(netns, SANDBOX_NETNS_PATH.into())
        });
        args.push(SANDBOX_NETNS_PATH.to_owned());
        cap_add.push("SYS_ADMIN".to_owned());
    }
    let network_mode = if host_network && netns_to_join.is_none() { "host" } else { "none" };

    let hostname = match (host_network, netns_to_join) {
        (false, _) => Some(hostname),
        // This sandbox has its own UTS namespace, so it needs to be given the node's host name.
        (true, Some(_)) => Some(owner.node.chars().take(MAX_HOSTNAME_LENGTH).collect()),
        (true, None) => None,
    };

    let pod_sysctls = spec.security_context.as_ref().and_then(|context| context.sysctls.as_ref());
    let sysctls = pod_sysctls
        .into_iter()
        .flatten()
        .map(|sysctl| (sysctl_name(&sysctl.name), sysctl.value.clone()))
        .collect();

    ContainerSpec {
        name: name_of(owner, labels::SANDBOX, attempt),
        labels: labels_of(owner, labels::SANDBOX, attempt, attempt),
        image: image.to_owned(),
        entrypoint: vec![sandbox_image::PAUSE_PATH.into()],
        args,
        hostname,
        network: network_mode.into(),
        ipc: if spec.host_ipc == Some(true) { "host" } else { "shareable" }.into(),
        pid: if spec.host_pid == Some(true) { "host" } else { "" }.into(),
        mounts,
        // When memory runs out, the sandbox is killed last, because the whole pod depends on it.
        oom_score_adj: -998,
        cap_add,
        sysctls,
        read_only_rootfs: true,
        // The sandbox only sleeps, so it needs no limits, environment variables or terminal.
        ..ContainerSpec::default()
    }
}

/// The mount point of the node's network namespace inside the sandbox. The sandbox's process uses
/// it to join the namespace.
const SANDBOX_NETNS_PATH: &str = "/netns";

/// Returns the runtime's parameters for creating one container of a pod. Returns an error if the
/// container cannot run as its spec describes.
pub(crate) fn container(
    owner: &Owner<'_>,
    container: &Container,
    inputs: Inputs<'_>,
) -> Result<ContainerSpec, ConfigError> {
    let spec = spec(owner.pod);
    let context = container.security_context.clone().unwrap_or_default();

    // Expand references of the form `$(NAME)` in the command and in the arguments.
    let lookup_variable = |name: &str| variable_value(&inputs.env, name);
    let expand_all = |list: Option<&Vec<String>>| -> Vec<String> {
        list.into_iter().flatten().map(|text| expand(text, lookup_variable)).collect()
    };
    let entrypoint = expand_all(container.command.as_ref());
    let args = expand_all(container.args.as_ref());
    if entrypoint.is_empty() && args.is_empty() && !inputs.image.has_command {
        return Err(ConfigError(NO_COMMAND.into()));
    }

    let (user, groups) =
        resolve_user_and_groups(owner.pod, container, &context, inputs.image, &inputs.image_users)?;
    let (cap_add, cap_drop) = capabilities_to_add_and_drop(&context);

    // The labels contain the state that the agent needs again after a restart.
    let mut container_labels = labels_of(owner, &container.name, inputs.attempt, inputs.sandbox);
    container_labels.insert(labels::CRASHES.into(), inputs.crashes.to_string());
    // Set an empty value, so that the container does not inherit this label from its image.
    container_labels.insert(labels::BACK_OFF.into(), String::new());
    container_labels.insert(labels::SPEC_HASH.into(), spec_hash(container));
    container_labels.insert(labels::VOLUMES_PLACED.into(), "true".into());
    let grace_seconds = spec_grace(owner.pod).as_secs().max(2);
    container_labels.insert(labels::STOP_TIMEOUT.into(), grace_seconds.to_string());

    // The container joins the namespaces of its sandbox, unless the spec asks for other ones.
    let sandbox_mode = format!("container:{}", inputs.sandbox_id);
    let network = sandbox_mode.clone();
    let ipc = if spec.host_ipc == Some(true) { "host".to_owned() } else { sandbox_mode.clone() };
    let pid = if spec.host_pid == Some(true) {
        "host".to_owned()
    } else if spec.share_process_namespace == Some(true) {
        sandbox_mode
    } else if let Some(target) = inputs.target {
        format!("container:{target}")
    } else {
        String::new()
    };

    // An environment variable tells the container which GPUs it sees. Only a privileged container
    // may choose its GPUs by setting this variable itself.
    let mut env = inputs.env.clone();
    let privileged = context.privileged == Some(true);
    let chooses_its_gpus = privileged && lookup_variable(VISIBLE).is_some();
    if let Some(visible_gpus) = &inputs.devices.visible
        && !chooses_its_gpus
    {
        env.retain(|(name, _)| name != VISIBLE);
        env.push((VISIBLE.to_owned(), visible_gpus.clone()));
    }
    Ok(ContainerSpec {
        name: name_of(owner, &container.name, inputs.attempt),
        labels: container_labels,
        image: inputs.image.id.clone(),
        // If the spec has a `command`, the default arguments of the image are not used.
        args,
        entrypoint,
        env: env.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        working_dir: container.working_dir.clone().filter(|dir| !dir.is_empty()),
        user,
        groups,
        hostname: None,
        domainname: None,
        network,
        ipc,
        pid,
        mounts: container_mounts(container, &inputs),
        devices: inputs.devices.requests.clone(),
        limits: Limits {
            pids: inputs.pids,
            ..resources::limits(spec, container.resources.as_ref())
        },
        cgroup_parent: inputs.cgroup_parent,
        oom_score_adj: resources::oom_score_adj(spec, container, inputs.node_memory_bytes),
        privileged,
        cap_add,
        cap_drop,
        security_opt: docker_security_options(
            owner.pod,
            container,
            &context,
            inputs.seccomp.as_deref(),
        )?,
        sysctls: BTreeMap::new(),
        read_only_rootfs: context.read_only_root_filesystem == Some(true),
        tty: container.tty == Some(true),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        stop_signal: container
            .lifecycle
            .as_ref()
            .and_then(|lifecycle| lifecycle.stop_signal.clone()),
        unmasked_proc: context.proc_mount.as_deref() == Some("Unmasked"),
        shm_size: None,
        handler: None,
    })
}

/// Returns the Linux capabilities to add, and the capabilities to drop. A capability that is in
/// both lists must be dropped. Docker would add it, so it is removed from the first list.
fn capabilities_to_add_and_drop(context: &SecurityContext) -> (Vec<String>, Vec<String>) {
    let lists = context.capabilities.clone().unwrap_or_default();
    let mut added = lists.add.unwrap_or_default();
    let dropped = lists.drop.unwrap_or_default();
    let is_dropped =
        |capability: &str| dropped.iter().any(|name| name.eq_ignore_ascii_case(capability));
    added.retain(|capability| !is_dropped(capability));
    (added, dropped)
}

/// Returns the container's user in Docker's form `USER[:GROUP]`, and the IDs of its supplementary
/// groups. The user is `None` if the image's user applies unchanged.
///
/// This function also checks `runAsNonRoot`, because that check depends on the image.
fn resolve_user_and_groups(
    pod: &Pod,
    container: &Container,
    context: &SecurityContext,
    image: &Image,
    image_users: &ImageUsers,
) -> Result<(Option<String>, Vec<i64>), ConfigError> {
    // The container's security context takes precedence over the pod's.
    let pod_context = spec(pod).security_context.clone().unwrap_or_default();
    let run_as_user = context.run_as_user.or(pod_context.run_as_user);
    let run_as_group = context.run_as_group.or(pod_context.run_as_group);
    if context.run_as_non_root.or(pod_context.run_as_non_root) == Some(true) {
        verify_non_root(pod, container, run_as_user, image)?;
    }

    // Docker adds the user's supplementary groups from the image only if no primary group is
    // specified. Kubernetes instead adds them unless `supplementalGroupsPolicy` is `Strict`. The
    // code below corrects Docker's behaviour where these two rules disagree.
    let requested = RequestedUser::new(pod, context, image);
    let mut primary_group = run_as_group;
    let mut groups = pod_context.supplemental_groups.unwrap_or_default();
    groups.extend(pod_context.fs_group);
    if requested.is_strict && !requested.has_explicit_group {
        // Make the primary group explicit, so that Docker adds no groups from the image.
        primary_group = image_users.own_group(&requested.user);
    } else if !requested.is_strict && requested.has_explicit_group {
        // Docker will not add the image's groups, so add them here.
        groups.extend(image_users.further_groups(&requested.user));
    }
    groups.sort_unstable();
    groups.dedup();

    let user = match (run_as_user, primary_group) {
        (Some(user), Some(group)) => Some(format!("{user}:{group}")),
        (Some(user), None) => Some(user.to_string()),
        (None, Some(group)) => Some(format!("{}:{group}", requested.user)),
        (None, None) => None,
    };
    Ok((user, groups))
}

/// Enforces `runAsNonRoot`. Returns an error if the container could run as root. Without
/// `run_as_user`, the image's user is checked.
fn verify_non_root(
    pod: &Pod,
    container: &Container,
    run_as_user: Option<i64>,
    image: &Image,
) -> Result<(), ConfigError> {
    let pod_reference = fields::kubelet_pod_reference(pod);
    let subject = format!("(pod: \"{pod_reference}\", container: {})", container.name);
    let image_user = image.user.split(':').next().unwrap_or_default();
    let message = match (run_as_user, image_user.parse::<i64>()) {
        (Some(0), _) => format!("container's runAsUser breaks {NON_ROOT} policy {subject}"),
        (Some(_), _) => return Ok(()),
        // The UID must fit into an `i32`, because a larger number may wrap around to 0 (root).
        (None, Ok(uid)) if i32::try_from(uid).is_ok_and(|uid| uid > 0) => return Ok(()),
        (None, Err(_)) if !image_user.is_empty() && image_user != "root" => format!(
            "container has {RUN_AS_NON_ROOT} and image has non-numeric user ({image_user}), \
             cannot verify user is non-root {subject}"
        ),
        (None, _) => {
            format!("container has {RUN_AS_NON_ROOT} and image will run as root {subject}")
        }
    };
    Err(ConfigError(message))
}

/// Whether the agent must read the image's `/etc/passwd` and `/etc/group`. This is needed if Docker
/// alone would not give the container the right groups.
pub(crate) fn needs_image_users(pod: &Pod, container: &Container, image: &Image) -> bool {
    let context = container.security_context.clone().unwrap_or_default();
    let requested = RequestedUser::new(pod, &context, image);
    // Docker leaves out the image's supplementary groups if a primary group is specified.
    // Kubernetes leaves them out if `supplementalGroupsPolicy` is `Strict`. The agent needs the
    // image's files only if these two rules give different results.
    requested.is_strict != requested.has_explicit_group
}

/// The user that a container should run as. It comes from the security context, or else from the
/// image.
struct RequestedUser {
    /// The user's name or numeric ID.
    user: String,
    /// Whether a primary group is specified too, by `runAsGroup` or as part of the image's user.
    has_explicit_group: bool,
    /// Whether `supplementalGroupsPolicy` is `Strict`, which excludes the supplementary groups that
    /// the image defines.
    is_strict: bool,
}

impl RequestedUser {
    fn new(pod: &Pod, context: &SecurityContext, image: &Image) -> Self {
        let pod_context = spec(pod).security_context.as_ref();
        let run_as_user =
            context.run_as_user.or(pod_context.and_then(|defaults| defaults.run_as_user));
        let run_as_group =
            context.run_as_group.or(pod_context.and_then(|defaults| defaults.run_as_group));
        let groups_policy =
            pod_context.and_then(|defaults| defaults.supplemental_groups_policy.as_deref());

        // The image's user has the form `USER[:GROUP]`. An image without a user runs as root.
        let (image_user, image_group) = image.user.split_once(':').unwrap_or((&image.user, ""));
        let user = match run_as_user {
            Some(uid) => uid.to_string(),
            None if image_user.is_empty() => "0".to_owned(),
            None => image_user.to_owned(),
        };
        // The container uses the image's group only if it also runs as the image's user.
        // `runAsUser` overrides both.
        let uses_image_group = run_as_user.is_none() && !image_group.is_empty();

        Self {
            user,
            has_explicit_group: run_as_group.is_some() || uses_image_group,
            is_strict: groups_policy == Some("Strict"),
        }
    }
}

/// Returns Docker's security options for privilege escalation, seccomp, AppArmor and SELinux.
/// `seccomp` is the text of the seccomp profile, if the profile has the type `Localhost`.
fn docker_security_options(
    pod: &Pod,
    container: &Container,
    context: &SecurityContext,
    seccomp: Option<&str>,
) -> Result<Vec<String>, ConfigError> {
    let mut options = Vec::new();
    if context.allow_privilege_escalation == Some(false) {
        options.push("no-new-privileges:true".to_owned());
    }
    match (seccomp_profile(pod, container), seccomp) {
        (Some(Profile::Unconfined), _) => options.push("seccomp=unconfined".to_owned()),
        (Some(Profile::Localhost(_)), Some(profile)) => options.push(format!("seccomp={profile}")),
        _ => {}
    }

    match app_armor_profile(pod, container) {
        Some(Profile::Unconfined) => options.push("apparmor=unconfined".to_owned()),
        Some(Profile::Localhost(profile)) if !is_safe_app_armor_profile_name(profile) => {
            return Err(ConfigError(format!(
                "the AppArmor profile name {profile:?} is not allowed; specify a profile that \
                 is loaded on the node, or use the type Unconfined"
            )));
        }
        Some(Profile::Localhost(profile)) => options.push(format!("apparmor={profile}")),
        Some(Profile::RuntimeDefault) | None => {}
    }

    let pod_context = spec(pod).security_context.as_ref();
    let pod_selinux = pod_context.and_then(|context| context.se_linux_options.as_ref());
    let selinux = context.se_linux_options.as_ref().or(pod_selinux);
    if let Some(selinux) = selinux {
        let parts = [
            ("user", &selinux.user),
            ("role", &selinux.role),
            ("type", &selinux.type_),
            ("level", &selinux.level),
        ];
        options.extend(parts.into_iter().filter_map(|(key, value)| {
            let value = value.as_ref().filter(|value| !value.is_empty())?;
            Some(format!("label={key}:{value}"))
        }));
    }
    Ok(options)
}

/// Whether the name can only refer to a loaded AppArmor profile, and so cannot switch AppArmor off.
///
/// Docker and the kernel reserve the name `unconfined` for running without a profile. The kernel
/// also reaches `unconfined` in three other ways: a namespace (`:NAME:`), a stack of profiles
/// (`&`), or a NUL byte that cuts the name short.
fn is_safe_app_armor_profile_name(name: &str) -> bool {
    let is_plain = |part: &str| {
        !matches!(part, "" | "unconfined")
            && !part.starts_with([':', '&', '='])
            && !part.contains(char::is_control)
    };
    name.split("//&").map(str::trim).all(is_plain)
}

/// Returns all mounts of the container: its volumes, the pod's generated files such as
/// `/etc/hosts`, and the file for the termination message. If a volume is mounted at the path of
/// such a file, the volume takes precedence.
fn container_mounts(container: &Container, inputs: &Inputs<'_>) -> Vec<Mount> {
    let mut mounts = inputs.volumes.clone();
    let file_mount = |source: &Path, target, read_only| Mount {
        read_only,
        ..Mount::without_propagation(source, normalize_mount_path(target))
    };
    let termination_path =
        container.termination_message_path.as_deref().unwrap_or(DEFAULT_TERMINATION_MESSAGE_PATH);
    let context = container.security_context.as_ref();
    let read_only = context.is_some_and(|context| context.read_only_root_filesystem == Some(true));
    let mut file_mounts = vec![
        file_mount(&inputs.pod_dir.join("resolv.conf"), "/etc/resolv.conf", read_only),
        file_mount(inputs.termination_log, termination_path, false),
        file_mount(&inputs.pod_dir.join("etc-hosts"), "/etc/hosts", false),
        file_mount(&inputs.pod_dir.join("hostname"), "/etc/hostname", read_only),
    ];
    file_mounts.retain(|mount| mounts.iter().all(|volume| volume.target != mount.target));
    mounts.extend(file_mounts);
    mounts
}

#[cfg(test)]
mod tests;
