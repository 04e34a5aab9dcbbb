//! Shows the progress of a transfer on standard error.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Returns to the start of a terminal's line, and erases it.
const ERASE_LINE: &str = "\r\x1b[K";

/// One line that changes on a terminal; elsewhere a line every five seconds.
pub struct Progress {
    /// The expected bytes; zero if unknown.
    total: u64,
    start: Instant,
    /// Milliseconds from the start to the next output.
    next_output_millis: AtomicU64,
}

impl Progress {
    /// Starts a transfer of `total` bytes; zero if unknown.
    pub fn new(total: u64) -> Self {
        Self { total, start: Instant::now(), next_output_millis: AtomicU64::new(400) }
    }

    /// Like [`Self::new`], but silent without a terminal, as under cron.
    pub fn on_terminal(total: u64) -> Self {
        let due = if std::io::stderr().is_terminal() { 400 } else { u64::MAX };
        Self { total, start: Instant::now(), next_output_millis: AtomicU64::new(due) }
    }

    /// Reports the bytes so far.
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

/// Bytes in the units of claims, such as `1.5Gi`.
pub fn size(bytes: u64) -> String {
    let mut units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    match units.find(|&(shift, _): &(u32, &str)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => bytes.to_string(),
    }
}
