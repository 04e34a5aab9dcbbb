//! Computes the runtime's parameters for a pod's containers. Pure: data from files and
//! the API comes in with [`Inputs`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, SeccompProfile, SecurityContext};
use skiff_api::messages::{NO_COMMAND, NON_ROOT, RUN_AS_NON_ROOT};
use skiff_api::pod::{spec, uid};

use super::admit::sysctl_name;
use super::image_users::ImageUsers;
use super::model::spec_hash;
use super::plan::spec_grace;
use super::resources;
use crate::devices::{Granted, VISIBLE};
use crate::env::{expand, value_of};
use crate::pod::fields;
use crate::runtime::{ContainerSpec, Image, Limits, Mount, labels, sandbox_image};
use crate::volume::mount_target;

/// An invalid container spec. Shows as `CreateContainerConfigError` with this message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// The owner of a container.
#[derive(Debug, Clone)]
pub struct Owner<'a> {
    /// The installation.
    pub instance: &'a str,
    /// The node.
    pub node: &'a str,
    /// The pod.
    pub pod: &'a Pod,
}

/// Parameters of a container in addition to its spec.
#[derive(Debug, Clone)]
pub struct Inputs<'a> {
    /// Attempt number.
    pub attempt: u32,
    /// Number of consecutive restarts before it.
    pub crashes: u32,
    /// The sandbox it joins.
    pub sandbox_id: &'a str,
    /// The sandbox's number.
    pub sandbox: u32,
    /// Id of the container whose process namespace it shares.
    pub target: Option<&'a str>,
    /// Its image.
    pub image: &'a Image,
    /// The image's users, where they are needed; see [`needs_image_users`].
    pub image_users: Arc<ImageUsers>,
    /// Environment variables.
    pub env: Vec<(String, String)>,
    /// Mounts of volumes, already resolved to paths on the host.
    pub volumes: Vec<Mount>,
    /// The directory of the pod's files.
    pub pod_dir: &'a Path,
    /// Path of its termination message on the host.
    pub termination_log: &'a Path,
    /// The text of its `Localhost` seccomp profile.
    pub seccomp: Option<String>,
    /// The node's memory, for the out-of-memory score.
    pub node_memory_bytes: u64,
    /// Limit of processes.
    pub pids: Option<i64>,
    /// The pod's cgroup, if it has one.
    pub cgroup_parent: Option<String>,
    /// Its devices.
    pub devices: Granted,
}

/// Default path of the termination message.
const TERMINATION_PATH: &str = "/dev/termination-log";

/// The labels of one container of a pod.
pub fn labels_of(
    owner: &Owner<'_>,
    container: &str,
    attempt: u32,
    sandbox: u32,
) -> BTreeMap<String, String> {
    let namespace = fields::namespace(owner.pod);
    let pod = fields::name(owner.pod);
    let mut all = labels::of_container(owner.instance, owner.node, namespace, pod, container);
    all.insert(labels::POD_UID.into(), uid(owner.pod).into());
    all.insert(labels::ATTEMPT.into(), attempt.to_string());
    all.insert(labels::SANDBOX_ATTEMPT.into(), sandbox.to_string());
    all
}

/// The name of a container, unique on the machine: creating the same attempt twice
/// fails.
pub fn name_of(owner: &Owner<'_>, container: &str, attempt: u32) -> String {
    let container = if container == labels::SANDBOX { "POD" } else { container };
    let pod = fields::name(owner.pod);
    let namespace = fields::namespace(owner.pod);
    format!("skiff_{}_{container}_{pod}_{namespace}_{}_{attempt}", owner.instance, uid(owner.pod))
}

/// The kernel's maximum length of a host name.
const MAX_HOSTNAME: usize = 64;

/// The sandbox: a waiting process that holds the pod's namespaces.
///
/// `hostname` applies unless the pod uses the host's network. `netns` is the node's
/// network namespace, if Docker runs in another one; for a pod with `hostNetwork` the
/// sandbox's process joins it by itself.
pub fn sandbox(
    owner: &Owner<'_>,
    attempt: u32,
    image: &str,
    netns: Option<&Path>,
    hostname: String,
) -> ContainerSpec {
    let spec = spec(owner.pod);
    let host_network = spec.host_network == Some(true);
    let joined = netns.filter(|_| host_network);
    let mounts = Vec::from_iter(joined.map(|netns| Mount::private(netns, NETNS_PATH.into(), true)));
    let sysctls = spec.security_context.as_ref().and_then(|context| context.sysctls.as_ref());
    ContainerSpec {
        name: name_of(owner, labels::SANDBOX, attempt),
        labels: labels_of(owner, labels::SANDBOX, attempt, attempt),
        image: image.to_owned(),
        entrypoint: vec![sandbox_image::PAUSE_PATH.into()],
        args: joined.map(|_| NETNS_PATH.to_owned()).into_iter().collect(),
        // The node's host name, if the sandbox has its own UTS namespace.
        hostname: match (host_network, joined) {
            (false, _) => Some(hostname),
            (true, Some(_)) => Some(owner.node.chars().take(MAX_HOSTNAME).collect()),
            (true, None) => None,
        },
        network: if host_network && joined.is_none() { "host" } else { "none" }.into(),
        ipc: if spec.host_ipc == Some(true) { "host" } else { "shareable" }.into(),
        pid: if spec.host_pid == Some(true) { "host" } else { "" }.into(),
        mounts,
        // Killed last, because the whole pod ends with it.
        oom_score_adj: -998,
        cap_add: joined.map(|_| "SYS_ADMIN".to_owned()).into_iter().collect(),
        sysctls: sysctls
            .into_iter()
            .flatten()
            .map(|sysctl| (sysctl_name(&sysctl.name), sysctl.value.clone()))
            .collect(),
        read_only_rootfs: true,
        // It only sleeps, so it needs no limits, variables or terminal.
        ..ContainerSpec::default()
    }
}

/// Path in the sandbox of the network namespace to join.
const NETNS_PATH: &str = "/netns";

/// The parameters of one container.
pub fn container(
    owner: &Owner<'_>,
    container: &Container,
    inputs: Inputs<'_>,
) -> Result<ContainerSpec, ConfigError> {
    let spec = spec(owner.pod);
    let context = container.security_context.clone().unwrap_or_default();
    let get = |name: &str| value_of(&inputs.env, name);
    let expanded = |list: Option<&Vec<String>>| -> Vec<String> {
        list.into_iter().flatten().map(|text| expand(text, get)).collect()
    };
    let entrypoint = expanded(container.command.as_ref());
    let args = expanded(container.args.as_ref());
    if entrypoint.is_empty() && args.is_empty() && !inputs.image.has_command {
        return Err(ConfigError(NO_COMMAND.into()));
    }
    let (user, groups) =
        identity(owner.pod, container, &context, inputs.image, &inputs.image_users)?;
    let (cap_add, cap_drop) = capabilities(&context);
    let mut all = labels_of(owner, &container.name, inputs.attempt, inputs.sandbox);
    all.insert(labels::CRASHES.into(), inputs.crashes.to_string());
    // Otherwise the container would inherit this label from its image.
    all.insert(labels::BACK_OFF.into(), String::new());
    all.insert(labels::SPEC_HASH.into(), spec_hash(container));
    let grace_seconds = spec_grace(owner.pod).as_secs().max(2);
    all.insert(labels::STOP_TIMEOUT.into(), grace_seconds.to_string());
    let joined = format!("container:{}", inputs.sandbox_id);
    let mut env = inputs.env.clone();
    let privileged = context.privileged == Some(true);
    if let Some(visible) = &inputs.devices.visible
        // Privileged containers may choose their devices.
        && !(privileged && get(VISIBLE).is_some())
    {
        env.retain(|(name, _)| name != VISIBLE);
        env.push((VISIBLE.to_owned(), visible.clone()));
    }
    Ok(ContainerSpec {
        name: name_of(owner, &container.name, inputs.attempt),
        labels: all,
        image: inputs.image.id.clone(),
        // With a command in the spec, the image's arguments do not apply.
        args,
        entrypoint,
        env: env.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        working_dir: container.working_dir.clone().filter(|dir| !dir.is_empty()),
        user,
        groups,
        hostname: None,
        domainname: None,
        network: joined.clone(),
        ipc: if spec.host_ipc == Some(true) { "host".into() } else { joined.clone() },
        pid: match (spec.host_pid, spec.share_process_namespace, inputs.target) {
            (Some(true), _, _) => "host".into(),
            (_, Some(true), _) => joined,
            (_, _, Some(target)) => format!("container:{target}"),
            _ => String::new(),
        },
        mounts: mounts(container, &inputs),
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
        security_opt: security_options(owner.pod, &context, inputs.seccomp.as_deref())?,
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

/// Capabilities to add and to drop. One in both lists is dropped; Docker would add it.
fn capabilities(context: &SecurityContext) -> (Vec<String>, Vec<String>) {
    let lists = context.capabilities.clone().unwrap_or_default();
    let mut added = lists.add.unwrap_or_default();
    let dropped = lists.drop.unwrap_or_default();
    added.retain(|one| !dropped.iter().any(|other| other.eq_ignore_ascii_case(one)));
    (added, dropped)
}

/// User and groups of the container. Checks `runAsNonRoot`, which depends on the image.
fn identity(
    pod: &Pod,
    container: &Container,
    context: &SecurityContext,
    image: &Image,
    image_users: &ImageUsers,
) -> Result<(Option<String>, Vec<i64>), ConfigError> {
    let of_pod = spec(pod).security_context.clone().unwrap_or_default();
    let user = context.run_as_user.or(of_pod.run_as_user);
    let group = context.run_as_group.or(of_pod.run_as_group);
    let of_this = format!("(pod: \"{}\", container: {})", fields::reference(pod), container.name);
    if context.run_as_non_root.or(of_pod.run_as_non_root) == Some(true) {
        let image_user = image.user.split(':').next().unwrap_or_default();
        match (user, image_user.parse::<i64>()) {
            (Some(0), _) => {
                let message = format!("container's runAsUser breaks {NON_ROOT} policy {of_this}");
                return Err(ConfigError(message));
            }
            (Some(_), _) => {}
            // A larger number may wrap around to 0.
            (None, Ok(uid)) if i32::try_from(uid).is_ok_and(|uid| uid > 0) => {}
            (None, Err(_)) if !image_user.is_empty() && image_user != "root" => {
                return Err(ConfigError(format!(
                    "container has {RUN_AS_NON_ROOT} and image has non-numeric user ({image_user}), cannot verify user is non-root {of_this}"
                )));
            }
            (None, _) => {
                return Err(ConfigError(format!(
                    "container has {RUN_AS_NON_ROOT} and image will run as root {of_this}"
                )));
            }
        }
    }
    let asked = Asked::of(pod, context, image);
    let mut groups = of_pod.supplemental_groups.unwrap_or_default();
    groups.extend(of_pod.fs_group);
    let group = match (group, asked.strict) {
        // With an explicit group the engine adds no supplementary groups.
        (None, true) if !asked.with_group => image_users.own_group(&asked.user),
        (group, true) => group,
        (group, false) => {
            if asked.with_group {
                groups.extend(image_users.further_groups(&asked.user));
            }
            group
        }
    };
    groups.sort_unstable();
    groups.dedup();
    let user = match (user, group) {
        (Some(user), Some(group)) => Some(format!("{user}:{group}")),
        (Some(user), None) => Some(user.to_string()),
        (None, Some(group)) => Some(format!("{}:{group}", asked.user)),
        (None, None) => None,
    };
    Ok((user, groups))
}

/// Whether the container needs groups from the image that the engine would not add.
pub fn needs_image_users(pod: &Pod, container: &Container, image: &Image) -> bool {
    let context = container.security_context.clone().unwrap_or_default();
    let asked = Asked::of(pod, &context, image);
    asked.strict != asked.with_group
}

/// The requested user, from the pod or the image.
struct Asked {
    /// Name or id of the user.
    user: String,
    /// Whether it includes a group.
    with_group: bool,
    /// Whether supplementary groups from the image are excluded.
    strict: bool,
}

impl Asked {
    fn of(pod: &Pod, context: &SecurityContext, image: &Image) -> Self {
        let of_pod = spec(pod).security_context.as_ref();
        let user = context.run_as_user.or(of_pod.and_then(|of_pod| of_pod.run_as_user));
        let group = context.run_as_group.or(of_pod.and_then(|of_pod| of_pod.run_as_group));
        let (own_user, own_group) = image.user.split_once(':').unwrap_or((&image.user, ""));
        let own_user = if own_user.is_empty() { "0" } else { own_user };
        let policy = of_pod.and_then(|of_pod| of_pod.supplemental_groups_policy.as_deref());
        Self {
            user: user.map_or_else(|| own_user.to_owned(), |user| user.to_string()),
            with_group: group.is_some() || (user.is_none() && !own_group.is_empty()),
            strict: policy == Some("Strict"),
        }
    }
}

/// The container's seccomp profile, its own or the pod's.
pub fn seccomp_profile<'a>(
    pod: &'a Pod,
    context: &'a SecurityContext,
) -> Option<&'a SeccompProfile> {
    let of_pod = spec(pod).security_context.as_ref();
    let of_pod = of_pod.and_then(|context| context.seccomp_profile.as_ref());
    context.seccomp_profile.as_ref().or(of_pod)
}

/// Docker's security options. `seccomp` is the text of a `Localhost` profile.
fn security_options(
    pod: &Pod,
    context: &SecurityContext,
    seccomp: Option<&str>,
) -> Result<Vec<String>, ConfigError> {
    let mut options = Vec::new();
    if context.allow_privilege_escalation == Some(false) {
        options.push("no-new-privileges:true".to_owned());
    }
    let of_pod = spec(pod).security_context.as_ref();
    match (seccomp_profile(pod, context).map(|profile| profile.type_.as_str()), seccomp) {
        (Some("Unconfined"), _) => options.push("seccomp=unconfined".to_owned()),
        (Some("Localhost"), Some(profile)) => options.push(format!("seccomp={profile}")),
        _ => {}
    }
    let app_armor = context
        .app_armor_profile
        .as_ref()
        .or(of_pod.and_then(|context| context.app_armor_profile.as_ref()));
    match app_armor.map(|profile| (profile.type_.as_str(), profile.localhost_profile.as_deref())) {
        Some(("Unconfined", _)) => options.push("apparmor=unconfined".to_owned()),
        Some(("Localhost", Some(profile))) if !is_app_armor_profile(profile) => {
            return Err(ConfigError(format!(
                "AppArmor profile {profile:?} is no profile of the node; name a loaded one, or use \
                 the type Unconfined"
            )));
        }
        Some(("Localhost", Some(profile))) => options.push(format!("apparmor={profile}")),
        _ => {}
    }
    let selinux = context
        .se_linux_options
        .as_ref()
        .or(of_pod.and_then(|context| context.se_linux_options.as_ref()));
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

/// Whether a name can only mean a loaded profile. Docker and the kernel reserve `unconfined`, and
/// the kernel also reaches it through a namespace (`:NAME:`), a stack (`&`) or a C string's end.
fn is_app_armor_profile(name: &str) -> bool {
    let is_plain = |part: &str| {
        part != "unconfined"
            && !part.starts_with([':', '&', '='])
            && !part.contains(char::is_control)
    };
    name.split("//&").map(str::trim).all(is_plain)
}

/// Mounts of volumes, the pod's own files, and the file for the termination message.
/// The container's volume mounts take precedence.
fn mounts(container: &Container, inputs: &Inputs<'_>) -> Vec<Mount> {
    let mut mounts = inputs.volumes.clone();
    let file =
        |source: &Path, target, read_only| Mount::private(source, mount_target(target), read_only);
    let termination = container.termination_message_path.as_deref().unwrap_or(TERMINATION_PATH);
    let context = container.security_context.as_ref();
    let read_only = context.is_some_and(|context| context.read_only_root_filesystem == Some(true));
    let mut own = vec![
        file(&inputs.pod_dir.join("resolv.conf"), "/etc/resolv.conf", read_only),
        file(inputs.termination_log, termination, false),
        file(&inputs.pod_dir.join("etc-hosts"), "/etc/hosts", false),
        file(&inputs.pod_dir.join("hostname"), "/etc/hostname", read_only),
    ];
    own.retain(|mount| mounts.iter().all(|known| known.target != mount.target));
    mounts.extend(own);
    mounts
}

#[cfg(test)]
mod tests;
