//! Arithmetic on times that cannot panic, and a notification when the clock is set.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod arithmetic;
mod watch;

pub use arithmetic::{after, earlier, elapsed, later, left, signed};
pub use watch::ClockWatch;
