//! API versions and kinds that Kubernetes has dropped and old manifests still use.
//!
//! `dropped` lists the group versions with their replacements, `legacy` makes
//! catalogue entries from that list, and `convert` rewrites objects between
//! versions. `without_successor` has the kinds without a replacement.

pub(crate) mod convert;
mod dropped;
mod legacy;
mod without_successor;

pub(crate) use legacy::{dropped_version_entries, dropped_version_outlines};
pub(crate) use without_successor::ENTRIES as KEPT;
