//! Tests of the sandbox's seccomp filter.

use skiff_test_needs::{self as needs, skipped};

use super::*;
use crate::runtime::docker::Docker;

async fn security_options(node: &TestNode<FakeRuntime>, name: &str) -> Vec<String> {
    node.runtime.spec(&node.latest_container(name).await.id).unwrap().security_opt
}

#[tokio::test]
async fn only_the_sandbox_gets_the_short_filter() {
    let mut node = node_with_fake_runtime().await;
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    assert_eq!(security_options(&node, labels::SANDBOX).await, [sandbox_image::SECCOMP_OPTION]);
    assert!(security_options(&node, "a").await.is_empty());
    node.stop_agent().await;
}

#[tokio::test]
async fn a_sandbox_falls_back_to_dockers_filter_and_is_adopted_with_it() {
    let mut node = node_with_fake_runtime().await;
    node.runtime.refuse_security_options();
    node.apply_pod("p", one_container_spec());
    node.wait_for_phase("Running").await;
    assert!(security_options(&node, labels::SANDBOX).await.is_empty());
    assert!(!node.event_reasons().iter().any(|reason| reason == "FailedCreatePodSandBox"));

    let before = node.latest_container(labels::SANDBOX).await.id;
    node.stop_agent().await;
    node.start_agent();
    node.wait_for_pod("the adoption", |_| node.network.attached.load(Ordering::Relaxed) > 1).await;
    assert_eq!(node.latest_container(labels::SANDBOX).await.id, before);
    assert_eq!(node.containers().await.len(), 2);
    node.stop_agent().await;
}

/// If the short seccomp filter fails, the sandbox falls back to Docker's filter. That would hide a
/// short filter that never works, so this test inspects a real sandbox.
#[tokio::test]
async fn a_real_sandbox_runs_under_the_short_filter() {
    if skipped(needs::DOCKER) {
        return;
    }
    let mut node = TestNode::new(Arc::new(Docker::new("/var/run/docker.sock"))).await;
    let container =
        json!({"name": "a", "image": sandbox_image::name(), "imagePullPolicy": "Never"});
    node.apply_pod("p", json!({"containers": [container], "terminationGracePeriodSeconds": 1}));
    node.wait_for_phase("Running").await;
    let id = node.latest_container(labels::SANDBOX).await.id;
    let shown = tokio::process::Command::new("docker").args(["inspect", &id]).output().await;
    node.delete_pod("p").await;
    node.wait_for_no_containers().await;
    node.stop_agent().await;
    let shown = String::from_utf8(shown.unwrap().stdout).unwrap();
    assert!(shown.contains("rt_sigtimedwait"), "{shown}");
}

#[tokio::test]
async fn a_confinement_is_applied_or_the_container_does_not_start() {
    let selinux = |name: &str| json!({"seLinuxOptions": {"type": name}});
    // Each case has the pod's seccomp annotation and security context. The result is Docker's
    // option, or a part of the error.
    let cases = [
        ("localhost/strict.json", json!({}), Ok(Some("seccomp={}"))),
        ("unconfined", json!({}), Ok(None)),
        ("localhost/deleted.json", json!({}), Err("cannot load seccomp profile")),
        ("localhost/../seccomp/strict.json", json!({}), Err("relative path")),
        ("", selinux("spc_t"), Ok(Some("label=type:spc_t"))),
        ("", selinux("web.process"), Err("cannot enforce the SELinux type")),
    ];
    for (annotation, context, expected) in cases {
        let mut node = node_with_fake_runtime().await;
        let profiles = node.config().data_dir.join("seccomp");
        std::fs::create_dir(&profiles).unwrap();
        std::fs::write(profiles.join("strict.json"), "{}").unwrap();
        let mut spec = one_container_spec();
        spec["securityContext"] = context;
        let annotations = json!({"seccomp.security.alpha.kubernetes.io/pod": annotation});
        node.apply_annotated_pod("p", annotations, spec);
        match expected {
            Ok(option) => {
                node.wait_for_phase("Running").await;
                assert_eq!(security_options(&node, "a").await, Vec::from_iter(option));
            }
            Err(cause) => {
                let shows_cause = |pod: &Value| pod["status"].to_string().contains(cause);
                node.wait_for_pod(cause, shows_cause).await;
            }
        }
        node.stop_agent().await;
    }
}
