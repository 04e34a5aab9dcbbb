//! Limits the effect of a panic to the piece of work that caused it.
//!
//! [`catch`] and [`guard`] are panic boundaries. They turn a panic into an error, log the panic
//! together with the affected object, and count it. The caller then responds with HTTP status 500
//! or retries after a [`Backoff`]. The caller must also discard the state that the work was
//! changing. State that outlives the work must be changed in single steps, or inside [`fatal`].
//!
//! After [`install`] has been called, every panic outside a boundary aborts the process. Otherwise,
//! a task could die without being restarted, and the process would look healthy but do nothing. The
//! store's threads rely on this abort.
//!
//! Stack overflows and failed allocations cannot be caught, and always abort the process. Limits on
//! the input prevent them.

mod backoff;
mod guard;
mod planted;
mod report;

pub use backoff::{Backoff, keep_running};
pub use guard::{Guarded, catch, catch_expected, fatal, guard, install, spawn_blocking, subtask};
pub use planted::plant;
pub use report::{LOG_MESSAGE, METRIC, Panicked, Work, metric};

#[cfg(test)]
mod tests;
