//! A node with its pods, reduced to the data that the scheduler needs.
//!
//! For every decision, the scheduler must know how much room each node has left. A Node object does
//! not contain this number, because it follows from the requests of the node's pods. So
//! [`NodeInfo`] keeps each node together with its pods, and updates the sum of their requests
//! whenever a pod is added or removed.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};
use skiff_api::node::is_version_of_kubelet;
use skiff_api::placement::NodeView;
use skiff_api::quantity::Quantity;

use crate::pod_info::{Labels, PodInfo};
use crate::resources::Resources;

/// The fields of a Node object that the scheduler needs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Properties {
    /// The node's `metadata.name`.
    pub name: String,
    /// The node's `metadata.labels`.
    pub labels: Labels,
    /// The node's `spec.taints`.
    pub taints: Vec<Taint>,
    /// The node's `spec.unschedulable`, which `kubectl cordon` sets.
    pub unschedulable: bool,
    /// The total amounts of CPU, memory and other resources that pods may use on this node. They
    /// come from the Node's `status.allocatable`.
    pub allocatable: Resources,
    /// The maximum number of pods that may run on the node.
    pub max_pods: usize,
    /// The container images that the node already has. Each image name maps to the image's size in
    /// bytes.
    pub images: HashMap<String, i64>,
    /// Whether the node runs Kubernetes' kubelet instead of Skiff's agent.
    pub runs_kubelet: bool,
}

impl Properties {
    /// Copies the fields that the scheduler needs from a Node object.
    pub(crate) fn from_node(node: &Node) -> Self {
        let spec = node.spec.clone().unwrap_or_default();

        // If the node reports no allocatable resources, pods may use the node's whole capacity.
        let status = node.status.as_ref();
        let allocatable =
            status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));

        // The maximum number of pods is listed like a resource, under the name `pods`.
        let pod_limit = allocatable.and_then(|resources| resources.get("pods"));
        let pod_limit = pod_limit.and_then(|amount| amount.0.parse::<Quantity>().ok());
        let max_pods = pod_limit.and_then(|amount| usize::try_from(amount.units()).ok());

        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: spec.taints.unwrap_or_default(),
            unschedulable: spec.unschedulable.unwrap_or(false),
            max_pods: max_pods.unwrap_or(0),
            allocatable: allocatable.map(Resources::from_list).unwrap_or_default(),
            images: image_sizes(node),
            runs_kubelet: runs_kubelet(node),
        }
    }

    /// Returns `true` if two empty nodes with these properties would accept the same pods.
    pub(crate) fn fits_same_pods(&self, other: &Self) -> bool {
        self.labels == other.labels
            && self.taints == other.taints
            && self.unschedulable == other.unschedulable
            && self.allocatable == other.allocatable
            && self.max_pods == other.max_pods
            && self.runs_kubelet == other.runs_kubelet
    }
}

/// Returns `true` if `node` reports a version that is not Skiff's.
pub(crate) fn runs_kubelet(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    let version = info.map(|info| info.kubelet_version.as_str()).unwrap_or_default();
    is_version_of_kubelet(version)
}

/// Returns the size in bytes of each container image on `node`, by image name. An image with
/// several names has an entry for each name.
fn image_sizes(node: &Node) -> HashMap<String, i64> {
    let images = node.status.as_ref().and_then(|status| status.images.as_deref());

    let mut sizes = HashMap::new();
    for image in images.unwrap_or_default() {
        for name in image.names.iter().flatten() {
            sizes.insert(name.clone(), image.size_bytes.unwrap_or(0));
        }
    }
    sizes
}

/// A node with its pods and the sum of their resource requests.
///
/// A `NodeInfo` is cheap to clone. The scheduler changes clones to test whether a pod would fit.
/// For example, it removes the victims of a preemption, or adds the pending pods that have room
/// reserved on the node.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// The fields that were copied from the Node object.
    pub properties: Arc<Properties>,
    /// The pods that are bound to the node or assumed on the node.
    pub pods: Vec<Arc<PodInfo>>,
    /// The pending pods that have room reserved on this node.
    pub nominees: Vec<Arc<PodInfo>>,
    /// The sum of the resource requests of the node's pods.
    pub requested: Resources,
    /// The CPU (in millicores) and the memory (in bytes) that count as used when the node is
    /// scored. Unlike `requested`, these sums include default amounts for containers without
    /// requests.
    pub nominal: (i64, i64),
    /// The namespaces whose pods need network rules that only Skiff's agent enforces. All nodes
    /// share this set. It is empty until the cluster has a node with a kubelet.
    pub restricted_namespaces: Arc<BTreeSet<String>>,
}

impl NodeInfo {
    /// Returns the node's name.
    pub fn name(&self) -> &str {
        &self.properties.name
    }

    /// Returns the value of the node's label `key`. If `key` is a topology key, this value
    /// identifies the node's topology domain, such as its zone.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.properties.labels.get(key).map(String::as_str)
    }

    /// Returns the node's name and labels, for matching against node selectors and node affinity.
    pub fn view(&self) -> NodeView<'_> {
        NodeView { name: self.name(), labels: &self.properties.labels }
    }

    /// Adds a pod to the node, and counts the pod's requests as used.
    pub fn add(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);

        let (pod_cpu, pod_memory) = pod.requests_for_scoring();
        let (used_cpu, used_memory) = self.nominal;
        self.nominal = (used_cpu.saturating_add(pod_cpu), used_memory.saturating_add(pod_memory));

        self.pods.push(pod);
    }

    /// Removes the pod that has the given `uid` from this node's list of pods, and frees the pod's
    /// resources. Returns `true` if the pod was in the list.
    pub fn remove(&mut self, uid: &str) -> bool {
        // Search from the end, because a simulated preemption often removes the pod that it has
        // just added.
        let Some(index) = self.pods.iter().rposition(|pod| pod.uid == uid) else { return false };
        let pod = self.pods.swap_remove(index);
        self.subtract_requests(&pod);
        true
    }

    /// Subtracts the requests of a removed pod from the resources that are used on the node.
    fn subtract_requests(&mut self, pod: &PodInfo) {
        self.requested.subtract(&pod.requests);

        let (pod_cpu, pod_memory) = pod.requests_for_scoring();
        let (used_cpu, used_memory) = self.nominal;
        self.nominal = (used_cpu - pod_cpu, used_memory - pod_memory);
    }

    /// Simulates the removal of the pods that `should_remove` selects. Returns a copy of the node
    /// without these pods, and the list of the removed pods.
    pub fn without(&self, should_remove: impl Fn(&PodInfo) -> bool) -> (Self, Vec<Arc<PodInfo>>) {
        let (removed, remaining): (Vec<_>, Vec<_>) =
            self.pods.iter().cloned().partition(|pod| should_remove(pod));

        let mut node = Self {
            properties: self.properties.clone(),
            nominees: self.nominees.clone(),
            requested: self.requested.clone(),
            nominal: self.nominal,
            restricted_namespaces: self.restricted_namespaces.clone(),
            pods: remaining,
        };
        for pod in &removed {
            node.subtract_requests(pod);
        }
        (node, removed)
    }

    /// Returns a copy of the node that includes its nominated pods with at least this `priority`. A
    /// nominated pod is a pending pod that has room reserved on the node. A new pod with this
    /// priority must not take that room.
    ///
    /// Returns `None` if the node has no such pod, so that the caller can use the node itself.
    pub(crate) fn with_nominees(&self, priority: i32) -> Option<Self> {
        let mut simulated_node: Option<Self> = None;
        for nominee in &self.nominees {
            if nominee.priority >= priority {
                // Copy the node only when the first pod must be added, because most nodes have no
                // nominated pods.
                let node = simulated_node.get_or_insert_with(|| self.clone());
                node.add(nominee.clone());
            }
        }
        simulated_node
    }
}
