//! Commits a new object to the store, together with the addresses, ports and quota that it uses.
//!
//! Many requests run at the same time, possibly on several masters. While one request prepares an
//! object, another request may take the object's name or address, or delete its namespace.
//!
//! The store has no locks that could prevent this. Instead, the object is written in a transaction
//! with conditions, such as "this name is still free". If a condition fails, the store writes
//! nothing. The failed condition then shows whether another attempt can succeed.

use bytes::Bytes;
use serde_json::Value;
use skiff_api::custom::Kind;
use skiff_store::{Compare, Key, Revision, Snapshot, StoreError, Txn, Write};

use super::create::{current_custom_kind, generated_name};
use crate::admission::Attributes;
use crate::admission::plugins::{namespace_lifecycle, resource_quota};
use crate::error::ApiError;
use crate::extensions::crds;
use crate::registry::{ObjectRegistry, ResourceCall, convert, first_written_value, key, managed};
use crate::stored::object;

/// The maximum number of generated names that are tried for one object. Kubernetes has the same
/// limit.
const MAX_NAME_ATTEMPTS: usize = 8;

/// The maximum number of attempts to allocate addresses, ports or quota while concurrent requests
/// compete for them.
const MAX_ALLOCATION_ATTEMPTS: usize = 16;

impl ObjectRegistry {
    /// Commits a new object that has passed validation, and returns the stored bytes. If a
    /// concurrent write makes the transaction fail, tries again where that can help.
    ///
    /// If the object's name was generated, `name_prefix` is the prefix of that name.
    pub(crate) async fn commit_new_object(
        &self,
        call: &ResourceCall,
        attributes: &Attributes<'_>,
        mut object: Value,
        mut custom_kind: Option<Kind>,
        name_prefix: Option<String>,
    ) -> Result<Bytes, ApiError> {
        // If a ResourceQuota applies, this master's requests in the namespace commit one at a
        // time. Otherwise they would conflict when they update the quota's usage.
        let _quota_lock = self.admission.quota_locks.lock(&self.store.snapshot(), attributes).await;

        let mut name_attempts = 1;
        let mut allocation_attempts = 1;
        loop {
            let outcome = self.try_create(call, attributes, &object, custom_kind.as_ref()).await?;
            let obstacle = match outcome {
                CreateOutcome::Created(bytes) => return Ok(bytes),
                CreateOutcome::Blocked(obstacle) => obstacle,
            };

            // The object was not created. Depending on the reason, prepare to try the commit again,
            // or return an error.
            match obstacle {
                CreationFailureCause::NameTaken => match &name_prefix {
                    Some(prefix) if name_attempts < MAX_NAME_ATTEMPTS => {
                        // Try another random name. Admission does not run again, so labels that
                        // were derived from the first name keep their values.
                        name_attempts += 1;
                        let metadata = object::meta_mut(&mut object)?;
                        metadata.insert("name".into(), generated_name(prefix).into());
                    }
                    _ => {
                        let name = object::meta(&object, "name");
                        return Err(self.already_exists_error(call, name));
                    }
                },
                CreationFailureCause::NamespaceMissing => {
                    return Err(ApiError::not_found("", "namespaces", &call.info.namespace));
                }
                CreationFailureCause::CrdChanged => {
                    custom_kind = self.revalidate_with_newest_crd(call, &mut object).await?;
                }
                CreationFailureCause::ConcurrentWrite
                    if allocation_attempts < MAX_ALLOCATION_ATTEMPTS =>
                {
                    allocation_attempts += 1;
                }
                CreationFailureCause::ConcurrentWrite => {
                    let why = "failed to allocate addresses, ports or quota: \
                               too many writes at once, try again";
                    return Err(ApiError::internal(why));
                }
            }
        }
    }

    /// Allocates the values that a new object reserves, such as IP addresses. Then runs validating
    /// admission, and commits the object.
    ///
    /// Validating admission must see the allocated values. So if another object takes one of these
    /// values before the commit, all three steps run again.
    pub(crate) async fn allocate_and_commit(
        &self,
        call: &ResourceCall,
        attributes: &Attributes<'_>,
        requested: Value,
        name_prefix: Option<String>,
        start_revision: Revision,
    ) -> Result<Bytes, ApiError> {
        let mut attempts = 1;
        loop {
            // Choose free values for the object, but do not reserve them yet. The reservations go
            // into a transaction that is never committed. `commit_new_object` below makes the real
            // reservations.
            let allocated = self.allocate(call, &requested, &mut Txn::default()).await?;
            let object = allocated.unwrap_or_else(|| requested.clone());

            // Admission sees the object without its `managedFields`.
            let mut object_for_admission = object.clone();
            managed::take_managed_fields(&mut object_for_admission);
            self.run_validating_admission(attributes, &object_for_admission, start_revision)
                .await?;

            // The error "Invalid" means that an address or a port has been taken in the meantime.
            match self.commit_new_object(call, attributes, object, None, name_prefix.clone()).await
            {
                Err(error) if error.reason == "Invalid" && attempts < MAX_ALLOCATION_ATTEMPTS => {
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    /// Makes one attempt to create the object. A single transaction writes the object, reserves its
    /// addresses and ports, and counts the object in its ResourceQuotas.
    async fn try_create(
        &self,
        call: &ResourceCall,
        attributes: &Attributes<'_>,
        object: &Value,
        custom_kind: Option<&Kind>,
    ) -> Result<CreateOutcome, ApiError> {
        // The transaction that creates the object gets three conditions. The namespace must still
        // be active, and the name must still be free. For a custom resource, the CRD must also be
        // unchanged.
        let keys = CreateTransactionKeys::new(call, object, custom_kind);
        let mut txn = Txn::default();
        if let Some(namespace_key) = &keys.namespace {
            let plan_condition = |snapshot: &Snapshot| {
                namespace_lifecycle::active_namespace_condition(snapshot, attributes, namespace_key)
            };
            let namespace_is_active = self.plan_with_retry_on_latest(plan_condition).await?;
            txn.compares.push(namespace_is_active);
        }
        txn.compares.push(Compare::Absent(keys.object.clone()));
        if let Some(kind) = custom_kind {
            txn.compares.push(convert::crd_unchanged_condition(kind));
        }

        // Allocate: the objects of some kinds reserve values, such as IP addresses.
        let allocated = self.allocate(call, object, &mut txn).await?;
        let final_object = allocated.as_ref().unwrap_or(object);

        // ResourceQuotas come last, so that they count only objects that pass all other checks.
        let plan_quota = |snapshot: &Snapshot| {
            resource_quota::plan_quota_updates(snapshot, attributes, final_object)
        };
        self.plan_with_retry_on_latest(plan_quota).await?.add_to(&mut txn);

        // A dry run writes nothing. It only predicts the outcome of the commit.
        if call.options.dry_run {
            let newest = self.latest_snapshot().await?;
            if let Some(obstacle) = keys.predict_creation_failure(&newest) {
                return Ok(CreateOutcome::Blocked(obstacle));
            }
            let (bytes, _) = object::encode(call.stored, final_object, "")?;
            return Ok(CreateOutcome::Created(bytes));
        }

        // Add the object as the transaction's first write, so that the stored object is the first
        // entry in the commit's result.
        let draft = call.converter.encode_in_storage_version(final_object).await?;
        txn.writes.insert(0, Write::Put(keys.object.clone(), draft));

        // A full store rejects new objects. But many clients create an object only to ensure that
        // it exists. These clients rely on the error `AlreadyExists`, so that error has priority.
        let change = call.describe_write_for_store_quota(None, final_object);
        if let Err(store_full) = self.store_quota.admit(change, &txn).await {
            return match keys.predict_creation_failure(&self.store.snapshot()) {
                Some(obstacle) => Ok(CreateOutcome::Blocked(obstacle)),
                None => Err(store_full),
            };
        }

        match self.commit(call, txn).await {
            Ok(committed) => Ok(CreateOutcome::Created(first_written_value(&committed)?)),
            Err(StoreError::Conflict { key, .. }) => {
                let obstacle = self.diagnose_conflict(&keys, &key).await?;
                Ok(CreateOutcome::Blocked(obstacle))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Finds out why a commit failed, given the key whose condition was not met.
    async fn diagnose_conflict(
        &self,
        keys: &CreateTransactionKeys,
        failed_key: &Key,
    ) -> Result<CreationFailureCause, ApiError> {
        let obstacle = keys.explain_conflict_on_key(failed_key);

        // The transaction requires an unchanged Namespace object. So it fails after a deletion of
        // the namespace, but also after a simple modification. If the namespace still exists, a
        // retry can succeed.
        if matches!(obstacle, CreationFailureCause::NamespaceMissing) {
            let newest = self.latest_snapshot().await?;
            if newest.get(failed_key).is_some() {
                return Ok(CreationFailureCause::ConcurrentWrite);
            }
        }
        Ok(obstacle)
    }

    /// Lets the kind's allocator choose the values of a new object, and reserves them in `txn`.
    ///
    /// Returns a copy of the object that contains these values. Returns `None` if the kind has no
    /// allocator.
    async fn allocate(
        &self,
        call: &ResourceCall,
        object: &Value,
        txn: &mut Txn,
    ) -> Result<Option<Value>, ApiError> {
        let Some(allocator) = self.allocator_of(call.stored) else { return Ok(None) };
        let plan_allocation = |snapshot: &Snapshot| {
            let mut allocated = object.clone();
            let allocation = allocator.plan_create(snapshot, &mut allocated)?;
            Ok((allocation, allocated))
        };
        let (allocation, allocated) = self.plan_with_retry_on_latest(plan_allocation).await?;
        allocation.add_to(txn);
        Ok(Some(allocated))
    }

    /// Runs `plan` on this master's copy of the store. If `plan` fails, runs it again on the newest
    /// snapshot.
    ///
    /// This master's copy may lag behind. For example, another master may already have released an
    /// address that seems to be taken. So only the newest snapshot may cause an error.
    async fn plan_with_retry_on_latest<T>(
        &self,
        plan: impl Fn(&Snapshot) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        if let Ok(planned) = plan(&self.store.snapshot()) {
            return Ok(planned);
        }
        let newest = self.latest_snapshot().await?;
        plan(&newest)
    }

    /// Defaults and validates a custom resource again, after its CRD has changed. Returns the kind
    /// as the newest CRD defines it.
    async fn revalidate_with_newest_crd(
        &self,
        call: &ResourceCall,
        object: &mut Value,
    ) -> Result<Option<Kind>, ApiError> {
        self.kinds.refresh(&self.latest_snapshot().await?);

        // A catalogue entry outlives its CRD, so check that the CRD still exists.
        self.resolve_resource(&call.info).await?;
        let kind = current_custom_kind(call)?;

        let behaviour = call.stored.behaviour;
        behaviour.normalize(object).map_err(|error| ApiError::bad_request(error.to_string()))?;
        behaviour.default(object);
        let errors = behaviour.validate_create(object);
        call.reject_if_invalid(object, errors)?;
        Ok(kind)
    }

    /// Returns the 409 error which says that an object with this name already exists.
    ///
    /// If the existing object is terminating, the message gets the same prefix as in Kubernetes.
    /// Clients look for this prefix to decide whether they should retry.
    fn already_exists_error(&self, call: &ResourceCall, name: &str) -> ApiError {
        let mut error = ApiError::already_exists(call.resource.group, call.resource.plural, name);

        let entry = self.store.snapshot().get(&call.store_key(name));
        if let Some(entry) = entry
            && let Ok(existing) = object::decode_entry(&entry)
            && object::is_deleting(&existing)
        {
            error.message.insert_str(0, "object is being deleted: ");
        }
        error
    }
}

/// The outcome of one attempt to create an object.
enum CreateOutcome {
    /// The object was created. The value is the object as it is saved in the store.
    Created(Bytes),
    /// Nothing was written, because a condition of the transaction was not met.
    Blocked(CreationFailureCause),
}

/// The reason why an attempt to create an object was blocked.
enum CreationFailureCause {
    /// The object's namespace does not exist.
    NamespaceMissing,
    /// Another object already has the same name.
    NameTaken,
    /// The CRD has changed since the custom resource was validated against it.
    CrdChanged,
    /// A concurrent write took an IP address or a node port, changed a ResourceQuota's recorded
    /// usage, or modified the namespace.
    ConcurrentWrite,
}

/// The store keys that the conditions of a create transaction refer to.
struct CreateTransactionKeys {
    /// The key of the new object.
    object: Key,
    /// The key of the object's namespace, or `None` if the kind is cluster-scoped.
    namespace: Option<Key>,
    /// The key of the kind's CRD, or `None` if the kind is built in.
    crd: Option<Key>,
}

impl CreateTransactionKeys {
    fn new(call: &ResourceCall, object: &Value, custom_kind: Option<&Kind>) -> Self {
        let namespace = if call.stored.namespaced { call.info.namespace.as_str() } else { "" };
        let name = object::meta(object, "name");
        Self {
            object: key::object_key(call.stored, namespace, name).into(),
            namespace: if namespace.is_empty() {
                None
            } else {
                Some(key::namespace_key(namespace).into())
            },
            crd: custom_kind.map(|kind| crds::crd_store_key(&kind.definition().name)),
        }
    }

    /// Returns why the object could not be created. The argument is the store key of the
    /// transaction's failed condition.
    fn explain_conflict_on_key(&self, failed_key: &Key) -> CreationFailureCause {
        if *failed_key == self.object {
            CreationFailureCause::NameTaken
        } else if self.namespace.as_ref() == Some(failed_key) {
            CreationFailureCause::NamespaceMissing
        } else if self.crd.as_ref() == Some(failed_key) {
            CreationFailureCause::CrdChanged
        } else {
            CreationFailureCause::ConcurrentWrite
        }
    }

    /// Predicts whether creating the object would fail, without writing anything. It would fail if
    /// `snapshot` lacks the namespace, or already contains an object with the same name. Returns
    /// `None` in all other cases.
    fn predict_creation_failure(&self, snapshot: &Snapshot) -> Option<CreationFailureCause> {
        if let Some(namespace_key) = &self.namespace
            && snapshot.get(namespace_key).is_none()
        {
            return Some(CreationFailureCause::NamespaceMissing);
        }
        if snapshot.get(&self.object).is_some() {
            return Some(CreationFailureCause::NameTaken);
        }
        None
    }
}
