//! Updates objects: PUT, and the common steps of every change to an object.
//!
//! Unlike in Kubernetes, an update that changes nothing can call webhooks twice, and does not
//! store the defaults that a CRD has gained.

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
use crate::allocate::{Allocator, Plan, carry_over};
use crate::authz::Attributes;
use crate::error::{ApiError, invalid_field};
use crate::extensions::crds;
use crate::registry::managed::{self, ManagedFields};
use crate::registry::{Call, Registry, Reply, body, convert, takeover, written};
use crate::stored::object;

/// Attempts to change the same version of an object before the client gets a conflict. While
/// other writers succeed, only the request's time-out limits them.
const ATTEMPTS: usize = 30;

/// The part of a pod that the scheduler writes.
pub(crate) const BINDING: Part = Part::Other("binding");

/// Computes the new object from the stored one.
type Make<'a> = dyn FnMut(&Value, &Entry) -> Result<Value, ApiError> + Send + 'a;

impl Registry {
    /// PUT of an object, or of a subresource with the same type, such as `status`.
    pub(crate) async fn update(&self, call: &Call, body: Body) -> Result<Reply, ApiError> {
        let name = call.info.name.as_str();
        let bytes = body::read(body).await?;
        let mut warnings = Vec::new();
        let mut new = self.decode_body(call, &bytes, &mut warnings)?;
        set_namespace(call, &mut new)?;
        remove_zero_version(&mut new);
        let part = part_of(call);
        if part == Part::Main
            && call.stored.created_by_update
            && self.latest().await?.get(&call.key(name)).is_none()
        {
            // A uid or resourceVersion means that the client expects an existing object.
            if !object::meta(&new, "resourceVersion").is_empty()
                || !object::meta(&new, "uid").is_empty()
            {
                return Err(call.not_found(name));
            }
            self.require_create(call).await?;
            match self.create_object(call, new.clone(), None).await {
                Err(taken) if taken.reason == "AlreadyExists" => {}
                made => return Ok(Reply { code: StatusCode::CREATED, bytes: made?, warnings }),
            }
        }
        if object::meta(&new, "resourceVersion").is_empty() && call.stored.needs_version {
            return Err(must_be_specified(call, name));
        }
        let bytes = self.replace(call, name, part, |_, _| Ok(new.clone())).await?;
        Ok(Reply { code: StatusCode::OK, bytes, warnings })
    }

    /// Whether an object does not exist. Another master may just have created it.
    pub(crate) async fn is_missing(&self, key: &str) -> Result<bool, ApiError> {
        Ok(self.store.snapshot().get(key).is_none() && self.latest().await?.get(key).is_none())
    }

    /// Authorizes the creation of the missing object of an update or apply.
    pub(crate) async fn require_create(&self, call: &Call) -> Result<(), ApiError> {
        let create = Attributes { verb: "create", ..Attributes::new(&call.user, &call.info) };
        self.authorizer.require(&create).await
    }

    /// Changes one object, and returns the stored bytes. `make` computes the new object
    /// from the stored one. It runs again after a concurrent write, unless the new object
    /// has a resourceVersion.
    pub(crate) async fn replace(
        &self,
        call: &Call,
        name: &str,
        part: Part,
        mut make: impl FnMut(&Value, &Entry) -> Result<Value, ApiError> + Send,
    ) -> Result<Bytes, ApiError> {
        self.replace_with(call, name, part, &mut make).await
    }

    /// The part of [`Self::replace`] that is compiled once, not for each caller.
    async fn replace_with(
        &self,
        call: &Call,
        name: &str,
        part: Part,
        make: &mut Make<'_>,
    ) -> Result<Bytes, ApiError> {
        let key: Key = Arc::from(call.key(name));
        let mut attempts = 0;
        let mut version = None;
        while attempts < ATTEMPTS {
            // The first attempt uses this member's own state. If that is old, the commit
            // fails on its condition. All other results must come from the newest state.
            let newest = attempts > 0;
            let snapshot = if newest { self.latest().await? } else { self.store.snapshot() };
            let found = snapshot.get(&key).map(|entry| entry.modified);
            attempts = if found == version { attempts + 1 } else { 1 };
            version = found;
            match self.try_replace(call, &key, part, &snapshot, make).await {
                Ok(Replaced::Written(bytes)) => return Ok(bytes),
                Ok(Replaced::Unchanged(bytes)) if newest => return Ok(bytes),
                Err(refused) if newest => return Err(refused),
                // Webhooks are called again only about another state.
                Err(refused) if refused.by_webhook && self.is_newest(&snapshot, &key).await? => {
                    return Err(refused);
                }
                Ok(Replaced::Failed(error)) => return Err(error),
                Ok(Replaced::Unchanged(_) | Replaced::Lost) | Err(_) => {}
            }
        }
        Err(call.modified(name))
    }

    /// Whether the object has not changed since `snapshot`.
    pub(crate) async fn is_newest(&self, snapshot: &Snapshot, key: &str) -> Result<bool, ApiError> {
        let modified = |snapshot: &Snapshot| snapshot.get(key).map(|entry| entry.modified);
        Ok(modified(&self.latest().await?) == modified(snapshot))
    }

    /// Changes the object as it is in `snapshot`.
    async fn try_replace(
        &self,
        call: &Call,
        key: &Key,
        part: Part,
        snapshot: &Snapshot,
        make: &mut Make<'_>,
    ) -> Result<Replaced, ApiError> {
        // Read the stored object, and compute the new one from it.
        let entry = snapshot.get(key).ok_or_else(|| call.not_found(&call.info.name))?;
        let kind = call.stored.behaviour.custom();
        let mut old = read_old(call, &entry).await?;
        takeover::release_fields(call, &mut old);
        let (mut new, lists) = make_new(call, part, &entry, &mut old, make)?;

        // Default: fill in what the client left out, and note the fields that it manages.
        self.default_update(call, part, &mut new, &old)?;
        let managers = ManagedFields::of_update(call, part, &old, &new, lists.stored, lists.given);

        // Mutate: admission may edit the object.
        let info = Self::admission_info(call, &call.info.name);
        let attributes = self.attributes(call, &info, Operation::Update, Some(&old));
        if self.admission.mutate(&attributes, &mut new).await? {
            self.default_update(call, part, &mut new, &old)?;
        } else if part == Part::Main && call.stored.plural == "pods" {
            call.stored.behaviour.prepare_update(&mut new, &old, part);
        }

        // Validate: the rules of the kind, and then admission, may refuse the change.
        takeover::complete(call, snapshot, &mut new, &old)?;
        self.check_update(call, part, &mut new, &old)?;
        let allocations = self.reallocate(call, snapshot, &mut new, &old)?;
        self.admission.validate(&attributes, &new).await?;
        if is_unchanged(&new, &old) && managers.is_unchanged() && !needs_migration(call, &entry) {
            return Ok(Replaced::Unchanged(entry.value.clone()));
        }

        // Commit, if neither the object nor the definition of its kind has changed meanwhile.
        let mut txn = Txn::default().when(Compare::Unchanged(key.clone(), entry.modified));
        txn.compares.extend(kind.as_ref().map(convert::unchanged));
        allocations.add_to(&mut txn);
        resource_quota::plan(snapshot, &attributes, &new)?.add_to(&mut txn);
        managers.attach(&mut new)?;
        self.commit_update(call, key, txn, &new, &old).await
    }

    /// Restores the fields that a change to `part` cannot set, and applies defaults.
    fn default_update(
        &self,
        call: &Call,
        part: Part,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let behaviour = call.stored.behaviour;
        let metadata = object::meta_mut(new)?;
        metadata.remove("selfLink");
        // Webhooks expect both, also after a patch or an unconditional update.
        for field in ["uid", "resourceVersion"] {
            metadata.insert(field.into(), object::meta(old, field).into());
        }
        if part == Part::Main && Allocator::serves(call.stored) {
            carry_over(new, old);
        }
        if let Some(kind) = behaviour.custom().filter(|_| managed::is_apply(call)) {
            kind.default_applied(new);
        } else if part != BINDING {
            // A binding adds nothing that is empty or has defaults, and a burst of pods has many.
            behaviour.default(new);
        }
        behaviour.prepare_update(new, old, part);
        call.stored.stamp_update(new, old, Timestamp::now());
        if part == Part::Main && crds::is_definition(call.stored) {
            self.kinds.accept(new, &object::timestamp(Timestamp::now()));
        }
        Ok(())
    }

    /// Validates a change by the rules of the kind.
    fn check_update(
        &self,
        call: &Call,
        part: Part,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let mut errors = call.stored.behaviour.validate_update(new, old, part);
        call.resource.excuse(&mut errors);
        // A version of its own type may have stricter rules than the stored kind.
        if errors.is_empty() && call.resource.legacy.is_some_and(|legacy| legacy.own_type) {
            let [new, old] = [&*new, old].map(|one| object::view(call.resource, one.clone()));
            errors = call.resource.behaviour.validate_update(&new, &old, part);
        }
        call.refuse_invalid(new, errors)?;
        warn_of_finalizers(call, new, old);
        if new["spec"] != old["spec"] {
            cel_policy::check_types(&self.kinds, call.stored, new);
        }
        Ok(())
    }

    /// The addresses and ports that a change to a Service takes and releases.
    fn reallocate(
        &self,
        call: &Call,
        snapshot: &Snapshot,
        new: &mut Value,
        old: &Value,
    ) -> Result<Plan, ApiError> {
        if !Allocator::serves(call.stored) {
            Ok(Plan::default())
        } else if is_finished(call.stored, new) {
            Ok(Allocator::plan_remove(snapshot, old))
        } else {
            self.allocator.plan_update(snapshot, new, old)
        }
    }

    /// Commits `txn` with the object, or with its removal if its last finalizer has gone.
    async fn commit_update(
        &self,
        call: &Call,
        key: &Key,
        mut txn: Txn,
        new: &Value,
        old: &Value,
    ) -> Result<Replaced, ApiError> {
        if call.options.dry_run {
            let revision = object::meta(old, "resourceVersion");
            return Ok(Replaced::Unchanged(object::encode(call.stored, new, revision)?.0));
        }
        let gone = is_finished(call.stored, new);
        let write = if gone {
            Write::Delete(key.clone())
        } else {
            Write::Put(key.clone(), call.converter.draft(new).await?)
        };
        // The object is the first write, so that its entry is the first result.
        txn.writes.insert(0, write);
        self.store_quota.admit(call.change(Some(old), new), &txn).await?;
        match self.commit(call, txn).await {
            Ok(committed) if gone => {
                let revision = committed.revision.to_string();
                Ok(Replaced::Written(object::encode(call.stored, new, &revision)?.0))
            }
            Ok(committed) => Ok(Replaced::Written(written(&committed)?)),
            // A concurrent write changed the object or took an address. If the client has set
            // a resourceVersion, the next attempt refuses it.
            Err(StoreError::Conflict { .. }) => {
                if call.stored.behaviour.custom().is_some() {
                    self.kinds.refresh(&self.latest().await?);
                }
                Ok(Replaced::Lost)
            }
            Err(other) => Ok(Replaced::Failed(other.into())),
        }
    }
}

/// Whether a custom object is stored in a former storage version. Tools migrate such objects
/// by updates that change nothing.
fn needs_migration(call: &Call, entry: &Entry) -> bool {
    call.stored.behaviour.custom().is_some_and(|kind| {
        object::stored_type(&entry.value)
            .is_some_and(|(_, version)| version != kind.storage_version())
    })
}

/// Decodes the object that a call is about to change.
async fn read_old(call: &Call, entry: &Entry) -> Result<Value, ApiError> {
    let mut old = call.converter.value(object::decode_entry(entry)?).await?;
    object::canonicalize(call.stored, &mut old);
    // Not the kind of the request: the eviction of a pod updates its budget.
    if call.stored.group.is_empty() && call.stored.plural == "pods" {
        admission::check_target(&call.user, &call.info.name, &old)?;
    }
    Ok(old)
}

/// The managed fields of the stored object and of the request, taken out of both.
struct Lists {
    stored: Option<Value>,
    given: Option<Value>,
}

/// Computes the new object, and checks that the client means this version of this object.
fn make_new(
    call: &Call,
    part: Part,
    entry: &Entry,
    old: &mut Value,
    make: &mut Make<'_>,
) -> Result<(Value, Lists), ApiError> {
    let name = call.info.name.as_str();
    // A binding would only copy the list.
    let kept = if part == BINDING { managed::take(old) } else { None };
    let mut new = make(old, entry)?;
    remove_zero_version(&mut new);
    let lists =
        Lists { stored: kept.or_else(|| managed::take(old)), given: managed::take(&mut new) };
    let expected = object::meta(&new, "resourceVersion");
    if !expected.is_empty() && expected.parse() != Ok(entry.modified.0) {
        return Err(call.modified(name));
    }
    check_uid(call, name, object::meta(&new, "uid"), object::meta(old, "uid"))?;
    if part == Part::Main && object::is_deleting(&new) && !object::is_deleting(old) {
        let mut errors = Errors::new();
        let path = Path::root("metadata.deletionTimestamp");
        errors.invalid(&path, object::meta(&new, "deletionTimestamp"), "field is immutable");
        call.refuse_invalid(&new, errors.into_vec())?;
    }
    Ok((new, lists))
}

/// Result of one attempt to change an object.
enum Replaced {
    /// The object is written; its bytes.
    Written(Bytes),
    /// Nothing was written, because nothing changed or for a dry run; the bytes for the
    /// response.
    Unchanged(Bytes),
    /// A concurrent write was first.
    Lost,
    /// The store failed.
    Failed(ApiError),
}

/// Removes a `resourceVersion` of 0, which means any version.
fn remove_zero_version(object: &mut Value) {
    if object::meta(object, "resourceVersion") == "0"
        && let Ok(metadata) = object::meta_mut(object)
    {
        metadata.remove("resourceVersion");
    }
}

/// The part of the object that a call writes.
pub(crate) fn part_of(call: &Call) -> Part {
    match call.info.subresource.as_str() {
        "" => Part::Main,
        "status" => Part::Status,
        other => {
            Part::Other(call.resource.subresource(other).map_or("", |subresource| subresource.name))
        }
    }
}

/// Checks that a uid in the request is the stored one.
pub(crate) fn check_uid(
    call: &Call,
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

fn must_be_specified(call: &Call, name: &str) -> ApiError {
    let error =
        invalid_field("metadata.resourceVersion", 0.into(), "must be specified for an update");
    ApiError::invalid(call.resource.group, call.resource.kind, name, vec![error])
}

/// Whether a deleted object can be removed: it has no finalizers and no grace period.
pub(crate) fn is_finished(resource: &Resource, object: &Value) -> bool {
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

/// Whether two versions of an object are equal apart from the resourceVersion. Such an
/// update is not written.
fn is_unchanged(new: &Value, old: &Value) -> bool {
    let (Value::Object(new), Value::Object(old)) = (new, old) else { return new == old };
    let empty = Value::Object(Map::new());
    let metadata = |object: &Map<String, Value>| object.get("metadata").unwrap_or(&empty).clone();
    let rest_same = new.len() == old.len()
        && new.iter().all(|(key, value)| {
            key == "metadata" || key == "kind" || key == "apiVersion" || old.get(key) == Some(value)
        });
    if !rest_same {
        return false;
    }
    let mut new = metadata(new);
    let mut old = metadata(old);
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
        let at = "2026-01-01T00:00:00Z";
        let cases = [
            ("live", pods, json!({"metadata": {}}), false),
            (
                "held",
                pods,
                json!({"metadata": {"deletionTimestamp": at, "finalizers": ["a/b"]}}),
                false,
            ),
            (
                "graceful",
                pods,
                json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 30}}),
                false,
            ),
            (
                "free",
                pods,
                json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 0}}),
                true,
            ),
            (
                "namespace with content",
                namespaces,
                json!({"metadata": {"deletionTimestamp": at}, "spec": {"finalizers": ["kubernetes"]}}),
                false,
            ),
            (
                "empty namespace",
                namespaces,
                json!({"metadata": {"deletionTimestamp": at}, "spec": {}}),
                true,
            ),
        ];
        for (name, resource, object, expected) in cases {
            assert_eq!(is_finished(resource, &object), expected, "{name}");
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
        let gone = json!({"kind": "A", "metadata": {"name": "x"}});
        assert!(!is_unchanged(&gone, &old));
    }
}
