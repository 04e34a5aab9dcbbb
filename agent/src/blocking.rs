//! Runs blocking work on Tokio's threads for it.
//!
//! Tokio compiles its code for a task once for each type of closure and of result. These
//! functions box both, so all callers share one copy. The work starts at the call, and goes on
//! if the returned future is dropped.

use std::any::Any;

use skiff_panics::Work;
use tokio::task::{JoinError, JoinHandle};

type Output = Box<dyn Any + Send>;

/// [`skiff_panics::spawn_blocking`]: a panic becomes the error.
pub(crate) fn guarded<T: Send + 'static>(
    work: Work,
    object: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    output_of(skiff_panics::spawn_blocking(work, object, boxed(run)))
}

/// [`tokio::task::spawn_blocking`]: a panic aborts the process.
pub(crate) fn spawn<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    output_of(tokio::task::spawn_blocking(boxed(run)))
}

fn boxed<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Box<dyn FnOnce() -> Output + Send> {
    Box::new(|| Box::new(run()))
}

async fn output_of<T: 'static>(task: JoinHandle<Output>) -> Result<T, JoinError> {
    Ok(*task.await?.downcast().expect("the task returns the type of its closure"))
}
