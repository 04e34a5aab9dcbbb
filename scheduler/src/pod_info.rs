//! A pod, reduced to the data that the scheduler needs.
//!
//! The scheduler keeps every unfinished pod of the cluster in memory. Complete Pod objects would
//! take too much memory, and their fields would have to be parsed again for every node. So
//! [`PodInfo`] contains only the fields that affect placement, in a form that is quick to check.
//! [`PodSpecDeduplicator`] saves more memory, because it lets replicas share one copy of their spec.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{
    Container, EphemeralVolumeSource, Pod, PodSpec, ResourceRequirements, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use skiff_api::pod;

use crate::affinity::{Term, Terms};
use crate::resources::Resources;

/// The type of a pod condition. It says that the pod is about to be deleted because of a
/// disruption, such as a preemption.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// When the scheduler preempts a pod, it gives the pod the condition `DisruptionTarget`. This is
/// the value of that condition's field `reason`.
pub(crate) const PREEMPTED: &str = "PreemptionByScheduler";

/// The kinds of owners whose pods the scheduler spreads over the nodes by default.
const SPREAD_OWNER_KINDS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

/// The labels of an object, as a map from key to value.
pub type Labels = BTreeMap<String, String>;

/// A pod, reduced to the data that the scheduler needs.
#[derive(Debug, Clone, PartialEq)]
pub struct PodInfo {
    /// The pod's `metadata.uid`.
    pub uid: String,
    /// The pod's `metadata.namespace`.
    pub namespace: String,
    /// The pod's `metadata.name`.
    pub name: String,
    /// The pod's `metadata.generation`.
    pub generation: Option<i64>,
    /// The pod's `metadata.labels`.
    pub labels: Labels,
    /// The UID of the pod's controlling owner, if the owner is a ReplicaSet, ReplicationController
    /// or StatefulSet. The pods of such an owner are spread over the nodes by default.
    pub owner: Option<String>,
    /// The pod's `spec.priority`. Pods with a higher priority are scheduled first.
    pub priority: i32,
    /// The total resources that the pod requests.
    pub requests: Resources,
    /// The name of the pod's node. It is set as soon as the scheduler has chosen a node, even
    /// before the binding is written to the API.
    pub node: Option<String>,
    /// Whether the pod has a deletion timestamp. A terminating pod still uses the resources of its
    /// node.
    pub terminating: bool,
    /// Whether the pod is the victim of a preemption. Such a pod has the condition
    /// `DisruptionTarget` with the reason `PreemptionByScheduler`.
    pub preempted: bool,
    /// Whether the pod's `spec.preemptionPolicy` allows the pod to preempt other pods.
    pub may_preempt: bool,
    /// The pod's `status.startTime`, in seconds since the Unix epoch. A pod that has not started
    /// has the value `i64::MAX`, so that it counts as the youngest pod.
    pub started: i64,
    /// The parts of the pod's spec that the scheduler reads.
    pub spec: Arc<PodSpec>,
    /// The pod's affinity and anti-affinity to other pods, with parsed selectors. The value is
    /// `None` if the pod has no such terms.
    pub terms: Option<Arc<Terms>>,
}

impl PodInfo {
    /// Copies the data that the scheduler needs from a Pod object. Returns `None` if the pod has no
    /// UID or no spec.
    pub fn of(pod: &Pod) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let meta = &pod.metadata;
        let uid = meta.uid.clone()?;
        let namespace = meta.namespace.as_deref().unwrap_or_default();

        let spread_owner = controlling_owner(pod)
            .filter(|owner| SPREAD_OWNER_KINDS.contains(&owner.kind.as_str()));
        let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref());

        Some(Self {
            uid,
            namespace: namespace.to_owned(),
            name: meta.name.clone().unwrap_or_default(),
            generation: meta.generation,
            labels: meta.labels.clone().unwrap_or_default(),
            owner: spread_owner.map(|owner| owner.uid.clone()),
            priority: spec.priority.unwrap_or(0),
            requests: Resources::requested_by(spec, pod.status.as_ref()),
            node: spec.node_name.clone().filter(|name| !name.is_empty()),
            terminating: meta.deletion_timestamp.is_some(),
            preempted: is_preempted(pod),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            started: start_time.map_or(i64::MAX, |time| time.0.as_second()),
            spec: Arc::new(spec_for_placement(spec)),
            terms: Terms::from_pod_spec(spec, namespace).map(Arc::new),
        })
    }

    /// Returns `true` if both pods have the same scheduling requirements, such as resource
    /// requests, affinity and priority. The pods' labels can also affect scheduling, but this
    /// function does not compare them.
    ///
    /// The result is always `false` for pods with volume claims.
    pub(crate) fn has_same_requirements(&self, other: &Self) -> bool {
        self.namespace == other.namespace
            && self.owner == other.owner
            && self.priority == other.priority
            && self.may_preempt == other.may_preempt
            && self.requests == other.requests
            && self.node == other.node
            && self.spec.volumes.is_none()
            && (Arc::ptr_eq(&self.spec, &other.spec) || self.spec == other.spec)
    }

    /// Returns the terms of the pod's required anti-affinity. Pods that are placed later must
    /// respect these terms too.
    pub(crate) fn required_anti_affinity(&self) -> &[Term] {
        match &self.terms {
            Some(terms) => &terms.apart,
            None => &[],
        }
    }

    /// Returns this pod's affinity terms that attract or repel new pods, each with its weight. A
    /// term of the pod's required affinity has the weight 1.
    pub(crate) fn weighted_affinity_terms(&self) -> impl Iterator<Item = (&Term, i64)> {
        self.terms.iter().flat_map(|terms| {
            let preferred = terms.preferred.iter().map(|(term, weight)| (term, *weight));
            let required = terms.near.iter().map(|term| (term, 1));
            preferred.chain(required)
        })
    }

    /// Returns the pod's CPU (in millicores) and memory (in bytes), as counted for scoring nodes. A
    /// container without a request counts with a default amount.
    pub(crate) fn requests_for_scoring(&self) -> (i64, i64) {
        // For scoring, a missing CPU or memory request is replaced by a default amount. If no
        // container lacks one of these requests, use the pod's stored total. This saves parsing the
        // amounts again for every node.
        let init_containers = self.spec.init_containers.iter().flatten();
        let mut containers = self.spec.containers.iter().chain(init_containers);
        if containers.all(requests_cpu_and_memory) {
            return (self.requests.cpu_milli, self.requests.memory_bytes);
        }

        // During a resize, the pod may still have more resources than its spec requests.
        let with_defaults = Resources::cpu_and_memory_requests_with_defaults(&self.spec);
        let cpu_milli = with_defaults.cpu_milli.max(self.requests.cpu_milli);
        let memory_bytes = with_defaults.memory_bytes.max(self.requests.memory_bytes);
        (cpu_milli, memory_bytes)
    }
}

/// Returns the owner reference that has `controller: true`, such as the reference to the pod's
/// ReplicaSet.
pub(crate) fn controlling_owner(pod: &Pod) -> Option<&OwnerReference> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true))
}

/// Returns `true` if the pod's conditions show that a scheduler is preempting the pod.
fn is_preempted(pod: &Pod) -> bool {
    let Some(condition) = pod::condition(pod, DISRUPTION_TARGET) else { return false };
    condition.status == "True" && condition.reason.as_deref() == Some(PREEMPTED)
}

/// Returns `true` if the container has both a CPU request and a memory request.
fn requests_cpu_and_memory(container: &Container) -> bool {
    let Some(resources) = &container.resources else { return false };
    let Some(requests) = &resources.requests else { return false };
    requests.contains_key("cpu") && requests.contains_key("memory")
}

/// Copies the parts of a pod's spec that the scheduler reads. Commands, environment variables and
/// volumes without a claim are left out, because they would take most of the scheduler's memory.
fn spec_for_placement(spec: &PodSpec) -> PodSpec {
    let containers = spec.containers.iter().map(copy_container_fields_for_scheduling).collect();
    let init_containers = spec
        .init_containers
        .as_ref()
        .map(|containers| containers.iter().map(copy_container_fields_for_scheduling).collect());
    let claim_volumes: Vec<Volume> =
        spec.volumes.iter().flatten().filter_map(copy_volume_fields_for_scheduling).collect();

    PodSpec {
        affinity: spec.affinity.clone(),
        containers,
        host_network: spec.host_network,
        init_containers,
        node_selector: spec.node_selector.clone(),
        overhead: spec.overhead.clone(),
        resources: spec.resources.as_ref().map(copy_only_requests),
        resource_claims: spec.resource_claims.clone(),
        scheduler_name: spec.scheduler_name.clone(),
        tolerations: spec.tolerations.clone(),
        topology_spread_constraints: spec.topology_spread_constraints.clone(),
        volumes: if claim_volumes.is_empty() { None } else { Some(claim_volumes) },
        ..PodSpec::default()
    }
}

/// Copies the parts of a container that the scheduler reads.
fn copy_container_fields_for_scheduling(container: &Container) -> Container {
    Container {
        name: container.name.clone(),
        image: container.image.clone(),
        ports: container.ports.clone(),
        resources: container.resources.as_ref().map(copy_only_requests),
        restart_policy: container.restart_policy.clone(),
        ..Container::default()
    }
}

/// Copies the parts of a pod's volume that the scheduler reads. Returns `None` if the volume uses
/// no claim, because the scheduler ignores such a volume.
fn copy_volume_fields_for_scheduling(volume: &Volume) -> Option<Volume> {
    if volume.persistent_volume_claim.is_none() && volume.ephemeral.is_none() {
        return None;
    }

    Some(Volume {
        name: volume.name.clone(),
        persistent_volume_claim: volume.persistent_volume_claim.clone(),
        // The scheduler needs to know that a volume is ephemeral, but not the claim's template.
        ephemeral: volume.ephemeral.as_ref().map(|_| EphemeralVolumeSource::default()),
        ..Volume::default()
    })
}

/// Copies the resource requests, and leaves out the limits, which do not affect placement.
fn copy_only_requests(resources: &ResourceRequirements) -> ResourceRequirements {
    ResourceRequirements { requests: resources.requests.clone(), ..ResourceRequirements::default() }
}

/// Lets the pods of one owner share a single copy of their spec, to save memory.
#[derive(Debug, Default)]
pub(crate) struct PodSpecDeduplicator {
    /// The last pod spec that was seen in each group of pods. If the group's next pod has an equal
    /// spec, it reuses this copy to save memory.
    ///
    /// The key identifies the group: it is the UID of the pods' owner, or the namespace for pods
    /// without an owner.
    last_specs: HashMap<String, WeakPodSpecReference>,
    /// When `last_specs` has this many entries, the entries that no pod uses are removed.
    cleanup_threshold: usize,
}

/// Weak references to a pod's spec and to its parsed affinity terms. The references are weak so
/// that the spec is freed together with the last pod that uses it.
#[derive(Debug)]
struct WeakPodSpecReference {
    spec: Weak<PodSpec>,
    terms: Option<Weak<Terms>>,
}

impl PodSpecDeduplicator {
    /// Saves memory by letting pods with equal specs share one copy. `group` is the UID of the
    /// pod's owner, or the namespace for a pod without an owner.
    ///
    /// If the previous pod of this group has an equal spec, `pod` uses that copy. Otherwise, the
    /// spec of `pod` is remembered for the group's next pod.
    pub(crate) fn deduplicate_pod_spec(&mut self, group: &str, pod: &mut PodInfo) {
        if let Some(last) = self.last_specs.get(group)
            && let Some(spec) = last.spec.upgrade()
            && spec == pod.spec
        {
            pod.spec = spec;
            // Share the compiled affinity terms too, but only if they are equal. Equal specs do not
            // guarantee this, because the terms also depend on the pod's namespace.
            if let Some(terms) = last.terms.as_ref().and_then(Weak::upgrade)
                && pod.terms.as_ref() == Some(&terms)
            {
                pod.terms = Some(terms);
            }
            return;
        }

        if self.last_specs.len() >= self.cleanup_threshold {
            self.remove_unused_pod_specs();
        }
        let spec = Arc::downgrade(&pod.spec);
        let terms = pod.terms.as_ref().map(Arc::downgrade);
        self.last_specs.insert(group.to_owned(), WeakPodSpecReference { spec, terms });
    }

    /// Removes from the map `last_specs` each remembered pod spec that no pod uses any more.
    fn remove_unused_pod_specs(&mut self) {
        self.last_specs.retain(|_, last| last.spec.strong_count() > 0);
        // Removing unused specs visits every entry of `last_specs`. So do it again only when this
        // map has doubled in size.
        self.cleanup_threshold = (2 * self.last_specs.len()).max(64);
    }
}
