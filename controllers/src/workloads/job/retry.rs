//! Computes the back-off before a Job replaces a failed pod. This module does no I/O.
//!
//! The controller remembers failures in memory, because evicted and preempted pods are removed at
//! once. A new leader begins with the failed pods that still exist.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::Pod;

use super::accounting::{does_pod_outcome_affect_job, pod_finished_at};
use super::policy::has_pod_failed;
use crate::framework::{meta, pods};

/// The back-off after the first failure. Each further failure doubles the back-off.
const FIRST_BACK_OFF: Duration = Duration::from_secs(10);
const MAX_BACK_OFF: Duration = Duration::from_secs(600);
/// The number of failures that are remembered. This many failures already reach the longest
/// back-off.
const REMEMBERED_FAILURES: usize = 7;

/// The pod failures of one Job since its last successful pod. They determine the Job's back-off.
#[derive(Default)]
pub(crate) struct JobBackOff {
    last_success_at: Option<Timestamp>,
    /// The time at which each failed pod finished. The key is the pod's UID.
    failures: HashMap<String, Timestamp>,
}

impl JobBackOff {
    /// Records the pods that have succeeded or failed. Returns the time until new pods may be
    /// created, or `None` if they may be created now.
    pub(super) fn update_from_pods(
        &mut self,
        spec: &JobSpec,
        observed: &[Arc<Pod>],
        now: Timestamp,
    ) -> Option<Duration> {
        for pod in observed.iter().filter(|pod| does_pod_outcome_affect_job(pod)) {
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

/// Returns the time until a pod that failed at `failed_at` may be replaced, or `None` if the
/// back-off is over. Each of the `earlier_failures` doubles the back-off.
pub(super) fn remaining_back_off(
    failed_at: Timestamp,
    earlier_failures: i32,
    now: Timestamp,
) -> Option<Duration> {
    let doublings = u32::try_from(earlier_failures).unwrap_or(0).min(16);
    let back_off = FIRST_BACK_OFF.saturating_mul(1 << doublings).min(MAX_BACK_OFF);
    let remaining = skiff_util::clock::elapsed(now, skiff_util::clock::later(failed_at, back_off));
    (!remaining.is_zero()).then_some(remaining)
}
