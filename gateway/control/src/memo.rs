//! Caches the proxy configuration that is computed from each Kubernetes object (memoization).
//! Computing this configuration is called translating the object. A translation may also read other
//! objects. Its result is kept until the object or one of these other objects changes.
//!
//! A translation gets other objects only from a `Reader`. The reader records each requested object,
//! even if the object does not exist. So nobody has to maintain a list of dependencies by hand.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use skiff_api::messages::{DOES_NOT_EXIST, HAS_NO_KEY};
use skiff_gateway_dataplane::table::{ConfigResult, Within as _, invalid};

use crate::issued::HostCertificates;
use crate::kind::{Kind, ObjectKey};
use crate::objects::{CachedObject, ObjectChanges, WatchedObjects};
use crate::resources::{Decode, Entries, Metadata, Object, decode_and_check, fail_on_wrong_type};
use crate::settings::Settings;

/// A cached result depends on objects. This function returns a hash that identifies one such
/// object. With an empty name or namespace, the hash identifies a whole list of objects. A hash
/// collision is harmless, because it only causes a needless recomputation.
fn hash_of_read(kind: Kind, namespace: &str, name: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((kind, namespace, name))
}

type ReadHashes = HashSet<u64, foldhash::fast::RandomState>;

/// For each translated object, the Secrets and ConfigMaps that its translation did not find.
pub(crate) type MissingReferences = BTreeMap<ObjectKey, Vec<ObjectKey>>;

/// Gives access to other objects while one Kubernetes object is translated into proxy
/// configuration. It records which objects are read, so that the result can be computed again when
/// one of them changes.
pub(crate) struct Reader<'a> {
    /// The object that is being translated into proxy configuration.
    pub(crate) subject: &'a ObjectKey,
    objects: &'a WatchedObjects,
    reads: RefCell<ReadHashes>,
    missing: RefCell<Vec<ObjectKey>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(subject: &'a ObjectKey, objects: &'a WatchedObjects) -> Self {
        Self { subject, objects, reads: RefCell::default(), missing: RefCell::default() }
    }

    /// Returns the gateway's settings. They are not recorded as a dependency of the current object,
    /// because all cached results are computed again when the settings change.
    pub(crate) fn settings(&self) -> &Settings {
        &self.objects.settings
    }

    pub(crate) fn get<Spec: Decode>(&self, key: &ObjectKey) -> Option<Object<Spec>> {
        self.stored(key).map(CachedObject::decode)
    }

    pub(crate) fn metadata(&self, key: &ObjectKey) -> Option<Metadata> {
        self.stored(key).map(CachedObject::metadata)
    }

    /// Like [`Self::get`], but fails if the object does not exist or cannot be decoded.
    pub(crate) fn require<Spec: Decode>(&self, key: &ObjectKey) -> ConfigResult<Object<Spec>> {
        let object: Object<Spec> = self.require_stored(key)?.decode();
        object.check_types().within(key)?;
        Ok(object)
    }

    /// Returns the objects of a kind in `namespace`, oldest first. An empty `namespace` means all
    /// namespaces.
    pub(crate) fn list<Spec: Decode>(&self, kind: Kind, namespace: &str) -> Vec<Object<Spec>> {
        self.record_read(kind, namespace, "");
        let mut objects = Vec::from_iter(self.objects.list(kind, namespace));
        objects.sort_by_key(|(_, object)| object.created);
        objects.iter().map(|(_, object)| object.decode::<Spec>()).collect()
    }

    /// Returns the certificates that the ingress CA has issued. They are not recorded as a
    /// dependency of the current object, because the proxy gets new certificates without a new
    /// routing table.
    pub(crate) fn issued_certificates(&self) -> &HostCertificates {
        &self.objects.issued
    }

    /// Returns the decoded entries of a Secret or ConfigMap. If the object does not exist, it is
    /// recorded as missing.
    pub(crate) fn decoded_data(&self, key: &ObjectKey) -> ConfigResult<BTreeMap<String, Vec<u8>>> {
        let stored = self
            .require_stored(key)
            .inspect_err(|_| self.missing.borrow_mut().push(key.clone()))?;
        let (entries, wrong_types) = decode_and_check::<Entries>(&stored.value(), "");
        fail_on_wrong_type(&wrong_types).within(key)?;
        let mut data = BTreeMap::new();
        let maps = [(entries.data, key.kind == Kind::Secret), (entries.binary_data, true)];
        for (map, is_encoded) in maps {
            for (name, text) in map {
                let bytes = if is_encoded {
                    BASE64_STANDARD.decode(text).unwrap_or_default()
                } else {
                    text.into_bytes()
                };
                data.insert(name, bytes);
            }
        }
        Ok(data)
    }

    /// Returns the decoded value of the entry `name` in a Secret or ConfigMap.
    pub(crate) fn decoded_entry(&self, key: &ObjectKey, name: &str) -> ConfigResult<Vec<u8>> {
        self.decoded_data(key)?.remove(name).ok_or_else(|| invalid!("{key} {HAS_NO_KEY} {name}"))
    }

    fn stored(&self, key: &ObjectKey) -> Option<&CachedObject> {
        self.record_read(key.kind, &key.namespace, &key.name);
        self.objects.get(key)
    }

    fn require_stored(&self, key: &ObjectKey) -> ConfigResult<&CachedObject> {
        self.stored(key).ok_or_else(|| {
            let mut error = invalid!("{key} {DOES_NOT_EXIST}");
            error.missing = Some(Box::new(key.to_route_source()));
            error
        })
    }

    fn record_read(&self, kind: Kind, namespace: &str, name: &str) {
        self.reads.borrow_mut().insert(hash_of_read(kind, namespace, name));
    }
}

/// A cache with one translation result (a "plan" of type `T`) for each object of some kinds.
pub(crate) struct PerObjectConfigCache<T>(BTreeMap<ObjectKey, CachedObjectConfig<T>>);

/// The proxy configuration that was computed from one Kubernetes object, with the dependencies of
/// that result.
struct CachedObjectConfig<T> {
    /// The object's creation time, in seconds since 1970.
    created: i64,
    /// The cached result depends on these objects and lists of objects. Each of them is identified
    /// by a hash from `hash_of_read`.
    reads: Box<[u64]>,
    /// The configuration that was computed from the object, or `None` if the object belongs to
    /// another controller.
    plan: Option<Box<T>>,
}

impl<T> Default for PerObjectConfigCache<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// The state of one update of the cached proxy configuration. The update translates the changed
/// Kubernetes objects again, and also the objects that depend on them.
pub(crate) struct ConfigUpdate<'a> {
    pub(crate) objects: &'a WatchedObjects,
    pub(crate) edited: &'a BTreeSet<ObjectKey>,
    /// The hashes of the objects and lists of objects that have changed. A cached result that
    /// depends on one of them must be computed again.
    dirty: ReadHashes,
    /// The objects whose configuration this update has computed again or removed from a cache.
    pub(crate) translated: Vec<ObjectKey>,
    pub(crate) missing: &'a mut MissingReferences,
}

impl<'a> ConfigUpdate<'a> {
    /// Starts an update of the cached configuration. At first, only the objects in `changes.edited`
    /// are marked as changed.
    pub(crate) fn new(
        objects: &'a WatchedObjects,
        changes: &'a ObjectChanges,
        missing: &'a mut MissingReferences,
    ) -> Self {
        let edited = &changes.edited;
        let dirty = ReadHashes::default();
        let mut pass = Self { objects, edited, dirty, translated: Vec::new(), missing };
        edited.iter().for_each(|key| pass.invalidate(key));
        pass
    }

    /// Marks an object as changed, and also every list that contains the object. The cached results
    /// that depend on them will be computed again.
    pub(crate) fn invalidate(&mut self, key: &ObjectKey) {
        let reads = [(&*key.namespace, &*key.name), (&*key.namespace, ""), ("", "")];
        self.dirty.extend(reads.map(|(namespace, name)| hash_of_read(key.kind, namespace, name)));
    }
}

impl<T> PerObjectConfigCache<T> {
    /// Calls `translate` again for each object that was edited or depends on a changed object. Each
    /// of these objects is then marked as changed too. So the results that depend on them are also
    /// computed again.
    pub(crate) fn update(
        &mut self,
        pass: &mut ConfigUpdate<'_>,
        kinds: &[Kind],
        translate: &dyn Fn(&Reader<'_>, &ObjectKey, &CachedObject) -> Option<T>,
    ) {
        let have_settings_changed = pass.edited.contains(&Settings::key());
        let stale = self.0.iter().filter(|(_, memo)| {
            have_settings_changed || memo.reads.iter().any(|read| pass.dirty.contains(read))
        });
        let edited = pass.edited.iter().filter(|key| kinds.contains(&key.kind));
        for key in BTreeSet::from_iter(stale.map(|(key, _)| key).chain(edited).cloned()) {
            pass.missing.remove(&key);
            if let Some(object) = pass.objects.get(&key) {
                let reader = Reader::new(&key, pass.objects);
                let plan = translate(&reader, &key, object).map(Box::new);
                let missing = reader.missing.into_inner();
                if !missing.is_empty() {
                    pass.missing.insert(key.clone(), missing);
                }
                let reads = reader.reads.into_inner().into_iter().collect();
                self.0.insert(
                    key.clone(),
                    CachedObjectConfig { created: object.created, reads, plan },
                );
            } else {
                self.0.remove(&key);
            }
            pass.invalidate(&key);
            pass.translated.push(key);
        }
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&T> {
        self.0.get(key)?.plan.as_deref()
    }

    /// Returns the cached result for `key`, like `get`. It also records the object in `reader` as a
    /// dependency of the result that is being computed.
    pub(crate) fn get_and_record_dependency(
        &self,
        reader: &Reader<'_>,
        key: &ObjectKey,
    ) -> Option<&T> {
        reader.record_read(key.kind, &key.namespace, &key.name);
        self.get(key)
    }

    /// Returns the cached results for all objects of one kind and namespace, oldest object first.
    /// It also records this list in `reader` as a dependency of the result that is being computed.
    pub(crate) fn list_and_record_dependency(
        &self,
        reader: &Reader<'_>,
        kind: Kind,
        namespace: &str,
    ) -> Vec<(&ObjectKey, &T)> {
        reader.record_read(kind, namespace, "");
        let from = self.0.range(ObjectKey::new(kind, namespace, "")..);
        cached_configs_oldest_first(
            from.take_while(|(key, _)| key.has_kind_and_namespace(kind, namespace)).collect(),
        )
    }

    /// Returns the cached result of every object, oldest object first. Objects of the same age are
    /// sorted by name.
    pub(crate) fn oldest_first(&self) -> Vec<(&ObjectKey, &T)> {
        cached_configs_oldest_first(self.0.iter().collect())
    }
}

fn cached_configs_oldest_first<'a, T>(
    mut memos: Vec<(&'a ObjectKey, &'a CachedObjectConfig<T>)>,
) -> Vec<(&'a ObjectKey, &'a T)> {
    memos.sort_by_key(|(_, memo)| memo.created);
    let memos = memos.into_iter();
    memos.filter_map(|(key, memo)| Some((key, memo.plan.as_deref()?))).collect()
}
