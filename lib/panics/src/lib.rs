//! Confines a panic to the piece of work that caused it.
//!
//! [`catch`] and [`guard`] turn a panic into an error, log it with its object and count it.
//! The caller answers 500 or retries after a [`Backoff`], and discards the state that the
//! work was changing. State that outlives the work must be changed in single steps, or
//! within [`fatal`].
//!
//! After [`install`], any other panic aborts the process: a task that nobody restarts would
//! leave a program that looks healthy and does nothing. The store's threads rely on that.
//!
//! Left out: stack overflows and failed allocations, which always abort. Limits on input
//! prevent those.

mod backoff;
mod guard;
mod planted;
mod report;

pub use backoff::{Backoff, keep_running};
pub use guard::{Guarded, catch, fatal, guard, install, spawn_blocking, subtask};
pub use planted::plant;
pub use report::{LOG_MESSAGE, METRIC, Panicked, Work, metric};

#[cfg(test)]
mod tests;
