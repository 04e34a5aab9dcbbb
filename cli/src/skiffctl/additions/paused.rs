//! Says in `trace`, `why` and the verbs that wait that a lab's slow motion holds the cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skiff_observability::slow::{Mode, PATH};

use crate::skiffctl::shared::connect::Session;

/// Time-out of the request. A busy server must not use up the time of a wait for a mere notice.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Prints a line if parts are paused. Servers without slow motion print nothing.
pub(crate) async fn print_notice(session: &Session) {
    if let Some(notice) = fetch_notice(session).await {
        eprintln!("{notice}\n");
    }
}

/// The same before a wait. It asks only once, since a command may wait for many objects.
pub(crate) async fn print_notice_once(session: &Session) {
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
