//! Custom resources: kinds that CustomResourceDefinitions add to the API.
//!
//! A custom kind is an entry of the catalogue like a built-in one. Its behaviour is
//! data: the schema decides about unknown fields, defaults and valid values.
//!
//! Reading order: `definition` (the parts of a definition), `schema` and its uses
//! `prune`, `default` and `validate`, then `kind` and `entries`, which put them into the
//! catalogue. `structural` and `conditions` are about the definitions themselves, and
//! `rules` has their CEL expressions.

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

/// Condition of a definition whose kind is served.
pub const ESTABLISHED: &str = "Established";
/// Condition of a definition whose names are free.
pub const NAMES_ACCEPTED: &str = "NamesAccepted";
/// Condition of a definition that is being deleted.
pub const TERMINATING: &str = "Terminating";
/// Finalizer that removes the objects of a kind before its definition.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

#[cfg(test)]
mod tests;
