//! Support for old API versions and kinds. Kubernetes has dropped them, but old manifests still use
//! them.
//!
//! - `dropped` lists the dropped group versions and their replacements.
//! - `legacy` builds catalogue entries from that list.
//! - `convert` converts objects between versions.
//! - `without_successor` contains the dropped kinds that have no replacement.

pub(crate) mod convert;
mod dropped;
mod legacy;
mod without_successor;

pub(crate) use legacy::{
    resource_summaries_for_removed_versions, resources_for_removed_api_versions,
};
pub(crate) use without_successor::ENTRIES as KEPT;
