//! Arithmetic on times that cannot panic, and timers for both clocks.

mod arithmetic;
mod wall;
mod watch;

pub use arithmetic::{after, earlier, elapsed, later, left, signed};
pub use wall::{EARLIEST_PLAUSIBLE, WallTimer, move_clock, now};
pub use watch::ClockWatch;

/// Sleeps until a deadline of the monotonic clock, or forever if there is none.
pub async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
