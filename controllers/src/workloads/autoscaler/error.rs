//! The reasons why a metric asks for no number of replicas. The messages are upstream's.

use std::sync::Arc;

use crate::framework::error::chain;
use crate::workloads::scale::ScaleError;

#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    /// All resource metrics of an autoscaler share one request, and so its error.
    #[error("unable to get metrics for resource {0}: {1}")]
    Resource(String, Arc<FetchError>),
    #[error("unable to get metric {0}: {1}")]
    Custom(String, FetchError),
    #[error("unable to get external metric {0}: {1}")]
    External(String, FetchError),
    /// The error for the metric of an object, with the object's kind and name.
    #[error("{0} (of {1})")]
    OfObject(Box<Self>, String),
    #[error(transparent)]
    DescribedKind(#[from] ScaleError),
    /// The autoscaler, its pods or the readings do not allow a computation.
    #[error("{0}")]
    Unusable(String),
}

impl From<&str> for MetricError {
    fn from(message: &str) -> Self {
        Self::Unusable(message.to_owned())
    }
}

/// A failed request to one of the metrics APIs: `resource`, `custom` or `external`.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("unable to fetch metrics from {} metrics API: {}", .0, chain(.1))]
    Request(&'static str, kube::Error),
    #[error("unable to fetch metrics from {0} metrics API: {1}")]
    Uri(&'static str, http::Error),
    #[error("unable to fetch metrics from {0} metrics API: no answer in time")]
    Timeout(&'static str),
    #[error("no metrics returned from {0} metrics API")]
    Empty(&'static str),
}
