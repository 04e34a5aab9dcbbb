//! Watches the metadata of every kind that the API server serves, and keeps the garbage collector's
//! graph up to date. API discovery is repeated whenever a CRD or an APIService changes.
//!
//! Watching every kind is cheap. If another controller already watches a kind, its cache is reused.
//! For the other kinds, only metadata is requested, and only the fields that the graph needs are
//! kept. An idle watch costs a few kilobytes and one request every five minutes.
//!
//! Looking objects up on demand would not be enough. To handle the finalizers `orphan` and
//! `foregroundDeletion`, the collector must know an object's dependents of every kind before the
//! object is deleted.

use std::collections::HashMap;
use std::convert::Infallible;
use std::iter::once;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use kube::api::DynamicObject;
use kube::core::{ObjectMeta, PartialObjectMeta};
use kube::runtime::watcher::{self, Config, Event};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use skiff_client::watch_untyped;
use skiff_util::panics::{Panicked, Work, guard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::graph::{GroupKind, OwnerGraph, TrackedObject, Uid};
use crate::framework::cache::{Cache, CacheOptions, RECONNECT_DELAYS};
use crate::framework::context::Context;
use crate::framework::discovery::{DiscoveredResources, ServedResource, discover_resources};
use crate::framework::error::{Error, chain};
use crate::framework::meta;
use crate::framework::queue::Queue;
use crate::resource_quota::DeletionCallback;

/// The delay between a change and the next API discovery. CRDs are often installed in large
/// batches, and one discovery should cover the whole batch.
const DISCOVERY_DELAY: Duration = Duration::from_millis(500);
/// The delay before discovery is repeated if an aggregated API server did not respond.
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The time that the collector waits for the first list of a kind.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Metadata of an object of any kind.
pub(super) type AnyObjectMetadata = PartialObjectMeta<DynamicObject>;

/// Tracks the kinds that the API server serves, and runs a watch for each kind that needs one.
pub(super) struct KindWatches {
    client: Client,
    graph: Arc<Mutex<OwnerGraph>>,
    queue: Queue<Uid>,
    deleted: DeletionCallback,
    /// The kinds that other controllers already watch. The garbage collector shares their caches,
    /// and starts no watch of its own for these kinds.
    kinds_from_shared_caches: Vec<GroupKind>,
    /// The kinds that API discovery has found. The map is empty before the first discovery.
    known: watch::Sender<HashMap<GroupKind, DiscoveredKind>>,
    outdated: Arc<Notify>,
    /// Set if the task of a watch has panicked. The panic may have left the garbage collector's
    /// graph of objects and owners in an inconsistent state.
    panicked: Arc<OnceLock<Panicked>>,
}

struct DiscoveredKind {
    served: ServedResource,
    /// The watch for this kind. It is `None` if another controller watches the kind, or if the kind
    /// is not watched at all.
    watch: Option<MetadataWatch>,
}

/// A running watch of one kind's metadata. Dropping this value stops the watch.
struct MetadataWatch {
    cache: Cache<AnyObjectMetadata>,
    awaited_until: Instant,
    _feed: AbortOnDropHandle<()>,
}

impl KindWatches {
    /// Subscribes to the caches of other controllers. Each change is applied to `graph`, which
    /// records the owners of all objects. If a change requires the garbage collector to check some
    /// objects, they are added to `queue`.
    pub(super) fn new(
        context: &Context,
        graph: &Arc<Mutex<OwnerGraph>>,
        queue: &Queue<Uid>,
        deleted: DeletionCallback,
    ) -> Self {
        let mut kinds = Self {
            client: context.client.clone(),
            graph: Arc::clone(graph),
            queue: queue.clone(),
            deleted,
            kinds_from_shared_caches: Vec::new(),
            known: watch::Sender::default(),
            outdated: Arc::default(),
            panicked: Arc::default(),
        };
        let caches = &context.caches;
        kinds.use_shared_cache(&caches.pods);
        kinds.use_shared_cache(&caches.replica_sets);
        kinds.use_shared_cache(&caches.replication_controllers);
        kinds.use_shared_cache(&caches.deployments);
        kinds.use_shared_cache(&caches.services);
        kinds.use_shared_cache(&caches.slices);
        kinds.use_shared_cache(&caches.endpoints);
        kinds.use_shared_cache(&caches.namespaces);
        kinds.use_shared_cache(&caches.accounts);
        kinds.use_shared_cache(&caches.nodes);
        kinds.use_shared_cache(&caches.leases);
        kinds.use_shared_cache(&caches.daemon_sets);
        kinds.use_shared_cache(&caches.controller_revisions);
        kinds.use_shared_cache(&caches.jobs);
        kinds.use_shared_cache(&caches.disruption_budgets);
        kinds.use_shared_cache(&caches.signing_requests);
        kinds.use_shared_cache(&caches.csi_drivers);
        kinds.use_shared_cache(&caches.attachments);
        kinds
    }

    /// Repeats API discovery whenever it may be outdated, and starts and stops watches to match the
    /// result. Never returns.
    pub(super) async fn follow_discovery(&self) -> Infallible {
        loop {
            if let Some(bug) = self.panicked.get() {
                bug.resume();
            }
            match discover_resources(&self.client).await {
                Ok(discovered) => {
                    let is_partial = !discovered.unavailable_groups.is_empty();
                    self.known.send_modify(|known| self.update_watches(known, discovered));
                    tokio::select! {
                        () = self.outdated.notified() => {}
                        () = sleep(DISCOVERY_RETRY_DELAY), if is_partial => {}
                    }
                }
                Err(err) => warn!(error = chain(&err), "cannot discover kinds, will try again"),
            }
            sleep(DISCOVERY_DELAY).await;
        }
    }

    /// Requests a new API discovery. This is needed because an aggregated API server can change its
    /// kinds without any watch event.
    pub(super) fn request_api_discovery(&self) {
        self.outdated.notify_one();
    }

    /// Returns the API resource that serves `kind`. If the kind is unknown, returns an error. The
    /// list of served kinds is then fetched from the API server again.
    pub(super) fn served_resource(&self, kind: &GroupKind) -> Result<ServedResource, Error> {
        let known = self.known.borrow();
        let mut in_group = known.iter().filter(|(candidate, _)| candidate.group == kind.group);
        let found = known
            .get_key_value(kind)
            .or_else(|| in_group.find(|(candidate, _)| candidate.matches_kind_name(&kind.kind)));
        found.map(|(_, known)| known.served.clone()).ok_or_else(|| {
            self.request_api_discovery();
            Error::Unfinished(format!("the API server does not serve {}.{}", kind.kind, kind.group))
        })
    }

    /// Returns false if the kind's watch is still waiting for its first list, and true otherwise.
    pub(super) fn has_received_first_list(&self, kind: &GroupKind) -> bool {
        let known = self.known.borrow();
        let watch = known.get(kind).and_then(|known| known.watch.as_ref());
        watch.is_none_or(|watch| watch.cache.is_synced())
    }

    /// Returns the kinds whose first list of objects has not reached the garbage collector yet. If
    /// `namespace` is not empty, returns only namespaced kinds, because an owner in a namespace
    /// cannot have cluster-scoped dependents.
    pub(super) fn kinds_waiting_for_first_list(&self, namespace: &str) -> Vec<ServedResource> {
        let known = self.known.borrow();
        known
            .values()
            .filter(|kind| kind.served.namespaced || namespace.is_empty())
            .filter(|kind| kind.watch.as_ref().is_some_and(|watch| !watch.cache.is_synced()))
            .map(|kind| kind.served.clone())
            .collect()
    }

    /// Waits until the first list of each kind has arrived or has timed out. Before that, an object
    /// could wrongly seem to have no dependents.
    pub(super) async fn wait_until_listed(&self) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.known.subscribe().wait_for(|known| !known.is_empty()).await;
        let awaited: Vec<_> = (self.known.borrow().iter())
            .filter_map(|(kind, known)| Some((kind, known.watch.as_ref()?)))
            .filter(|(_, watch)| !watch.cache.is_synced() && Instant::now() < watch.awaited_until)
            .map(|(kind, watch)| (kind.clone(), watch.cache.clone(), watch.awaited_until))
            .collect();
        for (GroupKind { group, kind }, cache, until) in awaited {
            if timeout_at(until, cache.wait_until_synced()).await.is_err() {
                warn!(
                    group,
                    kind,
                    "cannot list this kind, collecting garbage without it until it can be listed"
                );
            }
        }
    }

    /// Starts, restarts and stops watches, so that they match the `discovered` kinds.
    fn update_watches(
        &self,
        known: &mut HashMap<GroupKind, DiscoveredKind>,
        discovered: DiscoveredResources,
    ) {
        let mut before = std::mem::take(known);
        for served in discovered.served {
            let resource = &served.resource;
            let kind = GroupKind { group: resource.group.clone(), kind: resource.kind.clone() };
            let watch = match before.remove(&kind) {
                Some(old) if old.served == served => old.watch,
                // The kind is already watched, but the API server now serves it in different API
                // versions. Restart the watch with the same cache. The new watch lists the objects
                // again, and a comparison with the cache shows which objects were deleted in the
                // meantime.
                Some(DiscoveredKind { served: old, watch: Some(watch) })
                    if old.resource.plural == resource.plural =>
                {
                    Some(self.spawn_watch(watch.cache, &served))
                }
                Some(_) if !self.kinds_from_shared_caches.contains(&kind) => {
                    self.forget_kind(&kind);
                    self.start_watch_if_needed(&kind, &served)
                }
                _ => self.start_watch_if_needed(&kind, &served),
            };
            known.insert(kind, DiscoveredKind { served, watch });
        }
        for (kind, old) in before {
            if discovered.unavailable_groups.contains(&kind.group) {
                known.insert(kind, old);
            } else {
                drop(old);
                self.forget_kind(&kind);
            }
        }
    }

    /// Makes the garbage collector stop tracking the objects of a kind. They are not treated as
    /// deleted, because they may still exist and be served again later.
    fn forget_kind(&self, kind: &GroupKind) {
        let needs_pass = self.graph.lock().forget_kind(kind);
        needs_pass.into_iter().for_each(|uid| self.queue.add(uid));
    }

    /// Starts a watch for a kind. Returns `None` if the kind needs no watch or cannot be watched.
    fn start_watch_if_needed(
        &self,
        kind: &GroupKind,
        served: &ServedResource,
    ) -> Option<MetadataWatch> {
        // Events are not tracked in the graph, because they change very often and expire by
        // themselves.
        let is_event = served.has_group_and_plural("", "events")
            || served.has_group_and_plural("events.k8s.io", "events");
        if self.kinds_from_shared_caches.contains(kind) || !served.watchable || is_event {
            return None;
        }
        let cache = Cache::new(CacheOptions { strip: strip_metadata, ..CacheOptions::default() });
        self.update_owner_graph_from_cache(kind.clone(), served.resource.plural.clone(), &cache);
        if served.has_group_and_plural("apiextensions.k8s.io", "customresourcedefinitions")
            || served.has_group_and_plural("apiregistration.k8s.io", "apiservices")
        {
            let outdated = Arc::clone(&self.outdated);
            cache.subscribe(move |_, _| outdated.notify_one());
        }
        Some(self.spawn_watch(cache, served))
    }

    /// Spawns the task that fills `cache` from a watch. The task starts with the preferred API
    /// version, and moves on to the next version after each failed list request. If a conversion
    /// webhook is broken, the task thus reaches the storage version, which works without the
    /// webhook.
    fn spawn_watch(
        &self,
        cache: Cache<AnyObjectMetadata>,
        served: &ServedResource,
    ) -> MetadataWatch {
        let client = self.client.clone();
        let resource = &served.resource;
        let versions = Vec::from_iter(once(resource).chain(&served.other_versions).cloned());
        let events = stream::iter(versions).cycle().flat_map(move |version| {
            watch_until_list_fails(Api::all_with(client.clone(), &version))
        });
        let events = events.boxed();
        let fed = cache.clone();
        let name = format!("{}/{}", resource.api_version, resource.plural);
        let panicked = Arc::clone(&self.panicked);
        let outdated = Arc::clone(&self.outdated);
        let feed = async move {
            let feed = fed.update_cache_from_watch(&name, events, CancellationToken::new());
            if let Err(bug) = guard(Work::Controller, || format!("cache of {name}"), feed).await {
                panicked.get_or_init(|| bug);
                outdated.notify_one();
            }
        };
        let awaited_until = skiff_util::clock::after(Instant::now(), LIST_TIMEOUT);
        MetadataWatch { cache, awaited_until, _feed: AbortOnDropHandle::new(tokio::spawn(feed)) }
    }

    /// Makes the garbage collector learn about the objects of kind `K` from another controller's
    /// cache. This kind then needs no second watch.
    fn use_shared_cache<K: Resource<DynamicType = ()> + Clone + Send + Sync + 'static>(
        &mut self,
        cache: &Cache<K>,
    ) {
        let kind = GroupKind { group: K::group(&()).into_owned(), kind: K::kind(&()).into_owned() };
        self.kinds_from_shared_caches.push(kind.clone());
        self.update_owner_graph_from_cache(kind, K::plural(&()).into_owned(), cache);
    }

    fn update_owner_graph_from_cache<K: Resource + Send + Sync + 'static>(
        &self,
        kind: GroupKind,
        plural: String,
        cache: &Cache<K>,
    ) {
        let update_graph = self.owner_graph_updater(kind, plural);
        cache.subscribe(move |old, new| {
            update_graph(old.map(|old| old.meta()), new.map(|new| new.meta()));
        });
    }

    /// Returns a function that applies the change of an object of this `kind` to the graph. The
    /// function receives the object's old and new metadata.
    fn owner_graph_updater(
        &self,
        kind: GroupKind,
        plural: String,
    ) -> impl Fn(Option<&ObjectMeta>, Option<&ObjectMeta>) + Send + Sync + use<> {
        let graph = Arc::clone(&self.graph);
        let kind = Arc::new(kind);
        let deleted = Arc::clone(&self.deleted);
        let queue = self.queue.clone();
        move |old: Option<&ObjectMeta>, new: Option<&ObjectMeta>| {
            let mut graph = graph.lock();
            let mut needs_pass = Vec::new();
            // The old object is gone if it was deleted, or if a new object with another uid has
            // taken its name.
            let replaced = old.filter(|old| new.is_none_or(|new| new.uid != old.uid));
            if let Some(old) = replaced {
                needs_pass.extend(graph.remove(meta::uid(old)));
            }
            if let Some(new) = new {
                let uid = Uid::from(meta::uid(new));
                needs_pass
                    .extend(graph.insert_or_update(uid, TrackedObject::from_metadata(&kind, new)));
            }
            needs_pass.retain(|uid| !graph.needs_no_garbage_collection(uid));
            drop(graph);
            if let Some(replaced) = replaced {
                deleted(&kind.group, &plural, meta::namespace(replaced));
            }
            needs_pass.into_iter().for_each(|uid| queue.add(uid));
        }
    }
}

/// Returns the stream of a watch. If a list request fails, the stream yields that error and then
/// ends.
fn watch_until_list_fails(
    api: Api<AnyObjectMetadata>,
) -> impl Stream<Item = watcher::Result<Event<AnyObjectMetadata>>> {
    let events = watch_untyped(api, Config::default(), Box::new(RECONNECT_DELAYS));
    stream::unfold(Some(events), |events| async {
        let mut events = events?;
        let event = events.next().await?;
        let has_failed = matches!(event, Err(watcher::Error::InitialListFailed(_)));
        Some((event, (!has_failed).then_some(events)))
    })
}

/// Drops the metadata that `TrackedObject::from_metadata` does not read, to save memory.
fn strip_metadata(object: &mut AnyObjectMetadata) {
    let meta = &mut object.metadata;
    meta.annotations = None;
    meta.labels = None;
    meta.creation_timestamp = None;
    meta.generate_name = None;
    object.types = None;
}
