//! Serves `/podCalls?uids=A,B`, which reports what the node has observed of the pods' calls: the
//! names that each pod has looked up, and the results of its TCP connections.
//!
//! The client of this route is `skiff_diagnosis::trace::PodObservations`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::pod::{spec, uid};
use skiff_api::{conditions, mesh};
use skiff_network_host::connections::{self, Attempt, Outcome};
use skiff_network_host::lookups::{self, Lookup};
use skiff_util::panics::{self, Work};

use super::SharedBackend;

/// The maximum number of destinations that are reported for one pod.
const MAX_DESTINATIONS: usize = 64;

#[derive(Deserialize)]
pub(super) struct Options {
    uids: String,
}

pub(super) async fn serve_pod_calls(
    State(node): State<SharedBackend>,
    Query(options): Query<Options>,
) -> Json<BTreeMap<String, Value>> {
    let pods = node.pods_with(&options.uids.split(',').collect());
    let pods = pods.iter().filter_map(|pod| skiff_codec::decode::<Pod>(pod).ok());
    // A pod in the host's network shares its address with the whole node. Its calls cannot be
    // told from the calls of other processes.
    let pods = Vec::from_iter(pods.filter(|pod| spec(pod).host_network != Some(true)));

    let attempts = read_connection_attempts().await;
    let cluster_domain = &node.settings()["clusterDomain"];
    let describe_pod = |pod: &Pod| {
        let status = pod.status.as_ref()?;
        let observations = json!({
            "clusterDomain": cluster_domain.as_str().unwrap_or_default(),
            "lookups": describe_lookups(status),
            "connections": describe_connections(uid(pod), status, attempts.as_deref()),
        });
        Some((uid(pod).to_owned(), observations))
    };
    Json(pods.iter().filter_map(describe_pod).collect())
}

async fn read_connection_attempts() -> Option<Vec<Attempt>> {
    let name = "the pods' connections";
    let read = panics::spawn_blocking(Work::Request, name, connections::recent_attempts);
    let attempts = read.await.ok()?;
    attempts.inspect_err(|error| tracing::debug!(%error, "cannot read the pods' connections")).ok()
}

/// Lists the destinations that the pod has connected to, with the failed connections first. Returns
/// `None` if the node cannot observe the pod's connections.
fn describe_connections(
    uid: &str,
    status: &PodStatus,
    attempts: Option<&[Attempt]>,
) -> Option<Vec<Value>> {
    // The mesh's proxy takes over the connections of a member inside the pod. The node sees only
    // the proxy's own connections, whose addresses and ports would mislead.
    if conditions::find(status.conditions.iter().flatten(), mesh::CONDITION).is_some() {
        return None;
    }
    let interface = skiff_network_pods::interface_name(uid);
    let mut of_pod =
        Vec::from_iter(attempts?.iter().filter(|attempt| attempt.interface == interface));
    of_pod.sort_by_key(|attempt| (attempt.outcome == Outcome::Accepted, attempt.age));

    let describe = |attempt: &Attempt| {
        let outcome = match attempt.outcome {
            Outcome::Accepted => "Accepted",
            Outcome::Refused => "Refused",
            Outcome::Unanswered => "Unanswered",
            Outcome::Pending => "Pending",
        };
        let age_seconds = attempt.age.as_secs();
        json!({"destination": attempt.destination, "outcome": outcome, "ageSeconds": age_seconds})
    };
    Some(of_pod.into_iter().take(MAX_DESTINATIONS).map(describe).collect())
}

/// Lists the names that the pod has looked up.
///
/// The DNS server knows only the address of a client, and another pod may have had that address
/// earlier or later. So only the lookups from the time when the pod's containers ran are listed.
fn describe_lookups(status: &PodStatus) -> Vec<Value> {
    let now = skiff_util::clock::now();
    let Some(ages) = ages_of_own_lookups(status, now) else { return Vec::new() };
    let addresses = status.pod_ips.iter().flatten();
    let addresses = addresses.filter_map(|entry| entry.ip.parse::<IpAddr>().ok());

    let describe = |lookup: Lookup| {
        let age = lookup.time.elapsed();
        let failing_for_seconds = lookup.failing_since.map(|first_failure| {
            let first_own_age = first_failure.elapsed().min(*ages.end());
            first_own_age.saturating_sub(age).as_secs()
        });
        ages.contains(&age).then(|| {
            json!({
                "name": lookup.name,
                "ageSeconds": age.as_secs(),
                "failingForSeconds": failing_for_seconds,
            })
        })
    };
    addresses.flat_map(lookups::recent_lookups_of).filter_map(describe).collect()
}

/// Returns the period in which the pod with this `status` has certainly had its address, as a range
/// of ages. Returns `None` if none of its containers has started.
fn ages_of_own_lookups(status: &PodStatus, now: Timestamp) -> Option<RangeInclusive<Duration>> {
    let init_containers = status.init_container_statuses.iter().flatten();
    let containers = init_containers.chain(status.container_statuses.iter().flatten());
    let states = Vec::from_iter(
        containers.flat_map(|container| container.state.iter().chain(&container.last_state)),
    );
    let exits = || states.iter().filter_map(|state| state.terminated.as_ref());
    let running_since =
        states.iter().filter_map(|state| state.running.as_ref()?.started_at.as_ref());
    let starts = running_since.chain(exits().filter_map(|exit| exit.started_at.as_ref()));

    // A container that could not start has the start time 0. And the pod may have received another
    // address with a new sandbox, so the period cannot begin before the sandbox was ready.
    let first_start =
        starts.map(|time| time.0).filter(|time| *time > Timestamp::UNIX_EPOCH).min()?;
    let sandbox = conditions::find(status.conditions.iter().flatten(), "PodReadyToStartContainers");
    let sandbox = sandbox.filter(|condition| condition.status == "True");
    let sandbox_start =
        sandbox.and_then(|condition| Some(condition.last_transition_time.as_ref()?.0));
    let first_start = sandbox_start.map_or(first_start, |sandbox_start| {
        // The condition can be written a moment after the first container has started.
        first_start.max(sandbox_start.checked_sub(SignedDuration::from_secs(1)).unwrap_or(now))
    });

    // A pod that has ended has released its address. The times are rounded down to seconds.
    let has_ended = status.phase.as_deref().is_some_and(skiff_api::pod::is_terminal_phase);
    let last_exit = exits().filter_map(|exit| Some(exit.finished_at.as_ref()?.0)).max();
    let age_of = |time| Duration::try_from(now.duration_since(time)).unwrap_or_default();
    let youngest = match last_exit {
        Some(exit) if has_ended => age_of(exit).saturating_sub(Duration::from_secs(1)),
        _ => Duration::ZERO,
    };
    Some(youngest..=age_of(first_start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_of_other_owners_of_the_address_are_left_out() {
        let at = |second| Timestamp::from_second(second).unwrap().to_string();
        let running = json!({"state": {"running": {"startedAt": at(900)}}});
        let exited = json!({"terminated": {"startedAt": at(700), "finishedAt": at(800)}});
        let never_started = json!({"terminated": {"startedAt": at(0), "finishedAt": at(800)}});
        let sandbox = json!({
            "type": "PodReadyToStartContainers", "status": "True", "lastTransitionTime": at(950),
        });
        let cases = [
            ("not started", json!({}), None),
            ("running", json!({"containerStatuses": [running]}), Some((0, 100))),
            ("restarting", json!({"containerStatuses": [{"lastState": exited}]}), Some((0, 300))),
            ("cannot start", json!({"containerStatuses": [{"state": never_started}]}), None),
            (
                "ended",
                json!({"phase": "Failed", "containerStatuses": [{"state": exited}]}),
                Some((199, 300)),
            ),
            (
                "new sandbox",
                json!({"conditions": [sandbox], "containerStatuses": [{"lastState": exited}]}),
                Some((0, 51)),
            ),
        ];
        for (name, status, expected) in cases {
            let status: PodStatus = serde_json::from_value(status).unwrap();
            let ages = ages_of_own_lookups(&status, Timestamp::from_second(1000).unwrap());
            let seconds = ages.map(|ages| (ages.start().as_secs(), ages.end().as_secs()));
            assert_eq!(seconds, expected, "{name}");
        }
    }
}
