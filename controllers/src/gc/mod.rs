//! Garbage collector, which deletes objects whose owners no longer exist.
//!
//! It reads the metadata of all objects of every kind that can be listed and deleted. It deletes an
//! object when all of its owners are gone, and removes references to owners that are gone. It also
//! handles two finalizers. With `foregroundDeletion`, an object is deleted after its dependents.
//! With `orphan`, the object's dependents are kept.
//!
//! An owner that is missing from the graph may still exist: its watch event may be late, or its
//! kind cannot be listed. An owner therefore counts as gone only if the API server confirms it for
//! that very object. There are three confirmations. The first is a 404 response that contains the
//! owner's name. The second is an object with the same name but another uid. The third is the watch
//! event of the deletion.
//!
//! The module `kinds` fills the graph, the module `graph` plans the actions, and this file applies
//! them.

mod graph;
mod kinds;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::meta::split_api_version;
use skiff_api::untyped::Place as _;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use self::graph::{
    FOREGROUND, GcAction, GroupKind, ORPHAN, OwnerGraph, OwnerState, PropagationPolicy,
    TrackedObject, Uid,
};
use self::kinds::{AnyObjectMetadata, KindWatches};
use crate::framework::context::Context;
use crate::framework::discovery::ServedResource;
use crate::framework::error::{
    ApiErrorContext, Error, ignore_missing_object, is_conflict, is_not_found,
};
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::framework::queue::Queue;
use crate::framework::runner::{self, Controller, NextReconcile};
use crate::resource_quota::DeletionCallback;

const COMPONENT: &str = "garbage-collector-controller";

/// An owner reference may point to an existing object that none of the garbage collector's watches
/// shows. At this interval, the collector asks the API server whether that owner still exists.
const OWNER_RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum number of concurrent requests about kinds that cannot be listed. The conversion
/// webhook of such a kind may hang. Without this limit, the hanging requests could keep the garbage
/// collector from handling other objects.
const MAX_SLOW_LOOKUPS: usize = 4;

/// The maximum time that a foreground deletion spends on deleting the dependents that do not block
/// their owner.
const NON_BLOCKING_DEPENDENTS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct GarbageCollector {
    context: Context,
    graph: Arc<Mutex<OwnerGraph>>,
    queue: Queue<Uid>,
    kinds: KindWatches,
    slow_lookups: Semaphore,
}

/// An object's metadata, just read from the API server. It comes with a client for the API version
/// where the read succeeded.
struct LiveObject {
    meta: ObjectMeta,
    api: Api<AnyObjectMetadata>,
}

impl GarbageCollector {
    /// Creates the garbage collector, and subscribes it to the caches of other controllers.
    ///
    /// The collector also calls the callback `deleted` whenever an object is deleted. Other
    /// controllers need this, because only the collector watches all kinds.
    pub(crate) fn new(context: &Context, deleted: DeletionCallback) -> Self {
        let graph = Arc::default();
        let queue = Queue::new();
        let kinds = KindWatches::new(context, &graph, &queue, deleted);
        let slow_lookups = Semaphore::new(MAX_SLOW_LOOKUPS);
        Self { context: context.clone(), graph, queue, kinds, slow_lookups }
    }

    /// Runs the garbage collector until `cancel` is cancelled. If it is disabled, it deletes
    /// nothing, and only reports deletions to other controllers.
    pub(crate) async fn run(self: Arc<Self>, cancel: CancellationToken) -> anyhow::Result<()> {
        let collect = async {
            if self.context.config.without.controller(Self::NAME) {
                return runner::keep_work_queue_empty(self.queue.clone(), cancel.clone()).await;
            }
            cancel.run_until_cancelled(self.kinds.wait_until_listed()).await;
            runner::run(Arc::clone(&self), self.queue.clone(), cancel.clone()).await
        };
        tokio::select! {
            result = collect => result,
            never = self.kinds.follow_discovery() => match never {},
        }
    }

    /// Reads an object's metadata from the API server. Returns `None` if the server confirms that
    /// the object does not exist.
    ///
    /// If the preferred API version fails, the other versions are tried. The conversion webhook may
    /// be unavailable, and the storage version works without it.
    async fn read_in_any_version(
        &self,
        served: &ServedResource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<LiveObject>, kube::Error> {
        let read_in = async |resource| {
            let client = self.context.client.clone();
            let api: Api<AnyObjectMetadata> = if served.namespaced {
                Api::namespaced_with(client, namespace, resource)
            } else {
                Api::all_with(client, resource)
            };
            let found = ignore_missing_object(name, api.get(name).await)?;
            Ok(found.map(|found| LiveObject { meta: found.metadata, api }))
        };
        let preferred = read_in(&served.resource).await;
        if preferred.as_ref().is_err_and(|err| !is_not_found(err)) {
            for other in &served.other_versions {
                if let Ok(live) = read_in(other).await {
                    return Ok(live);
                }
            }
        }
        preferred
    }

    /// Asks the API server whether the owner of `object` still exists. This is needed if the
    /// garbage collector's in-memory graph of objects and owners does not contain that owner.
    async fn fetch_owner_state(
        &self,
        uid: &Uid,
        object: &TrackedObject,
        owner: &OwnerReference,
    ) -> Result<OwnerState, Error> {
        let group = split_api_version(&owner.api_version).0.to_owned();
        let kind = GroupKind { group, kind: owner.kind.clone() };
        // The owner may have been deleted together with its CRD. The API server then no longer
        // serves its kind and cannot be asked. In that case, treat the owner as gone if a watch
        // event has reported its deletion.
        let was_deleted = self.graph.lock().was_deleted(object, owner);
        let served = match self.kinds.served_resource(&kind) {
            Err(_) if was_deleted => return Ok(OwnerState::Gone),
            served => served?,
        };
        if (served.namespaced && object.namespace.is_empty()) || !meta::is_path_segment(&owner.name)
        {
            // This owner reference cannot be resolved. That is not a reason to delete the object,
            // so treat the owner as existing.
            self.report_invalid_owner(object, owner);
            return Ok(OwnerState::Alive);
        }
        let doing = || format!("get owner {} {}", owner.kind, owner.name);
        let permit =
            (!self.kinds.has_received_first_list(&kind)).then(|| self.slow_lookups.try_acquire());
        let _permit = permit.transpose().map_err(|_| Error::Unfinished(doing()))?;
        let live = self.read_in_any_version(&served, &object.namespace, &owner.name).await;
        if live.as_ref().is_err_and(is_not_found) {
            self.kinds.request_api_discovery();
        }
        let live = live.with_action_context(doing)?;
        Ok(match live {
            Some(LiveObject { meta: live, .. }) if meta::uid(&live) == owner.uid => {
                let waits_for_dependents =
                    meta::is_deleting(&live) && meta::has_finalizer(&live, FOREGROUND);
                // While the owner is not in the graph, no watch event will report its deletion. So
                // check it again later.
                self.queue.add_after(Arc::clone(uid), OWNER_RECHECK_INTERVAL);
                if waits_for_dependents {
                    OwnerState::AwaitingDependents
                } else {
                    OwnerState::Alive
                }
            }
            _ => {
                let is_in_other_namespace = self
                    .graph
                    .lock()
                    .get(&owner.uid)
                    .is_some_and(|known| !known.namespace.is_empty());
                if is_in_other_namespace {
                    self.report_invalid_owner(object, owner);
                }
                let is_lower_case = owner.kind != served.resource.kind;
                if is_lower_case && !was_deleted && self.is_inherited(uid, object).await? {
                    // Skiff 0.1.0 ignores such a reference. The owner may have been deleted long
                    // ago, and the user may rely on the object that has stayed.
                    self.report_ignored_owner(uid, object, owner);
                    OwnerState::Alive
                } else {
                    OwnerState::Gone
                }
            }
        })
    }

    /// Returns whether the object still exists, and dates from Skiff 0.1.0.
    async fn is_inherited(&self, uid: &str, object: &TrackedObject) -> Result<bool, Error> {
        let live = self.fetch_live_object(uid, object).await?;
        Ok(live.is_some_and(|live| self.context.is_inherited(&live.meta)))
    }

    fn report_ignored_owner(&self, uid: &str, object: &TrackedObject, owner: &OwnerReference) {
        let message = format!(
            "the owner {} {} does not exist, but Skiff keeps this object, because it dates from \
             Skiff 0.1.0, which ignores owner kinds in lower case; delete the object, or remove \
             its owner reference",
            owner.kind, owner.name
        );
        self.record_warning(object, Some(uid), "OwnerRefIgnored", message);
    }

    fn report_invalid_owner(&self, object: &TrackedObject, owner: &OwnerReference) {
        let message = format!(
            "ownerRef [{}/{}, name: {}, uid: {}] does not exist in namespace {:?}",
            owner.api_version, owner.kind, owner.name, owner.uid, object.namespace
        );
        self.record_warning(object, None, "OwnerRefInvalidNamespace", message);
    }

    fn record_warning(
        &self,
        object: &TrackedObject,
        uid: Option<&str>,
        reason: &'static str,
        message: String,
    ) {
        let regarding = k8s_openapi::api::core::v1::ObjectReference {
            kind: Some(object.kind.kind.clone()),
            namespace: Some(object.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(object.name.clone()),
            uid: uid.map(str::to_owned),
            ..Default::default()
        };
        self.context.events.record(COMPONENT, &regarding, Warning, reason, message);
    }

    /// Reads the object from the API server. Returns `None` if it was deleted, or was replaced by
    /// an object with another uid.
    async fn fetch_live_object(
        &self,
        uid: &str,
        object: &TrackedObject,
    ) -> Result<Option<LiveObject>, Error> {
        let served = self.kinds.served_resource(&object.kind)?;
        let live = self.read_in_any_version(&served, &object.namespace, &object.name).await;
        let live =
            live.with_action_context(|| format!("get {} {}", object.kind.kind, object.name))?;
        Ok(live.filter(|live| meta::uid(&live.meta) == uid))
    }

    async fn remove_finalizer(
        &self,
        uid: &str,
        object: &TrackedObject,
        finalizer: &str,
    ) -> Result<(), Error> {
        let Some(mut live) = self.fetch_live_object(uid, object).await? else { return Ok(()) };
        let mut finalizers = live.meta.finalizers.take().unwrap_or_default();
        finalizers.retain(|name| name != finalizer);
        self.patch_metadata(object, &live, json!({ "finalizers": finalizers })).await
    }

    /// Applies `edit` to the object's owner references, and writes them if they have changed.
    async fn edit_owners(
        &self,
        uid: &str,
        object: &TrackedObject,
        edit: impl FnOnce(&mut Vec<OwnerReference>),
    ) -> Result<(), Error> {
        let Some(mut live) = self.fetch_live_object(uid, object).await? else { return Ok(()) };
        let mut owners = live.meta.owner_references.take().unwrap_or_default();
        let before = owners.clone();
        edit(&mut owners);
        if owners == before {
            return Ok(());
        }
        self.patch_metadata(object, &live, json!({ "ownerReferences": owners })).await
    }

    /// Applies `change` to the object's metadata. The patch fails if the object has changed since
    /// `live` was read.
    async fn patch_metadata(
        &self,
        object: &TrackedObject,
        live: &LiveObject,
        mut change: serde_json::Value,
    ) -> Result<(), Error> {
        change.put(&["uid"], json!(live.meta.uid));
        change.put(&["resourceVersion"], json!(live.meta.resource_version));
        let patch = json!({ "metadata": change });
        let patched =
            live.api.patch(&object.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        ignore_missing_object(&object.name, patched)
            .map(drop)
            .with_action_context(|| format!("patch {} {}", object.kind.kind, object.name))
    }

    async fn delete_object(
        &self,
        uid: &str,
        object: &TrackedObject,
        policy: PropagationPolicy,
    ) -> Result<(), Error> {
        let Some(live) = self.fetch_live_object(uid, object).await? else { return Ok(()) };
        // Another client may just have changed the object's owners, or deleted the object with
        // another propagation policy. Then the plan is outdated.
        if TrackedObject::from_metadata(&object.kind, &live.meta) != *object {
            return Err(Error::Unfinished(format!(
                "cannot delete {} yet because it has changed",
                object.name
            )));
        }
        let params = match policy {
            PropagationPolicy::Orphan => DeleteParams::orphan(),
            PropagationPolicy::Foreground => DeleteParams::foreground(),
            PropagationPolicy::Background => DeleteParams::background(),
        };
        let exact = params.clone().preconditions(meta::same_version_preconditions(&live.meta));
        let mut deleted = live.api.delete(&object.name, &exact).await;
        // If an object is written very often, a precondition on its `resourceVersion` could fail
        // every time. So after a conflict, check the object again and require only the same uid.
        if deleted.as_ref().is_err_and(is_conflict)
            && let Some(live) = self.fetch_live_object(uid, object).await?
            && TrackedObject::from_metadata(&object.kind, &live.meta) == *object
        {
            let params = params.preconditions(meta::same_uid_preconditions(&live.meta));
            deleted = live.api.delete(&object.name, &params).await;
        }
        ignore_missing_object(&object.name, deleted)
            .with_action_context(|| format!("delete {} {}", object.kind.kind, object.name))?;
        debug!(
            kind = object.kind.kind,
            name = object.name,
            ?policy,
            "deleted an object whose owners are gone"
        );
        Ok(())
    }

    /// Returns true if the owner `uid` certainly has no dependents of the kind `served` in
    /// `namespace`. Returns false if it has some, or if the kind cannot be listed there.
    ///
    /// Before an owner is deleted with the policy `Orphan`, all its dependents must be known. If a
    /// kind cannot be listed for the whole cluster, this function checks only the owner's namespace
    /// instead. Otherwise one broken kind would block all such deletions. They are common, because
    /// `Orphan` is the default for Jobs.
    async fn has_no_dependents_in_namespace(
        &self,
        uid: &str,
        namespace: &str,
        served: &ServedResource,
    ) -> bool {
        let permit = self.slow_lookups.try_acquire();
        let Ok(_permit) = permit else { return false };
        if namespace.is_empty() {
            return false;
        }
        let client = self.context.client.clone();
        let api = Api::<AnyObjectMetadata>::namespaced_with(client, namespace, &served.resource);
        let Ok(objects) = api.list(&Default::default()).await else { return false };
        objects
            .into_iter()
            .flat_map(|object| object.metadata.owner_references)
            .flatten()
            .all(|owner| owner.uid != uid)
    }

    async fn apply_garbage_collection_action(
        &self,
        uid: &str,
        object: &TrackedObject,
        action: GcAction,
    ) -> Result<(), Error> {
        match action {
            GcAction::Nothing => Ok(()),
            GcAction::QueueDependents(dependents) => {
                dependents.into_iter().for_each(|uid| self.queue.add(uid));
                Ok(())
            }
            GcAction::Release(dependents) => {
                self.remove_finalizer(uid, object, FOREGROUND).await?;
                dependents.into_iter().for_each(|uid| self.queue.add(uid));
                Ok(())
            }
            GcAction::Orphan(dependents) => {
                // If one dependent cannot be written, the others must still be orphaned.
                let mut outcome = Ok(());
                for dependent in dependents {
                    let Some(object) = self.graph.lock().get(&dependent).cloned() else { continue };
                    let edited = self.edit_owners(&dependent, &object, |owners| {
                        owners.retain(|owner| owner.uid != uid)
                    });
                    outcome = edited.await.and(outcome);
                }
                outcome?;
                self.graph.lock().remember_owner_keeps_dependents(uid);
                // The collector may not have been able to list all kinds yet, so the owner may have
                // unknown dependents. These would keep their owner reference. After a restart, the
                // collector would no longer know that they were orphaned, and would delete them. So
                // keep the owner's finalizer until it is certain that there are no such dependents.
                for served in self.kinds.kinds_waiting_for_first_list(&object.namespace) {
                    if self.has_no_dependents_in_namespace(uid, &object.namespace, &served).await {
                        continue;
                    }
                    let kind = served.resource.kind;
                    let group = served.resource.group;
                    let why = format!(
                        "{kind}.{group} cannot be listed; repair its API, or remove the \
                         finalizer {ORPHAN} if this object owns no objects of that kind"
                    );
                    self.record_warning(object, Some(uid), "OrphaningDelayed", why.clone());
                    return Err(Error::Unfinished(why));
                }
                self.remove_finalizer(uid, object, ORPHAN).await
            }
            GcAction::RemoveOwners(owners_to_remove) => {
                self.edit_owners(uid, object, |owners| {
                    owners.retain(|owner| !owners_to_remove.contains(&owner.uid))
                })
                .await
            }
            GcAction::Delete { policy, unblock } => {
                if unblock {
                    let unblock = |owners: &mut Vec<OwnerReference>| {
                        owners
                            .iter_mut()
                            .for_each(|owner| owner.block_owner_deletion = Some(false));
                    };
                    self.edit_owners(uid, object, unblock).await?;
                    if object.owners.iter().any(|owner| owner.block_owner_deletion == Some(true)) {
                        // The watch event of this write queues another pass, which deletes the
                        // object.
                        return Ok(());
                    }
                }
                self.delete_object(uid, object, policy).await
            }
        }
    }

    /// Finds out the state of each of the object's owners, and returns the action that follows from
    /// these states.
    async fn decide_action(&self, uid: &Uid, object: &TrackedObject) -> Result<GcAction, Error> {
        let mut owner_states = Vec::with_capacity(object.owners.len());
        if object.deleting {
            // The object may have dependents of a kind that was just discovered, so wait until that
            // kind is listed.
            self.kinds.wait_until_listed().await;
        } else {
            for owner in &object.owners {
                let state_in_graph = self.graph.lock().owner_state(object, owner);
                owner_states.push(match state_in_graph {
                    Some(state) => state,
                    None => self.fetch_owner_state(uid, object, owner).await?,
                });
            }
        }
        Ok(self.graph.lock().plan_garbage_collection(uid, object, &owner_states))
    }

    /// Deletes the `dependents` of an owner that is being deleted in the foreground.
    ///
    /// Call this before the owner's finalizer `foregroundDeletion` is removed. Afterwards, the
    /// owner may continue to exist because of another finalizer. It would then count as a living
    /// owner, and its dependents would not be deleted.
    async fn delete_dependents_before_owner(&self, dependents: &[Uid]) {
        for uid in dependents {
            let Some(object) = self.graph.lock().get(uid).cloned() else { continue };
            if let Ok(action) = self.decide_action(uid, &object).await
                && let Err(error) = self.apply_garbage_collection_action(uid, &object, action).await
            {
                debug!(
                    %error,
                    name = object.name,
                    "cannot delete the dependent now, it will be deleted after its owner"
                );
            }
        }
    }
}

impl Controller for GarbageCollector {
    type Key = Uid;
    const NAME: &'static str = "garbage-collector";

    async fn pass(&self, uid: &Uid) -> Result<NextReconcile, Error> {
        let Some(object) = self.graph.lock().get(uid).cloned() else {
            return Ok(NextReconcile::OnChange);
        };
        let action = self.decide_action(uid, &object).await?;
        if let GcAction::Release(dependents) = &action {
            // If the time runs out, the remaining dependents are deleted after the owner is gone.
            let _ = tokio::time::timeout(
                NON_BLOCKING_DEPENDENTS_TIMEOUT,
                self.delete_dependents_before_owner(dependents),
            )
            .await;
        }
        self.apply_garbage_collection_action(uid, &object, action).await?;
        Ok(NextReconcile::OnChange)
    }
}
