//! Plans the renewal of a certificate. Pure.

use std::time::Duration;

use jiff::Timestamp;

/// The API server's certificates are valid from this long before their issue.
const BACKDATE: Duration = Duration::from_secs(24 * 3600);

/// The time to renew a new certificate: early enough for the master's clock and for this node's,
/// and spread so that those of one start drift apart. `None` if it is not valid now.
pub(super) fn plan_renewal(
    not_after: Timestamp,
    lifetime: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let time_left = skiff_clock::left(not_after, now);
    let has_expired = time_left.as_secs() == 0;
    let is_not_valid_yet = time_left > lifetime.saturating_add(BACKDATE);
    if has_expired || is_not_valid_yet {
        return None;
    }
    let delay = time_left.min(lifetime).mul_f64(rand::random_range(0.4..0.5));
    Some(skiff_clock::later(now, delay))
}
