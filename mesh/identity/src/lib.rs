//! The identities of mesh members, in the form that the SPIFFE standard defines.
//!
//! This crate obtains and renews the members' certificates. Its directory tells which pod, and so
//! which identity, is at each address.

pub mod directory;

mod certificates;
mod outage;

pub use certificates::{Certificates, Held};
pub use outage::warn_seldom;
