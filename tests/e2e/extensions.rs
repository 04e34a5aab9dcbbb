//! Tests software that extends a cluster: a Helm chart, and a pod that serves webhooks and an
//! aggregated API. The master of a lab must reach that pod although the master has no route into
//! the pod network.

use skiff_tests::{Lab, Namespace, deploy_extension, helm};

#[test]
fn a_pod_extends_the_api() {
    let lab = Lab::up(1);
    deploy_extension(&lab.kubeconfig());
    let kubectl = |line: &str| lab.kubectl_line(line);

    kubectl("create configmap plain --from-literal k=v").ok();
    let labels = kubectl("get configmap plain -o jsonpath={.metadata.labels}").ok();
    assert_eq!(labels, r#"{"created-by":"kubernetes-admin"}"#);
    let refused = kubectl("create configmap bad --from-literal secret=v").refused();
    let expected = r#"admission webhook "check.extension.example.com" denied the request: keep secrets in Secrets"#;
    assert!(refused.contains(expected), "{refused}");

    let text = kubectl("get greetings -o jsonpath={.items[0].spec.text}").ok();
    assert_eq!(text, "Hello, kubernetes-admin!");
}

#[test]
fn helm_installs_upgrades_rolls_back_and_removes() {
    let lab = Lab::up(1);
    let charts = Namespace::new(&lab, "charts");
    let helm = |line: &str| helm(&lab, charts.name(), line);
    let assert_deployed = |text: &str| {
        assert_eq!(charts.kubectl("get note demo -o jsonpath={.text}").ok(), text);
        assert_eq!(charts.kubectl("logs demo-0").ok(), text);
        assert_eq!(charts.kubectl("logs job/demo-migrate").ok(), format!("migrated to {text}"));
    };
    let password = || charts.kubectl("get secret demo -o jsonpath={.data.password}").ok();

    helm("install demo examples/helm").ok();
    assert_deployed("first");
    let generated = password();
    helm("upgrade demo examples/helm --set text=second").ok();
    assert_deployed("second");
    assert_eq!(password(), generated, "the lookup finds the Secret");
    let refused = helm("upgrade demo examples/helm --set text=longer-than-the-schema-allows");
    assert!(refused.refused().contains("Too long"), "{}", refused.stderr);
    helm("rollback demo 1").ok();
    assert_deployed("first");
    helm("uninstall demo").ok();
    assert_eq!(charts.kubectl("get notes,secrets,statefulsets -o name").ok(), "");
}
