//! Old names that earlier releases exported. They are kept so that other crates still compile.
//! Skiff's own code does not use them.

/// Re-exports items of [`crate::server`] and [`crate::telemetry`] under the module name that
/// earlier releases used, so that old imports still compile.
pub mod proxy {
    pub use crate::server::{Options, Proxy, Scale, TOKEN_HEADER};
    pub use crate::stats::Counters;
    pub use crate::telemetry::{Explanation, Question, RouteStats, Stats, explain};
}

/// Re-exports items of [`crate::table::traffic`] under the module name that earlier releases used,
/// so that old imports still compile.
pub mod policy {
    pub use crate::table::traffic::{Read, Traffic, translate};
}

impl crate::table::Pattern {
    /// Only calls [`Self::literal_prefix`]. Earlier releases named that function `closing`, and
    /// this alias exists so that old callers still compile. It closes nothing.
    pub fn closing(expression: &str) -> Self {
        Self::literal_prefix(expression)
    }
}
