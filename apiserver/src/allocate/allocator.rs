//! The hooks of a kind whose objects reserve values that no other object may have, such as the
//! cluster IPs of Services.
//!
//! The other hooks of a kind are in the catalogue. These hooks cannot be there, because they read
//! the store.

use serde_json::Value;
use skiff_store::{Compare, Snapshot, Txn, Write};

use crate::error::ApiError;

/// Chooses the values that the objects of one kind reserve, and plans the writes that reserve and
/// release them.
pub(crate) trait Allocator: Sync {
    /// Completes an update before it is validated, so that the object keeps the values of `old`
    /// that the client has omitted.
    fn carry_over(&self, object: &mut Value, old: &Value);

    /// Fills in the values of a new object, and returns the writes that reserve them.
    fn plan_create(
        &self,
        snapshot: &Snapshot,
        object: &mut Value,
    ) -> Result<AllocationPlan, ApiError>;

    /// Fills in the missing values of an updated object. Returns the writes that reserve its new
    /// values, and release the values that only `old` has. Call [`Self::carry_over`] first.
    fn plan_update(
        &self,
        snapshot: &Snapshot,
        object: &mut Value,
        old: &Value,
    ) -> Result<AllocationPlan, ApiError>;

    /// Returns the writes that must accompany the removal of an object from the store.
    fn plan_removal(&self, snapshot: &Snapshot, object: &Value) -> AllocationPlan;

    /// Returns the writes that release the values of a stored object that cannot be parsed. `owner`
    /// is the object's `namespace/name`.
    fn plan_release_by_owner(&self, snapshot: &Snapshot, owner: &str) -> AllocationPlan;
}

/// The conditions and writes that reserve or release something for an object, such as a cluster IP
/// or a part of a quota. They must be in the same transaction as the write of the object.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AllocationPlan {
    pub(crate) compares: Vec<Compare>,
    pub(crate) writes: Vec<Write>,
}

impl AllocationPlan {
    /// Adds the conditions and writes in `self` to the store transaction `txn`, so that they are
    /// committed together with the object.
    pub(crate) fn add_to(self, txn: &mut Txn) {
        txn.compares.extend(self.compares);
        txn.writes.extend(self.writes);
    }
}
