//! Finds the PersistentVolumeClaim that keeps a pod from running, and describes the cause and the
//! fix.
//!
//! Provisioners report their failures only in Events about the claim, so this module also reads
//! those Events.

use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, PersistentVolume, PersistentVolumeClaim};
use skiff_api::messages::{BLOCKING_CLAIM, HOW_TO_RESTORE};
use skiff_api::volume::{LOCAL_PROVISIONER, PROVISIONED_BY, class_of_claim, is_built_in};
use skiff_api::volume_transfer::blocked;
use skiff_client::Change;

use super::{Volumes, claim_key, claims_of, is_accessible_from, is_bound, is_lost, volume_name};
use crate::filter::{Refusal, every_refusal};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

/// A running provisioner should report within this time that it has started on a claim. Otherwise,
/// the scheduler reports that the provisioner does not respond.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a provisioner may take to create a volume before the scheduler reports the delay.
pub(crate) const PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

/// A problem with a claim that keeps a pod from running, described for the user.
pub(crate) struct VolumeClaimProblem {
    pub(crate) cause: String,
    pub(crate) fix: String,
}

impl fmt::Display for VolumeClaimProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} To solve this, {}.", self.cause, self.fix)
    }
}

/// A summary of the Events about one unbound claim.
#[derive(Debug, Clone, Default)]
pub(super) struct ClaimEvents {
    /// Whether an Event has reported that the provisioner started to create the claim's volume.
    has_provisioning_started: bool,
    /// The resource version and the message of the newest warning Event about the claim.
    last_warning: Option<(u64, String)>,
}

impl Volumes {
    /// Records a change of an Event about a claim. While the claim is unbound, a warning is
    /// remembered even after its Event is deleted.
    pub(crate) fn record_event(&mut self, change: &Change<Event>) {
        let (Change::Put(event) | Change::Delete(event)) = change else { return };
        let involved_object = &event.involved_object;
        let namespace = event.metadata.namespace.clone().unwrap_or_default();
        let name = involved_object.name.clone().unwrap_or_default();
        let uid = involved_object.uid.clone().unwrap_or_default();
        let message = event.message.as_deref().unwrap_or_default();
        let reason = event.reason.as_deref();
        let is_event_deleted = matches!(change, Change::Delete(_));

        // `self.events` has a summary of the Events about each unbound claim. Remove this claim's
        // summary once the claim is bound. If the claim is not in the cache, remove the summary
        // when the Event is deleted.
        let claim = self.claims.get(&(namespace.clone(), name));
        let is_summary_obsolete = match claim {
            Some(claim) if claim.metadata.uid == involved_object.uid => is_bound(claim),
            _ => is_event_deleted,
        };
        if is_summary_obsolete {
            self.events.remove(&(namespace, uid));
            return;
        }

        let summary = self.events.entry((namespace, uid)).or_default();
        let resource_version = event.metadata.resource_version.as_deref();
        let revision: u64 = resource_version.and_then(|version| version.parse().ok()).unwrap_or(0);

        // The first `Provisioning` Event shows that earlier problems are solved, so an older warning
        // is dropped. Later `Provisioning` Events only announce a retry, so they drop no warning.
        if !summary.has_provisioning_started && reason == Some("Provisioning") {
            summary.has_provisioning_started = true;
            let warning = summary.last_warning.take();
            summary.last_warning =
                warning.filter(|(warning_revision, _)| *warning_revision > revision);
        }

        // Remember the newest warning Event about the claim, but ignore two kinds of warnings:
        // - An unknown parameter, because it does not stop Skiff's local provisioner.
        // - A missing StorageClass, because this Event remains after the class is created. The
        //   scheduler looks for the class in its own cache instead.
        let is_warning = event.type_.as_deref() == Some("Warning");
        let is_ignored = reason == Some("UnknownParameter") || message.starts_with("storageclass.");
        if !is_event_deleted && is_warning && !is_ignored {
            // Keep the warning with the higher revision, and at most 500 characters of its message.
            let warning = (revision, format!("{message:.500}"));
            summary.last_warning = summary.last_warning.take().max(Some(warning));
        }
    }

    /// Returns the first problem with the pod's claims that keeps the pod from running. `waited` is
    /// the time since the scheduler chose a node for the pod.
    pub(crate) fn find_claim_blocking_pod(
        &self,
        pod: &PodInfo,
        nodes: &[NodeInfo],
        waited: Duration,
    ) -> Option<VolumeClaimProblem> {
        claims_of(pod).find_map(|key| {
            let claim = self.claims.get(&key)?;
            let (cause, fix) = if is_lost(claim) {
                let fix = "create the claim's PersistentVolume again, or replace the claim";
                ("has lost its volume".to_owned(), fix.to_owned())
            } else if is_bound(claim) {
                self.diagnose_volume_on_unavailable_node(claim, pod, nodes)?
            } else {
                self.diagnose_unbound_claim(claim, waited)?
            };
            let (_, name) = &key;
            let cause = format!("{BLOCKING_CLAIM}{name} {}.", cause.trim_end_matches('.'));
            Some(VolumeClaimProblem { cause, fix })
        })
    }

    /// Returns the cause and the fix if an unbound claim has a problem, or `None` if there is
    /// nothing to report yet. The cause continues a sentence that begins with the claim's name.
    fn diagnose_unbound_claim(
        &self,
        claim: &PersistentVolumeClaim,
        waited: Duration,
    ) -> Option<(String, String)> {
        let (namespace, name) = claim_key(claim);
        let describe_command = format!("kubectl describe pvc {name} -n {namespace}");
        let events = self.events.get(&claim_events_key(claim)).cloned().unwrap_or_default();
        if let Some((_, warning)) = events.last_warning {
            let fix = format!(
                "fix the reported problem, or create the claim again with another spec or \
                 StorageClass ({describe_command})"
            );
            return Some((format!("gets no volume: {warning}"), fix));
        }
        if let Some(volume) = volume_name(claim) {
            let fix = "create the claim again with another volumeName or without one, or create \
                       that PersistentVolume";
            let cause = format!("refers to the missing PersistentVolume {volume}");
            let is_volume_missing = !self.volumes.contains_key(volume);
            return is_volume_missing.then_some((cause, fix.to_owned()));
        }
        let Some(class) = self.storage_class_of(claim) else {
            let cause = match class_of_claim(claim).unwrap_or_default() {
                "" => "has no StorageClass, and no free volume fits the claim".to_owned(),
                class => format!(
                    "refers to the missing StorageClass {class}, and no free volume fits the \
                     claim"
                ),
            };
            let fix = "create the claim again with an existing StorageClass (kubectl get \
                       storageclasses), or create a matching PersistentVolume";
            return Some((cause, fix.to_owned()));
        };
        let provisioner = class.provisioner.as_str();
        if provisioner == "kubernetes.io/no-provisioner" {
            return None;
        }

        // For a claim with the mode `WaitForFirstConsumer`, give the provisioner some time before
        // telling the user about a problem. For any other claim, return the problem at once.
        let is_provisioner_running = events.has_provisioning_started || is_built_in(provisioner);
        let timeout = if is_provisioner_running { PROVISION_TIMEOUT } else { START_TIMEOUT };
        if waited < timeout && self.waits_for_first_consumer(claim) {
            return None;
        }

        let cause = if is_provisioner_running { "still waits for" } else { "has no answer from" };
        let fix = format!(
            "wait for the provisioner, or check that it is installed and running \
             ({describe_command})"
        );
        Some((format!("{cause} the provisioner {provisioner}"), fix))
    }

    /// Returns the cause and the fix if the claim's local volume is on a node that is cordoned, is
    /// not ready, or has left the cluster. Returns `None` otherwise.
    fn diagnose_volume_on_unavailable_node(
        &self,
        claim: &PersistentVolumeClaim,
        pod: &PodInfo,
        nodes: &[NodeInfo],
    ) -> Option<(String, String)> {
        // Skip a volume that is being transferred, because the transfer is reported with a separate
        // message.
        let volume = self.local_volume_of(claim).filter(|volume| blocked(volume).is_none())?;
        let Some(volume_node) = nodes.iter().find(|node| is_accessible_from(volume, node)) else {
            let fix = format!(
                "let that node join again, because it holds the only copy of the claim. If the \
                 node is lost for good, {HOW_TO_RESTORE}"
            );
            return Some(("has its data on a node that has left the cluster".to_owned(), fix));
        };
        let name = volume_node.name();
        let refusals = every_refusal(pod, volume_node);

        // Suggest a node that could store the volume and run the pod.
        let target_node = nodes.iter().find(|node| {
            let has_directory = !self.nodes_without_directory.contains(node.name());
            has_directory && every_refusal(pod, node).is_empty()
        });
        let command = move_command(claim, target_node.map_or("NODE", NodeInfo::name));

        let is_down = volume_node.properties.taints.iter().any(|taint| {
            let condition = taint.key.strip_prefix("node.kubernetes.io/");
            matches!(condition, Some("not-ready" | "unreachable"))
        });
        let (state, fix) = match refusals.first()? {
            _ if is_down => {
                let fix = format!(
                    "start {name}, because it holds the only copy of the claim; then the volume \
                     can be moved ({command}). If {name} is lost for good, {HOW_TO_RESTORE}"
                );
                ("not ready", fix)
            }
            Refusal::Cordoned => {
                ("cordoned", format!("move the volume ({command}), or run kubectl uncordon {name}"))
            }
            _ => return None,
        };
        Some((format!("has its data on node {name}, which is {state}"), fix))
    }

    /// Returns the `skiffctl` commands that move the pod's local volumes to `node`. Volumes that
    /// are already accessible from the node need no command.
    pub(crate) fn volume_move_commands(&self, pod: &PodInfo, node: &NodeInfo) -> Vec<String> {
        let claims = claims_of(pod).filter_map(|key| self.claims.get(&key));
        let claims_to_move = claims.filter(|claim| {
            self.local_volume_of(claim).is_some_and(|volume| !is_accessible_from(volume, node))
        });
        claims_to_move.map(|claim| move_command(claim, node.name())).collect()
    }

    /// Returns the claim's volume if Skiff's local provisioner created that volume.
    fn local_volume_of(&self, claim: &PersistentVolumeClaim) -> Option<&PersistentVolume> {
        let volume: &PersistentVolume = self.volumes.get(volume_name(claim)?)?;
        let provisioner = volume.metadata.annotations.as_ref()?.get(PROVISIONED_BY)?;
        (provisioner == LOCAL_PROVISIONER).then_some(volume)
    }
}

/// Returns the key for recording the Events about a claim: the claim's namespace and UID.
pub(super) fn claim_events_key(claim: &PersistentVolumeClaim) -> (String, String) {
    let (namespace, _) = claim_key(claim);
    (namespace, claim.metadata.uid.clone().unwrap_or_default())
}

/// Returns the `skiffctl` command that moves the claim's volume to `node`.
fn move_command(claim: &PersistentVolumeClaim, node: &str) -> String {
    let (namespace, name) = claim_key(claim);
    format!("skiffctl volume move {name} --to {node} -n {namespace}")
}
