//! Names that released versions exported. Skiff's own code does not use them.

/// The C library's allocator.
pub use std::alloc::System as Allocator;

/// Runs `work`.
pub fn with_thread_cache<T>(work: impl FnOnce() -> T) -> T {
    work()
}
