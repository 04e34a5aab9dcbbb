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
use crate::workloads::backoff::{Attempts, Progress};

/// Largest number of pods that one pass creates or deletes; the events of these
/// pods queue the next pass.
pub(crate) const BURST: usize = 500;

/// An action on a pod, as an event reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    /// Change its metadata.
    Update,
    Delete,
}

/// Writes the message of an event from the action, the names of the pod and its
/// owner, and the error if the action failed.
pub(crate) type Wording = fn(Action, &str, &str, Option<&str>) -> String;

fn plain(action: Action, pod: &str, _owner: &str, error: Option<&str>) -> String {
    let (done, doing) = match action {
        Action::Create => ("Created", "creating"),
        Action::Update => ("Updated", "updating"),
        Action::Delete => ("Deleted", "deleting"),
    };
    error.map_or_else(|| format!("{done} pod: {pod}"), |error| format!("Error {doing}: {error}"))
}

/// Makes and deletes the pods of all objects of one workload controller.
pub(crate) struct PodControl {
    context: Context,
    /// The controller's name in events.
    component: &'static str,
    wording: Wording,
    /// Writes to the pods of each object.
    pub(crate) expectations: Expectations<Key>,
    attempts: Mutex<HashMap<Key, Attempts>>,
}

impl PodControl {
    /// Pod control without expectations.
    pub(crate) fn new(context: &Context, component: &'static str) -> Self {
        Self::worded(context, component, plain)
    }

    /// The same, with events in other words.
    pub(crate) fn worded(context: &Context, component: &'static str, wording: Wording) -> Self {
        let context = context.clone();
        let expectations = Expectations::of_pods();
        Self { context, component, wording, expectations, attempts: Mutex::default() }
    }

    /// Forgets an object that is gone.
    pub(crate) fn forget(&self, key: &Key) {
        self.expectations.forget(key);
        self.attempts.lock().remove(key);
    }

    /// Time for which `owner` must create no pod, because its last ones never ran. Every pass
    /// calls this, so that no progress goes unseen, and says whether its plan `creates` pods.
    pub(crate) fn back_off<'a>(
        &self,
        key: &Key,
        owner: &impl Resource<DynamicType = ()>,
        desired: i32,
        observed: impl IntoIterator<Item = &'a Arc<Pod>>,
        creates: bool,
    ) -> Option<Duration> {
        let runs = |pod: &&Arc<Pod>| pods::is_active(pod) && pods::phase(pod) == "Running";
        let progress = Progress {
            uid: meta::uid(owner.meta()).to_owned(),
            generation: owner.meta().generation,
            desired: usize::try_from(desired).unwrap_or(0),
            running: observed.into_iter().filter(runs).count(),
        };
        let mut all = self.attempts.lock();
        let now = Instant::now();
        if all.get(key).is_some_and(|attempts| !attempts.apply_to(&progress, now)) {
            all.remove(key);
        }
        if !creates {
            return None;
        }
        let rest = all.entry(key.clone()).or_insert(Attempts::new(progress, now)).rest(now)?;
        let message = "Back-off creating pods: the last ones failed or were deleted before they ran; see their status and Events";
        self.of(key, owner).report(Warning, "ReplacementBackOff", message.into());
        Some(rest)
    }

    /// For the pods of `owner`, whose key this is.
    pub(crate) fn of<'a, O>(&'a self, key: &'a Key, owner: &O) -> OwnedPods<'a>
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
pub(crate) enum Made {
    /// The object exists.
    Object,
    /// Its namespace is being deleted and takes no new objects. That is no error.
    Nothing,
}

/// Makes up to [`BURST`] pods in batches that double, so that a refusal (a quota, a bad
/// template) costs one request rather than hundreds.
pub(crate) async fn in_batches<P, M>(
    pods: impl IntoIterator<Item = P, IntoIter: Send>,
    make: impl Fn(P) -> M,
) -> Result<(), Error>
where
    P: Send,
    M: Future<Output = Result<Made, Error>> + Send,
{
    let mut left = pods.into_iter().take(BURST).peekable();
    let mut batch = 1;
    while left.peek().is_some() {
        for made in join_all(left.by_ref().take(batch).map(&make)).await {
            if made? == Made::Nothing {
                return Ok(());
            }
        }
        batch = batch.saturating_mul(2);
    }
    Ok(())
}

impl OwnedPods<'_> {
    /// Makes pods [in batches](in_batches).
    pub(crate) async fn create<P>(&self, pods: P) -> Result<(), Error>
    where
        P: IntoIterator<Item: Borrow<Pod> + Send, IntoIter: Send>,
    {
        in_batches(pods, |pod| self.create_one(pod)).await
    }

    pub(crate) async fn create_one(&self, pod: impl Borrow<Pod>) -> Result<Made, Error> {
        let pod = pod.borrow();
        match self.api.create_for_metadata(&PostParams::default(), pod).await {
            Ok(created) => {
                self.control.expectations.wrote(self.key, &created);
                if let Some(attempts) = self.control.attempts.lock().get_mut(self.key) {
                    attempts.note(Instant::now());
                }
                self.record(Action::Create, meta::name(&created), None);
                Ok(Made::Object)
            }
            Err(err) if is_namespace_terminating(&err) => Ok(Made::Nothing),
            // An earlier request took effect although it failed, or another owner has a
            // pod of this name.
            Err(err) if is_already_exists(&err) => {
                let name = meta::name(&pod.metadata);
                Err(Error::Unfinished(format!("there is a pod {name} already")))
            }
            Err(err) => {
                let prefix = pod.metadata.generate_name.as_deref().unwrap_or_default();
                let name = pod.metadata.name.as_deref().unwrap_or(prefix);
                self.record(Action::Create, name, Some(&chain(&err)));
                if !matches!(&err, kube::Error::Api(status) if status.code < 500) {
                    self.expect_pods_like(pod).await;
                }
                Err(err).doing(|| format!("create pod {}/{name}", self.key.namespace))
            }
        }
    }

    /// Expects the cache to show all pods with the labels of `pod`. A creation without an
    /// answer may have taken effect, and the next pass would repeat it under another name.
    async fn expect_pods_like(&self, pod: &Pod) {
        let labels = pod.metadata.labels.iter().flatten();
        let labels: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        // Without the server the next pass can make no pod either.
        let found = self.api.list(&ListParams::default().labels(&labels.join(","))).await;
        for pod in found.iter().flatten() {
            self.control.expectations.wrote(self.key, &pod.metadata);
        }
    }

    /// Deletes up to [`BURST`] pods at once. Pods that are gone already are no
    /// error.
    pub(crate) async fn delete(&self, pods: &[Arc<Pod>]) -> Result<(), Error> {
        join_all(pods.iter().take(BURST).map(|pod| self.delete_one(pod)))
            .await
            .into_iter()
            .collect()
    }

    async fn delete_one(&self, pod: &Pod) -> Result<(), Error> {
        let name = meta::name(&pod.metadata);
        let uid = meta::uid(&pod.metadata);
        // The cache may show the deletion before the answer arrives.
        self.control.expectations.deleting(self.key, uid);
        let params = DeleteParams::default().preconditions(meta::identity(&pod.metadata));
        let Err(err) = self.api.delete(name, &params).await else {
            self.record(Action::Delete, name, None);
            return Ok(());
        };
        self.control.expectations.kept(self.key, uid);
        if is_not_found(&err) {
            return Ok(());
        }
        self.record(Action::Delete, name, Some(&chain(&err)));
        Err(err).doing(|| format!("delete pod {}/{name}", self.key.namespace))
    }

    /// Records an event for an action on the pod `name`, and its error if it failed.
    pub(crate) fn record(&self, action: Action, name: &str, error: Option<&str>) {
        let reason = match (action, error) {
            (Action::Create, None) => reasons::SUCCESSFUL_CREATE,
            (Action::Create, Some(_)) => reasons::FAILED_CREATE,
            (Action::Update, None) => "SuccessfulUpdate",
            (Action::Update, Some(_)) => "FailedUpdate",
            (Action::Delete, None) => "SuccessfulDelete",
            (Action::Delete, Some(_)) => "FailedDelete",
        };
        let owner = self.owner.name.as_deref().unwrap_or_default();
        let message = (self.control.wording)(action, name, owner, error);
        self.report(error.map_or(Normal, |_| Warning), reason, message);
    }

    /// Records an event of the pods' owner.
    pub(crate) fn report(&self, severity: Severity, reason: &'static str, message: String) {
        let control = self.control;
        control.context.events.record(control.component, &self.owner, severity, reason, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn only_a_creation_with_an_unknown_outcome_is_looked_for() {
        for (code, requests) in [(403, 1), (504, 2)] {
            let (client, asked) = testing::server([code, 200]);
            let control = PodControl::new(&testing::context(client), "test");
            let key = Key::new("default", "web");
            let pod = testing::pod("web");
            assert!(control.of(&key, &pod).create_one(&pod).await.is_err());
            assert_eq!(asked.lock().len(), requests, "{code}");
        }
    }

    #[tokio::test]
    async fn a_pass_makes_and_deletes_a_bounded_number_of_pods() {
        let (client, asked) = testing::server([200]);
        let control = PodControl::new(&testing::context(client), "test");
        let key = Key::new("default", "web");
        let pod = testing::pod("web");
        let pods = control.of(&key, &pod);
        pods.create(std::iter::repeat_n(&pod, usize::MAX)).await.unwrap();
        assert_eq!(asked.lock().len(), BURST);
        let many: Vec<_> = (0..2 * BURST).map(|_| Arc::new(pod.clone())).collect();
        pods.delete(&many).await.unwrap();
        assert_eq!(asked.lock().len(), 2 * BURST);
    }

    #[tokio::test(start_paused = true)]
    async fn pods_that_never_run_are_replaced_ever_more_slowly() {
        let control = PodControl::new(&testing::context(testing::server([200]).0), "test");
        let key = Key::new("default", "web");
        let pod = testing::pod("web");
        let running = ["a"; 8].map(|name| Arc::new(testing::ready_pod(name, testing::at(0))));
        let back_off = |count: usize| control.back_off(&key, &pod, 10, &running[..count], true);
        let mut rests = Vec::new();
        for _ in 0..13 {
            let rest = back_off(7).unwrap_or_default();
            rests.push(rest.as_secs());
            tokio::time::advance(rest).await;
            for _ in 7..10 {
                assert_eq!(back_off(7), None);
                control.of(&key, &pod).create_one(&pod).await.unwrap();
            }
        }
        assert_eq!(rests, [0, 0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(back_off(8), None, "a pod has started");
    }
}
