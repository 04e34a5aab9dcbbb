//! Builds the warnings that explain why a pod's volume is not attached. This file does no I/O. Each
//! message begins like the corresponding message of Kubernetes, and ends with a suggested fix.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::messages::{self, MULTI_ATTACH};

use super::plan::{CsiVolume, DetachReason, VolumeUser, is_attached};
use crate::framework::{meta, pods};
use crate::podgc::OUT_OF_SERVICE;

/// The *attacher* is the part of a CSI driver that attaches volumes to nodes. If it is running, it
/// should add its finalizer to a new VolumeAttachment within this time.
const ATTACHER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a driver may take to attach a volume before a warning is recorded. Kubernetes uses
/// the same value.
const SLOW_ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the warning for a pod that waits for its volume, or `None` if the volume is attached or
/// the attachment is making progress.
pub(super) fn attach_warning(
    volume: &CsiVolume,
    user: &VolumeUser,
    now: Timestamp,
) -> Option<String> {
    let node = pods::node_name(&user.pod);
    let source = &user.source;
    if !volume.detach_reason_applies_on_node(DetachReason::NotAllowedToMount, node) {
        return None;
    }
    if let Some(rival) = volume.conflicting_attachment(node) {
        let cause = describe_other_users(volume, user, rival);
        let fix = advice_to_free_volume(volume, rival);
        return Some(format!(
            "{MULTI_ATTACH} error {} Volume is already {cause}. {fix}",
            messages::for_volume(source)
        ));
    }
    let attachment =
        volume.managed_attachment_on(node).filter(|attachment| !is_attached(attachment))?;
    let error =
        attachment.status.as_ref().and_then(|status| status.attach_error.as_ref()?.message.clone());
    let is_taken_by_attacher =
        attachment.metadata.finalizers.as_ref().is_some_and(|finalizers| !finalizers.is_empty());
    let age = attachment_age(attachment, now);
    let driver = volume.driver_name();
    let cause = match error {
        _ if meta::is_deleting(&attachment.metadata) => describe_detach_progress(attachment),
        Some(error) => error,
        None if !is_taken_by_attacher && age >= ATTACHER_RESPONSE_TIMEOUT => format!(
            "no external-attacher of the CSI driver {driver} responds. Start the driver's \
             controller; a driver without a controller needs a CSIDriver with attachRequired: \
             false"
        ),
        None if age >= SLOW_ATTACH_TIMEOUT => format!(
            "timed out waiting for external-attacher of {driver} CSI driver. Read the log of \
             the driver's controller"
        ),
        None => return None,
    };
    Some(attach_failure_message(user, &cause))
}

/// If attaching a volume takes too long, the waiting pod gets a warning Event after each of two
/// timeouts. Returns the time until the next of these timeouts. Returns `None` if the volume is
/// attached, or if both timeouts have passed.
pub(super) fn time_until_next_warning(
    attachment: &VolumeAttachment,
    now: Timestamp,
) -> Option<Duration> {
    let left = [ATTACHER_RESPONSE_TIMEOUT, SLOW_ATTACH_TIMEOUT]
        .map(|limit| limit.saturating_sub(attachment_age(attachment, now)));
    left.into_iter().find(|left| !left.is_zero() && !is_attached(attachment))
}

fn attachment_age(attachment: &VolumeAttachment, now: Timestamp) -> Duration {
    let created = attachment.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    skiff_util::clock::elapsed(created, now)
}

pub(super) fn attach_failure_message(user: &VolumeUser, cause: &str) -> String {
    messages::volume_failed("AttachVolume.Attach", &user.source, cause)
}

/// The pod in `user` cannot get its volume, because the attachment `rival` ties the volume to
/// another node. Returns a text about the pods that use the volume on that node. Pods in the
/// waiting pod's namespace are listed by name. Pods in other namespaces are only counted.
fn describe_other_users(volume: &CsiVolume, user: &VolumeUser, rival: &VolumeAttachment) -> String {
    let others = volume.pods_using_volume_on(&rival.spec.node_name);
    let same_namespace =
        others.iter().filter(|other| other.pod.metadata.namespace == user.pod.metadata.namespace);
    let names = Vec::from_iter(same_namespace.map(|other| meta::name(&other.pod.metadata)));
    match (names.len(), others.len()) {
        (_, 0) => "exclusively attached to one node and can't be attached to another".into(),
        (0, count) => format!("used by {count} pod(s) in different namespaces"),
        _ => format!("used by pod(s) {}", names.join(", ")),
    }
}

/// Returns advice on how to free the volume from the node of the conflicting attachment `rival`.
fn advice_to_free_volume(volume: &CsiVolume, rival: &VolumeAttachment) -> String {
    let node = &rival.spec.node_name;
    if meta::is_deleting(&rival.metadata) {
        describe_detach_progress(rival)
    } else if volume.managed_attachment_on(node).is_none() || !volume.nodes.contains_key(node) {
        let name = meta::name(&rival.metadata);
        format!(
            "If node {node} does not use the volume, run: kubectl delete volumeattachment {name}"
        )
    } else if volume.detach_reason_applies_on_node(DetachReason::Lost, node) {
        format!(
            "Node {node} is not ready. If it is switched off, run: kubectl taint node {node} \
             {OUT_OF_SERVICE}:NoExecute"
        )
    } else if volume.pods_using_volume_on(node).is_empty() {
        format!(
            "Node {node} has to unmount the volume first; if that takes long, check the CSI \
             driver on that node"
        )
    } else {
        format!(
            "Stop those pods, or run this pod on node {node} too; a Deployment needs the \
             strategy Recreate"
        )
    }
}

fn describe_detach_progress(attachment: &VolumeAttachment) -> String {
    let node = &attachment.spec.node_name;
    let driver = &attachment.spec.attacher;
    match attachment
        .status
        .as_ref()
        .and_then(|status| status.detach_error.as_ref()?.message.as_ref())
    {
        Some(error) => {
            format!("The driver {driver} cannot detach the volume from node {node}: {error}")
        }
        None => format!(
            "The volume is being detached from node {node}; if that takes long, check the \
             attacher of {driver}"
        ),
    }
}
