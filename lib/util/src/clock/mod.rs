//! Provides time arithmetic that cannot panic, and timers for the wall clock and the monotonic
//! clock.

mod arithmetic;
mod wall;
mod watch;

pub use arithmetic::{after, earlier, elapsed, later, left, signed};
pub use wall::{EARLIEST_PLAUSIBLE, WallTimer, move_clock, now};
pub(crate) use watch::ClockWatch;

/// Sleeps until `deadline` on the monotonic clock. Sleeps forever if `deadline` is `None`.
pub async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
