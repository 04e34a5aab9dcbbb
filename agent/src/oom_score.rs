//! Protects Skiff's own process from the kernel's OOM killer.
//!
//! Containers do not inherit the process's `oom_score_adj`, because Docker starts them. Skiff's
//! only child processes are short runs of `nft`, which must not be killed either.

use std::{fs, io};

const FILE: &str = "/proc/self/oom_score_adj";
/// The `oom_score_adj` that the kubelet uses for itself. It is lower than the value of every
/// container, but the process can still be killed.
const PROTECTED: i64 = -999;

/// Protects this process from the kernel's out-of-memory (OOM) killer. It lowers the process's
/// `oom_score_adj`, so that the kernel prefers to kill other processes. Fails without
/// `CAP_SYS_RESOURCE`.
pub fn protect() -> io::Result<()> {
    if current_oom_score_adj() <= PROTECTED {
        Ok(())
    } else {
        fs::write(FILE, PROTECTED.to_string())
    }
}

/// Returns the lowest `oom_score_adj` that a container may get. The result is above this process's
/// value, even if this process failed to lower its value.
pub(crate) fn lowest_container_oom_score_adj() -> i64 {
    (current_oom_score_adj() + 1).min(1000)
}

fn current_oom_score_adj() -> i64 {
    fs::read_to_string(FILE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
