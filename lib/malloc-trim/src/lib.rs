//! Returns freed memory to the system: glibc's arena limit, and trimming after a burst.
//!
//! By itself glibc returns only memory that is free at the end of an arena. A
//! burst leaves free blocks between live ones, so [`record_work`] counts bytes
//! and calls [`trim`] once the burst is over. With another C library there is
//! no limit and no trimming.

mod compat;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub use compat::{Allocator, with_thread_cache};

/// Bytes of work that begin a burst, and those of all bursts between two trims.
const BURST: u64 = 1 << 20;
const TRIM_AFTER: u64 = 16 << 20;

/// A burst is over when less than [`LITTLE`] was used within this time.
const QUIET: Duration = Duration::from_secs(5);
const LITTLE: u64 = 1 << 20;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    /// The most arenas: for the first thread, for each of the runtime's two, and
    /// one for all that come and go.
    const ARENAS: libc::c_int = 4;

    /// Free bytes at the end of an arena that are kept, and the size from which a
    /// block is returned as soon as it is freed. Left alone, both grow with the
    /// largest block that was ever freed, up to 64 and 32 MiB.
    const KEPT: libc::c_int = 2 << 20;
    const LARGE: libc::c_int = 1 << 20;

    pub(super) fn limit_arenas() {
        // SAFETY: takes no pointer, and a thread that has an arena keeps it. Every
        // glibc since 2.10 knows the parameter; one that did not would say so and
        // change nothing. The same holds for the others.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, ARENAS);
            libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT);
            libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE);
        }
    }

    pub(super) fn trim() {
        // SAFETY: takes no pointer and touches only the allocator's own free
        // pages, under its own locks.
        unsafe { libc::malloc_trim(0) };
    }
}

/// Limits the number of arenas. Call it before any thread starts. By default
/// each new thread gets an arena of its own, up to eight per core, and memory
/// that a short-lived thread freed there cannot be used by others.
pub fn limit_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::limit_arenas();
}

/// Returns freed memory to the system, in about a millisecond per 20 MB. Call it
/// after rare work that needed much memory.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::trim();
}

/// Counts bytes that a request or response allocates for a short time. Some quiet
/// seconds after a burst of them, memory is trimmed.
/// Costs one addition; a thread exists only during a burst.
pub fn record_work(bytes: usize) {
    static USED: AtomicU64 = AtomicU64::new(0);
    static UNTRIMMED: AtomicU64 = AtomicU64::new(0);
    static WAITING: AtomicBool = AtomicBool::new(false);
    let before = USED.fetch_add(bytes as u64, Ordering::Relaxed);
    if before + (bytes as u64) < BURST || WAITING.swap(true, Ordering::Relaxed) {
        return;
    }
    let wait = || {
        loop {
            let before = USED.load(Ordering::Relaxed);
            std::thread::sleep(QUIET);
            if USED.load(Ordering::Relaxed) - before < LITTLE {
                break;
            }
        }
        let used = USED.swap(0, Ordering::Relaxed);
        let is_large = UNTRIMMED.fetch_add(used, Ordering::Relaxed) + used >= TRIM_AFTER;
        WAITING.store(false, Ordering::Relaxed);
        if is_large {
            UNTRIMMED.store(0, Ordering::Relaxed);
            trim();
        }
    };
    if std::thread::Builder::new().name("skiff-malloc".into()).spawn(wait).is_err() {
        // The next one tries again.
        WAITING.store(false, Ordering::Relaxed);
    }
}
