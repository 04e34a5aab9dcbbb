//! Field ownership (`metadata.managedFields`) and server-side apply.
//!
//! Every write makes its client the only owner of the fields that it changes
//! ([`compare`]). The applier of a configuration owns exactly the fields in it:
//! they are merged into the object, and fields that only its last configuration
//! has are removed unless they have another owner. Changing a field of another
//! owner is a conflict ([`Managers::apply`]).
//!
//! The rules are those of upstream's structured-merge-diff and of
//! `apimachinery/pkg/util/managedfields`, with two simplifications. Fields are
//! tracked by their names in the stored version, and only renamed for the
//! entries of other versions. A field that an applier drops is kept if anything
//! below it has an owner.
//!
//! Reading order: `element`, `set`, `types`, `tree` (units of ownership), `fields`,
//! `compare`, `merge`, `managers`, `last_applied`.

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

pub use check::check;
pub use compare::{Changes, compare};
pub use element::Element;
pub use fields::fields;
pub use last_applied::{KUBECTL, LAST_APPLIED, allowed_conflicts, sync_last_applied};
pub use managers::{Conflict, Managers, Operation, Writer};
pub use overlay::overlay;
pub use set::FieldSet;
pub use types::{FieldTypes, Type};
