//! Counts the results of probes for `/metrics/probes`. The counts continue across the restarts of a
//! container.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::pod::uid;
use skiff_util::metrics::Family;

/// The number of probe results. The outer key is the pod UID. The inner key is the container name,
/// probe type and result.
type ProbeCounts = HashMap<String, BTreeMap<(String, &'static str, &'static str), u64>>;

static COUNTS: LazyLock<Mutex<ProbeCounts>> = LazyLock::new(Mutex::default);

/// Counts one result of a container's probe.
pub(crate) fn count_result(uid: &str, container: &str, probe: &'static str, result: &'static str) {
    let series = (container.to_owned(), probe, result);
    *COUNTS.lock().entry(uid.to_owned()).or_default().entry(series).or_default() += 1;
}

/// Removes the probe counts of a pod that is no longer on this node.
pub(crate) fn forget_pod(uid: &str) {
    COUNTS.lock().remove(uid);
}

/// Returns the probe counts of `pods` in Prometheus' text format.
pub(crate) fn render(pods: &[Arc<Pod>]) -> String {
    let mut family = Family::counter("prober_probe_total", "Probes by their result.");
    let counts = COUNTS.lock();
    for pod in pods {
        for ((container, probe, result), number) in counts.get(uid(pod)).into_iter().flatten() {
            let labels = [
                ("container", container.as_str()),
                ("namespace", pod.metadata.namespace.as_deref().unwrap_or_default()),
                ("pod", pod.metadata.name.as_deref().unwrap_or_default()),
                ("pod_uid", uid(pod)),
                ("probe_type", *probe),
                ("result", *result),
            ];
            family.add(&labels, number);
        }
    }
    skiff_util::metrics::page([family])
}
