//! Deployment controller: rolls pods from one template to the next through
//! ReplicaSets, one per template.
//!
//! Reads Deployments, the ReplicaSets they own and, for `Recreate`, the pods
//! of those. Writes ReplicaSets, the Deployment's `status` and its
//! `deployment.kubernetes.io/revision` annotation, nothing else.
//!
//! One pass takes one step (`rollout`): it creates or resizes sets, and the
//! events of those sets queue the next pass. Only a pass without a step writes
//! the status, so it never reports a state that is about to change. A pass waits
//! until the cache shows the writes of the last pass: sizes computed from an older
//! state could add up to more than the surge.

mod plan_status;
mod revision;
mod rollout;
mod spec;

#[cfg(test)]
mod fixtures;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use self::plan_status::{Outcome, plan_status};
pub(crate) use self::revision::template_hash;
use self::revision::{REVISION, Sets};
use self::rollout::{Resize, Step, plan_cleanup, plan_rollout};
use self::spec::size;
pub(crate) use self::spec::{Rounding, scaled};
use crate::framework::context::{Caches, Context};
use crate::framework::error::{Doing, Error, chain, is_already_exists, is_namespace_terminating};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::workloads::claim::{apply_claim, plan_claim};
use skiff_api::reasons;
use skiff_api::shape::equal;

const COMPONENT: &str = "deployment-controller";

pub(crate) struct Deployments {
    context: Context,
    expectations: Expectations<Key>,
    /// Writes to the Deployments themselves.
    own: Expectations<Key>,
}

impl Deployments {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.deployments);
        queue.owns::<Deployment>(&caches.replica_sets);
        queue.adopts(&caches.replica_sets, &caches.deployments, selects);
        // `Recreate` waits until the last old pod has ended.
        let known = Arc::clone(caches);
        queue.watches(&caches.pods, move |old, new| {
            let pod = old?;
            let ended = new.is_none_or(|new| pods::is_terminal(new) && !pods::is_terminal(pod));
            if ended { recreated_by(&known, pod) } else { None }
        });
        let expectations = Expectations::new();
        let own = Expectations::new();
        (Arc::new(Self { context: context.clone(), expectations, own }), queue)
    }

    /// Whether a pod of an old set has not ended yet.
    fn old_pods_running(&self, sets: &Sets) -> bool {
        let pods = &self.context.caches.pods;
        let mut running =
            sets.old.iter().flat_map(|set| pods.indexed(&pods::controlled_by(&set.metadata)));
        running.any(|pod| !pods::is_terminal(&pod))
    }

    async fn write_status(
        &self,
        key: &Key,
        deployment: &Deployment,
        sets: &Sets,
        outcome: Outcome<'_>,
    ) -> Result<Next, Error> {
        let (desired, next) = plan_status(deployment, sets, outcome, meta::now());
        if !deployment.status.as_ref().is_some_and(|status| equal(status, &desired)) {
            let update = Deployment { status: Some(desired), ..deployment.clone() };
            let updated = self.context.write_status("deployment", key, &update).await?;
            self.own.wrote(key, &updated.metadata);
        }
        Ok(next.into())
    }

    /// Creates the new set. If another template has taken its name, the collision
    /// count goes into the next hash.
    async fn create_set(
        &self,
        key: &Key,
        deployment: &Deployment,
        sets: &Sets,
        replicas: i32,
    ) -> Result<Next, Error> {
        let Some(template) = spec::template(deployment) else { return Ok(Next::OnChange) };
        let set = revision::new_set(deployment, template, replicas, revision::next_revision(sets))?;
        let name = meta::name(&set.metadata).to_owned();
        let api = self.context.api_in::<ReplicaSet>(&key.namespace);
        match api.create(&PostParams::default(), &set).await {
            Ok(created) => {
                self.expectations.wrote(key, &created.metadata);
                if replicas > 0 {
                    self.record_scaling(deployment, &name, 0, replicas);
                }
                self.write_status(key, deployment, sets, Outcome::Created(&name)).await?;
                Ok(Next::OnChange)
            }
            Err(err) if is_already_exists(&err) => {
                // A set that the cache lacks is gone by now, or may yet be adopted.
                let holder = self.context.caches.replica_sets.get(&Key::new(&key.namespace, &name));
                let is_foreign = holder.is_some_and(|holder| {
                    !meta::is_controlled_by(&holder.metadata, meta::uid(&deployment.metadata))
                        || Sets::of(deployment, vec![holder]).new.is_none()
                });
                if is_foreign {
                    self.write_status(key, deployment, sets, Outcome::Collided).await?;
                }
                Err(err).doing(|| format!("create replica set {name}"))
            }
            Err(err) if is_namespace_terminating(&err) => Ok(Next::OnChange),
            Err(err) => {
                let message = chain(&err);
                let text = format!("Failed to create new replica set {name:?}: {message}");
                self.context.record(
                    COMPONENT,
                    deployment,
                    Warning,
                    reasons::REPLICA_SET_CREATE_ERROR,
                    text,
                );
                self.write_status(key, deployment, sets, Outcome::CreateFailed(&name, &message))
                    .await?;
                Err(err).doing(|| format!("create replica set {name}"))
            }
        }
    }

    async fn resize_sets(
        &self,
        key: &Key,
        deployment: &Deployment,
        sizes: Vec<Resize>,
    ) -> Result<(), Error> {
        for (set, replicas) in sizes {
            let before = size(&set);
            let mut desired = (*set).clone();
            desired
                .metadata
                .annotations
                .get_or_insert_default()
                .extend(revision::size_annotations(deployment));
            if let Some(spec) = &mut desired.spec {
                spec.replicas = Some(replicas);
            }
            self.write_set(key, &desired).await?;
            if before != replicas {
                self.record_scaling(deployment, meta::name(&set.metadata), before, replicas);
            }
        }
        Ok(())
    }

    /// Writes a set unless another client has written it meanwhile.
    async fn write_set(&self, key: &Key, desired: &ReplicaSet) -> Result<ReplicaSet, Error> {
        let name = meta::name(&desired.metadata);
        let api = self.context.api_in::<ReplicaSet>(&key.namespace);
        let written = api.replace(name, &PostParams::default(), desired).await;
        let written = written.doing(|| format!("update replica set {}/{name}", key.namespace))?;
        self.expectations.wrote(key, &written.metadata);
        Ok(written)
    }

    fn record_scaling(&self, deployment: &Deployment, set: &str, from: i32, to: i32) {
        let direction = if to > from { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
        self.context.record(COMPONENT, deployment, Normal, "ScalingReplicaSet", message);
    }

    /// Updates the new set's annotations and `minReadySeconds`, and the Deployment's
    /// revision, to match the current template. Returns whether it wrote the Deployment.
    async fn mark_revision(
        &self,
        key: &Key,
        deployment: &Deployment,
        sets: &mut Sets,
    ) -> Result<bool, Error> {
        let Some(new) = &sets.new else { return Ok(false) };
        let annotations =
            revision::desired_annotations(deployment, new, revision::next_revision(sets));
        let revision = annotations.get(REVISION).cloned().unwrap_or_default();
        let min_ready = spec::min_ready_seconds(deployment);
        let known_min_ready = new
            .spec
            .as_ref()
            .and_then(|spec| spec.min_ready_seconds)
            .filter(|seconds| *seconds != 0);
        let outdated =
            new.metadata.annotations.as_ref() != Some(&annotations) || known_min_ready != min_ready;
        if outdated {
            let mut desired = (**new).clone();
            desired.metadata.annotations = Some(annotations);
            if let Some(spec) = &mut desired.spec {
                spec.min_ready_seconds = min_ready;
            }
            // The pass goes on: a webhook may undo this write every time.
            sets.new = Some(Arc::new(self.write_set(key, &desired).await?));
        }
        if meta::annotation(&deployment.metadata, REVISION) != Some(revision.as_str()) {
            // Through the status, or the annotation would raise the generation.
            let patch = json!({ "metadata": { "annotations": { REVISION: revision } } });
            let api = self.context.api_in::<Deployment>(&key.namespace);
            let patched =
                api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
            let patched = patched.doing(|| format!("set revision of deployment {key}"))?;
            self.own.wrote(key, &patched.metadata);
            // The event of this write queues the next pass. The status must be based
            // on the object's new revision.
            return Ok(true);
        }
        Ok(false)
    }

    /// Adopts and releases sets by the selector. `None` if the Deployment has no usable one.
    async fn claim_sets(&self, key: &Key, deployment: &Deployment) -> Result<Option<Sets>, Error> {
        let Some(spec) = &deployment.spec else { return Ok(None) };
        let selector = meta::selector(&spec.selector)?;
        if selector.selects_all() {
            let text = "This deployment is selecting all pods. A non-empty selector is required.";
            self.context.record(COMPONENT, deployment, Warning, "SelectingAll", text.into());
            return Ok(None);
        }
        let deleting = meta::is_deleting(&deployment.metadata);
        let candidates = self.context.caches.replica_sets.in_namespace(&key.namespace);
        let claim = plan_claim(meta::uid(&deployment.metadata), deleting, &selector, candidates);
        let owned = apply_claim(&self.context.client, deployment, claim).await?;
        Ok(Some(Sets::of(deployment, owned)))
    }

    /// Deletes old sets beyond the history limit, unless a rollout is under way.
    async fn delete_surplus(
        &self,
        key: &Key,
        deployment: &Deployment,
        sets: &Sets,
    ) -> Result<(), Error> {
        // `Recreate` finds the pods that it waits for through their sets, so those must stay.
        let is_complete = deployment.status.as_ref().is_some_and(|status| {
            sets.new.is_some()
                && status.observed_generation >= deployment.metadata.generation
                && plan_status::is_complete(spec::replicas(deployment), status)
        });
        if !is_complete && !spec::is_paused(deployment) {
            return Ok(());
        }
        for set in plan_cleanup(deployment, sets) {
            let name = meta::name(&set.metadata);
            // The server refuses if another client has scaled it up meanwhile.
            let deleted = self.context.delete(&*set, meta::unchanged).await;
            deleted.doing(|| format!("delete replica set {}/{name}", key.namespace))?;
        }
        Ok(())
    }
}

/// The Deployment behind a pod, if its strategy is `Recreate`.
fn recreated_by(caches: &Caches, pod: &Pod) -> Option<Key> {
    let set = caches.replica_sets.get(&meta::controller_key::<ReplicaSet>(&pod.metadata)?)?;
    let key = meta::controller_key::<Deployment>(&set.metadata)?;
    caches.deployments.get(&key).is_some_and(|owner| spec::is_recreate(&owner)).then_some(key)
}

fn selects(deployment: &Deployment, set: &ReplicaSet) -> bool {
    let Some(spec) = &deployment.spec else { return false };
    meta::selector(&spec.selector).is_ok_and(|selector| meta::selects(&selector, &set.metadata))
}

impl Controller for Deployments {
    type Key = Key;
    const NAME: &'static str = "deployment";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        // Observe: the Deployment, once the caches show the writes of the last pass.
        // Revisions are read before objects: those may be newer, never older.
        let caches = &self.context.caches;
        let own = caches.deployments.revision();
        let observed = caches.replica_sets.revision();
        let Some(deployment) = caches.deployments.get(key) else {
            self.expectations.forget(key);
            self.own.forget(key);
            return Ok(Next::OnChange);
        };
        let wait = self.own.wait(key, own, |_| false);
        if let Some(wait) = wait.or_else(|| self.expectations.wait(key, observed, |_| false)) {
            return Ok(Next::After(wait));
        }

        // Claim: find its sets. The one with the current template is new, all others are old.
        let Some(mut sets) = self.claim_sets(key, &deployment).await? else {
            return Ok(Next::OnChange);
        };
        if meta::is_deleting(&deployment.metadata) {
            return self.write_status(key, &deployment, &sets, Outcome::Looked).await;
        }
        if self.mark_revision(key, &deployment, &mut sets).await? {
            return Ok(Next::OnChange);
        }

        // Plan and apply one step of the rollout.
        match plan_rollout(&deployment, &sets, || self.old_pods_running(&sets)) {
            Step::Create(replicas) => self.create_set(key, &deployment, &sets, replicas).await,
            Step::Resize(sizes) => {
                self.resize_sets(key, &deployment, sizes).await?;
                Ok(Next::OnChange)
            }
            // Report, now that nothing is about to change.
            Step::Wait => {
                let next = self.write_status(key, &deployment, &sets, Outcome::Looked).await?;
                self.delete_surplus(key, &deployment, &sets).await?;
                Ok(next)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, labels};

    #[tokio::test]
    async fn a_set_is_scaled_though_its_annotations_stay_outdated() {
        let (client, asked) = testing::server([200]);
        let context = testing::context(client);
        let mut deployment = fixtures::deployment(2, "web:1");
        deployment.metadata.annotations = labels(&[(REVISION, "1"), ("changed-by", "jane")]);
        deployment.spec.as_mut().unwrap().selector.match_labels = labels(&[("app", "web")]);
        let mut set = Arc::unwrap_or_clone(fixtures::set("web:1", 1, 1));
        set.metadata.labels = labels(&[("app", "web")]);
        context.caches.deployments.apply(deployment);
        context.caches.replica_sets.apply(set);
        Deployments::new(&context).0.pass(&Key::new("default", "web")).await.unwrap();
        assert_eq!(asked.lock().last().unwrap().1["spec"]["replicas"], 2);
    }

    #[tokio::test]
    async fn old_sets_stay_until_the_current_rollout_is_complete() {
        for (observed, has_new, deletions) in [(2, true, 1), (1, true, 0), (2, false, 0)] {
            let (client, asked) = testing::server([404]);
            let (controller, _) = Deployments::new(&testing::context(client));
            let mut deployment = fixtures::with_strategy(0, "web:2", "Recreate");
            deployment.metadata.generation = Some(2);
            deployment.spec.as_mut().unwrap().revision_history_limit = Some(0);
            deployment.status.get_or_insert_default().observed_generation = Some(observed);
            let mut old = fixtures::set("web:1", 0, 0);
            Arc::make_mut(&mut old).metadata.generation = None;
            let sets = Sets { new: has_new.then(|| fixtures::set("web:2", 0, 0)), old: vec![old] };
            let key = Key::new("default", "web");
            controller.delete_surplus(&key, &deployment, &sets).await.unwrap();
            assert_eq!(asked.lock().len(), deletions, "{observed} {has_new}");
        }
    }

    #[tokio::test]
    async fn only_a_set_that_still_has_the_name_is_a_collision() {
        for (is_there, collisions) in [(false, None), (true, Some(1))] {
            let (client, asked) = testing::server([409, 200]);
            let context = testing::context(client);
            let deployment = fixtures::deployment(1, "web:1");
            if is_there {
                let template = spec::template(&deployment).unwrap();
                let mut set = revision::new_set(&deployment, template, 1, 1).unwrap();
                set.metadata.owner_references = Some(testing::controlled_by("Deployment", "other"));
                context.caches.replica_sets.apply(set);
            }
            let key = Key::new("default", "web");
            let sets = Sets::of(&deployment, Vec::new());
            Deployments::new(&context).0.create_set(&key, &deployment, &sets, 1).await.unwrap_err();
            let asked = asked.lock();
            assert_eq!(asked.last().unwrap().1["status"]["collisionCount"].as_i64(), collisions);
        }
    }
}
