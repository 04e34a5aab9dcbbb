//! Creates objects: POST to a collection.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use rand::Rng as _;
use serde_json::Value;
use skiff_api::custom::Kind;
use skiff_api::managed::Managers;
use skiff_store::{Compare, Key, Revision, StoreError, Txn, Write};

use super::{Call, Registry, Reply, body, convert, key, managed};
use crate::admission::{Attributes, Operation, cel_policy, resource_quota};
use crate::allocate::Allocator;
use crate::definitions;
use crate::error::ApiError;
use crate::stored::object;

/// Attempts to generate a free name, as upstream.
const NAME_ATTEMPTS: usize = 8;

/// Attempts to allocate addresses and ports while others take them.
const ALLOCATION_ATTEMPTS: usize = 16;

/// Time that a refusal waits for the newest roles.
const CATCH_UP: Duration = Duration::from_millis(500);

/// Length of a generated suffix.
const SUFFIX: usize = 5;

/// Greatest length of `generateName`, so that the generated name is a valid label. A
/// longer one is cut.
const MAX_BASE: usize = 63 - SUFFIX;

impl Registry {
    /// POST to a collection.
    pub(super) async fn create(&self, call: &Call, body: Body) -> Result<Reply, ApiError> {
        if !call.info.name.is_empty()
            || (call.resource.namespaced && call.info.namespace.is_empty())
        {
            return Err(ApiError::method_not_allowed());
        }
        let bytes = body::read(body).await?;
        let mut warnings = Vec::new();
        let object = self.decode_body(call, &bytes, &mut warnings)?;
        let bytes = self.create_object(call, object, None).await?;
        Ok(Reply { code: StatusCode::CREATED, bytes, warnings })
    }

    /// Creates a decoded object, for a POST, or for an update or apply of a missing
    /// object. `applied` are the field managers from an apply.
    pub(super) async fn create_object(
        &self,
        call: &Call,
        mut object: Value,
        applied: Option<Managers>,
    ) -> Result<Bytes, ApiError> {
        let behaviour = call.stored.behaviour;
        let mut kind = behaviour.custom();
        check_terminating(kind.as_ref())?;
        let given = managed::take(&mut object);
        let mut base = set_metadata(call, &mut object)?;
        behaviour.default(&mut object);
        let managers =
            applied.unwrap_or_else(|| managed::of_created(call, &object, given.as_ref()));

        let mut info = Self::admission_info(call, object::meta(&object, "name"));
        let seen = self.store.revision();
        let attributes = Attributes {
            generated_name: base.is_some(),
            ..self.attributes(call, &info, Operation::Create, None)
        };
        let changed = match self.admission.mutate(&attributes, &mut object).await {
            Err(refused) => {
                // Another master may have created what is missing. Admission can run again,
                // because it does not change fields that it has filled in.
                if refused.by_webhook || !self.was_behind(seen).await? {
                    return Err(refused);
                }
                self.admission.mutate(&attributes, &mut object).await?
            }
            Ok(changed) => changed,
        };
        if changed {
            set_namespace(call, &mut object)?;
            if object::meta(&object, "name") != info.name {
                // A webhook has named the object.
                base = None;
                object::meta(&object, "name").clone_into(&mut info.name);
            }
        }
        let attributes = self.attributes(call, &info, Operation::Create, None);
        // After admission, because it depends on it: a pod's QoS class is derived from
        // the requests that a LimitRange has added.
        behaviour.prepare_create(&mut object);
        if definitions::is_definition(call.stored) {
            self.kinds.accept(&mut object, &object::timestamp(Timestamp::now()));
        }
        let mut errors = behaviour.validate_create(&object);
        call.resource.excuse(&mut errors);
        // An old version of its own type may have stricter rules than the stored kind.
        if errors.is_empty() && call.resource.legacy.is_some_and(|legacy| legacy.own_type) {
            let shown = object::view(call.resource, object.clone());
            errors = call.resource.behaviour.validate_create(&shown);
        }
        if !errors.is_empty() {
            let name = object::meta(&object, "name");
            return Err(ApiError::invalid(call.resource.group, call.resource.kind, name, errors));
        }
        cel_policy::check_types(&self.kinds, call.stored, &mut object);
        if let Err(refused) = self.admission.validate(&attributes, &object).await {
            if refused.by_webhook || !self.was_behind(seen).await? {
                return Err(refused);
            }
            self.admission.validate(&attributes, &object).await?;
        }

        let quota_locks = &self.admission.quota_locks;
        let _lock = quota_locks.lock(&self.store.snapshot(), &attributes).await;
        managed::attach(&mut object, &managers)?;
        drop((managers, given));
        let mut names = 1;
        let mut allocations = 1;
        loop {
            match self.try_create(call, &attributes, &mut object, kind.as_ref()).await? {
                Created::Done(bytes) => return Ok(bytes),
                Created::DefinitionChanged => {
                    self.kinds.refresh(&self.latest().await?);
                    // The entry stays when its definition goes.
                    self.resolve(&call.info).await?;
                    kind = behaviour.custom();
                    check_terminating(kind.as_ref())?;
                    behaviour.normalize(&mut object).map_err(ApiError::bad_request)?;
                    behaviour.default(&mut object);
                    let errors = behaviour.validate_create(&object);
                    if !errors.is_empty() {
                        let (group, kind) = (call.resource.group, call.resource.kind);
                        let name = object::meta(&object, "name");
                        return Err(ApiError::invalid(group, kind, name, errors));
                    }
                }
                Created::NameTaken if base.is_some() && names < NAME_ATTEMPTS => {
                    names += 1;
                    let base = base.as_deref().unwrap_or_default();
                    object::meta_mut(&mut object)?
                        .insert("name".into(), generated_name(base).into());
                }
                Created::NameTaken => {
                    return Err(self.already_exists(call, object::meta(&object, "name")));
                }
                Created::AllocationTaken if allocations < ALLOCATION_ATTEMPTS => allocations += 1,
                Created::AllocationTaken => {
                    return Err(ApiError::internal(
                        "failed to allocate: too many writes at once, try again",
                    ));
                }
            }
        }
    }

    /// Catches up with the newest state. Returns whether this member had missed writes
    /// at revision `seen`.
    async fn was_behind(&self, seen: Revision) -> Result<bool, ApiError> {
        let newest = self.latest().await?.revision();
        self.authorizer.policy_cache().catch_up(CATCH_UP).await;
        Ok(newest > seen)
    }

    /// A 409 error. For an object that is being deleted it has upstream's prefix, by
    /// which clients decide to retry.
    fn already_exists(&self, call: &Call, name: &str) -> ApiError {
        let (group, plural) = (call.resource.group, call.resource.plural);
        let mut error = ApiError::already_exists(group, plural, name);
        let entry = self.store.snapshot().get(&call.key(name));
        let found = entry.and_then(|entry| object::decode_entry(&entry).ok());
        if found.is_some_and(|found| object::is_deleting(&found)) {
            error.message.insert_str(0, "object is being deleted: ");
        }
        error
    }

    /// Afterwards `given` is usable only if the object was not created.
    async fn try_create(
        &self,
        call: &Call,
        attributes: &Attributes<'_>,
        given: &mut Value,
        kind: Option<&Kind>,
    ) -> Result<Created, ApiError> {
        let object = &*given;
        let namespace = if call.stored.namespaced { call.info.namespace.as_str() } else { "" };
        let name = object::meta(object, "name");
        let own_key: Key = Arc::from(key::object(call.stored, namespace, name));
        let namespace_key: Option<Key> =
            (!namespace.is_empty()).then(|| Arc::from(key::namespace(namespace)));

        let mut txn = Txn::default();
        if let Some(key) = &namespace_key {
            txn = txn.when(Compare::Present(key.clone()));
        }
        txn = txn.when(Compare::Absent(own_key.clone()));
        let definition_key = kind.map(|kind| definitions::key(&kind.definition().name));
        txn.compares.extend(kind.map(convert::unchanged));
        let allocated;
        let object = if Allocator::serves(call.stored) {
            let mut service = object.clone();
            let plan = match self.allocator.plan_create(&self.store.snapshot(), &mut service) {
                Ok(plan) => plan,
                // Another master may have released what is taken.
                Err(_) => {
                    service = object.clone();
                    self.allocator.plan_create(&self.latest().await?, &mut service)?
                }
            };
            txn.compares.extend(plan.compares);
            txn.writes.extend(plan.writes);
            allocated = service;
            &allocated
        } else {
            object
        };
        // Quota comes last, so that it only counts objects that pass all other checks.
        // Only the newest state can refuse, because quota may have been released.
        let quota = match resource_quota::plan(&self.store.snapshot(), attributes, object) {
            Ok(plan) => plan,
            Err(_) => resource_quota::plan(&self.latest().await?, attributes, object)?,
        };
        txn.compares.extend(quota.compares);
        txn.writes.extend(quota.writes);

        if call.options.dry_run {
            let snapshot = self.latest().await?;
            if let Some(key) = &namespace_key
                && snapshot.get(key).is_none()
            {
                return Err(ApiError::not_found("", "namespaces", namespace));
            }
            return Ok(match snapshot.get(&own_key) {
                Some(_) => Created::NameTaken,
                None => Created::Done(object::encode(call.stored, object, "")?.0),
            });
        }
        let draft = call.converter.draft(object).await?;
        // Hundreds of requests may wait for one commit. Their trees would fill the CPU's
        // caches, so an object that is stored as given waits as text.
        let text = (kind.is_none() && !Allocator::serves(call.stored)).then(|| draft.bytes.clone());
        if text.is_some() {
            *given = Value::Null;
        }
        // The object is the first write, so that its entry is the first result.
        txn.writes.insert(0, Write::Put(own_key.clone(), draft));
        let committed = self.commit(call, txn).await;
        if let (Err(StoreError::Conflict { .. }), Some(text)) = (&committed, text) {
            *given = object::decode(&text)?;
            object::canonicalize(call.stored, given);
        }
        match committed {
            Ok(committed) => {
                let entry = committed
                    .entries
                    .first()
                    .ok_or_else(|| ApiError::internal("the write left no entry"))?;
                Ok(Created::Done(entry.value.clone()))
            }
            Err(StoreError::Conflict { key, .. }) if key == own_key => Ok(Created::NameTaken),
            Err(StoreError::Conflict { key, .. }) if Some(&key) == namespace_key.as_ref() => {
                Err(ApiError::not_found("", "namespaces", namespace))
            }
            Err(StoreError::Conflict { key, .. }) if Some(&key) == definition_key.as_ref() => {
                Ok(Created::DefinitionChanged)
            }
            Err(StoreError::Conflict { .. }) => Ok(Created::AllocationTaken),
            Err(other) => Err(other.into()),
        }
    }
}

/// Result of one attempt to create.
enum Created {
    /// The object is created, with these stored bytes.
    Done(Bytes),
    /// The name exists.
    NameTaken,
    /// A concurrent write took an address, a port or the rest of a quota.
    AllocationTaken,
    /// The definition of a custom kind has changed since it checked the object.
    DefinitionChanged,
}

/// Refuses new objects of a kind whose definition is being deleted.
fn check_terminating(kind: Option<&Kind>) -> Result<(), ApiError> {
    if !kind.is_some_and(|kind| kind.definition().terminating) {
        return Ok(());
    }
    let mut error = ApiError::method_not_allowed();
    "create not allowed while custom resource definition is terminating"
        .clone_into(&mut error.message);
    Err(error)
}

/// Sets the metadata that the server controls: namespace, uid, creation time and a
/// generated name. Returns `generateName` if it was used.
fn set_metadata(call: &Call, object: &mut Value) -> Result<Option<String>, ApiError> {
    // As upstream, 0 and values that are no number count as unset.
    if object::meta(object, "resourceVersion").parse::<u64>().is_ok_and(|version| version != 0) {
        return Err(ApiError::bad_request(
            "resourceVersion should not be set on objects to be created",
        ));
    }
    set_namespace(call, object)?;
    let generate = object::meta(object, "generateName").to_owned();
    let metadata = object::meta_mut(object)?;
    for field in ["resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"]
    {
        metadata.remove(field);
    }
    metadata.insert("uid".into(), uuid::Uuid::new_v4().to_string().into());
    metadata.insert("creationTimestamp".into(), object::timestamp(Timestamp::now()).into());
    let unnamed = metadata.get("name").and_then(Value::as_str).is_none_or(str::is_empty);
    if unnamed && !generate.is_empty() {
        metadata.insert("name".into(), generated_name(&generate).into());
        return Ok(Some(generate));
    }
    Ok(None)
}

/// Sets the namespace of the path. A different one in the object is an error.
pub(super) fn set_namespace(call: &Call, object: &mut Value) -> Result<(), ApiError> {
    let metadata = object::meta_mut(object)?;
    if !call.resource.namespaced {
        metadata.remove("namespace");
        return Ok(());
    }
    match metadata.get("namespace").and_then(Value::as_str) {
        None | Some("") => {
            metadata.insert("namespace".into(), call.info.namespace.clone().into());
            Ok(())
        }
        Some(namespace) if namespace == call.info.namespace => Ok(()),
        Some(_) => Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        )),
    }
}

/// Appends five random characters, without vowels so that they form no words.
fn generated_name(base: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut cut = base.len().min(MAX_BASE);
    while !base.is_char_boundary(cut) {
        cut -= 1;
    }
    let mut name = base[..cut].to_owned();
    let mut random = rand::rng();
    name.extend((0..SUFFIX).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_valid_labels() {
        assert_eq!(generated_name("web-").len(), 9);
        assert!(generated_name("web-").starts_with("web-"));
        assert_eq!(generated_name(&"x".repeat(80)).len(), 63);
        assert_ne!(generated_name("a"), generated_name("a"));
    }
}
