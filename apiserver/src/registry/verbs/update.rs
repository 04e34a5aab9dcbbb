//! Updates objects. This file handles PUT, and contains the steps that every change to an existing
//! object goes through.
//!
//! An update that changes nothing differs from Kubernetes in two ways. It can call webhooks twice.
//! Also, it does not store defaults that were added to a CRD after the object was written.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Map, Value};
use skiff_api::catalogue::{Part, Resource};
use skiff_api::field::{Errors, Path};
use skiff_api::untyped::items;
use skiff_store::{Compare, Entry, Key, Snapshot, StoreError, Txn, Write};

use super::create::{set_namespace, warn_of_finalizers};
use crate::admission::plugins::resource_quota;
use crate::admission::{self, Operation, cel_policy};
use crate::allocate::AllocationPlan;
use crate::authz::Attributes;
use crate::error::{ApiError, invalid_field};
use crate::extensions::crds;
use crate::registry::managed::{self, ManagedFields};
use crate::registry::{
    ObjectRegistry, ResourceCall, WriteReply, body, convert, first_written_value, takeover,
};
use crate::stored::object;

/// The maximum number of attempts to change the same version of an object. After that, the client
/// gets a conflict error. The count restarts whenever another writer has changed the object. In
/// that case, only the request's timeout limits the attempts.
const MAX_ATTEMPTS_PER_VERSION: usize = 30;

/// The part of a pod that the scheduler writes when it binds the pod to a node.
pub(crate) const BINDING_PART: Part = Part::Other("binding");

/// A function that computes the new version of an object from the stored version.
type MakeNewObject<'a> = dyn FnMut(&Value, &Entry) -> Result<Value, ApiError> + Send + 'a;

impl ObjectRegistry {
    /// Handles a PUT of an object, or of a subresource that has the object's type, such as
    /// `status`.
    pub(crate) async fn update(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<WriteReply, ApiError> {
        let name = call.info.name.as_str();
        let bytes = body::read(body).await?;
        let mut warnings = Vec::new();
        let mut new = self.decode_body(call, &bytes, &mut warnings)?;
        set_namespace(call, &mut new)?;
        remove_zero_resource_version(&mut new);
        let part = object_part_written_by_request(call);
        if part == Part::Main
            && call.stored.created_by_update
            && self.latest_snapshot().await?.get(&call.store_key(name)).is_none()
        {
            // A uid or resourceVersion means that the client expects an existing object.
            if !object::meta(&new, "resourceVersion").is_empty()
                || !object::meta(&new, "uid").is_empty()
            {
                return Err(call.not_found(name));
            }
            self.authorize_create(call).await?;
            match self.create_object(call, new.clone(), None).await {
                Err(error) if error.reason == "AlreadyExists" => {}
                created => {
                    return Ok(WriteReply { code: StatusCode::CREATED, bytes: created?, warnings });
                }
            }
        }
        if object::meta(&new, "resourceVersion").is_empty() && call.stored.needs_version {
            return Err(missing_resource_version_error(call, name));
        }
        let bytes = self.replace(call, name, part, |_, _| Ok(new.clone())).await?;
        Ok(WriteReply { code: StatusCode::OK, bytes, warnings })
    }

    /// Returns whether no object is stored under `key`. This master's copy of the store may lag
    /// behind. So if the object is not in that copy, the function catches up with the other masters
    /// and checks again.
    pub(crate) async fn is_object_missing(&self, key: &str) -> Result<bool, ApiError> {
        Ok(self.store.snapshot().get(key).is_none()
            && self.latest_snapshot().await?.get(key).is_none())
    }

    /// Checks that the user may create the object. This is needed when an update or a server-side
    /// apply finds that the object does not exist.
    pub(crate) async fn authorize_create(&self, call: &ResourceCall) -> Result<(), ApiError> {
        let create = Attributes { verb: "create", ..Attributes::new(&call.user, &call.info) };
        self.authorizer.require(&create).await
    }

    /// Changes one object, and returns its stored bytes. `make` computes the new object from the
    /// stored object.
    ///
    /// If a concurrent write changes the object first, `make` is called again. However, if the new
    /// object specifies a `resourceVersion`, the call then fails with a conflict.
    pub(crate) async fn replace(
        &self,
        call: &ResourceCall,
        name: &str,
        part: Part,
        mut make: impl FnMut(&Value, &Entry) -> Result<Value, ApiError> + Send,
    ) -> Result<Bytes, ApiError> {
        self.replace_object_with_retries(call, name, part, &mut make).await
    }

    /// Implements [`Self::replace`]. This function is not generic, so it is compiled only once
    /// instead of once for each caller.
    async fn replace_object_with_retries(
        &self,
        call: &ResourceCall,
        name: &str,
        part: Part,
        make: &mut MakeNewObject<'_>,
    ) -> Result<Bytes, ApiError> {
        let key: Key = Arc::from(call.store_key(name));
        let mut attempts = 0;
        let mut previous_version = None;
        while attempts < MAX_ATTEMPTS_PER_VERSION {
            // The first try of the update reads this master's copy of the store, which may be
            // stale. This is safe if the try ends in a write, because a changed object makes the
            // commit fail. A second try on up-to-date data confirms any other result, such as an
            // error or "unchanged".
            let use_latest = attempts > 0;
            let snapshot =
                if use_latest { self.latest_snapshot().await? } else { self.store.snapshot() };
            let current_version = snapshot.get(&key).map(|entry| entry.modified);
            attempts = if current_version == previous_version { attempts + 1 } else { 1 };
            previous_version = current_version;
            match self.try_replace_object(call, &key, part, &snapshot, make).await {
                Ok(ReplaceOutcome::Written(bytes)) => return Ok(bytes),
                Ok(ReplaceOutcome::Unchanged(bytes)) if use_latest => return Ok(bytes),
                Err(refused) if use_latest => return Err(refused),
                // A webhook has rejected the update. If the webhook has seen the newest version of
                // the object, return the error now. A retry would only send the same data to the
                // webhook again.
                Err(refused)
                    if refused.by_webhook && self.has_latest_version(&snapshot, &key).await? =>
                {
                    return Err(refused);
                }
                Ok(ReplaceOutcome::Failed(error)) => return Err(error),
                Ok(ReplaceOutcome::Unchanged(_) | ReplaceOutcome::Conflict) | Err(_) => {}
            }
        }
        Err(call.object_modified_error(name))
    }

    /// Returns whether `snapshot` contains the latest version of the object with this key.
    pub(crate) async fn has_latest_version(
        &self,
        snapshot: &Snapshot,
        key: &str,
    ) -> Result<bool, ApiError> {
        let modified = |snapshot: &Snapshot| snapshot.get(key).map(|entry| entry.modified);
        Ok(modified(&self.latest_snapshot().await?) == modified(snapshot))
    }

    /// Makes one attempt to change the object, starting from its version in `snapshot`.
    async fn try_replace_object(
        &self,
        call: &ResourceCall,
        key: &Key,
        part: Part,
        snapshot: &Snapshot,
        make: &mut MakeNewObject<'_>,
    ) -> Result<ReplaceOutcome, ApiError> {
        // Read the stored object, and compute the new one from it.
        let entry = snapshot.get(key).ok_or_else(|| call.not_found(&call.info.name))?;
        let kind = call.stored.behaviour.custom();
        let mut old = decode_old_object(call, &entry).await?;
        takeover::remove_field_manager_of_preinstalled_spec(call, &mut old);
        let (mut new, lists) = compute_new_object(call, part, &entry, &mut old, make)?;

        // Set default values for the fields that the client left out, and record which fields the
        // client manages.
        self.apply_update_defaults(call, part, &mut new, &old)?;
        let managers =
            ManagedFields::after_update(call, part, &old, &new, lists.stored, lists.given);

        // Run mutating admission, in which plug-ins and webhooks may change the object.
        let info = Self::request_info_for_admission(call, &call.info.name);
        let attributes = self.admission_attributes(call, &info, Operation::Update, Some(&old));
        if self.admission.mutate(&attributes, &mut new).await? {
            self.apply_update_defaults(call, part, &mut new, &old)?;
        } else if part == Part::Main && call.stored.plural == "pods" {
            call.stored.behaviour.prepare_update(&mut new, &old, part);
        }

        // Validate the changed object. The validation rules of its kind run first, and validating
        // admission runs afterwards.
        takeover::finish_replacing_preinstalled_object(call, snapshot, &mut new, &old)?;
        self.validate_updated_object(call, part, &mut new, &old)?;
        let allocations = self.plan_allocations(call, snapshot, &mut new, &old)?;
        self.admission.validate(&attributes, &new).await?;
        if is_unchanged(&new, &old)
            && managers.is_unchanged()
            && !needs_storage_migration(call, &entry)
        {
            return Ok(ReplaceOutcome::Unchanged(entry.value.clone()));
        }

        // Commit, on the condition that neither the object nor the CRD of its kind has changed in
        // the meantime.
        let mut txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
        txn.compares.extend(kind.as_ref().map(convert::crd_unchanged_condition));
        allocations.add_to(&mut txn);
        resource_quota::plan_quota_updates(snapshot, &attributes, &new)?.add_to(&mut txn);
        managers.attach_to(&mut new)?;
        self.commit_update(call, key, txn, &new, &old).await
    }

    /// Applies defaults to the updated object, and restores the old values of the fields that an
    /// update of `part` may not change.
    fn apply_update_defaults(
        &self,
        call: &ResourceCall,
        part: Part,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let behaviour = call.stored.behaviour;
        let metadata = object::meta_mut(new)?;
        metadata.remove("selfLink");
        // Webhooks expect the object to have a `uid` and a `resourceVersion`, even after a patch or
        // an unconditional update.
        for field in ["uid", "resourceVersion"] {
            metadata.insert(field.into(), object::meta(old, field).into());
        }
        if part == Part::Main
            && let Some(allocator) = self.allocator_of(call.stored)
        {
            allocator.carry_over(new, old);
        }
        if let Some(kind) = behaviour.custom().filter(|_| managed::is_server_side_apply(call)) {
            kind.default_applied(new);
        } else if part != BINDING_PART {
            // Set the default values. This is skipped when the scheduler binds a pod to a node, to
            // save time when many pods are bound at once. Such a binding adds no field that is
            // empty or has a default.
            behaviour.default(new);
        }
        behaviour.prepare_update(new, old, part);
        call.stored.stamp_update(new, old, Timestamp::now());
        if part == Part::Main && crds::is_crd_resource(call.stored) {
            self.kinds.set_crd_status(new, &object::timestamp(Timestamp::now()));
        }
        Ok(())
    }

    /// Validates an update against the validation rules of the object's kind.
    fn validate_updated_object(
        &self,
        call: &ResourceCall,
        part: Part,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let mut errors = call.stored.behaviour.validate_update(new, old, part);
        call.resource.excuse(&mut errors);
        // An old API version that has its own type may have stricter validation rules than the
        // stored version.
        if errors.is_empty() && call.resource.legacy.is_some_and(|legacy| legacy.own_type) {
            let [new, old] = [&*new, old]
                .map(|stored| object::convert_to_version(call.resource, stored.clone()));
            errors = call.resource.behaviour.validate_update(&new, &old, part);
        }
        call.reject_if_invalid(new, errors)?;
        warn_of_finalizers(call, new, old);
        if new["spec"] != old["spec"] {
            cel_policy::add_type_check_status(&self.kinds, call.stored, new);
        }
        Ok(())
    }

    /// Plans which values, such as IP addresses, an update reserves and releases. The plan is empty
    /// if the kind has no allocator.
    fn plan_allocations(
        &self,
        call: &ResourceCall,
        snapshot: &Snapshot,
        new: &mut Value,
        old: &Value,
    ) -> Result<AllocationPlan, ApiError> {
        let Some(allocator) = self.allocator_of(call.stored) else {
            return Ok(AllocationPlan::default());
        };
        if is_ready_for_removal(call.stored, new) {
            return Ok(allocator.plan_removal(snapshot, old));
        }
        allocator.plan_update(snapshot, new, old)
    }

    /// Adds the write of the updated object to `txn`, and commits the transaction. If the update
    /// completes a deletion, for example by removing the last finalizer, the object is deleted
    /// instead.
    async fn commit_update(
        &self,
        call: &ResourceCall,
        key: &Key,
        mut txn: Txn,
        new: &Value,
        old: &Value,
    ) -> Result<ReplaceOutcome, ApiError> {
        if call.options.dry_run {
            let revision = object::meta(old, "resourceVersion");
            return Ok(ReplaceOutcome::Unchanged(object::encode(call.stored, new, revision)?.0));
        }
        let is_removal = is_ready_for_removal(call.stored, new);
        let write = if is_removal {
            Write::Delete(key.clone())
        } else {
            Write::Put(key.clone(), call.converter.encode_in_storage_version(new).await?)
        };
        // The object must be the transaction's first write, so that the object's entry is the first
        // entry in the commit's result.
        txn.writes.insert(0, write);
        self.store_quota.admit(call.describe_write_for_store_quota(Some(old), new), &txn).await?;
        match self.commit(call, txn).await {
            Ok(committed) if is_removal => {
                let revision = committed.revision.to_string();
                Ok(ReplaceOutcome::Written(object::encode(call.stored, new, &revision)?.0))
            }
            Ok(committed) => Ok(ReplaceOutcome::Written(first_written_value(&committed)?)),
            // A concurrent write changed the object or took an address that this update allocates.
            // The caller tries again. If the client specified a `resourceVersion` that is now
            // outdated, the next attempt fails with a conflict.
            Err(StoreError::Conflict { .. }) => {
                if call.stored.behaviour.custom().is_some() {
                    self.kinds.refresh(&self.latest_snapshot().await?);
                }
                Ok(ReplaceOutcome::Conflict)
            }
            Err(other) => Ok(ReplaceOutcome::Failed(other.into())),
        }
    }
}

/// Returns whether a custom resource is stored in a former storage version of its CRD. Such an
/// object must be rewritten even if an update changes nothing. Migration tools rely on such
/// updates.
fn needs_storage_migration(call: &ResourceCall, entry: &Entry) -> bool {
    call.stored.behaviour.custom().is_some_and(|kind| {
        object::stored_kind_and_version(&entry.value)
            .is_some_and(|(_, version)| version != kind.storage_version())
    })
}

/// Decodes the stored object that a call is about to change.
async fn decode_old_object(call: &ResourceCall, entry: &Entry) -> Result<Value, ApiError> {
    let mut old = call.converter.convert_value(object::decode_entry(entry)?).await?;
    object::canonicalize(call.stored, &mut old);
    // A node may only change its own pods. Decide by the kind that is being written. It can differ
    // from the kind of the client's request. For example, the eviction of a pod updates a
    // PodDisruptionBudget.
    if call.stored.group.is_empty() && call.stored.plural == "pods" {
        admission::check_pod_belongs_to_node(&call.user, &call.info.name, &old)?;
    }
    Ok(old)
}

/// The `managedFields` lists of the stored object and of the object in the request. During an
/// update, both lists are taken out of their objects and kept here.
struct ManagedFieldsLists {
    stored: Option<Value>,
    given: Option<Value>,
}

/// Computes the new object with `make`. If its `uid` and `resourceVersion` are set, checks that
/// they match the stored object. Also returns the `managedFields` lists, which are detached from
/// both objects.
fn compute_new_object(
    call: &ResourceCall,
    part: Part,
    entry: &Entry,
    old: &mut Value,
    make: &mut MakeNewObject<'_>,
) -> Result<(Value, ManagedFieldsLists), ApiError> {
    let name = call.info.name.as_str();
    // Binding a pod to a node does not need `managedFields`. So remove that list from the old pod
    // first. Otherwise the callback `make` would copy the list when it builds the new pod from the
    // old pod.
    let detached_early =
        if part == BINDING_PART { managed::take_managed_fields(old) } else { None };
    let mut new = make(old, entry)?;
    remove_zero_resource_version(&mut new);
    let stored = detached_early.or_else(|| managed::take_managed_fields(old));
    let given = managed::take_managed_fields(&mut new);
    let lists = ManagedFieldsLists { stored, given };
    let expected = object::meta(&new, "resourceVersion");
    if !expected.is_empty() && expected.parse() != Ok(entry.modified.0) {
        return Err(call.object_modified_error(name));
    }
    check_uid(call, name, object::meta(&new, "uid"), object::meta(old, "uid"))?;
    if part == Part::Main && object::is_deleting(&new) && !object::is_deleting(old) {
        let mut errors = Errors::new();
        let path = Path::root("metadata.deletionTimestamp");
        errors.invalid(&path, object::meta(&new, "deletionTimestamp"), "field is immutable");
        call.reject_if_invalid(&new, errors.into_vec())?;
    }
    Ok((new, lists))
}

/// The result of one attempt to change an object.
enum ReplaceOutcome {
    /// The change was committed. The value is the encoded object.
    Written(Bytes),
    /// Nothing was written, because the update changed nothing or was a dry run. The value is the
    /// encoded object for the response.
    Unchanged(Bytes),
    /// The commit failed because a concurrent write was committed first.
    Conflict,
    /// The store could not commit the change.
    Failed(ApiError),
}

/// Removes the object's `resourceVersion` if it is "0", because that value means that any version
/// is acceptable.
fn remove_zero_resource_version(object: &mut Value) {
    if object::meta(object, "resourceVersion") == "0"
        && let Ok(metadata) = object::meta_mut(object)
    {
        metadata.remove("resourceVersion");
    }
}

/// Returns the part of the object that a call writes: the main object, its status, or another
/// subresource.
pub(crate) fn object_part_written_by_request(call: &ResourceCall) -> Part {
    match call.info.subresource.as_str() {
        "" => Part::Main,
        "status" => Part::Status,
        other => {
            Part::Other(call.resource.subresource(other).map_or("", |subresource| subresource.name))
        }
    }
}

/// Checks that the UID in a request, if there is one, equals the UID of the stored object.
pub(crate) fn check_uid(
    call: &ResourceCall,
    name: &str,
    wanted: &str,
    stored: &str,
) -> Result<(), ApiError> {
    if wanted.is_empty() || wanted == stored {
        return Ok(());
    }
    let why =
        format!("Precondition failed: UID in precondition: {wanted}, UID in object meta: {stored}");
    Err(call.conflict(name, &why))
}

fn missing_resource_version_error(call: &ResourceCall, name: &str) -> ApiError {
    let error =
        invalid_field("metadata.resourceVersion", 0.into(), "must be specified for an update");
    ApiError::invalid(call.resource.group, call.resource.kind, name, vec![error])
}

/// Returns whether a terminating object can be removed from the store, because it has no finalizers
/// and no grace period left.
pub(crate) fn is_ready_for_removal(resource: &Resource, object: &Value) -> bool {
    if !object::is_deleting(object) || !object::finalizers(object).is_empty() {
        return false;
    }
    if is_namespace(resource) {
        return items(&object["spec"]["finalizers"]).is_empty();
    }
    object["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0) == 0
}

pub(crate) fn is_namespace(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "namespaces"
}

/// Returns whether two versions of an object are equal apart from their `resourceVersion`. An
/// update that changes nothing else is not written.
fn is_unchanged(new: &Value, old: &Value) -> bool {
    let Value::Object(new_fields) = new else { return new == old };
    let Value::Object(old_fields) = old else { return false };
    let empty = Value::Object(Map::new());
    let metadata = |object: &Map<String, Value>| object.get("metadata").unwrap_or(&empty).clone();
    let is_same_outside_metadata = new_fields.len() == old_fields.len()
        && new_fields.iter().all(|(key, value)| {
            key == "metadata"
                || key == "kind"
                || key == "apiVersion"
                || old_fields.get(key) == Some(value)
        });
    if !is_same_outside_metadata {
        return false;
    }
    let mut new = metadata(new_fields);
    let mut old = metadata(old_fields);
    for metadata in [&mut new, &mut old] {
        if let Value::Object(map) = metadata {
            map.remove("resourceVersion");
        }
    }
    new == old
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_are_removed_without_finalizers_and_grace_period() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let namespaces = skiff_api::catalogue::find("", "v1", "namespaces").unwrap();
        let deleted_at = "2026-01-01T00:00:00Z";
        let cases = [
            ("live", pods, json!({"metadata": {}}), false),
            (
                "held",
                pods,
                json!({"metadata": {"deletionTimestamp": deleted_at, "finalizers": ["a/b"]}}),
                false,
            ),
            (
                "graceful",
                pods,
                json!({"metadata": {"deletionTimestamp": deleted_at, "deletionGracePeriodSeconds": 30}}),
                false,
            ),
            (
                "free",
                pods,
                json!({"metadata": {"deletionTimestamp": deleted_at, "deletionGracePeriodSeconds": 0}}),
                true,
            ),
            (
                "namespace with content",
                namespaces,
                json!({"metadata": {"deletionTimestamp": deleted_at}, "spec": {"finalizers": ["kubernetes"]}}),
                false,
            ),
            (
                "empty namespace",
                namespaces,
                json!({"metadata": {"deletionTimestamp": deleted_at}, "spec": {}}),
                true,
            ),
        ];
        for (name, resource, object, expected) in cases {
            assert_eq!(is_ready_for_removal(resource, &object), expected, "{name}");
        }
    }

    #[test]
    fn a_different_revision_is_no_change() {
        let old = json!({"kind": "A", "metadata": {"name": "x", "resourceVersion": "3"}, "spec": {"a": 1}});
        let mut new = old.clone();
        new["metadata"]["resourceVersion"] = json!("");
        assert!(is_unchanged(&new, &old));
        new["metadata"]["labels"] = json!({"a": "b"});
        assert!(!is_unchanged(&new, &old));
        let without_spec = json!({"kind": "A", "metadata": {"name": "x"}});
        assert!(!is_unchanged(&without_spec, &old));
    }
}
