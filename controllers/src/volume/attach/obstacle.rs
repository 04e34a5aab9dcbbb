//! Explains why a pod's volume is not attached. Pure. The messages begin like upstream's, and
//! end with the way out.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::messages::{self, MULTI_ATTACH};

use super::plan::{Evidence, User, Volume, is_attached};
use crate::framework::{meta, pods};
use crate::podgc::OUT_OF_SERVICE;

/// Time in which a running attacher puts its finalizer on a new attachment.
const FIRST_SIGN: Duration = Duration::from_secs(5);
/// Time that a driver may take to attach before that is reported, as upstream.
const SLOW: Duration = Duration::from_secs(120);

/// The warning for a pod, unless its volume is attached or making progress.
pub(super) fn warning(volume: &Volume, user: &User, now: Timestamp) -> Option<String> {
    let node = pods::node_name(&user.pod);
    let source = &user.source;
    if !volume.shows(Evidence::Unreported, node) {
        return None;
    }
    if let Some(rival) = volume.rival(node) {
        let cause = other_users(volume, user, rival);
        let fix = release(volume, rival);
        return Some(format!(
            "{MULTI_ATTACH} error {} Volume is already {cause}. {fix}",
            messages::for_volume(source)
        ));
    }
    let attachment = volume.attachment(node).filter(|one| !is_attached(one))?;
    let error =
        attachment.status.as_ref().and_then(|all| all.attach_error.as_ref()?.message.clone());
    let is_taken = attachment.metadata.finalizers.as_ref().is_some_and(|all| !all.is_empty());
    let age = age(attachment, now);
    let driver = volume.driver();
    let cause = match error {
        _ if meta::is_deleting(&attachment.metadata) => detaching(attachment),
        Some(error) => error,
        None if !is_taken && age >= FIRST_SIGN => format!(
            "no external-attacher of the CSI driver {driver} answers. Start the driver's controller; \
             a driver without one needs a CSIDriver with attachRequired: false"
        ),
        None if age >= SLOW => format!(
            "timed out waiting for external-attacher of {driver} CSI driver. Read the log of its controller"
        ),
        None => return None,
    };
    Some(failure(user, &cause))
}

/// The time until an unanswered attachment may draw a warning.
pub(super) fn next_warning(attachment: &VolumeAttachment, now: Timestamp) -> Option<Duration> {
    let left = [FIRST_SIGN, SLOW].map(|limit| limit.saturating_sub(age(attachment, now)));
    left.into_iter().find(|left| !left.is_zero() && !is_attached(attachment))
}

fn age(attachment: &VolumeAttachment, now: Timestamp) -> Duration {
    let created = attachment.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    skiff_clock::elapsed(created, now)
}

pub(super) fn failure(user: &User, cause: &str) -> String {
    messages::volume_failed("AttachVolume.Attach", &user.source, cause)
}

/// Names the pods of the user's namespace, and only counts those of others.
fn other_users(volume: &Volume, user: &User, rival: &VolumeAttachment) -> String {
    let others = volume.users_on(&rival.spec.node_name);
    let near =
        others.iter().filter(|one| one.pod.metadata.namespace == user.pod.metadata.namespace);
    let names = Vec::from_iter(near.map(|one| meta::name(&one.pod.metadata)));
    match (names.len(), others.len()) {
        (_, 0) => "exclusively attached to one node and can't be attached to another".into(),
        (0, count) => format!("used by {count} pod(s) in different namespaces"),
        _ => format!("used by pod(s) {}", names.join(", ")),
    }
}

/// The way to get the volume away from the rival's node.
fn release(volume: &Volume, rival: &VolumeAttachment) -> String {
    let node = &rival.spec.node_name;
    if meta::is_deleting(&rival.metadata) {
        detaching(rival)
    } else if volume.attachment(node).is_none() || !volume.nodes.contains_key(node) {
        let name = meta::name(&rival.metadata);
        format!("If node {node} does not use it: kubectl delete volumeattachment {name}")
    } else if volume.shows(Evidence::Lost, node) {
        format!(
            "Node {node} is not ready. If it is switched off: kubectl taint node {node} {OUT_OF_SERVICE}:NoExecute"
        )
    } else if volume.users_on(node).is_empty() {
        format!("Node {node} has to unmount it first; if that lasts, check the driver there")
    } else {
        format!(
            "End them, or run this pod on node {node} too; a Deployment needs the strategy Recreate"
        )
    }
}

fn detaching(attachment: &VolumeAttachment) -> String {
    let node = &attachment.spec.node_name;
    let driver = &attachment.spec.attacher;
    match attachment.status.as_ref().and_then(|all| all.detach_error.as_ref()?.message.as_ref()) {
        Some(error) => format!("The driver {driver} cannot detach it from node {node}: {error}"),
        None => format!(
            "It is being detached from node {node}; if that lasts, check the attacher of {driver}"
        ),
    }
}
