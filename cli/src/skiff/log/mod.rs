//! Filters and formats the log that `skiff` writes to standard error.

pub(crate) mod fields;
pub(crate) mod filter;
pub(crate) mod json;
pub(crate) mod terminal;
