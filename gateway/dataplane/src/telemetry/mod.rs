//! Reports on the proxy's traffic with metrics, an access log, and explanations of how a request is
//! routed.

pub(crate) mod access_log;
pub(crate) mod consumers;
mod explain;
pub(crate) mod metrics;
pub mod observer;
pub(crate) mod tunnels;

pub use consumers::ConsumerStats;
pub use explain::{Explanation, Question, explain};
pub use metrics::RouteStats;

pub use crate::stats::Stats;
