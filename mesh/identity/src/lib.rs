//! SPIFFE identities: certificates, their renewal, and the directory of members.

pub mod directory;

mod certificates;

pub use certificates::{Certificates, Held};
