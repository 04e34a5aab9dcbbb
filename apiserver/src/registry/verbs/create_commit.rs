//! Commits a new object together with its addresses, ports and quota.
//!
//! Nothing is locked in the store. The transaction has conditions, and the one that fails
//! says whether another attempt can succeed.

use bytes::Bytes;
use serde_json::Value;
use skiff_api::custom::Kind;
use skiff_store::{Compare, Key, Revision, Snapshot, StoreError, Txn, Write};

use super::create::{custom_kind, generated_name};
use crate::admission::Attributes;
use crate::admission::plugins::{namespace_lifecycle, resource_quota};
use crate::allocate::Allocator;
use crate::error::ApiError;
use crate::extensions::crds;
use crate::registry::{Call, Registry, convert, key, managed, written};
use crate::stored::object;

/// Attempts to generate a free name, as upstream.
const NAME_ATTEMPTS: usize = 8;

/// Attempts to allocate addresses and ports while others take them.
const ALLOCATION_ATTEMPTS: usize = 16;

impl Registry {
    /// Commits a valid object, and tries again where a concurrent write was in the way.
    pub(crate) async fn commit_new(
        &self,
        call: &Call,
        attributes: &Attributes<'_>,
        mut object: Value,
        mut kind: Option<Kind>,
        name_base: Option<String>,
    ) -> Result<Bytes, ApiError> {
        let _lock = self.admission.quota_locks.lock(&self.store.snapshot(), attributes).await;
        let mut names = 1;
        let mut allocations = 1;
        loop {
            let obstacle = match self.try_create(call, attributes, &object, kind.as_ref()).await? {
                Attempt::Created(bytes) => return Ok(bytes),
                Attempt::Blocked(obstacle) => obstacle,
            };
            match (obstacle, &name_base) {
                (Obstacle::NameTaken, Some(base)) if names < NAME_ATTEMPTS => {
                    // Admission does not run again, and labels made from the first name keep it.
                    names += 1;
                    object::meta_mut(&mut object)?
                        .insert("name".into(), generated_name(base).into());
                }
                (Obstacle::NameTaken, _) => {
                    return Err(self.already_exists(call, object::meta(&object, "name")));
                }
                (Obstacle::NoNamespace, _) => {
                    return Err(ApiError::not_found("", "namespaces", &call.info.namespace));
                }
                (Obstacle::DefinitionChanged, _) => {
                    kind = self.revalidate(call, &mut object).await?
                }
                (Obstacle::AllocationTaken, _) if allocations < ALLOCATION_ATTEMPTS => {
                    allocations += 1
                }
                (Obstacle::AllocationTaken, _) => {
                    let why = "failed to allocate: too many writes at once, try again";
                    return Err(ApiError::internal(why));
                }
            }
        }
    }

    /// Admits and commits a Service. Validating admission sees its addresses and ports, so it
    /// runs again if another Service takes one of them meanwhile.
    pub(crate) async fn create_service(
        &self,
        call: &Call,
        attributes: &Attributes<'_>,
        asked: Value,
        name_base: Option<String>,
        seen: Revision,
    ) -> Result<Bytes, ApiError> {
        let mut attempts = 1;
        loop {
            let service = self.allocate(call, &asked, &mut Txn::default()).await?;
            let service = service.unwrap_or_else(|| asked.clone());
            let mut shown = service.clone();
            managed::take(&mut shown);
            self.admit_new(attributes, &shown, seen).await?;
            match self.commit_new(call, attributes, service, None, name_base.clone()).await {
                Err(taken) if taken.reason == "Invalid" && attempts < ALLOCATION_ATTEMPTS => {
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    /// Writes the object and all that it takes in one transaction.
    async fn try_create(
        &self,
        call: &Call,
        attributes: &Attributes<'_>,
        object: &Value,
        kind: Option<&Kind>,
    ) -> Result<Attempt, ApiError> {
        // Conditions: the namespace is active, the name is free, the definition is the same.
        let keys = Keys::of(call, object, kind);
        let mut txn = Txn::default();
        if let Some(key) = &keys.namespace {
            let active =
                |state: &Snapshot| namespace_lifecycle::still_active(state, attributes, key);
            txn.compares.push(self.plan_or_catch_up(active).await?);
        }
        txn.compares.push(Compare::Absent(keys.own.clone()));
        txn.compares.extend(kind.map(convert::unchanged));

        // Allocate: a Service takes addresses and ports.
        let service = self.allocate(call, object, &mut txn).await?;
        let complete = service.as_ref().unwrap_or(object);

        // Quota comes last, so that it only counts objects that pass all other checks.
        self.plan_or_catch_up(|state| resource_quota::plan(state, attributes, complete))
            .await?
            .add_to(&mut txn);

        if call.options.dry_run {
            return Ok(match keys.obstacle_in(&self.latest().await?) {
                Some(obstacle) => Attempt::Blocked(obstacle),
                None => Attempt::Created(object::encode(call.stored, complete, "")?.0),
            });
        }

        // Write: the object comes first, so that its entry is the first result.
        let draft = call.converter.draft(complete).await?;
        txn.writes.insert(0, Write::Put(keys.own.clone(), draft));
        if let Err(full) = self.store_quota.admit(call.change(None, complete), &txn).await {
            // Clients that ensure an object rely on `AlreadyExists`.
            return keys.obstacle_in(&self.store.snapshot()).map(Attempt::Blocked).ok_or(full);
        }
        match self.commit(call, txn).await {
            Ok(committed) => Ok(Attempt::Created(written(&committed)?)),
            Err(StoreError::Conflict { key, .. }) => self.blocked(&keys, &key).await,
            Err(other) => Err(other.into()),
        }
    }

    /// The result of a commit whose condition on `key` has failed.
    async fn blocked(&self, keys: &Keys, key: &Key) -> Result<Attempt, ApiError> {
        let obstacle = keys.obstacle_at(key);
        let only_changed =
            matches!(obstacle, Obstacle::NoNamespace) && self.latest().await?.get(key).is_some();
        Ok(Attempt::Blocked(if only_changed { Obstacle::AllocationTaken } else { obstacle }))
    }

    /// For a Service, adds its addresses and ports to `txn` and returns it with them.
    async fn allocate(
        &self,
        call: &Call,
        object: &Value,
        txn: &mut Txn,
    ) -> Result<Option<Value>, ApiError> {
        if !Allocator::serves(call.stored) {
            return Ok(None);
        }
        let plan = |state: &Snapshot| {
            let mut service = object.clone();
            Ok((self.allocator.plan_create(state, &mut service)?, service))
        };
        let (plan, service) = self.plan_or_catch_up(plan).await?;
        plan.add_to(txn);
        Ok(Some(service))
    }

    /// Plans on this member's state. Only the newest state can refuse, because another
    /// master may have released what is taken.
    async fn plan_or_catch_up<T>(
        &self,
        plan: impl Fn(&Snapshot) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if let Ok(planned) = plan(&self.store.snapshot()) {
            return Ok(planned);
        }
        plan(&self.latest().await?)
    }

    /// Checks a custom object against the newest definition of its kind, and returns that.
    async fn revalidate(&self, call: &Call, object: &mut Value) -> Result<Option<Kind>, ApiError> {
        self.kinds.refresh(&self.latest().await?);
        // The entry stays when its definition goes.
        self.resolve(&call.info).await?;
        let behaviour = call.stored.behaviour;
        let kind = custom_kind(call)?;
        behaviour.normalize(object).map_err(ApiError::bad_request)?;
        behaviour.default(object);
        call.refuse_invalid(object, behaviour.validate_create(object))?;
        Ok(kind)
    }

    /// A 409 error. For an object that is being deleted it has upstream's prefix, by
    /// which clients decide to retry.
    fn already_exists(&self, call: &Call, name: &str) -> ApiError {
        let group = call.resource.group;
        let plural = call.resource.plural;
        let mut error = ApiError::already_exists(group, plural, name);
        let entry = self.store.snapshot().get(&call.key(name));
        let found = entry.and_then(|entry| object::decode_entry(&entry).ok());
        if found.is_some_and(|found| object::is_deleting(&found)) {
            error.message.insert_str(0, "object is being deleted: ");
        }
        error
    }
}

/// Result of one attempt to create.
enum Attempt {
    /// The object is created, with these stored bytes.
    Created(Bytes),
    /// A condition failed.
    Blocked(Obstacle),
}

enum Obstacle {
    NoNamespace,
    NameTaken,
    /// The definition of a custom kind has changed since it checked the object.
    DefinitionChanged,
    /// A concurrent write took an address, a port or the rest of a quota, or changed the
    /// namespace.
    AllocationTaken,
}

/// The keys in the conditions of a creation.
struct Keys {
    own: Key,
    namespace: Option<Key>,
    definition: Option<Key>,
}

impl Keys {
    fn of(call: &Call, object: &Value, kind: Option<&Kind>) -> Self {
        let namespace = if call.stored.namespaced { call.info.namespace.as_str() } else { "" };
        Self {
            own: key::object(call.stored, namespace, object::meta(object, "name")).into(),
            namespace: (!namespace.is_empty()).then(|| key::namespace(namespace).into()),
            definition: kind.map(|kind| crds::key(&kind.definition().name)),
        }
    }

    /// The meaning of a failed condition on `key`.
    fn obstacle_at(&self, key: &Key) -> Obstacle {
        match Some(key) {
            _ if *key == self.own => Obstacle::NameTaken,
            key if key == self.namespace.as_ref() => Obstacle::NoNamespace,
            key if key == self.definition.as_ref() => Obstacle::DefinitionChanged,
            _ => Obstacle::AllocationTaken,
        }
    }

    /// The obstacle that a commit would meet in `state`, for a dry run.
    fn obstacle_in(&self, state: &Snapshot) -> Option<Obstacle> {
        if self.namespace.as_ref().is_some_and(|key| state.get(key).is_none()) {
            return Some(Obstacle::NoNamespace);
        }
        state.get(&self.own).map(|_| Obstacle::NameTaken)
    }
}
