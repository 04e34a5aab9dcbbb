//! Clusters that all tests of a file share.
//!
//! A shared cluster starts with the first test that uses it, and is removed when the process exits.
//! Tests use the cluster one at a time. If a test fails, the cluster is removed at once and its
//! logs are printed. The next test then gets a new cluster, so that one failure does not cause
//! another.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, Once, PoisonError};

use crate::read_back::read_back_all;

/// A cluster that all tests of a file share. Put it in a `static`.
pub struct Shared<T: 'static> {
    start: fn() -> T,
    running: Mutex<Option<T>>,
    registered: Once,
}

impl<T: Send> Shared<T> {
    /// Creates a shared cluster that is not running yet. `start` is called when a test first needs
    /// the cluster.
    pub const fn new(start: fn() -> T) -> Self {
        Self { start, running: Mutex::new(None), registered: Once::new() }
    }

    /// Waits until no other test uses the cluster, starts the cluster if necessary, and returns it.
    pub fn get(&'static self) -> InUse<T> {
        self.registered.call_once(|| at_exit(|| self.remove()));
        let mut running = self.lock();
        running.get_or_insert_with(self.start);
        InUse(running)
    }

    /// Removes the cluster, for a test that needs the whole machine for itself. The next call of
    /// `get` starts a new cluster.
    pub fn remove(&'static self) {
        self.lock().take();
    }

    fn lock(&'static self) -> MutexGuard<'static, Option<T>> {
        // A poisoned lock is harmless, because the failed test has already removed the cluster.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Gives one test exclusive access to a shared cluster, until this value is dropped.
pub struct InUse<T: 'static>(MutexGuard<'static, Option<T>>);

impl<T> Deref for InUse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("it runs while it is in use")
    }
}

impl<T> DerefMut for InUse<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("it runs while it is in use")
    }
}

impl<T> Drop for InUse<T> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.take();
        } else {
            read_back_all().expect("no panics, no damaged objects");
        }
    }
}

type ExitTask = Box<dyn FnOnce() + Send>;

/// The tasks that run when the process exits.
static EXIT_TASKS: Mutex<Vec<ExitTask>> = Mutex::new(Vec::new());

/// Runs `task` when the process exits. This is needed because Rust never drops statics.
fn at_exit(task: impl FnOnce() + Send + 'static) {
    extern "C" fn run_all() {
        let tasks = std::mem::take(&mut *EXIT_TASKS.lock().unwrap_or_else(PoisonError::into_inner));
        tasks.into_iter().for_each(|task| task());
    }
    static REGISTERED: Once = Once::new();
    // SAFETY: `run_all` is a function without arguments, as `atexit` expects.
    REGISTERED.call_once(|| assert_eq!(unsafe { nix::libc::atexit(run_all) }, 0));
    EXIT_TASKS.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(task));
}
