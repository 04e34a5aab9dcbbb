//! Provides the panic boundaries and the panic hook. A boundary catches panics. The hook aborts the
//! process after a panic outside a boundary.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Once;
use std::task::{Context, Poll};

use tokio::task::JoinHandle;

use crate::panics::planted;
use crate::panics::report::{Panicked, Work, count_and_log_panic};

thread_local! {
    /// Whether this thread is running inside a panic boundary that will catch a panic.
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
    /// Whether this thread is running inside [`catch_expected`].
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
    /// The source location and message of the panic that is currently unwinding. They are saved
    /// here because only the panic hook receives the location.
    static UNWINDING: Cell<Option<String>> = const { Cell::new(None) };
}

/// Installs a panic hook that aborts the process after any panic outside a panic boundary, such as
/// [`catch`] or [`guard`]. `main` calls this function first.
pub fn install() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !IS_GUARDED.get() {
            previous_hook(panic);
            std::process::abort();
        }
        UNWINDING.set(Some(panic.to_string()));
    }));
    planted::load_test_panics_from_environment();
}

/// Calls `run`, and returns an error if it panics. For the log, `object` returns the name of the
/// object that is being processed.
pub fn catch<T>(
    work: Work,
    object: impl Fn() -> String,
    run: impl FnOnce() -> T,
) -> Result<T, Panicked> {
    let mut run = Some(run);
    let mut output = None;
    catch_and_log_panic(work, &object, &mut || output = run.take().map(|run| run()));
    output.ok_or(Panicked)
}

/// Does the work of [`catch`] without generics, so that this code is compiled only once and not for
/// each caller.
fn catch_and_log_panic(work: Work, object: &dyn Fn() -> String, run: &mut dyn FnMut()) {
    let _scope = PanicCatchingOverride::set_for_current_thread(true);
    let caught = catch_unwind(AssertUnwindSafe(|| {
        planted::panic_if_requested_by_test(work, object);
        run();
    }));
    match caught {
        Ok(()) => {}
        Err(payload) if payload.is::<Panicked>() => {
            tracing::error!(
                object = object(),
                "the work failed because one of its subtasks panicked; see the panic earlier in \
                 the log"
            );
        }
        Err(_) => count_and_log_panic(work, &object(), UNWINDING.take().as_deref()),
    }
}

/// Calls a library that is known to panic on bad input, and returns `None` if it panics. The panic
/// is neither printed nor counted, because the caller reports the bad input.
pub fn catch_expected<T>(run: impl FnOnce() -> T) -> Option<T> {
    // A client such as `skiffctl` does not call `install`, so Rust's own hook would print the
    // panic.
    static SILENCE_HOOK: Once = Once::new();
    SILENCE_HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_EXPECTED.get() {
                previous_hook(panic);
            }
        }));
    });
    let _scope = PanicCatchingOverride::set_for_current_thread(true);
    let was_expected = IS_EXPECTED.replace(true);
    let caught = catch_unwind(AssertUnwindSafe(run));
    IS_EXPECTED.set(was_expected);
    caught.ok()
}

/// Like [`catch`], but catches a panic in a future. This does not cover the tasks that the future
/// spawns, so each such task needs a separate call.
pub fn guard<O: Fn() -> String, F: Future>(work: Work, object: O, future: F) -> Guarded<O, F> {
    Guarded { work, object, future }
}

/// Wraps a future that will be spawned as a task, so that a panic is logged and does not abort the
/// process. The task's owner sees the panic as a `JoinError`.
pub fn subtask<F: Future>(
    work: Work,
    object: impl Fn() -> String,
    future: F,
) -> impl Future<Output = F::Output> {
    let guarded = Box::pin(guard(work, object, future));
    async { guarded.await.unwrap_or_else(|panicked| panicked.resume()) }
}

/// Like Tokio's `spawn_blocking`, but handles a panic in the same way as [`subtask`].
pub fn spawn_blocking<T: Send + 'static>(
    work: Work,
    object: impl ToString + Send + 'static,
    run: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || {
        let caught = span.in_scope(|| catch(work, || object.to_string(), run));
        caught.unwrap_or_else(|panicked| panicked.resume())
    })
}

/// Runs a change that must never be left half done. If `run` panics, the process aborts, even
/// inside [`catch`] or [`guard`].
pub fn fatal<T>(run: impl FnOnce() -> T) -> T {
    let _scope = PanicCatchingOverride::set_for_current_thread(false);
    run()
}

pin_project_lite::pin_project! {
    /// The future that [`guard`] returns. It is written by hand because an `async fn` would store
    /// the inner future twice.
    #[must_use]
    pub struct Guarded<O, F> {
        work: Work,
        object: O,
        #[pin]
        future: F,
    }
}

impl<O: Fn() -> String, F: Future> Future for Guarded<O, F> {
    type Output = Result<F::Output, Panicked>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        catch(*this.work, &*this.object, || this.future.poll(context))?.map(Ok)
    }
}

/// While this value exists, it decides whether a panic on this thread is caught or aborts the
/// process. The setting is stored in the thread-local flag `IS_GUARDED`. Dropping this value
/// restores the previous setting.
struct PanicCatchingOverride {
    was_guarded: bool,
}

impl PanicCatchingOverride {
    fn set_for_current_thread(is_guarded: bool) -> Self {
        Self { was_guarded: IS_GUARDED.replace(is_guarded) }
    }
}

impl Drop for PanicCatchingOverride {
    fn drop(&mut self) {
        IS_GUARDED.set(self.was_guarded);
    }
}
