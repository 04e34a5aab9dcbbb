//! Tests the commands of an unmodified `kubectl` on a lab of one node. `kubectl` needs no special
//! flags for Skiff. The tests also check the errors for bad input, and that `skiffctl` prints the
//! same texts.

use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use serde_json::Value;
use skiff_tests::{Lab, Namespace, Shared, eventually, run};

const LIMIT: Duration = Duration::from_secs(60);

static LAB: Shared<Lab> = Shared::new(|| Lab::up(1));

const WEB_DEPLOYMENT: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: httpd
        image: skiff-example/busybox:latest
        imagePullPolicy: IfNotPresent
        command: [sh, -c, "echo serving; mkdir -p /www; echo $GREETING > /www/index.html; exec httpd -f -p 8080 -h /www"]
        env: [{name: GREETING, value: hello}]
        ports: [{containerPort: 8080}]
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
"#;

/// Creates a namespace with the Deployment `web`, and waits until the rollout is complete.
fn new_namespace_with_web<'a>(lab: &'a Lab, name: &'static str) -> Namespace<'a> {
    let namespace = Namespace::new(lab, name);
    assert_eq!(
        namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok(),
        "deployment.apps/web created"
    );
    wait_for_web_rollout(&namespace);
    namespace
}

/// Returns the namespace `default`, with the Deployment `web` rolled out. Several tests share this
/// Deployment, so a caller must not change the Deployment or its pods.
fn shared_namespace_with_web(lab: &Lab) -> Namespace<'_> {
    let namespace = Namespace::lasting(lab);
    namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok();
    wait_for_web_rollout(&namespace);
    namespace
}

fn wait_for_web_rollout(namespace: &Namespace<'_>) {
    namespace.kubectl("rollout status deployment/web --timeout=60s").ok();
}

fn first_web_pod_name(namespace: &Namespace<'_>) -> String {
    namespace.kubectl("get pods -l app=web -o jsonpath={.items[0].metadata.name}").ok()
}

#[test]
fn kubectl_version_and_api_resources() {
    let lab = LAB.get();
    let kubectl = |line: &str| lab.kubectl_line(line);
    let version: Value = serde_json::from_str(&kubectl("version -o json").ok()).unwrap();
    assert_eq!(version["serverVersion"]["minor"], "35");
    assert!(kubectl("cluster-info").ok().contains("is running at"));
    let resources = kubectl("api-resources").ok();
    for expected in
        ["pods", "deployments", "services", "configmaps", "endpointslices", "nodes", "events"]
    {
        assert!(
            resources.lines().any(|line| line.starts_with(expected)),
            "{expected} in {resources}"
        );
    }
    assert!(kubectl("api-versions").ok().contains("apps/v1"));
    assert!(kubectl("explain deployment.spec.strategy").ok().contains("rollingUpdate"));
}

#[test]
fn kubectl_apply_merges_three_ways() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "apply");
    let apply = |text: &str| namespace.kubectl_with("apply -f -", text).ok();
    assert_eq!(apply(WEB_DEPLOYMENT), "deployment.apps/web unchanged");
    namespace.kubectl("scale deployment web --replicas=3").ok();
    let without_replicas = WEB_DEPLOYMENT.replace("  replicas: 2\n", "").replace("hello", "moin");
    assert_eq!(apply(&without_replicas), "deployment.apps/web configured");
    wait_for_web_rollout(&namespace);
    // A field that was removed from the manifest is reset to its default. A field that the manifest
    // never contained is kept.
    let fields = "jsonpath={.spec.replicas} {.spec.template.spec.containers[0].env[0].value} {.spec.template.spec.containers[0].terminationMessagePath}";
    let merged = namespace.run(&["get", "deployment", "web", "-o", fields]).ok();
    assert_eq!(merged, "1 moin /dev/termination-log");
    assert!(namespace.kubectl_with("diff -f -", &without_replicas).code <= 1);
}

#[test]
fn kubectl_get_in_every_format() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let get = |line: &str| namespace.kubectl(&format!("get {line}")).ok();
    let table = get("deployments");
    assert!(table.starts_with("NAME   READY   UP-TO-DATE   AVAILABLE   AGE"), "{table}");
    let wide = get("deployments -o wide");
    assert!(wide.contains("CONTAINERS") && wide.contains("app=web"), "{wide}");
    let yaml = get("deployment web -o yaml");
    assert!(yaml.starts_with("apiVersion: apps/v1\nkind: Deployment\n"), "{yaml}");
    let list: Value = serde_json::from_str(&get("pods -o json")).unwrap();
    assert_eq!((&list["kind"], list["items"][0]["kind"].as_str()), (&"List".into(), Some("Pod")));
    assert_eq!(get("deployment web -o name"), "deployment.apps/web");
    let address =
        "service kubernetes -n default -o jsonpath={.spec.clusterIP}:{.spec.ports[0].port}";
    assert_eq!(get(address), "10.96.0.1:443");
    assert!(get("pods -A --show-labels").contains("NAMESPACE"));
    assert!(get("nodes -o wide").contains("docker://"));
    assert!(get("all").contains("replicaset.apps/web-"));
    get("pods -l app=none");
    assert!(get("events").contains("ScalingReplicaSet"));
    let in_phase = |phase: &str| {
        get(&format!("pods -l app=web --field-selector status.phase={phase} -o name"))
    };
    assert!(in_phase("Running").starts_with("pod/web-"));
    assert_eq!(in_phase("Unknown"), "");
}

#[test]
fn kubectl_get_watch() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "watch");
    let mut watch = namespace.command(&["get", "configmaps", "--watch-only", "-o", "name"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    eventually("a watched change", LIMIT, || {
        // The test cannot know when the watch has started, so it makes changes until the watch
        // prints one of them.
        namespace.kubectl("delete configmap watched --ignore-not-found").result()?;
        namespace.kubectl("create configmap watched").result()?;
        let mut fds = [PollFd::new(watch.stdout.as_ref().unwrap().as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, 500_u16) {
            Ok(1) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    watch.kill().unwrap();
    let mut output = String::new();
    std::io::Read::read_to_string(watch.stdout.as_mut().unwrap(), &mut output).unwrap();
    watch.wait().unwrap();
    assert!(output.contains("configmap/watched"), "{output}");
}

#[test]
fn kubectl_describe() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let described = namespace.kubectl("describe deployment web").ok();
    assert!(
        described.contains("StrategyType:") && described.contains("ScalingReplicaSet"),
        "{described}"
    );
    let described =
        namespace.kubectl(&format!("describe pod {}", first_web_pod_name(&namespace))).ok();
    for expected in
        ["Successfully assigned default/", "Container started", "Readiness:", "QoS Class:"]
    {
        assert!(described.contains(expected), "{expected} in {described}");
    }
}

#[test]
fn kubectl_logs() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let pod = first_web_pod_name(&namespace);
    assert_eq!(namespace.kubectl(&format!("logs {pod}")).ok(), "serving");
    assert_eq!(namespace.kubectl("logs deployment/web --tail=1").ok(), "serving");
}

#[test]
fn kubectl_logs_follow_ends_with_the_container() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "follow");
    let talker = "run talker --image=skiff-example/busybox:latest --image-pull-policy=IfNotPresent --restart=Never --command --";
    let mut words: Vec<&str> = talker.split(' ').collect();
    words.extend(["sh", "-c", "for i in 1 2 3; do echo line $i; sleep 0.3; done"]);
    assert_eq!(namespace.run(&words).ok(), "pod/talker created");
    let phase = "get pod talker -o jsonpath={.status.phase}";
    namespace.wait("the talker runs", phase, |phase| phase != "Pending");
    assert_eq!(namespace.kubectl("logs -f talker").ok(), "line 1\nline 2\nline 3");
    let succeeded = "wait --for=jsonpath={.status.phase}=Succeeded pod/talker --timeout=60s";
    namespace.kubectl(succeeded).ok();
    assert_eq!(namespace.kubectl("delete pod talker --wait=true").ok().lines().count(), 1);
}

#[test]
fn kubectl_exec() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let pod = first_web_pod_name(&namespace);
    let exec = |command: &[&str]| namespace.run(&[&["exec", &pod, "--"], command].concat());
    assert_eq!(exec(&["cat", "/www/index.html"]).ok(), "hello");
    let echoed = namespace.kubectl_with(&format!("exec -i {pod} -- cat"), "through\n");
    assert_eq!(echoed.ok(), "through");
    assert_eq!(exec(&["sh", "-c", "exit 3"]).code, 3);
    // If the command does not exist, Docker writes the error to the command's standard output, and
    // returns the exit code that a shell would return.
    let missing = exec(&["no-such-program"]);
    assert!(
        [126, 127].contains(&missing.code) && missing.stdout.contains("no-such-program"),
        "{missing:?}"
    );
    let mut terminal = Command::new("script");
    let line = format!(
        "kubectl --kubeconfig {} -n default exec -it {pod} -- sh -c 'tty; stty size'",
        lab.kubeconfig().display()
    );
    terminal.args(["-qec", &line, "/dev/null"]);
    let output = run(terminal, None).ok();
    assert!(output.contains("/dev/pts/"), "{output}");
}

#[test]
fn kubectl_label() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "label");
    let kubectl = |line: &str| namespace.kubectl(line);
    namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok();
    assert_eq!(kubectl("label deployment web tier=front").ok(), "deployment.apps/web labeled");
    assert!(kubectl("label deployment web tier=back").refused().contains("already has a value"));
    kubectl("label deployment web tier=back --overwrite").ok();
    assert_eq!(kubectl("get deployments -l tier=back -o name").ok(), "deployment.apps/web");
    kubectl("label deployment web tier-").ok();
}

#[test]
fn kubectl_edit_and_wait() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "edit");
    let mut edit = namespace.command(&["edit", "deployment", "web"]);
    edit.env("KUBE_EDITOR", "sed -i s/hello/ahoi/");
    assert_eq!(run(edit, None).ok(), "deployment.apps/web edited");
    wait_for_web_rollout(&namespace);
    assert_eq!(
        namespace.kubectl("wait --for=condition=Available deployment/web --timeout=60s").ok(),
        "deployment.apps/web condition met"
    );
    eventually("the new greeting", LIMIT, || {
        // Retry, because kubectl may choose an old pod that is still terminating.
        let page = namespace.kubectl("exec deployment/web -- cat /www/index.html").result()?;
        if page == "ahoi" { Ok(()) } else { Err(page) }
    });
}

#[test]
fn kubectl_expose() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    assert_eq!(
        namespace.kubectl("expose deployment web --port=80 --target-port=8080").ok(),
        "service/web exposed"
    );
    let cluster_ip = namespace.kubectl("get service web -o jsonpath={.spec.clusterIP}").ok();
    eventually("the service", LIMIT, || {
        let url = format!("http://{cluster_ip}/");
        let page = lab.exec("node-1", &["curl", "-sS", "--max-time", "2", &url]).result()?;
        if page == "hello" { Ok(()) } else { Err(page) }
    });
}

#[test]
fn kubectl_set_env_and_patch() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "set");
    namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok();
    assert_eq!(
        namespace.kubectl("set env deployment/web GREETING=salve").ok(),
        "deployment.apps/web env updated"
    );
    let patch = "patch deployment web --type=json -p=[{\"op\":\"add\",\"path\":\"/spec/minReadySeconds\",\"value\":1}]";
    assert_eq!(namespace.kubectl(patch).ok(), "deployment.apps/web patched");
    wait_for_web_rollout(&namespace);
}

#[test]
fn kubectl_rollout_pause_and_resume() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "rollout-pause");
    let kubectl = |line: &str| namespace.kubectl(line).ok();
    assert_eq!(kubectl("rollout pause deployment/web"), "deployment.apps/web paused");
    kubectl("set env deployment/web GREETING=bonjour");
    let generation = kubectl("get deployment web -o jsonpath={.metadata.generation}");
    kubectl(&format!(
        "wait deployment/web --for=jsonpath={{.status.observedGeneration}}={generation} --timeout=60s"
    ));
    std::thread::sleep(Duration::from_millis(500));
    let updated = kubectl("get deployment web -o jsonpath={.status.updatedReplicas}");
    assert!(
        updated.is_empty() || updated == "0",
        "a paused deployment rolls nothing out, but {updated} are updated"
    );
    assert_eq!(kubectl("rollout resume deployment/web"), "deployment.apps/web resumed");
    wait_for_web_rollout(&namespace);
}

#[test]
fn kubectl_rollout_restart_history_and_undo() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "rollout-undo");
    let kubectl = |line: &str| namespace.kubectl(line).ok();
    assert_eq!(
        kubectl("annotate deployment web kubernetes.io/change-cause=greeting"),
        "deployment.apps/web annotated"
    );
    for change in [
        "set env deployment/web GREETING=moin",
        "rollout restart deployment/web",
        "set env deployment/web GREETING=salve",
    ] {
        kubectl(change);
        wait_for_web_rollout(&namespace);
    }
    let history = kubectl("rollout history deployment/web");
    assert!(history.contains("REVISION") && history.contains("greeting"), "{history}");
    let revisions = history
        .lines()
        .filter(|line| line.chars().next().is_some_and(|c| c.is_ascii_digit()))
        .count();
    assert!(revisions >= 4, "{history}");
    kubectl("rollout undo deployment/web --to-revision=1");
    wait_for_web_rollout(&namespace);
    let greeting =
        "get deployment web -o jsonpath={.spec.template.spec.containers[0].env[0].value}";
    assert_eq!(kubectl(greeting), "hello");
}

#[test]
fn old_manifests_apply_unchanged() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "old-manifest");
    let old = WEB_DEPLOYMENT
        .replace("apps/v1", "extensions/v1beta1")
        .replace("  selector: {matchLabels: {app: web}}\n", "")
        .replace("web", "old");
    assert!(namespace.kubectl_with("apply -f -", &old).ok().contains("/old created"));
    namespace.kubectl("rollout status deployment/old --timeout=60s").ok();
    let selector = "get deployments.v1.apps old -o jsonpath={.spec.selector.matchLabels.app}";
    assert_eq!(namespace.kubectl(selector).ok(), "old");
    assert!(namespace.kubectl_with("delete -f -", &old).ok().contains("\"old\" deleted"));
}

#[test]
fn image_pull_failures_are_reported() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "pull");
    namespace.kubectl("run ghost --image=localhost:1/no/such:image").ok();
    let status = "get pod ghost --no-headers";
    namespace.wait("a pull error", status, |row| {
        row.contains("ErrImagePull") || row.contains("ImagePullBackOff")
    });
    namespace.wait("the back-off", status, |row| row.contains("ImagePullBackOff"));
    let described = namespace.kubectl("describe pod ghost").ok();
    assert!(
        described.contains("Failed to pull image") && described.contains("localhost:1"),
        "{described}"
    );
    assert_eq!(namespace.kubectl("delete pod ghost --wait=true").ok().lines().count(), 1);
}

#[test]
fn scheduling_failures_are_reported() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "schedule");
    let greedy = r#"{"spec": {"containers": [{"name": "greedy", "image": "x", "resources": {"requests": {"cpu": "1000"}}}]}}"#;
    namespace.run(&["run", "greedy", "--image=x", "--overrides", greedy]).ok();
    let events = "get events --field-selector reason=FailedScheduling";
    namespace.wait("the scheduler's reason", events, |events| {
        events.contains("0/1 nodes are available: 1 Insufficient cpu")
    });
    assert_eq!(namespace.kubectl("delete pod greedy --wait=true").ok().lines().count(), 1);
}

#[test]
fn kubectl_delete_deployment_deletes_its_dependents() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "delete");
    namespace.kubectl("delete deployment web").ok();
    namespace.wait("no pods of web", "get pods -l app=web -o name", str::is_empty);
    namespace.wait("no replica sets of web", "get replicasets -l app=web -o name", str::is_empty);
}

#[test]
fn kubectl_delete_namespace_deletes_its_content() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "doomed");
    namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok();
    namespace.kubectl("delete namespace doomed --timeout=60s").ok();
    assert!(namespace.kubectl("get namespace doomed").refused().contains("NotFound"));
}

#[test]
fn kubectl_apply_rejects_bad_manifests() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "bad-manifest");
    let apply = |text: &str| namespace.kubectl_with("apply -f -", text).refused();
    let cases = [
        (
            "unknown field",
            WEB_DEPLOYMENT.replace("replicas: 2", "replcias: 2"),
            "unknown field \"spec.replcias\"",
        ),
        ("wrong type", WEB_DEPLOYMENT.replace("replicas: 2", "replicas: two"), "spec.replicas"),
        (
            "unknown kind",
            WEB_DEPLOYMENT.replace("kind: Deployment", "kind: Deploiment"),
            "no matches for kind \"Deploiment\"",
        ),
        (
            "unknown version",
            WEB_DEPLOYMENT.replace("apps/v1", "apps/v7"),
            "no matches for kind \"Deployment\" in version \"apps/v7\"",
        ),
        ("not an object", "just text".into(), "error"),
        ("a list", "- a\n- b\n".into(), "error"),
        ("broken YAML", "a: [".into(), "error"),
        ("empty", String::new(), "no objects passed to apply"),
        ("a bad name", WEB_DEPLOYMENT.replace("name: web,", "name: Web_1,"), "RFC 1123"),
    ];
    for (name, text, expected) in cases {
        let refused = apply(&text);
        assert!(refused.contains(expected), "{name}: {refused}");
    }

    // The error must list every invalid field, not only the first.
    let three_errors = WEB_DEPLOYMENT
        .replace("containerPort: 8080", "containerPort: 80800")
        .replace("name: httpd", "name: HTTPD")
        .replace("GREETING,", "1=2,");
    let refused = apply(&three_errors);
    for path in [
        "spec.template.spec.containers[0].name",
        "spec.template.spec.containers[0].ports[0].containerPort",
        "spec.template.spec.containers[0].env[0].name",
    ] {
        assert!(refused.contains(path), "{path} in {refused}");
    }
    let mismatch = WEB_DEPLOYMENT.replace(
        "template:\n    metadata: {labels: {app: web}}",
        "template:\n    metadata: {labels: {app: other}}",
    );
    assert!(apply(&mismatch).contains("`selector` does not match template `labels`"));
}

#[test]
fn kubectl_explains_why_a_request_fails() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "errors");
    let refused = |line: &str| namespace.kubectl(line).refused();
    assert!(refused("apply -f /no/such/file").contains("does not exist"));
    assert!(
        refused("get pod nobody")
            .contains("Error from server (NotFound): pods \"nobody\" not found")
    );
    assert!(refused("get ghosts").contains("the server doesn't have a resource type \"ghosts\""));
    namespace.kubectl("create configmap twice").ok();
    assert!(refused("create configmap twice").contains("configmaps \"twice\" already exists"));
    assert!(
        refused("create configmap lost -n nowhere").contains("namespaces \"nowhere\" not found")
    );
    let stale = r#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "twice", "resourceVersion": "1"}, "data": {"a": "b"}}"#;
    let refused = namespace.kubectl_with("replace -f -", stale).refused();
    assert!(refused.contains("the object has been modified"), "{refused}");
    let immutable = r#"[{"op": "replace", "path": "/spec/clusterIP", "value": "10.96.0.99"}]"#;
    let patch = ["patch", "service", "kubernetes", "-n", "default", "--type=json", "-p", immutable];
    let refused = namespace.run(&patch).refused();
    assert!(
        refused.contains("spec.clusterIPs[0]") && refused.contains("may not change once set"),
        "{refused}"
    );
}

#[test]
fn skiffctl_apply_and_its_errors() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "skiffctl-apply");
    let apply = |text: &str| namespace.skiffctl_with("apply -f -", text);
    assert_eq!(apply(WEB_DEPLOYMENT).ok(), "deployment.apps/web created");
    assert_eq!(apply(WEB_DEPLOYMENT).ok(), "deployment.apps/web unchanged");
    assert_eq!(
        namespace.kubectl_with("apply -f -", WEB_DEPLOYMENT).ok(),
        "deployment.apps/web unchanged",
        "kubectl finds nothing to add"
    );
    assert!(apply("").refused().contains("no objects"));
    assert!(
        apply(&WEB_DEPLOYMENT.replace("replicas: 2", "replcias: 2"))
            .refused()
            .contains("unknown field \"spec.replcias\"")
    );
    let refused = |line: &str| namespace.skiffctl(line).refused();
    assert!(refused("apply -f /no/such/file").contains("does not exist"));
    assert!(
        refused("get pod nobody")
            .contains("Error from server (NotFound): pods \"nobody\" not found")
    );
    assert!(refused("get ghosts").contains("the server doesn't have a resource type \"ghosts\""));
    assert_eq!(namespace.skiffctl("frobnicate").code, 2);
}

#[test]
fn skiffctl_get_prints_the_same_as_kubectl() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let normalize_spaces = |text: String| {
        text.lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
    };
    for line in [
        "get deployments web -o name",
        "get deploy web -o jsonpath={.spec.replicas}",
        "get deploy web -o \
         custom-columns=NAME:.metadata.name,IMAGE:.spec.template.spec.containers[0].image",
        "get svc kubernetes -n default -o wide --no-headers",
        "get pods -l app=web -o name",
        // Sort only fixed names here. Generated names contain digits, which different versions of
        // kubectl sort differently.
        "get namespaces kube-system default kube-public -o name --sort-by=.metadata.name",
        "rollout history deployment/web",
    ] {
        // The `AGE` column may change between two calls. So run `skiffctl` both before and after
        // `kubectl`, and accept either output.
        let before = normalize_spaces(namespace.skiffctl(line).ok());
        let from_kubectl = normalize_spaces(namespace.kubectl(line).ok());
        let after = normalize_spaces(namespace.skiffctl(line).ok());
        assert!(
            from_kubectl == before || from_kubectl == after,
            "{line}: kubectl prints {from_kubectl:?}, skiffctl {before:?} and then {after:?}"
        );
    }
    assert!(namespace.skiffctl("get pods").ok().starts_with("NAME"));
    let yaml = namespace.skiffctl("get deployment web -o yaml").ok();
    assert!(yaml.contains("kind: Deployment"), "{yaml}");
}

#[test]
fn skiffctl_logs_exec_and_describe() {
    let lab = LAB.get();
    let namespace = shared_namespace_with_web(&lab);
    let ctl = |line: &str| namespace.skiffctl(line);
    let pod = ctl("get pods -l app=web -o jsonpath={.items[0].metadata.name}").ok();
    assert_eq!(ctl(&format!("logs {pod}")).ok(), "serving");
    assert_eq!(ctl(&format!("exec {pod} -- cat /www/index.html")).ok(), "hello");
    assert_eq!(ctl(&format!("exec {pod} -- false")).code, 1);
    assert!(ctl(&format!("describe pod {pod}")).ok().contains("Container started"));
}

#[test]
fn skiffctl_scale_and_rollout() {
    let lab = LAB.get();
    let namespace = new_namespace_with_web(&lab, "skiffctl-rollout");
    let ctl = |line: &str| namespace.skiffctl(line).ok();
    assert!(
        ctl("rollout status deployment/web --timeout=60s").ends_with("successfully rolled out")
    );
    assert_eq!(ctl("scale deployment/web --replicas=3"), "deployment.apps/web scaled");
    ctl("rollout status deploy web");
    assert_eq!(
        ctl("set image deployment/web httpd=skiff-example/busybox"),
        "deployment.apps/web image updated"
    );
    ctl("rollout status deploy/web");
    assert_eq!(ctl("rollout undo deployment/web"), "deployment.apps/web rolled back");
    ctl("rollout status deploy/web");
}

#[test]
fn skiffctl_expose_run_and_delete() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "skiffctl-run");
    let ctl = |line: &str| namespace.skiffctl(line).ok();
    namespace.skiffctl_with("apply -f -", WEB_DEPLOYMENT).ok();
    assert_eq!(
        ctl("expose deployment web --port=81 --target-port=8080 --name=web-ctl"),
        "service/web-ctl exposed"
    );
    let run = "run once --image=skiff-example/busybox:latest --image-pull-policy=IfNotPresent --restart=Never -- true";
    assert_eq!(ctl(run), "pod/once created");
    assert_eq!(ctl("delete pod once"), "pod \"once\" deleted");
    assert_eq!(ctl("delete deployment web"), "deployment.apps \"web\" deleted");
}
