//! Runs pods with extreme numbers in all fields. A number that makes the agent panic
//! would do so again at every start.

use super::*;

/// Sets `value` at `path` and creates missing parents.
fn set(spec: &mut Value, path: &str, value: Value) {
    let mut at = spec;
    for part in path.split('/') {
        at = match part.parse::<usize>() {
            Ok(index) => {
                let list = at.as_array_mut().unwrap();
                list.resize(list.len().max(index + 1), Value::Null);
                &mut list[index]
            }
            Err(_) => &mut at[part],
        };
    }
    *at = value;
}

/// A pod with all numeric fields.
fn full() -> Value {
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

/// Runs a pod with `value` at `path` until its status is reported, ends its container,
/// and deletes it.
async fn live(node: &mut TestNode<FakeRuntime>, path: &str, value: &Value) {
    let what = format!("{path}: {value}");
    let mut spec = full();
    set(&mut spec, path, value.clone());
    node.apply("p", spec);
    let told = |pod: &Value| {
        let state = &pod["status"]["containerStatuses"][0]["state"];
        let waits = state["waiting"]["message"].is_string();
        waits || state["running"].is_object() || pod["status"]["phase"] == "Failed"
    };
    node.until(&what, told).await;
    let found = node.containers().await;
    for app in found.iter().filter(|one| one.label(labels::CONTAINER) == "a") {
        node.runtime.exit(&app.id, 1);
    }
    node.delete("p").await;
    node.until(&format!("deletion, {what}"), Value::is_null).await;
    node.until_empty().await;
    let (_, tasks) = node.agent.as_mut().unwrap();
    assert!(tasks.try_join_next().is_none(), "a part of the agent has ended, {what}");
}

#[tokio::test]
async fn extreme_numbers_do_not_stop_the_agent() {
    if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
        return;
    }
    const SHORT: &[&str] = &[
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
    const LONG: &[&str] = &[
        "activeDeadlineSeconds",
        "terminationGracePeriodSeconds",
        "containers/0/livenessProbe/terminationGracePeriodSeconds",
        "containers/0/lifecycle/postStart/sleep/seconds",
        "volumes/1/projected/sources/0/serviceAccountToken/expirationSeconds",
    ];
    const IDS: &[&str] = &[
        "securityContext/runAsUser",
        "securityContext/runAsGroup",
        "securityContext/fsGroup",
        "securityContext/supplementalGroups/0",
        "containers/0/securityContext/runAsUser",
    ];
    const AMOUNTS: &[&str] = &[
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
    let mut node = hollow().await;
    let cases = SHORT
        .iter()
        .map(|path| (path, vec![json!(i32::MIN), json!(0), json!(i32::MAX)]))
        .chain(LONG.iter().map(|path| (path, vec![json!(i64::MIN), json!(0), json!(i64::MAX)])))
        .chain(IDS.iter().map(|path| (path, vec![json!(0), json!(i32::MAX)])))
        .chain(AMOUNTS.iter().map(|path| (path, vec![json!("0"), json!("1n"), json!("9E18")])));
    for (path, values) in cases {
        for value in values {
            live(&mut node, path, &value).await;
        }
    }
    node.stop().await;
}
