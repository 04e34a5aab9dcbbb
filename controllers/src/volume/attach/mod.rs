//! Attach/detach controller. If a pod needs a CSI volume on a node, this controller creates a
//! VolumeAttachment for that volume and node.
//!
//! The controller reads pods, claims, volumes, CSIDrivers and Nodes. It writes
//! `Node.status.volumesAttached` and VolumeAttachments. The driver's attacher then acts on the
//! VolumeAttachments. Each pass handles one volume of a CSI driver.
//!
//! Three rules ensure that an exclusive volume is used on only one node:
//!
//! - Writes are planned from the attachments that the API server lists, never from cached ones. An
//!   attachment counts until it is gone, and the attacher's finalizer keeps it until the volume is
//!   detached. The store rejects the writes of a former leader. If a create request may still take
//!   effect, it is repeated before anything else.
//! - A node mounts only the volumes in its `volumesAttached`. A volume is added there only if the
//!   API server's list shows no attachment on another node.
//! - A node adds a volume to `volumesInUse` before it reads `volumesAttached`. The controller
//!   removes an entry from `volumesAttached` only if the Node is unchanged and does not use the
//!   volume. So either the node or the controller sees the other's write.

mod plan;

mod observe;
mod obstacle;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{ListParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::restore::Holders;
use skiff_api::{messages, reasons};
use skiff_client::Api;
use tokio::time::Instant;
use tracing::info;

pub(super) use self::plan::volumes_in_use;
use self::plan::{AttachStep, CsiVolume, VolumeUser, plan_attach_steps};
use crate::framework::context::Context;
use crate::framework::countdown::DeletionCountdowns;
use crate::framework::error::{
    ApiErrorContext, Error, chain, ignore_missing_object, is_already_exists,
};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::indexes::ATTACHED_VOLUME_ANNOTATION;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::framework::{meta, pods};

/// This controller's name as the source of Events.
const COMPONENT: &str = "attachdetach-controller";
/// A volume is detached by force from a lost node after this time, if no pod there needs it.
/// Kubernetes uses the same value. The countdown starts again when the leading master restarts or
/// changes.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// While a pod waits for its volume, the controller repeats a warning Event at this interval. The
/// warning is repeated because the cluster deletes old Events.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(5 * 60);

pub(crate) struct AttachDetachController {
    context: Context,
    /// If a node is not ready or no longer exists, its volumes are detached by force after a
    /// timeout. These are the timers for that timeout, by volume name and then by node name.
    countdowns: Mutex<HashMap<String, HashMap<String, DeletionCountdowns<()>>>>,
    /// The time at which each recent warning was recorded, by the pod's uid and the message.
    warned: Mutex<HashMap<(String, String), Instant>>,
    /// The attachments whose create request has an unknown result, by volume name.
    unconfirmed_attachments: Mutex<HashMap<String, VolumeAttachment>>,
    /// A lock that is held while a Node is updated. Without it, the updates for the several volumes
    /// of one pod would conflict with each other.
    node_update_lock: tokio::sync::Mutex<()>,
}

impl Controller for AttachDetachController {
    type Key = String;
    const NAME: &'static str = "attach-detach";

    async fn pass(&self, name: &String) -> Result<NextReconcile, Error> {
        self.repeat_unconfirmed_create(name).await?;
        // After a restore from a backup, pods that the API no longer knows may still use the volume
        // on some node. The volume is marked with an annotation until that is ruled out. Do not
        // attach or detach it in the meantime.
        if self
            .context
            .caches
            .volumes
            .find_by_index_key(name)
            .iter()
            .any(|volume| Holders::of(volume).is_some())
        {
            return Ok(NextReconcile::OnChange);
        }
        let mut volume = observe::collect_csi_volume_state(&self.context.caches, name, None);
        let (overdue, next_countdown_step) = self.advance_detach_countdowns(&volume);
        if !plan_attach_steps(&volume, &overdue).is_empty() {
            let listed = self.attachment_api().list(&ListParams::default()).await;
            let listed = listed.with_action_context(|| "list volume attachments".into())?;
            volume = observe::collect_csi_volume_state(&self.context.caches, name, Some(listed));
        }
        // If a step fails on one node, the steps for the other nodes must still be applied.
        let mut outcome = Ok(());
        for step in plan_attach_steps(&volume, &overdue) {
            outcome = self.apply_attach_or_detach_step(&volume, step).await.and(outcome);
        }
        let next_warning = volume
            .users
            .iter()
            .filter_map(|user| self.record_attach_warning_for_pod(&volume, user))
            .min();
        outcome.map(|()| next_countdown_step.or(next_warning).into())
    }
}

impl AttachDetachController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        observe::queue_volumes_on_cache_changes(&queue, &context.caches);
        let controller = Self {
            context: context.clone(),
            countdowns: Mutex::default(),
            warned: Mutex::default(),
            unconfirmed_attachments: Mutex::default(),
            node_update_lock: tokio::sync::Mutex::default(),
        };
        (Arc::new(controller), queue)
    }

    fn attachment_api(&self) -> Api<VolumeAttachment> {
        self.context.api()
    }

    /// Updates the timers for detaching the volume by force from nodes that are not ready or no
    /// longer exist. Returns the nodes whose timer has expired, and the time until the other timers
    /// must be updated again.
    fn advance_detach_countdowns(&self, volume: &CsiVolume) -> (Vec<String>, Option<Duration>) {
        let mut countdowns = self.countdowns.lock();
        let mut before = countdowns.remove(&volume.name).unwrap_or_default();
        let mut overdue = Vec::new();
        let mut next = None;
        for node in volume.lost_nodes() {
            let countdown = before.remove(node).unwrap_or_else(DeletionCountdowns::new);
            match countdown.advance_countdowns(&(), "", &[(node, FORCE_DETACH_TIMEOUT)]) {
                None => overdue.push(node.to_owned()),
                wait => next = wait,
            }
            countdowns.entry(volume.name.clone()).or_default().insert(node.to_owned(), countdown);
        }
        (overdue, next)
    }

    async fn apply_attach_or_detach_step(
        &self,
        volume: &CsiVolume,
        step: AttachStep<'_>,
    ) -> Result<(), Error> {
        match step {
            AttachStep::Attach(node) => self.create_attachment(volume, node).await?,
            AttachStep::Report(node) => {
                if !self.update_attached_volumes_in_node_status(volume, node, step).await? {
                    return Ok(());
                }
                for user in volume.pods_using_volume_on(node) {
                    let message = format!(
                        "AttachVolume.Attach succeeded {} ",
                        messages::for_volume(&user.source)
                    );
                    self.record_pod_event(user, Normal, reasons::SUCCESSFUL_ATTACH_VOLUME, message);
                }
            }
            AttachStep::Withdraw(node) => {
                _ = self.update_attached_volumes_in_node_status(volume, node, step).await?
            }
            AttachStep::Detach(node, _) => {
                let Some(attachment) = volume.managed_attachment_on(node) else { return Ok(()) };
                self.update_attached_volumes_in_node_status(volume, node, step).await?;
                let deleted = self.context.delete(attachment, meta::same_uid_preconditions).await;
                deleted
                    .with_action_context(|| format!("detach {} from node {node}", volume.name))?;
            }
        }
        info!(volume = %volume.name, ?step, "applied an attach or detach step");
        Ok(())
    }

    async fn create_attachment(&self, volume: &CsiVolume, node: &str) -> Result<(), Error> {
        let users = volume.pods_using_volume_on(node);
        let mut attachment = VolumeAttachment::default();
        attachment.metadata.name = Some(volume.attachment_name(node));
        let annotations = attachment.metadata.annotations.get_or_insert_default();
        annotations.insert(ATTACHED_VOLUME_ANNOTATION.to_owned(), volume.name.clone());
        attachment.spec.attacher = volume.driver_name().to_owned();
        attachment.spec.node_name = node.to_owned();
        attachment.spec.source.persistent_volume_name =
            users.first().map(|user| user.source.clone());
        let created = self.attachment_api().create(&PostParams::default(), &attachment).await;
        if let Err(error) = &created {
            if !matches!(error, kube::Error::Api(status) if status.code < 500) {
                self.unconfirmed_attachments.lock().insert(volume.name.clone(), attachment);
            }
            for user in users {
                self.record_pod_event(
                    user,
                    Warning,
                    reasons::FAILED_ATTACH_VOLUME,
                    obstacle::attach_failure_message(user, &chain(error)),
                );
            }
        }
        created.map(drop).with_action_context(|| format!("attach {} to node {node}", volume.name))
    }

    /// Repeats a request to create a VolumeAttachment if the result of the first request is
    /// unknown. This is done even if the pod is gone.
    ///
    /// The first request could still take effect later, when the volume is already attached to
    /// another node. The store keeps writes in order. So after the repeated request has succeeded,
    /// the first request cannot take effect any more.
    async fn repeat_unconfirmed_create(&self, volume: &str) -> Result<(), Error> {
        let Some(attachment) = self.unconfirmed_attachments.lock().get(volume).cloned() else {
            return Ok(());
        };
        let created = self.attachment_api().create(&PostParams::default(), &attachment).await;
        if !created.as_ref().is_err_and(is_already_exists) {
            created.with_action_context(|| {
                format!("attach {volume} to node {}", attachment.spec.node_name)
            })?;
        }
        self.unconfirmed_attachments.lock().remove(volume);
        Ok(())
    }

    /// Reads the Node from the API server, and adds the volume to its `volumesAttached` or removes
    /// it, as `step` requires. Returns true if the Node was changed.
    async fn update_attached_volumes_in_node_status(
        &self,
        volume: &CsiVolume,
        name: &str,
        step: AttachStep<'_>,
    ) -> Result<bool, Error> {
        let _guard = self.node_update_lock.lock().await;
        let api = self.context.api::<Node>();
        let node = ignore_missing_object(name, api.get(name).await)
            .with_action_context(|| format!("get node {name}"))?;
        if let AttachStep::Detach(_, evidence) = step
            && !evidence.applies_to_volume_on_node(&volume.name, node.as_ref())
        {
            return Err(Error::Unfinished(format!(
                "cannot detach the volume yet because the cached node {name} is stale"
            )));
        }
        let Some(node) = node else { return Ok(false) };
        let listed = node.status.as_ref().and_then(|status| status.volumes_attached.clone());
        let mut listed = listed.unwrap_or_default();
        let must_be_listed = matches!(step, AttachStep::Report(_));
        let is_listed = listed.iter().any(|entry| entry.name == volume.name);
        match (must_be_listed, is_listed) {
            (true, false) => listed
                .push(AttachedVolume { name: volume.name.clone(), device_path: String::new() }),
            (false, true) => listed.retain(|entry| entry.name != volume.name),
            _ => return Ok(false),
        }
        let patch = json!({"status": {"volumesAttached": listed}});
        self.context.patch_status(&node, patch).await.map(|_| true)
    }

    /// Records a warning Event for a pod whose volume cannot be attached, unless the same warning
    /// was recorded recently. Returns the time after which another warning may be due.
    fn record_attach_warning_for_pod(
        &self,
        volume: &CsiVolume,
        user: &VolumeUser,
    ) -> Option<Duration> {
        let now = meta::now();
        let Some(message) = obstacle::attach_warning(volume, user, now) else {
            return obstacle::time_until_next_warning(
                volume.managed_attachment_on(pods::node_name(&user.pod))?,
                now,
            );
        };
        let mut warned = self.warned.lock();
        warned.retain(|_, warned_at| warned_at.elapsed() < WARNING_REPEAT_INTERVAL);
        let key = (meta::uid(&user.pod.metadata).to_owned(), message.clone());
        let warned_at = warned.entry(key).or_insert_with(|| {
            self.record_pod_event(user, Warning, reasons::FAILED_ATTACH_VOLUME, message);
            Instant::now()
        });
        Some(WARNING_REPEAT_INTERVAL.saturating_sub(warned_at.elapsed()))
    }

    fn record_pod_event(
        &self,
        user: &VolumeUser,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        self.context.record_event(COMPONENT, &*user.pod, severity, reason, message);
    }
}
