//! Defines the default eviction thresholds, and parses the flags that change them.
//!
//! The syntax is the same as the kubelet's: `memory.available<100Mi,nodefs.available<10%`. `nodefs`
//! is the file system of the data directory, and `imagefs` is Docker's file system.

use std::collections::BTreeMap;
use std::time::Duration;

use skiff_api::quantity::Quantity;

/// The shortest grace period of an evicted pod, as in the kubelet. A pod that is evicted for a hard
/// threshold always gets this grace period.
pub(crate) const EVICTION_GRACE: Duration = Duration::from_secs(1);
/// The default eviction threshold for available memory. The kubelet has the same default.
const MEMORY_LEFT_BYTES: u64 = 100 << 20;
/// The default eviction threshold for a disk is the smaller of this percentage and
/// `DISK_LEFT_BYTES`. The kubelet uses only the percentage, so it treats a disk of one terabyte as
/// full when a hundred gigabytes are still free.
const DISK_LEFT_PERCENT: f64 = 10.0;
const DISK_LEFT_BYTES: u64 = 5 << 30;
/// Default threshold of free inodes, in percent.
const INODES_LEFT_PERCENT: f64 = 5.0;
/// Default threshold of free process ids, in percent.
const PIDS_LEFT_PERCENT: f64 = 5.0;
/// A node's pressure condition stays set for this long after the shortage is over. This is the
/// kubelet's default.
const PRESSURE_TRANSITION_PERIOD: Duration = Duration::from_secs(5 * 60);

/// The reason why the value of an eviction flag is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    /// The text is not the name of a signal.
    #[error("{0:?} is not one of {names}", names = Signal::ALL.map(Signal::name).join(", "))]
    Signal(String),
    /// The text ends in `%`, but is not a valid percentage.
    #[error("{0:?} is not a percentage from 0% to 100%")]
    Share(String),
    /// The text is neither a quantity nor a percentage.
    #[error("{0:?} is neither an amount such as 500Mi nor a percentage such as 10%")]
    Amount(String),
    /// The text is not a duration.
    #[error("{0:?} is not a duration such as 90s or 1m30s")]
    Duration(String),
    /// An entry of the list lacks the operator between the signal and its value.
    #[error("{part:?} is not of the form {example}")]
    Form {
        /// The invalid entry.
        part: String,
        /// A valid entry for the same flag.
        example: &'static str,
    },
    /// The list has two entries for this signal.
    #[error("the signal {0} is specified twice")]
    Twice(&'static str),
}

/// A measurement that can cause the eviction of pods, such as the node's free memory. Kubernetes
/// calls it an eviction signal. The variants are ordered by urgency, with the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signal {
    /// The available memory (`memory.available`).
    Memory,
    /// The free space on the data directory's file system (`nodefs.available`).
    Nodefs,
    /// The free inodes on the data directory's file system (`nodefs.inodesFree`).
    NodefsInodes,
    /// The free space on Docker's file system (`imagefs.available`).
    Imagefs,
    /// The free inodes on Docker's file system (`imagefs.inodesFree`).
    ImagefsInodes,
    /// The free process IDs (`pid.available`).
    Pids,
}

impl Signal {
    /// All eviction signals, with the most urgent first.
    pub const ALL: [Self; 6] = [
        Self::Memory,
        Self::Nodefs,
        Self::NodefsInodes,
        Self::Imagefs,
        Self::ImagefsInodes,
        Self::Pids,
    ];

    /// Returns the name by which flags refer to this signal, such as `memory.available`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::Nodefs => "nodefs.available",
            Self::NodefsInodes => "nodefs.inodesFree",
            Self::Imagefs => "imagefs.available",
            Self::ImagefsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    fn from_name(name: &str) -> Result<Self, FlagError> {
        let found = Self::ALL.into_iter().find(|signal| signal.name() == name);
        found.ok_or_else(|| FlagError::Signal(name.to_owned()))
    }
}

/// The value of a threshold, as an absolute amount or as a percentage of the resource's capacity.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Bound {
    /// An absolute number of bytes, inodes or process IDs.
    Amount(u64),
    /// A percentage of the resource's capacity.
    Percent(f64),
    /// A percentage of the capacity or an absolute amount, whichever is smaller.
    PercentUpTo(f64, u64),
}

impl Bound {
    /// Returns the threshold as an absolute amount, for a resource with the given `capacity`.
    pub fn of(self, capacity: u64) -> u64 {
        // The calculation uses `f64`, so the result is rounded for capacities above 2^53.
        let share = |percent: f64| (capacity as f64 * percent / 100.0) as u64;
        match self {
            Self::Amount(amount) => amount,
            Self::Percent(percent) => share(percent),
            Self::PercentUpTo(percent, amount) => share(percent).min(amount),
        }
    }

    fn parse(text: &str) -> Result<Self, FlagError> {
        if let Some(percent) = text.strip_suffix('%') {
            let percent = percent.parse().ok().filter(|percent| (0.0..=100.0).contains(percent));
            return percent.map(Self::Percent).ok_or_else(|| FlagError::Share(text.to_owned()));
        }
        let amount: Option<Quantity> = text.parse().ok();
        let bytes = amount.and_then(|amount| u64::try_from(amount.bytes()).ok());
        bytes.map(Self::Amount).ok_or_else(|| FlagError::Amount(text.to_owned()))
    }

    /// Returns whether the threshold is enabled. As in the kubelet, the values 0 and 100% disable a
    /// threshold.
    pub fn is_enabled(self) -> bool {
        !matches!(self, Self::Amount(0))
            && !matches!(self, Self::Percent(share) if share <= 0.0 || share >= 100.0)
    }
}

/// The value of a threshold for each eviction signal.
pub type Bounds = BTreeMap<Signal, Bound>;
/// The grace period for each eviction signal. The signal's soft threshold must stay crossed for
/// this long before pods are evicted.
pub type Graces = BTreeMap<Signal, Duration>;

/// Parses a list of eviction thresholds, such as `memory.available<100Mi,nodefs.available<10%`.
pub fn read_thresholds(text: &str) -> Result<Bounds, FlagError> {
    parse_signal_list(text, '<', "memory.available<100Mi", Bound::parse)
}

/// Parses a list of minimum amounts to reclaim, such as
/// `memory.available=200Mi,nodefs.available=5%`.
pub fn read_reclaims(text: &str) -> Result<Bounds, FlagError> {
    parse_signal_list(text, '=', "nodefs.available=500Mi", Bound::parse)
}

/// Parses a list of grace periods for soft thresholds, such as `memory.available=1m30s`.
pub fn read_graces(text: &str) -> Result<Graces, FlagError> {
    parse_signal_list(text, '=', "memory.available=1m30s", read_duration)
}

/// Parses a duration such as `90s`, `1m30s` or `2h`.
pub fn read_duration(text: &str) -> Result<Duration, FlagError> {
    skiff_text::duration::parse_lenient(text).ok_or_else(|| FlagError::Duration(text.to_owned()))
}

fn parse_signal_list<T>(
    text: &str,
    operator: char,
    example: &'static str,
    parse_value: impl Fn(&str) -> Result<T, FlagError>,
) -> Result<BTreeMap<Signal, T>, FlagError> {
    let mut all = BTreeMap::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, amount) = part
            .split_once(operator)
            .ok_or_else(|| FlagError::Form { part: part.to_owned(), example })?;
        let signal = Signal::from_name(name.trim())?;
        if all.insert(signal, parse_value(amount.trim())?).is_some() {
            return Err(FlagError::Twice(signal.name()));
        }
    }
    Ok(all)
}

/// Eviction thresholds and how the node reacts to them.
#[derive(Debug, Clone, PartialEq)]
pub struct Thresholds {
    /// Thresholds that cause an eviction as soon as they are crossed.
    pub hard: Bounds,
    /// Thresholds that cause an eviction only if they stay crossed for a grace period.
    pub soft: Bounds,
    /// The grace period of each soft threshold. The threshold must stay crossed for this long
    /// before pods are evicted.
    pub soft_grace: Graces,
    /// The maximum grace period, in seconds, of a pod that is evicted for a soft threshold. If it
    /// is negative, the pod's own grace period applies. Default: 0, which gives the pod one second.
    pub soft_pod_grace: i64,
    /// An extra amount to free for each measured resource, such as memory or disk space. A shortage
    /// is over only when the threshold plus this amount is free.
    pub reclaim: Bounds,
    /// A node's pressure condition stays set for this long after the shortage is over. Default: 5
    /// minutes.
    pub transition: Duration,
}

impl Default for Thresholds {
    fn default() -> Self {
        let disk = Bound::PercentUpTo(DISK_LEFT_PERCENT, DISK_LEFT_BYTES);
        let inodes = Bound::Percent(INODES_LEFT_PERCENT);
        let hard = [
            (Signal::Memory, Bound::Amount(MEMORY_LEFT_BYTES)),
            (Signal::Nodefs, disk),
            (Signal::NodefsInodes, inodes),
            (Signal::Imagefs, disk),
            (Signal::ImagefsInodes, inodes),
            (Signal::Pids, Bound::Percent(PIDS_LEFT_PERCENT)),
        ];
        Self {
            hard: hard.into(),
            soft: Bounds::new(),
            soft_grace: Graces::new(),
            soft_pod_grace: 0,
            reclaim: Bounds::new(),
            transition: PRESSURE_TRANSITION_PERIOD,
        }
    }
}

impl Thresholds {
    /// Returns the grace period for an evicted pod whose spec has the grace period `requested`.
    /// `is_hard` tells whether a hard threshold caused the eviction.
    pub(crate) fn pod_grace(&self, is_hard: bool, requested: Duration) -> Duration {
        if is_hard {
            return EVICTION_GRACE;
        }
        // If `soft_pod_grace` is negative, the conversion fails, and the pod's own grace period
        // applies.
        let maximum = u64::try_from(self.soft_pod_grace).map_or(requested, Duration::from_secs);
        maximum.min(requested).max(EVICTION_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MI: u64 = 1 << 20;
    const GI: u64 = 1 << 30;

    /// The demo checks the disks before Skiff is built, so its script has a copy of the threshold.
    #[test]
    fn the_demo_expects_the_default_threshold_for_disks() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/preflight.sh");
        let script = std::fs::read_to_string(path).unwrap();
        let percent_line = format!("\nEVICTION_PERCENT={DISK_LEFT_PERCENT}\n");
        let size_line = format!("\nEVICTION_MIB={}\n", DISK_LEFT_BYTES / MI);
        assert!(script.contains(&percent_line), "{path} needs {percent_line}");
        assert!(script.contains(&size_line), "{path} needs {size_line}");
    }

    #[test]
    fn flags_use_the_kubelets_syntax() {
        let read = read_thresholds("memory.available<100Mi, nodefs.available<7.5%").unwrap();
        let expected =
            [(Signal::Memory, Bound::Amount(100 * MI)), (Signal::Nodefs, Bound::Percent(7.5))];
        assert_eq!(read, Bounds::from(expected));
        assert!(read_thresholds("").unwrap().is_empty());
        let grace = read_graces("memory.available=1m30s").unwrap();
        assert_eq!(grace, Graces::from([(Signal::Memory, Duration::from_secs(90))]));
        let reclaim = read_reclaims("pid.available=10").unwrap();
        assert_eq!(reclaim, Bounds::from([(Signal::Pids, Bound::Amount(10))]));
        let wrong = [
            ("memory.available>1Mi", "not of the form memory.available<100Mi"),
            ("memory<1Mi", "\"memory\" is not one of memory.available, nodefs.available"),
            ("memory.available<much", "neither an amount"),
            ("memory.available<-1Mi", "neither an amount"),
            ("memory.available<101%", "not a percentage"),
            ("memory.available<1Mi,memory.available<2Mi", "memory.available is specified twice"),
        ];
        for (text, expected) in wrong {
            let error = read_thresholds(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        for text in ["soon", "-5s", "5"] {
            assert!(read_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_default_disk_threshold_is_the_smaller_of_share_and_amount() {
        let bound = Thresholds::default().hard[&Signal::Nodefs];
        let cases = [(1000 * GI, 5 * GI), (20 * GI, 2 * GI), (0, 0)];
        for (all, least) in cases {
            assert_eq!(bound.of(all), least, "{all}");
        }
    }

    #[test]
    fn only_soft_thresholds_allow_a_grace_period() {
        let requested = Duration::from_secs(30);
        for (most, is_hard, expected) in
            [(0, false, 1), (10, false, 10), (60, false, 30), (-1, false, 30), (60, true, 1)]
        {
            let thresholds = Thresholds { soft_pod_grace: most, ..Thresholds::default() };
            let grace = thresholds.pod_grace(is_hard, requested);
            assert_eq!(grace, Duration::from_secs(expected), "{most} {is_hard}");
        }
    }
}
