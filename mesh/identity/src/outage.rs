//! Logs the errors of watches. Without masters, each of a dozen fails every second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{debug, warn};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time of each kind's last warning.
static LAST_WARNINGS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Warns at most once a minute for each kind; for [`skiff_client::Reflector::logging`].
pub fn warn_seldom(kind: &str, error: String) {
    let mut last_warnings = LAST_WARNINGS.lock();
    if last_warnings.get(kind).is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
        debug!(kind, error, "watch interrupted again");
    } else {
        last_warnings.insert(kind.to_owned(), Instant::now());
        warn!(kind, error, "watch interrupted, will resume");
    }
}
