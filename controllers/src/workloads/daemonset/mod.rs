//! DaemonSet controller: runs one pod on every eligible node.
//!
//! Reads DaemonSets, Nodes, pods and ControllerRevisions. Writes pods,
//! ControllerRevisions and the sets' `status`, nothing else. The scheduler
//! binds the pods; each is tied to its node by node affinity (`placement`).
//! `plan` gives each node its pod, and `update` plans rolling updates.

mod placement;
mod plan;
mod update;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use skiff_api::node::taints;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::placement::pin;
use self::plan::{Plan, plan};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::Severity::Warning;
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::workloads::backoff::Failures;
use crate::workloads::claim::{apply_claim, plan_claim};
use crate::workloads::pod_control::PodControl;
use crate::workloads::revisions::{Newest, REVISION_LABEL, Revisions, Versioned};

const COMPONENT: &str = "daemonset-controller";
/// Annotation in which the API server counts the templates of a set.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// Longest time until a failed pod is replaced.
const LONGEST_BACKOFF: Duration = Duration::from_secs(15 * 60);

/// Uid and generation of a set, and a node: a new template or a new node starts
/// without a back-off.
type Place = (String, i64, String);

pub(crate) struct DaemonSets {
    context: Context,
    pods: PodControl,
    /// Writes to the sets themselves.
    own: Expectations<Key>,
    revisions: Revisions<DaemonSet>,
    failures: Mutex<Failures<Place>>,
}

impl DaemonSets {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.daemon_sets);
        queue.owns::<DaemonSet>(&caches.pods);
        queue.owns::<DaemonSet>(&caches.controller_revisions);
        queue.adopts(&caches.pods, &caches.daemon_sets, selects);
        let sets = caches.daemon_sets.clone();
        queue.watches(&caches.nodes, move |old, new| {
            // Placement depends on labels and taints. Heartbeats queue nothing.
            fn view(node: &Arc<Node>) -> impl PartialEq {
                (meta::labels(&node.metadata), taints(node))
            }
            let concerned = if old.map(view) == new.map(view) { Vec::new() } else { sets.all() };
            concerned.into_iter().map(|set| Key::of(&set.metadata)).collect::<Vec<_>>()
        });
        let pods = PodControl::new(context, COMPONENT);
        let own = Expectations::new();
        let revisions = Revisions::new(context);
        let failures = Mutex::new(Failures::new(LONGEST_BACKOFF));
        (Arc::new(Self { context: context.clone(), pods, own, revisions, failures }), queue)
    }

    /// Key under which the failures of the set's pod on a node are counted.
    fn place(set: &DaemonSet, node: &str) -> Place {
        let generation = set.metadata.generation.unwrap_or(0);
        (meta::uid(&set.metadata).to_owned(), generation, node.to_owned())
    }

    async fn apply(&self, key: &Key, set: &DaemonSet, hash: &str, plan: Plan) -> Result<(), Error> {
        let pods = self.pods.of(key, set);
        for node in &plan.retried {
            self.failures.lock().note(Self::place(set, node), Instant::now());
            let message = format!("Deleting the failed pod on node {node}");
            pods.report(Warning, "FailedDaemonPod", message);
        }
        let deleted = pods.delete(&plan.delete).await;
        let new: Vec<Pod> =
            plan.create.iter().filter_map(|node| new_pod(key, set, hash, node)).collect();
        // A failed deletion must not leave other nodes without a pod.
        let created = pods.create(new).await;
        deleted.and(created)
    }

    async fn write_status(
        &self,
        key: &Key,
        set: &DaemonSet,
        desired: DaemonSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref().is_some_and(|status| equal(status, &desired)) {
            return Ok(());
        }
        let update = DaemonSet { status: Some(desired), ..set.clone() };
        let updated = self.context.write_status("daemon set", key, &update).await?;
        self.own.wrote(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for DaemonSets {
    type Key = Key;
    const NAME: &'static str = "daemonset";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let own = caches.daemon_sets.revision();
        let observed = caches.pods.revision();
        let Some(set) = caches.daemon_sets.get(key) else {
            self.pods.forget(key);
            self.own.forget(key);
            self.revisions.forget(key);
            return Ok(Next::OnChange);
        };
        let uid = meta::uid(&set.metadata);
        let candidates = pods::candidates(&caches.pods, &key.namespace, uid);
        let wait = self.own.wait(key, own, |_| false);
        let wait = wait.or_else(|| self.revisions.wait(key));
        let wait = wait.or_else(|| {
            self.pods.expectations.wait(key, observed, |uid| pods::is_staying(&candidates, uid))
        });
        if let Some(wait) = wait {
            return Ok(Next::After(wait));
        }
        let Some(spec) = &set.spec else { return Ok(Next::OnChange) };
        let selector = meta::selector(&spec.selector)?;
        let deleting = meta::is_deleting(&set.metadata);
        let claim = plan_claim(uid, deleting, &selector, candidates);
        let owned = apply_claim(&self.context.client, &*set, claim).await?;
        if deleting {
            return Ok(Next::OnChange);
        }
        let history = self.revisions.claim(key, &set, &selector).await?;
        let hash = match self.revisions.ensure_newest(key, &set, &history).await? {
            Newest::Current(revision) => hash_of(&revision.metadata).to_owned(),
            Newest::Written => return Ok(Next::OnChange),
            Newest::Collision(count) => {
                let known = set.status.clone().unwrap_or_default();
                let status = DaemonSetStatus { collision_count: Some(count), ..known };
                return self.write_status(key, &set, status).await.map(|()| Next::OnChange);
            }
        };
        let nodes = caches.nodes.all();
        let rest = |node: &str| self.failures.lock().rest(&Self::place(&set, node), Instant::now());
        let (mut plan, status, next) = plan(&set, &nodes, &owned, &hash, rest, meta::now());
        let settled = plan == Plan::default();
        let desired = status.desired_number_scheduled;
        let creates = !plan.create.is_empty();
        let back_off = self.pods.back_off(key, &*set, desired, &owned, creates);
        if back_off.is_some() {
            plan.create.clear();
        }
        let applied = self.apply(key, &set, &hash, plan).await;
        self.write_status(key, &set, status).await?;
        applied?;
        if settled {
            let is_used = |revision: &ControllerRevision| {
                let known = hash_of(&revision.metadata);
                known == hash || owned.iter().any(|pod| hash_of(&pod.metadata) == known)
            };
            self.revisions.clean_up(&set, &history, is_used).await?;
        }
        Ok(next.into_iter().chain(back_off).min().into())
    }
}

impl Versioned for DaemonSet {
    const HASH_LABEL: &'static str = REVISION_LABEL;

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref().map(|spec| &spec.template)
    }

    fn collision_count(&self) -> Option<i32> {
        self.status.as_ref()?.collision_count
    }

    fn history_limit(&self) -> Option<i32> {
        self.spec.as_ref()?.revision_history_limit
    }
}

/// The template hash that a pod or a revision carries.
fn hash_of(meta: &ObjectMeta) -> &str {
    meta::label(meta, REVISION_LABEL).unwrap_or_default()
}

/// The set's pod for one node.
fn new_pod(key: &Key, set: &DaemonSet, hash: &str, node: &str) -> Option<Pod> {
    let template = &set.spec.as_ref()?.template;
    let owner = meta::controller_reference(set);
    let mut pod = pods::from_template(template, &key.namespace, &key.name, owner);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(REVISION_LABEL.into(), hash.to_owned());
    let generation = meta::annotation(&set.metadata, TEMPLATE_GENERATION);
    if let Some(generation) = generation.and_then(|text| text.parse::<u64>().ok()) {
        labels.insert("pod-template-generation".into(), generation.to_string());
    }
    pin(pod.spec.get_or_insert_default(), node);
    Some(pod)
}

fn selects(set: &DaemonSet, pod: &Pod) -> bool {
    let selector = set.spec.as_ref().and_then(|spec| meta::selector(&spec.selector).ok());
    selector.is_some_and(|selector| meta::selects(&selector, &pod.metadata))
}

#[cfg(test)]
mod tests;
