//! Decides when to renew a certificate. This module does no I/O.

use std::time::Duration;

use jiff::Timestamp;

/// The API server backdates its certificates by this much. Their validity begins this long before
/// they were issued.
const BACKDATE: Duration = Duration::from_secs(24 * 3600);

/// Returns the time at which to renew a new certificate, or `None` if the certificate is not valid
/// now.
///
/// The time is early enough by both the master's clock and this node's clock. It is also
/// randomized, so that certificates that were issued together are not renewed together.
pub(super) fn plan_renewal(
    not_after: Timestamp,
    lifetime: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let time_left = skiff_util::clock::left(not_after, now);
    let has_expired = time_left.as_secs() == 0;
    let is_not_valid_yet = time_left > lifetime.saturating_add(BACKDATE);
    if has_expired || is_not_valid_yet {
        return None;
    }
    let delay = time_left.min(lifetime).mul_f64(rand::random_range(0.4..0.5));
    Some(skiff_util::clock::later(now, delay))
}
