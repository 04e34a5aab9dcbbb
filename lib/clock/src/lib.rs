//! Arithmetic on times that cannot panic, deadlines, and a notification when the clock is set.

mod arithmetic;
mod watch;

pub use arithmetic::{after, earlier, elapsed, later, left, signed};
pub use watch::ClockWatch;

/// Sleeps until a deadline, or forever if there is none.
pub async fn sleep_until(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
