//! Tests that generate pages of the manual's reference from the data in Skiff's code.
//!
//! `make reference` rewrites the pages. Some parts of the reference can be read only from the
//! source text, and `tests/structure` generates those parts.

mod commands;
#[path = "../../../tests/structure/generated.rs"]
mod generated;
mod kinds;
mod state_metrics;
