//! Logs the errors of watches. Without masters, each of a dozen fails every second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{debug, warn};

const PAUSE: Duration = Duration::from_secs(60);

/// The time of each kind's last warning.
static WARNED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Warns at most once a minute for each kind; for [`skiff_client::Reflector::logging`].
pub fn warn_seldom(kind: &str, error: String) {
    let mut warned = WARNED.lock();
    if warned.get(kind).is_some_and(|last| last.elapsed() < PAUSE) {
        debug!(kind, error, "watch interrupted again");
    } else {
        warned.insert(kind.to_owned(), Instant::now());
        warn!(kind, error, "watch interrupted, will resume");
    }
}
