//! Reads and writes text formats in the same way as Kubernetes does.
//!
//! Each format has one reader in Skiff, so that all components accept the same input.

pub mod duration;
pub mod json;
pub mod yaml;
