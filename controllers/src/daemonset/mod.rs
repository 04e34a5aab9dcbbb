//! DaemonSet controller: runs one pod on every eligible node.
//!
//! Reads DaemonSets, Nodes, pods and ControllerRevisions. Writes pods,
//! ControllerRevisions and the sets' `status`, nothing else. The scheduler
//! binds the pods; each is tied to its node by node affinity (`placement`).
//! `update` plans rolling updates.

mod placement;
mod update;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skiff_api::node::taints;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::placement::{Wanted, pin, target, wanted};
use self::update::{Nodes, Outdated, Successor, plan_update, surges};
use crate::backoff::Failures;
use crate::claim::{apply_claim, plan_claim};
use crate::context::Context;
use crate::error::Error;
use crate::expectations::Expectations;
use crate::meta::{self, Key};
use crate::pod_control::PodControl;
use crate::pods::{self, Availability};
use crate::queue::Queue;
use crate::revisions::{Newest, REVISION_LABEL, Revisions, Versioned};
use crate::runner::{Controller, Next};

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
        let (queue, caches) = (Queue::new(), &context.caches);
        queue.reconciles(&caches.daemon_sets);
        queue.owns::<DaemonSet>(&caches.pods);
        queue.owns::<DaemonSet>(&caches.controller_revisions);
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
        let (own, revisions) = (Expectations::new(), Revisions::new(context));
        let failures = Mutex::new(Failures::new(LONGEST_BACKOFF));
        (Arc::new(Self { context: context.clone(), pods, own, revisions, failures }), queue)
    }

    /// Key under which the failures of the set's pod on a node are counted.
    fn place(set: &DaemonSet, node: &str) -> Place {
        let generation = set.metadata.generation.unwrap_or(0);
        (meta::uid(&set.metadata).to_owned(), generation, node.to_owned())
    }

    fn failures(&self) -> MutexGuard<'_, Failures<Place>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn apply(&self, key: &Key, set: &DaemonSet, hash: &str, plan: Plan) -> Result<(), Error> {
        for node in &plan.retried {
            self.failures().note(Self::place(set, node), Instant::now());
        }
        let pods = self.pods.of(key, set);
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
        let (own, observed) = (caches.daemon_sets.revision(), caches.pods.revision());
        let Some(set) = caches.daemon_sets.get(key) else {
            self.pods.expectations.forget(key);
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
        let rest = |node: &str| self.failures().rest(&Self::place(&set, node), Instant::now());
        let (plan, status, next) = plan(&set, &nodes, &owned, &hash, rest, meta::now());
        let settled = plan == Plan::default();
        let applied = self.apply(key, &set, &hash, plan).await;
        self.write_status(key, &set, status).await?;
        applied?;
        if settled {
            let is_used = |revision: &ControllerRevision| {
                let known = hash_of(&revision.metadata);
                known == hash || owned.iter().any(|pod| hash_of(&pod.metadata) == known)
            };
            self.revisions.clean_up(key, &set, &history, is_used).await?;
        }
        Ok(next.into())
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
    meta::labels(meta).get(REVISION_LABEL).map(String::as_str).unwrap_or_default()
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

/// The pods to create and delete.
#[derive(Debug, Default, PartialEq)]
struct Plan {
    /// Nodes that need a pod.
    create: Vec<String>,
    delete: Vec<Arc<Pod>>,
    /// Nodes whose failed pod is deleted and replaced.
    retried: Vec<String>,
}

/// Compares the eligible nodes with the observed pods. `rest` returns the remaining
/// back-off of a pod that failed on a node.
fn plan(
    set: &DaemonSet,
    nodes: &[Arc<Node>],
    observed: &[Arc<Pod>],
    hash: &str,
    rest: impl Fn(&str) -> Option<Duration>,
    now: Timestamp,
) -> (Plan, DaemonSetStatus, Option<Duration>) {
    let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
    for pod in observed {
        if let Some(node) = target(pod) {
            by_node.entry(node).or_default().push(pod);
        }
    }
    let seconds = set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let min_ready = meta::seconds(seconds);
    let mut plan = Plan::default();
    let mut next: Option<Duration> = None;
    let is_new = |pod: &&Arc<Pod>| hash_of(&pod.metadata) == hash;
    let serves = |pod: &Pod, next: &mut Option<Duration>| {
        let availability = pods::availability(pod, min_ready, now);
        if let Availability::In(wait) = availability {
            *next = Some(next.map_or(wait, |known| known.min(wait)));
        }
        availability == Availability::Available
    };
    let mut status = DaemonSetStatus {
        observed_generation: set.metadata.generation,
        collision_count: set.status.as_ref().and_then(|status| status.collision_count),
        conditions: set.status.as_ref().and_then(|status| status.conditions.clone()),
        ..DaemonSetStatus::default()
    };
    let (mut ready, mut available, mut updated, mut stranded) = (0, 0, 0, 0);
    let (mut outdated, surges) = (Vec::new(), surges(set));
    for node in nodes {
        let name = meta::name(&node.metadata);
        let there = by_node.remove(name).unwrap_or_default();
        let deleting =
            there.iter().any(|pod| meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod));
        let (mut active, ended): (Vec<_>, Vec<_>) = there
            .into_iter()
            .filter(|pod| !meta::is_deleting(&pod.metadata))
            .partition(|pod| !pods::is_terminal(pod));
        active.sort_by_key(|pod| {
            (pods::node_name(pod).is_empty(), pod.metadata.creation_timestamp.clone())
        });
        match wanted(set, node) {
            Wanted::Never => {
                status.number_misscheduled += i32::from(!active.is_empty());
                plan.delete.extend(active.into_iter().chain(ended).cloned());
                continue;
            }
            Wanted::Stay => {
                status.number_misscheduled += i32::from(!active.is_empty());
                let mut new = active.into_iter().chain(ended).filter(is_new);
                stranded += i32::from(new.any(|pod| !serves(pod, &mut next)));
                continue;
            }
            Wanted::Run => status.desired_number_scheduled += 1,
        }
        // An ended pod is replaced, a failed one after a back-off. If there are
        // several, the first stays.
        let failed = ended.iter().any(|pod| pods::phase(pod) == "Failed");
        match rest(name).filter(|_| failed) {
            Some(wait) => next = Some(next.map_or(wait, |known| known.min(wait))),
            None => {
                plan.delete.extend(ended.iter().map(|pod| Arc::clone(pod)));
                plan.retried.extend(failed.then(|| name.to_owned()));
            }
        }
        // An outdated pod may have a new one beside it.
        let successor = active.iter().position(is_new).filter(|index| surges && *index > 0);
        let successor = successor.map(|index| active.remove(index));
        plan.delete.extend(active.iter().skip(1).map(|pod| Arc::clone(pod)));
        let Some(&pod) = active.first() else {
            // Two daemons on one node would compete for ports and files.
            if ended.is_empty() && !deleting {
                plan.create.push(name.to_owned());
            }
            continue;
        };
        status.current_number_scheduled += 1;
        ready += i32::from(pods::is_ready(pod));
        let is_available = serves(pod, &mut next);
        available += i32::from(is_available);
        if is_new(&pod) {
            updated += 1;
            continue;
        }
        let successor = match successor {
            Some(successor) if serves(successor, &mut next) => Successor::Available,
            None if ended.is_empty() && !deleting => Successor::Missing,
            _ => Successor::Unavailable,
        };
        outdated.push(Outdated { node: name, pod, is_available, successor });
    }
    // A pod for a deleted node can never be bound. The pod collector deletes bound
    // ones.
    let lost = by_node
        .into_values()
        .flatten()
        .filter(|pod| pods::node_name(pod).is_empty() && !meta::is_deleting(&pod.metadata));
    plan.delete.extend(lost.cloned());
    status.number_ready = ready;
    status.number_available = (available != 0).then_some(available);
    status.updated_number_scheduled = (updated != 0).then_some(updated);
    let unavailable = status.desired_number_scheduled.saturating_sub(available);
    status.number_unavailable = (unavailable > 0).then_some(unavailable);
    let nodes = Nodes { desired: status.desired_number_scheduled, unavailable, stranded };
    plan_update(&mut plan, set, nodes, &outdated);
    (plan, status, next)
}

#[cfg(test)]
mod tests;
