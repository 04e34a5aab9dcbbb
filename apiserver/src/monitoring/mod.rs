//! Health checks, metrics and the audit log of the API server.

pub(crate) mod audit;
pub(crate) mod health;
pub(crate) mod metrics;
