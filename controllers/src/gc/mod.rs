//! Garbage collector: deletes objects whose owners are gone.
//!
//! Reads the metadata of every object of every kind that can be listed and
//! deleted. Deletes objects all of whose owners are gone, removes references
//! to owners that are gone, and serves the finalizers `foregroundDeletion`
//! (an object is deleted after its dependents) and `orphan` (its dependents stay).
//!
//! An owner that is missing in the graph may still exist: its event may be late, or its
//! kind cannot be listed. An owner is gone only if the server says so of that object: by
//! a 404 that names it, by another uid under its name, or by the event of its deletion.
//!
//! `kinds` fills the `graph`, which plans; this file acts.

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

use self::graph::{Action, FOREGROUND, Graph, Kind, ORPHAN, Object, Policy, Uid, Verdict};
use self::kinds::{Kinds, Metadata};
use crate::framework::context::Context;
use crate::framework::discovery::Served;
use crate::framework::error::{Doing, Error, is_conflict, is_not_found, unless_absent};
use crate::framework::events::Severity::Warning;
use crate::framework::meta;
use crate::framework::queue::Queue;
use crate::framework::runner::{self, Controller, Next};
use crate::resource_quota::Deleted;

const COMPONENT: &str = "garbage-collector-controller";

/// Time after which the server is asked again about a living owner that no watch shows.
const RECHECK: Duration = Duration::from_secs(15);

/// Number of passes that may wait for an owner whose kind cannot be listed. Its conversion
/// webhook may hang, and other garbage needs passes too.
const SLOW_LOOKUPS: usize = 4;

/// Time that a foreground deletion spends on dependents that do not block it.
const HEAD_START: Duration = Duration::from_secs(10);

pub(crate) struct Collector {
    context: Context,
    graph: Arc<Mutex<Graph>>,
    queue: Queue<Uid>,
    kinds: Kinds,
    slow_lookups: Semaphore,
}

/// An object as the server has it, and the version in which it could be read.
struct Live {
    meta: ObjectMeta,
    api: Api<Metadata>,
}

impl Collector {
    /// The collector, subscribed to the caches of other controllers. As it sees every
    /// kind, it also calls `deleted` for each deleted object.
    pub(crate) fn new(context: &Context, deleted: Deleted) -> Self {
        let graph = Arc::default();
        let queue = Queue::new();
        let kinds = Kinds::new(context, &graph, &queue, deleted);
        let slow_lookups = Semaphore::new(SLOW_LOOKUPS);
        Self { context: context.clone(), graph, queue, kinds, slow_lookups }
    }

    /// Runs until cancelled. Unless it `collects`, it only reports deletions.
    pub(crate) async fn run(
        self: Arc<Self>,
        collects: bool,
        cancel: CancellationToken,
    ) -> anyhow::Result<()> {
        let collect = async {
            if !collects {
                return runner::discard(self.queue.untyped.clone(), cancel.clone()).await;
            }
            cancel.run_until_cancelled(self.kinds.listed()).await;
            runner::run(Arc::clone(&self), self.queue.clone(), cancel.clone()).await
        };
        tokio::select! {
            ended = collect => ended,
            never = self.kinds.follow() => match never {},
        }
    }

    /// Reads an object in the best version that works; `None` if the server says that it
    /// does not exist. The stored version needs no conversion webhook, which may be gone.
    async fn read(
        &self,
        served: &Served,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Live>, kube::Error> {
        let read_in = async |resource| {
            let client = self.context.client.clone();
            let api: Api<Metadata> = if served.namespaced {
                Api::namespaced_with(client, namespace, resource)
            } else {
                Api::all_with(client, resource)
            };
            let found = unless_absent(name, api.get(name).await)?;
            Ok(found.map(|found| Live { meta: found.metadata, api }))
        };
        let best = read_in(&served.resource).await;
        if best.as_ref().is_err_and(|err| !is_not_found(err)) {
            for other in &served.other_versions {
                if let Ok(live) = read_in(other).await {
                    return Ok(live);
                }
            }
        }
        best
    }

    /// The state of an owner that the graph lacks, according to the server.
    async fn judge(
        &self,
        uid: &Uid,
        object: &Object,
        owner: &OwnerReference,
    ) -> Result<Verdict, Error> {
        let group = split_api_version(&owner.api_version).0.to_owned();
        let kind = Kind { group, kind: owner.kind.clone() };
        // Nobody can be asked about an owner that went together with its definition.
        let was_deleted = self.graph.lock().was_deleted(object, owner);
        let served = match self.kinds.served(&kind) {
            Err(_) if was_deleted => return Ok(Verdict::Gone),
            served => served?,
        };
        if (served.namespaced && object.namespace.is_empty()) || !meta::is_path_segment(&owner.name)
        {
            // Such a reference cannot be resolved, so it is no reason to delete the
            // object.
            self.report_invalid_owner(object, owner);
            return Ok(Verdict::Solid);
        }
        let doing = || format!("get owner {} {}", owner.kind, owner.name);
        let permit = (!self.kinds.is_listed(&kind)).then(|| self.slow_lookups.try_acquire());
        let _permit = permit.transpose().map_err(|_| Error::Unfinished(doing()))?;
        let live = self.read(&served, &object.namespace, &owner.name).await;
        if live.as_ref().is_err_and(is_not_found) {
            self.kinds.discover_again();
        }
        let live = live.doing(doing)?;
        Ok(match live {
            Some(Live { meta: live, .. }) if meta::uid(&live) == owner.uid => {
                let waits = meta::is_deleting(&live) && meta::has_finalizer(&live, FOREGROUND);
                // No event tells of its deletion unless it reaches the graph.
                self.queue.add_after(Arc::clone(uid), RECHECK);
                if waits { Verdict::Awaiting } else { Verdict::Solid }
            }
            _ => {
                let elsewhere = self
                    .graph
                    .lock()
                    .get(&owner.uid)
                    .is_some_and(|known| !known.namespace.is_empty());
                if elsewhere {
                    self.report_invalid_owner(object, owner);
                }
                Verdict::Gone
            }
        })
    }

    fn report_invalid_owner(&self, object: &Object, owner: &OwnerReference) {
        let message = format!(
            "ownerRef [{}/{}, name: {}, uid: {}] does not exist in namespace {:?}",
            owner.api_version, owner.kind, owner.name, owner.uid, object.namespace
        );
        self.warn(object, None, "OwnerRefInvalidNamespace", message);
    }

    fn warn(&self, object: &Object, uid: Option<&str>, reason: &'static str, message: String) {
        let regarding = k8s_openapi::api::core::v1::ObjectReference {
            kind: Some(object.kind.kind.clone()),
            namespace: Some(object.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(object.name.clone()),
            uid: uid.map(str::to_owned),
            ..Default::default()
        };
        self.context.events.record(COMPONENT, &regarding, Warning, reason, message);
    }

    /// The object as the server has it now, `None` when it is gone or another.
    async fn live(&self, uid: &str, object: &Object) -> Result<Option<Live>, Error> {
        let served = self.kinds.served(&object.kind)?;
        let live = self.read(&served, &object.namespace, &object.name).await;
        let live = live.doing(|| format!("get {} {}", object.kind.kind, object.name))?;
        Ok(live.filter(|live| meta::uid(&live.meta) == uid))
    }

    async fn remove_finalizer(
        &self,
        uid: &str,
        object: &Object,
        finalizer: &str,
    ) -> Result<(), Error> {
        let Some(mut live) = self.live(uid, object).await? else { return Ok(()) };
        let mut finalizers = live.meta.finalizers.take().unwrap_or_default();
        finalizers.retain(|known| known != finalizer);
        self.patch(object, &live, json!({ "finalizers": finalizers })).await
    }

    /// Changes the owner references of an object.
    async fn edit_owners(
        &self,
        uid: &str,
        object: &Object,
        edit: impl FnOnce(&mut Vec<OwnerReference>),
    ) -> Result<(), Error> {
        let Some(mut live) = self.live(uid, object).await? else { return Ok(()) };
        let mut owners = live.meta.owner_references.take().unwrap_or_default();
        let before = owners.clone();
        edit(&mut owners);
        if owners == before {
            return Ok(());
        }
        self.patch(object, &live, json!({ "ownerReferences": owners })).await
    }

    /// Patches metadata of exactly the object that was read.
    async fn patch(
        &self,
        object: &Object,
        live: &Live,
        mut change: serde_json::Value,
    ) -> Result<(), Error> {
        change.put(&["uid"], json!(live.meta.uid));
        change.put(&["resourceVersion"], json!(live.meta.resource_version));
        let patch = json!({ "metadata": change });
        let patched =
            live.api.patch(&object.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        unless_absent(&object.name, patched)
            .map(drop)
            .doing(|| format!("patch {} {}", object.kind.kind, object.name))
    }

    async fn delete(&self, uid: &str, object: &Object, policy: Policy) -> Result<(), Error> {
        let Some(live) = self.live(uid, object).await? else { return Ok(()) };
        // Another client may just have changed its owners, or deleted it with another policy.
        if Object::of(&object.kind, &live.meta) != *object {
            return Err(Error::Unfinished(format!("{} has changed", object.name)));
        }
        let params = match policy {
            Policy::Orphan => DeleteParams::orphan(),
            Policy::Foreground => DeleteParams::foreground(),
            Policy::Background => DeleteParams::background(),
        };
        let exact = params.clone().preconditions(meta::unchanged(&live.meta));
        let mut deleted = live.api.delete(&object.name, &exact).await;
        // An object that is written all the time would win every race.
        if deleted.as_ref().is_err_and(is_conflict)
            && let Some(live) = self.live(uid, object).await?
            && Object::of(&object.kind, &live.meta) == *object
        {
            let params = params.preconditions(meta::identity(&live.meta));
            deleted = live.api.delete(&object.name, &params).await;
        }
        unless_absent(&object.name, deleted)
            .doing(|| format!("delete {} {}", object.kind.kind, object.name))?;
        debug!(kind = object.kind.kind, name = object.name, ?policy, "collected");
        Ok(())
    }

    /// Whether a list of the owner's namespace alone works, and has no dependent. A broken kind
    /// must not hold up the whole cluster: Jobs are deleted with `Orphan` by default.
    async fn owns_none(&self, uid: &str, namespace: &str, served: &Served) -> bool {
        let permit = self.slow_lookups.try_acquire();
        let (Ok(_permit), false) = (permit, namespace.is_empty()) else { return false };
        let client = self.context.client.clone();
        let api = Api::<Metadata>::namespaced_with(client, namespace, &served.resource);
        let Ok(all) = api.list(&Default::default()).await else { return false };
        all.into_iter()
            .flat_map(|it| it.metadata.owner_references)
            .flatten()
            .all(|it| it.uid != uid)
    }

    async fn apply(&self, uid: &str, object: &Object, action: Action) -> Result<(), Error> {
        match action {
            Action::Nothing => Ok(()),
            Action::LookAt(dependents) => {
                dependents.into_iter().for_each(|uid| self.queue.add(uid));
                Ok(())
            }
            Action::Release(dependents) => {
                self.remove_finalizer(uid, object, FOREGROUND).await?;
                dependents.into_iter().for_each(|uid| self.queue.add(uid));
                Ok(())
            }
            Action::Orphan(dependents) => {
                // One dependent that cannot be written must not hold up the others.
                let mut outcome = Ok(());
                for dependent in dependents {
                    let Some(object) = self.graph.lock().get(&dependent).cloned() else { continue };
                    let edited = self.edit_owners(&dependent, &object, |owners| {
                        owners.retain(|owner| owner.uid != uid)
                    });
                    outcome = edited.await.and(outcome);
                }
                outcome?;
                self.graph.lock().note_orphaning(uid);
                // Unseen dependents would keep their reference, and be collected after a restart.
                for served in self.kinds.unlisted(&object.namespace) {
                    if self.owns_none(uid, &object.namespace, &served).await {
                        continue;
                    }
                    let kind = served.resource.kind;
                    let group = served.resource.group;
                    let why = format!(
                        "{kind}.{group} cannot be listed; repair its API, or remove the finalizer \
                         {ORPHAN} if this object owns none"
                    );
                    self.warn(object, Some(uid), "OrphaningDelayed", why.clone());
                    return Err(Error::Unfinished(why));
                }
                self.remove_finalizer(uid, object, ORPHAN).await
            }
            Action::Disown(useless) => {
                self.edit_owners(uid, object, |owners| {
                    owners.retain(|owner| !useless.contains(&owner.uid))
                })
                .await
            }
            Action::Delete { policy, unblock } => {
                if unblock {
                    let unblock = |owners: &mut Vec<OwnerReference>| {
                        owners
                            .iter_mut()
                            .for_each(|owner| owner.block_owner_deletion = Some(false));
                    };
                    self.edit_owners(uid, object, unblock).await?;
                    if object.owners.iter().any(|owner| owner.block_owner_deletion == Some(true)) {
                        // The event of this write queues the pass that deletes it.
                        return Ok(());
                    }
                }
                self.delete(uid, object, policy).await
            }
        }
    }

    /// Finds the state of an object's owners, and the action that follows from it.
    async fn decide(&self, uid: &Uid, object: &Object) -> Result<Action, Error> {
        let mut verdicts = Vec::with_capacity(object.owners.len());
        if object.deleting {
            // It may have dependents of a new kind.
            self.kinds.listed().await;
        } else {
            for owner in &object.owners {
                let known = self.graph.lock().verdict(object, owner);
                verdicts.push(match known {
                    Some(verdict) => verdict,
                    None => self.judge(uid, object, owner).await?,
                });
            }
        }
        Ok(self.graph.lock().plan(uid, object, &verdicts))
    }

    /// Collects dependents while their owner has the foreground finalizer. Without it, an
    /// owner that another finalizer holds keeps them.
    async fn collect_first(&self, dependents: &[Uid]) {
        for uid in dependents {
            let Some(object) = self.graph.lock().get(uid).cloned() else { continue };
            if let Ok(action) = self.decide(uid, &object).await
                && let Err(error) = self.apply(uid, &object, action).await
            {
                debug!(%error, name = object.name, "will be collected after its owner");
            }
        }
    }
}

impl Controller for Collector {
    type Key = Uid;
    const NAME: &'static str = "garbage-collector";

    async fn pass(&self, uid: &Uid) -> Result<Next, Error> {
        let Some(object) = self.graph.lock().get(uid).cloned() else { return Ok(Next::OnChange) };
        let action = self.decide(uid, &object).await?;
        if let Action::Release(dependents) = &action {
            // The rest is collected when the owner is gone.
            let _ = tokio::time::timeout(HEAD_START, self.collect_first(dependents)).await;
        }
        self.apply(uid, &object, action).await?;
        Ok(Next::OnChange)
    }
}
