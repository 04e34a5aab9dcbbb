//! Revisions of DaemonSets and StatefulSets: the current template and the earlier
//! ones, each in a ControllerRevision.
//!
//! `kubectl rollout history` lists them and `rollout undo` applies one. A rollback
//! needs no code of its own: the earlier template finds its revision, which then
//! takes the next number.
//!
//! A name that another object has taken is a collision. The workload counts it in
//! `status.collisionCount`, which changes the hash and so the next name.

mod plan;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::Resource;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::Selector;
use serde::de::DeserializeOwned;
use serde_json::json;
use skiff_client::Api;

use self::plan::{RevisionChange, plan_revision_change, plan_revision_cleanup};
pub(crate) use self::plan::{has_usable_name, revision_pod_template};
use crate::framework::context::Context;
use crate::framework::error::{
    Doing, Error, ignore_not_found, is_already_exists, is_namespace_terminating,
};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::workloads::claim::{apply_claim, plan_claim};

/// Label of pods for the revision that they were made from.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";

/// A workload that keeps its templates in ControllerRevisions.
pub(crate) trait RevisionedWorkload:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned
{
    /// Label of revisions for the hash of their template.
    const HASH_LABEL: &'static str;
    /// Length limit of the names of revisions.
    const MAX_REVISION_NAME_LENGTH: usize = meta::LONGEST_NAME;
    /// The current template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Number of names of revisions that were taken.
    fn collision_count(&self) -> Option<i32>;
    /// Number of unused revisions to keep.
    fn history_limit(&self) -> Option<i32>;
}

/// The state of the newest revision.
pub(crate) enum NewestRevision {
    /// It has the current template.
    Current(Arc<ControllerRevision>),
    /// It was just written. The event of that write queues the next pass.
    JustWritten,
    /// Its name is taken: `status.collisionCount` has to become this number.
    Collision(i32),
}

/// The revisions of all workloads of one kind.
pub(crate) struct RevisionControl<O> {
    context: Context,
    expectations: Expectations<Key>,
    kind: PhantomData<fn(&O)>,
}

impl<O: RevisionedWorkload> RevisionControl<O> {
    /// Revisions without expectations.
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), expectations: Expectations::new(), kind: PhantomData }
    }

    /// Longest time until the cache shows the writes of the last pass for `key`.
    pub(crate) fn time_to_wait_for_cache(&self, key: &Key) -> Option<Duration> {
        self.expectations.time_to_wait(
            key,
            self.context.caches.controller_revisions.revision(),
            |_| false,
        )
    }

    /// Forgets a workload that is gone.
    pub(crate) fn forget(&self, key: &Key) {
        self.expectations.forget(key);
    }

    /// The revisions of `owner`. Some may come from an earlier workload of its name.
    pub(crate) async fn claim_revisions(
        &self,
        key: &Key,
        owner: &O,
        selector: &Selector,
    ) -> Result<Vec<Arc<ControllerRevision>>, Error> {
        let cache = &self.context.caches.controller_revisions;
        let uid = meta::uid(owner.meta());
        let mut candidates = cache.by_index_term(&pods::controlled_by_term(owner.meta()));
        candidates.extend(cache.by_index_term(&pods::orphans_term(&key.namespace)));
        let claim = plan_claim(uid, meta::is_deleting(owner.meta()), selector, candidates);
        let adopts_revisions = !claim.adopt.is_empty();
        let owned = apply_claim(&self.context.client, owner, claim).await?;
        if adopts_revisions {
            for revision in &owned {
                self.expectations.expect_write(key, &revision.metadata);
            }
        }
        Ok(owned)
    }

    /// Ensures that the newest of the `observed` revisions has the current template.
    pub(crate) async fn ensure_newest(
        &self,
        key: &Key,
        owner: &O,
        observed: &[Arc<ControllerRevision>],
    ) -> Result<NewestRevision, Error> {
        let api = self.context.api_in::<ControllerRevision>(&key.namespace);
        let written = match plan_revision_change(owner, observed)? {
            RevisionChange::UpToDate(current) => return Ok(NewestRevision::Current(current)),
            RevisionChange::Renumber(earlier, number) => {
                let name = meta::name(&earlier.metadata);
                let patch = json!({ "revision": number });
                let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
                patched.doing(|| format!("renumber revision {name}"))?
            }
            RevisionChange::Create(revision) => {
                let name = meta::name(&revision.metadata);
                match api.create(&PostParams::default(), &revision).await {
                    Err(err) if is_already_exists(&err) => {
                        return self.resolve_collision(owner, &api, name).await;
                    }
                    Err(err) if is_namespace_terminating(&err) => {
                        return Ok(NewestRevision::JustWritten);
                    }
                    created => created.doing(|| format!("create revision {name}"))?,
                }
            }
        };
        self.expectations.expect_write(key, &written.metadata);
        Ok(NewestRevision::JustWritten)
    }

    /// Handles a new revision whose name is taken. A revision with the same template
    /// is ours or about to be adopted; otherwise the next name is another one.
    async fn resolve_collision(
        &self,
        owner: &O,
        api: &Api<ControllerRevision>,
        name: &str,
    ) -> Result<NewestRevision, Error> {
        let fetched = ignore_not_found(api.get(name).await);
        let existing = fetched.doing(|| format!("get revision {name}"))?.map(Arc::new);
        let is_cache_stale = match &existing {
            Some(existing) => {
                let controller = meta::controller_of(&existing.metadata);
                let is_owned_or_orphan =
                    controller.is_none_or(|reference| reference.uid == meta::uid(owner.meta()));
                if is_owned_or_orphan {
                    // No new revision is needed if the existing revision has the same template.
                    let change = plan_revision_change(owner, std::slice::from_ref(existing))?;
                    !matches!(change, RevisionChange::Create(_))
                } else {
                    false
                }
            }
            // The revision was deleted in the meantime, so its name is free again.
            None => true,
        };
        if is_cache_stale {
            return Err(Error::Unfinished(format!("revision {name} is not in the cache yet")));
        }
        Ok(NewestRevision::Collision(owner.collision_count().unwrap_or(0).saturating_add(1)))
    }

    /// Deletes old revisions beyond the limit that are not in use.
    pub(crate) async fn delete_old_revisions(
        &self,
        owner: &O,
        observed: &[Arc<ControllerRevision>],
        is_used: impl Fn(&ControllerRevision) -> bool,
    ) -> Result<(), Error> {
        for surplus in plan_revision_cleanup(owner.history_limit(), observed, is_used) {
            let name = meta::name(&surplus.metadata);
            let deleted = self.context.delete(&*surplus, meta::same_uid_preconditions).await;
            deleted.doing(|| format!("delete revision {name}"))?;
        }
        Ok(())
    }
}
