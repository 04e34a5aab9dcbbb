//! Writers of numbered entries, which remember the ones that the cluster has acknowledged.
//!
//! A writer tries each number once, so an entry that it could not confirm may exist or not.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::machines::lock_ignoring_poison;
use super::objects::require;
use super::world::SoakLab;

/// Pause between two entries.
const WRITE_INTERVAL: Duration = Duration::from_millis(700);

pub(super) type Entries = BTreeSet<u64>;

/// A thread that writes until this is dropped.
pub(super) struct Ledger {
    /// The entries' name in messages.
    what: &'static str,
    state: Arc<LedgerState>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct LedgerState {
    acknowledged: Mutex<Entries>,
    last_error: Mutex<String>,
    /// Locked during a write and during a pause.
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

    /// Waits for further acknowledged entries, and returns them. The first one may have begun
    /// before this call.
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

    /// Does `work` while no entry is under way.
    pub(super) fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _write_guard = lock_ignoring_poison(&self.state.write_lock);
        work()
    }

    /// Forgets the entries that a restore may take back.
    pub(super) fn rewind(&self, to: &Entries) {
        self.while_paused(|| lock_ignoring_poison(&self.state.acknowledged).clone_from(to));
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.state.is_closed.store(true, Ordering::Relaxed);
        // A writer that has panicked has failed the test by its missing entries.
        let _ = self.writer.take().map(JoinHandle::join);
    }
}

/// The numbers in a text.
pub(super) fn parse_entries(text: &str) -> Entries {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Panics unless `found` has all of the `acknowledged` entries, of which there must be some.
#[track_caller]
pub(super) fn assert_complete(what: &str, acknowledged: &Entries, found: &Entries) {
    assert!(!acknowledged.is_empty(), "{what}: nothing was acknowledged");
    let lost = acknowledged - found;
    assert!(lost.is_empty(), "{what}: of {} acknowledged, {lost:?} are lost", acknowledged.len());
}
