//! Creates and deletes pods for the workload controllers.
//!
//! ReplicaSets, StatefulSets, DaemonSets and Jobs all create and delete pods, and they need the
//! same precautions. This module implements these precautions once:
//!
//! - Each write is remembered, so that the controller can wait until its cache shows the write
//!   before it reconciles the workload again. These records are called *expectations*.
//! - Each write is reported to users in an Event of the workload.
//! - Pods are created in growing batches, so that a rejected pod template causes few requests.
//! - If new pods never start to run, further pods are created only after a back-off. Jobs have
//!   their own back-off instead.
//! - A deletion specifies the pod's UID, so that it never deletes a newer pod with the same name.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::Resource;
use kube::api::{DeleteParams, ListParams, PostParams};
use parking_lot::Mutex;
use skiff_api::reasons;
use skiff_client::Api;
use tokio::time::Instant;

use crate::framework::context::Context;
use crate::framework::error::{
    ApiErrorContext, Error, chain, is_already_exists, is_namespace_terminating, is_not_found,
};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::workloads::backoff::{PodCreationAttempts, WorkloadProgress};

/// The maximum number of pods that one reconciliation of a workload creates or deletes. The watch
/// events for these pods trigger the next reconciliation, which continues the work.
pub(crate) const MAX_PODS_PER_PASS: usize = 500;

/// An action on a pod that a controller reports in an Event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodAction {
    Create,
    /// The controller changes the pod's metadata.
    Update,
    Delete,
}

/// A function that builds the message of an Event. Its arguments are the action, the pod's name,
/// the owner's name, and the error if the action failed.
pub(crate) type EventMessageFormatter = fn(PodAction, &str, &str, Option<&str>) -> String;

/// Builds the Event message that most workload controllers use, such as `Created pod: web-1`.
fn default_event_message(
    action: PodAction,
    pod: &str,
    _owner: &str,
    error: Option<&str>,
) -> String {
    let (past_tense, ing_form) = match action {
        PodAction::Create => ("Created", "creating"),
        PodAction::Update => ("Updated", "updating"),
        PodAction::Delete => ("Deleted", "deleting"),
    };
    match error {
        None => format!("{past_tense} pod: {pod}"),
        Some(error) => format!("Error {ing_form}: {error}"),
    }
}

/// Creates and deletes pods for one controller. Also keeps the necessary state for each of the
/// controller's workloads.
pub(crate) struct WorkloadPodWriter {
    context: Context,
    /// The component name in the controller's Events.
    component: &'static str,
    /// Builds the message of the Event for each action on a pod.
    format_message: EventMessageFormatter,
    /// The writes to pods that the cache does not show yet, for each workload.
    pub(crate) expectations: Expectations<Key>,
    /// The recent attempts of each workload to create pods. They determine the workload's back-off.
    attempts: Mutex<HashMap<Key, PodCreationAttempts>>,
}

impl WorkloadPodWriter {
    /// Creates a `WorkloadPodWriter` whose Events have the default messages.
    pub(crate) fn new(context: &Context, component: &'static str) -> Self {
        Self::with_event_messages(context, component, default_event_message)
    }

    /// Creates a `WorkloadPodWriter` whose Event messages are built by `format_message`.
    pub(crate) fn with_event_messages(
        context: &Context,
        component: &'static str,
        format_message: EventMessageFormatter,
    ) -> Self {
        Self {
            context: context.clone(),
            component,
            format_message,
            expectations: Expectations::for_pods(),
            attempts: Mutex::default(),
        }
    }

    /// Forgets the state of a deleted workload. The state consists of the back-off, and of the
    /// writes to pods that the cache does not show yet.
    pub(crate) fn forget(&self, key: &Key) {
        self.expectations.forget(key);
        self.attempts.lock().remove(key);
    }

    /// If the last pods of `owner` never ran, it must wait before it creates more pods. Returns the
    /// remaining time, or `None` if `owner` does not have to wait. A back-off is also reported in
    /// an Event.
    ///
    /// Call this function in every reconciliation of the workload, so that it notices when the
    /// workload makes progress. `creates_pods` says whether the caller wants to create pods now.
    pub(crate) fn remaining_back_off<'a>(
        &self,
        key: &Key,
        owner: &impl Resource<DynamicType = ()>,
        desired: i32,
        observed: impl IntoIterator<Item = &'a Arc<Pod>>,
        creates_pods: bool,
    ) -> Option<Duration> {
        let is_running = |pod: &&Arc<Pod>| pods::is_active(pod) && pods::phase(pod) == "Running";
        let progress = WorkloadProgress {
            uid: meta::uid(owner.meta()).to_owned(),
            generation: owner.meta().generation,
            desired: usize::try_from(desired).unwrap_or(0),
            running: observed.into_iter().filter(is_running).count(),
        };

        // Reset the back-off if the workload's state has changed, or if the workload has not tried
        // to create pods for a long time.
        let mut attempts_by_workload = self.attempts.lock();
        let now = Instant::now();
        if let Some(attempts) = attempts_by_workload.get(key)
            && !attempts.still_count_for_back_off(&progress, now)
        {
            attempts_by_workload.remove(key);
        }

        // The back-off delays only the creation of pods.
        if !creates_pods {
            return None;
        }
        let attempts = attempts_by_workload
            .entry(key.clone())
            .or_insert(PodCreationAttempts::new(progress, now));
        let remaining = attempts.remaining_back_off(now)?;

        // Tell the user why the missing pods are not created yet.
        let message = "Back-off creating pods, because the last pods failed or were deleted \
                       before they ran; see the status and Events of those pods";
        let owned_pods = self.for_owner(key, owner);
        owned_pods.record_owner_event(Warning, "ReplacementBackOff", message.into());
        Some(remaining)
    }

    /// Returns a handle that creates and deletes the pods of the workload `owner`. `key` must be
    /// the key of `owner`.
    pub(crate) fn for_owner<'a, O>(&'a self, key: &'a Key, owner: &O) -> OwnedPods<'a>
    where
        O: Resource<DynamicType = ()>,
    {
        let api = self.context.api_in(&key.namespace);
        OwnedPods { control: self, key, api, owner: meta::reference_to_object(owner) }
    }
}

/// A handle that creates and deletes the pods of one workload, such as one ReplicaSet.
pub(crate) struct OwnedPods<'a> {
    control: &'a WorkloadPodWriter,
    /// The key of the workload that owns the pods.
    key: &'a Key,
    /// The API for pods in the workload's namespace.
    api: Api<Pod>,
    /// The reference to the workload. The Events are recorded on this object.
    owner: ObjectReference,
}

/// The outcome of creating a pod or its PersistentVolumeClaims, if there was no error.
#[derive(Debug, PartialEq)]
pub(crate) enum CreateOutcome {
    /// The requested object exists now.
    Exists,
    /// Nothing was created, because a terminating namespace accepts no new objects. This does not
    /// count as an error.
    NamespaceTerminating,
}

/// Calls `create_pod` for up to [`MAX_PODS_PER_PASS`] pods, in batches of 1, 2, 4 and so on. The
/// requests of one batch run concurrently.
///
/// The function stops after the first batch with a failure. The API server may reject all pods, for
/// example because of a quota or an invalid template. Such a rejection then costs one request
/// instead of hundreds.
pub(crate) async fn create_in_batches<P, M>(
    pods: impl IntoIterator<Item = P, IntoIter: Send>,
    create_pod: impl Fn(P) -> M,
) -> Result<(), Error>
where
    P: Send,
    M: Future<Output = Result<CreateOutcome, Error>> + Send,
{
    let mut remaining = pods.into_iter().take(MAX_PODS_PER_PASS).peekable();
    let mut batch_size: usize = 1;
    while remaining.peek().is_some() {
        let requests = remaining.by_ref().take(batch_size).map(&create_pod);
        let results = join_all(requests).await;

        for result in results {
            let outcome = result?;
            if outcome == CreateOutcome::NamespaceTerminating {
                return Ok(());
            }
        }
        batch_size = batch_size.saturating_mul(2);
    }
    Ok(())
}

impl OwnedPods<'_> {
    /// Creates the pods in growing batches, as [`create_in_batches`] describes.
    pub(crate) async fn create<P>(&self, pods: P) -> Result<(), Error>
    where
        P: IntoIterator<Item: Borrow<Pod> + Send, IntoIter: Send>,
    {
        create_in_batches(pods, |pod| self.create_one(pod)).await
    }

    /// Creates one pod, and records an Event. Also remembers the write, so that the controller
    /// waits until its cache shows the new pod.
    pub(crate) async fn create_one(&self, pod: impl Borrow<Pod>) -> Result<CreateOutcome, Error> {
        let pod = pod.borrow();
        match self.api.create_for_metadata(&PostParams::default(), pod).await {
            Ok(created) => {
                self.control.expectations.expect_write(self.key, &created);
                // Count the created pod. If the workload keeps creating pods that never run, this
                // count starts a back-off.
                if let Some(attempts) = self.control.attempts.lock().get_mut(self.key) {
                    attempts.record_created_pod(Instant::now());
                }
                self.record_pod_action(PodAction::Create, meta::name(&created), None);
                Ok(CreateOutcome::Exists)
            }
            Err(err) if is_namespace_terminating(&err) => Ok(CreateOutcome::NamespaceTerminating),
            // There are two possible causes. An earlier request may have created the pod although
            // it reported an error. Or another owner has a pod with this name.
            Err(err) if is_already_exists(&err) => {
                let name = meta::name(&pod.metadata);
                Err(Error::Unfinished(format!(
                    "cannot create pod {name}, because a pod with this name already exists"
                )))
            }
            Err(err) => {
                // A pod with `generateName` has no name yet, so report the prefix of its name.
                let prefix = pod.metadata.generate_name.as_deref().unwrap_or_default();
                let name = pod.metadata.name.as_deref().unwrap_or(prefix);
                self.record_pod_action(PodAction::Create, name, Some(&chain(&err)));

                // After a server error or a lost response, the pod may exist despite the error.
                let was_rejected = matches!(&err, kube::Error::Api(status) if status.code < 500);
                if !was_rejected {
                    self.require_cache_to_show_similar_pods(pod).await;
                }
                Err(err).with_action_context(|| format!("create pod {}/{name}", self.key.namespace))
            }
        }
    }

    /// Asks the API server for all pods with the labels of `pod`. The workload is not reconciled
    /// again until the cache shows all these pods.
    ///
    /// This is needed after a create request without a clear response, because the pod may exist
    /// anyway. If the controller did not see that pod in its cache, it would create a second pod
    /// under another name.
    async fn require_cache_to_show_similar_pods(&self, pod: &Pod) {
        let labels = pod.metadata.labels.iter().flatten();
        let requirements: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        let params = ListParams::default().labels(&requirements.join(","));

        // Ignore a failure. Without the API server, the next pass cannot create a pod either.
        let Ok(similar_pods) = self.api.list(&params).await else { return };
        for similar_pod in &similar_pods {
            self.control.expectations.expect_write(self.key, &similar_pod.metadata);
        }
    }

    /// Deletes up to [`MAX_PODS_PER_PASS`] pods concurrently, and returns the first error. It is
    /// not an error if a pod no longer exists.
    pub(crate) async fn delete(&self, pods: &[Arc<Pod>]) -> Result<(), Error> {
        let requests = pods.iter().take(MAX_PODS_PER_PASS).map(|pod| self.delete_one(pod));
        let results = join_all(requests).await;
        results.into_iter().collect()
    }

    /// Deletes one pod, and records an Event. Also remembers the deletion, so that the controller
    /// waits until its cache shows it.
    async fn delete_one(&self, pod: &Pod) -> Result<(), Error> {
        let name = meta::name(&pod.metadata);
        let uid = meta::uid(&pod.metadata);

        // Record that the pod should disappear from the cache. Do this before sending the request,
        // because the cache may show the deletion before the response arrives.
        self.control.expectations.expect_deletion(self.key, uid);

        let params =
            DeleteParams::default().preconditions(meta::same_uid_preconditions(&pod.metadata));
        match self.api.delete(name, &params).await {
            Ok(_) => {
                self.record_pod_action(PodAction::Delete, name, None);
                Ok(())
            }
            Err(err) => {
                // The request failed, so the controller must not wait for the cache to show this
                // deletion.
                self.control.expectations.cancel_expected_deletion(self.key, uid);
                if is_not_found(&err) {
                    return Ok(());
                }
                self.record_pod_action(PodAction::Delete, name, Some(&chain(&err)));
                Err(err).with_action_context(|| format!("delete pod {}/{name}", self.key.namespace))
            }
        }
    }

    /// Records an Event on the workload about an action on the pod `name`. If the action failed,
    /// `error` contains the cause, and the Event is a warning.
    pub(crate) fn record_pod_action(&self, action: PodAction, name: &str, error: Option<&str>) {
        let reason = match (action, error) {
            (PodAction::Create, None) => reasons::SUCCESSFUL_CREATE,
            (PodAction::Create, Some(_)) => reasons::FAILED_CREATE,
            (PodAction::Update, None) => "SuccessfulUpdate",
            (PodAction::Update, Some(_)) => "FailedUpdate",
            (PodAction::Delete, None) => "SuccessfulDelete",
            (PodAction::Delete, Some(_)) => "FailedDelete",
        };
        let severity = if error.is_some() { Warning } else { Normal };
        let owner_name = self.owner.name.as_deref().unwrap_or_default();
        let message = (self.control.format_message)(action, name, owner_name, error);
        self.record_owner_event(severity, reason, message);
    }

    /// Records an Event on the workload that owns the pods.
    pub(crate) fn record_owner_event(
        &self,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        let control = self.control;
        control.context.events.record(control.component, &self.owner, severity, reason, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn pods_are_listed_only_after_a_creation_with_an_unknown_outcome() {
        for (code, expected_requests) in [(403, 1), (504, 2)] {
            let (client, sent_requests) = testing::fake_server([code, 200]);
            let control = WorkloadPodWriter::new(&testing::context(client), "test");
            let key = Key::new("default", "web");
            let pod = testing::pod("web");
            assert!(control.for_owner(&key, &pod).create_one(&pod).await.is_err());
            assert_eq!(sent_requests.lock().len(), expected_requests, "{code}");
        }
    }

    #[tokio::test]
    async fn a_pass_makes_and_deletes_a_bounded_number_of_pods() {
        let (client, sent_requests) = testing::fake_server([200]);
        let control = WorkloadPodWriter::new(&testing::context(client), "test");
        let key = Key::new("default", "web");
        let pod = testing::pod("web");
        let pods = control.for_owner(&key, &pod);
        pods.create(std::iter::repeat_n(&pod, usize::MAX)).await.unwrap();
        assert_eq!(sent_requests.lock().len(), MAX_PODS_PER_PASS);
        let many: Vec<_> = (0..2 * MAX_PODS_PER_PASS).map(|_| Arc::new(pod.clone())).collect();
        pods.delete(&many).await.unwrap();
        assert_eq!(sent_requests.lock().len(), 2 * MAX_PODS_PER_PASS);
    }

    #[tokio::test(start_paused = true)]
    async fn pods_that_never_run_are_replaced_ever_more_slowly() {
        let control =
            WorkloadPodWriter::new(&testing::context(testing::fake_server([200]).0), "test");
        let key = Key::new("default", "web");
        let pod = testing::pod("web");
        let running = ["a"; 8].map(|name| Arc::new(testing::ready_pod(name, testing::at(0))));
        let back_off =
            |count: usize| control.remaining_back_off(&key, &pod, 10, &running[..count], true);
        let mut delays = Vec::new();
        for _ in 0..13 {
            let delay = back_off(7).unwrap_or_default();
            delays.push(delay.as_secs());
            tokio::time::advance(delay).await;
            for _ in 7..10 {
                assert_eq!(back_off(7), None);
                control.for_owner(&key, &pod).create_one(&pod).await.unwrap();
            }
        }
        assert_eq!(delays, [0, 0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(back_off(8), None, "a pod has started");
    }
}
