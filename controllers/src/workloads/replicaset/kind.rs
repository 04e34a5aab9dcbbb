//! Lets one controller manage both ReplicaSets and ReplicationControllers.
//!
//! ReplicationController is the predecessor of ReplicaSet. The two kinds have almost the same
//! fields, but they are different Rust types. The trait [`Replicated`] hides this difference from
//! the controller. To support another kind that keeps a number of identical pods running, implement
//! the trait for that kind.

use std::fmt::Debug;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{
    PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
    ReplicationControllerStatus,
};
use kube::Resource;
use kube::core::Selector;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skiff_api::conditions;

use crate::framework::error::Error;
use crate::framework::meta;

/// The type of the status condition that reports why pods cannot be created or deleted.
const REPLICA_FAILURE: &str = "ReplicaFailure";

/// A kind of workload that keeps a number of identical pods running, such as a ReplicaSet.
pub(crate) trait Replicated:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
    /// The name of this kind's controller in the logs.
    const CONTROLLER: &'static str;
    /// The component name in the Events of this kind's controller.
    const COMPONENT: &'static str;
    /// True if the status of this kind has a field for the number of terminating pods.
    const REPORTS_TERMINATING: bool;

    /// Returns the desired number of pods, which is `spec.replicas`.
    fn replicas(&self) -> i32;
    /// Returns how long a pod must be ready before it counts as available.
    fn min_ready(&self) -> Duration;
    /// Returns the label selector for the object's pods, or an error if the selector is invalid.
    fn selector(&self) -> Result<Selector, Error>;
    /// Returns the template for new pods.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns the status that the object currently has.
    fn status(&self) -> ReplicaStatus;
    /// Returns a copy of the object that has the given status.
    fn with_status(&self, counts: &ReplicaStatus) -> Self;
}

/// The status of a ReplicaSet or a ReplicationController, in a form that is the same for both
/// kinds.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ReplicaStatus {
    /// The number of active pods, which are the pods that have not finished and are not
    /// terminating.
    pub(crate) replicas: i32,
    /// The number of active pods that have all labels of the pod template.
    pub(crate) fully_labeled: i32,
    /// The number of active pods that are ready.
    pub(crate) ready: i32,
    /// The number of active pods that have been ready for at least `minReadySeconds`.
    pub(crate) available: i32,
    /// The number of pods that are being deleted and have not finished yet.
    pub(crate) terminating: i32,
    /// The object's `metadata.generation` when this status was computed.
    pub(crate) observed_generation: i64,
    /// The current failure to create or delete pods, or `None` if there is no failure.
    pub(crate) failure: Option<ReplicaFailure>,
}

/// The content of the `ReplicaFailure` condition, which reports a failure to create or delete pods.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplicaFailure {
    /// The condition's reason, which is `FailedCreate` or `FailedDelete`.
    pub(crate) reason: String,
    /// The cause of the failure, which is usually the API server's error message.
    pub(crate) message: String,
    /// The time at which the failure first occurred.
    pub(crate) since: Timestamp,
}

/// Implements [`Replicated`] for one kind. A macro is needed because the two kinds have fields with
/// the same names, but no trait gives access to these fields.
///
/// `selector` is an expression that builds the selector from the spec. `terminating` is the name of
/// the status field that counts terminating pods, or is empty if the kind has no such field.
macro_rules! replicated {
    (
        $kind:ident, $status:ident, $condition:ident,
        controller: $controller:literal,
        component: $component:literal,
        selector: $spec:ident => $selector:expr,
        terminating: [$($terminating:ident)?]
    ) => {
        impl Replicated for $kind {
            const CONTROLLER: &'static str = $controller;
            const COMPONENT: &'static str = $component;
            const REPORTS_TERMINATING: bool = !stringify!($($terminating)?).is_empty();

            fn replicas(&self) -> i32 {
                self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
            }

            fn min_ready(&self) -> Duration {
                let seconds = self.spec.as_ref().and_then(|spec| spec.min_ready_seconds);
                crate::framework::meta::seconds(seconds.unwrap_or(0))
            }

            fn selector(&self) -> Result<Selector, Error> {
                let Some($spec) = &self.spec else { return Ok(Selector::default()) };
                $selector
            }

            fn template(&self) -> Option<&PodTemplateSpec> {
                self.spec.as_ref()?.template.as_ref()
            }

            fn status(&self) -> ReplicaStatus {
                let Some(status) = &self.status else { return ReplicaStatus::default() };

                let all_conditions = status.conditions.iter().flatten();
                let failure = conditions::find(all_conditions, REPLICA_FAILURE).map(|condition| {
                    let last_transition = condition.last_transition_time.as_ref();
                    ReplicaFailure {
                        reason: condition.reason.clone().unwrap_or_default(),
                        message: condition.message.clone().unwrap_or_default(),
                        since: last_transition.map_or(Timestamp::UNIX_EPOCH, |time| time.0),
                    }
                });

                ReplicaStatus {
                    replicas: status.replicas,
                    fully_labeled: status.fully_labeled_replicas.unwrap_or(0),
                    ready: status.ready_replicas.unwrap_or(0),
                    available: status.available_replicas.unwrap_or(0),
                    terminating: 0 $(+ status.$terminating.unwrap_or(0))?,
                    observed_generation: status.observed_generation.unwrap_or(0),
                    failure,
                }
            }

            fn with_status(&self, counts: &ReplicaStatus) -> Self {
                // Replace the `ReplicaFailure` condition, and keep all other conditions.
                let existing = self.status.as_ref().and_then(|status| status.conditions.clone());
                let mut conditions = existing.unwrap_or_default();
                conditions::remove(&mut conditions, REPLICA_FAILURE);
                if let Some(failure) = &counts.failure {
                    conditions.push($condition {
                        type_: REPLICA_FAILURE.into(),
                        status: "True".into(),
                        reason: Some(failure.reason.clone()),
                        message: Some(failure.message.clone()),
                        last_transition_time: Some(meta::time(failure.since)),
                    });
                }

                let status = $status {
                    replicas: counts.replicas,
                    fully_labeled_replicas: none_if_zero(counts.fully_labeled),
                    ready_replicas: none_if_zero(counts.ready),
                    available_replicas: none_if_zero(counts.available),
                    $($terminating: Some(counts.terminating),)?
                    observed_generation: Some(counts.observed_generation),
                    conditions: (!conditions.is_empty()).then_some(conditions),
                };
                Self { status: Some(status), ..self.clone() }
            }
        }
    };
}

replicated! {
    ReplicaSet, ReplicaSetStatus, ReplicaSetCondition,
    controller: "replicaset",
    component: "replicaset-controller",
    selector: spec => meta::selector(&spec.selector),
    terminating: [terminating_replicas]
}

replicated! {
    ReplicationController, ReplicationControllerStatus, ReplicationControllerCondition,
    controller: "replicationcontroller",
    component: "replication-controller",
    selector: spec => Ok(spec.selector.clone().unwrap_or_default().into_iter().collect()),
    // The status of a ReplicationController has no field that counts terminating pods.
    terminating: []
}

/// Converts a count for a status. A count of zero is omitted, as in Kubernetes.
fn none_if_zero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}
