//! Pod control: creates and deletes the pods of workloads.
//!
//! Each write is expected back through the cache (`expectations`) and recorded in
//! an event of the workload. A deletion names the pod's uid, so that it never hits
//! another pod that took the name.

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
    Doing, Error, chain, is_already_exists, is_namespace_terminating, is_not_found,
};
use crate::framework::events::Severity::{self, Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::workloads::backoff::{CreationAttempts, WorkloadProgress};

/// Largest number of pods that one pass creates or deletes; the events of these
/// pods queue the next pass.
pub(crate) const MAX_PODS_PER_PASS: usize = 500;

/// An action on a pod, as an event reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodAction {
    Create,
    /// Change its metadata.
    Update,
    Delete,
}

/// Writes the message of an event from the action, the names of the pod and its
/// owner, and the error if the action failed.
pub(crate) type EventMessageFormatter = fn(PodAction, &str, &str, Option<&str>) -> String;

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

/// Makes and deletes the pods of all objects of one workload controller.
pub(crate) struct PodControl {
    context: Context,
    /// The controller's name in events.
    component: &'static str,
    /// Builds the message of the Event for each action on a pod.
    format_message: EventMessageFormatter,
    /// Writes to the pods of each object.
    pub(crate) expectations: Expectations<Key>,
    attempts: Mutex<HashMap<Key, CreationAttempts>>,
}

impl PodControl {
    /// Pod control without expectations.
    pub(crate) fn new(context: &Context, component: &'static str) -> Self {
        Self::with_event_messages(context, component, default_event_message)
    }

    /// The same, with events in other words.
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

    /// Forgets an object that is gone.
    pub(crate) fn forget(&self, key: &Key) {
        self.expectations.forget(key);
        self.attempts.lock().remove(key);
    }

    /// Time for which `owner` must create no pod, because its last ones never ran. Every pass
    /// calls this, so that no progress goes unseen, and says whether its plan `creates` pods.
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

        // Reset the back-off if the workload's state has changed, or if the last attempt is old.
        let mut attempts_by_workload = self.attempts.lock();
        let now = Instant::now();
        if let Some(attempts) = attempts_by_workload.get(key)
            && !attempts.are_still_relevant(&progress, now)
        {
            attempts_by_workload.remove(key);
        }

        // The back-off delays only the creation of pods.
        if !creates_pods {
            return None;
        }
        let attempts =
            attempts_by_workload.entry(key.clone()).or_insert(CreationAttempts::new(progress, now));
        let remaining = attempts.remaining_back_off(now)?;

        // Tell the user why the missing pods are not created yet.
        let message = "Back-off creating pods: the last ones failed or were deleted before they ran; see their status and Events";
        self.for_owner(key, owner).record_owner_event(
            Warning,
            "ReplacementBackOff",
            message.into(),
        );
        Some(remaining)
    }

    /// For the pods of `owner`, whose key this is.
    pub(crate) fn for_owner<'a, O>(&'a self, key: &'a Key, owner: &O) -> OwnedPods<'a>
    where
        O: Resource<DynamicType = ()>,
    {
        let api = self.context.api_in(&key.namespace);
        OwnedPods { control: self, key, api, owner: meta::object_reference(owner) }
    }
}

/// Makes and deletes the pods of one object.
pub(crate) struct OwnedPods<'a> {
    control: &'a PodControl,
    key: &'a Key,
    api: Api<Pod>,
    owner: ObjectReference,
}

/// Result of creating a pod or its claims.
#[derive(Debug, PartialEq)]
pub(crate) enum CreateOutcome {
    /// The object exists.
    Exists,
    /// Its namespace is being deleted and takes no new objects. That is no error.
    NamespaceTerminating,
}

/// Makes up to [`BURST`] pods in batches that double, so that a refusal (a quota, a bad
/// template) costs one request rather than hundreds.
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
    /// Makes pods [in batches](in_batches).
    pub(crate) async fn create<P>(&self, pods: P) -> Result<(), Error>
    where
        P: IntoIterator<Item: Borrow<Pod> + Send, IntoIter: Send>,
    {
        create_in_batches(pods, |pod| self.create_one(pod)).await
    }

    pub(crate) async fn create_one(&self, pod: impl Borrow<Pod>) -> Result<CreateOutcome, Error> {
        let pod = pod.borrow();
        match self.api.create_for_metadata(&PostParams::default(), pod).await {
            Ok(created) => {
                self.control.expectations.expect_write(self.key, &created);
                if let Some(attempts) = self.control.attempts.lock().get_mut(self.key) {
                    attempts.record_created_pod(Instant::now());
                }
                self.record_pod_action(PodAction::Create, meta::name(&created), None);
                Ok(CreateOutcome::Exists)
            }
            Err(err) if is_namespace_terminating(&err) => Ok(CreateOutcome::NamespaceTerminating),
            // An earlier request took effect although it failed, or another owner has a
            // pod of this name.
            Err(err) if is_already_exists(&err) => {
                let name = meta::name(&pod.metadata);
                Err(Error::Unfinished(format!("there is a pod {name} already")))
            }
            Err(err) => {
                // A pod with `generateName` has no name yet, so report the prefix of its name.
                let prefix = pod.metadata.generate_name.as_deref().unwrap_or_default();
                let name = pod.metadata.name.as_deref().unwrap_or(prefix);
                self.record_pod_action(PodAction::Create, name, Some(&chain(&err)));

                // After a server error or a lost response, the pod may exist despite the error.
                let was_rejected = matches!(&err, kube::Error::Api(status) if status.code < 500);
                if !was_rejected {
                    self.expect_pods_with_same_labels(pod).await;
                }
                Err(err).doing(|| format!("create pod {}/{name}", self.key.namespace))
            }
        }
    }

    /// Expects the cache to show all pods with the labels of `pod`. A creation without an
    /// answer may have taken effect, and the next pass would repeat it under another name.
    async fn expect_pods_with_same_labels(&self, pod: &Pod) {
        let labels = pod.metadata.labels.iter().flatten();
        let requirements: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        let params = ListParams::default().labels(&requirements.join(","));

        // Ignore a failure. Without the API server, the next pass cannot create a pod either.
        let Ok(similar_pods) = self.api.list(&params).await else { return };
        for similar_pod in &similar_pods {
            self.control.expectations.expect_write(self.key, &similar_pod.metadata);
        }
    }

    /// Deletes up to [`BURST`] pods at once. Pods that are gone already are no
    /// error.
    pub(crate) async fn delete(&self, pods: &[Arc<Pod>]) -> Result<(), Error> {
        let requests = pods.iter().take(MAX_PODS_PER_PASS).map(|pod| self.delete_one(pod));
        let results = join_all(requests).await;
        results.into_iter().collect()
    }

    async fn delete_one(&self, pod: &Pod) -> Result<(), Error> {
        let name = meta::name(&pod.metadata);
        let uid = meta::uid(&pod.metadata);

        // Expect the deletion first, because the cache may show it before the response arrives.
        self.control.expectations.expect_deletion(self.key, uid);

        let params =
            DeleteParams::default().preconditions(meta::same_uid_preconditions(&pod.metadata));
        match self.api.delete(name, &params).await {
            Ok(_) => {
                self.record_pod_action(PodAction::Delete, name, None);
                Ok(())
            }
            Err(err) => {
                // The request failed, so the next pass must not wait for this deletion.
                self.control.expectations.cancel_expected_deletion(self.key, uid);
                if is_not_found(&err) {
                    return Ok(());
                }
                self.record_pod_action(PodAction::Delete, name, Some(&chain(&err)));
                Err(err).doing(|| format!("delete pod {}/{name}", self.key.namespace))
            }
        }
    }

    /// Records an event for an action on the pod `name`, and its error if it failed.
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

    /// Records an event of the pods' owner.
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
            let control = PodControl::new(&testing::context(client), "test");
            let key = Key::new("default", "web");
            let pod = testing::pod("web");
            assert!(control.for_owner(&key, &pod).create_one(&pod).await.is_err());
            assert_eq!(sent_requests.lock().len(), expected_requests, "{code}");
        }
    }

    #[tokio::test]
    async fn a_pass_makes_and_deletes_a_bounded_number_of_pods() {
        let (client, sent_requests) = testing::fake_server([200]);
        let control = PodControl::new(&testing::context(client), "test");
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
        let control = PodControl::new(&testing::context(testing::fake_server([200]).0), "test");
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
