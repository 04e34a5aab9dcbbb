//! Writers of numbered entries, which remember the ones that the cluster has acknowledged.
//!
//! A writer tries each number once, so an entry that it could not confirm may exist or not.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::machines::lock;
use super::objects::ensure;
use super::world::World;

/// Pause between two entries.
const PAUSE: Duration = Duration::from_millis(700);

pub(super) type Entries = BTreeSet<u64>;

/// A thread that writes until this is dropped.
pub(super) struct Ledger {
    /// The entries' name in messages.
    what: &'static str,
    book: Arc<Book>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Book {
    acknowledged: Mutex<Entries>,
    last_error: Mutex<String>,
    /// Locked during a write and during a pause.
    turn: Mutex<()>,
    is_closed: AtomicBool,
}

impl Ledger {
    pub(super) fn start(
        what: &'static str,
        write: impl Fn(u64) -> Result<(), String> + Send + 'static,
    ) -> Self {
        let book = Arc::new(Book::default());
        let own = book.clone();
        let writer = std::thread::spawn(move || {
            for number in (1..).take_while(|_| !own.is_closed.load(Ordering::Relaxed)) {
                let turn = lock(&own.turn);
                match write(number) {
                    Ok(()) => drop(lock(&own.acknowledged).insert(number)),
                    Err(error) => *lock(&own.last_error) = error,
                }
                drop(turn);
                std::thread::sleep(PAUSE);
            }
        });
        Self { what, book, writer: Some(writer) }
    }

    pub(super) fn acknowledged(&self) -> Entries {
        lock(&self.book.acknowledged).clone()
    }

    /// Waits for further acknowledged entries, and returns them. The first one may have begun
    /// before this call.
    #[track_caller]
    pub(super) fn wait_for_more(&self, world: &World, count: usize, limit: Duration) -> Entries {
        let before = self.acknowledged();
        world.within(&format!("{count} new {}", self.what), limit, || {
            let new = &self.acknowledged() - &before;
            let complaint = || format!("{} came; {}", new.len(), lock(&self.book.last_error));
            ensure(new.len() >= count, complaint).map(|()| new)
        })
    }

    /// Does `work` while no entry is under way.
    pub(super) fn paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = lock(&self.book.turn);
        work()
    }

    /// Forgets the entries that a restore may take back.
    pub(super) fn rewind(&self, to: &Entries) {
        self.paused(|| lock(&self.book.acknowledged).clone_from(to));
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.book.is_closed.store(true, Ordering::Relaxed);
        // A writer that has panicked has failed the test by its missing entries.
        let _ = self.writer.take().map(JoinHandle::join);
    }
}

/// The numbers in a text.
pub(super) fn parse(text: &str) -> Entries {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Panics unless `found` has all of the `acknowledged` entries, of which there must be some.
#[track_caller]
pub(super) fn assert_complete(what: &str, acknowledged: &Entries, found: &Entries) {
    assert!(!acknowledged.is_empty(), "{what}: nothing was acknowledged");
    let lost = acknowledged - found;
    assert!(lost.is_empty(), "{what}: of {} acknowledged, {lost:?} are lost", acknowledged.len());
}
