//! Limits the total time that all admission policies may compute for one request.
//!
//! Each evaluation has a cost budget, but many policies, bindings and parameters can cause very
//! many evaluations. So the work yields between evaluations. The thread can then serve other
//! requests, and a request that has exceeded the limit can be stopped.
//!
//! Such a request fails with a timeout error, even if the `failurePolicy` is `Ignore`. Otherwise a
//! user could bypass the later policies with an object that is expensive to check.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::admission::Recorder;
use crate::error::ApiError;

/// The maximum time that the policies may compute for one request. Time spent waiting does not
/// count.
const POLICY_TIME_LIMIT: Duration = Duration::from_secs(10);

/// How long a request may compute before it yields the thread to other requests.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Runs `work`. Whenever `work` yields or finishes, checks whether the request has used up its time
/// for policies. If so, stops `work` and returns a timeout error.
pub(super) fn run_with_time_limit(
    recorder: &Recorder,
    work: impl Future<Output = Result<(), ApiError>>,
) -> impl Future<Output = Result<(), ApiError>> {
    // Box the future. Otherwise it would enlarge the future of every request, even if no policy
    // applies.
    let mut work = Box::pin(work);
    poll_fn(move |context| {
        let start = Instant::now();
        let state = work.as_mut().poll(context);
        if recorder.add_time_spent_on_policies(start.elapsed()) <= POLICY_TIME_LIMIT {
            return state;
        }
        Poll::Ready(Err(ApiError::timeout(format!(
            "the admission policies of this request take more than {POLICY_TIME_LIMIT:?}; \
             use fewer bindings or parameters, or cheaper expressions"
        ))))
    })
}

/// Measures how long a loop has run since it last yielded to other tasks.
pub(in crate::admission) struct TimeSlice(Instant);

impl TimeSlice {
    pub(in crate::admission) fn begin() -> Self {
        Self(Instant::now())
    }

    /// Lets other tasks run if the time slice is used up, and then starts a new time slice.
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
        recorder.add_time_spent_on_policies(POLICY_TIME_LIMIT - TIME_SLICE * 3);
        let endless = async {
            let mut time_slice = TimeSlice::begin();
            loop {
                time_slice.yield_if_used_up().await;
            }
        };
        assert_eq!(run_with_time_limit(&recorder, endless).await.unwrap_err().code.as_u16(), 504);
    }
}
