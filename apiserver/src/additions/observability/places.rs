//! Limits the traces, overviews and questions to the mesh that a master serves at once.
//!
//! Each takes a weight from a common room: about the megabytes of its mirror. Streams and single
//! answers have a room each, so that open dashboards never keep a command from its answer.

use std::sync::Arc;

use crate::error::ApiError;
use crate::limits::in_flight::{Permit, Pool};
use crate::request::user::UserInfo;

/// Weight of all places in a room. The namespace of a student weighs 1 to 3.
const ROOM: usize = 1024;
/// Greatest weight of one place, so that a cluster of any size can have 32 observers.
const MAX_WEIGHT: usize = ROOM / 32;
/// Weight that one user can take.
const SHARE: usize = ROOM / 2;
/// Number of places that one user can take, however light they are.
const MAX_PER_USER: usize = 64;
/// Bytes of one unit of weight, and bytes that an object takes in a mirror besides its text.
const UNIT: usize = 1 << 20;
const OVERHEAD: usize = 2 << 10;

/// One room.
pub(super) struct Places {
    /// The things that take its places, for messages.
    noun: &'static str,
    all: Arc<Pool>,
    by_user: Arc<Pool>,
}

/// A taken place, which is free again when it is dropped.
pub(super) struct Place {
    _permits: [Permit; 2],
}

impl Places {
    pub(super) fn new(noun: &'static str) -> Self {
        Self { noun, all: Pool::new(ROOM, ROOM), by_user: Pool::new(usize::MAX, SHARE) }
    }

    /// Takes a place, or fails with a 429 that says whose limit is reached.
    pub(super) fn take(&self, user: &UserInfo, weight: usize) -> Result<Place, ApiError> {
        let mut own = self.by_user.permit(user);
        let mut common = self.all.permit(user);
        let noun = self.noun;
        let name = &user.name;
        let message = if !own.take(weight.max(SHARE / MAX_PER_USER)) {
            format!("user {name:?} has too many {noun} on this master; end one of them")
        } else if !common.take(weight) {
            format!(
                "this master has no room for more {noun}, counting those of all users; try again later"
            )
        } else {
            return Ok(Place { _permits: [own, common] });
        };
        Err(ApiError::too_many(message, 5))
    }
}

/// The weight of a mirror of objects whose stored texts have these lengths.
pub(super) fn weigh(lengths: &mut dyn Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    for length in lengths {
        bytes += length + OVERHEAD;
        if bytes >= MAX_WEIGHT * UNIT {
            return MAX_WEIGHT;
        }
    }
    bytes.div_ceil(UNIT).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes places until one is refused, and returns them with the refusal.
    fn fill(places: &Places, user: &str, weight: usize) -> (Vec<Place>, String) {
        let mut taken = Vec::new();
        loop {
            match places.take(&UserInfo::new(user, []), weight) {
                Ok(place) => taken.push(place),
                Err(error) => return (taken, error.message),
            }
        }
    }

    #[test]
    fn a_refusal_names_the_limit_that_is_reached() {
        let places = Places::new("traces");
        let [a, b, c] = ["a", "b", "c"].map(|user| fill(&places, user, MAX_WEIGHT));
        assert_eq!([a.0.len(), b.0.len(), c.0.len()], [16, 16, 0]);
        assert!(a.1.starts_with("user \"a\" has too many") && c.1.contains("all users"));
        drop(a);
        assert_eq!(fill(&places, "c", 1).0.len(), MAX_PER_USER);
    }

    #[test]
    fn a_mirror_weighs_by_its_size() {
        let weight = |objects| weigh(&mut std::iter::repeat_n(1000, objects));
        assert_eq!([0, 300, 1000, usize::MAX].map(weight), [1, 1, 3, MAX_WEIGHT]);
    }
}
