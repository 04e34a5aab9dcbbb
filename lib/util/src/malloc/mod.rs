//! Returns freed memory to the operating system. It limits the number of glibc's memory pools
//! (arenas), and trims them after a burst of allocations.
//!
//! By default, glibc returns only the free memory at the end of an arena. A burst of allocations
//! leaves free blocks between blocks that are still in use. So [`record_work`] counts allocated
//! bytes, and calls [`trim`] when the burst is over. With a C library other than glibc, this module
//! sets no limit and trims nothing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Callers report their short-lived allocations to `record_work`. When these add up to this many
/// bytes, a background thread starts. It waits until the process is quiet again, and may then
/// return freed memory to the operating system.
const BURST_START_BYTES: u64 = 1 << 20;
/// Callers must report this many bytes of short-lived allocations before freed memory is returned
/// to the operating system again.
const TRIM_AFTER_BYTES: u64 = 16 << 20;

/// Freed memory is returned to the operating system only when the process is quiet. It counts as
/// quiet if callers report fewer than [`QUIET_BYTES`] bytes of allocations within this period.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
const QUIET_BYTES: u64 = 1 << 20;

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    /// The maximum number of glibc arenas: one for the main thread, one for each of the runtime's
    /// two threads, and one for all short-lived threads.
    const MAX_ARENAS: libc::c_int = 4;

    /// The number of free bytes that glibc keeps at the end of an arena. By default, this limit
    /// grows with the largest block that was ever freed, up to 64 MiB.
    const TRIM_THRESHOLD_BYTES: libc::c_int = 2 << 20;
    /// A block of at least this size is returned to the system as soon as it is freed. By default,
    /// this limit grows with the largest block that was ever freed, up to 32 MiB.
    const MMAP_THRESHOLD_BYTES: libc::c_int = 1 << 20;

    pub(super) fn limit_arenas() {
        // SAFETY: `mallopt` takes no pointer, and a thread that already has an arena keeps it.
        // Every glibc since 2.10 supports `M_ARENA_MAX`. A glibc that did not support one of these
        // parameters would report that and change nothing.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, MAX_ARENAS);
            libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
        }
    }

    pub(super) fn return_free_memory_to_os() {
        // SAFETY: `malloc_trim` takes no pointer. It touches only the allocator's free pages, while
        // it holds the allocator's locks.
        unsafe { libc::malloc_trim(0) };
    }
}

/// Limits the number of glibc's memory pools (arenas). Call this function before any thread starts.
///
/// By default, each new thread gets a separate arena, up to eight per core. Other threads then
/// cannot reuse the memory that a short-lived thread has freed in its arena.
pub fn limit_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::limit_arenas();
}

/// Returns freed memory to the operating system, which takes about one millisecond per 20 MB. Call
/// this function after rare work that needed a lot of memory.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::return_free_memory_to_os();
}

/// Records that a request or response allocates `bytes` bytes for a short time. After a burst of
/// such allocations and a few quiet seconds, freed memory is returned to the system.
///
/// A call usually costs only one atomic addition. A background thread exists only during a burst.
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
        // The thread could not be started, so let the next call try again.
        IS_THREAD_WAITING.store(false, Ordering::Relaxed);
    }
}
