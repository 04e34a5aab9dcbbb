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

use self::plan::{Change, plan_change, plan_cleanup};
pub(crate) use self::plan::{is_usable, template_of};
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
pub(crate) trait Versioned:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned
{
    /// Label of revisions for the hash of their template.
    const HASH_LABEL: &'static str;
    /// Length limit of the names of revisions.
    const LONGEST_NAME: usize = meta::LONGEST_NAME;
    /// The current template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Number of names of revisions that were taken.
    fn collision_count(&self) -> Option<i32>;
    /// Number of unused revisions to keep.
    fn history_limit(&self) -> Option<i32>;
}

/// The state of the newest revision.
pub(crate) enum Newest {
    /// It has the current template.
    Current(Arc<ControllerRevision>),
    /// It was just written. The event of that write queues the next pass.
    Written,
    /// Its name is taken: `status.collisionCount` has to become this number.
    Collision(i32),
}

/// The revisions of all workloads of one kind.
pub(crate) struct Revisions<O> {
    context: Context,
    written: Expectations<Key>,
    kind: PhantomData<fn(&O)>,
}

impl<O: Versioned> Revisions<O> {
    /// Revisions without expectations.
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), written: Expectations::new(), kind: PhantomData }
    }

    /// Longest time until the cache shows the writes of the last pass for `key`.
    pub(crate) fn wait(&self, key: &Key) -> Option<Duration> {
        self.written.wait(key, self.context.caches.controller_revisions.revision(), |_| false)
    }

    /// Forgets a workload that is gone.
    pub(crate) fn forget(&self, key: &Key) {
        self.written.forget(key);
    }

    /// The revisions of `owner`. Some may come from an earlier workload of its name.
    pub(crate) async fn claim(
        &self,
        key: &Key,
        owner: &O,
        selector: &Selector,
    ) -> Result<Vec<Arc<ControllerRevision>>, Error> {
        let cache = &self.context.caches.controller_revisions;
        let uid = meta::uid(owner.meta());
        let mut candidates = cache.indexed(&pods::controlled_by(owner.meta()));
        candidates.extend(cache.indexed(&pods::orphans_in(&key.namespace)));
        let claim = plan_claim(uid, meta::is_deleting(owner.meta()), selector, candidates);
        let adopted = !claim.adopt.is_empty();
        let owned = apply_claim(&self.context.client, owner, claim).await?;
        if adopted {
            owned.iter().for_each(|revision| self.written.wrote(key, &revision.metadata));
        }
        Ok(owned)
    }

    /// Ensures that the newest of the `observed` revisions has the current template.
    pub(crate) async fn ensure_newest(
        &self,
        key: &Key,
        owner: &O,
        observed: &[Arc<ControllerRevision>],
    ) -> Result<Newest, Error> {
        let api = self.context.api_in::<ControllerRevision>(&key.namespace);
        let written = match plan_change(owner, observed)? {
            Change::None(current) => return Ok(Newest::Current(current)),
            Change::Renumber(known, revision) => {
                let name = meta::name(&known.metadata);
                let patch = json!({ "revision": revision });
                let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
                patched.doing(|| format!("renumber revision {name}"))?
            }
            Change::Create(revision) => {
                let name = meta::name(&revision.metadata);
                match api.create(&PostParams::default(), &revision).await {
                    Err(err) if is_already_exists(&err) => {
                        return self.resolve_collision(owner, &api, name).await;
                    }
                    Err(err) if is_namespace_terminating(&err) => return Ok(Newest::Written),
                    created => created.doing(|| format!("create revision {name}"))?,
                }
            }
        };
        self.written.wrote(key, &written.metadata);
        Ok(Newest::Written)
    }

    /// Handles a new revision whose name is taken. A revision with the same template
    /// is ours or about to be adopted; otherwise the next name is another one.
    async fn resolve_collision(
        &self,
        owner: &O,
        api: &Api<ControllerRevision>,
        name: &str,
    ) -> Result<Newest, Error> {
        let holder = ignore_not_found(api.get(name).await);
        let holder = holder.doing(|| format!("get revision {name}"))?.map(Arc::new);
        let is_ours = match &holder {
            Some(holder) => {
                let controller = meta::controller_of(&holder.metadata);
                controller.is_none_or(|known| known.uid == meta::uid(owner.meta()))
                    && !matches!(
                        plan_change(owner, std::slice::from_ref(holder))?,
                        Change::Create(_)
                    )
            }
            None => true,
        };
        if is_ours {
            return Err(Error::Unfinished(format!("revision {name} is not in the cache yet")));
        }
        Ok(Newest::Collision(owner.collision_count().unwrap_or(0).saturating_add(1)))
    }

    /// Deletes old revisions beyond the limit that are not in use.
    pub(crate) async fn clean_up(
        &self,
        owner: &O,
        observed: &[Arc<ControllerRevision>],
        is_used: impl Fn(&ControllerRevision) -> bool,
    ) -> Result<(), Error> {
        for surplus in plan_cleanup(owner.history_limit(), observed, is_used) {
            let name = meta::name(&surplus.metadata);
            let deleted = self.context.delete(&*surplus, meta::identity).await;
            deleted.doing(|| format!("delete revision {name}"))?;
        }
        Ok(())
    }
}
