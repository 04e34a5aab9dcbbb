//! The flag `skiff server --api-only`, which runs only the API server, so that an operator can be
//! tested against it.

use std::path::Path;

use anyhow::ensure;
use clap::{Arg, ArgAction, ArgMatches};

use super::{DATA_DIR, ServerArgs};

const FLAG: &str = "api-only";

/// Defines the flag `--api-only`. The flag is not a field of `ServerArgs`, because a new field
/// would break other crates that construct `ServerArgs` with a struct literal.
pub(crate) fn api_only_flag() -> Arg {
    Arg::new(FLAG)
        .long(FLAG)
        .env("SKIFF_API_ONLY")
        .action(ArgAction::SetTrue)
        .help("Run only the API server, to test an operator against it")
        .long_help(
            "Run only the API server, to test an operator against it\n\n\
             The server listens on 127.0.0.1 by default, and does not need root. It needs a \
             --data-dir that no real cluster uses. The scheduler and the controllers do not \
             run, and Skiff's own objects are not created.",
        )
}

pub(crate) fn has_api_only_flag(given: &ArgMatches) -> bool {
    given.try_get_one(FLAG).ok().flatten() == Some(&true)
}

/// `--api-only` is for tests, and must not touch a real cluster. Fails if it is combined with
/// `--join` or `--store`. Also fails if the data directory is the default one, or contains a real
/// cluster.
pub(crate) fn require_separate_test_store(args: &ServerArgs) -> anyhow::Result<()> {
    let dir = &args.common.data_dir;
    ensure!(
        args.join.is_none() && args.cluster.store.store.is_none(),
        "--{FLAG} has a store of its own, so it cannot be combined with --join or --store"
    );
    ensure!(
        dir != Path::new(DATA_DIR) && !skiff_lifecycle::disk::has_real_cluster(dir),
        "{} belongs to a real cluster; give --{FLAG} a new --data-dir, such as $(mktemp -d)",
        dir.display()
    );
    Ok(())
}
