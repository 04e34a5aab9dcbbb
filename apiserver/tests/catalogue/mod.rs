//! Tests every verb of every kind in the catalogue, like the "lifecycle" tests of Kubernetes.
//!
//! `samples.yaml` has one sample object for each kind, and all kinds go through the same checks. If
//! a check fails, the test records the failure and continues, so that one run reports all failures.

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
