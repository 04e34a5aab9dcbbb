//! Creates the pods and Services for the mesh benchmark in a lab, and finds the processes of the
//! mesh proxies.

use std::net::IpAddr;

use anyhow::{Context, Result};
use serde_json::json;
use skiff_bench::{IMAGE, WAIT};
use skiff_tests::{Lab, Sandbox, docker, words};

use crate::traffic::{self, HTTP_PORT, STREAM_PORT};

/// Creates a pod, with a ServiceAccount and a Service of the same name. `mesh` is the value of the
/// label `skiff.dev/mesh`.
pub(crate) fn create_pod_with_service(lab: &Lab, name: &str, node: &str, mesh: &str) {
    let metadata = json!({"name": name, "labels": {"run": name, "skiff.dev/mesh": mesh}});
    let container =
        json!({"name": "c", "image": IMAGE, "imagePullPolicy": "Never", "command": WAIT});
    let pod = json!({"nodeName": node, "serviceAccountName": name, "containers": [container]});
    let ports = json!([{"name": "http", "port": HTTP_PORT}, {"name": "tcp", "port": STREAM_PORT}]);
    let service = json!({"selector": {"run": name}, "ports": ports});
    lab.apply(&[
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service}),
    ]);
}

/// Starts a client pod on the first node and a server pod on the second node. Returns the two pods
/// in this order, and the cluster IP of the server's Service.
pub(crate) fn start_client_and_server(
    lab: &Lab,
    name_suffix: &str,
    mesh: &str,
) -> Result<([Sandbox; 2], IpAddr)> {
    let pods = [("client", "node-1"), ("server", "node-2")].map(|(role, node)| {
        let name = format!("{role}-{name_suffix}");
        create_pod_with_service(lab, &name, node, mesh);
        Sandbox::of(lab, &name)
    });
    traffic::start_servers_in_pod(&pods[1])?;
    let query = format!("get service server-{name_suffix} -o jsonpath={{.spec.clusterIP}}");
    Ok((pods, lab.kubectl_line(&query).ok().parse()?))
}

/// Makes the mesh members refuse unencrypted connections, so that only mutual TLS is measured.
pub(crate) fn require_mutual_tls(lab: &Lab) {
    lab.kubectl_line("label namespace default skiff.dev/mesh=enabled").ok();
    let target = json!({"group": "", "kind": "Namespace", "name": "default"});
    lab.apply(&[json!({
        "apiVersion": "gateway.skiff.dev/v1alpha1", "kind": "TrafficPolicy",
        "metadata": {"name": "strict"},
        "spec": {"targetRefs": [target], "mutualTLS": "Strict"},
    })]);
}

/// Returns the process ID of the mesh proxy on `node`.
pub(crate) fn mesh_proxy_pid(lab: &Lab, node: &str) -> Result<u32> {
    let query = format!(
        "-n kube-system get pods -l app.kubernetes.io/name=skiff-mesh --field-selector \
         spec.nodeName={node} -o jsonpath={{.items[0].status.containerStatuses[0].containerID}}"
    );
    let url = lab.kubectl_line(&query).ok();
    let id = url
        .strip_prefix("docker://")
        .context("the pod of the mesh proxy has no Docker container")?;
    Ok(docker(&words(&format!("inspect -f {{{{.State.Pid}}}} {id}"))).ok().parse()?)
}
