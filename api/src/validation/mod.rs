//! Validation rules that many kinds share. The error messages are the same as in Kubernetes.
//!
//! [`meta::check_create`] and [`meta::check_update`] check the metadata of an object, and then run
//! the rules of the object's kind. A kind without specific rules uses [`generic_create`] and
//! [`generic_update`]. The module [`names`] checks the formats of names.
//!
//! Rules that need to read other objects, such as quotas, are implemented as admission plug-ins.

pub(crate) mod condition;
pub(crate) mod count;
pub mod cron;
pub(crate) mod lists;
pub mod meta;
pub mod names;
pub(crate) mod ratchet;
pub(crate) mod webhook;

#[cfg(test)]
mod tests;

pub(crate) use self::meta::{MetaRules, generic_create, generic_update};
