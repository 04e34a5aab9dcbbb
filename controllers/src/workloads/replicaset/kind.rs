//! ReplicaSet and its predecessor ReplicationController behind one trait. Another
//! kind that keeps a number of equal pods needs one more implementation.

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

/// Type of the condition that reports why pods cannot be created or deleted.
const REPLICA_FAILURE: &str = "ReplicaFailure";

/// A kind that keeps a number of equal pods.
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
    /// The controller's name in logs.
    const CONTROLLER: &'static str;
    /// The controller's name in events.
    const COMPONENT: &'static str;
    /// Whether the kind's status has a field for terminating pods.
    const REPORTS_TERMINATING: bool;

    /// Number of pods wanted.
    fn replicas(&self) -> i32;
    /// Time for which a pod must be ready to be available.
    fn min_ready(&self) -> Duration;
    fn selector(&self) -> Result<Selector, Error>;
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// The status last reported.
    fn status(&self) -> ReplicaStatus;
    /// The object with another status.
    fn with_status(&self, counts: &ReplicaStatus) -> Self;
}

/// The status of a replicated kind.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ReplicaStatus {
    /// Live pods.
    pub(crate) replicas: i32,
    /// Live pods that carry all labels of the template.
    pub(crate) fully_labeled: i32,
    pub(crate) ready: i32,
    /// Pods ready for long enough.
    pub(crate) available: i32,
    /// Pods being deleted that have not ended yet.
    pub(crate) terminating: i32,
    /// The generation these counts are about.
    pub(crate) observed_generation: i64,
    /// The failure to create or delete pods, if there is one.
    pub(crate) failure: Option<ReplicaFailure>,
}

/// A failure to make or delete pods.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ReplicaFailure {
    /// `FailedCreate` or `FailedDelete`.
    pub(crate) reason: String,
    /// The server's message.
    pub(crate) message: String,
    /// When it began.
    pub(crate) since: Timestamp,
}

/// Implements [`Replicated`] for a kind. Both kinds have the same fields, but no
/// common trait.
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
    // This kind has no field for it.
    terminating: []
}

/// Zero counts are left out, as upstream leaves them out.
fn none_if_zero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}
