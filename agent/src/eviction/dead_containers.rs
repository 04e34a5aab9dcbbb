//! Selects the exited containers that can be removed to free disk space. This module does no I/O.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{is_terminal_phase, uid};

use crate::runtime::{Container, State, labels};

/// Returns the IDs of the exited containers that are kept only for their logs.
///
/// For a finished or `evicted` pod, these are all of its exited containers. For any other pod, the
/// newest container of each name is kept, because it records the restart count.
pub(super) fn removable_container_ids(
    containers: &[Container],
    pods: &[Arc<Pod>],
    evicted: &BTreeSet<String>,
) -> Vec<String> {
    let phases: HashMap<&str, &str> = pods
        .iter()
        .map(|pod| {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            (uid(pod), phase.unwrap_or_default())
        })
        .collect();
    let attempt_of =
        |container: &Container| container.label(labels::ATTEMPT).parse::<u32>().unwrap_or(0);
    let pod_and_name_of = |container: &Container| {
        (container.label(labels::POD_UID).to_owned(), container.label(labels::CONTAINER).to_owned())
    };
    let mut newest_attempts = HashMap::new();
    for container in containers {
        let newest = newest_attempts.entry(pod_and_name_of(container)).or_insert(0);
        *newest = attempt_of(container).max(*newest);
    }
    let exited = containers.iter().filter(|container| {
        matches!(container.state, State::Exited { .. })
            && container.label(labels::CONTAINER) != labels::SANDBOX
    });
    let removable = exited.filter(|container| {
        let pod_uid = container.label(labels::POD_UID);
        if evicted.contains(pod_uid) {
            return true;
        }
        match phases.get(pod_uid) {
            Some(phase) if is_terminal_phase(phase) => true,
            Some(_) => {
                let newest = newest_attempts.get(&pod_and_name_of(container));
                newest.is_some_and(|newest| attempt_of(container) < *newest)
            }
            // The pod was deleted. Leave its containers alone, because the agent's task that
            // manages the pod will remove them.
            None => false,
        }
    });
    removable.map(|container| container.id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::testing::{at, container, pod, sandbox};

    fn exited_container(name: &str, attempt: u32) -> Container {
        let state = State::Exited {
            exit_code: 1,
            oom_killed: false,
            error: String::new(),
            started: Some(at(1)),
            finished: at(2),
        };
        container(name, attempt, state)
    }

    #[test]
    fn the_newest_container_stays_while_its_pod_runs() {
        let running = container("b", 2, State::Running { pid: 1, started: at(3) });
        let found = vec![
            exited_container("a", 0),
            exited_container("a", 1),
            exited_container("b", 1),
            running,
            sandbox(0, false),
        ];
        let cases = [
            ("Running", vec!["a-0", "b-1"]),
            ("Pending", vec!["a-0", "b-1"]),
            ("Succeeded", vec!["a-0", "a-1", "b-1"]),
            ("Failed", vec!["a-0", "a-1", "b-1"]),
        ];
        for (phase, expected) in cases {
            let mut pod = pod(serde_json::json!({"containers": []}));
            pod.status.get_or_insert_default().phase = Some(phase.into());
            assert_eq!(
                removable_container_ids(&found, &[Arc::new(pod)], &BTreeSet::new()),
                expected,
                "{phase}"
            );
        }
        assert!(
            removable_container_ids(&found, &[], &BTreeSet::new()).is_empty(),
            "of a pod that nobody knows"
        );
    }
}
