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

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use skiff_api::volume::{
    BIND_COMPLETED, LOCAL_PROVISIONER, LOCAL_VOLUMES_DIR, Place, SELECTED_NODE, WAIT_FOR_CONSUMER,
    best_match, claim_name, class_of_claim,
};

use crate::filter::Refusal;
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

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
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
        self.claims.insert(key, Arc::new(claim));
    }

    /// Removes a claim.
    pub fn remove_claim(&mut self, claim: &PersistentVolumeClaim) {
        let key = key_of(claim);
        self.assumed.remove(&key);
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
    ) -> Result<Wants<'a>, String> {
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
                    return Err(format!(
                        "persistentvolumeclaim \"{name}\" bound to non-existent persistentvolume \"{volume}\""
                    ));
                };
                wants.bound.push(found);
            } else if volume_name(claim).is_none() && self.waits(claim) {
                wants.delayed.push(claim);
            } else {
                return Err("pod has unbound immediate PersistentVolumeClaims".to_owned());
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
    ) -> Result<&Arc<PersistentVolumeClaim>, String> {
        let (namespace, name) = key;
        let named = || format!("persistentvolumeclaim \"{name}\"");
        let claim = self.claims.get(key).ok_or_else(|| match is_ephemeral {
            true => format!("waiting for ephemeral volume controller to create the {}", named()),
            false => format!("{} not found", named()),
        })?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("{} is being deleted", named()));
        }
        // The claim of an earlier pod with this name is about to go. If the pod were bound
        // now, nobody would choose a node for its own claim.
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if is_ephemeral && !owners.any(|one| one.uid == pod.uid && one.controller == Some(true)) {
            let pod = &pod.name;
            return Err(format!(
                "PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)"
            ));
        }
        Ok(claim)
    }

    fn waits(&self, claim: &PersistentVolumeClaim) -> bool {
        let class = class_of_claim(claim).and_then(|name| self.classes.get(name));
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
        if wants.delayed.is_empty() { Ok(()) } else { self.choose(wants, node).map(drop) }
    }

    /// Chooses volumes for the waiting claims on the node. A claim with an
    /// assumed choice needs no other, but must stay on its node.
    pub fn choose(&self, wants: &Wants<'_>, node: &NodeInfo) -> Result<Vec<Choice>, Refusal> {
        let mut choices = Vec::new();
        let mut used: BTreeSet<&str> =
            self.assumed.values().filter_map(|assumed| assumed.volume.as_deref()).collect();
        for claim in &wants.delayed {
            if let Some(assumed) = self.assumed.get(&key_of(claim)) {
                if assumed.node != node.name() {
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
                .and_then(|volume| self.volumes.get(volume.metadata.name.as_ref()?));
            if let Some(volume) = found {
                used.insert(volume.metadata.name.as_deref().unwrap_or_default());
                choices.push(Choice::Take(Arc::clone(claim), Arc::clone(volume)));
            } else if self.may_provision(claim, node) {
                choices.push(Choice::Provision(Arc::clone(claim), node.name().to_owned()));
            } else {
                return Err(Refusal::NoVolume);
            }
        }
        Ok(choices)
    }

    fn may_provision(&self, claim: &PersistentVolumeClaim, node: &NodeInfo) -> bool {
        if annotation(claim, SELECTED_NODE).is_some_and(|selected| selected != node.name()) {
            return false;
        }
        let class = class_of_claim(claim).and_then(|name| self.classes.get(name));
        let Some(class) = class else { return false };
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
    let keys = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];
    let agrees = |key: &str| {
        let places = volume.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        places.is_none_or(|places| places.split("__").any(|one| node.label(key) == Some(one)))
    };
    keys.iter().all(|key| node.label(key).is_none()) || keys.into_iter().all(agrees)
}

/// Whether the volume is accessible from the node.
fn reaches(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|selector| node.view().matches(selector))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::Cluster;
    use crate::place::place;
    use crate::testing::{node, pod, typed};

    fn cluster(objects: Vec<Value>) -> Cluster {
        let mut cluster = Cluster::default();
        for name in ["a", "b"] {
            cluster.upsert_node(&node(name, json!({})));
        }
        for mut object in objects {
            object["metadata"]["namespace"] = json!("default");
            let volumes = cluster.volumes_mut();
            match object["kind"].as_str() {
                Some("PersistentVolumeClaim") => volumes.upsert_claim(typed(object)),
                Some("StorageClass") => volumes.upsert_class(typed(object)),
                _ => volumes.upsert_volume(typed(object)),
            }
        }
        cluster
    }

    fn claim(name: &str, class: &str, annotations: Value, volume: &str) -> Value {
        json!({"kind": "PersistentVolumeClaim", "metadata": {"name": name, "uid": name, "annotations": annotations},
               "spec": {"storageClassName": class, "volumeName": volume, "accessModes": ["ReadWriteOnce"],
                        "resources": {"requests": {"storage": "1Gi"}}}})
    }

    fn volume(name: &str, host: &str) -> Value {
        json!({"metadata": {"name": name}, "status": {"phase": "Available"},
               "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "later",
                        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                            {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]}}}})
    }

    fn class(provisioner: &str) -> Value {
        json!({"kind": "StorageClass", "metadata": {"name": "later"}, "provisioner": provisioner, "volumeBindingMode": WAIT_FOR_CONSUMER})
    }

    fn user(name: &str) -> PodInfo {
        pod(
            name,
            json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}),
        )
    }

    #[test]
    fn a_pod_runs_where_its_claims_can_be_used() {
        let bound = || json!({BIND_COMPLETED: "yes"});
        let no = "kubernetes.io/no-provisioner";
        let cases = [
            ("bound", vec![claim("data", "later", bound(), "v"), volume("v", "b")], Ok("b")),
            (
                "volume elsewhere",
                vec![claim("data", "later", bound(), "v"), volume("v", "c")],
                Err(
                    "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.",
                ),
            ),
            (
                "no claim",
                vec![],
                Err("0/2 nodes are available: persistentvolumeclaim \"data\" not found."),
            ),
            (
                "volume is gone",
                vec![claim("data", "later", bound(), "v")],
                Err(
                    "0/2 nodes are available: persistentvolumeclaim \"data\" bound to non-existent persistentvolume \"v\".",
                ),
            ),
            (
                "not bound yet",
                vec![claim("data", "now", Value::Null, "")],
                Err("0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
            ),
            (
                "free volume",
                vec![claim("data", "later", Value::Null, ""), class(no), volume("v", "b")],
                Ok("b"),
            ),
            (
                "none free",
                vec![claim("data", "later", Value::Null, ""), class(no)],
                Err(
                    "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
                ),
            ),
            (
                "provisioned anywhere",
                vec![claim("data", "later", Value::Null, ""), class("x/y")],
                Ok("a"),
            ),
            (
                "provisioning on another node",
                vec![
                    claim("data", "later", json!({SELECTED_NODE: "b"}), ""),
                    class("x/y"),
                    volume("v", "a"),
                ],
                Ok("b"),
            ),
        ];
        for (name, objects, expected) in cases {
            let placed =
                place(&user("p"), &cluster(objects)).map_err(|refused| refused.to_string());
            assert_eq!(placed.as_deref().map_err(String::as_str), expected, "{name}");
        }
    }

    #[test]
    fn an_assumed_volume_is_used_once_and_its_claim_stays_on_the_node() {
        let objects = vec![
            claim("data", "later", Value::Null, ""),
            claim("other", "later", Value::Null, ""),
            class("kubernetes.io/no-provisioner"),
            volume("v", "b"),
        ];
        let mut cluster = cluster(objects);
        let first = user("first");
        let wants = cluster.wants(&first).unwrap();
        assert!(wants.must_wait());
        let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
        assert!(matches!(&choices[..], [Choice::Take(..)]));
        cluster.volumes_mut().assume("b", &choices);
        let mut second = user("second");
        assert_eq!(place(&second, &cluster), Ok("b".into()), "shares the claim");
        let spec = json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "other"}}]});
        second.spec = Arc::new(typed(spec));
        assert!(place(&second, &cluster).is_err(), "the volume is assumed");
        cluster.volumes_mut().forget_assumed(choices.iter().map(Choice::claim));
        assert_eq!(place(&second, &cluster), Ok("b".into()));
    }

    #[test]
    fn a_node_rejected_by_the_provisioner_is_chosen_again() {
        let mut cluster =
            cluster(vec![claim("data", "later", json!({SELECTED_NODE: "b"}), ""), class("x/y")]);
        let pod = user("p");
        let wants = cluster.wants(&pod).unwrap();
        let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
        cluster.volumes_mut().assume("b", &choices);
        assert!(cluster.volumes().has_assumed(&pod));
        let mut back = claim("data", "later", Value::Null, "");
        back["metadata"]["namespace"] = json!("default");
        cluster.volumes_mut().upsert_claim(typed(back));
        assert!(!cluster.volumes().has_assumed(&pod));
        assert_eq!(place(&pod, &cluster), Ok("a".into()));
    }

    #[test]
    fn an_ephemeral_volume_needs_the_pods_own_claim() {
        let pod = pod("p", json!({"volumes": [{"name": "v", "ephemeral": {}}]}));
        for (uid, fits) in [("p", true), ("earlier", false)] {
            let mut claim = claim("p-v", "later", json!({BIND_COMPLETED: "yes"}), "v");
            claim["metadata"]["ownerReferences"] = json!([{"uid": uid, "controller": true}]);
            assert_eq!(place(&pod, &cluster(vec![claim, volume("v", "b")])).is_ok(), fits, "{uid}");
        }
    }

    #[test]
    fn a_choice_ends_with_its_volume_its_reservation_or_a_new_list() {
        let ends: [fn(&mut Volumes); 3] = [
            |volumes| volumes.remove_volume(&typed(volume("v", "b"))),
            |volumes| volumes.upsert_volume(typed(volume("v", "b"))),
            Volumes::clear_claims,
        ];
        for end in ends {
            let (mut volumes, mut data) = (Volumes::default(), claim("data", "", Value::Null, ""));
            data["metadata"]["namespace"] = json!("default");
            let mut taken = volume("v", "b");
            volumes.assume(
                "b",
                &[Choice::Take(Arc::new(typed(data)), Arc::new(typed(taken.clone())))],
            );
            taken["spec"]["claimRef"] = json!({"uid": "data"});
            volumes.upsert_volume(typed(taken));
            assert!(volumes.has_assumed(&user("p")));
            end(&mut volumes);
            assert!(!volumes.has_assumed(&user("p")));
        }
    }

    #[test]
    fn zone_labels_of_a_volume_select_nodes() {
        use crate::testing::{cluster, zone};
        let cluster = cluster(&[("a", zone("x")), ("b", zone("z")), ("c", json!({}))], vec![]);
        let fits = cluster.nodes().iter().map(|node| is_in_zone(&typed(zone("y__z")), node));
        assert_eq!(Vec::from_iter(fits), [false, true, true]);
    }

    #[test]
    fn read_write_once_pod_allows_one_pod() {
        let mut once = claim("data", "later", json!({BIND_COMPLETED: "yes"}), "v");
        once["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
        let mut cluster = cluster(vec![once, volume("v", "b")]);
        assert_eq!(place(&user("p"), &cluster), Ok("b".into()));
        cluster.nominate(Arc::new(user("q")), "b");
        assert!(place(&user("p"), &cluster).is_err(), "the claim is kept for a nominee");
        cluster.withdraw("q");
        cluster.upsert_pod(Arc::new(PodInfo { node: Some("b".into()), ..user("q") }));
        assert_eq!(
            place(&user("p"), &cluster).unwrap_err().to_string(),
            "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod."
        );
    }

    #[test]
    fn a_local_volume_needs_a_node_with_a_directory() {
        let mut cluster =
            cluster(vec![claim("data", "later", Value::Null, ""), class(LOCAL_PROVISIONER)]);
        assert!(place(&user("p"), &cluster).is_err());
        let able = node("b", json!({"metadata": {"annotations": {LOCAL_VOLUMES_DIR: "/v"}}}));
        assert!(cluster.upsert_node(&able), "wakes the pod");
        assert!(!cluster.upsert_node(&able));
        assert_eq!(place(&user("p"), &cluster), Ok("b".into()));
    }
}
