//! Old names that earlier releases exported. They are kept so that other crates still compile.
//! Skiff's own code does not use them.

/// The old path of items that are now in [`crate::server`] and [`crate::telemetry`].
pub mod proxy {
    pub use crate::server::{Options, Proxy, Scale, TOKEN_HEADER};
    pub use crate::stats::Counters;
    pub use crate::telemetry::{Explanation, Question, RouteStats, Stats, explain};
}

/// The old path of items that are now in [`crate::table::traffic`].
pub mod policy {
    pub use crate::table::traffic::{Read, Traffic, translate};
}

impl crate::table::Pattern {
    /// The old name of [`Self::literal_prefix`], which is kept for compatibility.
    pub fn closing(expression: &str) -> Self {
        Self::literal_prefix(expression)
    }
}
