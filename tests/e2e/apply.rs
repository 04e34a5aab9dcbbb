//! Tests server-side apply with `kubectl` and `skiffctl`: conflicts, diffs, and switching between
//! client-side and server-side apply.

use serde_json::Value;
use skiff_tests::{Lab, Master, Output, run, skiffctl, step};

/// A Deployment with 0 replicas, because these tests need only the object and no pods.
const WEB_DEPLOYMENT: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}}
spec:
  replicas: 0
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: skiff-example/busybox:latest
        ports: [{containerPort: 8080}]
"#;

const CONFIG_MAP: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: map}
data: {a: "1", b: "1"}
"#;

fn kubectl_with_stdin(lab: &Lab, line: &str, input: &str) -> Output {
    lab.kubectl_with(&line.split(' ').collect::<Vec<_>>(), input)
}

/// Returns the sorted field managers of an object, each in the form `MANAGER OPERATION`.
fn field_managers(lab: &Lab, object: &str) -> Vec<String> {
    let shown = lab.kubectl_line(&format!("get {object} -o json --show-managed-fields")).ok();
    let object: Value = serde_json::from_str(&shown).unwrap();
    let list = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let text = |entry: &Value, key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    let mut managers: Vec<String> = list
        .iter()
        .map(|entry| format!("{} {}", text(entry, "manager"), text(entry, "operation")))
        .collect();
    managers.sort();
    managers
}

fn config_map_data(lab: &Lab) -> String {
    lab.kubectl_line("get configmap map -o jsonpath={.data}").ok()
}

#[test]
fn kubectl_server_side_apply() {
    let lab = Lab::up(1);

    step("apply creates");
    let apply_web = |line: &str| kubectl_with_stdin(&lab, line, WEB_DEPLOYMENT);
    let on_server = "apply --server-side -f -";
    assert_eq!(apply_web(on_server).ok(), "deployment.apps/web serverside-applied");
    let resource_version =
        || lab.kubectl_line("get configmap map -o jsonpath={.metadata.resourceVersion}");
    assert!(field_managers(&lab, "deployment/web").contains(&"kubectl Apply".to_owned()));

    step("fields of another manager conflict, unless forced");
    lab.kubectl_line("patch deployment web --field-manager=other --type=merge -p={\"spec\":{\"paused\":true,\"replicas\":1}}").ok();
    lab.kubectl_line("scale deployment web --replicas=0").ok();
    lab.kubectl_line("patch deployment web --field-manager=other --type=merge -p={\"spec\":{\"revisionHistoryLimit\":3}}").ok();
    let wanted = WEB_DEPLOYMENT.replace("replicas: 0", "replicas: 0\n  revisionHistoryLimit: 4");
    let refused = kubectl_with_stdin(&lab, on_server, &wanted).refused();
    let conflict = "Apply failed with 1 conflict: conflict with \"other\" using apps/v1: .spec.revisionHistoryLimit";
    assert!(refused.contains(conflict), "{refused}");
    assert!(refused.contains("--force-conflicts"), "{refused}");
    let forced = kubectl_with_stdin(&lab, "apply --server-side --force-conflicts -f -", &wanted);
    assert_eq!(forced.ok(), "deployment.apps/web serverside-applied");

    step("diff and dry run change nothing");
    let other = wanted.replace("revisionHistoryLimit: 4", "revisionHistoryLimit: 5");
    let diff = kubectl_with_stdin(&lab, "diff --server-side -f -", &other);
    assert_eq!(diff.code, 1, "{diff:?}");
    assert!(
        diff.stdout.contains("-  revisionHistoryLimit: 4\n+  revisionHistoryLimit: 5"),
        "{diff:?}"
    );
    assert_eq!(kubectl_with_stdin(&lab, "diff --server-side -f -", &wanted).code, 0);
    let dry = kubectl_with_stdin(&lab, "apply --server-side --dry-run=server -f -", &other).ok();
    assert_eq!(dry, "deployment.apps/web serverside-applied (server dry run)");
    let limit =
        lab.kubectl_line("get deployment web -o jsonpath={.spec.revisionHistoryLimit}").ok();
    assert_eq!(limit, "4");

    step("a dropped field gets its default");
    apply_web(on_server).ok();
    let limit =
        lab.kubectl_line("get deployment web -o jsonpath={.spec.revisionHistoryLimit}").ok();
    assert_eq!(limit, "10");
    let unknown =
        kubectl_with_stdin(&lab, on_server, &WEB_DEPLOYMENT.replace("replicas", "replicass"))
            .refused();
    assert!(unknown.contains(".spec.replicass: field not declared in schema"), "{unknown}");

    step("from client-side apply to server-side apply and back");
    kubectl_with_stdin(&lab, "apply -f -", CONFIG_MAP).ok();
    assert_eq!(field_managers(&lab, "configmap/map"), ["kubectl-client-side-apply Update"]);
    let changed = CONFIG_MAP.replace("a: \"1\"", "a: \"2\"");
    kubectl_with_stdin(&lab, on_server, &changed).ok();
    assert_eq!(
        field_managers(&lab, "configmap/map"),
        ["kubectl Apply", "kubectl-last-applied Apply"]
    );
    kubectl_with_stdin(&lab, on_server, &changed.replace(", b: \"1\"", "")).ok();
    assert_eq!(config_map_data(&lab), r#"{"a":"2"}"#);
    let before = resource_version().ok();
    kubectl_with_stdin(&lab, on_server, &changed.replace(", b: \"1\"", "")).ok();
    assert_eq!(
        resource_version().ok(),
        before,
        "applying the same manifest again must not write the object"
    );
    kubectl_with_stdin(&lab, "apply -f -", &CONFIG_MAP.replace("b: \"1\"", "c: \"1\"")).ok();
    kubectl_with_stdin(&lab, "apply -f -", CONFIG_MAP).ok();
    assert_eq!(config_map_data(&lab), r#"{"a":"1","b":"1"}"#);

    step("fields without a manager belong to before-first-apply");
    lab.kubectl_line("patch configmap map --type=merge -p={\"metadata\":{\"managedFields\":[{}]}}")
        .ok();
    assert_eq!(field_managers(&lab, "configmap/map"), Vec::<String>::new());
    lab.kubectl_line("annotate configmap map kubectl.kubernetes.io/last-applied-configuration-")
        .ok();
    let refused = kubectl_with_stdin(&lab, on_server, &changed).refused();
    assert!(
        refused.contains("conflict with \"before-first-apply\" using v1: .data.a"),
        "{refused}"
    );
}

#[test]
fn skiffctl_server_side_apply() {
    let master = Master::up();
    let ctl = |line: &str, input: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        run(skiffctl(&master.kubeconfig(), &words), Some(input))
    };
    let data = || master.kubectl("get configmap map -o jsonpath={.data}").ok();
    let on_server = "apply --server-side -f -";

    step("server-side apply takes over the fields of client-side apply");
    ctl("apply -f -", CONFIG_MAP).ok();
    assert_eq!(ctl(on_server, CONFIG_MAP).ok(), "configmap/map serverside-applied");
    let without_b = CONFIG_MAP.replace(", b: \"1\"", "");
    ctl(on_server, &without_b).ok();
    assert_eq!(data(), r#"{"a":"1"}"#);

    step("kubectl and skiffctl share one manager");
    let second = without_b.replace("a: \"1\"", "a: \"2\"");
    master.kubectl_with(on_server, &second).ok();
    ctl(on_server, &without_b).ok();
    assert_eq!(data(), r#"{"a":"1"}"#);

    step("conflicts are refused in one line, unless forced");
    let other = "apply --server-side --field-manager=other -f -";
    let refused = ctl(other, &second).refused();
    assert!(refused.contains("conflict with \"kubectl\": .data.a"), "{refused}");
    assert!(refused.contains("--force-conflicts"), "{refused}");
    assert_eq!(data(), r#"{"a":"1"}"#);
    let dry = format!("{other} --force-conflicts --dry-run=server");
    assert_eq!(ctl(&dry, &second).ok(), "configmap/map serverside-applied (server dry run)");
    assert_eq!(data(), r#"{"a":"1"}"#);
    ctl(&format!("{other} --force-conflicts"), &second).ok();
    assert_eq!(data(), r#"{"a":"2"}"#);
    let refused = ctl(on_server, &without_b).refused();
    assert!(refused.contains("conflict with \"other\""), "{refused}");

    step("contradictory flags are refused");
    assert_eq!(ctl("apply --force-conflicts -f -", CONFIG_MAP).code, 2);
    assert!(
        ctl(&format!("{on_server} --dry-run=client"), CONFIG_MAP).refused().contains("--dry-run")
    );
}
