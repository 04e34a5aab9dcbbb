//! A pod, reduced to the data that scheduling needs.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{
    Container, EphemeralVolumeSource, Pod, PodSpec, ResourceRequirements, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use skiff_api::pod;

use crate::affinity::{Term, Terms};
use crate::resources::Resources;

/// Condition of a pod that is about to be deleted for a disruption.
pub(crate) const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Reason of that condition for victims of a preemption.
pub(crate) const PREEMPTED: &str = "PreemptionByScheduler";

/// Kinds whose pods are spread by default.
const SPREAD_OWNER_KINDS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

/// Labels of an object.
pub type Labels = BTreeMap<String, String>;

/// A pod, reduced to the data that scheduling needs.
#[derive(Debug, Clone, PartialEq)]
pub struct PodInfo {
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.generation`.
    pub generation: Option<i64>,
    /// `metadata.labels`.
    pub labels: Labels,
    /// Uid of the controlling owner, if it is of a kind whose pods are spread.
    pub owner: Option<String>,
    /// `spec.priority`; higher priorities are scheduled first.
    pub priority: i32,
    /// Resource requests.
    pub requests: Resources,
    /// Node that it is bound or assigned to.
    pub node: Option<String>,
    /// Whether it has a deletion timestamp. It still uses resources.
    pub terminating: bool,
    /// Whether it is being preempted: condition `DisruptionTarget` with the
    /// reason `PreemptionByScheduler`.
    pub preempted: bool,
    /// Whether it may preempt others (`spec.preemptionPolicy`).
    pub may_preempt: bool,
    /// `status.startTime` in seconds. A pod that has not started counts as the
    /// youngest.
    pub started: i64,
    /// The parts of its spec that scheduling reads.
    pub spec: Arc<PodSpec>,
    /// Its affinity to other pods, compiled; `None` if it has none.
    pub terms: Option<Arc<Terms>>,
}

impl PodInfo {
    /// Converts a pod from the API; `None` if it has no uid or spec.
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

    /// Whether both pods get the same result in any cluster, apart from their
    /// labels. Always false for pods with claims.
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

    /// Required anti-affinity, which other pods must respect.
    pub(crate) fn required_anti_affinity(&self) -> &[Term] {
        match &self.terms {
            Some(terms) => &terms.apart,
            None => &[],
        }
    }

    /// Terms by which it attracts or repels new pods, with their weights. Required affinity has
    /// the lowest weight.
    pub(crate) fn weighted_affinity_terms(&self) -> impl Iterator<Item = (&Term, i64)> {
        self.terms.iter().flat_map(|terms| {
            let preferred = terms.preferred.iter().map(|(term, weight)| (term, *weight));
            let required = terms.near.iter().map(|term| (term, 1));
            preferred.chain(required)
        })
    }

    /// CPU and memory with which it is scored.
    pub(crate) fn requests_for_scoring(&self) -> (i64, i64) {
        // If every container has both requests, no default applies. The pod's total can then be
        // used, which saves parsing the amounts again for every node.
        let init_containers = self.spec.init_containers.iter().flatten();
        let mut containers = self.spec.containers.iter().chain(init_containers);
        if containers.all(requests_cpu_and_memory) {
            return (self.requests.cpu_milli, self.requests.memory_bytes);
        }

        // During a resize, the pod may still have more resources than its spec requests.
        let with_defaults = Resources::requests_with_defaults(&self.spec);
        let cpu_milli = with_defaults.cpu_milli.max(self.requests.cpu_milli);
        let memory_bytes = with_defaults.memory_bytes.max(self.requests.memory_bytes);
        (cpu_milli, memory_bytes)
    }
}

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

/// Copies the parts of a spec that scheduling reads. Commands, environments and
/// volumes without a claim would take most of the scheduler's memory.
fn spec_for_placement(spec: &PodSpec) -> PodSpec {
    let containers = spec.containers.iter().map(container_for_placement).collect();
    let init_containers = spec
        .init_containers
        .as_ref()
        .map(|containers| containers.iter().map(container_for_placement).collect());
    let claim_volumes: Vec<Volume> =
        spec.volumes.iter().flatten().filter_map(volume_for_placement).collect();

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
fn container_for_placement(container: &Container) -> Container {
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
fn volume_for_placement(volume: &Volume) -> Option<Volume> {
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

/// Shares equal specs between the pods of an owner, to save memory.
#[derive(Debug, Default)]
pub(crate) struct SharedSpecs {
    /// The most recent spec of each group of pods. The key is the UID of the pods' owner, or the
    /// namespace for pods without an owner.
    last_specs: HashMap<String, WeakSpec>,
    /// When `last_specs` has this many entries, the entries that no pod uses are removed.
    cleanup_threshold: usize,
}

/// Weak references to a pod's spec and to its parsed affinity terms. The references are weak so
/// that the spec is freed together with the last pod that uses it.
#[derive(Debug)]
struct WeakSpec {
    spec: Weak<PodSpec>,
    terms: Option<Weak<Terms>>,
}

impl SharedSpecs {
    /// Makes `pod` share the spec of the previous pod of the same `group`, if both specs are equal.
    /// Otherwise, remembers the pod's spec for the next pod of the group.
    pub(crate) fn share_spec(&mut self, group: &str, pod: &mut PodInfo) {
        if let Some(last) = self.last_specs.get(group)
            && let Some(spec) = last.spec.upgrade()
            && spec == pod.spec
        {
            pod.spec = spec;
            // Compare the affinity terms separately, because they also depend on the namespace.
            if let Some(terms) = last.terms.as_ref().and_then(Weak::upgrade)
                && pod.terms.as_ref() == Some(&terms)
            {
                pod.terms = Some(terms);
            }
            return;
        }

        if self.last_specs.len() >= self.cleanup_threshold {
            self.remove_unused_specs();
        }
        let spec = Arc::downgrade(&pod.spec);
        let terms = pod.terms.as_ref().map(Arc::downgrade);
        self.last_specs.insert(group.to_owned(), WeakSpec { spec, terms });
    }

    /// Removes the entries whose spec no pod uses any more.
    fn remove_unused_specs(&mut self) {
        self.last_specs.retain(|_, last| last.spec.strong_count() > 0);
        // A cleanup visits every entry, so let the map double in size before the next cleanup.
        self.cleanup_threshold = (2 * self.last_specs.len()).max(64);
    }
}
