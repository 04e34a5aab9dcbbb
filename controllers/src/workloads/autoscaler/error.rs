//! The errors that keep an autoscaler from computing a number of replicas. The messages follow
//! those of Kubernetes.

use std::sync::Arc;

use skiff_api::reasons;
use skiff_api::selector::SelectorError;

use crate::framework::error::chain;
use crate::framework::meta::Key;
use crate::workloads::scale::ScaleError;

/// The reason why the pods of an autoscaler's target cannot be selected.
#[derive(Debug, thiserror::Error)]
pub(super) enum SelectionError {
    #[error("the HPA target's scale is missing a selector")]
    Missing,
    #[error("couldn't convert selector into a corresponding internal selector object: {0}")]
    Invalid(SelectorError),
    /// The autoscaler `other` also scales one of the pods.
    #[error(
        "pods by selector {selector} are controlled by more than one HPA (e.g. [{own} {other}])"
    )]
    Ambiguous { selector: String, own: Key, other: Key },
}

impl SelectionError {
    /// Returns the reason for the condition `ScalingActive`.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Missing | Self::Invalid(_) => "InvalidSelector",
            Self::Ambiguous { .. } => reasons::AMBIGUOUS_SELECTOR,
        }
    }
}

/// The reason why a metric cannot recommend a number of replicas.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError {
    /// The usage of a resource cannot be fetched. All resource metrics of an autoscaler share one
    /// request, so they also share its error.
    #[error("unable to get metrics for resource {0}: {1}")]
    Resource(String, Arc<FetchError>),
    #[error("unable to get metric {0}: {1}")]
    Custom(String, FetchError),
    #[error("unable to get external metric {0}: {1}")]
    External(String, FetchError),
    /// The metric of an object cannot be fetched. The string contains the object's kind and name.
    #[error("{0} (of {1})")]
    OfObject(Box<Self>, String),
    /// A metric can refer to an object, such as an Ingress. API discovery could not find the
    /// resource for that object's kind.
    #[error(transparent)]
    DescribedKind(#[from] ScaleError),
    /// The number of replicas cannot be computed from the autoscaler's spec, its pods and the
    /// readings.
    #[error("{0}")]
    Unusable(String),
}

impl From<&str> for MetricError {
    fn from(message: &str) -> Self {
        Self::Unusable(message.to_owned())
    }
}

/// A failed request to one of the metrics APIs. The string in each variant says which API it was:
/// `resource`, `custom` or `external`.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("unable to fetch metrics from {} metrics API: {}", .0, chain(.1))]
    Request(&'static str, kube::Error),
    #[error("unable to fetch metrics from {0} metrics API: {1}")]
    Uri(&'static str, http::Error),
    #[error("unable to fetch metrics from {0} metrics API: the API did not respond in time")]
    Timeout(&'static str),
    #[error("no metrics returned from {0} metrics API")]
    Empty(&'static str),
}
