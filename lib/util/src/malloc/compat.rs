//! Keeps the names that released versions of this crate export. Skiff's own code does not use them.

/// The C library's allocator.
pub use std::alloc::System as Allocator;

/// Calls `work` and returns its result. This function exists only for compatibility with released
/// versions.
pub fn with_thread_cache<T>(work: impl FnOnce() -> T) -> T {
    work()
}
