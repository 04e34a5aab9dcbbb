//! Shows the progress of a transfer on standard error.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The escape sequence that moves a terminal's cursor to the start of the line and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

/// Prints the progress of a transfer. On a terminal, it updates a single line. Otherwise, it prints
/// a new line every five seconds.
pub struct Progress {
    /// The expected size of the transfer in bytes, or zero if the size is unknown.
    total: u64,
    start: Instant,
    /// The time at which the next progress line is due, in milliseconds after `start`.
    next_output_millis: AtomicU64,
}

impl Progress {
    /// Starts to track a transfer of `total` bytes. Pass zero if the size is unknown.
    pub fn new(total: u64) -> Self {
        Self { total, start: Instant::now(), next_output_millis: AtomicU64::new(400) }
    }

    /// Like [`Self::new`], but prints nothing unless standard error is a terminal. A cron job
    /// therefore stays silent.
    pub fn on_terminal(total: u64) -> Self {
        let due = if std::io::stderr().is_terminal() { 400 } else { u64::MAX };
        Self { total, start: Instant::now(), next_output_millis: AtomicU64::new(due) }
    }

    /// Prints that `bytes` have been transferred so far, unless the next progress line is not due
    /// yet.
    pub fn show(&self, bytes: u64) {
        let millis = self.start.elapsed().as_millis() as u64;
        if millis < self.next_output_millis.load(Ordering::Relaxed) {
            return;
        }
        let percent = (bytes * 100).checked_div(self.total);
        let share =
            percent.map(|percent| format!(" of {} ({}%)", size(self.total), percent.min(100)));
        let (before, after, pause) =
            if std::io::stderr().is_terminal() { (ERASE_LINE, "", 400) } else { ("", "\n", 5000) };
        let rate = size(bytes * 1000 / millis);
        let done = size(bytes);
        let share = share.unwrap_or_default();
        let _ = write!(std::io::stderr(), "{before}  {done}{share}, {rate}/s{after}");
        self.next_output_millis.store(millis + pause, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if std::io::stderr().is_terminal() {
            let _ = write!(std::io::stderr(), "{ERASE_LINE}");
        }
    }
}

/// Formats a size in bytes as human-readable text, such as `1.5Gi`. It uses the same binary units
/// as Kubernetes.
pub fn size(bytes: u64) -> String {
    let mut units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    match units.find(|&(shift, _): &(u32, &str)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => bytes.to_string(),
    }
}
