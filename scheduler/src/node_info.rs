//! A node with its pods, reduced to the data that scheduling needs.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Taint};
use skiff_api::placement::NodeView;
use skiff_api::quantity::Quantity;

use crate::pod_info::{Labels, PodInfo};
use crate::resources::Resources;

/// Properties of a node, reduced to the data that scheduling needs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Properties {
    /// `metadata.name`.
    pub name: String,
    /// `metadata.labels`.
    pub labels: Labels,
    /// `spec.taints`.
    pub taints: Vec<Taint>,
    /// `spec.unschedulable`, set by `kubectl cordon`.
    pub unschedulable: bool,
    /// `status.allocatable`.
    pub allocatable: Resources,
    /// Maximum number of pods.
    pub max_pods: usize,
    /// Names of its images, with their sizes in bytes.
    pub images: HashMap<String, i64>,
}

impl Properties {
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
        }
    }

    /// Whether both would fit the same pods if they were empty.
    pub(crate) fn fits_same_pods(&self, other: &Self) -> bool {
        self.labels == other.labels
            && self.taints == other.taints
            && self.unschedulable == other.unschedulable
            && self.allocatable == other.allocatable
            && self.max_pods == other.max_pods
    }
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

/// A node with its pods. A clone is cheap: a simulated node, without the victims
/// of a preemption or with its nominees.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    /// The node itself.
    pub properties: Arc<Properties>,
    /// Its pods.
    pub pods: Vec<Arc<PodInfo>>,
    /// Pods for which room is kept here.
    pub nominees: Vec<Arc<PodInfo>>,
    /// Sum of its pods' requests.
    pub requested: Resources,
    /// Sum of CPU and memory with which its pods are scored.
    pub nominal: (i64, i64),
}

impl NodeInfo {
    /// Its name.
    pub fn name(&self) -> &str {
        &self.properties.name
    }

    /// The value of its label `key`, which is its topology domain.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.properties.labels.get(key).map(String::as_str)
    }

    /// The node as selectors see it.
    pub fn view(&self) -> NodeView<'_> {
        NodeView { name: self.name(), labels: &self.properties.labels }
    }

    /// Adds a pod.
    pub fn add(&mut self, pod: Arc<PodInfo>) {
        self.requested.add(&pod.requests);

        let (pod_cpu, pod_memory) = pod.requests_for_scoring();
        let (used_cpu, used_memory) = self.nominal;
        self.nominal = (used_cpu.saturating_add(pod_cpu), used_memory.saturating_add(pod_memory));

        self.pods.push(pod);
    }

    /// Removes a pod. Returns whether it was there.
    pub fn remove(&mut self, uid: &str) -> bool {
        // A preemption often removes the pod that it has just added.
        let Some(index) = self.pods.iter().rposition(|pod| pod.uid == uid) else { return false };
        let pod = self.pods.swap_remove(index);
        self.subtract_requests(&pod);
        true
    }

    /// Subtracts the resources of a pod that is gone.
    fn subtract_requests(&mut self, pod: &PodInfo) {
        self.requested.subtract(&pod.requests);

        let (pod_cpu, pod_memory) = pod.requests_for_scoring();
        let (used_cpu, used_memory) = self.nominal;
        self.nominal = (used_cpu - pod_cpu, used_memory - pod_memory);
    }

    /// The node without the pods that `goes` selects, and these pods.
    pub fn without(&self, should_remove: impl Fn(&PodInfo) -> bool) -> (Self, Vec<Arc<PodInfo>>) {
        let (removed, remaining): (Vec<_>, Vec<_>) =
            self.pods.iter().cloned().partition(|pod| should_remove(pod));

        let mut node = Self {
            properties: self.properties.clone(),
            nominees: self.nominees.clone(),
            requested: self.requested.clone(),
            nominal: self.nominal,
            pods: remaining,
        };
        for pod in &removed {
            node.subtract_requests(pod);
        }
        (node, removed)
    }

    /// The node as a pod of this priority must see it: with the nominees that it
    /// may not displace. `None` if there are none.
    pub fn with_nominees(&self, priority: i32) -> Option<Self> {
        let mut simulated_node: Option<Self> = None;
        for nominee in &self.nominees {
            if nominee.priority >= priority {
                // Most nodes have no nominees, so the node is copied only when it has to change.
                let node = simulated_node.get_or_insert_with(|| self.clone());
                node.add(nominee.clone());
            }
        }
        simulated_node
    }
}
