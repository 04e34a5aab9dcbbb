//! Checks that the program `nft` can read the machine's rules. It crashes if a newer `nft` has
//! created a set.

use skiff_network_host::nft::{self, CRASH_CAUSE, CRASH_CURE, NftError};

use super::finding::Finding;

/// Returns an error if `nft` crashes. The check of the firewall reports all other failures.
pub(super) async fn check_nft_reads_rules() -> Option<Finding> {
    let Err(NftError::Crashed { signal }) = nft::observe(&["--terse", "list", "ruleset"]).await
    else {
        return None;
    };
    let message = format!("nft crashes with {signal} when it reads the rules; {CRASH_CAUSE}");
    Some(Finding::error("nft", message, CRASH_CURE))
}
