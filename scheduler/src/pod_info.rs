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
const SPREAD_KINDS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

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
        let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
        Some(Self {
            uid: meta.uid.clone()?,
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            generation: meta.generation,
            labels: meta.labels.clone().unwrap_or_default(),
            owner: controller(pod)
                .filter(|owner| SPREAD_KINDS.contains(&owner.kind.as_str()))
                .map(|owner| owner.uid.clone()),
            priority: spec.priority.unwrap_or(0),
            requests: Resources::requested_by(spec, pod.status.as_ref()),
            node: spec.node_name.clone().filter(|name| !name.is_empty()),
            terminating: meta.deletion_timestamp.is_some(),
            preempted: pod::condition(pod, DISRUPTION_TARGET).is_some_and(|one| {
                one.status == "True" && one.reason.as_deref() == Some(PREEMPTED)
            }),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            started: started.map_or(i64::MAX, |time| time.0.as_second()),
            spec: Arc::new(spec_for_placement(spec)),
            terms: Terms::of(spec, meta.namespace.as_deref().unwrap_or_default()).map(Arc::new),
        })
    }

    /// Whether both pods get the same result in any cluster, apart from their
    /// labels. Always false for pods with claims.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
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
    pub(crate) fn anti_affinity(&self) -> &[Term] {
        self.terms.as_ref().map_or(&[], |terms| &terms.apart)
    }

    /// Terms by which it attracts or repels new pods, with their weights. Required affinity has
    /// the lowest weight.
    pub(crate) fn weighted_terms(&self) -> impl Iterator<Item = (&Term, i64)> {
        self.terms.iter().flat_map(|terms| {
            let preferred = terms.preferred.iter().map(|(term, weight)| (term, *weight));
            preferred.chain(terms.near.iter().map(|term| (term, 1)))
        })
    }

    /// CPU and memory with which it is scored.
    pub(crate) fn nominal(&self) -> (i64, i64) {
        let asks_for_both = |container: &Container| {
            let asked = container.resources.as_ref().and_then(|all| all.requests.as_ref());
            asked.is_some_and(|asked| asked.contains_key("cpu") && asked.contains_key("memory"))
        };
        // Then no default applies, which saves parsing the amounts again for every node.
        if self
            .spec
            .containers
            .iter()
            .chain(self.spec.init_containers.iter().flatten())
            .all(asks_for_both)
        {
            return (self.requests.cpu_milli, self.requests.memory_bytes);
        }
        // During a resize it may still have more than its spec says.
        let asked = Resources::nominal(&self.spec);
        let has = &self.requests;
        (asked.cpu_milli.max(has.cpu_milli), asked.memory_bytes.max(has.memory_bytes))
    }
}

pub(crate) fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Copies the parts of a spec that scheduling reads. Commands, environments and
/// volumes without a claim would take most of the scheduler's memory.
fn spec_for_placement(spec: &PodSpec) -> PodSpec {
    let requests = |all: &ResourceRequirements| ResourceRequirements {
        requests: all.requests.clone(),
        ..ResourceRequirements::default()
    };
    let container = |container: &Container| Container {
        name: container.name.clone(),
        image: container.image.clone(),
        ports: container.ports.clone(),
        resources: container.resources.as_ref().map(requests),
        restart_policy: container.restart_policy.clone(),
        ..Container::default()
    };
    let claim = |volume: &Volume| {
        let named = volume.persistent_volume_claim.clone();
        let made = volume.ephemeral.as_ref().map(|_| EphemeralVolumeSource::default());
        (named.is_some() || made.is_some()).then(|| Volume {
            name: volume.name.clone(),
            persistent_volume_claim: named,
            ephemeral: made,
            ..Volume::default()
        })
    };
    let claims: Vec<Volume> = spec.volumes.iter().flatten().filter_map(claim).collect();
    PodSpec {
        affinity: spec.affinity.clone(),
        containers: spec.containers.iter().map(container).collect(),
        host_network: spec.host_network,
        init_containers: (spec.init_containers.as_ref())
            .map(|containers| containers.iter().map(container).collect()),
        node_selector: spec.node_selector.clone(),
        overhead: spec.overhead.clone(),
        resources: spec.resources.as_ref().map(requests),
        resource_claims: spec.resource_claims.clone(),
        scheduler_name: spec.scheduler_name.clone(),
        tolerations: spec.tolerations.clone(),
        topology_spread_constraints: spec.topology_spread_constraints.clone(),
        volumes: (!claims.is_empty()).then_some(claims),
        ..PodSpec::default()
    }
}

/// Shares equal specs between the pods of an owner, to save memory.
#[derive(Debug, Default)]
pub(crate) struct SharedSpecs {
    /// Last spec by the owner's uid, or the namespace of pods without one, with its compiled terms.
    known: HashMap<String, (Weak<PodSpec>, Option<Weak<Terms>>)>,
    /// Number of owners at which those without pods are removed.
    limit: usize,
}

impl SharedSpecs {
    /// Replaces the pod's spec by the equal one of its siblings.
    pub(crate) fn share(&mut self, owner: &str, pod: &mut PodInfo) {
        if let Some((spec, terms)) = self.known.get(owner)
            && let Some(spec) = spec.upgrade().filter(|spec| *spec == pod.spec)
        {
            pod.spec = spec;
            // Terms also depend on the namespace.
            if let Some(terms) = terms.as_ref().and_then(Weak::upgrade)
                && pod.terms.as_ref() == Some(&terms)
            {
                pod.terms = Some(terms);
            }
            return;
        }
        if self.known.len() >= self.limit {
            self.known.retain(|_, (spec, _)| spec.strong_count() > 0);
            self.limit = (2 * self.known.len()).max(64);
        }
        let known = (Arc::downgrade(&pod.spec), pod.terms.as_ref().map(Arc::downgrade));
        self.known.insert(owner.to_owned(), known);
    }
}
