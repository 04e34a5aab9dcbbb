//! Plans the attachments of one CSI volume. This file does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::csi;
use skiff_api::node::{is_hollow, is_ready, taints};

use crate::framework::indexes::attached_volumes;
use crate::framework::{meta, pods};
use crate::podgc::OUT_OF_SERVICE;

/// The observed state of one volume of a CSI driver. Several PersistentVolumes may refer to the
/// same CSI volume.
#[derive(Default)]
pub(super) struct CsiVolume {
    /// The volume's unique name, which consists of the driver's name and the volume handle.
    pub(super) name: String,
    /// True if the volume may be attached to only one node at a time.
    pub(super) is_exclusive: bool,
    /// The pods that need the volume. Pods earlier in the list get the volume first.
    pub(super) users: Vec<VolumeUser>,
    pub(super) attachments: Vec<Arc<VolumeAttachment>>,
    /// The existing nodes that are involved with this volume. Such a node has a pod or an
    /// attachment of this volume, or lists the volume as attached.
    pub(super) nodes: BTreeMap<String, Arc<Node>>,
}

/// A pod that needs a CSI volume, and the name of the PersistentVolume that the pod uses for it.
pub(super) struct VolumeUser {
    pub(super) pod: Arc<Pod>,
    pub(super) source: String,
}

/// One action of the attach/detach controller. Each variant contains the name of the affected node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttachStep<'a> {
    /// Creates the VolumeAttachment for the node.
    Attach(&'a str),
    /// Adds the volume to the node's `volumesAttached`, which allows the node to mount it.
    Report(&'a str),
    /// Removes the volume from the node's `volumesAttached`.
    Withdraw(&'a str),
    /// Removes the volume from the node's `volumesAttached` and deletes the attachment, if the
    /// reason for the detach is still true.
    Detach(&'a str, DetachReason),
}

/// The reason why a volume can safely be detached from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DetachReason {
    /// The node no longer uses the volume. A node that has the taint `out-of-service` also counts
    /// as no longer using it.
    Released,
    /// The node is not ready or does not exist. In this case, the volume is detached only after
    /// `FORCE_DETACH_TIMEOUT`.
    Lost,
    /// The volume is not in the node's `volumesAttached`, so the node was never allowed to mount
    /// it.
    NotAllowedToMount,
}

impl DetachReason {
    pub(super) fn applies_to_volume_on_node(self, volume: &str, node: Option<&Node>) -> bool {
        match self {
            Self::Released => node.is_some_and(|node| {
                is_out_of_service(node) || !volumes_in_use(node).iter().any(|name| name == volume)
            }),
            Self::Lost => !node.is_some_and(is_ready),
            Self::NotAllowedToMount => {
                node.is_some_and(|node| !attached_volumes(node).iter().any(|name| name == volume))
            }
        }
    }
}

impl CsiVolume {
    pub(super) fn driver_name(&self) -> &str {
        csi::split_unique_name(&self.name).unwrap_or_default().0
    }

    pub(super) fn attachment_name(&self, node: &str) -> String {
        let (driver, handle) = csi::split_unique_name(&self.name).unwrap_or_default();
        csi::attachment_name(driver, handle, node)
    }

    /// Returns the VolumeAttachment that this controller created for `node`. It is recognized by
    /// its name, which is computed from the driver, the volume and the node.
    ///
    /// An attachment that somebody else created under a different name is not returned. It blocks
    /// other nodes, but the controller never changes it.
    pub(super) fn managed_attachment_on(&self, node: &str) -> Option<&VolumeAttachment> {
        let name = self.attachment_name(node);
        self.attachments
            .iter()
            .find(|attachment| meta::name(&attachment.metadata) == name)
            .map(Arc::as_ref)
    }

    /// Returns an attachment on another node that keeps this exclusive volume from being attached
    /// to `node`. A terminating attachment still counts.
    pub(super) fn conflicting_attachment(&self, node: &str) -> Option<&VolumeAttachment> {
        let mut attachments = self.attachments.iter().map(Arc::as_ref);
        attachments.find(|attachment| self.is_exclusive && attachment.spec.node_name != node)
    }

    pub(super) fn pods_using_volume_on(&self, node: &str) -> Vec<&VolumeUser> {
        self.users.iter().filter(|user| pods::node_name(&user.pod) == node).collect()
    }

    pub(super) fn detach_reason_applies_on_node(&self, reason: DetachReason, node: &str) -> bool {
        reason.applies_to_volume_on_node(&self.name, self.nodes.get(node).map(Arc::as_ref))
    }

    /// Returns the nodes that have a non-terminating attachment from this controller.
    fn nodes_with_attachment(&self) -> Vec<&str> {
        let is_active = |attachment: &&Arc<VolumeAttachment>| {
            meta::name(&attachment.metadata) == self.attachment_name(&attachment.spec.node_name)
                && !meta::is_deleting(&attachment.metadata)
        };
        self.attachments
            .iter()
            .filter(is_active)
            .map(|attachment| attachment.spec.node_name.as_str())
            .collect()
    }

    /// Returns the lost nodes, which cannot report that they have released the volume. Such a node
    /// is not ready or does not exist. It has an attachment, but no pod that needs the volume.
    pub(super) fn lost_nodes(&self) -> Vec<&str> {
        let mut nodes = self.nodes_with_attachment();
        nodes.retain(|node| {
            self.pods_using_volume_on(node).is_empty()
                && self.detach_reason_applies_on_node(DetachReason::Lost, node)
        });
        nodes
    }
}

/// Decides where a CSI volume must be attached and detached. `overdue` contains the nodes that have
/// been unready or missing for too long. The volume may be detached from them by force.
pub(super) fn plan_attach_steps<'a>(
    volume: &'a CsiVolume,
    overdue: &[String],
) -> Vec<AttachStep<'a>> {
    let mut steps = Vec::new();
    let is_wanted = |node: &str| !volume.pods_using_volume_on(node).is_empty();
    let is_unreported =
        |node: &str| volume.detach_reason_applies_on_node(DetachReason::NotAllowedToMount, node);

    // First plan the detaches. A volume that allows only one node may be attached to several nodes.
    // Only the first node after this sort then keeps it. The sort prefers nodes that may already
    // mount the volume, and then nodes whose pods need it.
    let mut attached_nodes = volume.nodes_with_attachment();
    attached_nodes.sort_by_key(|node| (is_unreported(node), !is_wanted(node), *node));
    for (place, node) in attached_nodes.into_iter().enumerate() {
        let reason = match is_wanted(node) {
            false if overdue.iter().any(|overdue_node| overdue_node == node) => DetachReason::Lost,
            false => DetachReason::Released,
            true if volume.is_exclusive && place > 0 => DetachReason::NotAllowedToMount,
            true => continue,
        };
        steps.extend(
            volume
                .detach_reason_applies_on_node(reason, node)
                .then_some(AttachStep::Detach(node, reason)),
        );
    }

    // Then update each node's `volumesAttached`, so that the node knows whether it may mount the
    // volume.
    for node in volume.nodes.keys() {
        match (volume.managed_attachment_on(node).is_some_and(is_attached), is_unreported(node)) {
            (true, true) if is_wanted(node) && volume.conflicting_attachment(node).is_none() => {
                steps.push(AttachStep::Report(node));
            }
            (false, false) => steps.push(AttachStep::Withdraw(node)),
            _ => {}
        }
    }

    // Finally, attach the volume to the nodes whose pods need it.
    for node in volume.users.iter().map(|user| pods::node_name(&user.pod)) {
        if volume.nodes.get(node).is_some_and(|node| !is_hollow(node))
            && volume.managed_attachment_on(node).is_none()
            && volume.conflicting_attachment(node).is_none()
            && !steps.contains(&AttachStep::Attach(node))
        {
            steps.push(AttachStep::Attach(node));
            if volume.is_exclusive {
                break;
            }
        }
    }
    steps
}

/// Returns true if the volume may be attached to only one node. If the volume has both
/// `ReadWriteOnce` and `ReadOnlyMany`, it may be shared only if it is attached read-only.
pub(super) fn is_exclusive(volume: &PersistentVolume) -> bool {
    let modes = || volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_read_only = csi::source(volume).is_some_and(|source| source.read_only == Some(true))
        || modes().all(|mode| mode == "ReadOnlyMany");
    !modes().any(|mode| mode == "ReadWriteMany" || (mode == "ReadOnlyMany" && is_read_only))
}

pub(super) fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.status.as_ref().is_some_and(|status| status.attached)
        && !meta::is_deleting(&attachment.metadata)
}

pub(super) fn is_out_of_service(node: &Node) -> bool {
    taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

pub(crate) fn volumes_in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default()
}
