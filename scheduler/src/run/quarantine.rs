//! Keeps one object that causes a panic from stopping the whole scheduler.
//!
//! After a panic, the scheduler rebuilds its cache from new lists. It would then meet the same
//! object again, panic again, and never reach the other pods. So the object is put into
//! *quarantine*, which means that the scheduler ignores the object. When the quarantine is over,
//! the scheduler rebuilds its cache with the object. Each further panic makes the quarantine
//! longer.
//!
//! While a bound pod is in quarantine, its node seems to have more room than it really has. The
//! node's agent rejects the pods that do not fit.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Pod;
use kube::{Resource, ResourceExt};
use skiff_util::panics::Backoff;
use tokio::time::Instant;

use crate::pod_info::{PodInfo, controlling_owner};

/// Identifies an object that the scheduler is working on, so that the object can be quarantined if
/// the work panics.
#[derive(Debug)]
pub(super) struct PanicSuspectObject {
    /// After a panic, the scheduler uses this key to ignore the object. It is usually the object's
    /// UID. For a pending pod with an owner, such as a ReplicaSet, it is the owner's UID. All
    /// pending pods of that owner would cause the same panic.
    key: String,
    /// A description of the object for the log, with its kind, namespace and name.
    pub(super) name: String,
}

impl PanicSuspectObject {
    /// Identifies a pending `pod` while the scheduler chooses its node. If that work panics, the
    /// scheduler ignores the pod for a while.
    pub(super) fn for_placement(pod: &PodInfo) -> Self {
        let key = pod.owner.as_ref().unwrap_or(&pod.uid).clone();
        Self { key, name: format!("placement of Pod {}/{}", pod.namespace, pod.name) }
    }

    /// Identifies an API object of any kind. Returns `None` if the object has no UID.
    pub(super) fn for_object<K: Resource<DynamicType = ()>>(object: &K) -> Option<Self> {
        let namespace = object.meta().namespace.as_deref().unwrap_or_default();
        let name = format!("{} {namespace}/{}", K::kind(&()), object.name_any());
        Some(Self { key: object.uid()?, name })
    }

    /// Identifies `pod`, so that the scheduler can ignore it for a while if handling it causes a
    /// panic. A pending pod is ignored together with the other pending pods of its owner, such as a
    /// ReplicaSet.
    pub(super) fn from_api_pod(pod: &Pod) -> Option<Self> {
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
pub(super) struct ObjectsIgnoredAfterPanic {
    /// The objects that have caused a panic, each with the time until which it is ignored. The
    /// map's key is the UID of the object or of its owner.
    entries: HashMap<String, IgnoredObjectState>,
}

/// The scheduler ignores an object for a while after the object has caused a panic. This struct
/// tracks that period for one object.
#[derive(Default)]
struct IgnoredObjectState {
    /// Computes how long the scheduler ignores the object after its next panic. The time grows with
    /// each panic.
    backoff: Backoff,
    /// The time until which the scheduler ignores the object, or `None` if the object is no longer
    /// ignored.
    release_time: Option<Instant>,
}

impl ObjectsIgnoredAfterPanic {
    /// Puts an object that has caused a panic into quarantine.
    pub(super) fn add(&mut self, subject: PanicSuspectObject) {
        let entry = self.entries.entry(subject.key).or_default();
        let now = Instant::now();
        let duration = entry.backoff.failed();
        entry.release_time = Some(skiff_util::clock::after(now, duration));
    }

    /// Returns `true` if the scheduler must currently ignore this object, because the object has
    /// recently caused a panic.
    pub(super) fn is_object_ignored(&self, subject: &PanicSuspectObject) -> bool {
        self.entries.get(&subject.key).is_some_and(|entry| entry.release_time.is_some())
    }

    /// Objects that have caused a panic are ignored for a while. Returns the earliest time at which
    /// one of them may be tried again, or `None` if no object is ignored.
    pub(super) fn next_object_retry_time(&self) -> Option<Instant> {
        self.entries.values().filter_map(|entry| entry.release_time).min()
    }

    /// Objects that have caused a panic are ignored for a while. Stops ignoring the objects whose
    /// time is over.
    pub(super) fn stop_ignoring_objects_after_backoff(&mut self) {
        self.entries.retain(|_, entry| {
            if entry.release_time.is_some_and(|time| time <= Instant::now()) {
                entry.release_time = None;
            }
            // Remember an object whose panic was recent, so that it is ignored for longer if it
            // causes another panic.
            entry.backoff.is_recent()
        });
    }
}
