//! Plans the renewal of a certificate. Pure.

use std::time::Duration;

use jiff::Timestamp;

/// The API server's certificates are valid from this long before their issue.
const BACKDATE: Duration = Duration::from_secs(24 * 3600);

/// The time to renew a new certificate: early enough for the master's clock and for this node's,
/// and spread so that those of one start drift apart.
pub(super) fn plan_renewal(
    not_after: Timestamp,
    lifetime: Duration,
    now: Timestamp,
) -> Result<Timestamp, &'static str> {
    let left = skiff_clock::left(not_after, now);
    if left.as_secs() == 0 || left > lifetime.saturating_add(BACKDATE) {
        return Err("the new certificate is not valid now; compare the clocks of node and master");
    }
    Ok(skiff_clock::later(now, left.min(lifetime).mul_f64(rand::random_range(0.4..0.5))))
}
