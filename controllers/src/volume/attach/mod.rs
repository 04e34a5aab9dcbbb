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

pub(super) use self::plan::used_volumes;
use self::plan::{Step, User, Volume, plan};
use crate::framework::context::Context;
use crate::framework::countdown::Countdowns;
use crate::framework::error::{Doing, Error, chain, is_already_exists, unless_absent};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::indexes::ATTACHED_VOLUME;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::framework::{meta, pods};

/// The controller's name in events.
const COMPONENT: &str = "attachdetach-controller";
/// Time for which a lost node keeps a volume that no pod there needs, as upstream. It starts
/// again when the leading master restarts or changes.
const FORCE_AFTER: Duration = Duration::from_secs(6 * 60);
/// Time after which a warning is repeated, since Events expire.
const REMINDER: Duration = Duration::from_secs(5 * 60);

pub(crate) struct Attacher {
    context: Context,
    /// By volume and lost node.
    countdowns: Mutex<HashMap<String, HashMap<String, Countdowns<()>>>>,
    /// The times of recent warnings, by the pod's uid and message.
    warned: Mutex<HashMap<(String, String), Instant>>,
    /// Attachments whose creation has an unknown outcome, by volume.
    undecided: Mutex<HashMap<String, VolumeAttachment>>,
    /// Held during a change of a Node: the volumes of one pod would conflict.
    node_turn: tokio::sync::Mutex<()>,
}

impl Controller for Attacher {
    type Key = String;
    const NAME: &'static str = "attach-detach";

    async fn pass(&self, name: &String) -> Result<Next, Error> {
        self.repeat_undecided(name).await?;
        // After a restore, the objects do not show yet where the volume is in use.
        if self.context.caches.volumes.indexed(name).iter().any(|one| Holders::of(one).is_some()) {
            return Ok(Next::OnChange);
        }
        let mut volume = observe::volume(&self.context.caches, name, None);
        let (overdue, next_count) = self.count_down(&volume);
        if !plan(&volume, &overdue).is_empty() {
            let listed = self.attachments().list(&ListParams::default()).await;
            let listed = listed.doing(|| "list volume attachments".into())?;
            volume = observe::volume(&self.context.caches, name, Some(listed));
        }
        // A failure on one node must not hold up the others.
        let mut outcome = Ok(());
        for step in plan(&volume, &overdue) {
            outcome = self.apply(&volume, step).await.and(outcome);
        }
        let next_warning = volume.users.iter().filter_map(|user| self.warn(&volume, user)).min();
        outcome.map(|()| next_count.or(next_warning).into())
    }
}

impl Attacher {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        observe::set_triggers(&queue, &context.caches);
        let (countdowns, warned, undecided, node_turn) = Default::default();
        (
            Arc::new(Self { context: context.clone(), countdowns, warned, undecided, node_turn }),
            queue,
        )
    }

    fn attachments(&self) -> Api<VolumeAttachment> {
        self.context.api()
    }

    /// Returns the lost nodes whose time is over, and the time until the others' next step.
    fn count_down(&self, volume: &Volume) -> (Vec<String>, Option<Duration>) {
        let mut all = self.countdowns.lock();
        let mut before = all.remove(&volume.name).unwrap_or_default();
        let mut overdue = Vec::new();
        let mut next = None;
        for node in volume.lost_nodes() {
            let countdown = before.remove(node).unwrap_or_else(Countdowns::new);
            match countdown.step(&(), "", &[(node, FORCE_AFTER)]) {
                None => overdue.push(node.to_owned()),
                wait => next = wait,
            }
            all.entry(volume.name.clone()).or_default().insert(node.to_owned(), countdown);
        }
        (overdue, next)
    }

    async fn apply(&self, volume: &Volume, step: Step<'_>) -> Result<(), Error> {
        match step {
            Step::Attach(node) => self.attach(volume, node).await?,
            Step::Report(node) => {
                if !self.update_node(volume, node, step).await? {
                    return Ok(());
                }
                for user in volume.users_on(node) {
                    let message = format!(
                        "AttachVolume.Attach succeeded {} ",
                        messages::for_volume(&user.source)
                    );
                    self.record(user, Normal, reasons::SUCCESSFUL_ATTACH_VOLUME, message);
                }
            }
            Step::Withdraw(node) => _ = self.update_node(volume, node, step).await?,
            Step::Detach(node, _) => {
                let Some(attachment) = volume.attachment(node) else { return Ok(()) };
                self.update_node(volume, node, step).await?;
                let deleted = self.context.delete(attachment, meta::identity).await;
                deleted.doing(|| format!("detach {} from node {node}", volume.name))?;
            }
        }
        info!(volume = %volume.name, ?step, "applied");
        Ok(())
    }

    async fn attach(&self, volume: &Volume, node: &str) -> Result<(), Error> {
        let users = volume.users_on(node);
        let mut attachment = VolumeAttachment::default();
        attachment.metadata.name = Some(volume.attachment_name(node));
        let annotations = attachment.metadata.annotations.get_or_insert_default();
        annotations.insert(ATTACHED_VOLUME.to_owned(), volume.name.clone());
        attachment.spec.attacher = volume.driver().to_owned();
        attachment.spec.node_name = node.to_owned();
        attachment.spec.source.persistent_volume_name = users.first().map(|one| one.source.clone());
        let created = self.attachments().create(&PostParams::default(), &attachment).await;
        if let Err(error) = &created {
            if !matches!(error, kube::Error::Api(status) if status.code < 500) {
                self.undecided.lock().insert(volume.name.clone(), attachment);
            }
            for user in users {
                self.record(
                    user,
                    Warning,
                    reasons::FAILED_ATTACH_VOLUME,
                    obstacle::failure(user, &chain(error)),
                );
            }
        }
        created.map(drop).doing(|| format!("attach {} to node {node}", volume.name))
    }

    /// Repeats a creation that timed out, even if its pod is gone. The store keeps the order of
    /// writes, so afterwards the first attempt cannot appear beside another node's attachment.
    async fn repeat_undecided(&self, volume: &str) -> Result<(), Error> {
        let Some(attachment) = self.undecided.lock().get(volume).cloned() else { return Ok(()) };
        let created = self.attachments().create(&PostParams::default(), &attachment).await;
        if !created.as_ref().is_err_and(is_already_exists) {
            created.doing(|| format!("attach {volume} to node {}", attachment.spec.node_name))?;
        }
        self.undecided.lock().remove(volume);
        Ok(())
    }

    /// Applies a step to the server's Node. Returns whether that changed it.
    async fn update_node(
        &self,
        volume: &Volume,
        name: &str,
        step: Step<'_>,
    ) -> Result<bool, Error> {
        let _turn = self.node_turn.lock().await;
        let api = self.context.api::<Node>();
        let node = unless_absent(name, api.get(name).await).doing(|| format!("get node {name}"))?;
        if let Step::Detach(_, evidence) = step
            && !evidence.holds(&volume.name, node.as_ref())
        {
            return Err(Error::Unfinished(format!("the cache lags behind node {name}")));
        }
        let Some(node) = node else { return Ok(false) };
        let listed = node.status.as_ref().and_then(|status| status.volumes_attached.clone());
        let mut listed = listed.unwrap_or_default();
        match (matches!(step, Step::Report(_)), listed.iter().any(|one| one.name == volume.name)) {
            (true, false) => listed
                .push(AttachedVolume { name: volume.name.clone(), device_path: String::new() }),
            (false, true) => listed.retain(|one| one.name != volume.name),
            _ => return Ok(false),
        }
        let patch = json!({"status": {"volumesAttached": listed}});
        self.context.patch(&node, patch, true).await.map(|_| true)
    }

    /// Tells a waiting pod its obstacle. Returns the time after which there may be more to tell.
    fn warn(&self, volume: &Volume, user: &User) -> Option<Duration> {
        let now = meta::now();
        let Some(message) = obstacle::warning(volume, user, now) else {
            return obstacle::next_warning(volume.attachment(pods::node_name(&user.pod))?, now);
        };
        let mut warned = self.warned.lock();
        warned.retain(|_, at| at.elapsed() < REMINDER);
        let key = (meta::uid(&user.pod.metadata).to_owned(), message.clone());
        let at = warned.entry(key).or_insert_with(|| {
            self.record(user, Warning, reasons::FAILED_ATTACH_VOLUME, message);
            Instant::now()
        });
        Some(REMINDER.saturating_sub(at.elapsed()))
    }

    fn record(&self, user: &User, severity: Severity, reason: &'static str, message: String) {
        self.context.record(COMPONENT, &*user.pod, severity, reason, message);
    }
}
