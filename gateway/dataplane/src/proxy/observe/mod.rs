//! Observability: metrics, the access log, and explanations of routing.

pub(super) mod access_log;
pub(crate) mod explain;
pub(super) mod metrics;
