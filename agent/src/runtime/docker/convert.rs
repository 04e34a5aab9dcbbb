//! Converts between Skiff's runtime types and the JSON types of Docker's API.
//!
//! If a request leaves a field empty, Docker fills the field from the image or from `daemon.json`.
//! So each field is either set here, or has a comment that explains why it is not set.

use std::collections::HashMap;
use std::path::Path;

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary,
    DeviceInfo, EventMessage, HostConfig, HostConfigCgroupnsModeEnum, HostConfigLogConfig,
    ImageInspect, ImageSummary, MountBindOptions, MountBindOptionsPropagationEnum, MountType,
    ResourcesUlimits, SystemInfo, SystemInfoCgroupDriverEnum,
};
use jiff::Timestamp;

use crate::runtime::labels::{self, ANNOTATION_PREFIX, CREATED_FROM, POD_UID, STOP_TIMEOUT};
use crate::runtime::{
    CgroupDriver, Container, ContainerSpec, DeviceRequest, Event, EventKind, Image, Limits, Mount,
    Propagation, SIGKILL_EXIT_CODE, State, User, lost,
};

/// The length of the period to which a CPU quota applies, in microseconds.
pub(super) const CPU_PERIOD_US: i64 = 100_000;

/// Maximum size of a container's log file, as in the kubelet.
const LOG_MAX_SIZE: &str = "10m";
const LOG_MAX_FILES: &str = "5";

/// The longest time that a container gets to exit when Docker stops it on its own, for example when
/// Docker shuts down.
///
/// systemd kills Docker if its shutdown takes more than 90 seconds. After the next start, Docker
/// serves no requests until it has stopped the container again. This limit does not apply when the
/// agent stops a container, because the agent passes the whole grace period.
const MAX_STOP_SECONDS: i64 = 80;

/// The shortest stop timeout. Docker also waits this long before it gives up on a container whose
/// exit it has missed. The agent needs that delay to tell Docker's guess from a real exit.
const MIN_STOP_SECONDS: i64 = 5;

pub(super) fn create_container_body(
    spec: &ContainerSpec,
    open_files: Option<ResourcesUlimits>,
) -> ContainerCreateBody {
    let mut labels = HashMap::from_iter(spec.labels.clone());
    labels.insert(CREATED_FROM.into(), spec.image.clone());
    // Always set the pod UID label, so that a container without a pod does not inherit this label
    // from its image.
    labels.entry(POD_UID.into()).or_default();
    let stop_seconds = spec.labels.get(STOP_TIMEOUT).and_then(|text| text.parse::<i64>().ok());
    // As in Kubernetes, the image provides the user, command, working directory and stop signal if
    // the spec sets none. The image also adds its own environment variables. Docker adds `PATH`,
    // `HOSTNAME` and, with a terminal, `TERM`.
    ContainerCreateBody {
        // A container that joins a sandbox gets the sandbox's host name and domain name instead.
        hostname: spec.hostname.clone(),
        domainname: spec.domainname.clone(),
        // Even with networking disabled, the container gets a network namespace with a loopback
        // interface. Docker only skips its own network set-up. Up to Docker 27, that set-up takes
        // half of a container's start time.
        network_disabled: (spec.network == "none").then_some(true),
        user: spec.user.clone(),
        tty: Some(spec.tty),
        open_stdin: Some(spec.stdin),
        stdin_once: Some(spec.stdin_once),
        env: Some(spec.env.clone()),
        cmd: none_if_empty(&spec.args),
        entrypoint: none_if_empty(&spec.entrypoint),
        image: Some(spec.image.clone()),
        working_dir: spec.working_dir.clone(),
        labels: Some(labels),
        // A sandbox has no stop timeout, because it exits on the first signal.
        stop_timeout: stop_seconds.map(limit_stop_timeout),
        stop_signal: spec.stop_signal.clone(),
        // Disable the image's own health check, because it would run in addition to the pod's
        // probes.
        healthcheck: Some(bollard::models::HealthConfig {
            test: Some(vec!["NONE".into()]),
            ..Default::default()
        }),
        host_config: Some(to_docker_host_config(spec, open_files)),
        // The remaining fields of Docker's request to create a container are left unset on purpose:
        // - `Volumes`: Docker creates an anonymous volume for each `VOLUME` of the image, and this
        //   field cannot prevent that. Only a mount at the same path prevents it. The module
        //   `volume::declared` adds such mounts for paths inside a PersistentVolumeClaim's mount.
        // - `ExposedPorts`, `NetworkingConfig`: they apply only to Docker's own networks.
        // - `AttachStdin`, `AttachStdout`, `AttachStderr`: each attach request selects its own
        //   streams.
        // - `OnBuild`, `Shell`, `ArgsEscaped`: only builds, health checks and Windows use them.
        ..Default::default()
    }
}

fn to_docker_host_config(spec: &ContainerSpec, open_files: Option<ResourcesUlimits>) -> HostConfig {
    let limits = &spec.limits;
    let log_options = [("max-size", LOG_MAX_SIZE), ("max-file", LOG_MAX_FILES)];
    let device_files: Vec<_> = spec.devices.iter().filter_map(to_device_mapping).collect();
    let requests = spec.devices.iter().filter(|request| request.as_device_file().is_none());
    let requests: Vec<_> = requests.map(to_docker_device_request).collect();
    let annotations: HashMap<_, _> = (spec.labels.iter())
        .filter_map(|(key, value)| {
            Some((key.strip_prefix(ANNOTATION_PREFIX)?.to_owned(), value.clone()))
        })
        .collect();
    HostConfig {
        annotations: (!annotations.is_empty()).then_some(annotations),
        network_mode: Some(spec.network.clone()),
        ipc_mode: Some(spec.ipc.clone()),
        pid_mode: Some(spec.pid.clone()),
        // As with containerd, a privileged container sees the host's cgroups. The empty value
        // selects Docker's default, which is a private cgroup namespace with cgroup v2.
        cgroupns_mode: Some(if spec.privileged {
            HostConfigCgroupnsModeEnum::HOST
        } else {
            HostConfigCgroupnsModeEnum::EMPTY
        }),
        mounts: Some(spec.mounts.iter().map(to_docker_mount).collect()),
        devices: (!device_files.is_empty()).then_some(device_files),
        device_requests: (!requests.is_empty()).then_some(requests),
        // If the pod has no cgroup, the setting `cgroup-parent` in Docker's configuration applies.
        cgroup_parent: spec.cgroup_parent.clone(),
        cpu_shares: limits.cpu_shares,
        cpu_period: limits.cpu_quota_us.map(|_| CPU_PERIOD_US),
        cpu_quota: limits.cpu_quota_us,
        memory: limits.memory_bytes,
        // A swap limit equal to the memory limit disables swap. Docker accepts a swap limit only
        // together with a memory limit.
        memory_swap: limits.memory_bytes,
        pids_limit: limits.pids,
        // Only the limit on open files is set. The other ulimits come from Docker's
        // `default-ulimits` or from containerd, as they do with a kubelet.
        ulimits: open_files.map(|limit| vec![limit]),
        oom_score_adj: Some(spec.oom_score_adj),
        privileged: Some(spec.privileged),
        // Never add Docker's init process, so that the container's own command is process 1.
        init: Some(false),
        // In Kubernetes, as in Docker, the capabilities to add and drop are relative to the
        // runtime's default set.
        cap_add: none_if_empty(&spec.cap_add),
        cap_drop: none_if_empty(&spec.cap_drop),
        // If the administrator has set `no-new-privileges` or `seccomp-profile` in Docker's
        // configuration, these settings also apply to pods.
        security_opt: none_if_empty(&spec.security_opt),
        // By default, Docker sets sysctls that let all users in a sandbox's network use ping and
        // ports below 1024. Images made for Docker rely on this. A pod can override these sysctls.
        sysctls: Some(spec.sysctls.clone().into_iter().collect()),
        readonly_rootfs: Some(spec.read_only_rootfs),
        group_add: Some(spec.groups.iter().map(i64::to_string).collect()),
        // A pod's spec has no field for the size of `/dev/shm`. The default is 64 MiB, unless
        // Docker's configuration sets `default-shm-size`.
        shm_size: spec.shm_size,
        // If the pod has no RuntimeClass, Docker's `default-runtime` applies. GPU set-ups depend on
        // this.
        runtime: spec.handler.clone(),
        // With `procMount: Default`, leave `masked_paths` and `readonly_paths` unset. Docker then
        // uses its own lists of hidden and read-only paths, which its security updates extend.
        masked_paths: spec.unmasked_proc.then(Vec::new),
        readonly_paths: spec.unmasked_proc.then(Vec::new),
        // Docker adds the other `log-opts` for `json-file` from its configuration. Do not set the
        // option `mode` here: combined with an inherited `max-buffer-size`, it would make Docker
        // reject every container.
        log_config: Some(HostConfigLogConfig {
            typ: Some("json-file".into()),
            config: Some(log_options.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
        }),
        // These fields are left unset, so that they are inherited from `daemon.json`:
        // - `Dns`, `DnsOptions`, `DnsSearch`: the agent's `resolv.conf` hides Docker's file.
        // - `UsernsMode`: setting it would undo the administrator's `userns-remap`.
        // - `StorageOpt`: most file systems reject a size. Eviction enforces a pod's disk limits.
        //
        // These fields are left unset, which turns their features off:
        // - `RestartPolicy`, `AutoRemove`: the agent restarts and removes containers.
        // - `UTSMode`: Docker cannot join a sandbox's UTS namespace, and copies the sandbox's host
        //   name instead.
        // - `PortBindings`, `PublishAllPorts`, `Links`, `ExtraHosts`: the agent manages the
        //   network.
        // - `Binds`, `Tmpfs`, `VolumesFrom`, `VolumeDriver`: all volumes are in `Mounts`.
        // - `NanoCpus`, `DeviceCgroupRules`: `CpuQuota` and `Devices` are used instead.
        // - `Cpuset*`, `CpuRealtime*`, `Blkio*`, `MemoryReservation`, `MemorySwappiness`,
        //   `OomKillDisable`, `Cgroup`: a pod has no such settings, so the parent cgroup decides.
        // - `ConsoleSize`: a client sends its terminal size when it attaches.
        // - `ContainerIDFile`: only Docker's command-line client reads this field.
        // - `Isolation`, `CpuCount`, `CpuPercent`, `IOMaximum*`: they apply only to Windows.
        ..Default::default()
    }
}

fn to_device_mapping(request: &DeviceRequest) -> Option<bollard::models::DeviceMapping> {
    let [path_on_host, path_in_container, cgroup_permissions] =
        request.as_device_file()?.clone().map(Some);
    Some(bollard::models::DeviceMapping { path_on_host, path_in_container, cgroup_permissions })
}

/// Converts a device request into Docker's form. The request selects the driver by name, and
/// requests `gpu`, which is the driver's only capability.
fn to_docker_device_request(request: &DeviceRequest) -> bollard::models::DeviceRequest {
    bollard::models::DeviceRequest {
        driver: Some(request.driver.clone()),
        count: Some(0),
        device_ids: Some(request.ids.clone()),
        capabilities: Some(vec![vec!["gpu".into()]]),
        options: None,
    }
}

/// Returns the names of the devices that Docker discovered through CDI (the Container Device
/// Interface).
pub(super) fn cdi_device_names(devices: Option<Vec<DeviceInfo>>) -> Vec<String> {
    let devices = devices.into_iter().flatten();
    let by_cdi = devices.filter(|device| device.source.as_deref() == Some("cdi"));
    by_cdi.filter_map(|device| device.id).collect()
}

/// Returns whether Docker uses runc and its built-in seccomp profile. Docker 20 calls this profile
/// `default` instead of `builtin`.
pub(super) fn uses_runc_and_builtin_seccomp(info: &SystemInfo) -> bool {
    let mut options = info.security_options.iter().flatten();
    let profile = options.find_map(|option| option.strip_prefix("name=seccomp,profile="));
    matches!(profile, Some("builtin" | "default"))
        && info.default_runtime.as_deref() == Some("runc")
}

/// Returns Docker's cgroup driver. Returns `None` for a rootless Docker, which controls only a part
/// of the cgroup hierarchy.
pub(super) fn cgroup_driver(info: &SystemInfo) -> Option<CgroupDriver> {
    let mut options = info.security_options.iter().flatten();
    if options.any(|option| option.contains("name=rootless")) {
        return None;
    }
    match info.cgroup_driver {
        Some(SystemInfoCgroupDriverEnum::CGROUPFS) => Some(CgroupDriver::Cgroupfs),
        Some(SystemInfoCgroupDriverEnum::SYSTEMD) => Some(CgroupDriver::Systemd),
        _ => None,
    }
}

fn to_docker_mount(mount: &Mount) -> bollard::models::Mount {
    bollard::models::Mount {
        typ: Some(MountType::BIND),
        source: Some(mount.source.clone()),
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        bind_options: Some(MountBindOptions {
            // Mounts below the source path keep their own read-only or writable mode, as they did
            // before Docker 25. The agent itself prepares mounts that must be recursively
            // read-only.
            read_only_non_recursive: mount.read_only.then_some(true),
            propagation: match mount.propagation {
                // Use Docker's default propagation. It is private, except for a mount that contains
                // Docker's data directory, which must not be private.
                Propagation::Private => None,
                Propagation::HostToContainer => Some(MountBindOptionsPropagationEnum::RSLAVE),
                Propagation::Bidirectional => Some(MountBindOptionsPropagationEnum::RSHARED),
            },
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Converts Docker's response to an inspect call into a `Container`.
pub(super) fn container_from_inspect(response: ContainerInspectResponse) -> Container {
    let config = response.config.unwrap_or_default();
    let created = response
        .created
        .and_then(|time| Timestamp::from_nanosecond(time.unix_timestamp_nanos()).ok());
    let created = created.unwrap_or_default();
    let host = response.host_config.unwrap_or_default();
    Container {
        id: response.id.unwrap_or_default(),
        name: response.name.unwrap_or_default().trim_start_matches('/').to_owned(),
        labels: config.labels.unwrap_or_default().into_iter().collect(),
        image: config.image.unwrap_or_default(),
        image_id: response.image.unwrap_or_default(),
        created,
        state: convert_container_state(response.state.unwrap_or_default(), created),
        limits: limits_from_config(&host),
        user: configured_user(config.user.as_deref().unwrap_or_default(), &host),
    }
}

/// Returns the container's user and groups if its configuration sets both a numeric user id and a
/// numeric group id.
fn configured_user(user: &str, config: &HostConfig) -> Option<User> {
    let groups = config.group_add.iter().flatten().map(|group| group.parse().ok());
    User::told(user, &groups.collect::<Option<Vec<i64>>>()?)
}

/// Returns Docker's stop timeout for a container whose grace period is `seconds`.
pub(super) fn limit_stop_timeout(seconds: i64) -> i64 {
    seconds.clamp(MIN_STOP_SECONDS, MAX_STOP_SECONDS)
}

/// Reads a container's limits from its configuration. Docker uses 0 or -1 to mean that there is no
/// limit.
fn limits_from_config(config: &HostConfig) -> Limits {
    let if_positive = |value: Option<i64>| value.filter(|value| *value > 0);
    Limits {
        cpu_shares: if_positive(config.cpu_shares),
        cpu_quota_us: if_positive(config.cpu_quota),
        memory_bytes: if_positive(config.memory),
        pids: if_positive(config.pids_limit),
        ..Limits::default()
    }
}

fn convert_container_state(state: bollard::models::ContainerState, created: Timestamp) -> State {
    let started = state.started_at.as_deref().and_then(parse_docker_time);
    // A paused container counts as running, because Kubernetes has no paused state.
    if state.running.unwrap_or(false) {
        let pid = state.pid.and_then(|pid| i32::try_from(pid).ok()).unwrap_or_default();
        return State::Running { pid, started: started.unwrap_or(created) };
    }
    let error = state.error.unwrap_or_default();
    // After a failed start, Docker's state is still "created", but has an error and an exit code.
    // If the start was cancelled because the agent exited, the container itself has not failed.
    let has_failed = !error.is_empty() && !error.contains("context canceled");
    if state.status == Some(ContainerStateStatusEnum::CREATED) && !has_failed {
        return State::Created;
    }
    // For a failed start, Docker chooses the exit code as a shell would, such as 127 for a missing
    // executable.
    let exit_code = state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1);
    State::Exited {
        exit_code,
        // Decide whether the container has exited for lack of memory. Docker's `OOMKilled` is not
        // enough. Docker sets it if any process in the container was ever killed for that reason.
        //
        // So also check the exit code. These codes show another cause: 0 (success), 129 to 192 (a
        // signal other than SIGKILL), and 255 (a power cut). Any other failure may be the result of
        // the kill. For example, Python exits with 247 after its child process got SIGKILL.
        oom_killed: state.oom_killed == Some(true)
            && matches!(exit_code, 1..=128 | SIGKILL_EXIT_CODE | 193..=254),
        error,
        started,
        // Docker records no start or finish time for a failed start. Use the creation time, so that
        // the restart back-off counts from then.
        finished: state
            .finished_at
            .as_deref()
            .and_then(parse_docker_time)
            .or(started)
            .unwrap_or(created),
    }
}

/// Returns the directory that contains the images and container layers.
///
/// With the containerd image store, this is containerd's directory. It is below Docker's
/// `data-root` if Docker runs its own containerd, and otherwise at containerd's default path.
pub(in crate::runtime) fn image_dir(info: &SystemInfo) -> String {
    let root = info.docker_root_dir.clone().unwrap_or_default();
    let status = info.driver_status.iter().flatten();
    let is_containerd = status.flatten().any(|text| text == "io.containerd.snapshotter.v1");
    if !is_containerd {
        return root;
    }
    let embedded_containerd_dir = Path::new(&root).join("containerd/daemon");
    let candidates = [embedded_containerd_dir.as_path(), Path::new("/var/lib/containerd")];
    let found =
        candidates.into_iter().find(|dir| dir.join("io.containerd.content.v1.content").is_dir());
    found.map_or(root.clone(), |dir| dir.to_string_lossy().into_owned())
}

/// Parses a timestamp from Docker. Returns `None` for the year 1, which Docker uses to mean
/// "never".
fn parse_docker_time(text: &str) -> Option<Timestamp> {
    text.parse::<Timestamp>().ok().filter(|time| time.as_second() > 0)
}

/// Converts Docker's response to an inspect call into an `Image`. Returns `None` if the image has a
/// name but no content. The containerd image store keeps such a name after it has loaded an
/// incomplete archive.
pub(super) fn image_from_inspect(response: ImageInspect) -> Option<Image> {
    let remote_repositories = remote_repositories(&response);
    let config = response.config.unwrap_or_default();
    let entrypoint = config.entrypoint.unwrap_or_default();
    let command = config.cmd.unwrap_or_default();
    let has_command = !entrypoint.is_empty() || !command.is_empty();
    let layers = response.root_fs.and_then(|root| root.layers).unwrap_or_default();
    (has_command || !layers.is_empty()).then(|| Image {
        id: response.id.unwrap_or_default(),
        tags: without_digest_names(response.repo_tags.unwrap_or_default()),
        digests: response.repo_digests.unwrap_or_default(),
        remote_repositories,
        size: response.size.unwrap_or_default(),
        user: config.user.unwrap_or_default(),
        has_command,
        entrypoint,
        command,
    })
}

/// Lists the repositories from which Docker has pulled an image, or to which it has pushed it.
fn remote_repositories(image: &ImageInspect) -> Vec<String> {
    // Docker's classic image store gets a digest only from a registry. The containerd image store
    // gives every image its ID as a digest, and records the registries in the image's identity.
    let digests = image.repo_digests.iter().flatten().filter_map(|name| name.split_once('@'));
    let registry_digests = digests.filter(|(_, digest)| image.id.as_deref() != Some(*digest));
    let from_digests = registry_digests.map(|(repository, _)| repository.to_owned());

    let pulls = image.identity.iter().flat_map(|identity| identity.pull.iter().flatten());
    let from_identity = pulls.filter_map(|pull| pull.repository.clone());
    from_digests.chain(from_identity).collect()
}

/// Removes the names that contain a digest. The containerd image store lists such names among an
/// image's tags.
fn without_digest_names(names: Vec<String>) -> Vec<String> {
    names.into_iter().filter(|name| !name.contains('@')).collect()
}

/// Converts an entry of Docker's image list into an `Image`. The list does not include the image's
/// configuration, such as its user and command.
pub(super) fn image_from_summary(summary: ImageSummary) -> Image {
    let without_placeholders =
        |names: Vec<String>| names.into_iter().filter(|name| !name.starts_with("<none>")).collect();
    Image {
        id: summary.id,
        tags: without_placeholders(without_digest_names(summary.repo_tags)),
        digests: without_placeholders(summary.repo_digests),
        // The size includes layers that are shared with other images, so removing this image may
        // free less space.
        size: summary.size,
        ..Default::default()
    }
}

/// Extracts the image name from Docker's message `Loaded image: NAME`.
pub(super) fn parse_loaded_image_name(output: &str) -> Option<String> {
    let name = output.trim().strip_prefix("Loaded image: ")?;
    Some(name.to_owned())
}

/// Returns whether a listed container has Skiff's labels although Skiff did not create it. That
/// happens if a user saves a pod's container as an image with `docker commit`, and runs that image.
pub(super) fn is_docker_commit_copy(summary: &ContainerSummary) -> bool {
    let Some(container_labels) = &summary.labels else { return false };
    let image = summary.image.as_deref().unwrap_or_default();
    let mut names = summary.names.iter().flatten().map(String::as_str).chain([""]);
    names.all(|name| labels::has_only_inherited_labels(name, image, container_labels))
}

/// Converts a Docker event about the start, exit, loss or removal of a container. Returns `None`
/// for other events, and for a container that a user copied with `docker commit`.
pub(super) fn to_container_event(message: EventMessage) -> Option<Event> {
    let actor = message.actor?;
    let attributes = actor.attributes.unwrap_or_default();
    let attribute = |key: &str| attributes.get(key).map_or("", String::as_str);
    let name = attribute("name");
    let image = attribute("image");

    // Docker has missed the exit of a lost container, so the new name stands in for that event.
    let is_lost = lost::split_marked_name(name, attribute(labels::INSTANCE)).is_some();
    let kind = match message.action.as_deref()? {
        "start" => EventKind::Started,
        "die" => EventKind::Died,
        "rename" if is_lost => EventKind::Died,
        "destroy" => EventKind::Removed,
        _ => return None,
    };
    if labels::has_only_inherited_labels(name, image, &attributes) {
        return None;
    }
    Some(Event { id: actor.id?, labels: attributes.into_iter().collect(), kind })
}

fn none_if_empty(list: &[String]) -> Option<Vec<String>> {
    (!list.is_empty()).then(|| list.to_vec())
}

#[cfg(test)]
mod tests {
    use bollard::models::ContainerState;

    use super::*;

    #[test]
    fn a_custom_seccomp_profile_or_runtime_is_detected() {
        for (option, runtime, expected) in [
            ("name=seccomp,profile=builtin", "runc", true),
            ("name=seccomp,profile=default", "runc", true),
            ("name=seccomp,profile=/etc/strict.json", "runc", false),
            ("name=seccomp,profile=builtin", "runsc", false),
            ("name=apparmor", "runc", false),
        ] {
            let info = SystemInfo {
                security_options: Some(vec![option.into()]),
                default_runtime: Some(runtime.into()),
                ..SystemInfo::default()
            };
            assert_eq!(uses_runc_and_builtin_seccomp(&info), expected, "{option} {runtime}");
        }
    }

    #[test]
    fn a_survived_oom_kill_is_not_the_cause_of_a_later_end() {
        for (code, expected) in
            [(137, true), (1, true), (247, true), (0, false), (143, false), (255, false)]
        {
            let docker = ContainerState {
                exit_code: Some(code),
                oom_killed: Some(true),
                ..Default::default()
            };
            let found = convert_container_state(docker, Timestamp::UNIX_EPOCH);
            assert_eq!(matches!(found, State::Exited { oom_killed: true, .. }), expected, "{code}");
        }
    }

    #[test]
    fn private_mounts_use_the_engines_default_propagation() {
        use MountBindOptionsPropagationEnum::{RSHARED, RSLAVE};
        let cases = [
            (Propagation::Private, None),
            (Propagation::HostToContainer, Some(RSLAVE)),
            (Propagation::Bidirectional, Some(RSHARED)),
        ];
        for (propagation, expected) in cases {
            let source = "/".to_owned();
            let target = "/host".to_owned();
            let made = to_docker_mount(&Mount { source, target, read_only: false, propagation });
            assert_eq!(made.bind_options.unwrap().propagation, expected, "{propagation:?}");
        }
    }

    #[test]
    fn rootless_engines_have_no_cgroup_driver() {
        let info = |driver, options: &[&str]| SystemInfo {
            cgroup_driver: Some(driver),
            security_options: Some(options.iter().map(|&option| option.to_owned()).collect()),
            ..SystemInfo::default()
        };
        let seccomp = "name=seccomp,profile=default";
        let cases = [
            (info(SystemInfoCgroupDriverEnum::CGROUPFS, &[seccomp]), Some(CgroupDriver::Cgroupfs)),
            (info(SystemInfoCgroupDriverEnum::SYSTEMD, &[]), Some(CgroupDriver::Systemd)),
            (info(SystemInfoCgroupDriverEnum::SYSTEMD, &[seccomp, "name=rootless"]), None),
            (info(SystemInfoCgroupDriverEnum::NONE, &[]), None),
            (SystemInfo::default(), None),
        ];
        for (info, expected) in cases {
            assert_eq!(cgroup_driver(&info), expected, "{info:?}");
        }
    }

    #[test]
    fn container_states_are_converted() {
        let created: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let started: Timestamp = "2026-01-01T00:00:01Z".parse().unwrap();
        let finished: Timestamp = "2026-01-01T00:00:02Z".parse().unwrap();
        let never = Some("0001-01-01T00:00:00Z".to_owned());
        let cases = [
            (
                "created",
                ContainerState {
                    status: Some(ContainerStateStatusEnum::CREATED),
                    started_at: never.clone(),
                    finished_at: never.clone(),
                    ..Default::default()
                },
                State::Created,
            ),
            (
                "running",
                ContainerState {
                    running: Some(true),
                    pid: Some(42),
                    started_at: Some("2026-01-01T00:00:01Z".into()),
                    finished_at: never.clone(),
                    ..Default::default()
                },
                State::Running { pid: 42, started },
            ),
            (
                "failed to start",
                ContainerState {
                    status: Some(ContainerStateStatusEnum::CREATED),
                    exit_code: Some(127),
                    error: Some("no such file".into()),
                    started_at: never.clone(),
                    finished_at: never,
                    ..Default::default()
                },
                State::Exited {
                    exit_code: 127,
                    oom_killed: false,
                    error: "no such file".into(),
                    started: None,
                    finished: created,
                },
            ),
            (
                "killed for memory",
                ContainerState {
                    status: Some(ContainerStateStatusEnum::EXITED),
                    exit_code: Some(137),
                    oom_killed: Some(true),
                    started_at: Some("2026-01-01T00:00:01Z".into()),
                    finished_at: Some("2026-01-01T00:00:02Z".into()),
                    ..Default::default()
                },
                State::Exited {
                    exit_code: 137,
                    oom_killed: true,
                    error: String::new(),
                    started: Some(started),
                    finished,
                },
            ),
        ];
        for (name, docker, expected) in cases {
            assert_eq!(convert_container_state(docker, created), expected, "{name}");
        }
    }

    #[test]
    fn images_need_content_and_digests_are_no_tags() {
        let tags = |layers: &[&str]| {
            let root = serde_json::json!({"Type": "layers", "Layers": layers});
            let found = serde_json::json!({"RepoTags": ["a:1", "a@sha256:d"], "RootFS": root});
            image_from_inspect(serde_json::from_value(found).unwrap()).map(|image| image.tags)
        };
        assert_eq!(tags(&["sha256:l"]).unwrap(), ["a:1"]);
        assert_eq!(tags(&[]), None);
    }

    #[test]
    fn only_privileged_containers_get_the_hosts_cgroup_namespace() {
        for privileged in [true, false] {
            let mode =
                to_docker_host_config(&ContainerSpec { privileged, ..Default::default() }, None)
                    .cgroupns_mode;
            assert_eq!(mode == Some(HostConfigCgroupnsModeEnum::HOST), privileged);
        }
    }

    #[test]
    fn only_a_registry_gives_an_image_a_remote_repository() {
        let pulled = serde_json::json!({"Pull": [{"Repository": "docker.io/library/web"}]});
        let cases = [
            ("classic store, built", vec![], None, vec![]),
            ("classic store, pulled", vec!["web@sha256:b"], None, vec!["web"]),
            ("containerd, built", vec!["web@sha256:a"], None, vec![]),
            (
                "containerd, pulled",
                vec!["web@sha256:a"],
                Some(pulled),
                vec!["docker.io/library/web"],
            ),
        ];
        for (name, digests, identity, expected) in cases {
            let image =
                serde_json::json!({"Id": "sha256:a", "RepoDigests": digests, "Identity": identity});
            let image: ImageInspect = serde_json::from_value(image).unwrap();
            assert_eq!(remote_repositories(&image), expected, "{name}");
        }
    }

    #[test]
    fn dockers_own_stop_ends_before_systemd_kills_it() {
        for (grace, expected) in [("2", 5), ("30", 30), ("3600", 80)] {
            let labels = [(STOP_TIMEOUT.to_owned(), grace.to_owned())].into();
            let body = create_container_body(&ContainerSpec { labels, ..Default::default() }, None);
            assert_eq!(body.stop_timeout, Some(expected));
        }
    }
}
