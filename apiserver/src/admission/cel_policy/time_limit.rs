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
const POLICY_TIME_LIMIT: Duration = Duration::from_secs(10);

/// Time after which other requests get the thread.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Runs `work`, and ends it at a pause if the request has used up its time.
pub(super) fn run_with_time_limit(
    recorder: &Recorder,
    work: impl Future<Output = Result<(), ApiError>>,
) -> impl Future<Output = Result<(), ApiError>> {
    // Boxed, so that the futures of requests without policies stay small.
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        let start = Instant::now();
        let state = work.as_mut().poll(context);
        if recorder.add_policy_time(start.elapsed()) <= POLICY_TIME_LIMIT {
            return state;
        }
        Poll::Ready(Err(ApiError::timeout(format!(
            "the admission policies of this request take more than {POLICY_TIME_LIMIT:?}; \
             use fewer bindings or parameters, or cheaper expressions"
        ))))
    })
}

/// The time since a loop last paused.
pub(in crate::admission) struct TimeSlice(Instant);

impl TimeSlice {
    pub(in crate::admission) fn begin() -> Self {
        Self(Instant::now())
    }

    /// Lets other tasks run if the turn is over.
    pub(in crate::admission) async fn yield_if_used_up(&mut self) {
        if self.0.elapsed() > TIME_SLICE {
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
        run_with_time_limit(&recorder, async { Ok(()) }).await.unwrap();
        recorder.add_policy_time(POLICY_TIME_LIMIT - TIME_SLICE * 3);
        let endless = async {
            let mut time_slice = TimeSlice::begin();
            loop {
                time_slice.yield_if_used_up().await;
            }
        };
        assert_eq!(run_with_time_limit(&recorder, endless).await.unwrap_err().code.as_u16(), 504);
    }
}
