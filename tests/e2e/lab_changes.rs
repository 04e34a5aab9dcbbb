//! A lab as a class uses it: opened from the host, resized, without power, saved and reset.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{
    Lab, Output, containers_of, eventually, run, scaled_words, skiffctl, step, words,
};

const LIMIT: Duration = Duration::from_secs(60);

/// A web server on node-2 for the files of a volume, and a pod that may not restart.
const SHOP: &str = r#"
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

/// Refuses all Secrets, as a webhook does until its pods run again.
const WEBHOOK: &str = r#"---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: down},
 webhooks: [{name: down.skiff.test, admissionReviewVersions: [v1], sideEffects: None,
  clientConfig: {service: {namespace: default, name: down}},
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets]}]}]}
"#;

fn shop() -> Lab {
    let lab = Lab::up(2);
    lab.kubectl_with(&words("apply -f -"), &format!("---{SHOP}")).ok();
    lab.kubectl_line("wait --for=condition=Ready pods --all --timeout=90s").ok();
    in_web(&lab, "echo first > /data/index.html");
    lab
}

fn order(lab: &Lab, line: &str) -> Output {
    lab.lab(&words(line))
}

fn in_web(lab: &Lab, script: &str) -> String {
    eventually(script, LIMIT, || lab.kubectl(&["exec", "web", "--", "sh", "-c", script]).result())
}

#[track_caller]
fn serves(url: &str, expected: &str) {
    assert!(url.starts_with("http://127.0.0.1:"), "{url}");
    let page = eventually(url, LIMIT, || {
        let mut curl = Command::new("curl");
        curl.args(scaled_words(&words("-sS --fail --max-time 3 --noproxy *"))).arg(url);
        run(curl, None).result()
    });
    assert!(page.contains(expected), "{url}: {page}");
}

fn names(lab: &Lab) -> String {
    Vec::from_iter(lab.machines().iter().map(|it| it["name"].as_str().unwrap())).join(" ")
}

#[test]
fn the_host_reaches_a_lab_also_after_a_power_cut() {
    let lab = shop();
    let url = run(skiffctl(&lab.kubeconfig(), &words("service web --url")), None).ok();
    assert_eq!(order(&lab, "open web").ok(), url);
    serves(&url, "first");
    assert!(order(&lab, "open web -n other").refused().contains("-n default"));
    serves(&order(&lab, "open dashboard").ok(), "<title>");

    step("a Service that only the second node serves");
    let local = r#"--overrides={"spec":{"internalTrafficPolicy":"Local"}}"#;
    lab.kubectl(&["expose", "pod", "web", "--name=local", "--port=8080", local]).ok();
    let local = order(&lab, "open local").ok();
    serves(&local, "first");

    step("a deleted Service gives its port up");
    lab.kubectl_line("delete service local").ok();
    lab.kubectl_line("expose pod web --name=heir --port=8080").ok();
    let port = local.rsplit(':').next().unwrap();
    assert_eq!(order(&lab, &format!("open heir --port {port}")).ok(), local);

    step("hosts of an Ingress, with and without TLS");
    lab.kubectl_line("create ingress shop --rule=a.test/*=web:8080 --rule=b.test/*=web:8080,tls")
        .ok();
    let sites = eventually("the gateway", LIMIT, || order(&lab, "open shop --url").result());
    assert_eq!(sites.lines().inspect(|site| serves(site, "first")).count(), 2);
    lab.kubectl_line("create ingress twin -n kube-public --rule=a.test/*=web:8080").ok();
    let said = order(&lab, "open twin").stderr;
    assert!(said.contains("is served by Ingress default/shop"), "{said}");

    step("a power cut");
    in_web(&lab, "touch /memory/lost");
    order(&lab, "kill --power node-2").ok();
    assert_eq!(containers_of(&lab.path().join("node-2"), true), [""; 0]);
    let silent =
        lab.exec("node-1", &words("curl -v --max-time 1 --noproxy * 172.29.1.2:9")).refused();
    assert!(!silent.contains("refused"), "{silent}");
    order(&lab, "start node-2").ok();
    let restarts = words("get pod web -o jsonpath={.status.containerStatuses[0].restartCount}");
    lab.wait("the restart", LIMIT, &restarts, |count| count == "1");
    serves(&url, "first");
    assert_eq!(in_web(&lab, "ls /memory"), "");
}

#[test]
fn a_reset_brings_back_machines_objects_and_volumes() {
    let lab = shop();
    let url = order(&lab, "open web").ok();
    assert!(order(&lab, "reset").refused().contains("skiff lab save"));
    let files = tempfile::tempdir().unwrap();
    let user = |line: &str| {
        let mut command = skiff_tests::skiff(&words(&format!("user {line} --dir")));
        command.arg(lab.path()).current_dir(&files);
        run(command, None).ok()
    };
    user("add kept lost gone");
    lab.kubectl_with(&words("apply -f -"), WEBHOOK).ok();
    order(&lab, "save").ok();
    lab.kubectl_with(&words("delete -f -"), WEBHOOK).ok();
    in_web(&lab, "echo second > /data/index.html");
    serves(&url, "second");
    lab.kubectl_line("create configmap later").ok();
    user("add lost --revoke");
    user("remove gone");

    step("a warning of the host's disk");
    let on_host =
        format!("---{SHOP}").replace("emptyDir: {medium: Memory}", "hostPath: {path: /a}");
    let said = lab.kubectl_with(&words("create --dry-run=server -n kube-public -f -"), &on_host);
    assert!(said.stderr.contains("hostPath \"/a\" is on the real disk"), "{said:?}");

    step("machines join and leave");
    assert!(order(&lab, "remove master-1").refused().contains("needs a master"));
    assert!(order(&lab, "remove node-2").refused().contains("--force"));
    assert!(order(&lab, "up --nodes 1").refused().contains("lab remove"));
    for line in
        ["up --nodes 3 --master-nodes", "remove node-1", "add master --count 2", "remove master-1"]
    {
        order(&lab, line).ok();
    }
    assert_eq!(names(&lab), "master-2 master-3 node-2 node-3");
    lab.wait("the nodes", LIMIT, &words("get nodes -o name"), |it| {
        it == "node/master-2\nnode/master-3\nnode/node-2\nnode/node-3"
    });
    let role = "node-role.kubernetes.io/control-plane";
    let taints = format!("get nodes -l {role} -o jsonpath={{..taints[*].key}}");
    lab.wait("the masters' taints", LIMIT, &words(&taints), |it| it == [role; 2].join(" "));
    order(&lab, "partition node-2").ok();

    step("the reset");
    order(&lab, "reset").ok();
    assert_eq!(names(&lab), "master-1 node-1 node-2");
    serves(&url, "first");
    assert!(lab.kubectl_line("get configmap later").refused().contains("not found"));
    let accounts = lab.kubectl_line("get serviceaccounts -n skiff-users -o name").ok();
    assert_eq!(accounts, "serviceaccount/default\nserviceaccount/kept");
    assert_eq!(lab.kubectl_line("get rolebindings -n gone -o jsonpath={..subjects}").ok(), "");
    let pods = words("get pods -o jsonpath={..phase},{..restartCount}");
    lab.wait("the pods", LIMIT, &pods, |found| found == "Running Running,0 0");
    order(&lab, "down").ok();
    assert!(!lab.path().exists());
}
