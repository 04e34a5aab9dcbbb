//! Computes parts of a container's status. The functions here have no side effects.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    ContainerUser, LinuxContainerUser, Pod, PodStatus, VolumeMount, VolumeMountStatus,
};
use skiff_api::pod::all_containers;
use skiff_api::reasons;

use super::super::model::{Attempt, unknown_termination_state};
use crate::pod::model::fields;
use crate::runtime::{State, User, labels, lost};
use crate::time::to_api_time;
use crate::volume::is_recursive_read_only;

/// Converts the user and groups that the runtime reports for a container to the type that the API
/// uses.
pub(super) fn to_container_user(user: &User) -> ContainerUser {
    let linux = LinuxContainerUser {
        uid: user.uid,
        gid: user.gid,
        supplemental_groups: (!user.groups.is_empty()).then(|| user.groups.clone()),
    };
    ContainerUser { linux: Some(linux) }
}

/// Returns the user and groups that the pod's status reports for the container with this runtime
/// ID, if any.
pub(crate) fn user_in(status: &PodStatus, id: &str) -> Option<User> {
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

/// Returns the status of each of the container's volume mounts. For a read-only mount, the status
/// tells whether the mount is recursively read-only.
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

/// Builds the `waiting` state of a container that is not running yet. An empty message is left out.
pub(super) fn waiting_state(reason: &str, message: String) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: (!message.is_empty()).then_some(message),
    };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

/// Marks a container as terminated with an unknown result, unless its status already shows a
/// termination. This is for containers that never started, or whose exit nobody observed.
pub(super) fn mark_as_terminated(status: &mut ContainerStatus) {
    if status.state.as_ref().is_some_and(|state| state.terminated.is_some()) {
        return;
    }
    status.state = Some(unknown_termination_state());
    status.ready = false;
    status.started = Some(false);
}

/// The maximum total size of all termination messages of a pod, in bytes. The kubelet has the same
/// limit.
const MAX_POD_TERMINATION_MESSAGE_BYTES: usize = 12 << 10;

/// Returns the maximum size of one container's termination message. The pod's total is divided
/// equally among its containers.
pub(super) fn max_termination_message_bytes(pod: &Pod) -> usize {
    MAX_POD_TERMINATION_MESSAGE_BYTES / all_containers(pod).len().max(1)
}

/// Returns the `imageID` for the container's status, which is stored in a label of the container.
/// Containers from early versions of Skiff lack this label. For them, the runtime's local image ID
/// is used.
pub(super) fn image_id(attempt: &Attempt) -> String {
    let label_value = attempt.container.label(labels::IMAGE);
    if label_value.is_empty() {
        return attempt.container.image_id.clone();
    }
    label_value.to_owned()
}

/// Builds the `terminated` state of an attempt, or returns `None` if the attempt has not exited.
/// The termination message is cut to at most `max_message_bytes` bytes.
pub(super) fn terminated_state(
    attempt: &Attempt,
    max_message_bytes: usize,
) -> Option<ContainerState> {
    let State::Exited { exit_code, oom_killed, error, started, finished } =
        &attempt.container.state
    else {
        return None;
    };
    let (reason, message): (&str, &str) = if !error.is_empty() {
        (reasons::START_ERROR, error)
    } else if lost::lost_since(&attempt.container).is_some() {
        ("ContainerStatusUnknown", lost::EXPLANATION)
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
