//! Tests `skiff server --api-only`, which runs only the API server. That mode can replace envtest,
//! the test environment of controller-runtime.

use std::net::TcpStream;

use skiff_tests::{Background, free_port, kubectl_in, run, skiff, words};

#[test]
fn the_api_server_runs_alone_and_only_on_its_own_store() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let server = |flags: &[&str]| {
        let mut command = skiff(&["server", "--api-port", &port.to_string(), "--data-dir"]);
        command.arg(dir.path()).args(flags);
        command
    };
    let start = |flags: &[&str]| {
        let running = Background::start(server(flags), b'\n');
        assert!(running.read().starts_with("skiff: serving on https://127.0.0.1:"));
        running
    };
    let kubeconfig = dir.path().join("admin.kubeconfig");
    let kubectl = |line: &str| run(kubectl_in(&kubeconfig, &words(line)), None).ok();

    let api_only_server = start(&["--api-only"]);
    assert!(TcpStream::connect(("127.0.0.2", port)).is_err(), "it listens on one address");
    kubectl("create deployment web --image=web:1");
    kubectl("run p --image=web:1");
    assert_eq!(kubectl("get pod p -o jsonpath={.spec.volumes}{.spec.serviceAccountName}"), "");
    let kinds =
        "pods,replicasets,serviceaccounts,services,leases,storageclasses,ingressclasses,crds";
    assert_eq!(kubectl(&format!("get {kinds} -A -o name")), "pod/p\nservice/kubernetes");
    assert!(!kubectl("get clusterroles,roles,configmaps -A -o name").contains("skiff"));
    for name in ["a", "b"] {
        let node = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {name}}}, spec: {{podCIDR: \
             10.1.0.0/24}}}}"
        );
        run(kubectl_in(&kubeconfig, &words("create -f -")), Some(&format!("---\n{node}"))).ok();
    }
    let quota = run(kubectl_in(&kubeconfig, &words("create quota q --hard=pods=1")), None);
    assert!(quota.stderr.contains("unlike envtest"), "{quota:?}");
    api_only_server.stop();
    start(&["--api-only"]).stop();

    start(&["--bind-address", "127.0.0.1"]).stop();
    let refused = run(server(&["--api-only"]), None).refused();
    assert!(refused.contains("belongs to a real cluster"), "{refused}");
}
