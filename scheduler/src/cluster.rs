//! The scheduler's cache of the cluster. All decisions are based on this cache.
//!
//! To place a pod, the scheduler must know every node, and the pods that already use each node.
//! Reading them from the API server for each decision would be far too slow. So [`Cluster`] keeps a
//! copy in memory, and each watch event updates one object of this copy.
//!
//! The cache also contains decisions that the API does not show yet:
//!
//! - A pod uses the resources of its node as soon as the scheduler has chosen the node, before the
//!   binding is written. Otherwise, two successive pods could take the same free CPU.
//! - For the same reason, the room that a preemption makes is reserved for the preempting pod. That
//!   pod is called a *nominee* of the node.
//!
//! Every change to a node or to its pods gives the node a new version number. With these numbers,
//! `assessment.rs` checks again only the nodes that have changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node};

use crate::affinity::Term;
use crate::budgets::Budgets;
use crate::images::{ImageShares, NodeCountsByImage};
use crate::network_policies::NetworkPolicyNames;
pub use crate::node_info::{NodeInfo, Properties};
pub use crate::pod_info::{Labels, PodInfo};
use crate::resource_claims::ResourceClaims;
use crate::services::ServiceSelectors;
use crate::volumes::{ClaimError, Volumes, Wants};

/// The scheduler's cache of the cluster: the nodes with their pods, the labels of namespaces, the
/// volumes and the PodDisruptionBudgets.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// All nodes, sorted by name. Other modules refer to a node by its index in this list.
    nodes: Vec<NodeInfo>,
    /// Version numbers that show which nodes have changed.
    versions: ClusterChangeVersions,

    /// All bound and assumed pods, by UID.
    pods: HashMap<String, Arc<PodInfo>>,
    /// The number of bound and assumed pods that have each priority.
    pod_counts_by_priority: BTreeMap<i32, usize>,
    /// The UIDs of the pods whose node is not in the cache. Pods and nodes come from different
    /// watches, so a pod may arrive before its node.
    pods_on_unknown_nodes: BTreeSet<String>,
    /// The pending pods that have room reserved on a node, by UID.
    nominees: HashMap<String, NominatedPod>,
    /// The topology keys that pods have used in their pod affinity and anti-affinity.
    topology_keys: TopologyKeys,

    /// For each container image, the number of nodes that have the image.
    images: NodeCountsByImage,
    /// The selectors of all Services. Pods behind the same Services are spread over the nodes.
    pub(crate) services: ServiceSelectors,
    /// The labels of each namespace, by the namespace's name.
    namespaces: HashMap<String, Labels>,
    /// The names of all NetworkPolicies. They are watched only if a node runs a kubelet.
    pub(crate) network_policies: NetworkPolicyNames,
    /// The namespaces that have a NetworkPolicy or belong to an account.
    restricted_namespaces: Arc<BTreeSet<String>>,
    /// The claims, volumes and StorageClasses.
    volumes: Volumes,
    /// The names of the existing ResourceClaims and ResourceClaimTemplates.
    pub(crate) resource_claims: ResourceClaims,
    /// The PodDisruptionBudgets, which influence the choice of victims in a preemption.
    budgets: Budgets,
}

/// Version numbers that show which nodes in the scheduler's cache have changed. Each change gets
/// the next number, and each node keeps the number of its last change.
#[derive(Debug, Clone, Default)]
struct ClusterChangeVersions {
    /// The current version of the cached cluster. Each change to a node or to its pods increments
    /// this number.
    latest: u64,
    /// For each node, the value of the change counter `latest` at the node's last change. The order
    /// is the same as in the cluster's list of nodes.
    by_node: Vec<u64>,
    /// The value of the change counter `latest` when the cluster's structure last changed. Such a
    /// change affects more than one node. Examples are a new node, and a changed label of a node or
    /// a namespace.
    structure: u64,
}

impl ClusterChangeVersions {
    /// Records that the node at `index` has changed. This includes changes to the pods that run on
    /// the node or are nominated for it.
    fn mark_node_changed(&mut self, index: usize) {
        self.latest += 1;
        self.by_node[index] = self.latest;
    }

    /// Records a cluster-wide change, such as a new node. The scheduler must then filter and score
    /// all nodes again.
    fn record_cluster_wide_change(&mut self) {
        self.latest += 1;
        self.structure = self.latest;
    }
}

/// A pending pod that has room reserved on a node.
#[derive(Debug, Clone)]
struct NominatedPod {
    pod: Arc<PodInfo>,
    /// The name of the node on which resources are reserved for the pending pod.
    node: String,
}

/// The topology keys that occur in the pod affinity and anti-affinity of the cluster's pods.
///
/// A topology key is a node label, such as the zone, that divides the nodes into groups.
#[derive(Debug, Clone, Default)]
struct TopologyKeys {
    /// The topology keys of required anti-affinity terms, which can forbid a node for a new pod.
    anti_affinity: BTreeSet<String>,
    /// The topology keys of the weighted pod affinity and anti-affinity terms. These terms raise or
    /// lower a node's score for a new pod.
    weighted: BTreeSet<String>,
}

impl Cluster {
    /// Returns all nodes, sorted by name.
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// Returns the node with this name, or `None` if the node is not in the cache.
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        let index = self.node_index(name).ok()?;
        Some(&self.nodes[index])
    }

    /// Returns the index of the named node in [`Self::nodes`]. If the node is not in the cache, the
    /// error contains the index at which the node would be inserted.
    pub(crate) fn node_index(&self, name: &str) -> Result<usize, usize> {
        self.nodes.binary_search_by(|node| node.name().cmp(name))
    }

    /// Returns the indexes of the nodes that have changed since the cluster had this `version`.
    pub(crate) fn nodes_changed_since(&self, version: u64) -> impl Iterator<Item = usize> {
        let node_versions = &self.versions.by_node;
        (0..node_versions.len()).filter(move |&index| node_versions[index] > version)
    }

    /// Returns the cluster's current version, which grows with each change to a node or its pods.
    pub(crate) fn version(&self) -> u64 {
        self.versions.latest
    }

    /// Returns the cluster's version number at the last change that affected all nodes, such as
    /// adding a node. Filter results and scores from before that change are invalid.
    pub(crate) fn cluster_wide_change_version(&self) -> u64 {
        self.versions.structure
    }

    /// Returns all pods that have a node. A pod is included as soon as the scheduler has chosen its
    /// node, even if the API does not show the binding yet.
    pub fn pods(&self) -> impl Iterator<Item = &Arc<PodInfo>> + Clone {
        self.pods.values()
    }

    /// Returns the pod with this UID, if the pod is bound or assumed.
    pub(crate) fn pod_by_uid(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid)
    }

    /// Returns `true` if any bound or assumed pod has a lower priority than `priority`.
    pub(crate) fn has_pod_below_priority(&self, priority: i32) -> bool {
        let lowest_priority = self.pod_counts_by_priority.keys().next();
        lowest_priority.is_some_and(|lowest| *lowest < priority)
    }

    /// Returns the topology keys that pods have used in their required anti-affinity.
    pub(crate) fn anti_affinity_keys(&self) -> impl Iterator<Item = &String> {
        self.topology_keys.anti_affinity.iter()
    }

    /// Returns the topology keys of the existing pods' weighted affinity terms. These terms raise
    /// or lower a node's score for a new pod.
    pub(crate) fn weighted_affinity_keys(&self) -> impl Iterator<Item = &String> {
        self.topology_keys.weighted.iter()
    }

    /// Returns the container images of `pod`, each with the fraction of the nodes that have the
    /// image.
    pub(crate) fn fraction_of_nodes_per_image(&self, pod: &PodInfo) -> ImageShares {
        self.images.fraction_of_nodes_per_image(pod, self.nodes.len())
    }

    /// Returns the cached claims, volumes and StorageClasses.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// Returns the cached claims, volumes and StorageClasses, so that the caller can update them.
    pub(crate) fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    /// Returns what the pod's claims require of a node. Fails if a claim has a problem that no node
    /// can solve, for example if the claim does not exist.
    pub(crate) fn claim_requirements(&self, pod: &PodInfo) -> Result<Wants<'_>, ClaimError> {
        self.resource_claims.check_resource_claims_exist(pod)?;

        // Only one pod may use a claim with the access mode `ReadWriteOncePod`. So collect the pods
        // that could already have such a claim. These are all pods that have a node, and the
        // nominated pods with at least the priority of `pod`.
        let nominees = self.nominees.values().map(|nominee| &nominee.pod);
        let preceding_nominees = nominees.filter(|nominee| nominee.priority >= pod.priority);
        let competing_pods = self.pods.values().chain(preceding_nominees);
        self.volumes.node_requirements_of_pod_claims(pod, competing_pods)
    }

    /// Returns the cached PodDisruptionBudgets.
    pub fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    /// Returns the cached PodDisruptionBudgets, so that the caller can update them.
    pub(crate) fn budgets_mut(&mut self) -> &mut Budgets {
        &mut self.budgets
    }

    /// Returns the labels of the named namespace, or `None` if the namespace is not in the cache.
    pub(crate) fn namespace_labels(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Returns `true` if a term of a pod affinity or anti-affinity selects `pod`.
    pub(crate) fn term_selects_pod(&self, term: &Term, pod: &PodInfo) -> bool {
        term.selects_pod(&pod.namespace, &pod.labels, || self.namespace_labels(&pod.namespace))
    }

    /// Adds or replaces a node. Returns `true` if the change may affect which pods fit on the node.
    /// A heartbeat or a newly pulled image is not such a change.
    pub fn upsert_node(&mut self, node: &Node) -> bool {
        let properties = Properties::from_node(node);
        let storage_changed = self.volumes.upsert_node(node);

        match self.node_index(&properties.name) {
            Ok(index) => self.update_node(index, properties, storage_changed),
            Err(index) => {
                self.insert_node(index, properties);
                true
            }
        }
    }

    /// Replaces the properties of the node at `index`. Returns `true` if the change may affect
    /// which pods fit on the node.
    ///
    /// `storage_changed` says whether the node has gained or lost the ability to store local
    /// volumes.
    fn update_node(&mut self, index: usize, new: Properties, storage_changed: bool) -> bool {
        let old = Arc::clone(&self.nodes[index].properties);
        if *old == new && !storage_changed {
            return false;
        }
        let labels_changed = old.labels != new.labels;
        let may_fit_other_pods = storage_changed || !old.fits_same_pods(&new);

        self.images.remove_node(&old);
        self.images.add_node(&new);
        self.nodes[index].properties = Arc::new(new);

        self.versions.mark_node_changed(index);
        // A new label can move the node to another zone, which affects the other nodes too.
        if labels_changed {
            self.versions.record_cluster_wide_change();
        }
        may_fit_other_pods
    }

    /// Inserts a new node at `index` of the sorted list of nodes.
    fn insert_node(&mut self, index: usize, properties: Properties) {
        self.images.add_node(&properties);
        let mut node = NodeInfo {
            properties: Arc::new(properties),
            restricted_namespaces: self.restricted_namespaces.clone(),
            ..NodeInfo::default()
        };

        // Pending pods may have been nominated for this node before the node was in the cache. Add
        // them to the node now.
        for nominee in self.nominees.values() {
            if nominee.node == node.name() {
                node.nominees.push(nominee.pod.clone());
            }
        }

        // The cache may have received pods that run on this node before it received the node. Add
        // these pods to the node now.
        let is_on_node = |uid: &&String| {
            self.pods.get(*uid).is_some_and(|pod| pod.node.as_deref() == Some(node.name()))
        };
        let uids: Vec<String> =
            self.pods_on_unknown_nodes.iter().filter(is_on_node).cloned().collect();
        for uid in uids {
            self.pods_on_unknown_nodes.remove(&uid);
            if let Some(pod) = self.pods.get(&uid) {
                node.add(pod.clone());
            }
        }

        // The insertion shifts the indexes of other nodes, so the cached filter results and scores
        // of all nodes become invalid.
        self.nodes.insert(index, node);
        self.versions.record_cluster_wide_change();
        self.versions.by_node.insert(index, self.versions.latest);
    }

    /// Removes a node. The node's pods remain in the cache until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Ok(index) = self.node_index(name) else { return };
        let node = self.nodes.remove(index);
        self.versions.by_node.remove(index);

        self.volumes.remove_node(name);
        self.images.remove_node(&node.properties);
        for pod in &node.pods {
            self.pods_on_unknown_nodes.insert(pod.uid.clone());
        }
        self.versions.record_cluster_wide_change();
    }

    /// Adds the topology keys of the pod's affinity and anti-affinity terms to
    /// `self.topology_keys`.
    fn add_topology_keys(&mut self, pod: &PodInfo) {
        let mut has_new_key = false;
        for term in pod.required_anti_affinity() {
            has_new_key |= self.topology_keys.anti_affinity.insert(term.topology_key.clone());
        }
        for (term, _weight) in pod.weighted_affinity_terms() {
            has_new_key |= self.topology_keys.weighted.insert(term.topology_key.clone());
        }

        // The scheduler counts pods separately for each topology key. Its cached filter results and
        // scores have no counts for a new key, so mark them all as invalid.
        if has_new_key {
            self.versions.record_cluster_wide_change();
        }
    }

    /// Adds or replaces a pod that has a node, even if the scheduler has not written the binding
    /// yet. The pod uses the resources of its node from now on.
    pub fn upsert_pod(&mut self, pod: Arc<PodInfo>) {
        let is_unchanged = self.pods.get(&pod.uid) == Some(&pod);
        if is_unchanged {
            return;
        }

        // Remove the old copy of the pod, so that the pod's requests are counted only once.
        self.remove_pod(&pod.uid);
        self.add_topology_keys(&pod);

        if let Some(index) = self.node_index_of_pod(&pod) {
            self.nodes[index].add(pod.clone());
            self.versions.mark_node_changed(index);
        } else {
            self.pods_on_unknown_nodes.insert(pod.uid.clone());
        }

        *self.pod_counts_by_priority.entry(pod.priority).or_default() += 1;
        self.pods.insert(pod.uid.clone(), pod);
    }

    /// Removes a pod, and frees the resources that the pod used on its node. Returns `true` if the
    /// pod was in the cache.
    pub fn remove_pod(&mut self, uid: &str) -> bool {
        let Some(pod) = self.pods.remove(uid) else { return false };
        self.pods_on_unknown_nodes.remove(uid);

        if let Some(count) = self.pod_counts_by_priority.get_mut(&pod.priority) {
            *count -= 1;
            if *count == 0 {
                self.pod_counts_by_priority.remove(&pod.priority);
            }
        }

        if let Some(index) = self.node_index_of_pod(&pod) {
            let was_on_node = self.nodes[index].remove(uid);
            if was_on_node {
                self.versions.mark_node_changed(index);
            }
        }
        true
    }

    /// Returns the index of the pod's node, or `None` if the pod has no node that is in the cache.
    fn node_index_of_pod(&self, pod: &PodInfo) -> Option<usize> {
        let name = pod.node.as_deref()?;
        self.node_index(name).ok()
    }

    /// Nominates `pod` for `node`. This reserves room for the pod on the node, until
    /// [`Self::withdraw`] is called.
    pub(crate) fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        // A pod can be nominated for only one node at a time.
        self.withdraw(&pod.uid);
        self.add_topology_keys(&pod);

        let nominee = NominatedPod { pod: pod.clone(), node: node.to_owned() };
        self.nominees.insert(pod.uid.clone(), nominee);
        if let Ok(index) = self.node_index(node) {
            self.nodes[index].nominees.push(pod);
            self.versions.mark_node_changed(index);
        }
    }

    /// Withdraws the nomination of the pod with this UID, and so frees the room that was reserved
    /// for the pod. Returns the name of the nominated node, or `None` if the pod was not nominated.
    pub(crate) fn withdraw(&mut self, uid: &str) -> Option<String> {
        let nominee = self.nominees.remove(uid)?;
        if let Ok(index) = self.node_index(&nominee.node) {
            self.nodes[index].nominees.retain(|pod| pod.uid != uid);
            self.versions.mark_node_changed(index);
        }
        Some(nominee.node)
    }

    /// Withdraws the nominations of all pods, so that no room is reserved on any node.
    pub(crate) fn withdraw_all_nominations(&mut self) {
        let uids: Vec<String> = self.nominees.keys().cloned().collect();
        for uid in uids {
            self.withdraw(&uid);
        }
    }

    /// Returns the name of the node on which room is reserved for the pod with this UID.
    pub(crate) fn nominated_node(&self, uid: &str) -> Option<&str> {
        self.nominees.get(uid).map(|nominee| nominee.node.as_str())
    }

    /// Adds or replaces a namespace. Returns `true` if the namespace is new, or if its labels have
    /// changed.
    pub(crate) fn upsert_namespace(&mut self, namespace: &Namespace) -> bool {
        let Some(name) = &namespace.metadata.name else { return false };
        let labels = namespace.metadata.labels.clone().unwrap_or_default();
        let labels_changed = self.namespaces.get(name) != Some(&labels);
        self.namespaces.insert(name.clone(), labels);

        // Affinity terms select namespaces by their labels, so the change may affect every node.
        if labels_changed {
            self.versions.record_cluster_wide_change();
        }
        labels_changed
    }

    /// Finds the namespaces whose pods must not run on a node with a kubelet. Returns `true` if
    /// they have changed.
    pub(crate) fn update_restricted_namespaces(&mut self) -> bool {
        let Some(mut restricted) = self.network_policies.namespaces() else { return false };
        for (name, labels) in &self.namespaces {
            if labels.contains_key(skiff_api::account::LABEL) {
                restricted.insert(name.clone());
            }
        }
        if *self.restricted_namespaces == restricted {
            return false;
        }

        self.restricted_namespaces = Arc::new(restricted);
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.restricted_namespaces = self.restricted_namespaces.clone();
            if node.properties.runs_kubelet {
                self.versions.mark_node_changed(index);
            }
        }
        true
    }

    /// Removes a namespace from the cache.
    pub(crate) fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod_info::PodSpecDeduplicator;
    use crate::testing::{node, pod};

    #[test]
    fn requests_count_in_any_order_of_pod_and_node_events() {
        let bound = |name: &str| {
            let mut info = pod(
                name,
                json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]}),
            );
            info.node = Some("n".into());
            Arc::new(info)
        };
        let mut cluster = Cluster::default();
        cluster.upsert_pod(bound("early"));
        cluster.upsert_node(&node("n", json!({})));
        cluster.upsert_pod(bound("late"));
        cluster.upsert_pod(bound("late"));
        assert_eq!(cluster.node("n").unwrap().requested.cpu_milli, 2000);
        assert!(cluster.remove_pod("early"));
        assert!(!cluster.remove_pod("early"));
        assert_eq!(cluster.node("n").unwrap().requested.cpu_milli, 1000);
    }

    #[test]
    fn replicas_share_the_reduced_spec() {
        let replica = |name: &str| {
            let volumes = json!([
                {"name": format!("token-{name}"), "emptyDir": {}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
            ]);
            let mounts = json!([{"name": format!("token-{name}"), "mountPath": "/t"}]);
            let containers = json!([{"name": "c", "command": ["sleep"], "volumeMounts": mounts}]);
            pod(name, json!({"volumes": volumes, "containers": containers}))
        };
        let mut specs = PodSpecDeduplicator::default();
        let mut first = replica("a");
        let mut second = replica("b");
        specs.deduplicate_pod_spec("set", &mut first);
        specs.deduplicate_pod_spec("set", &mut second);
        assert!(Arc::ptr_eq(&first.spec, &second.spec));
        let volume_names: Vec<&str> =
            first.spec.volumes.iter().flatten().map(|volume| volume.name.as_str()).collect();
        assert_eq!(
            volume_names,
            ["data"],
            "the reduced spec must keep only the volumes that use a claim"
        );
    }

    #[test]
    fn a_heartbeat_is_not_a_change() {
        let mut cluster = Cluster::default();
        assert!(cluster.upsert_node(&node("n", json!({}))));
        let mut heartbeat = node("n", json!({}));
        heartbeat.metadata.resource_version = Some("2".into());
        assert!(!cluster.upsert_node(&heartbeat));
        let images = json!({"status": {"images": [{"names": ["web:1"], "sizeBytes": 1}]}});
        assert!(!cluster.upsert_node(&node("n", images)), "an image frees no resources");
        assert_eq!(cluster.node("n").unwrap().properties.images.len(), 1);
        assert!(cluster.upsert_node(&node("n", json!({"metadata": {"labels": {"disk": "ssd"}}}))));
    }
}
