//! Limit for all policies of a request together.
//!
//! One evaluation has a budget, but policies, bindings and parameters multiply evaluations.
//! Between two of them the work pauses, so that the thread serves other requests and this
//! one can be ended. It then fails as at its time-out, whatever the failure policies say:
//! otherwise a costly object could switch the later policies off.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::admission::Recorder;
use crate::error::ApiError;

/// Time for which the policies of a request may compute. Waiting does not count.
const LIMIT: Duration = Duration::from_secs(10);

/// Time after which other requests get the thread.
const TURN: Duration = Duration::from_millis(5);

/// Runs `work`, and ends it at a pause if the request has used up its time.
pub(super) fn limited(
    recorder: &Recorder,
    work: impl Future<Output = Result<(), ApiError>>,
) -> impl Future<Output = Result<(), ApiError>> {
    // Boxed, so that the futures of requests without policies stay small.
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        let start = Instant::now();
        let state = work.as_mut().poll(context);
        if recorder.add_policy_time(start.elapsed()) <= LIMIT {
            return state;
        }
        Poll::Ready(Err(ApiError::timeout(format!(
            "the admission policies of this request take more than {LIMIT:?}; \
             use fewer bindings or parameters, or cheaper expressions"
        ))))
    })
}

/// The time since a loop last paused.
pub(in crate::admission) struct Turn(Instant);

impl Turn {
    pub(in crate::admission) fn begin() -> Self {
        Self(Instant::now())
    }

    /// Lets other tasks run if the turn is over.
    pub(in crate::admission) async fn pause(&mut self) {
        if self.0.elapsed() > TURN {
            tokio::task::yield_now().await;
            *self = Self::begin();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endless_work_ends_with_the_time_of_its_request() {
        let recorder = Recorder::default();
        limited(&recorder, async { Ok(()) }).await.unwrap();
        recorder.add_policy_time(LIMIT - TURN * 3);
        let endless = async {
            let mut turn = Turn::begin();
            loop {
                turn.pause().await;
            }
        };
        assert_eq!(limited(&recorder, endless).await.unwrap_err().code.as_u16(), 504);
    }
}
