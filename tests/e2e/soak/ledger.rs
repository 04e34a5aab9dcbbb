//! Background writers that store numbered entries in the cluster, and remember which entries the
//! cluster has acknowledged.
//!
//! A writer tries each number only once. So an entry that was not acknowledged may or may not
//! exist.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::machines::lock_ignoring_poison;
use super::objects::require;
use super::world::SoakLab;

/// The pause between writing two entries.
const WRITE_INTERVAL: Duration = Duration::from_millis(700);

pub(super) type Entries = BTreeSet<u64>;

/// A thread that writes numbered entries, and the record of the acknowledged entries. The thread
/// stops when this value is dropped.
pub(super) struct Ledger {
    /// The word for the entries in error messages, such as `rows`.
    what: &'static str,
    state: Arc<LedgerState>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct LedgerState {
    acknowledged: Mutex<Entries>,
    last_error: Mutex<String>,
    /// The writer holds this lock during each write. Holding the lock elsewhere pauses the writer.
    write_lock: Mutex<()>,
    is_closed: AtomicBool,
}

impl Ledger {
    pub(super) fn start(
        what: &'static str,
        write: impl Fn(u64) -> Result<(), String> + Send + 'static,
    ) -> Self {
        let state = Arc::new(LedgerState::default());
        let writer_state = state.clone();
        let writer = std::thread::spawn(move || {
            for number in (1..).take_while(|_| !writer_state.is_closed.load(Ordering::Relaxed)) {
                let write_guard = lock_ignoring_poison(&writer_state.write_lock);
                match write(number) {
                    Ok(()) => drop(lock_ignoring_poison(&writer_state.acknowledged).insert(number)),
                    Err(error) => *lock_ignoring_poison(&writer_state.last_error) = error,
                }
                drop(write_guard);
                std::thread::sleep(WRITE_INTERVAL);
            }
        });
        Self { what, state, writer: Some(writer) }
    }

    pub(super) fn acknowledged(&self) -> Entries {
        lock_ignoring_poison(&self.state.acknowledged).clone()
    }

    /// Waits until at least `count` more entries are acknowledged, and returns the new entries. The
    /// write of the first new entry may have begun before this call.
    #[track_caller]
    pub(super) fn wait_for_more(&self, world: &SoakLab, count: usize, limit: Duration) -> Entries {
        let before = self.acknowledged();
        world.wait_with_timeout(&format!("{count} new {}", self.what), limit, || {
            let new = &self.acknowledged() - &before;
            let complaint =
                || format!("{} came; {}", new.len(), lock_ignoring_poison(&self.state.last_error));
            require(new.len() >= count, complaint).map(|()| new)
        })
    }

    /// Runs `work` while the writer is paused.
    pub(super) fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _write_guard = lock_ignoring_poison(&self.state.write_lock);
        work()
    }

    /// Resets the acknowledged entries to `to`, because restoring a backup may remove the later
    /// entries.
    pub(super) fn rewind(&self, to: &Entries) {
        self.while_paused(|| lock_ignoring_poison(&self.state.acknowledged).clone_from(to));
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.state.is_closed.store(true, Ordering::Relaxed);
        // A panic of the writer is ignored here, because its missing entries have already failed
        // the test.
        let _ = self.writer.take().map(JoinHandle::join);
    }
}

/// Returns all numbers that appear as separate words in a text.
pub(super) fn parse_entries(text: &str) -> Entries {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Panics unless `found` contains all `acknowledged` entries. Also panics if no entry was
/// acknowledged.
#[track_caller]
pub(super) fn assert_complete(what: &str, acknowledged: &Entries, found: &Entries) {
    assert!(!acknowledged.is_empty(), "{what}: nothing was acknowledged");
    let lost = acknowledged - found;
    assert!(lost.is_empty(), "{what}: of {} acknowledged, {lost:?} are lost", acknowledged.len());
}
