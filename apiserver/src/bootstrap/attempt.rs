//! Retries the writes that a master makes when it starts. The start waits if the store has no
//! quorum. Writes that fail for any other reason are retried in the background.

use std::time::Duration;

use skiff_client::chain;
use skiff_store::Store;

/// A starting master may fail to write one of the cluster's initial objects. This is the delay
/// before the first retry. The delay doubles after each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The maximum delay before a rejected write is retried.
const LONGEST_PAUSE: Duration = Duration::from_secs(16);

/// Returns whether `error` means that the store has no leader, or that the leader has changed.
pub(crate) fn lacks_quorum(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 503 | 504))
}

/// Runs `write`, and retries it while it fails because the store has no quorum. Gives up if the
/// store closes.
pub(crate) async fn retry_until_quorum<W>(
    store: &Store,
    write: impl Fn() -> W,
) -> Result<(), kube::Error>
where
    W: Future<Output = Result<(), kube::Error>>,
{
    let mut leadership = store.leadership();
    loop {
        match write().await {
            Err(error) if lacks_quorum(&error) => {
                tracing::warn!(
                    error = chain(&error),
                    "the store does not accept writes yet, waiting for a leader"
                );
                if leadership.wait_for(|state| state.leader.is_some()).await.is_err() {
                    return Err(error);
                }
            }
            result => return result,
        }
    }
}

/// Retries `write` with exponential back-off until it succeeds.
pub(crate) async fn retry_until_accepted<W>(write: impl Fn() -> W)
where
    W: Future<Output = Result<(), kube::Error>>,
{
    let mut pause = FIRST_PAUSE;
    while let Err(error) = write().await {
        tracing::warn!(
            error = chain(&error),
            ?pause,
            "cannot write one of the cluster's initial objects, will try again"
        );
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(LONGEST_PAUSE);
    }
}
