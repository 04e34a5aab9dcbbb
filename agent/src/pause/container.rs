//! Pauses and resumes one container.
//!
//! Each container of a pause goes through these steps on its own. So a call that hangs for one
//! container keeps no other container paused.

use std::time::Duration;

use skiff_client::Delays;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::runtime::{Runtime, RuntimeError};

/// The delays between the attempts to resume a container.
const RETRY_DELAYS: Delays = Delays::new(Duration::from_millis(100), Duration::from_secs(5));

/// A runtime that recovers from a hang handles the waiting requests in any order. This is the time
/// that it gets to handle all of them.
const LATE_REQUEST_TIME: Duration = Duration::from_secs(2);

/// Pauses a container, reports the result to `paused_tx`, and resumes the container when `end` is
/// cancelled. Returns `false` if something else has ended the container's pause before that.
pub(super) async fn pause_until(
    runtime: &dyn Runtime,
    id: &str,
    paused_tx: mpsc::Sender<Result<(), RuntimeError>>,
    end: &CancellationToken,
) -> bool {
    // Never abandon this call, because the runtime could then pause the container after its resume.
    let result = runtime.pause(id).await;
    // Sending fails only if the pause has already ended.
    let _ = paused_tx.send(result.clone().map(drop)).await;
    drop(paused_tx);
    end.cancelled().await;

    // Resume the container even after an error, because the request may have had its effect.
    let was_still_paused = ensure_resumed(runtime, id).await;
    match result {
        Ok(true) => was_still_paused,
        // The container had exited, so it has written nothing.
        Ok(false) => true,
        Err(RuntimeError::Unavailable(_)) if !was_still_paused => {
            sleep(LATE_REQUEST_TIME).await;
            ensure_resumed(runtime, id).await;
            false
        }
        Err(_) => false,
    }
}

/// Resumes a container, and retries until that succeeds. Returns whether the container was paused.
pub(super) async fn ensure_resumed(runtime: &dyn Runtime, id: &str) -> bool {
    let mut delays = RETRY_DELAYS;
    loop {
        match runtime.unpause(id).await {
            Ok(was_paused) => return was_paused,
            Err(error) => warn!(%error, container = id, "cannot resume a container, will retry"),
        }
        sleep(delays.next().unwrap_or_default()).await;
    }
}
