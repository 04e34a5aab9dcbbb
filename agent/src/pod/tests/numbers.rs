//! Runs pods that have extreme values in all numeric fields. If such a value made the agent panic,
//! the agent would panic again after every restart.

use super::*;

/// Sets the field at `path` to `value`, and creates any missing parent fields. The parts of `path`
/// are separated by slashes.
fn set_at_path(spec: &mut Value, path: &str, value: Value) {
    let mut current = spec;
    for part in path.split('/') {
        current = match part.parse::<usize>() {
            Ok(index) => {
                let list = current.as_array_mut().unwrap();
                list.resize(list.len().max(index + 1), Value::Null);
                &mut list[index]
            }
            Err(_) => &mut current[part],
        };
    }
    *current = value;
}

/// Returns a pod spec with the probes, volumes and other parts that contain the numeric fields.
fn full_spec() -> Value {
    let probe = || json!({"exec": {"command": ["check"]}});
    json!({
        "containers": [{
            "name": "a", "image": "img:1",
            "startupProbe": probe(), "livenessProbe": probe(), "readinessProbe": probe(),
            "lifecycle": {"preStop": {"exec": {"command": ["bye"]}}},
            "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [7]}}],
            "volumeMounts": [{"name": "token", "mountPath": "/token"}],
        }],
        "volumes": [
            {"name": "scratch", "emptyDir": {}},
            {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
        ],
        "securityContext": {"supplementalGroups": [1]},
    })
}

/// Takes a pod that has `value` at `path` through its life cycle: waits until its status is
/// reported, makes its container exit, and deletes the pod.
async fn run_life_cycle(node: &mut TestNode<FakeRuntime>, path: &str, value: &Value) {
    let what = format!("{path}: {value}");
    let mut spec = full_spec();
    set_at_path(&mut spec, path, value.clone());
    node.apply_pod("p", spec);
    let is_reported = |pod: &Value| {
        let state = &pod["status"]["containerStatuses"][0]["state"];
        let waits = state["waiting"]["message"].is_string();
        waits || state["running"].is_object() || pod["status"]["phase"] == "Failed"
    };
    node.wait_for_pod(&what, is_reported).await;
    let containers = node.containers().await;
    for app in containers.iter().filter(|container| container.label(labels::CONTAINER) == "a") {
        node.runtime.exit(&app.id, 1);
    }
    node.delete_pod("p").await;
    node.wait_for_pod(&format!("deletion, {what}"), Value::is_null).await;
    node.wait_for_no_containers().await;
    let (_, tasks) = node.agent.as_mut().unwrap();
    assert!(tasks.try_join_next().is_none(), "a part of the agent has ended, {what}");
}

#[tokio::test]
async fn extreme_numbers_do_not_stop_the_agent() {
    if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
        return;
    }
    const I32_FIELDS: &[&str] = &[
        "priority",
        "containers/0/startupProbe/initialDelaySeconds",
        "containers/0/startupProbe/periodSeconds",
        "containers/0/startupProbe/timeoutSeconds",
        "containers/0/startupProbe/successThreshold",
        "containers/0/startupProbe/failureThreshold",
        "containers/0/livenessProbe/initialDelaySeconds",
        "containers/0/livenessProbe/periodSeconds",
        "containers/0/livenessProbe/timeoutSeconds",
        "containers/0/livenessProbe/failureThreshold",
        "containers/0/readinessProbe/initialDelaySeconds",
        "containers/0/readinessProbe/periodSeconds",
        "containers/0/readinessProbe/timeoutSeconds",
        "containers/0/readinessProbe/successThreshold",
        "containers/0/restartPolicyRules/0/exitCodes/values/0",
        "volumes/1/projected/defaultMode",
    ];
    const I64_FIELDS: &[&str] = &[
        "activeDeadlineSeconds",
        "terminationGracePeriodSeconds",
        "containers/0/livenessProbe/terminationGracePeriodSeconds",
        "containers/0/lifecycle/postStart/sleep/seconds",
        "volumes/1/projected/sources/0/serviceAccountToken/expirationSeconds",
    ];
    const ID_FIELDS: &[&str] = &[
        "securityContext/runAsUser",
        "securityContext/runAsGroup",
        "securityContext/fsGroup",
        "securityContext/supplementalGroups/0",
        "containers/0/securityContext/runAsUser",
    ];
    const QUANTITY_FIELDS: &[&str] = &[
        "containers/0/resources/requests/cpu",
        "containers/0/resources/requests/memory",
        "containers/0/resources/limits/cpu",
        "containers/0/resources/limits/memory",
        "containers/0/resources/limits/ephemeral-storage",
        "resources/limits/cpu",
        "resources/limits/memory",
        "overhead/cpu",
        "volumes/0/emptyDir/sizeLimit",
    ];
    let mut node = node_with_fake_runtime().await;
    let cases = I32_FIELDS
        .iter()
        .map(|path| (path, vec![json!(i32::MIN), json!(0), json!(i32::MAX)]))
        .chain(
            I64_FIELDS.iter().map(|path| (path, vec![json!(i64::MIN), json!(0), json!(i64::MAX)])),
        )
        .chain(ID_FIELDS.iter().map(|path| (path, vec![json!(0), json!(i32::MAX)])))
        .chain(
            QUANTITY_FIELDS.iter().map(|path| (path, vec![json!("0"), json!("1n"), json!("9E18")])),
        );
    for (path, values) in cases {
        for value in values {
            run_life_cycle(&mut node, path, &value).await;
        }
    }
    node.stop_agent().await;
}
