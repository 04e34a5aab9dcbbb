//! Repeats the writes of a master's start: it waits for a quorum, and for nothing else.

use std::time::Duration;

use skiff_client::chain;
use skiff_store::Store;

/// Pause after the first refusal. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause after a refusal.
const LONGEST_PAUSE: Duration = Duration::from_secs(16);

/// Whether there is no leader, or it has changed.
pub(crate) fn lacks_quorum(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 503 | 504))
}

/// Runs `write` until it meets a quorum, or the store closes.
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
                tracing::warn!(error = chain(&error), "the store takes no writes yet, waiting");
                if leadership.wait_for(|state| state.leader.is_some()).await.is_err() {
                    return Err(error);
                }
            }
            result => return result,
        }
    }
}

/// Runs `write` until it succeeds.
pub(crate) async fn retry_until_accepted<W>(write: impl Fn() -> W)
where
    W: Future<Output = Result<(), kube::Error>>,
{
    let mut pause = FIRST_PAUSE;
    while let Err(error) = write().await {
        tracing::warn!(
            error = chain(&error),
            ?pause,
            "an initial object is refused, will try again"
        );
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(LONGEST_PAUSE);
    }
}
