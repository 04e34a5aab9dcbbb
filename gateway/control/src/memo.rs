//! Incremental translation: a result is kept until an object that it has read changes.
//!
//! Translations get other objects only from a `Reader`, which records each read, also
//! that of a missing object. So no list of dependencies has to be maintained.

use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::marker::PhantomData;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use skiff_api::messages::{DOES_NOT_EXIST, HAS_NO_KEY};
use skiff_gateway::table::{ConfigResult, invalid};

use crate::issued::HostCertificates;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::objects::{CachedObject, Changes, Objects};
use crate::settings::Settings;

/// Hash of a read. An empty name or namespace stands for a list. A collision only costs
/// a needless translation.
fn hash_of_read(kind: Kind, namespace: &str, name: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((kind, namespace, name))
}

type ReadHashes = HashSet<u64, foldhash::fast::RandomState>;

/// The Secrets and ConfigMaps that the translation of each object did not find.
pub(crate) type MissingReferences = BTreeMap<Key, Vec<Key>>;

/// Gives objects to one translation.
pub(crate) struct Reader<'a> {
    /// The object that is being translated.
    pub(crate) subject: &'a Key,
    objects: &'a Objects,
    reads: RefCell<ReadHashes>,
    missing: RefCell<Vec<Key>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(subject: &'a Key, objects: &'a Objects) -> Self {
        Self { subject, objects, reads: RefCell::default(), missing: RefCell::default() }
    }

    /// The settings, on which every translation depends.
    pub(crate) fn settings(&self) -> &Settings {
        &self.objects.settings
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Value> {
        self.record_read(key.kind, &key.namespace, &key.name);
        self.objects.get(key).map(CachedObject::value)
    }

    /// As [`Self::get`], for an object that has to exist.
    pub(crate) fn require(&self, key: &Key) -> ConfigResult<Value> {
        self.get(key).ok_or_else(|| {
            let mut error = invalid!("{key} {DOES_NOT_EXIST}");
            error.missing = Some(Box::new(key.to_route_source()));
            error
        })
    }

    /// The objects of one namespace, or of all if it is empty; oldest first.
    pub(crate) fn list(&self, kind: Kind, namespace: &str) -> Vec<Value> {
        self.record_read(kind, namespace, "");
        let mut objects = Vec::from_iter(self.objects.list(kind, namespace));
        objects.sort_by_key(|(_, object)| object.created);
        objects.iter().map(|(_, object)| object.value()).collect()
    }

    /// The certificates of the ingress CA, which change in place.
    pub(crate) fn issued_certificates(&self) -> &HostCertificates {
        &self.objects.issued
    }

    /// The decoded entries of a Secret or ConfigMap.
    pub(crate) fn decoded_data(&self, key: &Key) -> ConfigResult<BTreeMap<String, Vec<u8>>> {
        let object =
            self.require(key).inspect_err(|_| self.missing.borrow_mut().push(key.clone()))?;
        let mut data = BTreeMap::new();
        for (field, is_encoded) in [("data", key.kind == Kind::Secret), ("binaryData", true)] {
            for (name, value) in object[field].entries() {
                let bytes = if is_encoded {
                    BASE64_STANDARD.decode(value.text()).unwrap_or_default()
                } else {
                    value.text().into()
                };
                data.insert(name.clone(), bytes);
            }
        }
        Ok(data)
    }

    /// One entry of a Secret or ConfigMap.
    pub(crate) fn decoded_entry(&self, key: &Key, name: &str) -> ConfigResult<Vec<u8>> {
        self.decoded_data(key)?.remove(name).ok_or_else(|| invalid!("{key} {HAS_NO_KEY} {name}"))
    }

    fn record_read(&self, kind: Kind, namespace: &str, name: &str) {
        self.reads.borrow_mut().insert(hash_of_read(kind, namespace, name));
    }
}

/// The translations of the objects of some kinds.
pub(crate) struct Memos<T>(BTreeMap<Key, CachedTranslation>, PhantomData<T>);

/// A `T` of [`Memos`]. Without its type, the map and its update are compiled once.
type TypeErasedPlan = Box<dyn Any + Send + Sync>;

struct CachedTranslation {
    created: i64,
    reads: Box<[u64]>,
    /// `None` for an object of another controller.
    plan: Option<TypeErasedPlan>,
}

impl<T> Default for Memos<T> {
    fn default() -> Self {
        Self(BTreeMap::new(), PhantomData)
    }
}

/// The state of one pass over all memos.
pub(crate) struct Pass<'a> {
    pub(crate) objects: &'a Objects,
    pub(crate) edited: &'a BTreeSet<Key>,
    /// The reads that would have another result now.
    dirty: ReadHashes,
    pub(crate) translated: Vec<Key>,
    pub(crate) missing: &'a mut MissingReferences,
}

impl<'a> Pass<'a> {
    /// Starts a pass in which the edited objects are dirty.
    pub(crate) fn new(
        objects: &'a Objects,
        changes: &'a Changes,
        missing: &'a mut MissingReferences,
    ) -> Self {
        let edited = &changes.edited;
        let dirty = ReadHashes::default();
        let mut pass = Self { objects, edited, dirty, translated: Vec::new(), missing };
        edited.iter().for_each(|key| pass.invalidate(key));
        pass
    }

    /// Makes the reads of an object dirty, and those of the lists that have it.
    pub(crate) fn invalidate(&mut self, key: &Key) {
        let reads = [(&*key.namespace, &*key.name), (&*key.namespace, ""), ("", "")];
        self.dirty.extend(reads.map(|(namespace, name)| hash_of_read(key.kind, namespace, name)));
    }
}

impl<T: Any + Send + Sync> Memos<T> {
    /// Translates the objects that were edited or have a dirty read. They become dirty in turn.
    pub(crate) fn update(
        &mut self,
        pass: &mut Pass<'_>,
        kinds: &[Kind],
        translate: &dyn Fn(&Reader<'_>, &Key, &Value) -> Option<T>,
    ) {
        update_translations(&mut self.0, pass, kinds, &|reader, key, object| {
            translate(reader, key, object).map(|plan| Box::new(plan) as TypeErasedPlan)
        });
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&T> {
        self.0.get(key)?.plan.as_ref()?.downcast_ref()
    }

    /// As `get`, for another translation.
    pub(crate) fn get_and_record(&self, reader: &Reader<'_>, key: &Key) -> Option<&T> {
        reader.record_read(key.kind, &key.namespace, &key.name);
        self.get(key)
    }

    /// The plans of one namespace, oldest first, for another translation.
    pub(crate) fn list_and_record(
        &self,
        reader: &Reader<'_>,
        kind: Kind,
        namespace: &str,
    ) -> Vec<(&Key, &T)> {
        reader.record_read(kind, namespace, "");
        let from = self.0.range(Key::new(kind, namespace, "")..);
        plans_oldest_first(
            from.take_while(|(key, _)| key.has_kind_and_namespace(kind, namespace)).collect(),
        )
    }

    /// All plans by age, then by name.
    pub(crate) fn oldest_first(&self) -> Vec<(&Key, &T)> {
        plans_oldest_first(self.0.iter().collect())
    }
}

fn update_translations(
    memos: &mut BTreeMap<Key, CachedTranslation>,
    pass: &mut Pass<'_>,
    kinds: &[Kind],
    translate: &dyn Fn(&Reader<'_>, &Key, &Value) -> Option<TypeErasedPlan>,
) {
    let have_settings_changed = pass.edited.contains(&Settings::key());
    let stale = memos.iter().filter(|(_, memo)| {
        have_settings_changed || memo.reads.iter().any(|read| pass.dirty.contains(read))
    });
    let edited = pass.edited.iter().filter(|key| kinds.contains(&key.kind));
    for key in BTreeSet::from_iter(stale.map(|(key, _)| key).chain(edited).cloned()) {
        pass.missing.remove(&key);
        if let Some(object) = pass.objects.get(&key) {
            let reader = Reader::new(&key, pass.objects);
            let plan = translate(&reader, &key, &object.value());
            let missing = reader.missing.into_inner();
            if !missing.is_empty() {
                pass.missing.insert(key.clone(), missing);
            }
            let reads = reader.reads.into_inner().into_iter().collect();
            memos.insert(key.clone(), CachedTranslation { created: object.created, reads, plan });
        } else {
            memos.remove(&key);
        }
        pass.invalidate(&key);
        pass.translated.push(key);
    }
}

fn plans_oldest_first<'a, T: Any>(
    mut memos: Vec<(&'a Key, &'a CachedTranslation)>,
) -> Vec<(&'a Key, &'a T)> {
    // A closure would be a type of its own for each `T`, with a copy of the sort.
    fn creation_time((_, memo): &(&Key, &CachedTranslation)) -> i64 {
        memo.created
    }
    memos.sort_by_key(creation_time);
    let memos = memos.into_iter();
    memos.filter_map(|(key, memo)| Some((key, memo.plan.as_ref()?.downcast_ref()?))).collect()
}
