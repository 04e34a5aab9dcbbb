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
const BURST_START_BYTES: u64 = 1 << 20;
const TRIM_AFTER_BYTES: u64 = 16 << 20;

/// A burst is over when less than [`LITTLE`] was used within this time.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const QUIET_BYTES: u64 = 1 << 20;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    /// The most arenas: for the first thread, for each of the runtime's two, and
    /// one for all that come and go.
    const MAX_ARENAS: libc::c_int = 4;

    /// Free bytes at the end of an arena that are kept, and the size from which a
    /// block is returned as soon as it is freed. Left alone, both grow with the
    /// largest block that was ever freed, up to 64 and 32 MiB.
    const TRIM_THRESHOLD_BYTES: libc::c_int = 2 << 20;
    const MMAP_THRESHOLD_BYTES: libc::c_int = 1 << 20;

    pub(super) fn limit_arenas() {
        // SAFETY: takes no pointer, and a thread that has an arena keeps it. Every
        // glibc since 2.10 knows the parameter; one that did not would say so and
        // change nothing. The same holds for the others.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, MAX_ARENAS);
            libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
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
    static RECORDED_BYTES: AtomicU64 = AtomicU64::new(0);
    static UNTRIMMED_BYTES: AtomicU64 = AtomicU64::new(0);
    static IS_THREAD_WAITING: AtomicBool = AtomicBool::new(false);
    let before = RECORDED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
    if before + (bytes as u64) < BURST_START_BYTES
        || IS_THREAD_WAITING.swap(true, Ordering::Relaxed)
    {
        return;
    }
    let trim_after_burst = || {
        loop {
            let before = RECORDED_BYTES.load(Ordering::Relaxed);
            std::thread::sleep(QUIET_PERIOD);
            if RECORDED_BYTES.load(Ordering::Relaxed) - before < QUIET_BYTES {
                break;
            }
        }
        let used = RECORDED_BYTES.swap(0, Ordering::Relaxed);
        let should_trim =
            UNTRIMMED_BYTES.fetch_add(used, Ordering::Relaxed) + used >= TRIM_AFTER_BYTES;
        IS_THREAD_WAITING.store(false, Ordering::Relaxed);
        if should_trim {
            UNTRIMMED_BYTES.store(0, Ordering::Relaxed);
            trim();
        }
    };
    if std::thread::Builder::new().name("skiff-malloc".into()).spawn(trim_after_burst).is_err() {
        // The next one tries again.
        IS_THREAD_WAITING.store(false, Ordering::Relaxed);
    }
}
