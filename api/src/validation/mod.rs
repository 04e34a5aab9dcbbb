//! Validation rules that kinds share, with upstream's messages.
//!
//! [`meta::check_create`] and [`meta::check_update`] check the metadata of an
//! object and then run the rules of its kind. Kinds without rules of their own use
//! [`generic_create`] and [`generic_update`]. [`names`] has the formats of names.
//!
//! Rules that need other objects, such as quotas, are admission plug-ins.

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

pub use self::meta::{MetaRules, generic_create, generic_update};
