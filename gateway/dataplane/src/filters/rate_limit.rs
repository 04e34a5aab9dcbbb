//! Rate limits that apply across all gateways of the cluster.
//!
//! Each counter is kept by exactly one gateway, its *owner*. The other gateways call the owner for
//! every request. The count is therefore exact, at the cost of one round trip. If the owner changes
//! or cannot be reached, the next gateway starts the counter from zero.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use http::HeaderMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{FilterState, GrantedResources};
use crate::message::{RequestRefusal, truncated_sha256};
use crate::request::Request;
use crate::table::{Policy, RateLimit};

/// The maximum number of rate-limit counters in one gateway. When it is reached, the counters that
/// have counted the fewest requests are removed.
const MAX_COUNTERS: usize = 200_000;
const MAX_PERIOD: Duration = Duration::from_secs(366 * 86_400);

/// Each rate-limit counter is kept by one gateway of the cluster. This message asks that gateway to
/// count one request, and to say whether the limit allows the request.
#[derive(Serialize, Deserialize)]
pub(crate) struct Take {
    key: u128,
    requests: u32,
    per: Duration,
    burst: Option<u32>,
}

/// The result of counting one request against a rate limit.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Verdict {
    allowed: bool,
    limit: u32,
    remaining: u32,
    /// The number of seconds until the limit allows more requests.
    reset_seconds: u64,
}

#[derive(Default)]
pub(crate) struct Counters(Mutex<HashMap<u128, RateLimitCounter>>);

struct RateLimitCounter {
    /// The time when this rate-limit counter is back at zero. For a limit without `burst`, this is
    /// the end of the current counting period. A limit with `burst` uses a token bucket, and this
    /// is the time when the bucket is full again.
    expires: Instant,
    used: u32,
}

pub(super) async fn enforce_rate_limits(
    state: &FilterState,
    policy: &Policy,
    applies: &(dyn Fn(&RateLimit) -> bool + Sync),
    request: &Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    for (position, limit) in policy.rate_limits.iter().enumerate() {
        if !applies(limit) {
            continue;
        }
        let RateLimit { requests, per, burst, ref key } = *limit;
        let key = truncated_sha256(
            format!("{} {position} {per:?} {burst:?} {}", policy.name, request.render(key))
                .as_bytes(),
        );
        let verdict =
            count_request_at_responsible_gateway(state, &Take { key, requests, per, burst }).await;
        if grant.quota.is_none_or(|quota| verdict.remaining <= quota.remaining) {
            grant.quota = Some(verdict);
        }
        if !verdict.allowed {
            return Err(policy
                .over_limit_refusal("rate")
                .with_header(http::header::RETRY_AFTER, verdict.reset_seconds.to_string()));
        }
    }
    Ok(())
}

/// Sends the query to the gateway that keeps this rate-limit counter, and returns its decision. If
/// that gateway cannot be reached, one more gateway is tried. The request is counted locally if
/// both calls fail, or if this gateway keeps the counter itself.
async fn count_request_at_responsible_gateway(
    state: &FilterState,
    count_request: &Take,
) -> Verdict {
    for _ in 0..2 {
        if let Some(owner) = state.peers.remote_owner_of_key(count_request.key)
            && let Some(verdict) =
                Box::pin(state.peers.call_peer(owner, "/peer/take", count_request)).await
        {
            return verdict;
        }
    }
    state.counters.count_request_against_limit(count_request, Instant::now())
}

impl Counters {
    pub(crate) fn count_request_against_limit(&self, request: &Take, now: Instant) -> Verdict {
        let mut counters = self.0.lock();
        if counters.len() >= counters.capacity().min(MAX_COUNTERS) {
            evict_counters(&mut counters, now);
        }
        let counter =
            counters.entry(request.key).or_insert(RateLimitCounter { expires: now, used: 0 });
        let period = request.per.min(MAX_PERIOD);
        let time_left = counter.expires.saturating_duration_since(now);
        let (limit, used, expires_in, reset) = match request.burst {
            // A limit without `burst` counts requests in periods of fixed length. The last period
            // has ended, so start a new period with a count of zero.
            None if time_left.is_zero() => (request.requests, 0, period, period),
            // The limit has no `burst`, and its current counting period has not ended yet. So
            // continue with the existing count.
            None => (request.requests, counter.used, time_left, time_left),
            // A token bucket regains one token in each interval. The time until it is full again
            // therefore shows how many tokens are missing.
            Some(burst) => {
                let interval = (period / request.requests.max(1)).max(Duration::from_nanos(1));
                let used_tokens = time_left.as_nanos().div_ceil(interval.as_nanos()) as u32;
                (burst.max(1), used_tokens, time_left.saturating_add(interval), interval)
            }
        };
        let allowed = used < limit;
        if allowed {
            *counter = RateLimitCounter {
                expires: skiff_util::clock::after(now, expires_in),
                used: used + 1,
            };
        }
        let remaining = limit.saturating_sub(used).saturating_sub(1);
        Verdict { allowed, limit, remaining, reset_seconds: reset.as_secs_f64().ceil() as u64 }
    }
}

/// Removes the expired counters. If there are still too many counters, also removes the least used
/// ones. Half of the map stays free, so that this clean-up is rare and its average cost per request
/// is constant.
fn evict_counters(counters: &mut HashMap<u128, RateLimitCounter>, now: Instant) {
    counters.retain(|_, counter| counter.expires > now);
    let mut max_evicted_count = 1_u64;
    while let excess @ 1.. = counters.len().saturating_sub(MAX_COUNTERS / 2) {
        counters
            .extract_if(|_, counter| u64::from(counter.used) <= max_evicted_count)
            .take(excess)
            .for_each(drop);
        max_evicted_count *= 2;
    }
    counters.reserve(counters.len());
}

impl Verdict {
    pub(super) fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert("x-ratelimit-limit", self.limit.into());
        headers.insert("x-ratelimit-remaining", self.remaining.into());
        headers.insert("x-ratelimit-reset", self.reset_seconds.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_reset_and_buckets_refill() {
        for (burst, expected) in [(None, [10, 0, 10, 10]), (Some(4), [4, 3, 4, 4])] {
            let counters = Counters::default();
            let start = Instant::now();
            let request = Take { key: 1, requests: 10, per: Duration::from_secs(10), burst };
            let allowed = |second| {
                (0..20)
                    .filter(|_| {
                        counters
                            .count_request_against_limit(
                                &request,
                                start + Duration::from_secs(second),
                            )
                            .allowed
                    })
                    .count()
            };
            assert_eq!([0, 3, 10, 100].map(allowed), expected, "burst {burst:?}");
        }
    }

    #[test]
    fn a_flood_of_keys_frees_no_heavy_user() {
        let counters = Counters::default();
        let now = Instant::now();
        let is_allowed = |key| {
            counters
                .count_request_against_limit(
                    &Take { key, requests: 2, per: MAX_PERIOD, burst: None },
                    now,
                )
                .allowed
        };
        assert!(is_allowed(0) && is_allowed(0));
        assert!((1..MAX_COUNTERS as u128 + 10).all(is_allowed));
        assert!(!is_allowed(0));
        assert!(counters.0.lock().len() <= MAX_COUNTERS);
    }
}
