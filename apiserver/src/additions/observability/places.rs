//! Limits the traces, dashboards and mesh queries that a master serves at the same time.
//!
//! Each such request needs a permit. A trace or a dashboard keeps its own cache of objects in
//! memory. So each permit has a *weight*, which is roughly the size of that cache in megabytes, and
//! the total weight is limited.
//!
//! Streaming requests and requests with a single response have separate limits. Open dashboards
//! therefore never prevent a command from getting its response.

use std::sync::Arc;

use crate::error::ApiError;
use crate::limits::in_flight::{CapacityPool, Permit};
use crate::request::user::UserInfo;

/// The maximum total memory, in MiB, that one limiter grants to traces, dashboards and mesh
/// queries. For comparison, a trace in a small namespace with a few workloads counts as 1 to 3 MiB.
const MAX_TOTAL_WEIGHT: usize = 1024;
/// One trace or dashboard counts as at most this many MiB of memory, even if it needs more. So 32
/// of them can be open at the same time in a cluster of any size.
const MAX_WEIGHT: usize = MAX_TOTAL_WEIGHT / 32;
/// The maximum total memory, in MiB, that is granted to the traces, dashboards and mesh queries of
/// one user.
const MAX_WEIGHT_PER_USER: usize = MAX_TOTAL_WEIGHT / 2;
/// The maximum number of traces, dashboards and mesh queries that one user can have open, even if
/// they need little memory.
const MAX_PERMITS_PER_USER: usize = 64;
/// The estimated memory use of a trace or dashboard is called its weight. One unit of weight is
/// this many bytes (1 MiB).
const BYTES_PER_WEIGHT_UNIT: usize = 1 << 20;
/// An object in the cache of a trace or dashboard needs more memory than its stored JSON. This is
/// an estimate of the additional bytes.
const OVERHEAD_BYTES_PER_OBJECT: usize = 2 << 10;

/// Limits the total estimated memory of the traces, dashboards and mesh queries that run at the
/// same time. There is one limiter for streaming requests, and one for requests with a single
/// response.
pub(super) struct TraceAndDashboardLimiter {
    /// The plural noun with which error messages describe the limited requests.
    noun: &'static str,
    all_users: Arc<CapacityPool>,
    by_user: Arc<CapacityPool>,
}

/// The permission to serve one trace, dashboard or mesh query. It reserves a part of the memory
/// limit for such requests. Dropping the permit frees that part.
pub(super) struct TraceOrDashboardPermit {
    _permits: [Permit; 2],
}

impl TraceAndDashboardLimiter {
    pub(super) fn new(noun: &'static str) -> Self {
        Self {
            noun,
            all_users: CapacityPool::new(MAX_TOTAL_WEIGHT, MAX_TOTAL_WEIGHT),
            by_user: CapacityPool::new(usize::MAX, MAX_WEIGHT_PER_USER),
        }
    }

    /// Reserves a part of the memory limit for one request of `user`. `weight` is the request's
    /// estimated memory use in MiB. Fails with status 429 if a limit is reached. The error says
    /// whether it is the user's limit or the limit for all users.
    pub(super) fn try_acquire(
        &self,
        user: &UserInfo,
        weight: usize,
    ) -> Result<TraceOrDashboardPermit, ApiError> {
        let mut user_permit = self.by_user.new_permit_without_reservation(user);
        let mut total_permit = self.all_users.new_permit_without_reservation(user);
        let noun = self.noun;
        let name = &user.name;
        let message = if !user_permit
            .try_reserve(weight.max(MAX_WEIGHT_PER_USER / MAX_PERMITS_PER_USER))
        {
            format!("user {name:?} has too many {noun} on this master; close one of them")
        } else if !total_permit.try_reserve(weight) {
            format!("this master has too many {noun}, counting those of all users; try again later")
        } else {
            return Ok(TraceOrDashboardPermit { _permits: [user_permit, total_permit] });
        };
        Err(ApiError::too_many(message, 5))
    }
}

/// Estimates the memory, in MiB, of a cache of objects whose stored JSON texts have the given
/// lengths. The result is between 1 and `MAX_WEIGHT`.
pub(super) fn weight_of_objects(lengths: &mut dyn Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    for length in lengths {
        bytes += length + OVERHEAD_BYTES_PER_OBJECT;
        if bytes >= MAX_WEIGHT * BYTES_PER_WEIGHT_UNIT {
            return MAX_WEIGHT;
        }
    }
    bytes.div_ceil(BYTES_PER_WEIGHT_UNIT).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes permits until the limiter refuses one. Returns the permits and the error message.
    fn acquire_until_refused(
        limiter: &TraceAndDashboardLimiter,
        user: &str,
        weight: usize,
    ) -> (Vec<TraceOrDashboardPermit>, String) {
        let mut taken = Vec::new();
        loop {
            match limiter.try_acquire(&UserInfo::new(user, []), weight) {
                Ok(permit) => taken.push(permit),
                Err(error) => return (taken, error.message),
            }
        }
    }

    #[test]
    fn a_refusal_names_the_limit_that_is_reached() {
        let limiter = TraceAndDashboardLimiter::new("traces");
        let [a, b, c] =
            ["a", "b", "c"].map(|user| acquire_until_refused(&limiter, user, MAX_WEIGHT));
        assert_eq!([a.0.len(), b.0.len(), c.0.len()], [16, 16, 0]);
        assert!(a.1.starts_with("user \"a\" has too many") && c.1.contains("all users"));
        drop(a);
        assert_eq!(acquire_until_refused(&limiter, "c", 1).0.len(), MAX_PERMITS_PER_USER);
    }

    #[test]
    fn a_mirror_weighs_by_its_size() {
        let weight = |objects| weight_of_objects(&mut std::iter::repeat_n(1000, objects));
        assert_eq!([0, 300, 1000, usize::MAX].map(weight), [1, 1, 3, MAX_WEIGHT]);
    }
}
