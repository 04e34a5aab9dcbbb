//! Flags that limit the size of a master's store and the number of watches for each user.

use anyhow::Context;
use clap::{Arg, ArgMatches, value_parser};
use skiff_api::quantity::Quantity;
use skiff_apiserver::config::Limits;

const STORE_QUOTA_FLAG: &str = "store-quota";
const MAX_WATCHES_FLAG: &str = "max-watches-per-user";

/// Defines the flags `--store-quota` and `--max-watches-per-user`. They are not fields of
/// `ClusterArgs`, because a new field would break other crates that construct `ClusterArgs` with a
/// struct literal.
pub(crate) fn flags() -> [Arg; 2] {
    let flag = |name| Arg::new(name).long(name);
    [
        flag(STORE_QUOTA_FLAG)
            .value_name("SIZE")
            .env("SKIFF_STORE_QUOTA")
            .value_parser(parse_quota_size)
            .help("Maximum total size of the stored objects [default: depends on the memory]")
            .long_help(
                "Maximum total size of the stored objects [default: depends on the memory]\n\n\
                 When the store reaches this size, new objects are refused. The default is an \
                 eighth of the first master's memory, but at most 2Gi. A store that is already \
                 large gets a higher default.",
            ),
        flag(MAX_WATCHES_FLAG)
            .value_name("N")
            .env("SKIFF_MAX_WATCHES_PER_USER")
            .value_parser(value_parser!(u32).range(1..))
            .help(
                "Maximum number of watches that one user may have open on this master [default: \
                 10000]",
            ),
    ]
}

/// Reads the limits from the command line of `skiff up` or `skiff server`.
pub(crate) fn read_limits(skiff: &ArgMatches) -> Limits {
    let memory_bytes = skiff_agent::node::memory_bytes();
    let mut limits = Limits { memory_bytes, ..Limits::default() };
    let Some((_, given)) = skiff.subcommand() else { return limits };
    limits.store_bytes = given.get_one(STORE_QUOTA_FLAG).copied();
    if let Some(watches) = given.get_one::<u32>(MAX_WATCHES_FLAG) {
        limits.watches_per_user = *watches as usize;
    }
    limits
}

/// Parses a size such as `8Gi` into bytes. A size below 1Mi is refused, because it must be a
/// mistake in the unit, such as `500m`.
fn parse_quota_size(text: &str) -> anyhow::Result<u64> {
    let bytes = text.parse().ok().map(Quantity::bytes).filter(|bytes| *bytes >= 1 << 20);
    bytes.map(i64::unsigned_abs).context("expected a size of at least 1Mi, such as 512Mi or 8Gi")
}
