//! Computes parts of a container's status. Pure.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    ContainerUser, LinuxContainerUser, Pod, PodStatus, VolumeMount, VolumeMountStatus,
};
use skiff_api::pod::all_containers;
use skiff_api::reasons;

use super::super::model::{Attempt, unknown_termination_state};
use crate::pod::fields;
use crate::runtime::{State, User, labels};
use crate::time::to_api_time;
use crate::volume::is_recursive_read_only;

/// Converts a container's user.
pub(super) fn to_container_user(user: &User) -> ContainerUser {
    let linux = LinuxContainerUser {
        uid: user.uid,
        gid: user.gid,
        supplemental_groups: (!user.groups.is_empty()).then(|| user.groups.clone()),
    };
    ContainerUser { linux: Some(linux) }
}

/// The user of the container with this id, if the status has it.
pub fn user_in(status: &PodStatus, id: &str) -> Option<User> {
    let container_id = format!("docker://{id}");
    let mut containers = fields::container_statuses(status);
    let container = containers.find(|other| other.container_id.as_ref() == Some(&container_id))?;
    let linux = container.user.as_ref()?.linux.as_ref()?;
    Some(User {
        uid: linux.uid,
        gid: linux.gid,
        groups: linux.supplemental_groups.clone().unwrap_or_default(),
    })
}

/// The container's mounts, including whether they are recursively read-only.
pub(super) fn volume_mount_statuses(container: &Container) -> Option<Vec<VolumeMountStatus>> {
    let status_of_mount = |mount: &VolumeMount| {
        let recursive_read_only = match mount.read_only {
            Some(true) if is_recursive_read_only(mount) => Some("Enabled".to_owned()),
            Some(true) => Some("Disabled".to_owned()),
            Some(false) | None => None,
        };
        VolumeMountStatus {
            mount_path: mount.mount_path.clone(),
            name: mount.name.clone(),
            read_only: mount.read_only,
            recursive_read_only,
        }
    };
    let mounts = container.volume_mounts.as_ref()?;
    Some(mounts.iter().map(status_of_mount).collect())
}

/// The state of a container that is not running yet.
pub(super) fn waiting_state(reason: &str, message: String) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: (!message.is_empty()).then_some(message),
    };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

/// Marks a container as terminated if its end is unknown or it never started.
pub(super) fn mark_as_terminated(status: &mut ContainerStatus) {
    if status.state.as_ref().is_some_and(|state| state.terminated.is_some()) {
        return;
    }
    status.state = Some(unknown_termination_state());
    status.ready = false;
    status.started = Some(false);
}

/// Maximum total size of a pod's termination messages in bytes; as in the kubelet.
const MAX_POD_TERMINATION_MESSAGE_BYTES: usize = 12 << 10;

/// Maximum size of a termination message per container.
pub(super) fn max_termination_message_bytes(pod: &Pod) -> usize {
    MAX_POD_TERMINATION_MESSAGE_BYTES / all_containers(pod).len().max(1)
}

/// The container's `imageID`. Containers of early versions lack the label; then it is
/// the local id.
pub(super) fn image_id(attempt: &Attempt) -> String {
    let label_value = attempt.container.label(labels::IMAGE);
    if label_value.is_empty() {
        return attempt.container.image_id.clone();
    }
    label_value.to_owned()
}

/// The terminated state of an ended container, with at most `max_message_bytes` bytes of its
/// termination message.
pub(super) fn terminated_state(
    attempt: &Attempt,
    max_message_bytes: usize,
) -> Option<ContainerState> {
    let State::Exited { exit_code, oom_killed, error, started, finished } =
        &attempt.container.state
    else {
        return None;
    };
    let (reason, message) = if !error.is_empty() {
        (reasons::START_ERROR, error)
    } else if *oom_killed {
        (reasons::OOM_KILLED, &attempt.message)
    } else if *exit_code == 0 {
        ("Completed", &attempt.message)
    } else {
        ("Error", &attempt.message)
    };
    let message = &message[..message.floor_char_boundary(max_message_bytes)];
    let terminated = ContainerStateTerminated {
        container_id: Some(format!("docker://{}", attempt.id())),
        exit_code: *exit_code,
        finished_at: Some(to_api_time(*finished)),
        message: (!message.is_empty()).then(|| message.to_owned()),
        reason: Some(reason.to_owned()),
        signal: None,
        started_at: started.map(to_api_time),
    };
    Some(ContainerState { terminated: Some(terminated), ..Default::default() })
}
