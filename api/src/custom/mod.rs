//! Custom resources: the kinds that CustomResourceDefinitions (CRDs) add to the API.
//!
//! A custom kind is an entry of the catalogue, just like a built-in kind. But its behaviour comes
//! from data instead of code. The CRD's schema decides which fields are unknown, which defaults are
//! set and which values are valid.
//!
//! Read the modules in this order:
//! 1. `definition` contains the parts of a CRD.
//! 2. `schema` compiles a schema, which `prune`, `default` and `validate` then apply to objects.
//! 3. `kind` and `entries` put these parts into the catalogue.
//!
//! `structural` validates the schemas of CRDs, and `conditions` computes the status of CRDs.
//! `rules` compiles and evaluates their CEL validation rules.

mod definition;
pub mod schema;

mod default;
mod embedded;
pub(crate) mod format;
mod keyed;
pub(crate) mod nested;
mod prune;
pub mod validate;

mod entries;
mod kind;
pub(crate) mod openapi;

pub mod conditions;
pub mod rules;
pub(crate) mod structural;

pub use default::{MAX_OBJECT_BYTES, default, least_bytes};
pub use definition::{Definition, Names, Source};
pub use entries::Entries;
pub use kind::Kind;
pub use prune::prune;

/// The type of a CRD condition. It is true when the API server serves the CRD's kind.
pub const ESTABLISHED: &str = "Established";
/// The type of a CRD condition. It is true when no other CRD uses any of the CRD's names.
pub(crate) const NAMES_ACCEPTED: &str = "NamesAccepted";
/// Type of the CRD condition that is true while the CRD is being deleted.
pub const TERMINATING: &str = "Terminating";
/// The finalizer that keeps a CRD until all of its custom resources have been deleted.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

#[cfg(test)]
mod tests;
