//! Manages the revisions of DaemonSets and StatefulSets. Each revision is a ControllerRevision that
//! stores the current pod template or an earlier template.
//!
//! `kubectl rollout history` lists the revisions, and `kubectl rollout undo` restores the template
//! of one revision. A rollback needs no special code: the restored template matches its old
//! revision, which then gets the next revision number.
//!
//! If another object already has the name of a new revision, this is a collision. The workload
//! counts collisions in `status.collisionCount`. This count is part of the template hash, so the
//! next attempt uses another name.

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
    ApiErrorContext, Error, ignore_not_found, is_already_exists, is_namespace_terminating,
};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::workloads::claim::{apply_adoptions_and_releases, plan_adoptions_and_releases};

/// The pod label that says which revision was used to create the pod.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";

/// A workload that stores its current and earlier pod templates in ControllerRevisions.
pub(crate) trait RevisionedWorkload:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned
{
    /// The label of a ControllerRevision that contains the hash of its pod template.
    const HASH_LABEL: &'static str;
    /// The maximum length of a ControllerRevision's name for this kind of workload.
    const MAX_REVISION_NAME_LENGTH: usize = meta::LONGEST_NAME;
    /// Returns the workload's current pod template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Returns `status.collisionCount`, which counts how often the name of a new revision was
    /// already taken.
    fn collision_count(&self) -> Option<i32>;
    /// Returns `spec.revisionHistoryLimit`, which is the number of unused revisions to keep.
    fn history_limit(&self) -> Option<i32>;
}

/// The result of `ensure_newest_revision_has_template`. It says whether the workload's newest
/// ControllerRevision already had the current pod template. If not, it says what the function did.
pub(crate) enum NewestRevision {
    /// This revision is the newest, and it already has the current pod template.
    Current(Arc<ControllerRevision>),
    /// The ControllerRevision was just created or renumbered. The caller should stop, because this
    /// write makes the controller reconcile the workload again.
    JustWritten,
    /// Another object has the name of the new revision. The caller must set `status.collisionCount`
    /// to this number.
    Collision(i32),
}

/// Adopts, creates and deletes the ControllerRevisions of all workloads of the kind `O`.
pub(crate) struct ControllerRevisionManager<O> {
    context: Context,
    expectations: Expectations<Key>,
    kind: PhantomData<fn(&O)>,
}

impl<O: RevisionedWorkload> ControllerRevisionManager<O> {
    /// Creates the manager of ControllerRevisions for one controller.
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), expectations: Expectations::new(), kind: PhantomData }
    }

    /// Checks whether the cache shows the latest writes to the ControllerRevisions of the workload
    /// `key`. Returns `None` if it does. Otherwise returns the maximum delay before the next check.
    pub(crate) fn time_to_wait_for_cache(&self, key: &Key) -> Option<Duration> {
        self.expectations.time_to_wait(
            key,
            self.context.caches.controller_revisions.revision(),
            |_| false,
        )
    }

    /// Stops waiting for the cache to show the writes for the workload `key`. Call this when the
    /// workload was deleted.
    pub(crate) fn forget(&self, key: &Key) {
        self.expectations.forget(key);
    }

    /// Adopts and releases ControllerRevisions according to `selector`, and returns the revisions
    /// that `owner` then owns. Adopted revisions may come from an earlier workload with the same
    /// name.
    pub(crate) async fn adopt_and_release_revisions(
        &self,
        key: &Key,
        owner: &O,
        selector: &Selector,
    ) -> Result<Vec<Arc<ControllerRevision>>, Error> {
        let cache = &self.context.caches.controller_revisions;
        let uid = meta::uid(owner.meta());
        let mut candidates = cache.find_by_index_key(&pods::index_key_for_owner(owner.meta()));
        candidates.extend(cache.find_by_index_key(&pods::index_key_for_orphans(&key.namespace)));
        let claim =
            plan_adoptions_and_releases(uid, meta::is_deleting(owner.meta()), selector, candidates);
        let adopts_revisions = !claim.adopt.is_empty();
        let owned = apply_adoptions_and_releases(&self.context.client, owner, claim).await?;
        if adopts_revisions {
            for revision in &owned {
                self.expectations.expect_write(key, &revision.metadata);
            }
        }
        Ok(owned)
    }

    /// Ensures that the newest of the `observed` revisions has the workload's current pod template.
    /// If necessary, creates a revision or renumbers an earlier revision.
    pub(crate) async fn ensure_newest_revision_has_template(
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
                patched.with_action_context(|| format!("renumber revision {name}"))?
            }
            RevisionChange::Create(revision) => {
                let name = meta::name(&revision.metadata);
                match api.create(&PostParams::default(), &revision).await {
                    Err(err) if is_already_exists(&err) => {
                        return self.resolve_revision_name_collision(owner, &api, name).await;
                    }
                    Err(err) if is_namespace_terminating(&err) => {
                        return Ok(NewestRevision::JustWritten);
                    }
                    created => created.with_action_context(|| format!("create revision {name}"))?,
                }
            }
        };
        self.expectations.expect_write(key, &written.metadata);
        Ok(NewestRevision::JustWritten)
    }

    /// Decides what to do if the name of a new revision is already taken.
    ///
    /// The existing revision may have the same template, and may belong to this workload or be
    /// adoptable. In that case, the cache is only stale, so the pass fails and is retried.
    /// Otherwise, the collision count increases, so that the next revision gets another name.
    async fn resolve_revision_name_collision(
        &self,
        owner: &O,
        api: &Api<ControllerRevision>,
        name: &str,
    ) -> Result<NewestRevision, Error> {
        let fetched = ignore_not_found(api.get(name).await);
        let existing =
            fetched.with_action_context(|| format!("get revision {name}"))?.map(Arc::new);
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

    /// Deletes the oldest unused revisions that exceed the workload's history limit.
    pub(crate) async fn delete_old_revisions(
        &self,
        owner: &O,
        observed: &[Arc<ControllerRevision>],
        is_used: impl Fn(&ControllerRevision) -> bool,
    ) -> Result<(), Error> {
        for surplus in plan_revision_cleanup(owner.history_limit(), observed, is_used) {
            let name = meta::name(&surplus.metadata);
            let deleted = self.context.delete(&*surplus, meta::same_uid_preconditions).await;
            deleted.with_action_context(|| format!("delete revision {name}"))?;
        }
        Ok(())
    }
}
