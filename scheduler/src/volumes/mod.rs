//! Finds the nodes on which a pod's PersistentVolumeClaims can be used, and chooses volumes for the
//! claims that are not bound yet.
//!
//! A bound claim can be used on the nodes that can access its volume. A claim with the binding mode
//! `WaitForFirstConsumer` waits for its first pod. Such a claim can be used on a node where a free
//! volume exists, or where the claim's StorageClass can provision a volume.
//!
//! The scheduler writes its choice either as the volume's `claimRef`, or as an annotation on the
//! claim that specifies the selected node. It binds the pod only after all claims of the pod are
//! bound. Until a watch confirms the choice, this module assumes that the choice was written. This
//! prevents another claim from getting the same volume, and another pod from moving the claim to
//! another node.
//!
//! The rules and the messages are those of Kubernetes' plug-ins `VolumeBinding` and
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

use self::csi::CsiCache;
use self::obstacle::{ClaimEvents, claim_events_key};
use crate::filter::{NO_CAPACITY, Refusal, TOO_MANY_VOLUMES};
use crate::node_info::NodeInfo;
use crate::pod_info::PodInfo;

/// A claim's namespace and name.
pub(crate) type ClaimKey = (String, String);

/// The scheduler's cache of PersistentVolumeClaims, PersistentVolumes and StorageClasses. It also
/// remembers which volume or node the scheduler has chosen for a claim, until a watch confirms that
/// choice.
#[derive(Debug, Clone, Default)]
pub struct Volumes {
    claims: HashMap<ClaimKey, Arc<PersistentVolumeClaim>>,
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
    classes: HashMap<String, Arc<StorageClass>>,
    assumed: HashMap<ClaimKey, UnconfirmedVolumeChoice>,
    /// The nodes that have no annotation with a directory for local volumes. Skiff's local
    /// provisioner rejects these nodes.
    nodes_without_directory: BTreeSet<String>,
    pub(crate) csi: CsiCache,
    /// A summary of the Events about each unbound claim, by the claim's namespace and UID.
    events: HashMap<(String, String), ClaimEvents>,
}

/// The node and the volume that the scheduler chose for a claim. No watch has confirmed this choice
/// yet.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UnconfirmedVolumeChoice {
    node: String,
    /// The name of the chosen free volume, or `None` if a new volume will be provisioned.
    volume: Option<String>,
}

/// The scheduler's decision on how an unbound claim gets its volume. The decision must still be
/// written to the API.
#[derive(Debug, Clone)]
pub enum Choice {
    /// Reserves an existing, unused PersistentVolume (the second field) for the
    /// PersistentVolumeClaim (the first field).
    Take(Arc<PersistentVolumeClaim>, Arc<PersistentVolume>),
    /// Lets the provisioner create a new volume for the claim, on the node with this name.
    Provision(Arc<PersistentVolumeClaim>, String),
}

impl Choice {
    /// Returns the namespace and name of the PersistentVolumeClaim that is to get a volume.
    pub fn claim(&self) -> ClaimKey {
        let (Self::Take(claim, _) | Self::Provision(claim, _)) = self;
        claim_key(claim)
    }
}

/// A problem with one of a pod's claims that keeps the pod from running on any node.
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

/// The conditions that a node must meet so that a pod can use its PersistentVolumeClaims there.
#[derive(Debug, Default)]
pub struct Wants<'a> {
    /// The volumes of the claims that are already bound.
    bound_volumes: Vec<&'a PersistentVolume>,
    /// The unbound claims that wait until a node is chosen (`WaitForFirstConsumer`).
    waiting_claims: Vec<&'a Arc<PersistentVolumeClaim>>,
    /// The other pods that use one of this pod's claims with the access mode `ReadWriteOncePod`.
    conflicting_pods: Vec<&'a Arc<PodInfo>>,
}

impl Wants<'_> {
    /// Returns `true` if the pod has no PersistentVolumeClaims.
    pub fn is_empty(&self) -> bool {
        self.bound_volumes.is_empty() && self.waiting_claims.is_empty()
    }

    /// Returns `true` if the pod has unbound claims. After a node is chosen, the pod must wait
    /// until these claims are bound.
    pub fn must_wait(&self) -> bool {
        !self.waiting_claims.is_empty()
    }
}

fn claim_key(claim: &PersistentVolumeClaim) -> ClaimKey {
    let meta = &claim.metadata;
    (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
}

fn claim_annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the name of the volume that the claim refers to (`spec.volumeName`), unless the name is
/// empty.
fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the UID of the claim that has reserved the volume (`spec.claimRef.uid`).
fn reserving_claim_uid(volume: &PersistentVolume) -> Option<&str> {
    let claim_ref = volume.spec.as_ref()?.claim_ref.as_ref()?;
    claim_ref.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// Returns `true` if the claim refers to a volume, and an annotation shows that the binding is
/// complete.
pub(crate) fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some() && claim_annotation(claim, BIND_COMPLETED).is_some()
}

fn is_lost(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost")
}

/// Returns the namespace and name of each PersistentVolumeClaim that `pod` uses.
pub(crate) fn claims_of(pod: &PodInfo) -> impl Iterator<Item = ClaimKey> {
    let volumes = pod.spec.volumes.iter().flatten();
    let names = volumes.filter_map(|volume| claim_name(&pod.name, volume));
    names.map(|name| (pod.namespace.clone(), name))
}

impl Volumes {
    /// Adds or replaces a PersistentVolumeClaim in the cache. Also forgets the volume or node
    /// chosen for the claim, if the claim is now bound or the provisioner has rejected the selected
    /// node.
    pub(crate) fn upsert_claim(&mut self, claim: PersistentVolumeClaim) {
        let key = claim_key(&claim);
        // A provisioner rejects the selected node by removing the claim's annotation.
        let old_claim = self.claims.get(&key);
        let old_node = old_claim.and_then(|old_claim| claim_annotation(old_claim, SELECTED_NODE));
        let new_node = claim_annotation(&claim, SELECTED_NODE);
        let is_node_rejected = old_node.is_some() && old_node != new_node;

        if is_bound(&claim) || is_node_rejected {
            self.assumed.remove(&key);
        }
        if is_bound(&claim) {
            self.events.remove(&claim_events_key(&claim));
        }
        self.claims.insert(key, Arc::new(claim));
    }

    /// Removes a PersistentVolumeClaim from the cache. Also forgets the claim's Events, and which
    /// volume or node the scheduler chose for the claim.
    pub(crate) fn remove_claim(&mut self, claim: &PersistentVolumeClaim) {
        let key = claim_key(claim);
        self.assumed.remove(&key);
        self.events.remove(&claim_events_key(claim));
        self.claims.remove(&key);
    }

    /// Adds or replaces a PersistentVolume in the cache. If the volume's reservation for a claim
    /// has ended, also forgets that the scheduler chose this volume for a claim.
    pub(crate) fn upsert_volume(&mut self, volume: PersistentVolume) {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let old_volume = self.volumes.get(&name);
        let old_claim_uid = old_volume.and_then(|old_volume| reserving_claim_uid(old_volume));
        let has_lost_reservation =
            old_claim_uid.is_some() && old_claim_uid != reserving_claim_uid(&volume);
        if has_lost_reservation {
            self.remove_volume(&volume);
        }
        self.volumes.insert(name, Arc::new(volume));
    }

    /// Removes a volume, and drops the assumed choices of that volume.
    pub(crate) fn remove_volume(&mut self, volume: &PersistentVolume) {
        self.assumed.retain(|_, assumed| assumed.volume != volume.metadata.name);
        self.volumes.remove(volume.metadata.name.as_deref().unwrap_or_default());
    }

    /// Adds or replaces a StorageClass.
    pub(crate) fn upsert_class(&mut self, class: StorageClass) {
        let name = class.metadata.name.clone().unwrap_or_default();
        self.classes.insert(name, Arc::new(class));
    }

    /// Removes a StorageClass.
    pub(crate) fn remove_class(&mut self, class: &StorageClass) {
        self.classes.remove(class.metadata.name.as_deref().unwrap_or_default());
    }

    /// Records whether the node has a directory for local volumes. Returns `true` if this changes
    /// the set of nodes without a directory.
    pub(crate) fn upsert_node(&mut self, node: &Node) -> bool {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let annotations = node.metadata.annotations.as_ref();
        if annotations.is_some_and(|annotations| annotations.contains_key(LOCAL_VOLUMES_DIR)) {
            self.nodes_without_directory.remove(name)
        } else {
            self.nodes_without_directory.insert(name.to_owned())
        }
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        self.nodes_without_directory.remove(name);
    }

    /// Removes all PersistentVolumeClaims from the cache, before the watch lists them again. Also
    /// forgets which volumes and nodes the scheduler chose for claims. The watch may have missed
    /// the event that confirms or rejects such a choice.
    pub(crate) fn clear_claims(&mut self) {
        self.claims.clear();
        self.assumed.clear();
    }

    /// Removes all PersistentVolumes from the cache, before the watch lists them again. Also
    /// forgets which volumes and nodes the scheduler chose for claims.
    pub(crate) fn clear_volumes(&mut self) {
        self.volumes.clear();
        self.assumed.clear();
    }

    /// Removes all StorageClasses.
    pub(crate) fn clear_classes(&mut self) {
        self.classes.clear();
    }

    /// Remembers how each unbound claim of a pod on `node` will get its volume. Until a watch
    /// confirms these `choices`, the scheduler treats them as already made when it places other
    /// pods.
    pub(crate) fn assume(&mut self, node: &str, choices: &[Choice]) {
        for choice in choices {
            let volume = match choice {
                Choice::Take(_, volume) => volume.metadata.name.clone(),
                Choice::Provision(..) => None,
            };
            self.assumed
                .insert(choice.claim(), UnconfirmedVolumeChoice { node: node.to_owned(), volume });
        }
    }

    /// Forgets which volume or node the scheduler chose for each of these `claims`. Call this if
    /// writing these choices to the API has failed.
    pub(crate) fn forget_assumed(&mut self, claims: impl IntoIterator<Item = ClaimKey>) {
        for claim in claims {
            self.assumed.remove(&claim);
        }
    }

    /// Returns `true` if the scheduler has chosen a volume or a node for one of the pod's claims,
    /// and no watch has confirmed this yet.
    pub(crate) fn has_assumed(&self, pod: &PodInfo) -> bool {
        claims_of(pod).any(|claim| self.assumed.contains_key(&claim))
    }

    /// Returns `true` if one of the pod's claims is still getting its volume.
    ///
    /// This includes a bound claim whose volume is not in the cache yet, because the watches may
    /// deliver the bound claim before its new volume.
    pub(crate) fn has_claim_being_bound(&self, pod: &PodInfo) -> bool {
        if self.has_assumed(pod) {
            return true;
        }
        let is_unknown_volume = |name: &str| !self.volumes.contains_key(name);
        let mut claims = claims_of(pod).filter_map(|key| self.claims.get(&key));
        claims.any(|claim| {
            is_bound(claim) && !is_lost(claim) && volume_name(claim).is_some_and(is_unknown_volume)
        })
    }

    /// Returns the conditions that a node must meet for the PersistentVolumeClaims of `pod`. Fails
    /// if a claim has a problem that rules out every node.
    ///
    /// `pods` is used to check whether another pod already uses a `ReadWriteOncePod` claim. It must
    /// contain all pods that have a node. It must also contain the nominated pods with at least the
    /// priority of `pod`. These are pending pods whose node a preemption has reserved.
    pub(crate) fn node_requirements_of_pod_claims<'a>(
        &'a self,
        pod: &PodInfo,
        pods: impl Iterator<Item = &'a Arc<PodInfo>> + Clone,
    ) -> Result<Wants<'a>, ClaimError> {
        let mut requirements = Wants::default();
        for source in pod.spec.volumes.iter().flatten() {
            let Some(name) = claim_name(&pod.name, source) else { continue };
            let key = (pod.namespace.clone(), name.clone());
            let claim = self.find_usable_claim(pod, &key, source.ephemeral.is_some())?;

            // A pod may refer to the same claim twice, but the claim needs only one volume.
            if requirements.waiting_claims.iter().any(|known| Arc::ptr_eq(known, claim)) {
                continue;
            }

            if is_bound(claim) {
                requirements.bound_volumes.push(self.find_bound_volume(claim, name)?);
            } else if volume_name(claim).is_none() && self.waits_for_first_consumer(claim) {
                requirements.waiting_claims.push(claim);
            } else {
                return Err(ClaimError::Unbound);
            }

            let access_modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
            let allows_only_one_pod =
                access_modes.unwrap_or_default().iter().any(|mode| mode == "ReadWriteOncePod");
            if allows_only_one_pod {
                let uses_same_claim = |other: &&Arc<PodInfo>| {
                    other.uid != pod.uid && claims_of(other).any(|other_key| other_key == key)
                };
                requirements.conflicting_pods.extend(pods.clone().filter(uses_same_claim));
            }
        }
        Ok(requirements)
    }

    /// Returns the PersistentVolume that is bound to `claim`. `name` is the claim's name. Fails if
    /// the volume is lost, or if pods cannot use it while Skiff transfers its data.
    fn find_bound_volume(
        &self,
        claim: &PersistentVolumeClaim,
        name: String,
    ) -> Result<&PersistentVolume, ClaimError> {
        let bound_name = volume_name(claim).unwrap_or_default();
        let volume: &PersistentVolume = match self.volumes.get(bound_name) {
            Some(volume) if !is_lost(claim) => volume,
            _ => return Err(ClaimError::Lost { name, volume: bound_name.to_owned() }),
        };
        if let Some(reason) = skiff_api::volume_transfer::blocked(volume) {
            return Err(ClaimError::InTransfer(reason));
        }
        Ok(volume)
    }

    /// Returns the claim with this `key`. Fails if the claim does not exist, is being deleted, or
    /// is an ephemeral claim that does not belong to `pod`.
    fn find_usable_claim(
        &self,
        pod: &PodInfo,
        key: &ClaimKey,
        is_ephemeral: bool,
    ) -> Result<&Arc<PersistentVolumeClaim>, ClaimError> {
        let (_, name) = key;
        let Some(claim) = self.claims.get(key) else {
            if is_ephemeral {
                return Err(ClaimError::NotCreatedYet(name.clone()));
            }
            return Err(ClaimError::NotFound(name.clone()));
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(ClaimError::Deleting(name.clone()));
        }

        // Reject the claim of an ephemeral volume if this pod does not own it. It may belong to an
        // earlier pod with the same name, and will then be replaced soon.
        //
        // The new pod must stay pending until then. The scheduler selects a node only for the
        // claims of pending pods. If the pod were bound, its new claim would never get a node.
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let is_owned_by_pod =
            owners.any(|owner| owner.uid == pod.uid && owner.controller == Some(true));
        if is_ephemeral && !is_owned_by_pod {
            let (namespace, name) = key.clone();
            return Err(ClaimError::NotOwned { namespace, name, pod: pod.name.clone() });
        }
        Ok(claim)
    }

    fn storage_class_of(&self, claim: &PersistentVolumeClaim) -> Option<&Arc<StorageClass>> {
        self.classes.get(class_of_claim(claim)?)
    }

    /// Returns `true` if the claim's StorageClass has the binding mode `WaitForFirstConsumer`.
    fn waits_for_first_consumer(&self, claim: &PersistentVolumeClaim) -> bool {
        let class = self.storage_class_of(claim);
        class.is_some_and(|class| class.volume_binding_mode.as_deref() == Some(WAIT_FOR_CONSUMER))
    }

    /// Checks whether a pod's claims can be used on `node`. `wants` are the requirements of these
    /// claims.
    ///
    /// During preemption, `node` may be a simulated node without the victims.
    pub fn filter(&self, wants: &Wants<'_>, node: &NodeInfo) -> Result<(), Refusal> {
        // Refuse the node if another pod uses one of the `ReadWriteOncePod` claims, unless that pod
        // would be evicted. To test an eviction, preemption passes a copy of the node without that
        // pod.
        let is_victim = |other: &Arc<PodInfo>| {
            let is_bound_here = other.node.as_deref() == Some(node.name());
            is_bound_here && !node.pods.iter().any(|pod| pod.uid == other.uid)
        };
        if !wants.conflicting_pods.iter().all(|other| is_victim(other)) {
            return Err(Refusal::VolumeTaken);
        }

        let are_volumes_accessible = wants
            .bound_volumes
            .iter()
            .all(|volume| is_accessible_from(volume, node) && is_node_in_volume_zone(volume, node));
        if !are_volumes_accessible {
            return Err(Refusal::VolumeElsewhere);
        }

        if self.exceeds_volume_limit(wants, node) {
            return Err(TOO_MANY_VOLUMES);
        }

        // Each unbound claim must be able to get a volume on this node.
        if !wants.waiting_claims.is_empty() {
            self.choose(wants, node)?;
        }
        Ok(())
    }

    /// Chooses an existing or a new volume on `node` for each unbound claim with the mode
    /// `WaitForFirstConsumer`.
    ///
    /// A claim is skipped if the scheduler has already chosen a volume or a node for it. Such a
    /// claim can be used only on the node that was chosen then, unless its volume is shared between
    /// nodes.
    pub fn choose(&self, wants: &Wants<'_>, node: &NodeInfo) -> Result<Vec<Choice>, Refusal> {
        let mut choices = Vec::new();
        let mut taken_volumes: BTreeSet<&str> =
            self.assumed.values().filter_map(|assumed| assumed.volume.as_deref()).collect();

        for claim in &wants.waiting_claims {
            if let Some(assumed) = self.assumed.get(&claim_key(claim)) {
                if !self.is_chosen_volume_usable_on_node(claim, assumed, node) {
                    return Err(Refusal::NoVolume);
                }
                continue;
            }

            // Prefer an existing free volume.
            if let Some(volume) = self.find_free_volume(claim, node, &taken_volumes) {
                taken_volumes.insert(volume.metadata.name.as_deref().unwrap_or_default());
                choices.push(Choice::Take(Arc::clone(claim), Arc::clone(volume)));
                continue;
            }

            // Otherwise, a provisioner must create a new volume.
            if !self.may_provision_on(claim, node) {
                return Err(Refusal::NoVolume);
            }
            if !self.has_storage_capacity(claim, node) {
                return Err(NO_CAPACITY);
            }
            let selected_node = claim_annotation(claim, SELECTED_NODE).unwrap_or(node.name());
            choices.push(Choice::Provision(Arc::clone(claim), selected_node.to_owned()));
        }
        Ok(choices)
    }

    /// Returns `true` if a pod on `node` can use `claim`. The scheduler has already chosen a node,
    /// and possibly a volume, for this claim. The parameter `assumed` describes that earlier
    /// choice.
    fn is_chosen_volume_usable_on_node(
        &self,
        claim: &PersistentVolumeClaim,
        assumed: &UnconfirmedVolumeChoice,
        node: &NodeInfo,
    ) -> bool {
        if assumed.node == node.name() {
            return true;
        }
        if !self.is_shared_between_nodes(claim) {
            return false;
        }
        match &assumed.volume {
            Some(name) => {
                self.volumes.get(name).is_some_and(|volume| is_accessible_from(volume, node))
            }
            None => self.may_provision_on(claim, node),
        }
    }

    /// Returns the existing volume that best matches `claim` and is accessible from `node`. Volumes
    /// whose names are in `taken_volumes` are skipped.
    fn find_free_volume(
        &self,
        claim: &PersistentVolumeClaim,
        node: &NodeInfo,
        taken_volumes: &BTreeSet<&str>,
    ) -> Option<&Arc<PersistentVolume>> {
        // If the claim has a selected node, a provisioner is already creating its volume.
        if claim_annotation(claim, SELECTED_NODE).is_some() {
            return None;
        }

        let all_volumes = self.volumes.values().map(AsRef::as_ref);
        let free_volumes = all_volumes.filter(|volume: &&PersistentVolume| {
            !taken_volumes.contains(volume.metadata.name.as_deref().unwrap_or_default())
        });
        let is_accessible = |volume: &PersistentVolume| is_accessible_from(volume, node);
        let volume = best_match(claim, free_volumes, Place::Reached(&is_accessible))?;

        // A claim with a `dataSource` needs a new volume that is filled from this source. An
        // existing volume lacks that data, so use it only if it is already reserved for this claim.
        if !is_bound_to(volume, claim) && self.must_be_filled_from_data_source(claim) {
            return None;
        }
        self.volumes.get(volume.metadata.name.as_ref()?)
    }

    /// Returns `true` if Skiff must fill the claim's volume from the claim's `dataSource`. Such a
    /// claim cannot use an existing free volume. The controller that binds claims has the same
    /// rule.
    fn must_be_filled_from_data_source(&self, claim: &PersistentVolumeClaim) -> bool {
        let spec = claim.spec.as_ref();
        spec.is_some_and(|spec| spec.data_source.is_some() && spec.selector.is_none())
            && self.storage_class_of(claim).is_some_and(|class| is_built_in(&class.provisioner))
    }

    /// Returns `true` if the claim's volume will be accessible from all nodes, no matter which node
    /// is selected for the claim.
    fn is_shared_between_nodes(&self, claim: &PersistentVolumeClaim) -> bool {
        self.storage_class_of(claim).is_some_and(|class| class.provisioner == SHARED_PROVISIONER)
    }

    /// Returns `true` if the claim's StorageClass can provision a volume that a pod on `node` can
    /// use.
    fn may_provision_on(&self, claim: &PersistentVolumeClaim, node: &NodeInfo) -> bool {
        let selected_node = claim_annotation(claim, SELECTED_NODE);
        let has_other_node = selected_node.is_some_and(|selected| selected != node.name());
        if has_other_node && !self.is_shared_between_nodes(claim) {
            return false;
        }

        let Some(class) = self.storage_class_of(claim) else { return false };
        if class.provisioner == LOCAL_PROVISIONER
            && self.nodes_without_directory.contains(node.name())
        {
            return false;
        }
        is_in_allowed_topologies(class, node) && class.provisioner != "kubernetes.io/no-provisioner"
    }
}

/// Returns `true` if `node` matches one of the terms in the StorageClass's `allowedTopologies`.
/// A class without terms allows all nodes.
fn is_in_allowed_topologies(class: &StorageClass, node: &NodeInfo) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    if terms.is_empty() {
        return true;
    }
    terms.iter().any(|term| {
        let mut expressions = term.match_label_expressions.iter().flatten();
        expressions.all(|expression| {
            let Some(node_value) = node.label(&expression.key) else { return false };
            expression.values.iter().any(|allowed| allowed == node_value)
        })
    })
}

/// Returns `true` if `node` is in the zone and the region that the volume's labels specify. A node
/// that has neither a zone label nor a region label matches every volume.
fn is_node_in_volume_zone(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    const ZONE: &str = "topology.kubernetes.io/zone";
    const REGION: &str = "topology.kubernetes.io/region";
    // The zone and region labels also have deprecated names. In each pair below, the first name is
    // the label to read from the volume. The second is its current name, which is tried if the node
    // has no label with the first name.
    let keys = [
        (ZONE, ZONE),
        (REGION, REGION),
        ("failure-domain.beta.kubernetes.io/zone", ZONE),
        ("failure-domain.beta.kubernetes.io/region", REGION),
    ];

    let has_no_topology_labels = keys.iter().all(|(key, _)| node.label(key).is_none());
    if has_no_topology_labels {
        return true;
    }

    let node_matches_label = |(key, current_key): (&str, &str)| {
        let volume_value = volume.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        let Some(volume_value) = volume_value else { return true };
        let node_value = node.label(key).or(node.label(current_key));
        // The volume's label may list several values, separated by `__`. Kubernetes ignores the
        // whole label if one of these values is empty.
        volume_value.split("__").any(|value| value.is_empty() || node_value == Some(value))
    };
    keys.into_iter().all(node_matches_label)
}

/// Returns `true` if `node` satisfies the volume's required node affinity.
fn is_accessible_from(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|selector| node.view().matches(selector))
}

#[cfg(test)]
mod tests;
