//! Field ownership (`metadata.managedFields`) and server-side apply.
//!
//! A *field manager* is a client that writes an object. Every write makes its manager the only
//! owner of the fields that the write changes ([`compare`]).
//!
//! In a server-side apply, the manager sends a *configuration*, and then owns exactly the fields in
//! that configuration. These fields are merged into the object. Fields that were only in the
//! manager's previous configuration are removed, unless another manager owns them. Changing a field
//! that another manager owns is a conflict ([`Managers::apply`]).
//!
//! The rules are those of Kubernetes' `structured-merge-diff` and
//! `apimachinery/pkg/util/managedfields`, with two simplifications:
//! - Fields are tracked by their names in the stored version. They are renamed only when an entry
//!   of another version is read or written.
//! - A field that a manager drops from its configuration is kept if anything below the field has an
//!   owner.
//!
//! Read the modules in this order: `element`, `set`, `types`, `tree` (which parts of a value can
//! have separate owners), `fields`, `compare`, `merge`, `managers`, `last_applied`.

mod element;
mod set;
mod tree;
mod types;

mod check;
mod compare;
mod fields;
mod merge;
mod overlay;

mod last_applied;
mod managers;
mod renamed;

#[cfg(test)]
mod tests;

pub use check::{SchemaMismatch, check};
pub use compare::{Changes, compare};
pub use element::Element;
pub(crate) use fields::fields;
pub use last_applied::{KUBECTL, LAST_APPLIED, allowed_conflicts, sync_last_applied};
pub use managers::{Conflict, Managers, OnConflict, Writer};
pub use overlay::{OverlayError, overlay};
pub use set::FieldSet;
pub use types::{FieldTypes, Type};
