//! Observability: metrics, the access log, and explanations of routing.

pub(super) mod access_log;
pub(super) mod explain;
pub(super) mod metrics;
