//! Protects Skiff's own process from the kernel's OOM killer.
//!
//! Containers do not inherit the adjustment, since Docker starts them. The only children
//! are short runs of `nft`, which must not be killed either.

use std::{fs, io};

const FILE: &str = "/proc/self/oom_score_adj";
/// The kubelet's adjustment: below that of every container, but still killable.
const PROTECTED: i64 = -999;

/// Lowers this process's adjustment. Fails without `CAP_SYS_RESOURCE`.
pub fn protect() -> io::Result<()> {
    if current_oom_score_adj() <= PROTECTED {
        Ok(())
    } else {
        fs::write(FILE, PROTECTED.to_string())
    }
}

/// The lowest adjustment for containers: above this process's, even if that is unprotected.
pub(crate) fn least_for_containers() -> i64 {
    (current_oom_score_adj() + 1).min(1000)
}

fn current_oom_score_adj() -> i64 {
    fs::read_to_string(FILE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
