//! Volume topology: finds nodes on which the claims of a pod can be used.
//!
//! A bound claim can be used where its volume is accessible. A claim that waits
//! for its first pod (`WaitForFirstConsumer`) can be used where a free volume
//! exists or its class can provision one. The scheduler writes its choice as
//! the volume's `claimRef`, or as the claim's annotation with the selected
//! node, and binds the pod once its claims are bound. Until a watch confirms
//! the choice, it is assumed here, so that no other claim gets the same volume
//! and no other pod moves the claim to another node.
//!
//! The rules and messages are those of upstream's plug-ins `VolumeBinding` and
//! `VolumeRestrictions`.

pub(crate) mod csi;
pub(crate) mod obstacle;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use skiff_api::messages;
use skiff_api::volume::{
    BIND_COMPLETED, LOCAL_PROVISIONER, LOCAL_VOLUMES_DIR, Place, SELECTED_NODE, SHARED_PROVISIONER,
    WAIT_FOR_CONSUMER, best_match, claim_name, class_of_claim, is_bound_to, is_built_in,
};

use self::csi::Csi;
use self::obstacle::{ClaimEvents, events_key};
use crate::filter::{NO_CAPACITY, Refusal, TOO_MANY_VOLUMES};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

/// A claim's namespace and name.
pub type ClaimKey = (String, String);

/// Claims, volumes and classes of the cluster, and assumed choices.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    claims: HashMap<ClaimKey, Arc<PersistentVolumeClaim>>,
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
    classes: HashMap<String, Arc<StorageClass>>,
    assumed: HashMap<ClaimKey, Assumed>,
    /// Nodes that Skiff's provisioner rejects, since they name no directory for volumes.
    without_directory: BTreeSet<String>,
    pub(crate) csi: Csi,
    events: HashMap<(String, String), ClaimEvents>,
}

/// Node and volume chosen for a claim, not yet confirmed by a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Assumed {
    node: String,
    volume: Option<String>,
}

/// Choice of a volume or node for a claim, to be written to the API.
#[derive(Debug, Clone)]
pub enum Choice {
    /// Reserves this free volume for the claim.
    Take(Arc<PersistentVolumeClaim>, Arc<PersistentVolume>),
    /// Lets the provisioner create a volume on the node.
    Provision(Arc<PersistentVolumeClaim>, String),
}

impl Choice {
    /// The claim of the choice.
    pub fn claim(&self) -> ClaimKey {
        let (Self::Take(claim, _) | Self::Provision(claim, _)) = self;
        key_of(claim)
    }
}

/// The reason why no node can meet a claim of a pod.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("could not find {kind} \"{key}\"")]
    NoResourceClaim { kind: &'static str, key: String },
    #[error("{}", messages::not_found("persistentvolumeclaim", .0))]
    NotFound(String),
    #[error("waiting for ephemeral volume controller to create the persistentvolumeclaim \"{0}\"")]
    NotCreatedYet(String),
    #[error("persistentvolumeclaim \"{0}\" is being deleted")]
    Deleting(String),
    #[error("PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)")]
    NotOwned { namespace: String, name: String, pod: String },
    #[error("persistentvolumeclaim \"{name}\" bound to non-existent persistentvolume \"{volume}\"")]
    Lost { name: String, volume: String },
    #[error("{0}")]
    InTransfer(String),
    #[error("pod has unbound immediate PersistentVolumeClaims")]
    Unbound,
}

/// Requirements of a pod's claims.
#[derive(Debug, Default)]
pub struct Wants<'a> {
    bound: Vec<&'a PersistentVolume>,
    delayed: Vec<&'a Arc<PersistentVolumeClaim>>,
    /// Other pods that use a claim with the access mode `ReadWriteOncePod`.
    users: Vec<&'a Arc<PodInfo>>,
}

impl Wants<'_> {
    /// Whether the pod has no claims.
    pub fn is_empty(&self) -> bool {
        self.bound.is_empty() && self.delayed.is_empty()
    }

    /// Whether the pod must wait for claims after its node is chosen.
    pub fn must_wait(&self) -> bool {
        !self.delayed.is_empty()
    }
}

fn key_of(claim: &PersistentVolumeClaim) -> ClaimKey {
    let meta = &claim.metadata;
    (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
}

fn annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
}

pub(crate) fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some() && annotation(claim, BIND_COMPLETED).is_some()
}

fn is_lost(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost")
}

/// The claims of a pod.
pub fn claims_of(pod: &PodInfo) -> impl Iterator<Item = ClaimKey> {
    let volumes = pod.spec.volumes.iter().flatten();
    let names = volumes.filter_map(|volume| claim_name(&pod.name, volume));
    names.map(|name| (pod.namespace.clone(), name))
}

impl Volumes {
    /// Adds or replaces a claim. Its assumed choice ends when the claim is
    /// bound, or when the provisioner rejects the node.
    pub fn upsert_claim(&mut self, claim: PersistentVolumeClaim) {
        let key = key_of(&claim);
        let selected = self.claims.get(&key).and_then(|old| annotation(old, SELECTED_NODE));
        let given_back = selected.is_some() && selected != annotation(&claim, SELECTED_NODE);
        if is_bound(&claim) || given_back {
            self.assumed.remove(&key);
        }
        if is_bound(&claim) {
            self.events.remove(&events_key(&claim));
        }
        self.claims.insert(key, Arc::new(claim));
    }

    /// Removes a claim.
    pub fn remove_claim(&mut self, claim: &PersistentVolumeClaim) {
        let key = key_of(claim);
        self.assumed.remove(&key);
        self.events.remove(&events_key(claim));
        self.claims.remove(&key);
    }

    /// Adds or replaces a volume. Its assumed choice ends when its reservation does.
    pub fn upsert_volume(&mut self, volume: PersistentVolume) {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let reserved = self.volumes.get(&name).and_then(|old| claim_uid(old));
        if reserved.is_some() && reserved != claim_uid(&volume) {
            self.remove_volume(&volume);
        }
        self.volumes.insert(name, Arc::new(volume));
    }

    /// Removes a volume.
    pub fn remove_volume(&mut self, volume: &PersistentVolume) {
        self.assumed.retain(|_, assumed| assumed.volume != volume.metadata.name);
        self.volumes.remove(volume.metadata.name.as_deref().unwrap_or_default());
    }

    /// Adds or replaces a class.
    pub fn upsert_class(&mut self, class: StorageClass) {
        let name = class.metadata.name.clone().unwrap_or_default();
        self.classes.insert(name, Arc::new(class));
    }

    /// Removes a class.
    pub fn remove_class(&mut self, class: &StorageClass) {
        self.classes.remove(class.metadata.name.as_deref().unwrap_or_default());
    }

    /// Notes whether the node can keep local volumes. Returns whether that has changed.
    pub(crate) fn upsert_node(&mut self, node: &Node) -> bool {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let annotations = node.metadata.annotations.as_ref();
        if annotations.is_some_and(|all| all.contains_key(LOCAL_VOLUMES_DIR)) {
            self.without_directory.remove(name)
        } else {
            self.without_directory.insert(name.to_owned())
        }
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        self.without_directory.remove(name);
    }

    /// Removes all claims before a new list, and the assumed choices: their end may be missed.
    pub fn clear_claims(&mut self) {
        self.claims.clear();
        self.assumed.clear();
    }

    /// Removes all volumes and the assumed choices.
    pub fn clear_volumes(&mut self) {
        self.volumes.clear();
        self.assumed.clear();
    }

    /// Removes all classes.
    pub fn clear_classes(&mut self) {
        self.classes.clear();
    }

    /// Assumes the choices until a watch confirms them.
    pub fn assume(&mut self, node: &str, choices: &[Choice]) {
        for choice in choices {
            let volume = match choice {
                Choice::Take(_, volume) => volume.metadata.name.clone(),
                Choice::Provision(..) => None,
            };
            self.assumed.insert(choice.claim(), Assumed { node: node.to_owned(), volume });
        }
    }

    /// Drops assumed choices that could not be written.
    pub fn forget_assumed(&mut self, claims: impl IntoIterator<Item = ClaimKey>) {
        for claim in claims {
            self.assumed.remove(&claim);
        }
    }

    /// Whether there is an assumed choice for one of the pod's claims.
    pub fn has_assumed(&self, pod: &PodInfo) -> bool {
        claims_of(pod).any(|claim| self.assumed.contains_key(&claim))
    }

    /// Whether one of the pod's claims is still getting its volume. The watches may show a bound
    /// claim before its new volume.
    pub(crate) fn is_binding(&self, pod: &PodInfo) -> bool {
        let mut claims = claims_of(pod).filter_map(|key| self.claims.get(&key));
        let is_unknown = |name: &str| !self.volumes.contains_key(name);
        self.has_assumed(pod)
            || claims.any(|claim| {
                is_bound(claim) && !is_lost(claim) && volume_name(claim).is_some_and(is_unknown)
            })
    }

    /// Returns the requirements of the pod's claims, or the reason why no node
    /// can meet them. `pods` are all that have a node, and the nominees that go first.
    pub(crate) fn wants_among<'a>(
        &'a self,
        pod: &PodInfo,
        pods: impl Iterator<Item = &'a Arc<PodInfo>> + Clone,
    ) -> Result<Wants<'a>, ClaimError> {
        let mut wants = Wants::default();
        for source in pod.spec.volumes.iter().flatten() {
            let Some(name) = claim_name(&pod.name, source) else { continue };
            let key = (pod.namespace.clone(), name.clone());
            let claim = self.usable_claim(pod, &key, source.ephemeral.is_some())?;
            if wants.delayed.iter().any(|known| Arc::ptr_eq(known, claim)) {
                continue;
            }
            if is_bound(claim) {
                let volume = volume_name(claim).unwrap_or_default();
                let Some(found) = self.volumes.get(volume).filter(|_| !is_lost(claim)) else {
                    return Err(ClaimError::Lost { name, volume: volume.to_owned() });
                };
                if let Some(why) = skiff_api::volume_transfer::blocked(found) {
                    return Err(ClaimError::InTransfer(why));
                }
                wants.bound.push(found);
            } else if volume_name(claim).is_none() && self.waits(claim) {
                wants.delayed.push(claim);
            } else {
                return Err(ClaimError::Unbound);
            }
            let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
            if modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteOncePod") {
                let uses = |other: &&Arc<PodInfo>| {
                    other.uid != pod.uid && claims_of(other).any(|used| used == key)
                };
                wants.users.extend(pods.clone().filter(uses));
            }
        }
        Ok(wants)
    }

    fn usable_claim(
        &self,
        pod: &PodInfo,
        key: &ClaimKey,
        is_ephemeral: bool,
    ) -> Result<&Arc<PersistentVolumeClaim>, ClaimError> {
        let (_, name) = key;
        let claim = self.claims.get(key).ok_or_else(|| match is_ephemeral {
            true => ClaimError::NotCreatedYet(name.clone()),
            false => ClaimError::NotFound(name.clone()),
        })?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(ClaimError::Deleting(name.clone()));
        }
        // The claim of an earlier pod with this name is about to go. If the pod were bound
        // now, nobody would choose a node for its own claim.
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if is_ephemeral && !owners.any(|one| one.uid == pod.uid && one.controller == Some(true)) {
            let (namespace, name) = key.clone();
            return Err(ClaimError::NotOwned { namespace, name, pod: pod.name.clone() });
        }
        Ok(claim)
    }

    fn class(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(class_of_claim(claim)?)
    }

    fn waits(&self, claim: &PersistentVolumeClaim) -> bool {
        let class = self.class(claim);
        class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some(WAIT_FOR_CONSUMER))
    }

    /// Checks whether the claims can be used on the node, which may lack pods that
    /// are to be preempted.
    pub fn filter(&self, wants: &Wants<'_>, node: &NodeInfo) -> Result<(), Refusal> {
        let is_victim = |user: &Arc<PodInfo>| {
            user.node.as_deref() == Some(node.name())
                && !node.pods.iter().any(|pod| pod.uid == user.uid)
        };
        if !wants.users.iter().all(|user| is_victim(user)) {
            return Err(Refusal::VolumeTaken);
        }
        if !wants.bound.iter().all(|volume| reaches(volume, node) && is_in_zone(volume, node)) {
            return Err(Refusal::VolumeElsewhere);
        }
        if self.exceeds_limit(wants, node) {
            return Err(TOO_MANY_VOLUMES);
        }
        if wants.delayed.is_empty() { Ok(()) } else { self.choose(wants, node).map(drop) }
    }

    /// Chooses volumes for the waiting claims on the node. A claim with an
    /// assumed choice needs no other, but must stay on its node unless it is shared.
    pub fn choose(&self, wants: &Wants<'_>, node: &NodeInfo) -> Result<Vec<Choice>, Refusal> {
        let mut choices = Vec::new();
        let mut used: BTreeSet<&str> =
            self.assumed.values().filter_map(|assumed| assumed.volume.as_deref()).collect();
        for claim in &wants.delayed {
            if let Some(assumed) = self.assumed.get(&key_of(claim)) {
                let reaches_here = || match &assumed.volume {
                    Some(name) => self.volumes.get(name).is_some_and(|it| reaches(it, node)),
                    None => self.may_provision(claim, node),
                };
                if assumed.node != node.name() && !(self.is_shared(claim) && reaches_here()) {
                    return Err(Refusal::NoVolume);
                }
                continue;
            }
            let free = self.volumes.values().map(AsRef::as_ref);
            let free = free.filter(|volume: &&PersistentVolume| {
                !used.contains(volume.metadata.name.as_deref().unwrap_or_default())
            });
            let here = |volume: &PersistentVolume| reaches(volume, node);
            // With a selected node, a provisioner is at work already.
            let found = best_match(claim, free, Place::Reached(&here))
                .filter(|_| annotation(claim, SELECTED_NODE).is_none())
                .filter(|volume| is_bound_to(volume, claim) || !self.needs_data(claim))
                .and_then(|volume| self.volumes.get(volume.metadata.name.as_ref()?));
            if let Some(volume) = found {
                used.insert(volume.metadata.name.as_deref().unwrap_or_default());
                choices.push(Choice::Take(Arc::clone(claim), Arc::clone(volume)));
            } else if !self.may_provision(claim, node) {
                return Err(Refusal::NoVolume);
            } else if self.has_capacity(claim, node) {
                let home = annotation(claim, SELECTED_NODE).unwrap_or(node.name());
                choices.push(Choice::Provision(Arc::clone(claim), home.to_owned()));
            } else {
                return Err(NO_CAPACITY);
            }
        }
        Ok(choices)
    }

    /// Whether Skiff has to fill the claim's volume, so that no free one serves. The binder has
    /// the same rule.
    fn needs_data(&self, claim: &PersistentVolumeClaim) -> bool {
        let spec = claim.spec.as_ref();
        spec.is_some_and(|spec| spec.data_source.is_some() && spec.selector.is_none())
            && self.class(claim).is_some_and(|class| is_built_in(&class.provisioner))
    }

    /// Whether the claim's volume will serve all nodes, whichever is selected for it.
    fn is_shared(&self, claim: &PersistentVolumeClaim) -> bool {
        self.class(claim).is_some_and(|class| class.provisioner == SHARED_PROVISIONER)
    }

    fn may_provision(&self, claim: &PersistentVolumeClaim, node: &NodeInfo) -> bool {
        let is_elsewhere = annotation(claim, SELECTED_NODE).is_some_and(|it| it != node.name());
        if is_elsewhere && !self.is_shared(claim) {
            return false;
        }
        let Some(class) = self.class(claim) else { return false };
        if class.provisioner == LOCAL_PROVISIONER && self.without_directory.contains(node.name()) {
            return false;
        }
        let terms = class.allowed_topologies.as_deref().unwrap_or_default();
        let allowed = terms.is_empty()
            || terms.iter().any(|term| {
                term.match_label_expressions.iter().flatten().all(|one| {
                    node.label(&one.key)
                        .is_some_and(|value| one.values.iter().any(|allowed| allowed == value))
                })
            });
        allowed && class.provisioner != "kubernetes.io/no-provisioner"
    }
}

/// Whether the node is in the zone and region that the volume's labels name. A node with
/// neither label is in all of them.
fn is_in_zone(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    const ZONE: &str = "topology.kubernetes.io/zone";
    const REGION: &str = "topology.kubernetes.io/region";
    // Each label with its present name.
    let keys = [
        (ZONE, ZONE),
        (REGION, REGION),
        ("failure-domain.beta.kubernetes.io/zone", ZONE),
        ("failure-domain.beta.kubernetes.io/region", REGION),
    ];
    let agrees = |(key, present): (&str, &str)| {
        let places = volume.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        let own = node.label(key).or(node.label(present));
        // Upstream ignores a label with an empty part.
        places.is_none_or(|places| places.split("__").any(|one| one.is_empty() || own == Some(one)))
    };
    keys.iter().all(|(key, _)| node.label(key).is_none()) || keys.into_iter().all(agrees)
}

/// Whether the volume is accessible from the node.
fn reaches(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|selector| node.view().matches(selector))
}

#[cfg(test)]
mod tests;
