//! Counts and times operations anywhere in the agent, using the kubelet's metric names.
//!
//! A process has only one agent, so the counts are global, and no part of the agent needs a handle
//! to them. A time series uses no memory before its first use.

use std::collections::BTreeMap;
use std::time::Instant;

use jiff::Timestamp;
use parking_lot::Mutex;
use skiff_util::metrics::{Family, Labels};

/// The upper bounds of the histogram buckets, in seconds.
const BUCKET_BOUNDS: [f64; 12] =
    [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0];

/// A metric's name and description.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Metric(&'static str, &'static str);

pub(crate) const POD_WORKER: Metric =
    Metric("kubelet_pod_worker_duration_seconds", "Time to set up a pod or start a container.");
pub(crate) const RELIST: Metric =
    Metric("kubelet_pleg_relist_duration_seconds", "Time to list all containers.");
pub(crate) const CGROUPS: Metric =
    Metric("kubelet_cgroup_manager_duration_seconds", "Time to set up a pod's cgroup.");
pub(crate) const EVICTIONS: Metric = Metric("kubelet_evictions", "Evicted pods.");
pub(crate) const CLIENT_TTL: Metric =
    Metric("kubelet_certificate_manager_client_ttl_seconds", "Time until the certificate expires.");
pub(crate) const SERVER_TTL: Metric =
    Metric("kubelet_certificate_manager_server_ttl_seconds", "Time until the certificate expires.");
pub(crate) const CLIENT_RENEW_ERRORS: Metric = Metric(
    "kubelet_certificate_manager_client_expiration_renew_errors",
    "Failed certificate renewals.",
);
pub(crate) const SERVER_RENEW_ERRORS: Metric =
    Metric("kubelet_server_expiration_renew_errors", "Failed certificate renewals.");
const RUNTIME: Metric =
    Metric("kubelet_runtime_operations_duration_seconds", "Time of calls to Docker.");
const RUNTIME_CALLS: Metric = Metric("kubelet_runtime_operations_total", "Calls to Docker.");
const RUNTIME_ERRORS: Metric =
    Metric("kubelet_runtime_operations_errors_total", "Failed calls to Docker.");
const STORAGE: Metric = Metric(
    "storage_operation_duration_seconds",
    "Time to mount or unmount a CSI, NFS or claimed volume.",
);
const STORAGE_ERRORS: Metric = Metric(
    "storage_operation_errors_total",
    "Failed mounts and unmounts of a CSI, NFS or claimed volume.",
);

type SeriesByMetric<T> = BTreeMap<Metric, BTreeMap<Vec<(String, String)>, T>>;

struct RecordedMetricValues {
    counters: SeriesByMetric<u64>,
    /// For each histogram series, the number of observations in each bucket, and the sum of all
    /// observed times.
    histograms: SeriesByMetric<([u64; BUCKET_BOUNDS.len() + 1], f64)>,
    deadlines: BTreeMap<Metric, Timestamp>,
}

static COUNTS: Mutex<RecordedMetricValues> = Mutex::new(RecordedMetricValues {
    counters: BTreeMap::new(),
    histograms: BTreeMap::new(),
    deadlines: BTreeMap::new(),
});

impl Metric {
    /// Adds `amount` to a counter. Adding zero creates the series in advance, so that Prometheus'
    /// `rate()` sees its first increase.
    pub(crate) fn add(self, labels: Labels<'_>, amount: u64) {
        *self.get_or_create_time_series(&mut COUNTS.lock().counters, labels) += amount;
    }

    /// Adds the time since `began` to a histogram.
    pub(crate) fn observe_time_since(self, labels: Labels<'_>, began: Instant) {
        let seconds = began.elapsed().as_secs_f64();
        let mut counts = COUNTS.lock();
        let (buckets, sum) = self.get_or_create_time_series(&mut counts.histograms, labels);
        buckets[BUCKET_BOUNDS.partition_point(|bound| *bound < seconds)] += 1;
        *sum += seconds;
    }

    /// Makes this metric a gauge that shows the remaining seconds until `end`.
    pub(crate) fn count_down(self, end: Timestamp) {
        COUNTS.lock().deadlines.insert(self, end);
    }

    fn get_or_create_time_series<'a, T: Default>(
        self,
        all: &'a mut SeriesByMetric<T>,
        labels: Labels<'_>,
    ) -> &'a mut T {
        let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        all.entry(self).or_default().entry(labels.collect()).or_default()
    }
}

/// Records the duration and the outcome of a call to the container runtime, and returns `result`
/// unchanged.
pub(crate) fn record_runtime_call<T, E>(
    operation: &str,
    began: Instant,
    result: Result<T, E>,
) -> Result<T, E> {
    let labels = [("operation_type", operation)];
    RUNTIME.observe_time_since(&labels, began);
    RUNTIME_CALLS.add(&labels, 1);
    RUNTIME_ERRORS.add(&labels, result.is_err().into());
    result
}

/// Runs `call` to a volume driver, and records its duration and outcome. `plugin` is the name of
/// the driver's directory, in which `~` stands for `/`.
pub(crate) async fn record_storage_call<T, E>(
    operation: &str,
    plugin: &str,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let began = Instant::now();
    let result = call.await;
    let plugin = plugin.replace('~', "/");
    let status = if result.is_ok() { "success" } else { "fail-unknown" };
    let labels =
        [("operation_name", operation), ("volume_plugin", plugin.as_str()), ("status", status)];
    STORAGE.observe_time_since(&labels, began);
    STORAGE_ERRORS.add(&labels[..2], result.is_err().into());
    result
}

pub(super) fn metric_families() -> Vec<Family> {
    fn borrow_labels(labels: &[(String, String)]) -> Vec<(&str, &str)> {
        labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
    }
    let counts = COUNTS.lock();
    let mut families = Vec::new();
    for (Metric(name, help), series) in &counts.counters {
        // `promtool` rejects a counter whose name does not end in `_total`. Some of the kubelet's
        // counters lack this suffix, so they are exported as gauges.
        let start = if name.ends_with("_total") { Family::counter } else { Family::gauge };
        let mut family = start(name, help);
        series.iter().for_each(|(labels, number)| family.add(&borrow_labels(labels), number));
        families.push(family);
    }
    for (Metric(name, help), series) in &counts.histograms {
        let mut family = Family::histogram(name, help);
        for (labels, (buckets, sum)) in series {
            family.add_buckets(&borrow_labels(labels), &BUCKET_BOUNDS, buckets, *sum);
        }
        families.push(family);
    }
    for (Metric(name, help), end) in &counts.deadlines {
        let left = end.duration_since(skiff_util::clock::now()).as_secs();
        families.push(Family::gauge(name, help).with(&[], left));
    }
    families
}
