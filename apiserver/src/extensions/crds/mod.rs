//! Watches the CustomResourceDefinitions (CRDs) in the store. Keeps the list of served kinds up to
//! date.
//!
//! Every master reads the CRDs from its own copy of the store. So each master serves a custom kind,
//! no matter on which master the CRD was created.
//!
//! Before a request for an unknown kind is refused, the master reads the newest state of the store.
//! The client may have learned about the kind from a master that is ahead of this one.
//!
//! Built-in kinds are looked up first, and do not depend on the CRDs.

mod controller;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use skiff_api::catalogue::{self, Catalogue, Resource, version};
use skiff_api::custom::conditions::{Taken, plan_status};
use skiff_api::custom::{Definition, Entries};
use skiff_store::{Key, KeyRange, Revision, Snapshot, Store, StoreError};
use skiff_util::panics::{Work, catch};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::extensions::resource_metrics;
use crate::stored::object_keys;

pub(crate) use controller::run_crd_controller;

/// The API group of CustomResourceDefinitions.
pub(crate) const GROUP: &str = "apiextensions.k8s.io";
/// The plural resource name of CustomResourceDefinitions.
pub(crate) const PLURAL: &str = "customresourcedefinitions";

/// The built-in and custom kinds that this master serves. The custom kinds follow the CRDs in the
/// store.
pub(crate) struct KindRegistry {
    store: Store,
    state: Mutex<CrdReloadState>,
    current: watch::Sender<ServedKinds>,
}

/// The kinds that are served at one point in time. This value is cheap to clone.
#[derive(Clone)]
pub(crate) struct ServedKinds {
    /// The catalogue of all built-in and custom kinds.
    pub(crate) catalogue: Arc<Catalogue>,
    /// All CRDs, by their store keys.
    pub(crate) definitions: Arc<BTreeMap<Key, Arc<Definition>>>,
}

#[derive(Default)]
struct CrdReloadState {
    seen_revision: Revision,
    entries: Entries,
}

impl KindRegistry {
    /// Reads the CRDs that are in the store now. [`KindRegistry::follow_store`] applies later
    /// changes.
    pub(crate) fn new(store: Store) -> Self {
        let served = ServedKinds {
            catalogue: Arc::new(Catalogue::with_custom([])),
            definitions: Arc::default(),
        };
        let current = watch::Sender::new(served);
        let kinds = Self { store, state: Mutex::default(), current };
        kinds.refresh(&kinds.store.snapshot());
        kinds
    }

    /// The kinds that are served now.
    pub(crate) fn current(&self) -> ServedKinds {
        self.current.borrow().clone()
    }

    /// Reads the newest CRDs from this master's store, and then returns the served kinds. Unlike
    /// [`Self::current`], this method includes a CRD that was created a moment ago. A client may
    /// already want to use such a CRD.
    pub(crate) fn newest_served_kinds(&self) -> ServedKinds {
        self.refresh(&self.store.snapshot());
        self.current()
    }

    /// Returns a receiver that is notified whenever a CRD has changed.
    pub(crate) fn subscribe_to_changes(&self) -> watch::Receiver<ServedKinds> {
        self.current.subscribe()
    }

    /// Finds the catalogue entry of a resource by its group, version and plural name.
    pub(crate) fn find(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<&'static Resource> {
        catalogue::find(group, version, plural)
            .or_else(|| self.current.borrow().catalogue.find(group, version, plural))
    }

    /// Finds the catalogue entry of a resource by its group, version and kind.
    pub(crate) fn find_kind(
        &self,
        group: &str,
        version: &str,
        kind: &str,
    ) -> Option<&'static Resource> {
        catalogue::find_kind(group, version, kind)
            .or_else(|| self.current.borrow().catalogue.find_kind(group, version, kind))
    }

    /// Updates the served kinds from the CRDs in `snapshot`, unless a newer snapshot has already
    /// been applied. If the update panics, the current kinds are kept, and the next snapshot is
    /// tried again.
    pub(crate) fn refresh(&self, snapshot: &Snapshot) {
        let _ =
            catch(Work::Controller, || "custom kinds".to_owned(), || self.apply_snapshot(snapshot));
    }

    /// Rebuilds the served kinds from the CRDs in `snapshot`. A CRD that causes a panic is left
    /// out, so that the other CRDs are still served.
    fn apply_snapshot(&self, snapshot: &Snapshot) {
        let mut state = self.state.lock();
        if snapshot.revision() <= state.seen_revision {
            return;
        }
        state.seen_revision = snapshot.revision();
        let known = self.current();
        let mut changed = false;
        let mut definitions = BTreeMap::new();
        for entry in snapshot.range(&crd_key_range()) {
            let previous = known.definitions.get(&entry.key);
            if let Some(unchanged) = previous.filter(|crd| crd.revision == entry.modified.0) {
                definitions.insert(entry.key.clone(), unchanged.clone());
                continue;
            }
            changed = true;
            let read = || {
                Definition::read(Arc::new(entry.value.clone()), entry.modified.0)
                    .map_err(|error| error.to_string())
            };
            let name = || format!("definition {}", entry.key);
            match catch(Work::Controller, name, read).unwrap_or_else(|bug| Err(bug.to_string())) {
                Ok(definition) => _ = definitions.insert(entry.key.clone(), Arc::new(definition)),
                Err(error) => tracing::error!(key = %entry.key, error, "cannot read a damaged CRD"),
            }
        }
        if !changed && definitions.len() == known.definitions.len() {
            return;
        }
        let established = definitions.values().filter(|definition| definition.established);
        let mut entries: Vec<&'static Resource> = Vec::new();
        for definition in established {
            let name = || format!("definition {}", definition.name);
            let crd_entries = catch(Work::Controller, name, || state.entries.of(definition));
            entries.extend(crd_entries.unwrap_or_default());
        }
        // Sort the entries, because discovery lists groups and versions in this order, and clients
        // prefer the first version.
        entries.sort_by(|a, b| {
            a.group.cmp(b.group).then_with(|| version::compare(a.version, b.version))
        });
        self.current.send_replace(ServedKinds {
            catalogue: Arc::new(Catalogue::with_custom(entries)),
            definitions: Arc::new(definitions),
        });
        state.entries.retain(self.current().definitions.values());
    }

    /// Applies each change of the CRDs in the store, until `cancel` is triggered or the store has
    /// stopped.
    pub(crate) async fn follow_store(&self, cancel: CancellationToken) {
        let follow = async {
            loop {
                let snapshot = self.store.snapshot();
                self.refresh(&snapshot);
                match self.watch_until_error(snapshot.revision()).await {
                    error @ (StoreError::Compacted { .. } | StoreError::Future { .. }) => {
                        tracing::info!(%error, "the watch has failed, reading all CRDs again");
                    }
                    _ => return,
                }
            }
        };
        tokio::select! {
            () = cancel.cancelled() => {}
            () = follow => {}
        }
    }

    async fn watch_until_error(&self, after: Revision) -> StoreError {
        let mut watch = match self.store.watch(crd_key_range(), after) {
            Ok(watch) => watch,
            Err(error) => return error,
        };
        loop {
            if let Err(error) = watch.next().await {
                return error;
            }
            self.refresh(&self.store.snapshot());
        }
    }

    /// Sets the accepted names and the conditions in the status of a CRD that is being written.
    pub(crate) fn set_crd_status(&self, definition: &mut Value, now: &str) {
        self.refresh(&self.store.snapshot());
        if let Some(status) = self.plan_crd_status(definition, now)
            && let Value::Object(map) = definition
        {
            map.insert("status".to_owned(), status);
        }
    }

    /// Returns the new status of a CRD, or `None` if the status does not change.
    fn plan_crd_status(&self, definition: &Value, now: &str) -> Option<Value> {
        let name = skiff_api::meta::name(definition);
        let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
        let mut taken = Taken::default();
        let served = self.current();
        let others = served.definitions.values();
        for other in others.filter(|other| other.group == group && other.name != name) {
            taken.add(&other.names);
        }
        for built_in in catalogue::all().filter(|built_in| built_in.group == group) {
            taken.resources.extend([built_in.plural, built_in.singular].map(str::to_owned));
            taken.kinds.insert(built_in.kind.to_owned());
        }
        if group == resource_metrics::GROUP {
            taken.resources.extend(["nodes", "pods"].map(str::to_owned));
        }
        plan_status(definition, &taken, now)
    }
}

/// Returns the range of store keys that contains all CRDs.
fn crd_key_range() -> KeyRange {
    object_keys::range(GROUP, PLURAL, "")
}

/// Whether this catalogue entry is the resource `customresourcedefinitions`.
pub(crate) fn is_crd_resource(resource: &Resource) -> bool {
    resource.group == GROUP && resource.plural == PLURAL
}

/// Returns the store key of the CRD with the given name.
pub(crate) fn crd_store_key(name: &str) -> Key {
    Arc::from(object_keys::object(GROUP, PLURAL, "", name))
}
