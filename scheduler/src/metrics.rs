//! The scheduler's Prometheus metrics. They have the same names as in Kubernetes, and are
//! registered in the default registry of the process.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::{
    Histogram, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec, exponential_buckets,
    register_histogram, register_histogram_vec, register_int_counter, register_int_counter_vec,
    register_int_gauge_vec,
};

use crate::SCHEDULER_NAME;

static METRICS: LazyLock<prometheus::Result<Metrics>> = LazyLock::new(Metrics::register);

/// Records one attempt to schedule a pod, and its duration. `result` is `scheduled` or
/// `unschedulable`.
pub(crate) fn record_attempt(result: &str, duration: Duration) {
    let Ok(metrics) = &*METRICS else { return };
    metrics.attempts.with_label_values(&[SCHEDULER_NAME, result]).inc();
    metrics.durations.with_label_values(&[SCHEDULER_NAME, result]).observe(duration.as_secs_f64());
    metrics.algorithm.observe(duration.as_secs_f64());
}

/// Records one attempt at preemption. `victims` is the number of pods to evict, or `None` if the
/// attempt failed.
pub(crate) fn record_preemption(victims: Option<usize>) {
    let Ok(metrics) = &*METRICS else { return };
    metrics.preemptions.inc();
    if let Some(victims) = victims {
        metrics.victims.observe(victims as f64);
    }
}

/// Sets the gauge of pending pods. Each item of `lengths` is the name of a queue and the number of
/// pods in that queue.
pub(crate) fn set_pending_pod_counts(lengths: [(&str, usize); 3]) {
    let Ok(metrics) = &*METRICS else { return };
    for (queue, pod_count) in lengths {
        metrics.pending.with_label_values(&[queue]).set(pod_count.try_into().unwrap_or(i64::MAX));
    }
}

struct Metrics {
    attempts: IntCounterVec,
    durations: HistogramVec,
    algorithm: Histogram,
    pending: IntGaugeVec,
    preemptions: IntCounter,
    victims: Histogram,
}

impl Metrics {
    fn register() -> prometheus::Result<Self> {
        let labels = &["profile", "result"];
        Ok(Self {
            attempts: register_int_counter_vec!(
                "scheduler_schedule_attempts_total",
                "Attempts to find a node for a pod.",
                labels
            )?,
            durations: register_histogram_vec!(
                "scheduler_scheduling_attempt_duration_seconds",
                "Time of an attempt, without the write of its result.",
                labels,
                exponential_buckets(0.000_062_5, 4.0, 9)?
            )?,
            algorithm: register_histogram!(
                "scheduler_scheduling_algorithm_duration_seconds",
                "Time of the search for a node.",
                exponential_buckets(0.000_062_5, 4.0, 9)?
            )?,
            pending: register_int_gauge_vec!(
                "scheduler_pending_pods",
                "Pods that wait for a node.",
                &["queue"]
            )?,
            preemptions: register_int_counter!(
                "scheduler_preemption_attempts_total",
                "Searches for pods to preempt."
            )?,
            victims: register_histogram!(
                "scheduler_preemption_victims",
                "Victims of one preemption.",
                exponential_buckets(1.0, 2.0, 7)?
            )?,
        })
    }
}
