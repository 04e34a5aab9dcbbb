//! Computes parts of a container's status. Pure.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    ContainerUser, LinuxContainerUser, Pod, PodStatus, VolumeMount, VolumeMountStatus,
};
use skiff_api::pod::all_containers;
use skiff_api::reasons;

use super::super::model::{Attempt, unknown_end};
use crate::pod::fields;
use crate::runtime::{State, User, labels};
use crate::time::seconds;
use crate::volume::is_recursive_read_only;

/// Converts a container's user.
pub(super) fn container_user(user: &User) -> ContainerUser {
    let linux = LinuxContainerUser {
        uid: user.uid,
        gid: user.gid,
        supplemental_groups: (!user.groups.is_empty()).then(|| user.groups.clone()),
    };
    ContainerUser { linux: Some(linux) }
}

/// The user of the container with this id, if the status has it.
pub fn user_in(status: &PodStatus, id: &str) -> Option<User> {
    let wanted = format!("docker://{id}");
    let mut all = fields::container_statuses(status);
    let known = all.find(|known| known.container_id.as_ref() == Some(&wanted))?;
    let linux = known.user.as_ref()?.linux.as_ref()?;
    Some(User {
        uid: linux.uid,
        gid: linux.gid,
        groups: linux.supplemental_groups.clone().unwrap_or_default(),
    })
}

/// The container's mounts, including whether they are recursively read-only.
pub(super) fn mount_statuses(container: &Container) -> Option<Vec<VolumeMountStatus>> {
    let status = |mount: &VolumeMount| VolumeMountStatus {
        mount_path: mount.mount_path.clone(),
        name: mount.name.clone(),
        read_only: mount.read_only,
        recursive_read_only: (mount.read_only == Some(true))
            .then(|| if is_recursive_read_only(mount) { "Enabled" } else { "Disabled" }.to_owned()),
    };
    container.volume_mounts.as_ref().map(|mounts| mounts.iter().map(status).collect())
}

/// The state of a container that is not running yet.
pub(super) fn waiting(reason: &str, message: String) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: (!message.is_empty()).then_some(message),
    };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

/// Marks a container as terminated if its end is unknown or it never started.
pub(super) fn close(status: &mut ContainerStatus) {
    if status.state.as_ref().is_some_and(|state| state.terminated.is_some()) {
        return;
    }
    (status.state, status.ready, status.started) = (Some(unknown_end()), false, Some(false));
}

/// Maximum total size of a pod's termination messages in bytes; as in the kubelet.
const POD_MESSAGE_BYTES: usize = 12 << 10;

/// Maximum size of a termination message per container.
pub(super) fn message_bytes(pod: &Pod) -> usize {
    POD_MESSAGE_BYTES / all_containers(pod).len().max(1)
}

/// The container's `imageID`. Containers of early versions lack the label; then it is
/// the local id.
pub(super) fn image_id(attempt: &Attempt) -> String {
    let labelled = attempt.container.label(labels::IMAGE);
    if labelled.is_empty() { &attempt.container.image_id } else { labelled }.to_owned()
}

/// The terminated state of an ended container, with at most `words` bytes of its
/// termination message.
pub(super) fn terminated(attempt: &Attempt, words: usize) -> Option<ContainerState> {
    let State::Exited { exit_code, oom_killed, error, started, finished } =
        &attempt.container.state
    else {
        return None;
    };
    let (reason, message) = match (error.is_empty(), oom_killed, exit_code) {
        (false, _, _) => (reasons::START_ERROR, error.clone()),
        (_, true, _) => (reasons::OOM_KILLED, attempt.message.clone()),
        (_, _, 0) => ("Completed", attempt.message.clone()),
        _ => ("Error", attempt.message.clone()),
    };
    let message = &message[..message.floor_char_boundary(words)];
    let terminated = ContainerStateTerminated {
        container_id: Some(format!("docker://{}", attempt.id())),
        exit_code: *exit_code,
        finished_at: Some(seconds(*finished)),
        message: (!message.is_empty()).then(|| message.to_owned()),
        reason: Some(reason.to_owned()),
        signal: None,
        started_at: started.map(seconds),
    };
    Some(ContainerState { terminated: Some(terminated), ..Default::default() })
}
