//! SPIFFE identities: certificates, their renewal, and the directory of members.

pub mod directory;

mod certificates;

pub use certificates::{Certificates, Held};

/// SPIFFE id of the API server. It names no ServiceAccount, so no node can get it.
pub const MASTER: &str = "spiffe://cluster.local/master";
