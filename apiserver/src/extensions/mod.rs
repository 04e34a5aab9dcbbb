//! The APIs beyond the built-in kinds, such as CRDs and aggregated APIs, and the client that calls
//! the servers behind them.

pub(crate) mod aggregation;
pub(crate) mod conversion_webhook;
pub(crate) mod crds;
pub(crate) mod resource_metrics;
pub(crate) mod service_client;
