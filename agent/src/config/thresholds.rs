//! Eviction thresholds: defaults and flag syntax.
//!
//! The syntax is the kubelet's: `memory.available<100Mi,nodefs.available<10%`. `nodefs`
//! is the file system of the data directory, `imagefs` that of Docker.

use std::collections::BTreeMap;
use std::time::Duration;

use skiff_api::quantity::Quantity;

/// Shortest grace period of an evicted pod, and that of a hard threshold; as in the
/// kubelet.
pub const EVICTION_GRACE: Duration = Duration::from_secs(1);
/// Default threshold of available memory; as in the kubelet.
const MEMORY_LEFT_BYTES: u64 = 100 << 20;
/// Default threshold of a disk: the smaller of a share in percent and an amount. The
/// kubelet has only the share, which would call a terabyte disk full with a hundred
/// gigabytes left.
const DISK_LEFT_PERCENT: f64 = 10.0;
const DISK_LEFT_BYTES: u64 = 5 << 30;
/// Default threshold of free inodes, in percent.
const INODES_LEFT_PERCENT: f64 = 5.0;
/// Default threshold of free process ids, in percent.
const PIDS_LEFT_PERCENT: f64 = 5.0;
/// Time for which a node condition outlasts the shortage; the kubelet's default.
const PRESSURE_TRANSITION_PERIOD: Duration = Duration::from_secs(5 * 60);

/// The fault in the value of an eviction flag.
#[derive(Debug, thiserror::Error)]
enum FlagError {
    #[error("{0:?} is not one of {names}", names = Signal::ALL.map(Signal::name).join(", "))]
    Signal(String),
    #[error("{0:?} is not a share from 0% to 100%")]
    Share(String),
    #[error("{0:?} is neither an amount such as 500Mi nor a share such as 10%")]
    Amount(String),
    #[error("{0:?} is not a duration such as 90s or 1m30s")]
    Duration(String),
    #[error("{part:?} is not of the form {example}")]
    Form { part: String, example: &'static str },
    #[error("{0} is there twice")]
    Twice(&'static str),
}

/// Measured resources, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signal {
    /// `memory.available`.
    Memory,
    /// `nodefs.available`.
    Nodefs,
    /// `nodefs.inodesFree`.
    NodefsInodes,
    /// `imagefs.available`.
    Imagefs,
    /// `imagefs.inodesFree`.
    ImagefsInodes,
    /// `pid.available`.
    Pids,
}

impl Signal {
    /// All signals.
    pub const ALL: [Self; 6] = [
        Self::Memory,
        Self::Nodefs,
        Self::NodefsInodes,
        Self::Imagefs,
        Self::ImagefsInodes,
        Self::Pids,
    ];

    /// The signal's name in flags.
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

/// An amount or a share of the total.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Bound {
    /// Bytes, files or process ids.
    Amount(u64),
    /// Percent of the total.
    Percent(f64),
    /// The smaller of a share and an amount.
    PercentUpTo(f64, u64),
}

impl Bound {
    /// The amount for this total.
    pub fn of(self, capacity: u64) -> u64 {
        // Above 2^53 bytes the result is rounded.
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

    /// Whether the threshold is active. As in the kubelet, 0 and 100% disable it.
    pub(crate) fn is_enabled(self) -> bool {
        !matches!(self, Self::Amount(0))
            && !matches!(self, Self::Percent(share) if share <= 0.0 || share >= 100.0)
    }
}

/// Thresholds by signal.
pub type Bounds = BTreeMap<Signal, Bound>;
/// Grace periods by signal.
pub type Graces = BTreeMap<Signal, Duration>;

/// Reads `memory.available<100Mi,nodefs.available<10%`.
pub fn read_thresholds(text: &str) -> Result<Bounds, String> {
    parse_signal_list(text, '<', "memory.available<100Mi", Bound::parse)
        .map_err(|error| error.to_string())
}

/// Reads `memory.available=200Mi,nodefs.available=5%`.
pub fn read_reclaims(text: &str) -> Result<Bounds, String> {
    parse_signal_list(text, '=', "nodefs.available=500Mi", Bound::parse)
        .map_err(|error| error.to_string())
}

/// Reads `memory.available=1m30s`.
pub fn read_graces(text: &str) -> Result<Graces, String> {
    parse_signal_list(text, '=', "memory.available=1m30s", parse_duration)
        .map_err(|error| error.to_string())
}

/// Reads `90s`, `1m30s` or `2h`.
pub fn read_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

fn parse_duration(text: &str) -> Result<Duration, FlagError> {
    skiff_duration::parse_lenient(text).ok_or_else(|| FlagError::Duration(text.to_owned()))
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
    /// Thresholds that evict at once.
    pub hard: Bounds,
    /// Thresholds that evict after a grace period.
    pub soft: Bounds,
    /// Grace periods of the soft thresholds.
    pub soft_grace: Graces,
    /// Largest grace period, in seconds, of pods that are evicted for a soft threshold;
    /// negative for the pod's own. Default: 0, which means one second.
    pub soft_pod_grace: i64,
    /// Additional amount to reclaim before a shortage is over.
    pub reclaim: Bounds,
    /// Time for which a node condition outlasts the shortage. Default: 5 min.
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
    /// Grace period for an evicted pod whose spec asks for `requested`.
    pub fn pod_grace(&self, is_hard: bool, requested: Duration) -> Duration {
        if is_hard {
            return EVICTION_GRACE;
        }
        // A negative value means no limit.
        let maximum = u64::try_from(self.soft_pod_grace).map_or(requested, Duration::from_secs);
        maximum.min(requested).max(EVICTION_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MI: u64 = 1 << 20;
    const GI: u64 = 1 << 30;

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
            ("memory.available<101%", "not a share"),
            ("memory.available<1Mi,memory.available<2Mi", "memory.available is there twice"),
        ];
        for (text, expected) in wrong {
            let error = read_thresholds(text).unwrap_err();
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
