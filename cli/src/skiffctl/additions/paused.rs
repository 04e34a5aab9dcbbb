//! Tells the user if `skiff lab pause` has paused the cluster's scheduler, controllers or agents.
//!
//! `trace`, `why` and the verbs that wait print this notice, because a paused cluster makes no
//! progress.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skiff_diagnosis::slow::{Mode, PATH};

use crate::skiffctl::shared::connect::Session;

/// The timeout for asking the API server whether `skiff lab pause` has paused any components. It is
/// short, because the answer is only used for a hint. A busy server should not delay the actual
/// command.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Prints a notice if `skiff lab pause` has paused components of the cluster, such as the
/// scheduler. Prints nothing if the server does not support pausing.
pub(crate) async fn print_notice_if_cluster_paused(session: &Session) {
    if let Some(notice) = fetch_notice(session).await {
        eprintln!("{notice}\n");
    }
}

/// Prints a notice if `skiff lab pause` has paused components of the cluster. Commands call this
/// before they wait for an object. Only the first call queries the server, because a command may
/// wait for many objects.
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
