//! SPIFFE identities: certificates, their renewal, and the directory of members.

pub mod directory;

mod certificates;
mod outage;

pub use certificates::{Certificates, Held};
pub use outage::warn_seldom;

/// SPIFFE id of the API server. It names no ServiceAccount, so no node can get it.
pub const MASTER: &str = "spiffe://cluster.local/master";
