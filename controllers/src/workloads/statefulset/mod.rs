//! StatefulSet controller: keeps pods with stable names and volume claims of their own.
//!
//! Reads StatefulSets, their pods, claims and ControllerRevisions. Writes pods, claims,
//! ControllerRevisions and the sets' `status`, nothing else. It never deletes a claim:
//! the garbage collector does, if the set's retention policy gives the claim an owner.
//!
//! The API server allows one pod per name, so there are never two pods of one ordinal,
//! whatever a controller with an outdated cache asks for. A new pod is created only when
//! the old one is gone. The status is written before the pods: after a change of leader
//! in the middle of an update, the next one reads there which revision is current.
//!
//! Left out: a pod that is adopted without the set's claims keeps its volumes until it
//! is replaced, since volumes of a pod cannot change.

mod identity;
mod plan;
mod retention;
mod stuck;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::reasons;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::identity::{
    claim_name, claim_templates, identity_labels, new_claim, new_pod, ordinal_of, pod_name,
    possible_owners, split,
};
use self::plan::{Step, View, plan, plan_status, revision_of};
use self::retention::has_other_controller;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, chain, is_already_exists, is_namespace_terminating};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::workloads::backoff::Failures;
use crate::workloads::claim::{apply_claim, patch_owners, plan_claim};
use crate::workloads::pod_control::{Action, Made, OwnedPods, PodControl, in_batches};
use crate::workloads::revisions::{Newest, Revisions, Versioned, is_usable, template_of};

const COMPONENT: &str = "statefulset-controller";
/// Longest time until a failed pod is replaced. Short, because no other pod does its
/// work.
const LONGEST_BACKOFF: Duration = Duration::from_secs(60);

/// Uid and generation of a set, and an ordinal: a new template starts without a
/// back-off.
type Place = (String, i64, i32);

pub(crate) struct StatefulSets {
    context: Context,
    pods: PodControl,
    /// Writes to the sets themselves.
    own: Expectations<Key>,
    /// Writes to their claims.
    claims: Expectations<Key>,
    revisions: Revisions<StatefulSet>,
    failures: Mutex<Failures<Place>>,
}

impl StatefulSets {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.stateful_sets);
        queue.owns::<StatefulSet>(&caches.pods);
        queue.owns::<StatefulSet>(&caches.controller_revisions);
        queue.adopts(&caches.pods, &caches.stateful_sets, selects);
        // A pod of somebody else may have blocked a name.
        let sets = caches.stateful_sets.clone();
        queue.watches(&caches.pods, move |old, new| {
            let gone = old.filter(|_| new.is_none())?;
            let (set, _) = split(meta::name(&gone.metadata))?;
            let key = Key::new(meta::namespace(&gone.metadata), set);
            sets.get(&key).map(|_| key)
        });
        let sets = caches.stateful_sets.clone();
        queue.watches(&caches.claims, move |old, new| {
            new.or(old).map_or_else(Vec::new, |claim| owners_of(&sets, claim))
        });
        let controller = Self {
            context: context.clone(),
            pods: PodControl::worded(context, COMPONENT, wording),
            own: Expectations::new(),
            claims: Expectations::new(),
            revisions: Revisions::new(context),
            failures: Mutex::new(Failures::new(LONGEST_BACKOFF)),
        };
        (Arc::new(controller), queue)
    }

    /// Key under which the failures of an ordinal's pod are counted.
    fn place(set: &StatefulSet, ordinal: i32) -> Place {
        (meta::uid(&set.metadata).to_owned(), set.metadata.generation.unwrap_or(0), ordinal)
    }

    /// Longest time until the caches show the writes of the last pass. `candidates` are
    /// the set's pods, as of the revision `observed`.
    fn wait(
        &self,
        key: &Key,
        [own, claimed, observed]: [u64; 3],
        candidates: &[Arc<Pod>],
    ) -> Option<Duration> {
        let wait = self.own.wait(key, own, |_| false);
        let wait = wait.or_else(|| self.claims.wait(key, claimed, |_| false));
        let wait = wait.or_else(|| self.revisions.wait(key));
        wait.or_else(|| {
            let is_live = |uid: &str| pods::is_staying(candidates, uid);
            self.pods.expectations.wait(key, observed, is_live)
        })
    }

    async fn write_status(
        &self,
        key: &Key,
        set: &StatefulSet,
        desired: StatefulSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref().is_some_and(|status| equal(status, &desired)) {
            return Ok(());
        }
        let update = StatefulSet { status: Some(desired), ..set.clone() };
        let updated = self.context.write_status("stateful set", key, &update).await?;
        self.own.wrote(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for StatefulSets {
    type Key = Key;
    const NAME: &'static str = "statefulset";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let revisions =
            [caches.stateful_sets.revision(), caches.claims.revision(), caches.pods.revision()];
        let Some(set) = caches.stateful_sets.get(key) else {
            self.pods.forget(key);
            self.own.forget(key);
            self.claims.forget(key);
            self.revisions.forget(key);
            return Ok(Next::OnChange);
        };
        let uid = meta::uid(&set.metadata);
        let mut candidates = pods::candidates(&caches.pods, &key.namespace, uid);
        if let Some(wait) = self.wait(key, revisions, &candidates) {
            return Ok(Next::After(wait));
        }
        let Some(spec) = &set.spec else { return Ok(Next::OnChange) };
        let selector = meta::selector(&spec.selector)?;
        let ordinal = |pod: &Pod| ordinal_of(&key.name, meta::name(&pod.metadata));
        candidates.retain(|pod| ordinal(pod).is_some());
        let deleting = meta::is_deleting(&set.metadata);
        let claim = plan_claim(uid, deleting, &selector, candidates);
        let owned = apply_claim(&self.context.client, &*set, claim).await?;
        if deleting {
            return Ok(Next::OnChange);
        }
        let owned: BTreeMap<i32, Arc<Pod>> =
            owned.into_iter().filter_map(|pod| Some((ordinal(&pod)?, pod))).collect();
        let history = self.revisions.claim(key, &set, &selector).await?;
        let update = match self.revisions.ensure_newest(key, &set, &history).await? {
            Newest::Current(revision) => revision,
            Newest::Written => return Ok(Next::OnChange),
            Newest::Collision(count) => {
                let known = set.status.clone().unwrap_or_default();
                let status = StatefulSetStatus { collision_count: Some(count), ..known };
                return self.write_status(key, &set, status).await.map(|()| Next::OnChange);
            }
        };
        let current = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let current = history
            .iter()
            .find(|known| current == known.metadata.name.as_deref())
            .filter(|known| is_usable::<StatefulSet>(known))
            .unwrap_or(&update);
        let view = View {
            set: &set,
            spec,
            current: meta::name(&current.metadata),
            update: meta::name(&update.metadata),
            pods: &owned,
            claim: &|name| caches.claims.get(&Key::new(&key.namespace, name)),
            rest: &|ordinal| self.failures.lock().rest(&Self::place(&set, ordinal), Instant::now()),
            now: meta::now(),
        };
        let (status, changes) = plan_status(&view);
        let mut plan = plan(&view);
        let is_new = |step: &Step| matches!(step, Step::Create(..));
        let desired = spec.replicas.unwrap_or(1);
        let creates = plan.steps.iter().any(is_new);
        let back_off = self.pods.back_off(key, &*set, desired, owned.values(), creates);
        plan.steps.retain(|step| back_off.is_none() || !is_new(step));
        let is_used = |revision: &ControllerRevision| {
            let name = meta::name(&revision.metadata);
            [view.current, view.update].contains(&name)
                || owned.values().any(|pod| revision_of(pod) == name)
        };
        self.write_status(key, &set, status).await?;
        let cleaned = self.revisions.clean_up(&set, &history, is_used).await;
        let next = plan.next.into_iter().chain(changes).chain(back_off).min();
        Apply { controller: self, key, set: &set, spec, current, pods: self.pods.of(key, &*set) }
            .run(plan.steps)
            .await?;
        cleaned.map(|()| next.into())
    }
}

/// Applies the plan of one pass.
struct Apply<'a> {
    controller: &'a StatefulSets,
    key: &'a Key,
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    /// The revision from which the pods below the partition are made.
    current: &'a ControllerRevision,
    pods: OwnedPods<'a>,
}

impl Apply<'_> {
    async fn run(&self, steps: Vec<Step>) -> Result<(), Error> {
        let mut repairs = Vec::new();
        let mut new = Vec::new();
        let mut deleted = Vec::new();
        let mut failed = Vec::new();
        for step in steps {
            match step {
                Step::Create(ordinal, revision) => new.push((ordinal, revision)),
                Step::Delete(pod) => deleted.push(pod),
                Step::Replace(ordinal, pod) => {
                    let place = StatefulSets::place(self.set, ordinal);
                    self.controller.failures.lock().note(place, Instant::now());
                    failed.push(pod);
                }
                repair => repairs.push(repair),
            }
        }
        // A claim has to belong to its surplus pod before the pod is deleted.
        let repaired = join_all(repairs.into_iter().map(|repair| self.repair(repair))).await;
        repaired.into_iter().collect::<Result<(), _>>()?;
        // A pod that the server refuses must not keep failed ones from being replaced.
        let cleared = self.pods.delete(&failed).await;
        in_batches(new, |(ordinal, revision)| self.create(ordinal, revision)).await?;
        cleared.and(self.pods.delete(&deleted).await)
    }

    async fn repair(&self, step: Step) -> Result<(), Error> {
        match step {
            Step::Claim(ordinal) => self.create_claims(ordinal).await.map(drop),
            Step::Label(ordinal, pod) => self.label(ordinal, &pod).await,
            Step::Own(claim, owners) => {
                let api = self.controller.context.api_in(&self.key.namespace);
                if let Some(patched) = patch_owners(&api, &*claim, owners).await? {
                    self.controller.claims.wrote(self.key, &patched.metadata);
                }
                Ok(())
            }
            Step::Create(..) | Step::Replace(..) | Step::Delete(_) => Ok(()),
        }
    }

    /// Creates the pod of an ordinal, after its claims.
    async fn create(&self, ordinal: i32, revision: String) -> Result<Made, Error> {
        if self.create_claims(ordinal).await? == Made::Nothing {
            return Ok(Made::Nothing);
        }
        let restored: PodTemplateSpec;
        let template = if revision == meta::name(&self.current.metadata) {
            let invalid = || Error::Invalid(format!("revision {revision} has no pod template"));
            restored = template_of(self.current).ok_or_else(invalid)?;
            &restored
        } else {
            &self.spec.template
        };
        self.pods.create_one(new_pod(self.set, self.spec, template, &revision, ordinal)).await
    }

    /// Creates the missing claims of an ordinal.
    async fn create_claims(&self, ordinal: i32) -> Result<Made, Error> {
        let pod = pod_name(&self.key.name, ordinal);
        for template in claim_templates(self.set) {
            let name = claim_name(&self.key.name, template, ordinal);
            let known = &self.controller.context.caches.claims;
            if let Some(known) = known.get(&Key::new(&self.key.namespace, &name)) {
                if meta::is_deleting(&known.metadata) {
                    let error = format!("pvc {name} is being deleted");
                    self.pods.record(Action::Create, &pod, Some(&error));
                    return Err(Error::Unfinished(error));
                }
                if has_other_controller(self.set, &pod, &known) {
                    let message = format!(
                        "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts \
                         as a managing controller, the retention policy is ignored for this claim"
                    );
                    self.pods.report(Warning, "ConflictingController", message);
                }
                continue;
            }
            if self.create_claim(&pod, &new_claim(self.set, template, ordinal)).await?
                == Made::Nothing
            {
                return Ok(Made::Nothing);
            }
        }
        Ok(Made::Object)
    }

    async fn create_claim(&self, pod: &str, claim: &PersistentVolumeClaim) -> Result<Made, Error> {
        let set = &self.key.name;
        let name = meta::name(&claim.metadata);
        let api = self.controller.context.api_in::<PersistentVolumeClaim>(&self.key.namespace);
        match api.create(&PostParams::default(), claim).await {
            Ok(created) => {
                self.controller.claims.wrote(self.key, &created.metadata);
                let message = format!("Create Claim {name} Pod {pod} in StatefulSet {set} success");
                self.pods.report(Normal, reasons::SUCCESSFUL_CREATE, message);
                Ok(Made::Object)
            }
            // The cache lags behind.
            Err(err) if is_already_exists(&err) => Ok(Made::Object),
            Err(err) if is_namespace_terminating(&err) => Ok(Made::Nothing),
            Err(err) => {
                let error = chain(&err);
                let message = format!(
                    "Create Claim {name} for Pod {pod} in StatefulSet {set} failed error: {error}"
                );
                self.pods.report(Warning, reasons::FAILED_CREATE, message);
                let error = format!("failed to create PVC {name}: {error}");
                self.pods.record(Action::Create, pod, Some(&error));
                Err(err).doing(|| format!("create claim {}/{name}", self.key.namespace))
            }
        }
    }

    /// Gives a pod its identity labels back.
    async fn label(&self, ordinal: i32, pod: &Pod) -> Result<(), Error> {
        let name = meta::name(&pod.metadata);
        let labels: BTreeMap<String, String> = identity_labels(name, ordinal).into_iter().collect();
        let patch = json!({ "metadata": { "uid": pod.metadata.uid, "labels": labels } });
        let api = self.controller.context.api_in::<Pod>(&self.key.namespace);
        let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        let error = patched.as_ref().err().map(|err| chain(err));
        self.pods.record(Action::Update, name, error.as_deref());
        let patched = patched.doing(|| format!("label pod {}/{name}", self.key.namespace))?;
        self.controller.pods.expectations.wrote(self.key, &patched.metadata);
        Ok(())
    }
}

impl Versioned for StatefulSet {
    const HASH_LABEL: &'static str = "controller.kubernetes.io/hash";
    /// Pods have the name of their revision in a label.
    const LONGEST_NAME: usize = meta::LONGEST_LABEL;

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

/// Whether the set adopts the pod if it has no controller.
fn selects(set: &StatefulSet, pod: &Pod) -> bool {
    let selector = set.spec.as_ref().and_then(|spec| meta::selector(&spec.selector).ok());
    ordinal_of(meta::name(&set.metadata), meta::name(&pod.metadata)).is_some()
        && selector.is_some_and(|selector| meta::selects(&selector, &pod.metadata))
}

/// The sets that have a template for a claim of this name.
fn owners_of(sets: &Cache<StatefulSet>, claim: &PersistentVolumeClaim) -> Vec<Key> {
    let namespace = meta::namespace(&claim.metadata);
    let name = meta::name(&claim.metadata);
    let keys = possible_owners(name).map(|set| Key::new(namespace, set));
    keys.filter(|key| {
        let set = sets.get(key);
        set.is_some_and(|set| {
            let ordinal = split(name).map(|(_, ordinal)| ordinal).unwrap_or_default();
            let mut templates = claim_templates(&set).iter();
            templates.any(|template| claim_name(&key.name, template, ordinal) == name)
        })
    })
    .collect()
}

fn wording(action: Action, pod: &str, set: &str, error: Option<&str>) -> String {
    let verb = match action {
        Action::Create => "Create",
        Action::Update => "Update",
        Action::Delete => "Delete",
    };
    let result =
        error.map_or_else(|| "successful".to_owned(), |error| format!("failed error: {error}"));
    format!("{verb} Pod {pod} in StatefulSet {set} {result}")
}
