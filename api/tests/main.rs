//! Integration tests for the public functions of this crate. They compare the results with
//! reference models and with samples.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod growth;
mod old_versions;
mod patch_model;
