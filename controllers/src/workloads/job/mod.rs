//! Job controller: runs pods until enough of them have succeeded.
//!
//! Reads Jobs and the pods they own. Writes pods, the Job's `status`, and
//! deletes finished Jobs whose `ttlSecondsAfterFinished` is over.
//!
//! `plan` decides. `policy` judges failed pods and checks the success policy,
//! `accounting` counts each ended pod exactly once with the help of a finalizer, and
//! `orphans` finds pods whose finalizer no job will remove.
//!
//! A job of another controller (`spec.managedBy`) is only deleted when its
//! `ttlSecondsAfterFinished` is over.
//!
//! Unlike in Kubernetes, the status of a Job does not change while it is being deleted.

mod plan;

mod accounting;
mod conditions;
mod policy;
mod retry;

mod orphans;

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{DeleteParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::job;
use skiff_api::reasons;
use skiff_api::shape::equal;

use self::orphans::{Fate, fate};
use self::plan::{NewPod, Plan, expires_in, plan};
use self::retry::Retries;
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, ignore_not_found};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::framework::triggers::selecting;
use crate::workloads::claim::{apply_claim, plan_claim};
use crate::workloads::cronjob;
use crate::workloads::pod_control::PodControl;

const COMPONENT: &str = "job-controller";
/// Finalizer that keeps an ended pod until it has been counted.
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// Annotation and label of a pod: its completion index in an indexed job.
const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotation of a pod: earlier failures of its index, if the job limits them.
const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Annotation of a pod: earlier failures of its index that the policy ignored.
const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// Subject of a pass.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Task {
    /// A job with its pods.
    Job(Key),
    /// A pod that may have lost its job.
    Pod(Key),
}

pub(crate) struct Jobs {
    context: Context,
    pods: PodControl,
    queue: Queue<Task>,
    /// Writes to the jobs themselves.
    own: Expectations<Key>,
    /// The back-off of each job, with the job's uid.
    retries: Mutex<HashMap<Key, (String, Retries)>>,
}

impl Jobs {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Task>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let pods = caches.pods.clone();
        queue.watches(&caches.jobs, move |old, new| {
            let job = new.or(old).map(|job| Task::Job(Key::of(&job.metadata)));
            let deleted =
                old.filter(|old| new.is_none_or(|new| new.metadata.uid != old.metadata.uid));
            let pods = deleted
                .map_or_else(Vec::new, |job| pods.indexed(&pods::controlled_by(&job.metadata)));
            let pods = pods.into_iter().map(|pod| Task::Pod(Key::of(&pod.metadata)));
            job.into_iter().chain(pods).collect::<Vec<_>>()
        });
        queue.watches(&caches.pods, |old, new| {
            let owner = |pod: &Arc<Pod>| meta::controller_key::<Job>(&pod.metadata).map(Task::Job);
            let jobs = old.into_iter().chain(new).filter_map(owner);
            let tracked = new.filter(|pod| meta::has_finalizer(&pod.metadata, TRACKING));
            let pod = tracked.map(|pod| Task::Pod(Key::of(&pod.metadata)));
            jobs.chain(pod).collect::<Vec<_>>()
        });
        let jobs = caches.jobs.clone();
        queue.watches(&caches.pods, move |_, new| {
            let orphan = new.filter(|pod| meta::controller_of(&pod.metadata).is_none());
            selecting(&jobs, None, orphan, orphans::adopts).into_iter().map(Task::Job)
        });
        let pods = PodControl::new(context, COMPONENT);
        let own = Expectations::new();
        let context = context.clone();
        let retries = Mutex::default();
        (Arc::new(Self { context, pods, queue: queue.clone(), own, retries }), queue)
    }

    async fn write_status(&self, key: &Key, job: &Job, desired: JobStatus) -> Result<(), Error> {
        let update = Job { status: Some(desired), ..job.clone() };
        let updated = self.context.write_status("job", key, &update).await?;
        self.own.wrote(key, &updated.metadata);
        self.record_changes(job, &updated);
        Ok(())
    }

    /// Records events for the changes of the job's status.
    fn record_changes(&self, job: &Job, updated: &Job) {
        let record = |severity, reason, message| {
            self.context.record(COMPONENT, job, severity, reason, message);
        };
        let none = JobStatus::default();
        let before = job.status.as_ref().unwrap_or(&none);
        let now = updated.status.as_ref().unwrap_or(&none);
        match (conditions::is_suspended(before), conditions::is_suspended(now)) {
            (false, true) => record(Normal, "Suspended", "Job suspended".to_owned()),
            (true, false) => record(Normal, "Resumed", "Job resumed".to_owned()),
            _ => {}
        }
        let Some(end) = job::end(now).filter(|_| job::end(before).is_none()) else {
            return;
        };
        if end.type_ == "Complete" {
            let completions = job.spec.as_ref().and_then(|spec| spec.completions);
            if completions.is_some_and(|completions| now.succeeded > Some(completions)) {
                let message = "Too many succeeded pods running after completion count reached";
                record(Warning, "TooManySucceededPods", message.to_owned());
            }
            return record(Normal, "Completed", "Job completed".to_owned());
        }
        const REASONS: [&str; 5] = [
            "BackoffLimitExceeded",
            reasons::DEADLINE_EXCEEDED,
            "PodFailurePolicy",
            "MaxFailedIndexesExceeded",
            "FailedIndexes",
        ];
        let reason = REASONS.into_iter().find(|reason| end.reason.as_deref() == Some(*reason));
        record(Warning, reason.unwrap_or("Failed"), end.message.clone().unwrap_or_default());
    }

    /// Takes the finalizer off a pod of the job `key`.
    async fn untrack(&self, key: &Key, pod: &Pod) -> Result<(), Error> {
        if accounting::is_tracked(pod)
            && let Some(patched) = self.set_finalizer(pod, false).await?
        {
            self.pods.expectations.wrote(key, &patched.metadata);
        }
        Ok(())
    }

    /// Adds or removes the finalizer of exactly this state of a pod; `None` when the pod
    /// is gone.
    async fn set_finalizer(&self, pod: &Pod, is_tracked: bool) -> Result<Option<Pod>, Error> {
        let mut finalizers = pod.metadata.finalizers.clone().unwrap_or_default();
        finalizers.retain(|finalizer| finalizer != TRACKING);
        finalizers.extend(is_tracked.then(|| TRACKING.to_owned()));
        let key = Key::of(&pod.metadata);
        let patch = json!({ "metadata": {
            "uid": pod.metadata.uid,
            "resourceVersion": pod.metadata.resource_version,
            "finalizers": finalizers,
        }});
        let api = self.context.api_in::<Pod>(&key.namespace);
        let patched = api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        ignore_not_found(patched).doing(|| format!("set finalizers of pod {key}"))
    }

    async fn apply(&self, key: &Key, job: &Job, plan: Plan) -> Result<(), Error> {
        // Surplus pods lose their finalizer first, so that their end is no failure.
        let released = plan.surplus.iter().chain(&plan.untrack);
        let released = join_all(released.map(|pod| self.untrack(key, pod))).await;
        // Each released one must stop, whatever happens to the others: its result would be lost.
        let mut stopped: Vec<_> = (plan.surplus.into_iter().zip(&released))
            .filter_map(|(pod, released)| released.is_ok().then_some(pod))
            .collect();
        let released = released.into_iter().collect::<Result<(), _>>();
        let pods = self.pods.of(key, job);
        // A conflict asks for a new plan. A lasting refusal must not stop the other pods.
        if released.as_ref().is_err_and(Error::is_expected) {
            return pods.delete(&stopped).await.and(released);
        }
        stopped.extend(plan.delete);
        let deleted = pods.delete(&stopped).await;
        let new: Vec<Pod> = plan.create.iter().filter_map(|new| new_pod(job, key, new)).collect();
        let created = pods.create(new).await;
        released.and(deleted).and(created)
    }

    async fn delete_expired(&self, key: &Key, job: &Job) -> Result<(), Error> {
        let api = self.context.api_in::<Job>(&key.namespace);
        let params = DeleteParams::foreground().preconditions(meta::unchanged(&job.metadata));
        ignore_not_found(api.delete(&key.name, &params).await)
            .map(drop)
            .doing(|| format!("delete job {key}"))
    }

    /// Removes the finalizer of a pod that no job will count.
    async fn pass_pod(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let Some(pod) = caches.pods.get(key) else { return Ok(Next::OnChange) };
        let kept = match fate(&pod, &caches.jobs.in_namespace(&key.namespace)) {
            Fate::Kept => true,
            Fate::JobGone(job) => self.job_controls(&key.namespace, &job, &pod).await?,
            Fate::Unwanted => false,
        };
        if !kept {
            self.set_finalizer(&pod, false).await?;
        }
        Ok(Next::OnChange)
    }

    /// Whether the job of that name controls the pod, according to the server.
    async fn job_controls(&self, namespace: &str, job: &str, pod: &Pod) -> Result<bool, Error> {
        let api = self.context.api_in::<Job>(namespace);
        let live =
            ignore_not_found(api.get(job).await).doing(|| format!("get job {namespace}/{job}"))?;
        Ok(live.is_some_and(|job| meta::is_controlled_by(&pod.metadata, meta::uid(&job.metadata))))
    }

    async fn pass_job(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let own = caches.jobs.revision();
        let observed = caches.pods.revision();
        let Some(job) = caches.jobs.get(key) else {
            self.pods.expectations.forget(key);
            self.own.forget(key);
            self.retries.lock().remove(key);
            return Ok(Next::OnChange);
        };
        let uid = meta::uid(&job.metadata);
        let candidates = pods::candidates(&caches.pods, &key.namespace, uid);
        let wait = self.own.wait(key, own, |_| false);
        let wait = wait.or_else(|| {
            self.pods.expectations.wait(key, observed, |uid| pods::is_staying(&candidates, uid))
        });
        if let Some(wait) = wait {
            return Ok(Next::After(wait));
        }
        let Some(spec) = &job.spec else { return Ok(Next::OnChange) };
        let ours = is_ours(spec.managed_by.as_deref());
        if !ours && meta::is_deleting(&job.metadata) {
            return Ok(Next::OnChange);
        }
        let expires = expires_in(&job, meta::now());
        if expires.is_some_and(|rest| rest.is_zero()) && !meta::is_deleting(&job.metadata) {
            if !cronjob::is_recorded(&caches.cron_jobs, &job) {
                return Err(Error::Unfinished("its CronJob has not recorded the run yet".into()));
            }
            self.delete_expired(key, &job).await?;
            return Ok(Next::OnChange);
        }
        if !ours {
            return Ok(expires.into());
        }
        let selector = meta::selector(spec.selector.as_ref().unwrap_or(&LabelSelector::default()))?;
        if meta::is_deleting(&job.metadata) {
            // Its pods are deleted with it and need no count.
            let held = candidates.iter().filter(|pod| meta::is_controlled_by(&pod.metadata, uid));
            return join_all(held.map(|pod| self.untrack(key, pod)))
                .await
                .into_iter()
                .collect::<Result<(), _>>()
                .map(|()| Next::OnChange);
        }
        // A finished job adopts nothing: it would delete the pod.
        let mut claim = plan_claim(uid, job::end_of(&job).is_some(), &selector, candidates);
        for pod in claim.adopt.iter_mut().filter(|pod| !accounting::is_tracked(pod)) {
            // Only pods with the finalizer are counted.
            if let Some(tracked) = self.set_finalizer(pod, true).await? {
                *pod = Arc::new(tracked);
            }
        }
        let owned = apply_claim(&self.context.client, &*job, claim).await?;
        let known = self.retries.lock().remove(key).filter(|(of, _)| of == uid);
        let (_, mut retries) = known.unwrap_or_default();
        let plan = plan(&job, &owned, &mut retries, meta::now());
        self.retries.lock().insert(key.clone(), (uid.to_owned(), retries));
        if !job.status.as_ref().is_some_and(|status| equal(status, &plan.status)) {
            self.write_status(key, &job, plan.status.clone()).await?;
        }
        // The deadline holds even if pods are refused, whose back-off may be longer.
        if let Some(next) = plan.next.into_iter().chain(expires).min() {
            self.queue.add_after(Task::Job(key.clone()), next);
        }
        self.apply(key, &job, plan).await.map(|()| Next::OnChange)
    }
}

impl Controller for Jobs {
    type Key = Task;
    const NAME: &'static str = "job";

    async fn pass(&self, task: &Task) -> Result<Next, Error> {
        match task {
            Task::Job(key) => self.pass_job(key).await,
            Task::Pod(key) => self.pass_pod(key).await,
        }
    }
}

/// Whether this controller manages the job; `spec.managedBy` may name another.
fn is_ours(managed_by: Option<&str>) -> bool {
    matches!(managed_by, None | Some("kubernetes.io/job-controller"))
}

/// Whether each pod of the job has a completion index.
fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

fn new_pod(job: &Job, key: &Key, new: &NewPod) -> Option<Pod> {
    let template: &PodTemplateSpec = &job.spec.as_ref()?.template;
    let mut pod =
        pods::from_template(template, &key.namespace, &key.name, meta::controller_reference(job));
    pod.metadata.finalizers.get_or_insert_default().push(TRACKING.into());
    let Some(index) = new.index else { return Some(pod) };
    // The server would cut off the index to make room for its five random characters.
    let prefix = meta::derived_name(&key.name, &format!("{index}-"), meta::LONGEST_LABEL - 5);
    pod.metadata.generate_name = Some(prefix);
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.into(), index.to_string());
    if let Some((failures, ignored)) = new.failures {
        annotations.insert(INDEX_FAILURES.into(), failures.to_string());
        if ignored > 0 {
            annotations.insert(INDEX_IGNORED_FAILURES.into(), ignored.to_string());
        }
    }
    pod.metadata.labels.get_or_insert_default().insert(INDEX.into(), index.to_string());
    let pod_spec = pod.spec.get_or_insert_default();
    pod_spec.hostname = Some(format!("{}-{index}", key.name));
    let label = ObjectFieldSelector {
        field_path: format!("metadata.labels['{INDEX}']"),
        api_version: None,
    };
    let source = EnvVarSource { field_ref: Some(label), ..EnvVarSource::default() };
    let containers =
        pod_spec.containers.iter_mut().chain(pod_spec.init_containers.iter_mut().flatten());
    for container in containers {
        let variables = container.env.get_or_insert_default();
        if variables.iter().all(|known| known.name != "JOB_COMPLETION_INDEX") {
            variables.push(EnvVar {
                name: "JOB_COMPLETION_INDEX".into(),
                value_from: Some(source.clone()),
                ..EnvVar::default()
            });
        }
    }
    Some(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn exactly_the_released_surplus_pods_are_deleted() {
        let (client, asked) = testing::server([403, 200, 404]);
        let surplus = ["a", "b"].map(|name| {
            let mut pod = testing::pod(name);
            pod.metadata.finalizers = Some(vec![TRACKING.into()]);
            Arc::new(pod)
        });
        let plan = Plan { surplus: surplus.into(), ..Plan::default() };
        let (jobs, _) = Jobs::new(&testing::context(client));
        jobs.apply(&Key::new("default", "sum"), &Job::default(), plan).await.unwrap_err();
        let asked: Vec<_> = asked.lock().iter().map(|one| one.0.clone()).collect();
        assert_eq!(asked[2..], [asked[1].replace("PATCH", "DELETE")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_whose_pods_are_refused_gets_a_pass_at_its_deadline() {
        let context = testing::context(testing::server([200, 403]).0);
        let spec = json!({ "activeDeadlineSeconds": 5, "template": {} });
        let job = json!({ "metadata": testing::meta("sum"), "spec": spec });
        context.caches.jobs.apply(testing::typed(job));
        let (jobs, queue) = Jobs::new(&context);
        let task = Task::Job(Key::new("default", "sum"));
        jobs.pass(&task).await.unwrap_err();
        assert_eq!(tokio::time::timeout(meta::seconds(6), queue.next()).await, Ok(task));
    }
}
