//! Runs blocking work on Tokio's pool of blocking threads.
//!
//! Tokio's task code is generic, so it is compiled again for each type of closure and of result.
//! These functions box the closure and the result, so that all callers share one copy of that code.
//! The work starts immediately, and continues even if the returned future is dropped.

use std::any::Any;

use skiff_util::panics::Work;
use tokio::task::{JoinError, JoinHandle};

type BoxedOutput = Box<dyn Any + Send>;

/// Runs `run` on a blocking thread with [`skiff_util::panics::spawn_blocking`]. If `run` panics, the
/// future returns an error.
pub(crate) fn spawn_catching_panics<T: Send + 'static>(
    work: Work,
    object: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    downcast_task_output(skiff_util::panics::spawn_blocking(
        work,
        object,
        box_closure_and_output(run),
    ))
}

/// Runs `run` on a blocking thread with [`tokio::task::spawn_blocking`]. If `run` panics, the
/// process aborts.
pub(crate) fn spawn<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    downcast_task_output(tokio::task::spawn_blocking(box_closure_and_output(run)))
}

fn box_closure_and_output<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Box<dyn FnOnce() -> BoxedOutput + Send> {
    Box::new(|| Box::new(run()))
}

async fn downcast_task_output<T: 'static>(task: JoinHandle<BoxedOutput>) -> Result<T, JoinError> {
    Ok(*task.await?.downcast().expect("the task returns the type of its closure"))
}
