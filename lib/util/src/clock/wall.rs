//! A timer for deadlines on the wall clock, such as the expiry of a token or a certificate, or the
//! next run of a schedule.
//!
//! Tokio's timers use the monotonic clock. That clock stops while the machine is suspended, and it
//! does not change when somebody sets the wall clock. Both events change the difference between the
//! two clocks. One thread in each process watches this difference, and wakes every [`WallTimer`]
//! when the difference jumps. The timer's owner then calculates its deadline again.

use std::cell::Cell;
use std::sync::Once;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use tokio::sync::Notify;

use crate::clock::{ClockWatch, later, left};

/// The start of 2026-01-01. If a machine's clock shows an earlier time, the clock has not been set.
pub const EARLIEST_PLAUSIBLE: Timestamp = Timestamp::constant(1_767_225_600, 0);

/// The interval between two comparisons of the wall clock with the monotonic clock. The comparison
/// detects jumps that the kernel does not report.
const COMPARE_PERIOD: Duration = Duration::from_secs(20);
/// The smallest change of the wall clock that wakes the timers. Smaller corrections are ignored
/// until they add up to this amount.
const SMALLEST_JUMP: SignedDuration = SignedDuration::from_secs(1);

/// The sum of all jumps of the machine's wall clock, in milliseconds.
static TOTAL_JUMP_MILLIS: AtomicI64 = AtomicI64::new(0);
static CLOCK_JUMPED: Notify = Notify::const_new();

thread_local! {
    /// The total amount by which a test has moved this thread's clock with [`move_clock`].
    static MOVED: Cell<SignedDuration> = const { Cell::new(SignedDuration::ZERO) };
}

/// Returns the current time of the wall clock. Tests can shift this time with [`move_clock`].
pub fn now() -> Timestamp {
    later(Timestamp::now(), MOVED.get())
}

/// Makes the wall clock jump, on this thread only. This function is meant for tests. A
/// `#[tokio::test]` runs all its tasks on one thread, so each test has a separate clock.
pub fn move_clock(by: SignedDuration) {
    MOVED.set(MOVED.get().saturating_add(by));
    CLOCK_JUMPED.notify_waiters();
}

/// A timer that fires at a deadline. It fires earlier if the wall clock has jumped since the timer
/// was started. To miss no jump, start the timer first, and only then read the current time to
/// calculate the deadline.
#[derive(Debug, Clone, Copy)]
pub struct WallTimer {
    total_jump_at_start: SignedDuration,
}

impl WallTimer {
    /// Creates a timer that notices every jump of the wall clock from now on.
    pub fn start() -> Self {
        static START_WATCH_THREAD: Once = Once::new();
        START_WATCH_THREAD.call_once(|| {
            let baseline = (Timestamp::now(), Instant::now());
            // Start the thread that detects sudden changes of the system time. If it cannot start,
            // such changes go unnoticed, but timers still fire by the monotonic clock.
            let _ = std::thread::Builder::new()
                .name("clock".into())
                .spawn(move || watch_for_clock_jumps(baseline));
        });
        Self { total_jump_at_start: total_clock_jump() }
    }

    /// Returns how far the wall clock has jumped since this timer was started. The result is
    /// negative if the clock was set back.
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
        // Wait one millisecond longer, because the wall clock and the monotonic clock round
        // differently.
        let wait = left(due, now()).saturating_add(Duration::from_millis(1));
        let _ = tokio::time::timeout(wait, self.jumped()).await;
    }
}

fn total_clock_jump() -> SignedDuration {
    SignedDuration::from_millis(TOTAL_JUMP_MILLIS.load(Ordering::SeqCst))
        .saturating_add(MOVED.get())
}

/// Wakes the timers after each jump of the wall clock. To detect a jump, it compares the wall clock
/// with the monotonic clock for as long as the process runs. `baseline` contains the readings of
/// both clocks at the same moment.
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
