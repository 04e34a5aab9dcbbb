//! Receives a notification from the kernel when the machine's clock is set.
//!
//! The clock can be set by a user, by the first time synchronization after boot, or when the
//! machine wakes from sleep.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;

/// Detects when the machine's clock is set. It uses a kernel timer that never expires. The kernel
/// cancels this timer when the clock is set. See `TFD_TIMER_CANCEL_ON_SET` in timerfd_create(2).
#[derive(Debug)]
pub(crate) struct ClockWatch(AsyncFd<OwnedFd>);

impl ClockWatch {
    /// Starts watching the clock.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Realtime, flags)?;
        let never = Timespec { tv_sec: i64::MAX, tv_nsec: 0 };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: never };
        let flags = TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET;
        timerfd_settime(&timer, flags, &once)?;
        // SAFETY: The file descriptor is open. Its owner moves into the `AsyncFd`, which only hands
        // out references to it. So the descriptor stays the same until the `AsyncFd` is dropped.
        let timer = unsafe { AsyncFd::register(timer) };
        Ok(Self(timer?))
    }

    /// Waits until the system time is changed abruptly, for example by a user or by a time
    /// synchronization.
    pub(crate) async fn was_set(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            match rustix::io::read(self.0.get_ref(), &mut [0_u8; 8]) {
                Err(Errno::CANCELED) => return Ok(()),
                Err(Errno::WOULDBLOCK) => ready.clear_ready(),
                Err(Errno::INTR) | Ok(_) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    #[tokio::test]
    async fn an_unchanged_clock_does_not_wake() {
        let watch = ClockWatch::new().unwrap();
        let mut was_set = std::pin::pin!(watch.was_set());
        assert!(matches!(futures::poll!(was_set.as_mut()), Poll::Pending));
        tokio::task::yield_now().await;
        assert!(matches!(futures::poll!(was_set.as_mut()), Poll::Pending));
    }
}
