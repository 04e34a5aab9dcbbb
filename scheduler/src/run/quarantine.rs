//! Quarantine of objects on which the scheduler has panicked.
//!
//! After a panic the scheduler rebuilds its state from new lists. It would meet the same
//! object again and never get to the others, so it leaves that object out for a growing
//! time, and then rebuilds its state with it. If a bound pod is left out, its node seems to
//! have more room than it has; the node's agent refuses what does not fit.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Pod;
use kube::{Resource, ResourceExt};
use skiff_panics::Backoff;
use tokio::time::Instant;

use crate::pod_info::{PodInfo, controlling_owner};

/// An object that the scheduler works on.
#[derive(Debug)]
pub(super) struct QuarantineSubject {
    /// Its uid. Pending replicas share that of their owner, since they fail alike.
    key: String,
    /// Kind, namespace and name.
    pub(super) name: String,
}

impl QuarantineSubject {
    pub(super) fn for_placement(pod: &PodInfo) -> Self {
        let key = pod.owner.as_ref().unwrap_or(&pod.uid).clone();
        Self { key, name: format!("placement of Pod {}/{}", pod.namespace, pod.name) }
    }

    pub(super) fn for_object<K: Resource<DynamicType = ()>>(object: &K) -> Option<Self> {
        let namespace = object.meta().namespace.as_deref().unwrap_or_default();
        let name = format!("{} {namespace}/{}", K::kind(&()), object.name_any());
        Some(Self { key: object.uid()?, name })
    }

    pub(super) fn for_pod(pod: &Pod) -> Option<Self> {
        let mut subject = Self::for_object(pod)?;

        let is_pending = skiff_api::pod::node_name(pod).is_empty();
        if is_pending && let Some(owner) = controlling_owner(pod) {
            subject.key.clone_from(&owner.uid);
        }
        Some(subject)
    }
}

/// The objects that have recently caused a panic in the scheduler.
#[derive(Default)]
pub(super) struct Quarantine {
    /// The panic history of each object, by the key of its [`QuarantineSubject`].
    entries: HashMap<String, QuarantineEntry>,
}

/// The quarantine state of one object that has caused a panic.
#[derive(Default)]
struct QuarantineEntry {
    /// Computes the length of the object's next quarantine, which grows with each panic.
    backoff: Backoff,
    /// The time at which the object's quarantine is over, or `None` if the object was released.
    release_time: Option<Instant>,
}

impl Quarantine {
    /// Puts an object that has caused a panic into quarantine.
    pub(super) fn add(&mut self, subject: QuarantineSubject) {
        let entry = self.entries.entry(subject.key).or_default();
        let now = Instant::now();
        let duration = entry.backoff.failed();
        entry.release_time = Some(skiff_clock::after(now, duration));
    }

    /// Returns `true` if the object is in quarantine, so that the scheduler must ignore it.
    pub(super) fn contains(&self, subject: &QuarantineSubject) -> bool {
        self.entries.get(&subject.key).is_some_and(|entry| entry.release_time.is_some())
    }

    /// Returns the earliest time at which the quarantine of an object is over, or `None` if no
    /// object is in quarantine.
    pub(super) fn next_release(&self) -> Option<Instant> {
        self.entries.values().filter_map(|entry| entry.release_time).min()
    }

    /// Releases the objects whose quarantine is over.
    pub(super) fn release_due_objects(&mut self) {
        self.entries.retain(|_, entry| {
            if entry.release_time.is_some_and(|time| time <= Instant::now()) {
                entry.release_time = None;
            }
            // Keep the entry of a recent panic, so that the next quarantine will be longer.
            entry.backoff.is_recent()
        });
    }
}
