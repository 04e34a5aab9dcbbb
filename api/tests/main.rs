//! Tests of the public functions, against models and samples.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod growth;
mod old_versions;
mod patch_model;
