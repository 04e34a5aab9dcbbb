//! Tests the ways in which a class uses a lab: opening Services from the host, adding and removing
//! machines, simulating a power cut, and saving and resetting the lab.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{
    Lab, Output, containers_of, eventually, run, scaled_words, skiffctl, step, words,
};

const LIMIT: Duration = Duration::from_secs(60);

/// The manifest of a small application. The pod `web` on node-2 serves the files of a volume. The
/// pod `once` has the restart policy `Never`.
const SHOP_MANIFEST: &str = r#"
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeSelector: {kubernetes.io/hostname: node-2}
  tolerations: [{operator: Exists}]
  containers:
    - name: web
      image: skiff-example/busybox
      imagePullPolicy: Never
      command: [httpd, -f, -p, "8080", -h, /data]
      volumeMounts: [{name: data, mountPath: /data}, {name: memory, mountPath: /memory}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}, {name: memory, emptyDir: {medium: Memory}}]
---
{apiVersion: v1, kind: Pod, metadata: {name: once}, spec: {nodeName: node-1, restartPolicy: Never,
 terminationGracePeriodSeconds: 1, tolerations: [{operator: Exists}],
 containers: [{name: a, image: skiff-example/busybox, imagePullPolicy: Never, command: [sleep, "9999"]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 8080}]}}
"#;

/// An admission webhook without a server, so every request to create a Secret fails. A real webhook
/// has the same effect while its pods are not running.
const UNREACHABLE_WEBHOOK: &str = r#"---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: down},
 webhooks: [{name: down.skiff.test, admissionReviewVersions: [v1], sideEffects: None,
  clientConfig: {service: {namespace: default, name: down}},
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]}]}
"#;

fn start_lab_with_shop() -> Lab {
    let lab = Lab::up(2);
    lab.kubectl_with(&words("apply -f -"), &format!("---{SHOP_MANIFEST}")).ok();
    lab.kubectl_line("wait --for=condition=Ready pods --all --timeout=90s").ok();
    shell_in_web_pod(&lab, "echo first > /data/index.html");
    lab
}

fn run_lab_command(lab: &Lab, line: &str) -> Output {
    lab.lab(&words(line))
}

fn shell_in_web_pod(lab: &Lab, script: &str) -> String {
    eventually(script, LIMIT, || lab.kubectl(&["exec", "web", "--", "sh", "-c", script]).result())
}

#[track_caller]
fn assert_page_contains(url: &str, expected: &str) {
    assert!(url.starts_with("http://127.0.0.1:"), "{url}");
    let page = eventually(url, LIMIT, || {
        let mut curl = Command::new("curl");
        curl.args(scaled_words(&words("-sS --fail --max-time 3 --noproxy *"))).arg(url);
        run(curl, None).result()
    });
    assert!(page.contains(expected), "{url}: {page}");
}

fn machine_names(lab: &Lab) -> String {
    Vec::from_iter(lab.machines().iter().map(|machine| machine["name"].as_str().unwrap())).join(" ")
}

#[test]
fn the_host_reaches_a_lab_also_after_a_power_cut() {
    let lab = start_lab_with_shop();
    let url = run(skiffctl(&lab.kubeconfig(), &words("service web --url")), None).ok();
    assert_eq!(run_lab_command(&lab, "open web").ok(), url);
    assert_page_contains(&url, "first");
    assert!(run_lab_command(&lab, "open web -n other").refused().contains("-n default"));
    assert_page_contains(&run_lab_command(&lab, "open dashboard").ok(), "<title>");

    step("a Service that only the second node serves");
    let local = r#"--overrides={"spec":{"internalTrafficPolicy":"Local"}}"#;
    lab.kubectl(&["expose", "pod", "web", "--name=local", "--port=8080", local]).ok();
    let local = run_lab_command(&lab, "open local").ok();
    assert_page_contains(&local, "first");

    step("a deleted Service frees its port on the host");
    lab.kubectl_line("delete service local").ok();
    lab.kubectl_line("expose pod web --name=heir --port=8080").ok();
    let port = local.rsplit(':').next().unwrap();
    assert_eq!(run_lab_command(&lab, &format!("open heir --port {port}")).ok(), local);

    step("hosts of an Ingress, with and without TLS");
    lab.kubectl_line("create ingress shop --rule=a.test/*=web:8080 --rule=b.test/*=web:8080,tls")
        .ok();
    let sites =
        eventually("the gateway", LIMIT, || run_lab_command(&lab, "open shop --url").result());
    assert_eq!(sites.lines().inspect(|site| assert_page_contains(site, "first")).count(), 2);
    lab.kubectl_line("create ingress twin -n kube-public --rule=a.test/*=web:8080").ok();
    let warning = run_lab_command(&lab, "open twin").stderr;
    assert!(warning.contains("is served by Ingress default/shop"), "{warning}");

    step("a power cut");
    shell_in_web_pod(&lab, "touch /memory/lost");
    run_lab_command(&lab, "kill --power node-2").ok();
    assert_eq!(containers_of(&lab.path().join("node-2"), true), [""; 0]);
    let error =
        lab.exec("node-1", &words("curl -v --max-time 1 --noproxy * 172.29.1.2:9")).refused();
    assert!(!error.contains("refused"), "{error}");
    run_lab_command(&lab, "start node-2").ok();
    let restarts = words("get pod web -o jsonpath={.status.containerStatuses[0].restartCount}");
    lab.wait("the restart", LIMIT, &restarts, |count| count == "1");
    assert_page_contains(&url, "first");
    assert_eq!(shell_in_web_pod(&lab, "ls /memory"), "");
}

#[test]
fn a_reset_brings_back_machines_objects_and_volumes() {
    let lab = start_lab_with_shop();
    let url = run_lab_command(&lab, "open web").ok();
    assert!(run_lab_command(&lab, "reset").refused().contains("skiff lab save"));
    let files = tempfile::tempdir().unwrap();
    let user = |line: &str| {
        let mut command = skiff_tests::skiff(&words(&format!("user {line} --dir")));
        command.arg(lab.path()).current_dir(&files);
        run(command, None).ok()
    };
    user("add kept lost gone");
    lab.kubectl_with(&words("apply -f -"), UNREACHABLE_WEBHOOK).ok();
    run_lab_command(&lab, "save").ok();
    lab.kubectl_with(&words("delete -f -"), UNREACHABLE_WEBHOOK).ok();
    shell_in_web_pod(&lab, "echo second > /data/index.html");
    assert_page_contains(&url, "second");
    lab.kubectl_line("create configmap later").ok();
    user("add lost --revoke");
    user("remove gone");

    step("a hostPath volume causes a warning if the host has files there");
    let on_host = format!("---{SHOP_MANIFEST}")
        .replace("emptyDir: {medium: Memory}", "hostPath: {path: /etc}");
    let output = lab.kubectl_with(&words("create --dry-run=server -n kube-public -f -"), &on_host);
    assert!(output.stderr.contains("`--share /etc`"), "{output:?}");

    step("machines join and leave");
    assert!(run_lab_command(&lab, "remove master-1").refused().contains("needs a master"));
    assert!(run_lab_command(&lab, "remove node-2").refused().contains("--force"));
    assert!(run_lab_command(&lab, "up --nodes 1").refused().contains("lab remove"));
    for line in
        ["up --nodes 3 --master-nodes", "remove node-1", "add master --count 2", "remove master-1"]
    {
        run_lab_command(&lab, line).ok();
    }
    assert_eq!(machine_names(&lab), "master-2 master-3 node-2 node-3");
    lab.wait("the nodes", LIMIT, &words("get nodes -o name"), |nodes| {
        nodes == "node/master-2\nnode/master-3\nnode/node-2\nnode/node-3"
    });
    let role = "node-role.kubernetes.io/control-plane";
    let taints = format!("get nodes -l {role} -o jsonpath={{..taints[*].key}}");
    lab.wait("the masters' taints", LIMIT, &words(&taints), |keys| keys == [role; 2].join(" "));
    run_lab_command(&lab, "partition node-2").ok();

    step("the reset");
    run_lab_command(&lab, "reset").ok();
    assert_eq!(machine_names(&lab), "master-1 node-1 node-2");
    assert_page_contains(&url, "first");
    assert!(lab.kubectl_line("get configmap later").refused().contains("not found"));
    let accounts = lab.kubectl_line("get serviceaccounts -n skiff-users -o name").ok();
    assert_eq!(accounts, "serviceaccount/default\nserviceaccount/kept");
    assert_eq!(lab.kubectl_line("get rolebindings -n gone -o jsonpath={..subjects}").ok(), "");
    let pods = words("get pods -o jsonpath={..phase},{..restartCount}");
    lab.wait("the pods", LIMIT, &pods, |output| output == "Running Running,0 0");
    run_lab_command(&lab, "down").ok();
    assert!(!lab.path().exists());
}
