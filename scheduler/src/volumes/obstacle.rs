//! Finds the claim that keeps a pod from running, with the cause and the fix.
//!
//! Provisioners report failures only in Events about the claim, so those are read too.

use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, PersistentVolume, PersistentVolumeClaim};
use skiff_api::messages::BLOCKING_CLAIM;
use skiff_api::volume::{LOCAL_PROVISIONER, PROVISIONED_BY, class_of_claim, is_built_in};
use skiff_api::volume_transfer::blocked;
use skiff_client::Change;

use super::{Volumes, claims_of, is_bound, is_lost, key_of, reaches, volume_name};
use crate::filter::{Refusal, every_refusal};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

/// Time in which a running provisioner announces its work.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that this work may take before it is reported.
pub(crate) const PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Obstacle {
    pub(crate) cause: String,
    pub(crate) fix: String,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} To solve this, {}.", self.cause, self.fix)
    }
}

/// The Events about an unbound claim.
#[derive(Debug, Clone, Default)]
pub(super) struct ClaimEvents {
    /// Whether its provisioner has begun.
    has_begun: bool,
    /// The revision and the message of the last warning.
    warning: Option<(u64, String)>,
}

impl Volumes {
    /// Notes an Event about a claim. A warning outlasts its Event while the claim is unbound.
    pub(crate) fn record_event(&mut self, change: &Change<Event>) {
        let (Change::Put(event) | Change::Delete(event)) = change else { return };
        let about = &event.involved_object;
        let [namespace, name, uid, message] =
            [&event.metadata.namespace, &about.name, &about.uid, &event.message]
                .map(|text| text.clone().unwrap_or_default());
        let claim =
            self.claims.get(&(namespace.clone(), name)).filter(|one| one.metadata.uid == about.uid);
        if claim.map_or(matches!(change, Change::Delete(_)), |claim| is_bound(claim)) {
            self.events.remove(&(namespace, uid));
            return;
        }
        let events = self.events.entry((namespace, uid)).or_default();
        let revision = event.metadata.resource_version.as_deref().and_then(|it| it.parse().ok());
        let revision: u64 = revision.unwrap_or(0);
        // The beginning ends earlier troubles. Later such Events only announce another attempt.
        if !events.has_begun && event.reason.as_deref() == Some("Provisioning") {
            events.has_begun = true;
            events.warning = events.warning.take().filter(|(at, _)| *at > revision);
        }
        // A missing class is seen directly, and its Event stays when the class has come.
        // An unknown parameter does not stop the local provisioner.
        if matches!(change, Change::Put(_))
            && event.type_.as_deref() == Some("Warning")
            && event.reason.as_deref() != Some("UnknownParameter")
            && !message.starts_with("storageclass.")
        {
            let warning = (revision, format!("{message:.500}"));
            events.warning = events.warning.take().max(Some(warning));
        }
    }

    /// The first obstacle among the pod's claims. `waited` is the time since its node was chosen.
    pub(crate) fn obstacle(
        &self,
        pod: &PodInfo,
        nodes: &[NodeInfo],
        waited: Duration,
    ) -> Option<Obstacle> {
        claims_of(pod).find_map(|key| {
            let claim = self.claims.get(&key)?;
            let (cause, fix) = if is_lost(claim) {
                let fix = "create its PersistentVolume again, or replace the claim";
                ("has lost its volume".to_owned(), fix.to_owned())
            } else if is_bound(claim) {
                self.stranded(claim, pod, nodes)?
            } else {
                self.unbound(claim, waited)?
            };
            Some(Obstacle {
                cause: format!("{BLOCKING_CLAIM}{} {}.", key.1, cause.trim_end_matches('.')),
                fix,
            })
        })
    }

    fn unbound(&self, claim: &PersistentVolumeClaim, waited: Duration) -> Option<(String, String)> {
        let (namespace, name) = key_of(claim);
        let describe = format!("kubectl describe pvc {name} -n {namespace}");
        let events = self.events.get(&events_key(claim)).cloned().unwrap_or_default();
        if let Some((_, warning)) = events.warning {
            let fix = format!(
                "remove that cause, or create the claim again with another spec or class ({describe})"
            );
            return Some((format!("gets no volume: {warning}"), fix));
        }
        if let Some(volume) = volume_name(claim) {
            let fix = "create that volume, or the claim again without volumeName";
            let missing = (format!("names the missing PersistentVolume {volume}"), fix.to_owned());
            return (!self.volumes.contains_key(volume)).then_some(missing);
        }
        let Some(class) = self.class(claim) else {
            let cause = match class_of_claim(claim).unwrap_or_default() {
                "" => "has no StorageClass, and no free volume fits".to_owned(),
                class => format!("names the missing StorageClass {class}, and no free volume fits"),
            };
            let fix = "create a matching PersistentVolume, or the claim again with an existing class (kubectl get storageclasses)";
            return Some((cause, fix.to_owned()));
        };
        let provisioner = class.provisioner.as_str();
        let cause = if provisioner == "kubernetes.io/no-provisioner" {
            return None;
        } else if events.has_begun || is_built_in(provisioner) {
            (waited >= PROVISION_TIMEOUT || !self.waits(claim)).then_some("still waits for")?
        } else {
            (waited >= START_TIMEOUT || !self.waits(claim)).then_some("has no answer from")?
        };
        let fix = format!("wait for it, or check that it is installed and runs ({describe})");
        Some((format!("{cause} the provisioner {provisioner}"), fix))
    }

    /// A local volume on a node that is cordoned, not ready or gone.
    fn stranded(
        &self,
        claim: &PersistentVolumeClaim,
        pod: &PodInfo,
        nodes: &[NodeInfo],
    ) -> Option<(String, String)> {
        // A transfer has its own message.
        let volume = self.local_volume(claim).filter(|volume| blocked(volume).is_none())?;
        let (namespace, name) = key_of(claim);
        let restore = format!("`skiff restore BACKUP --volume {namespace}/{name} --node NODE`");
        let Some(home) = nodes.iter().find(|node| reaches(volume, node)) else {
            let fix = format!("let that node join again, or run {restore}");
            return Some(("has its data on a node that has left the cluster".to_owned(), fix));
        };
        let name = home.name();
        let refusals = every_refusal(pod, home);
        let target = nodes.iter().find(|node| {
            !self.without_directory.contains(node.name()) && every_refusal(pod, node).is_empty()
        });
        let command = move_command(claim, target.map_or("NODE", NodeInfo::name));
        let is_down = home.properties.taints.iter().any(|taint| {
            matches!(
                taint.key.strip_prefix("node.kubernetes.io/"),
                Some("not-ready" | "unreachable")
            )
        });
        let (state, fix) = match refusals.first()? {
            _ if is_down => {
                let start = format!("start {name}; then the volume can be moved ({command})");
                ("not ready", format!("{start}. If {name} is lost, run {restore}"))
            }
            Refusal::Cordoned => {
                ("cordoned", format!("move the volume ({command}), or run kubectl uncordon {name}"))
            }
            _ => return None,
        };
        Some((format!("has its data on node {name}, which is {state}"), fix))
    }

    /// The commands that bring the pod's local volumes to the node.
    pub(crate) fn moves(&self, pod: &PodInfo, node: &NodeInfo) -> Vec<String> {
        let claims = claims_of(pod).filter_map(|key| self.claims.get(&key));
        let away =
            claims.filter(|claim| self.local_volume(claim).is_some_and(|it| !reaches(it, node)));
        away.map(|claim| move_command(claim, node.name())).collect()
    }

    fn local_volume(&self, claim: &PersistentVolumeClaim) -> Option<&PersistentVolume> {
        let volume: &PersistentVolume = self.volumes.get(volume_name(claim)?)?;
        (volume.metadata.annotations.as_ref()?.get(PROVISIONED_BY)? == LOCAL_PROVISIONER)
            .then_some(volume)
    }
}

/// A claim's namespace and uid.
pub(super) fn events_key(claim: &PersistentVolumeClaim) -> (String, String) {
    (key_of(claim).0, claim.metadata.uid.clone().unwrap_or_default())
}

fn move_command(claim: &PersistentVolumeClaim, node: &str) -> String {
    let (namespace, name) = key_of(claim);
    format!("skiffctl volume move {name} --to {node} -n {namespace}")
}
