//! Executor for the HTTP/2 streams of one connection.
//!
//! Most connections have one open stream at a time. That one runs in the connection's task,
//! as an HTTP/1 request does: its messages pass without a turn in the scheduler's queue.
//! Further streams get a task each, so that a wake-up never polls more than one.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::AcqRel;
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::coop::has_budget_remaining;

type Stream = BoxFuture<'static, ()>;

/// The executor, for hyper's builder.
#[derive(Clone)]
pub(super) struct Executor(Arc<State>);

/// The state of an executor, which is also the connection's waker.
struct State {
    task: Waker,
    inline: Mutex<Inline>,
    /// The connection is about to be polled, so it needs no wake-up.
    is_due: AtomicBool,
}

/// The place for a stream in the connection's task.
enum Inline {
    Free,
    Running(Stream),
    /// Refuses streams until the next poll. The rest of a burst gets tasks, so that its
    /// responses share writes.
    Used,
}

/// Runs a connection and its inline stream, until the connection ends.
pub(super) struct Driver<'a, C> {
    connection: Pin<&'a mut C>,
    state: Arc<State>,
    waker: Waker,
}

impl Executor {
    /// Creates an executor for a connection that the calling task will drive.
    pub(super) async fn for_this_task() -> Self {
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        Self(Arc::new(State { task, inline: Mutex::new(Inline::Free), is_due: false.into() }))
    }

    pub(super) fn drive<C>(self, connection: Pin<&mut C>) -> Driver<'_, C> {
        Driver { connection, waker: self.0.clone().into(), state: self.0 }
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        let stream = Box::pin(stream);
        // Locked if the inline stream itself is the caller.
        match self.0.inline.try_lock().as_deref_mut() {
            Some(inline @ Inline::Free) if has_budget_remaining() => {
                *inline = advance(stream, &self.0.task);
            }
            _ => spawn(stream),
        }
    }
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_due.fetch_or(false, AcqRel) {
            self.task.wake_by_ref();
        }
    }
}

impl<C> Driver<'_, C> {
    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

impl<C: Future> Future for Driver<'_, C> {
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let Self { connection, state, waker } = self.get_mut();
        let mut inline = state.inline.lock();
        if let Inline::Running(stream) = std::mem::replace(&mut *inline, Inline::Free) {
            // A swap pairs with the waker's `fetch_or`, so the connection sees the event
            // behind a skipped wake-up. A plain store would not.
            state.is_due.swap(true, AcqRel);
            if let running @ Inline::Running(_) = advance(stream, cx.waker()) {
                *inline = running;
            }
            state.is_due.swap(false, AcqRel);
        }
        drop(inline);
        connection.as_mut().poll(&mut Context::from_waker(waker))
    }
}

/// The inline stream holds its executor, so it would never be dropped otherwise.
impl<C> Drop for Driver<'_, C> {
    fn drop(&mut self) {
        *self.state.inline.lock() = Inline::Used;
    }
}

/// Polls a stream. One that uses up the task's cooperative budget would starve the
/// connection, so it moves to a task of its own.
fn advance(mut stream: Stream, task: &Waker) -> Inline {
    match stream.as_mut().poll(&mut Context::from_waker(task)) {
        Poll::Pending if has_budget_remaining() => return Inline::Running(stream),
        Poll::Pending => spawn(stream),
        Poll::Ready(()) => {}
    }
    Inline::Used
}

/// The task ends with its stream, which the end of the connection resets.
fn spawn(stream: Stream) {
    tokio::spawn(stream);
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::time::Duration;

    use hyper::rt::Executor as _;
    use tokio::sync::oneshot;
    use tokio::task::{self, coop};

    use super::*;

    /// Drives a stand-in for hyper's connection, in a task as the proxy does.
    async fn drive<F: Future<Output = ()> + Send + 'static>(connection: fn(Executor) -> F) {
        let task = tokio::spawn(async move {
            let executor = Executor::for_this_task().await;
            executor.clone().drive(pin!(connection(executor))).await
        });
        tokio::time::timeout(Duration::from_secs(60), task).await.unwrap().unwrap();
    }

    /// Starts a stream that waits for `start`. The result tells whether it ran inline.
    fn run(executor: &Executor, start: impl Future + Send + 'static) -> oneshot::Receiver<bool> {
        let ((inline_tx, inline_rx), connection) = (oneshot::channel(), task::id());
        executor.execute(async move {
            start.await;
            let _ = inline_tx.send(task::id() == connection);
        });
        inline_rx
    }

    #[tokio::test]
    async fn one_stream_at_a_time_runs_inline() {
        drive(|executor| async move {
            for _ in 0..3 {
                let (start_tx, start_rx) = oneshot::channel();
                let first = run(&executor, start_rx);
                assert_eq!(run(&executor, async {}).await, Ok(false));
                start_tx.send(()).unwrap();
                assert_eq!(first.await, Ok(true));
            }
        })
        .await;
    }

    #[tokio::test]
    async fn only_the_first_of_a_burst_runs_inline() {
        drive(|executor| async move {
            let (first, second) = (run(&executor, async {}), run(&executor, async {}));
            assert_eq!((first.await, second.await), (Ok(true), Ok(false)));
        })
        .await;
    }

    #[tokio::test]
    async fn a_stream_and_its_connection_do_not_starve_each_other() {
        drive(|executor| async move {
            let greedy = async {
                for _ in 0..1000 {
                    coop::consume_budget().await;
                }
            };
            assert_eq!(run(&executor, greedy).await, Ok(false));
            while has_budget_remaining() {
                coop::consume_budget().await;
            }
            assert_eq!(run(&executor, async {}).await, Ok(false));
        })
        .await;
    }

    #[tokio::test]
    async fn the_inline_stream_ends_with_its_connection() {
        let executor = Executor::for_this_task().await;
        let (alive_tx, mut alive_rx) = oneshot::channel::<()>();
        let held = (alive_tx, executor.clone());
        executor.execute(async move {
            pending::<()>().await;
            drop(held);
        });
        assert_eq!(alive_rx.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        executor.drive(pin!(async {})).await;
        assert_eq!(alive_rx.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
