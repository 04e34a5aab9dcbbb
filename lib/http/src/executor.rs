//! Runs the tasks that hyper spawns, such as the task for each HTTP/2 stream.

use skiff_util::panics::{Work, guard};

/// Runs hyper's tasks on Tokio. If a task panics, only that task's stream or connection is closed.
#[derive(Debug, Clone, Copy)]
pub struct Executor(pub Work);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        tokio::spawn(guard(self.0, || "an HTTP stream".to_owned(), task));
    }
}
