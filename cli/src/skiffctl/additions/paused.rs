//! Tells the user when a lab's slow motion has paused components of the cluster.
//!
//! `trace`, `why` and the verbs that wait print this notice, because a paused cluster makes no
//! progress.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skiff_observability::slow::{Mode, PATH};

use crate::skiffctl::shared::connect::Session;

/// The timeout of the request for the slow-motion state. It is short, so that a mere notice does
/// not use up the time of a waiting command if the server is busy.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Prints a notice if slow motion has paused any components. Prints nothing if the server does not
/// support slow motion.
pub(crate) async fn print_notice_if_cluster_paused(session: &Session) {
    if let Some(notice) = fetch_notice(session).await {
        eprintln!("{notice}\n");
    }
}

/// Prints the slow-motion notice before a command starts to wait. Only the first call queries the
/// server, because a command may wait for many objects.
pub(crate) async fn print_notice_once_if_cluster_paused(session: &Session) {
    static HAS_ASKED: AtomicBool = AtomicBool::new(false);
    if !HAS_ASKED.swap(true, Ordering::Relaxed)
        && let Some(notice) = fetch_notice(session).await
    {
        eprintln!("{notice}");
    }
}

async fn fetch_notice(session: &Session) -> Option<String> {
    let mode = tokio::time::timeout(TIMEOUT, session.get(PATH)).await.ok()?.ok()?;
    serde_json::from_value::<Mode>(mode).ok()?.notice()
}
