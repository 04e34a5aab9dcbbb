//! Limits the traces, overviews and questions to the mesh that a master serves at once.
//!
//! Each takes a weight from a common room: about the megabytes of its mirror. Streams and single
//! answers have a room each, so that open dashboards never keep a command from its answer.

use std::sync::Arc;

use crate::error::ApiError;
use crate::limits::in_flight::{CapacityPool, Permit};
use crate::request::user::UserInfo;

/// Weight of all places in a room. The namespace of a student weighs 1 to 3.
const MAX_TOTAL_WEIGHT: usize = 1024;
/// Greatest weight of one place, so that a cluster of any size can have 32 observers.
const MAX_WEIGHT: usize = MAX_TOTAL_WEIGHT / 32;
/// Weight that one user can take.
const MAX_WEIGHT_PER_USER: usize = MAX_TOTAL_WEIGHT / 2;
/// Number of places that one user can take, however light they are.
const MAX_PERMITS_PER_USER: usize = 64;
/// Bytes of one unit of weight, and bytes that an object takes in a mirror besides its text.
const BYTES_PER_WEIGHT_UNIT: usize = 1 << 20;
const OVERHEAD_BYTES_PER_OBJECT: usize = 2 << 10;

/// One room.
pub(super) struct ObserverLimiter {
    /// The things that take its places, for messages.
    noun: &'static str,
    all_users: Arc<CapacityPool>,
    by_user: Arc<CapacityPool>,
}

/// A taken place, which is free again when it is dropped.
pub(super) struct ObserverPermit {
    _permits: [Permit; 2],
}

impl ObserverLimiter {
    pub(super) fn new(noun: &'static str) -> Self {
        Self {
            noun,
            all_users: CapacityPool::new(MAX_TOTAL_WEIGHT, MAX_TOTAL_WEIGHT),
            by_user: CapacityPool::new(usize::MAX, MAX_WEIGHT_PER_USER),
        }
    }

    /// Takes a place, or fails with a 429 that says whose limit is reached.
    pub(super) fn try_acquire(
        &self,
        user: &UserInfo,
        weight: usize,
    ) -> Result<ObserverPermit, ApiError> {
        let mut user_permit = self.by_user.empty_permit(user);
        let mut total_permit = self.all_users.empty_permit(user);
        let noun = self.noun;
        let name = &user.name;
        let message = if !user_permit
            .try_reserve(weight.max(MAX_WEIGHT_PER_USER / MAX_PERMITS_PER_USER))
        {
            format!("user {name:?} has too many {noun} on this master; end one of them")
        } else if !total_permit.try_reserve(weight) {
            format!(
                "this master has no room for more {noun}, counting those of all users; try again later"
            )
        } else {
            return Ok(ObserverPermit { _permits: [user_permit, total_permit] });
        };
        Err(ApiError::too_many(message, 5))
    }
}

/// The weight of a mirror of objects whose stored texts have these lengths.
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

    /// Takes places until one is refused, and returns them with the refusal.
    fn acquire_until_refused(
        limiter: &ObserverLimiter,
        user: &str,
        weight: usize,
    ) -> (Vec<ObserverPermit>, String) {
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
        let limiter = ObserverLimiter::new("traces");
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
