//! Back-off before a Job replaces a failed pod. Pure.
//!
//! Failures are remembered, because evicted and preempted pods are gone at once. A new
//! leader begins with the failed pods that still exist.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::Pod;

use super::accounting::{pod_finished_at, pod_outcome_counts};
use super::policy::has_pod_failed;
use crate::framework::{meta, pods};

/// Delay after the first failure, doubled for each further one.
const FIRST_BACK_OFF: Duration = Duration::from_secs(10);
const MAX_BACK_OFF: Duration = Duration::from_secs(600);
/// Number of failures that reach the longest delay.
const REMEMBERED_FAILURES: usize = 7;

/// The failures of one job since its last success.
#[derive(Default)]
pub(crate) struct JobBackOff {
    last_success_at: Option<Timestamp>,
    /// End times by the pod's uid.
    failures: HashMap<String, Timestamp>,
}

impl JobBackOff {
    /// Records the ended pods, and returns the time until new ones may be created.
    pub(super) fn update_from_pods(
        &mut self,
        spec: &JobSpec,
        observed: &[Arc<Pod>],
        now: Timestamp,
    ) -> Option<Duration> {
        for pod in observed.iter().filter(|pod| pod_outcome_counts(pod)) {
            if pods::phase(pod) == "Succeeded" {
                self.last_success_at = self.last_success_at.max(pod_finished_at(pod));
            } else if has_pod_failed(spec, pod)
                && let Some(failed_at) = pod_finished_at(pod)
            {
                self.failures.insert(meta::uid(&pod.metadata).to_owned(), failed_at);
            }
        }

        // Keep only the newest failures, and only those that came after the last success.
        let mut failure_times: Vec<_> = self.failures.values().copied().collect();
        failure_times.sort_unstable();
        let oldest_to_keep = failure_times.into_iter().nth_back(REMEMBERED_FAILURES - 1);
        self.failures.retain(|_, failed_at| {
            Some(*failed_at) > self.last_success_at && Some(*failed_at) >= oldest_to_keep
        });

        let newest_failure = *self.failures.values().max()?;
        let earlier_failures = i32::try_from(self.failures.len() - 1).unwrap_or(i32::MAX);
        remaining_back_off(newest_failure, earlier_failures, now)
    }
}

/// Time until a pod that has `failed_at` is replaced, after the number of failures `earlier_failures` it;
/// `None` when that time is over.
pub(super) fn remaining_back_off(
    failed_at: Timestamp,
    earlier_failures: i32,
    now: Timestamp,
) -> Option<Duration> {
    let doublings = u32::try_from(earlier_failures).unwrap_or(0).min(16);
    let back_off = FIRST_BACK_OFF.saturating_mul(1 << doublings).min(MAX_BACK_OFF);
    let remaining = skiff_clock::elapsed(now, skiff_clock::later(failed_at, back_off));
    (!remaining.is_zero()).then_some(remaining)
}
