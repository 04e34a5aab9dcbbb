//! Flags that limit the size of a master's store and the number of watches for each user.

use anyhow::Context;
use clap::{Args, value_parser};
use skiff_api::quantity::Quantity;
use skiff_apiserver::config::Limits;

/// The flags that limit the size of the store and the number of watches.
#[derive(Debug, Clone, Args)]
pub(crate) struct LimitArgs {
    /// Maximum total size of the stored objects [default: depends on the memory]
    ///
    /// When the store reaches this size, new objects are refused. The default is an eighth of the
    /// first master's memory, but at most 2Gi. A store that is already large gets a higher default.
    #[arg(long, value_name = "SIZE", env = "SKIFF_STORE_QUOTA", value_parser = parse_quota_size)]
    store_quota: Option<u64>,
    /// Maximum number of watches that one user may have open on this master [default: 10000]
    #[arg(long, value_name = "N", env = "SKIFF_MAX_WATCHES_PER_USER",
          value_parser = value_parser!(u32).range(1..))]
    max_watches_per_user: Option<u32>,
}

impl LimitArgs {
    /// Returns the limits of an API server on this machine.
    pub(crate) fn for_this_machine(&self) -> Limits {
        let watches = self.max_watches_per_user.map(|watches| watches as usize);
        Limits {
            store_bytes: self.store_quota,
            watches_per_user: watches.unwrap_or(Limits::default().watches_per_user),
            memory_bytes: skiff_agent::node::memory_bytes(),
        }
    }
}

/// Parses a size such as `8Gi` into bytes. A size below 1Mi is refused, because it must be a
/// mistake in the unit, such as `500m`.
fn parse_quota_size(text: &str) -> anyhow::Result<u64> {
    let bytes = text.parse().ok().map(Quantity::bytes).filter(|bytes| *bytes >= 1 << 20);
    bytes.map(i64::unsigned_abs).context("expected a size of at least 1Mi, such as 512Mi or 8Gi")
}
