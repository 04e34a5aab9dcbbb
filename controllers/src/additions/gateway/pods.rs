//! The gateway's pod template, and the Secret with the token for its admin port.

use serde_json::json;
use skiff_api::gateway::{NAME, NODE_LABEL, STARTUP_PROBE};
use skiff_api::untyped::Place as _;

use crate::additions::daemon::{self, DaemonSetTemplates, env_var_from_field};

/// Returns the gateway's pod template and Secret. The pod uses the host's network, so it sees its
/// clients' addresses and cannot bind a port that another process uses. A `hostPort` would instead
/// take the port's traffic away from that process.
pub(super) fn gateway_daemon_set_templates() -> DaemonSetTemplates {
    let env = json!([
        env_var_from_field("SKIFF_POD_NAME", "metadata.name"),
        env_var_from_field("SKIFF_GATEWAY_ADDRESS", "status.hostIPs"),
        {"name": "SKIFF_GATEWAY_TOKEN", "valueFrom": {"secretKeyRef": {"name": NAME, "key": "token"}}},
    ]);
    let mut container = daemon::skiff_container("gateway", env, &["NET_BIND_SERVICE"]);
    // Large uploads are buffered in this volume until their length is known. The gateway itself
    // limits their size.
    container.put(&["volumeMounts"], json!([{"name": "uploads", "mountPath": "/tmp"}]));
    // The probe's command itself waits for up to 10 seconds. The failure threshold is high, because
    // a restart does not help a gateway that is waiting for the API server.
    let probe = json!({
        "exec": {"command": STARTUP_PROBE},
        "timeoutSeconds": 30,
        "periodSeconds": 1,
        "failureThreshold": 1000,
    });
    container.put(&["startupProbe"], probe);
    let nodes = json!({"key": NODE_LABEL, "operator": "NotIn", "values": ["false"]});
    let token = uuid::Uuid::new_v4().to_string();
    let mut template = daemon::pod_template(NAME, container, Some(nodes));
    template.put(&["spec", "volumes"], json!([{"name": "uploads", "emptyDir": {}}]));
    DaemonSetTemplates {
        template,
        secret: Some(json!({"metadata": {"name": NAME}, "stringData": {"token": token}})),
    }
}
