//! Executor for the tasks that hyper spawns, such as one for each HTTP/2 stream.

use skiff_panics::{Work, guard};

/// Runs hyper's tasks on Tokio. A panic in one of them ends only its stream or connection.
#[derive(Debug, Clone, Copy)]
pub struct Executor(pub Work);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        tokio::spawn(guard(self.0, || "an HTTP stream".to_owned(), task));
    }
}
