//! Decides which pod status a simulated ("hollow") node reports. Such a node runs no containers.
//! This module also assigns the pods' addresses, and does no I/O.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as Spec, Pod, PodStatus};
use skiff_api::pod::{is_ready, is_sidecar, is_terminal, phase, spec, uid};
use skiff_api::shape::equal;

use super::node::{hollow_node_number, pod_address};
use crate::pod::model::{Observed, spec_hash};
use crate::pod::resources::limits;
use crate::pod::status;
use crate::probe::Health;
use crate::runtime::{Container, State, labels};

/// The next change of a pod that a simulated node reports to the API server.
#[derive(Debug, PartialEq)]
pub(super) enum PodReport {
    /// The pod is running and has this status.
    Running(Box<PodStatus>),
    /// The pod belongs to a Job and has succeeded with this status.
    Completed(Box<PodStatus>),
    /// The pod was deleted and has stopped, so its object can be removed.
    Gone,
}

/// Returns the next report about a pod, or `None` if there is nothing new to report. `address` is
/// used if the pod has no address yet.
pub(super) fn plan_pod_status_report(
    pod: &Pod,
    address: Option<Ipv4Addr>,
    now: Timestamp,
) -> Option<PodReport> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Some(PodReport::Gone);
    }
    if is_terminal(pod) {
        return None;
    }
    let changed_status = |has_finished| {
        let status =
            status::compute(pod, &simulate_containers(pod, address, has_finished, now), &[], now);
        // Compare the phases first, which is enough for a new pod. The full comparison is slower,
        // because it serializes both statuses.
        let is_same = |known: &PodStatus| known.phase == status.phase && equal(known, &status);
        (!pod.status.as_ref().is_some_and(is_same)).then(|| Box::new(status))
    };
    if phase(pod) != "Running" || !is_ready(pod) {
        return changed_status(false).map(PodReport::Running);
    }
    let owners = pod.metadata.owner_references.iter().flatten();
    let belongs_to_job = owners.into_iter().any(|owner| owner.kind == "Job");
    if belongs_to_job { changed_status(true).map(PodReport::Completed) } else { None }
}

/// Simulates the containers that a real runtime would have for the pod. They are running, or they
/// have all exited if `has_finished` is true.
fn simulate_containers(
    pod: &Pod,
    address: Option<Ipv4Addr>,
    has_finished: bool,
    now: Timestamp,
) -> Observed {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let started = started.map_or(now, |time| time.0);
    let running = State::Running { pid: 1, started };
    let ended = State::Exited {
        exit_code: 0,
        oom_killed: false,
        error: String::new(),
        started: Some(started),
        finished: now,
    };
    let simulate = |name: &str, container_spec: Option<&Spec>, is_running: bool| Container {
        id: format!("{}-{}", uid(pod), name.trim_start_matches('/')),
        name: name.to_owned(),
        labels: [
            (labels::CONTAINER.to_owned(), name.to_owned()),
            (labels::SPEC_HASH.to_owned(), container_spec.map(spec_hash).unwrap_or_default()),
        ]
        .into(),
        image: container_spec
            .and_then(|container_spec| container_spec.image.clone())
            .unwrap_or_default(),
        image_id: "sha256:0".to_owned(),
        created: started,
        state: if is_running { running.clone() } else { ended.clone() },
        limits: limits(
            spec(pod),
            container_spec.and_then(|container_spec| container_spec.resources.as_ref()),
        ),
        user: None,
    };
    let init = spec(pod).init_containers.iter().flatten();
    let init = init.map(|container| {
        simulate(&container.name, Some(container), is_sidecar(container) && !has_finished)
    });
    let main = spec(pod)
        .containers
        .iter()
        .map(|container| simulate(&container.name, Some(container), !has_finished));
    let mut observed = Observed::new(
        [simulate(labels::SANDBOX, None, !has_finished)].into_iter().chain(init).chain(main),
    );
    // Pretend that all probes have passed.
    let health = Health { ready: Some(true), started: Some(true), ..Health::default() };
    observed.health =
        observed.running().map(|(_, attempt)| (attempt.id().to_owned(), health.clone())).collect();
    let known = pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()?.parse().ok());
    observed.ips = known.or(address.map(IpAddr::V4)).into_iter().collect();
    observed
}

/// Tracks the pod addresses that are in use on the simulated nodes. The key is the number in the
/// node's name, such as 7 for `hollow-7`. The value is a bitmap with one bit for each of the node's
/// 256 addresses.
#[derive(Debug, Default)]
pub(super) struct PodAddressAllocator(HashMap<u32, [u128; 2]>);

impl PodAddressAllocator {
    /// Marks the pod's address as used, and returns it. If the pod has no address yet, a free one
    /// is chosen. Returns `None` for a pod with `hostNetwork`, or if no address is free.
    pub(super) fn reserve_address(&mut self, pod: &Pod, number: u32) -> Option<Ipv4Addr> {
        if spec(pod).host_network == Some(true) {
            return None;
        }
        let used = self.0.entry(number).or_default();
        let last = match last_byte_of_pod_ip(pod) {
            Some(known) => known,
            None => {
                (1..u8::MAX).find(|last| used[bitmap_index(*last)] & bitmap_mask(*last) == 0)?
            }
        };
        used[bitmap_index(last)] |= bitmap_mask(last);
        Some(pod_address(number, last))
    }

    /// Frees the address of a pod that was deleted.
    pub(super) fn release_address(&mut self, pod: &Pod) {
        let used = hollow_node_number(pod).and_then(|number| self.0.get_mut(&number));
        if let Some(used) = used
            && let Some(last) = last_byte_of_pod_ip(pod)
        {
            used[bitmap_index(last)] &= !bitmap_mask(last);
        }
    }
}

fn bitmap_index(last: u8) -> usize {
    usize::from(last >> 7)
}

fn bitmap_mask(last: u8) -> u128 {
    1 << (last & 127)
}

fn last_byte_of_pod_ip(pod: &Pod) -> Option<u8> {
    let address: Ipv4Addr = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
    Some(address.octets()[3])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::{at, from_json, pod};

    fn bound_pod() -> Pod {
        let init = json!([
            {"name": "init", "image": "i"},
            {"name": "sidecar", "image": "s", "restartPolicy": "Always"},
        ]);
        let limits = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "500m"}});
        pod(json!({
            "nodeName": "hollow-7",
            "initContainers": init,
            "containers": [{"name": "web", "image": "w", "resources": limits, "readinessProbe": {}}],
        }))
    }

    fn with_reported_status(pod: &Pod, report: Option<PodReport>) -> Pod {
        let (Some(PodReport::Running(status)) | Some(PodReport::Completed(status))) = report else {
            panic!("expected a status, not {report:?}")
        };
        Pod { status: Some(*status), ..pod.clone() }
    }

    #[test]
    fn a_bound_pod_is_ready_at_once() {
        let address = Some(Ipv4Addr::new(100, 64, 6, 1));
        let first = with_reported_status(
            &bound_pod(),
            plan_pod_status_report(&bound_pod(), address, at(5)),
        );
        assert!(is_ready(&first) && phase(&first) == "Running");
        let status = first.status.clone().unwrap();
        assert_eq!(status.pod_ip.as_deref(), Some("100.64.6.1"));
        let ready = status.init_container_statuses.unwrap();
        assert!(
            ready
                .iter()
                .chain(&status.container_statuses.unwrap())
                .all(|container| container.ready)
        );
        assert_eq!(
            plan_pod_status_report(&first, address, at(9)),
            None,
            "nothing is reported twice"
        );

        let mut marked = first.clone();
        for condition in marked.status.as_mut().unwrap().conditions.as_mut().unwrap() {
            condition.status = "False".into();
        }
        assert!(
            is_ready(&with_reported_status(&marked, plan_pod_status_report(&marked, None, at(9)))),
            "marked by the masters"
        );

        let mut deleted = first;
        deleted.metadata.deletion_timestamp = deleted.status.as_ref().unwrap().start_time.clone();
        assert_eq!(plan_pod_status_report(&deleted, None, at(9)), Some(PodReport::Gone));
    }

    #[test]
    fn the_pod_of_a_job_succeeds() {
        let mut pod = bound_pod();
        let owner = json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j"}]);
        pod.metadata.owner_references = from_json(owner);
        pod.spec.as_mut().unwrap().restart_policy = Some("Never".into());
        let running = with_reported_status(&pod, plan_pod_status_report(&pod, None, at(5)));
        let done = with_reported_status(&running, plan_pod_status_report(&running, None, at(6)));
        assert_eq!(phase(&done), "Succeeded");
        assert_eq!(plan_pod_status_report(&done, None, at(7)), None);
    }

    #[test]
    fn addresses_are_unique_and_used_again() {
        let mut addresses = PodAddressAllocator::default();
        let with = |last: Option<u8>| {
            let mut pod = bound_pod();
            let ip = last.map(|last| pod_address(7, last).to_string());
            pod.status = Some(PodStatus { pod_ip: ip, ..PodStatus::default() });
            pod
        };
        let new = with(None);
        assert_eq!(
            addresses.reserve_address(&with(Some(2)), 7),
            Some(Ipv4Addr::new(100, 64, 6, 2))
        );
        assert_eq!(addresses.reserve_address(&new, 7), Some(Ipv4Addr::new(100, 64, 6, 1)));
        assert_eq!(addresses.reserve_address(&new, 7), Some(Ipv4Addr::new(100, 64, 6, 3)));
        addresses.release_address(&with(Some(1)));
        assert_eq!(addresses.reserve_address(&new, 7), Some(Ipv4Addr::new(100, 64, 6, 1)));
        let more = std::iter::from_fn(|| addresses.reserve_address(&new, 7)).count();
        assert_eq!(more, 251, "up to .254");
    }
}
