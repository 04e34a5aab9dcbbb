//! Cached state of the cluster, the basis of all decisions.
//!
//! Each event updates one object. A pod uses resources of its node as soon as
//! it is assigned, before the binding is written; otherwise two successive pods
//! could take the same free core. For the same reason the room that a preemption
//! makes is kept for its pod, the nominee of the node.
//!
//! Every change of a node or its pods gives the node a new version, so that
//! `assessment.rs` looks again only at nodes that have changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node};

use crate::affinity::Term;
use crate::budgets::Budgets;
use crate::images::{ImageCounts, Shares};
pub use crate::node_info::{NodeInfo, Properties};
pub use crate::pod_info::{Labels, PodInfo};
use crate::resource_claims::ResourceClaims;
use crate::services::Services;
use crate::volumes::{ClaimError, Volumes, Wants};

/// Nodes, their pods, labels of namespaces, volumes and disruption budgets.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// By name.
    nodes: Vec<NodeInfo>,
    /// The version of each node.
    versions: Vec<u64>,
    version: u64,
    /// Version of the last change that affects other nodes too: a new node, a
    /// label, a namespace.
    structure: u64,
    pods: HashMap<String, Arc<PodInfo>>,
    /// Number of pods by priority.
    priorities: BTreeMap<i32, usize>,
    /// Uids of pods whose node is unknown.
    orphans: BTreeSet<String>,
    /// Pods for which room is kept, by uid, with their nodes.
    nominated: HashMap<String, (Arc<PodInfo>, String)>,
    /// Topology keys of required anti-affinity.
    anti_affinity_keys: BTreeSet<String>,
    /// Topology keys of the terms by which pods attract or repel others.
    weighted_keys: BTreeSet<String>,
    images: ImageCounts,
    pub(crate) services: Services,
    namespaces: HashMap<String, Labels>,
    volumes: Volumes,
    pub(crate) resource_claims: ResourceClaims,
    budgets: Budgets,
}

impl Cluster {
    /// All nodes in the order of their names.
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// Returns a node.
    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.position(name).ok().map(|index| &self.nodes[index])
    }

    /// Index of a node in [`Self::nodes`], or the one that it would have.
    pub(crate) fn position(&self, name: &str) -> Result<usize, usize> {
        self.nodes.binary_search_by(|node| node.name().cmp(name))
    }

    /// Indexes of the nodes that have changed after `version`.
    pub(crate) fn changed_since(&self, version: u64) -> impl Iterator<Item = usize> {
        let changed = self.versions.iter().enumerate().filter(move |(_, one)| **one > version);
        changed.map(|(index, _)| index)
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Version of the last change that affects all nodes.
    pub(crate) fn structure(&self) -> u64 {
        self.structure
    }

    fn touch(&mut self, index: usize) {
        self.version += 1;
        self.versions[index] = self.version;
    }

    fn restructure(&mut self) {
        self.version += 1;
        self.structure = self.version;
    }

    /// All pods that have a node.
    pub fn pods(&self) -> impl Iterator<Item = &Arc<PodInfo>> + Clone {
        self.pods.values()
    }

    /// The pod with this uid, if it has a node.
    pub fn pods_by_uid(&self, uid: &str) -> Option<&Arc<PodInfo>> {
        self.pods.get(uid)
    }

    /// Whether any pod has a lower priority.
    pub(crate) fn has_lower(&self, priority: i32) -> bool {
        self.priorities.first_key_value().is_some_and(|(lowest, _)| *lowest < priority)
    }

    /// Topology keys of the required anti-affinity of pods.
    pub(crate) fn anti_affinity_keys(&self) -> impl Iterator<Item = &String> {
        self.anti_affinity_keys.iter()
    }

    pub(crate) fn weighted_keys(&self) -> impl Iterator<Item = &String> {
        self.weighted_keys.iter()
    }

    pub(crate) fn image_shares(&self, pod: &PodInfo) -> Shares {
        self.images.shares(pod, self.nodes.len())
    }

    /// Claims, volumes and classes.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// Claims, volumes and classes, to update them.
    pub fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    /// The requirements of the pod's claims, or the reason why no node can meet them.
    pub(crate) fn wants(&self, pod: &PodInfo) -> Result<Wants<'_>, ClaimError> {
        self.resource_claims.check(pod)?;
        let nominees = self.nominated.values().map(|(nominee, _)| nominee);
        let ahead = nominees.filter(|nominee| nominee.priority >= pod.priority);
        self.volumes.wants_among(pod, self.pods.values().chain(ahead))
    }

    /// PodDisruptionBudgets.
    pub fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    /// PodDisruptionBudgets, to update them.
    pub fn budgets_mut(&mut self) -> &mut Budgets {
        &mut self.budgets
    }

    /// The labels of a namespace, if it is known.
    pub fn namespace_labels(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Whether an affinity term selects `pod`.
    pub(crate) fn selects(&self, term: &Term, pod: &PodInfo) -> bool {
        term.selects(&pod.namespace, &pod.labels, || self.namespace_labels(&pod.namespace))
    }

    /// Adds or replaces a node. Returns whether a change may affect which pods
    /// fit; heartbeats and new images do not.
    pub fn upsert_node(&mut self, node: &Node) -> bool {
        let new = Properties::of(node);
        let storage_changed = self.volumes.upsert_node(node);
        match self.position(&new.name) {
            Ok(index) => {
                let old = Arc::clone(&self.nodes[index].properties);
                if *old == new && !storage_changed {
                    return false;
                }
                let moved = old.labels != new.labels;
                let changed = !old.fits_same_pods(&new);
                self.images.remove(&old);
                self.images.add(&new);
                self.nodes[index].properties = Arc::new(new);
                self.touch(index);
                if moved {
                    self.restructure();
                }
                changed || storage_changed
            }
            Err(index) => {
                self.images.add(&new);
                let here = |uid: &&String| {
                    self.pods.get(*uid).is_some_and(|pod| pod.node.as_ref() == Some(&new.name))
                };
                let found: Vec<String> = self.orphans.iter().filter(here).cloned().collect();
                let nominees = self.nominated.values().filter(|(_, node)| *node == new.name);
                let mut info = NodeInfo {
                    nominees: nominees.map(|(pod, _)| pod.clone()).collect(),
                    properties: Arc::new(new),
                    ..NodeInfo::default()
                };
                for uid in found {
                    self.orphans.remove(&uid);
                    self.pods.get(&uid).into_iter().for_each(|pod| info.add(pod.clone()));
                }
                self.nodes.insert(index, info);
                self.restructure();
                self.versions.insert(index, self.version);
                true
            }
        }
    }

    /// Removes a node. Its pods are kept until they are deleted.
    pub fn remove_node(&mut self, name: &str) {
        let Ok(index) = self.position(name) else { return };
        let node = self.nodes.remove(index);
        self.versions.remove(index);
        self.volumes.remove_node(name);
        self.images.remove(&node.properties);
        self.orphans.extend(node.pods.iter().map(|pod| pod.uid.clone()));
        self.restructure();
    }

    fn add_topology_keys(&mut self, pod: &PodInfo) {
        let mut is_new = false;
        for term in pod.anti_affinity() {
            is_new |= self.anti_affinity_keys.insert(term.topology_key.clone());
        }
        for (term, _) in pod.weighted_terms() {
            is_new |= self.weighted_keys.insert(term.topology_key.clone());
        }
        if is_new {
            self.restructure();
        }
    }

    /// Adds or replaces a pod that has a node.
    pub fn upsert_pod(&mut self, pod: Arc<PodInfo>) {
        if self.pods.get(&pod.uid) == Some(&pod) {
            return;
        }
        self.remove_pod(&pod.uid);
        self.add_topology_keys(&pod);
        match pod.node.as_deref().map(|name| self.position(name)) {
            Some(Ok(index)) => {
                self.nodes[index].add(pod.clone());
                self.touch(index);
            }
            _ => drop(self.orphans.insert(pod.uid.clone())),
        }
        *self.priorities.entry(pod.priority).or_default() += 1;
        self.pods.insert(pod.uid.clone(), pod);
    }

    /// Removes a pod and frees its resources. Returns whether it existed.
    pub fn remove_pod(&mut self, uid: &str) -> bool {
        let Some(pod) = self.pods.remove(uid) else { return false };
        self.orphans.remove(uid);
        if let Some(count) = self.priorities.get_mut(&pod.priority) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&pod.priority);
            }
        }
        if let Some(Ok(index)) = pod.node.as_deref().map(|name| self.position(name))
            && self.nodes[index].remove(uid)
        {
            self.touch(index);
        }
        true
    }

    /// Keeps room for `pod` on a node, until it is withdrawn.
    pub fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.withdraw(&pod.uid);
        self.add_topology_keys(&pod);
        self.nominated.insert(pod.uid.clone(), (pod.clone(), node.to_owned()));
        if let Ok(index) = self.position(node) {
            self.nodes[index].nominees.push(pod);
            self.touch(index);
        }
    }

    /// Keeps no more room for a pod. Returns the node on which there was some.
    pub fn withdraw(&mut self, uid: &str) -> Option<String> {
        let (_, node) = self.nominated.remove(uid)?;
        if let Ok(index) = self.position(&node) {
            self.nodes[index].nominees.retain(|pod| pod.uid != uid);
            self.touch(index);
        }
        Some(node)
    }

    /// Keeps no more room for any pod.
    pub(crate) fn withdraw_all(&mut self) {
        let uids: Vec<String> = self.nominated.keys().cloned().collect();
        for uid in uids {
            self.withdraw(&uid);
        }
    }

    /// The node on which room is kept for a pod.
    pub fn nominated_node(&self, uid: &str) -> Option<&str> {
        self.nominated.get(uid).map(|(_, node)| node.as_str())
    }

    /// Adds or replaces a namespace. Returns whether its labels changed.
    pub fn upsert_namespace(&mut self, namespace: &Namespace) -> bool {
        let Some(name) = &namespace.metadata.name else { return false };
        let labels = namespace.metadata.labels.clone().unwrap_or_default();
        let changed = self.namespaces.get(name) != Some(&labels);
        self.namespaces.insert(name.clone(), labels);
        if changed {
            self.restructure();
        }
        changed
    }

    /// Removes a namespace.
    pub fn remove_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod_info::SharedSpecs;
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
        let mut specs = SharedSpecs::default();
        let mut first = replica("a");
        let mut second = replica("b");
        specs.share("set", &mut first);
        specs.share("set", &mut second);
        assert!(Arc::ptr_eq(&first.spec, &second.spec));
        let kept: Vec<&str> =
            first.spec.volumes.iter().flatten().map(|volume| volume.name.as_str()).collect();
        assert_eq!(kept, ["data"], "only claims matter");
    }

    #[test]
    fn a_heartbeat_is_not_a_change() {
        let mut cluster = Cluster::default();
        assert!(cluster.upsert_node(&node("n", json!({}))));
        let mut beat = node("n", json!({}));
        beat.metadata.resource_version = Some("2".into());
        assert!(!cluster.upsert_node(&beat));
        let images = json!({"status": {"images": [{"names": ["web:1"], "sizeBytes": 1}]}});
        assert!(!cluster.upsert_node(&node("n", images)), "an image frees no resources");
        assert_eq!(cluster.node("n").unwrap().properties.images.len(), 1);
        assert!(cluster.upsert_node(&node("n", json!({"metadata": {"labels": {"disk": "ssd"}}}))));
    }
}
