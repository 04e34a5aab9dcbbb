//! Rate limits for the whole cluster.
//!
//! Each counter lives on exactly one gateway, and the others ask that one for
//! every request. The count is therefore exact, for one round trip. When the
//! owner changes or cannot be reached, the next gateway starts the counter anew.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use http::HeaderMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Grant, State};
use crate::message::{Refusal, digest};
use crate::request::Request;
use crate::table::{Policy, RateLimit};

/// Beyond this, the least used counters are forgotten.
const MAX_COUNTERS: usize = 200_000;
const MAX_PERIOD: Duration = Duration::from_secs(366 * 86_400);

/// Asks a counter for one request.
#[derive(Serialize, Deserialize)]
pub(crate) struct Take {
    key: u128,
    requests: u32,
    per: Duration,
    burst: Option<u32>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Verdict {
    allowed: bool,
    limit: u32,
    remaining: u32,
    /// The time until more requests are allowed.
    reset_seconds: u64,
}

#[derive(Default)]
pub(crate) struct Counters(Mutex<HashMap<u128, Counter>>);

struct Counter {
    /// The end of the window, or the time at which the bucket is full again.
    expires: Instant,
    used: u32,
}

pub(super) async fn enforce(
    state: &State,
    policy: &Policy,
    applies: &(dyn Fn(&RateLimit) -> bool + Sync),
    request: &Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    for (position, limit) in policy.rate_limits.iter().enumerate() {
        if !applies(limit) {
            continue;
        }
        let RateLimit { requests, per, burst, ref key } = *limit;
        let key = digest(
            format!("{} {position} {per:?} {burst:?} {}", policy.name, request.render(key))
                .as_bytes(),
        );
        let verdict = ask_owner(state, &Take { key, requests, per, burst }).await;
        if grant.quota.is_none_or(|quota| verdict.remaining <= quota.remaining) {
            grant.quota = Some(verdict);
        }
        if !verdict.allowed {
            return Err(policy
                .over_limit("rate")
                .with(http::header::RETRY_AFTER, verdict.reset_seconds.to_string()));
        }
    }
    Ok(())
}

async fn ask_owner(state: &State, take: &Take) -> Verdict {
    for _ in 0..2 {
        if let Some(owner) = state.peers.owner(take.key)
            && let Some(verdict) = Box::pin(state.peers.call(owner, "/peer/take", take)).await
        {
            return verdict;
        }
    }
    state.counters.take(take, Instant::now())
}

impl Counters {
    pub(crate) fn take(&self, take: &Take, now: Instant) -> Verdict {
        let mut counters = self.0.lock();
        if counters.len() >= counters.capacity().min(MAX_COUNTERS) {
            make_room(&mut counters, now);
        }
        let counter = counters.entry(take.key).or_insert(Counter { expires: now, used: 0 });
        let per = take.per.min(MAX_PERIOD);
        let left = counter.expires.saturating_duration_since(now);
        let (limit, used, left, reset) = match take.burst {
            None if left.is_zero() => (take.requests, 0, per, per),
            None => (take.requests, counter.used, left, left),
            Some(burst) => {
                let interval = (per / take.requests.max(1)).max(Duration::from_nanos(1));
                (
                    burst.max(1),
                    left.as_nanos().div_ceil(interval.as_nanos()) as u32,
                    left.saturating_add(interval),
                    interval,
                )
            }
        };
        let allowed = used < limit;
        if allowed {
            *counter = Counter { expires: skiff_clock::after(now, left), used: used + 1 };
        }
        let remaining = limit.saturating_sub(used).saturating_sub(1);
        Verdict { allowed, limit, remaining, reset_seconds: reset.as_secs_f64().ceil() as u64 }
    }
}

/// Leaves half of the map free, so that sweeps cost constant time for each request.
fn make_room(counters: &mut HashMap<u128, Counter>, now: Instant) {
    counters.retain(|_, counter| counter.expires > now);
    let mut floor = 1_u64;
    while let excess @ 1.. = counters.len().saturating_sub(MAX_COUNTERS / 2) {
        counters
            .extract_if(|_, counter| u64::from(counter.used) <= floor)
            .take(excess)
            .for_each(drop);
        floor *= 2;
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
            let take = Take { key: 1, requests: 10, per: Duration::from_secs(10), burst };
            let allowed = |second| {
                (0..20)
                    .filter(|_| counters.take(&take, start + Duration::from_secs(second)).allowed)
                    .count()
            };
            assert_eq!([0, 3, 10, 100].map(allowed), expected, "burst {burst:?}");
        }
    }

    #[test]
    fn a_flood_of_keys_frees_no_heavy_user() {
        let counters = Counters::default();
        let now = Instant::now();
        let take = |key| {
            counters.take(&Take { key, requests: 2, per: MAX_PERIOD, burst: None }, now).allowed
        };
        assert!(take(0) && take(0));
        assert!((1..MAX_COUNTERS as u128 + 10).all(take));
        assert!(!take(0));
        assert!(counters.0.lock().len() <= MAX_COUNTERS);
    }
}
