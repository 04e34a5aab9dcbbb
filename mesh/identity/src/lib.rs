//! SPIFFE identities: certificates, their renewal, and the directory of members.

pub mod directory;

mod certificates;
mod outage;

pub use certificates::{Certificates, Held};
pub use outage::warn_seldom;
