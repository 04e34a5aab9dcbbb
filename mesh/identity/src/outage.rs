//! Logs the errors of watches, and limits the rate of warnings.
//!
//! The limit is needed because the mesh proxy has about a dozen watches, and each of them fails
//! every second while no master is reachable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{debug, warn};

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// For each kind of object, the time of the last warning about its watch.
static LAST_WARNINGS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Logs the error of a watch as a warning, but at most once a minute for each kind of object. Pass
/// this function to [`skiff_client::Reflector::logging`].
pub fn warn_seldom(kind: &str, error: String) {
    let mut last_warnings = LAST_WARNINGS.lock();
    if last_warnings.get(kind).is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
        debug!(kind, error, "watch interrupted again");
    } else {
        last_warnings.insert(kind.to_owned(), Instant::now());
        warn!(kind, error, "watch interrupted, will resume watching the API server for changes");
    }
}
