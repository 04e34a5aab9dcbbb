//! Attach/detach controller: gives each CSI volume a VolumeAttachment on the nodes of its pods.
//!
//! Reads pods, claims, volumes, CSIDrivers and Nodes. Writes VolumeAttachments, on which the
//! driver's attacher acts, and `Node.status.volumesAttached`. A pass is about one volume of a
//! driver.
//!
//! Three rules keep an exclusive volume on one node:
//!
//! - Writes are planned from the server's attachments, never from cached ones. An attachment
//!   counts until it is gone, which the attacher's finalizer delays until it is detached. The
//!   store refuses the writes of a former leader, and a creation that may still be stored is
//!   repeated before anything else.
//! - A node mounts only what `volumesAttached` lists, and that needs a list of attachments with
//!   no other one.
//! - A node adds to `volumesInUse` before it reads `volumesAttached`. An entry is withdrawn only
//!   from an unchanged Node that does not use the volume, so one of both sees the other.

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
use crate::framework::countdown::Countdowns;
use crate::framework::error::{Doing, Error, chain, ignore_missing_object, is_already_exists};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::indexes::ATTACHED_VOLUME_ANNOTATION;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::framework::{meta, pods};

/// The controller's name in events.
const COMPONENT: &str = "attachdetach-controller";
/// Time for which a lost node keeps a volume that no pod there needs, as upstream. It starts
/// again when the leading master restarts or changes.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// Time after which a warning is repeated, since Events expire.
const WARNING_REPEAT_INTERVAL: Duration = Duration::from_secs(5 * 60);

pub(crate) struct AttachDetachController {
    context: Context,
    /// By volume and lost node.
    countdowns: Mutex<HashMap<String, HashMap<String, Countdowns<()>>>>,
    /// The times of recent warnings, by the pod's uid and message.
    warned: Mutex<HashMap<(String, String), Instant>>,
    /// Attachments whose creation has an unknown outcome, by volume.
    unconfirmed_attachments: Mutex<HashMap<String, VolumeAttachment>>,
    /// Held during a change of a Node: the volumes of one pod would conflict.
    node_update_lock: tokio::sync::Mutex<()>,
}

impl Controller for AttachDetachController {
    type Key = String;
    const NAME: &'static str = "attach-detach";

    async fn pass(&self, name: &String) -> Result<Next, Error> {
        self.repeat_unconfirmed_create(name).await?;
        // After a restore, the objects do not show yet where the volume is in use.
        if self
            .context
            .caches
            .volumes
            .by_index_term(name)
            .iter()
            .any(|volume| Holders::of(volume).is_some())
        {
            return Ok(Next::OnChange);
        }
        let mut volume = observe::observe_volume(&self.context.caches, name, None);
        let (overdue, next_countdown_step) = self.advance_detach_countdowns(&volume);
        if !plan_attach_steps(&volume, &overdue).is_empty() {
            let listed = self.attachment_api().list(&ListParams::default()).await;
            let listed = listed.doing(|| "list volume attachments".into())?;
            volume = observe::observe_volume(&self.context.caches, name, Some(listed));
        }
        // A failure on one node must not hold up the others.
        let mut outcome = Ok(());
        for step in plan_attach_steps(&volume, &overdue) {
            outcome = self.apply_step(&volume, step).await.and(outcome);
        }
        let next_warning =
            volume.users.iter().filter_map(|user| self.warn_waiting_pod(&volume, user)).min();
        outcome.map(|()| next_countdown_step.or(next_warning).into())
    }
}

impl AttachDetachController {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        observe::set_triggers(&queue, &context.caches);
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

    /// Returns the lost nodes whose time is over, and the time until the others' next step.
    fn advance_detach_countdowns(&self, volume: &CsiVolume) -> (Vec<String>, Option<Duration>) {
        let mut countdowns = self.countdowns.lock();
        let mut before = countdowns.remove(&volume.name).unwrap_or_default();
        let mut overdue = Vec::new();
        let mut next = None;
        for node in volume.lost_nodes() {
            let countdown = before.remove(node).unwrap_or_else(Countdowns::new);
            match countdown.advance(&(), "", &[(node, FORCE_DETACH_TIMEOUT)]) {
                None => overdue.push(node.to_owned()),
                wait => next = wait,
            }
            countdowns.entry(volume.name.clone()).or_default().insert(node.to_owned(), countdown);
        }
        (overdue, next)
    }

    async fn apply_step(&self, volume: &CsiVolume, step: AttachStep<'_>) -> Result<(), Error> {
        match step {
            AttachStep::Attach(node) => self.create_attachment(volume, node).await?,
            AttachStep::Report(node) => {
                if !self.update_volumes_attached(volume, node, step).await? {
                    return Ok(());
                }
                for user in volume.users_on(node) {
                    let message = format!(
                        "AttachVolume.Attach succeeded {} ",
                        messages::for_volume(&user.source)
                    );
                    self.record_pod_event(user, Normal, reasons::SUCCESSFUL_ATTACH_VOLUME, message);
                }
            }
            AttachStep::Withdraw(node) => {
                _ = self.update_volumes_attached(volume, node, step).await?
            }
            AttachStep::Detach(node, _) => {
                let Some(attachment) = volume.managed_attachment_on(node) else { return Ok(()) };
                self.update_volumes_attached(volume, node, step).await?;
                let deleted = self.context.delete(attachment, meta::same_uid_preconditions).await;
                deleted.doing(|| format!("detach {} from node {node}", volume.name))?;
            }
        }
        info!(volume = %volume.name, ?step, "applied");
        Ok(())
    }

    async fn create_attachment(&self, volume: &CsiVolume, node: &str) -> Result<(), Error> {
        let users = volume.users_on(node);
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
        created.map(drop).doing(|| format!("attach {} to node {node}", volume.name))
    }

    /// Repeats a creation that timed out, even if its pod is gone. The store keeps the order of
    /// writes, so afterwards the first attempt cannot appear beside another node's attachment.
    async fn repeat_unconfirmed_create(&self, volume: &str) -> Result<(), Error> {
        let Some(attachment) = self.unconfirmed_attachments.lock().get(volume).cloned() else {
            return Ok(());
        };
        let created = self.attachment_api().create(&PostParams::default(), &attachment).await;
        if !created.as_ref().is_err_and(is_already_exists) {
            created.doing(|| format!("attach {volume} to node {}", attachment.spec.node_name))?;
        }
        self.unconfirmed_attachments.lock().remove(volume);
        Ok(())
    }

    /// Applies a step to the server's Node. Returns whether that changed it.
    async fn update_volumes_attached(
        &self,
        volume: &CsiVolume,
        name: &str,
        step: AttachStep<'_>,
    ) -> Result<bool, Error> {
        let _guard = self.node_update_lock.lock().await;
        let api = self.context.api::<Node>();
        let node = ignore_missing_object(name, api.get(name).await)
            .doing(|| format!("get node {name}"))?;
        if let AttachStep::Detach(_, evidence) = step
            && !evidence.is_true_for(&volume.name, node.as_ref())
        {
            return Err(Error::Unfinished(format!("the cache lags behind node {name}")));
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
        self.context.patch(&node, patch, true).await.map(|_| true)
    }

    /// Tells a waiting pod its obstacle. Returns the time after which there may be more to tell.
    fn warn_waiting_pod(&self, volume: &CsiVolume, user: &VolumeUser) -> Option<Duration> {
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
