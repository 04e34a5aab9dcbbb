//! The timer for deadlines of the wall clock: tokens, certificates, schedules, expiry.
//!
//! Tokio's timers count on the monotonic clock, which stands still while the machine is
//! suspended and ignores a clock that is set. Both change the difference between the two
//! clocks. One thread per process watches that difference, and wakes every [`WallTimer`]
//! when it jumps. The timer's owner then plans again.

use std::cell::Cell;
use std::sync::Once;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use tokio::sync::Notify;

use crate::{ClockWatch, later, left};

/// 2026-01-01. A clock that shows an earlier time has not been set.
pub const EARLIEST_PLAUSIBLE: Timestamp = Timestamp::constant(1_767_225_600, 0);

/// Time between two comparisons of the clocks, for jumps that the kernel does not report.
const COMPARE_PERIOD: Duration = Duration::from_secs(20);
/// Smaller corrections wake nobody until they add up to this.
const SMALLEST_JUMP: SignedDuration = SignedDuration::from_secs(1);

/// Sum of all jumps of the machine's clock.
static TOTAL_JUMP_MILLIS: AtomicI64 = AtomicI64::new(0);
static CLOCK_JUMPED: Notify = Notify::const_new();

thread_local! {
    /// Sum of all calls of [`move_clock`].
    static MOVED: Cell<SignedDuration> = const { Cell::new(SignedDuration::ZERO) };
}

/// The time of the wall clock, which tests can [move](move_clock).
pub fn now() -> Timestamp {
    later(Timestamp::now(), MOVED.get())
}

/// For tests: makes the wall clock jump, on this thread only. A `#[tokio::test]` runs all
/// its tasks on one thread, so each test has a clock of its own.
pub fn move_clock(by: SignedDuration) {
    MOVED.set(MOVED.get().saturating_add(by));
    CLOCK_JUMPED.notify_waiters();
}

/// A timer that also ends when the wall clock has jumped since its start. Start it before
/// reading the time for a plan, so that no jump is missed.
#[derive(Debug, Clone, Copy)]
pub struct WallTimer {
    total_jump_at_start: SignedDuration,
}

impl WallTimer {
    /// Starts noticing jumps.
    pub fn start() -> Self {
        static START_WATCH_THREAD: Once = Once::new();
        START_WATCH_THREAD.call_once(|| {
            let baseline = (Timestamp::now(), Instant::now());
            // Without the thread, timers still end by the monotonic clock.
            let _ = std::thread::Builder::new()
                .name("clock".into())
                .spawn(move || watch_for_clock_jumps(baseline));
        });
        Self { total_jump_at_start: total_clock_jump() }
    }

    /// The distance that the clock has jumped since the start; negative if it was set back.
    pub fn jump(self) -> SignedDuration {
        total_clock_jump().saturating_sub(self.total_jump_at_start)
    }

    /// Waits until the clock has jumped.
    pub async fn jumped(self) {
        loop {
            let notified = CLOCK_JUMPED.notified();
            if !self.jump().is_zero() {
                return;
            }
            notified.await;
        }
    }

    /// Waits until `due`, or until the clock has jumped.
    pub async fn wait_until(self, due: Timestamp) {
        // A little longer, because the two clocks round differently.
        let wait = left(due, now()).saturating_add(Duration::from_millis(1));
        let _ = tokio::time::timeout(wait, self.jumped()).await;
    }
}

fn total_clock_jump() -> SignedDuration {
    SignedDuration::from_millis(TOTAL_JUMP_MILLIS.load(Ordering::SeqCst))
        .saturating_add(MOVED.get())
}

/// Compares the clocks for as long as the process runs. `baseline` has both at one moment.
fn watch_for_clock_jumps(mut baseline: (Timestamp, Instant)) -> std::io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let kernel_watch = ClockWatch::new().ok();
        loop {
            tokio::select! {
                Some(()) = async { kernel_watch.as_ref()?.was_set().await.ok() } => {}
                () = tokio::time::sleep(COMPARE_PERIOD) => {}
            }
            let wall = Timestamp::now();
            let monotonic = Instant::now();
            let expected_wall = later(baseline.0, monotonic.duration_since(baseline.1));
            let jump = wall.duration_since(expected_wall);
            if jump.abs() >= SMALLEST_JUMP {
                baseline = (wall, monotonic);
                TOTAL_JUMP_MILLIS.fetch_add(jump.as_millis() as i64, Ordering::SeqCst);
                CLOCK_JUMPED.notify_waiters();
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: SignedDuration = SignedDuration::from_hours(1);

    #[tokio::test]
    async fn a_timer_ends_at_its_time_or_at_a_jump() {
        let due = later(now(), Duration::from_millis(5));
        WallTimer::start().wait_until(due).await;
        assert!(now() >= due);

        for by in [HOUR, -HOUR] {
            let timer = WallTimer::start();
            let mut waiting = std::pin::pin!(timer.wait_until(Timestamp::MAX));
            std::thread::spawn(move || move_clock(by)).join().unwrap();
            assert!(futures::poll!(waiting.as_mut()).is_pending(), "another test's clock");
            move_clock(by);
            assert!(futures::poll!(waiting).is_ready());
            assert!(futures::poll!(Box::pin(timer.jumped())).is_ready(), "a jump before the wait");
            assert_eq!(timer.jump(), by);
        }
    }
}
