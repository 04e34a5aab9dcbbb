//! Compares the measured free resources with the eviction thresholds over time. This module does no
//! I/O.
//!
//! A hard threshold takes effect immediately, and a soft threshold takes effect after its grace
//! period. For both kinds, the node condition becomes true immediately. The condition remains true
//! for the transition period after the last shortage, so that it does not flap.
//!
//! If a minimum reclaim is configured, a shortage lasts until the available amount exceeds the
//! threshold by that minimum.

use std::collections::{BTreeMap, HashMap};

use tokio::time::Instant;

use super::pressure::{Kind, Pressures, Shortage};
use crate::config::thresholds::{Signal, Thresholds};

/// Available and total amount of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResourceMeasurement {
    /// The amount of the resource that is still available.
    pub left: u64,
    /// The node's total capacity of the measured resource, such as its memory or disk space.
    pub all: u64,
}

/// Tracks which eviction thresholds the node has crossed, and since when.
#[derive(Debug)]
pub(crate) struct PressureTracker {
    thresholds: Thresholds,
    /// The time at which each currently crossed threshold was first crossed. The `bool` in the key
    /// is true for a hard threshold.
    crossed: HashMap<(Signal, bool), Instant>,
    /// The time of the node's last shortage, for each of the conditions `MemoryPressure`,
    /// `DiskPressure` and `PIDPressure`.
    last_shortage_at: HashMap<&'static str, Instant>,
}

impl PressureTracker {
    /// Creates a tracker that compares the node's free resources with the eviction `thresholds`. At
    /// first, no threshold counts as crossed.
    pub(crate) fn new(thresholds: Thresholds) -> Self {
        Self { thresholds, crossed: HashMap::new(), last_shortage_at: HashMap::new() }
    }

    /// Compares new measurements of the node's free resources with the eviction thresholds, and
    /// returns the resulting pressure conditions. If a resource is missing from `readings`, the
    /// node is assumed to have enough of it.
    pub(crate) fn update(
        &mut self,
        readings: &BTreeMap<Signal, ResourceMeasurement>,
        now: Instant,
    ) -> Pressures {
        let Thresholds { hard, soft, soft_grace, reclaim, transition, .. } = &self.thresholds;
        let hard_thresholds = hard.iter().map(|threshold| (threshold, true));
        let soft_thresholds = soft.iter().map(|threshold| (threshold, false));
        let thresholds = hard_thresholds.chain(soft_thresholds);
        let mut urgent: Option<Shortage> = None;
        for ((signal, bound), is_hard) in thresholds.filter(|((_, bound), _)| bound.is_enabled()) {
            let key = (*signal, is_hard);
            let grace = soft_grace.get(signal).copied().filter(|_| !is_hard).unwrap_or_default();
            let short = readings.get(signal).and_then(|reading| {
                let least = bound.of(reading.all);
                // The user can configure an extra amount that evictions must free (the minimum
                // reclaim). Once the threshold has taken effect, the shortage lasts until the
                // threshold plus this extra amount is available.
                let min_reclaim = reclaim.get(signal).filter(|_| {
                    self.crossed.get(&key).is_some_and(|since| now.duration_since(*since) >= grace)
                });
                let wanted = least.saturating_add(
                    min_reclaim.map_or(0, |min_reclaim| min_reclaim.of(reading.all)),
                );
                let short = Shortage { signal: *signal, least, left: reading.left, is_hard };
                (reading.left < wanted).then_some(short)
            });
            let Some(short) = short else {
                self.crossed.remove(&key);
                continue;
            };
            self.last_shortage_at.insert(Kind::of(*signal).condition(), now);
            let since = *self.crossed.entry(key).or_insert(now);
            let order = |short: &Shortage| (short.signal, !short.is_hard);
            if now.duration_since(since) >= grace
                && urgent.as_ref().is_none_or(|known| order(&short) < order(known))
            {
                urgent = Some(short);
            }
        }
        // A pressure condition, such as `MemoryPressure`, is true if the resource is short now, or
        // was short within the transition period. The separate check for `now` is needed because
        // that period may be zero.
        let is_under_pressure = |kind: Kind| {
            let last_shortage = self.last_shortage_at.get(kind.condition());
            last_shortage
                .is_some_and(|time| *time == now || now.duration_since(*time) < *transition)
        };
        Pressures {
            memory: is_under_pressure(Kind::Memory),
            disk: is_under_pressure(Kind::Disk),
            pids: is_under_pressure(Kind::Pids),
            urgent,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::thresholds::{Bounds, read_graces, read_reclaims, read_thresholds};

    /// A pressure tracker for tests, whose time is given in seconds since its start.
    struct TestTracker {
        watch: PressureTracker,
        begun: Instant,
    }

    impl TestTracker {
        fn new(change: impl FnOnce(&mut Thresholds)) -> Self {
            let mut thresholds = Thresholds { hard: Bounds::new(), ..Thresholds::default() };
            change(&mut thresholds);
            Self { watch: PressureTracker::new(thresholds), begun: Instant::now() }
        }

        /// Records that `left` of 100 units of memory are available at `second`. Returns whether
        /// there is memory pressure and, if an eviction is due, whether its threshold is hard.
        fn memory(&mut self, second: u64, left: u64) -> (bool, Option<bool>) {
            let readings =
                BTreeMap::from([(Signal::Memory, ResourceMeasurement { left, all: 100 })]);
            let found = self.watch.update(&readings, self.begun + Duration::from_secs(second));
            (found.memory, found.urgent.map(|short| short.is_hard))
        }
    }

    #[test]
    fn a_condition_outlasts_its_shortage_by_the_transition_period() {
        let mut node = TestTracker::new(|thresholds| {
            thresholds.hard = read_thresholds("memory.available<10").unwrap();
            thresholds.transition = Duration::from_secs(60);
        });
        assert_eq!(node.memory(0, 10), (false, None));
        assert_eq!(node.memory(10, 9), (true, Some(true)));
        assert_eq!(node.memory(20, 50), (true, None), "it is over but may come back");
        assert_eq!(node.memory(69, 50), (true, None));
        assert_eq!(node.memory(70, 50), (false, None));
        let mut quick = TestTracker::new(|thresholds| {
            thresholds.hard = read_thresholds("memory.available<10%").unwrap();
            thresholds.transition = Duration::ZERO;
        });
        assert_eq!(quick.memory(0, 9), (true, Some(true)));
        assert_eq!(quick.memory(1, 50), (false, None));
    }

    #[test]
    fn soft_thresholds_take_effect_after_their_grace_period() {
        let mut node = TestTracker::new(|thresholds| {
            thresholds.hard = read_thresholds("memory.available<10").unwrap();
            thresholds.soft = read_thresholds("memory.available<20").unwrap();
            thresholds.soft_grace = read_graces("memory.available=30s").unwrap();
            thresholds.reclaim = read_reclaims("memory.available=20").unwrap();
        });
        assert_eq!(node.memory(0, 15), (true, None), "the condition does not wait");
        assert_eq!(node.memory(10, 25), (true, None), "and begins anew");
        assert_eq!(node.memory(20, 15), (true, None));
        assert_eq!(node.memory(49, 15), (true, None));
        assert_eq!(node.memory(50, 15), (true, Some(false)));
        assert_eq!(node.memory(51, 5), (true, Some(true)), "the hard one comes first");
    }

    #[test]
    fn a_shortage_lasts_until_the_minimum_reclaim() {
        let mut node = TestTracker::new(|thresholds| {
            thresholds.hard = read_thresholds("memory.available<10").unwrap();
            thresholds.reclaim = read_reclaims("memory.available=20").unwrap();
            thresholds.transition = Duration::ZERO;
        });
        assert_eq!(node.memory(0, 29), (false, None));
        assert_eq!(node.memory(1, 9), (true, Some(true)));
        assert_eq!(node.memory(2, 29), (true, Some(true)));
        assert_eq!(node.memory(3, 30), (false, None));
        assert_eq!(node.memory(4, 29), (false, None));
    }

    #[test]
    fn disabled_thresholds_are_never_crossed() {
        for text in ["", "memory.available<0", "memory.available<0%", "memory.available<100%"] {
            let mut node =
                TestTracker::new(|thresholds| thresholds.hard = read_thresholds(text).unwrap());
            assert_eq!(node.memory(0, 0), (false, None), "{text}");
        }
        let mut unread = PressureTracker::new(Thresholds::default());
        assert_eq!(unread.update(&BTreeMap::new(), Instant::now()), Pressures::default());
    }

    #[test]
    fn the_most_urgent_shortage_is_reported() {
        let mut watch = PressureTracker::new(Thresholds::default());
        let none = ResourceMeasurement { left: 0, all: 100 };
        let readings = Signal::ALL.map(|signal| (signal, none)).into();
        let found = watch.update(&readings, Instant::now());
        assert_eq!(found.urgent.unwrap().signal, Signal::Memory);
        assert_eq!(found.conditions(), ["MemoryPressure", "DiskPressure", "PIDPressure"]);
        let disks = [Signal::Imagefs, Signal::Pids].map(|signal| (signal, none)).into();
        let found = PressureTracker::new(Thresholds::default()).update(&disks, Instant::now());
        assert_eq!(found.urgent.unwrap().signal, Signal::Imagefs);
        assert_eq!(found.conditions(), ["DiskPressure", "PIDPressure"]);
    }
}
