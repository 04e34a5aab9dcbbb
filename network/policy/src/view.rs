//! Caches the policies, namespaces and pods that NetworkPolicies depend on. Also records the
//! changes since the rules were last planned.
//!
//! Both the API server and this node's agent report pods. The agent's reports are needed for two
//! reasons. First, the agent knows a pod's address earlier. Second, it still runs a pod for a
//! moment after the pod was force-deleted from the API.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use serde_json::Value;

use crate::name::Name;
use crate::object::{Metadata, PodObject};
use crate::pod::{Pod, is_gateway, parse_pod_ips};
use crate::policy::{PodGroup, Policy, selects_pod};
use crate::selector::Labels;

/// The maximum length of the list of changed pods, which contains the old and the new version of
/// each pod. If more pods change, Skiff stops listing them, and matches all pods against the
/// policies' selectors again.
const MAX_RECORDED_POD_CHANGES: usize = 256;

/// The kinds of object that a `View` caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A NetworkPolicy object.
    Policy,
    /// A Namespace object.
    Namespace,
    /// A Pod object.
    Pod,
}

/// A cache of the policies, namespaces and pods that decide which connections are allowed.
#[derive(Debug, Default)]
pub struct View {
    policies: BTreeMap<Name, Policy>,
    namespaces: HashMap<Box<str>, Labels>,
    pods: BTreeMap<Name, Pod>,
    /// The pods that this node's agent has reported directly, by UID.
    attached: BTreeMap<Box<str>, Pod>,
    /// The addresses of each gateway pod. The gateway uses the host's network, so these are the
    /// addresses of its node.
    gateways: HashMap<Name, Box<[IpAddr]>>,
    pub(crate) changes: ViewChanges,
}

/// What has changed in the cache since the nftables rules were last planned.
#[derive(Debug, Default)]
pub(crate) struct ViewChanges {
    pub(crate) policies: bool,
    /// The old and the new state of each changed pod.
    pub(crate) pods: Vec<Pod>,
    /// True if it is not known exactly which pods have changed. All pods must then be matched
    /// against the policies' selectors again.
    pub(crate) all_pods: bool,
}

impl ViewChanges {
    fn record_pod_change(&mut self, old: Option<Pod>, new: Option<Pod>) {
        self.all_pods |= self.pods.len() >= MAX_RECORDED_POD_CHANGES;
        if !self.all_pods && old != new {
            self.pods.extend(old.into_iter().chain(new));
        }
    }
}

impl View {
    /// Adds a NetworkPolicy, Namespace or Pod to this cache, or updates its cached copy.
    pub fn put(&mut self, kind: Kind, object: &Value) {
        match kind {
            Kind::Policy => {
                let name = Name::of(object);
                let policy = Policy::read(&name, object);
                self.policies.insert(name, policy);
                self.changes.policies = true;
            }
            Kind::Namespace => {
                let Metadata { name, labels, .. } = Metadata::of(object);
                let old = self.namespaces.insert(name, labels.clone());
                self.changes.all_pods |= old != Some(labels);
            }
            Kind::Pod => self.put_pod(PodObject::read(object)),
        }
    }

    fn put_pod(&mut self, object: PodObject) {
        let metadata = &object.metadata;
        let name = Name { namespace: metadata.namespace.clone(), name: metadata.name.clone() };
        if is_gateway(&object) {
            self.remove(Kind::Pod, &name);
            self.gateways.insert(name, parse_pod_ips(&object.status));
            self.changes.policies = true;
            return;
        }

        let Some(pod) = Pod::from_object(object) else { return self.remove(Kind::Pod, &name) };
        let attached = self.attached.get(&pod.uid).cloned();
        self.changes.record_pod_change(self.pods.insert(name, pod.clone()), Some(pod));
        if let Some(attached) = attached {
            self.attach_local_pod(attached);
        }
    }

    /// Removes an object.
    pub fn remove(&mut self, kind: Kind, name: &Name) {
        match kind {
            Kind::Policy => self.changes.policies |= self.policies.remove(name).is_some(),
            Kind::Namespace => {
                self.changes.all_pods |= self.namespaces.remove(&name.name).is_some()
            }
            Kind::Pod => {
                self.changes.policies |= self.gateways.remove(name).is_some();
                self.changes.record_pod_change(self.pods.remove(name), None);
            }
        }
    }

    /// Removes the cached objects of `kind` that are not in `listed`, which is a new complete list
    /// from the API server.
    pub(crate) fn remove_objects_missing_from_list(&mut self, kind: Kind, listed: &BTreeSet<Name>) {
        let unscoped = |name: &str| Name { name: name.into(), ..Name::default() };
        match kind {
            Kind::Policy => self.policies.retain(|name, _| listed.contains(name)),
            Kind::Namespace => {
                self.namespaces.retain(|name, _| listed.contains(&unscoped(name)));
                self.namespaces.shrink_to_fit();
            }
            Kind::Pod => {
                self.pods.retain(|name, _| listed.contains(name));
                self.gateways.retain(|name, _| listed.contains(name));
            }
        }
        self.changes.all_pods = true;
    }

    /// Adds a pod that this node's agent has reported. If the API server has reported the same pod,
    /// the labels from the API server replace the labels from the agent.
    pub(crate) fn attach_local_pod(&mut self, mut pod: Pod) {
        if let Some(known) = self.pods.get(&pod.name).filter(|known| known.uid == pod.uid) {
            pod.labels = known.labels.clone();
        }
        self.changes
            .record_pod_change(self.attached.insert(pod.uid.clone(), pod.clone()), Some(pod));
    }

    pub(crate) fn detach_local_pod(&mut self, uid: &str) {
        self.changes.record_pod_change(self.attached.remove(uid), None);
    }

    pub(crate) fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// Iterates over all pods. A pod of this node may appear twice, because both the API server and
    /// the agent report it.
    pub fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.values().chain(self.attached.values())
    }

    pub(crate) fn gateway_addresses(&self) -> BTreeSet<IpAddr> {
        self.gateways.values().flat_map(|addresses| addresses.iter().copied()).collect()
    }

    /// Returns the pods of this node. Each UID appears only once.
    pub(crate) fn local_pods(&self, node: &str) -> Vec<&Pod> {
        let mut listed: Vec<_> = self.pods.values().filter(|pod| &*pod.node == node).collect();
        // Only the last pod with each UID is kept below, so sort mirror pods first. A mirror pod's
        // UID comes from an annotation, which a user could forge. A forged mirror pod must not
        // displace a real pod, which would then lose its NetworkPolicy rules.
        listed.sort_by_key(|pod| !pod.is_mirror);
        let mut by_uid = BTreeMap::new();
        by_uid.extend(listed.into_iter().chain(self.attached.values()).map(|pod| (&pod.uid, pod)));
        by_uid.into_values().collect()
    }

    /// The policies that select a pod, in the order of their names.
    pub(crate) fn policies_selecting(&self, pod: &Pod) -> Vec<(&Name, &Policy)> {
        let first = Name { namespace: pod.name.namespace.clone(), ..Name::default() };
        let policies = self.policies.range(first..);
        let policies = policies.take_while(|(name, _)| name.namespace == pod.name.namespace);
        policies.filter(|(_, policy)| policy.pods.matches(&pod.labels)).collect()
    }

    pub(crate) fn is_group_member(&self, group: &PodGroup, pod: &Pod) -> bool {
        let namespace = &pod.name.namespace;
        match group {
            PodGroup::Selected(pairs) => {
                selects_pod(pairs, namespace, || self.namespaces.get(namespace), &pod.labels)
            }
            PodGroup::WithPort(protocol, name) => {
                pod.port_numbers_for_name(*protocol, name).next().is_some()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, app: &str) -> Value {
        let metadata = json!({"namespace": "a", "name": name, "uid": name, "labels": {"app": app}});
        json!({"metadata": metadata, "spec": {"nodeName": "here"}})
    }

    #[test]
    fn a_deleted_pod_keeps_its_last_labels_until_it_is_detached() {
        let mut view = View::default();
        view.attach_local_pod(Pod::read(&pod("web", "old")).unwrap());
        let relabelled = pod("web", "new");
        view.put(Kind::Pod, &relabelled);
        view.remove(Kind::Pod, &Name::of(&relabelled));
        assert_eq!(view.local_pods("here"), [&Pod::read(&relabelled).unwrap()]);
        view.detach_local_pod("web");
        assert!(view.local_pods("here").is_empty());
    }

    #[test]
    fn a_mirror_annotation_does_not_replace_another_pod() {
        let mut view = View::default();
        let web = pod("web", "web");
        let mut other = pod("x", "other");
        other["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "web"});
        view.put(Kind::Pod, &web);
        view.put(Kind::Pod, &other);
        assert_eq!(view.local_pods("here"), [&Pod::read(&web).unwrap()]);
    }
}
