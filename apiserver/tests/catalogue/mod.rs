//! Tests every verb of every kind in the catalogue, as upstream's "lifecycle" tests.
//!
//! `samples.yaml` has one sample per kind, and the checks are the same for all. A failed
//! check is recorded and the test continues, so that one run reports all failures.

mod api_versions;
mod bodies;
mod empty_values;
mod extremes;
mod findings;
mod isolation;
mod lifecycle;
mod old_manifests;
mod samples;
mod shapes;
mod stored;
