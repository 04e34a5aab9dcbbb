//! Tests of the table rows that `kubectl get pods` shows.

use serde_json::json;

use crate::kinds::core::pod::ENTRY;
use crate::kinds::testing::{row, wide_row};

#[test]
fn prints_columns() {
    let running = |ready: bool| json!({"name": "a", "ready": ready, "restartCount": 0, "state": {"running": {}}});
    let cases = [
        (
            "new",
            json!({"spec": {"containers": [{}]}, "status": {"phase": "Pending"}}),
            "x | 0/1 | Pending | 0 | 5m",
        ),
        (
            "running",
            json!({"spec": {"containers": [{}, {}]}, "status": {"phase": "Running", "containerStatuses": [running(true), running(false)]}}),
            "x | 1/2 | Running | 0 | 5m",
        ),
        (
            "crashing",
            json!({"spec": {"containers": [{}]}, "status": {"phase": "Running", "containerStatuses": [{
                "restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"finishedAt": "2026-01-02T00:09:00Z"}},
            }]}}),
            "x | 0/1 | CrashLoopBackOff | 3 (60s ago) | 5m",
        ),
        (
            "initializing",
            json!({"spec": {"containers": [{}], "initContainers": [{"name": "i"}, {"name": "j"}]}, "status": {"phase": "Pending", "initContainerStatuses": [
                {"name": "i", "state": {"terminated": {"exitCode": 0}}},
                {"name": "j", "state": {"running": {}}},
            ]}}),
            "x | 0/1 | Init:1/2 | 0 | 5m",
        ),
        (
            "init failed",
            json!({"spec": {"containers": [{}], "initContainers": [{"name": "i"}]}, "status": {"phase": "Pending", "initContainerStatuses": [
                {"name": "i", "restartCount": 1, "state": {"terminated": {"exitCode": 2}}},
            ]}}),
            "x | 0/1 | Init:ExitCode:2 | 1 | 5m",
        ),
        (
            "a sidecar counts",
            json!({"spec": {"containers": [{}], "initContainers": [{"name": "s", "restartPolicy": "Always"}]}, "status": {"phase": "Running",
                "initContainerStatuses": [{"name": "s", "started": true, "ready": true, "restartCount": 2, "state": {"running": {}}}],
                "containerStatuses": [running(true)],
            }}),
            "x | 2/2 | Running | 2 | 5m",
        ),
        (
            "one container done",
            json!({"spec": {"containers": [{}, {}]}, "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "False"}],
                "containerStatuses": [{"state": {"terminated": {"reason": "Completed"}}}, running(true)]}}),
            "x | 1/2 | NotReady | 0 | 5m",
        ),
        (
            "killed by a signal",
            json!({"spec": {"containers": [{}]}, "status": {"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"signal": 9}}}]}}),
            "x | 0/1 | Signal:9 | 0 | 5m",
        ),
        (
            "gated",
            json!({"spec": {"containers": [{}]}, "status": {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated"}]}}),
            "x | 0/1 | SchedulingGated | 0 | 5m",
        ),
        (
            "evicted",
            json!({"spec": {"containers": [{}]}, "status": {"phase": "Failed", "reason": "Evicted"}}),
            "x | 0/1 | Evicted | 0 | 5m",
        ),
        (
            "terminating",
            json!({"metadata": {"name": "x", "creationTimestamp": "2026-01-02T00:05:00Z", "deletionTimestamp": "2026-01-02T00:05:00Z"},
                "spec": {"containers": [{}]}, "status": {"phase": "Running", "containerStatuses": [running(true)]}}),
            "x | 1/1 | Terminating | 0 | 5m",
        ),
    ];
    for (name, pod, expected) in cases {
        assert_eq!(row(&ENTRY, pod), expected, "{name}");
    }
    let pod = json!({
        "spec": {"nodeName": "n", "readinessGates": [{"conditionType": "a"}, {"conditionType": "b"}]},
        "status": {"podIPs": [{"ip": "10.244.0.5"}], "conditions": [{"type": "a", "status": "True"}]},
    });
    assert_eq!(wide_row(&ENTRY, pod), "10.244.0.5 | n | <none> | 1/2");
}
