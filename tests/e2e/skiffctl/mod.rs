//! Compares `skiffctl` with `kubectl`, command by command, on an API server without
//! nodes.

mod connections;
mod lines;
mod world;

use serde_json::Value;
use skiff_tests::{InUse, Master, Output, Shared, eventually, run, skiffctl};

const OBJECTS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, labels: {app: web}}
data: {mode: fast, text: "a\nb\n"}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, labels: {app: web}}
spec:
  nodeName: node-1
  containers:
  - name: httpd
    image: nginx:1
    command: [sh, -c, "echo serving"]
    env: [{name: GREETING, value: hello}, {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    envFrom: [{configMapRef: {name: settings}}]
    ports: [{containerPort: 8080}]
    readinessProbe: {httpGet: {path: /, port: 8080}}
    resources: {requests: {cpu: 100m}, limits: {memory: 128Mi}}
    volumeMounts: [{name: config, mountPath: /etc/web, readOnly: true}]
  volumes: [{name: config, configMap: {name: settings}}, {name: cache, emptyDir: {}}]
"#;

/// Commands for which `skiffctl` and `kubectl` must have the same output and the same exit code.
const COMPARED_COMMANDS: &str = "\
api-resources -o name
auth can-i create pods
auth can-i get pods --as=nobody
auth whoami
config current-context
config get-clusters
describe configmap nothing
describe endpoints nothing
describe pod web-0
describe service web
events --types=Warning
explain deployment.spec.strategy
explain pod --recursive
explain service.spec.ports
get --raw /version
get configmap settings -o yaml
get configmap,service -o name
get configmaps -o go-template={{range.items}}{{.metadata.name}}:{{end}}
get configmaps -l app=web -o jsonpath={.items[0].data.text}
get nobody
get pod nobody
get pod web-0 -o custom-columns=NAME:.metadata.name,IMAGE:.spec.containers[*].image,X:.nope
get pod web-0 -o json
get pods --watch=false --no-headers -o custom-columns=N:.metadata.name
get pods -l app=none
get service web -o go-template={{.spec.ports}}
label pod web-0 app=other
set image pod/web-0 ghost=x
wait --for=condition=Ready pod/web-0 --timeout=0
wait --for=delete pod/nobody
wait --for=jsonpath={.spec.nodeName}=node-1 pod/web-0";

fn run_skiffctl(master: &Master, line: &str, input: Option<&str>) -> Output {
    run(skiffctl(&master.kubeconfig(), &line.split(' ').collect::<Vec<_>>()), input)
}

/// The master that these tests share. It has one Node object, but no agent.
static MASTER: Shared<Master> = Shared::new(|| {
    let master = Master::up();
    run_skiffctl(
        &master,
        "create -f -",
        Some("apiVersion: v1\nkind: Node\nmetadata: {name: node-1}"),
    )
    .ok();
    eventually("the default service account", std::time::Duration::from_secs(30), || {
        master.kubectl("get serviceaccount default").result()
    });
    master
});

/// Returns the shared master, after it has deleted `OBJECTS` and created them again.
fn master_with_fresh_objects() -> InUse<Master> {
    let master = MASTER.get();
    run_skiffctl(&master, "delete -f - --ignore-not-found --force", Some(OBJECTS)).ok();
    run_skiffctl(&master, "create -f -", Some(OBJECTS)).ok();
    master
}

#[test]
fn reading_prints_the_same_as_kubectl() {
    let master = master_with_fresh_objects();
    let mut differences = String::new();
    for line in COMPARED_COMMANDS.lines() {
        let kubectl_output = master.kubectl(line);
        let skiffctl_output = run_skiffctl(&master, line, None);
        // Older versions of `kubectl` word this line of a projected volume differently.
        let printed = kubectl_output
            .stdout
            .replace("ConfigMapOptional:       <nil>", "Optional:                false");
        if (skiffctl_output.code, &skiffctl_output.stdout) != (kubectl_output.code, &printed) {
            differences +=
                &format!("{line}\nkubectl: {kubectl_output:?}\nskiffctl: {skiffctl_output:?}\n\n");
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

/// The expected objects come from a file, not from `kubectl`, because each version of `kubectl`
/// prints different fields.
#[test]
fn generated_objects_have_the_fields_of_kubectl() {
    let master = master_with_fresh_objects();
    run_skiffctl(&master, "create deployment plain --image=busybox:1 --replicas=0", None).ok();
    run_skiffctl(&master, "create service clusterip plain --tcp=80", None).ok();
    let cron = "create cronjob plain --image=busybox:1 --schedule=@yearly -o jsonpath={..uid}";
    let rows =
        include_str!("generators.txt").replace("UID", &run_skiffctl(&master, cron, None).ok());
    for row in Vec::from_iter(rows.lines().skip(1)).chunks(2) {
        let (flags, command) = row[0].split_at(row[0].find(" -- ").unwrap_or(row[0].len()));
        let text =
            run_skiffctl(&master, &format!("{flags} --dry-run=client -o json{command}"), None).ok();
        let objects = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
        let expected: Value = serde_json::from_str(row[1]).unwrap();
        assert_eq!(Value::from_iter(objects.map(Result::unwrap)), expected, "{}", row[0]);
    }
    run_skiffctl(&master, "delete deployment,service,cronjob plain", None).ok();
}

#[test]
fn kubectl_sees_the_changes() {
    let master = master_with_fresh_objects();
    for (line, expected) in [
        ("label pod web-0 tier=front", "pod/web-0 labeled"),
        ("label pod web-0 tier-", "pod/web-0 unlabeled"),
        ("annotate pod web-0 note=x", "pod/web-0 annotated"),
        ("taint nodes node-1 gpu=yes:NoSchedule", "node/node-1 tainted"),
        ("taint nodes node-1 gpu-", "node/node-1 untainted"),
        ("cordon node-1", "node/node-1 cordoned"),
        ("cordon node-1", "node/node-1 already cordoned"),
        ("uncordon node-1", "node/node-1 uncordoned"),
        (
            "patch service web -p {\"spec\":{\"sessionAffinity\":\"ClientIP\"}}",
            "service/web patched",
        ),
        ("set selector service web app=other", "service/web selector updated"),
        ("set image pod/web-0 httpd=nginx:2", "pod/web-0 image updated"),
        ("delete service web --wait=false", "service \"web\" deleted"),
    ] {
        assert_eq!(run_skiffctl(&master, line, None).ok(), expected);
    }
    let changed = master.kubectl("get pod web-0 -o jsonpath={.spec.containers[0].image}").ok();
    assert_eq!(changed, "nginx:2");
}

#[test]
fn mistakes_in_files_are_named_with_their_line() {
    let master = master_with_fresh_objects();
    let all = ["apply", "apply --server-side", "create", "replace", "diff", "delete"];
    let cases = [
        ("kind: Service", "kind:\u{a0}Service", &all[..], "line 8, column 6: found a no-break"),
        ("kind: Service", "kind: service", &all[..], "line 8: did you mean `kind: Service`?"),
        ("port: 80,", "port: '80',", &all[..5], "line 10: spec.ports[0].port must be a number"),
        ("mode: fast", "mode: 1", &all[..5], "line 5: data.mode must be text"),
        ("name: web}", "name: “web”}", &all[..], "line 9: metadata.name has a typographic quote"),
    ];
    for (from, to, verbs, expected) in cases {
        let text = OBJECTS.replace(from, to).replace('\n', "\r\n");
        for verb in verbs {
            let flag = if *verb == "diff" { "" } else { " --dry-run=server" };
            let output = run_skiffctl(&master, &format!("{verb} -f -{flag}"), Some(&text));
            assert!(
                output.stderr.contains(&format!("standard input: {expected}")),
                "{verb}: {output:?}"
            );
        }
    }
}

const CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: map}\ndata: {a: b}\n";

#[test]
fn diff_ends_with_0_1_and_2() {
    let master = master_with_fresh_objects();
    run_skiffctl(&master, "delete configmap map --ignore-not-found", None).ok();
    let diff = |text: &str| run_skiffctl(&master, "diff -f -", Some(text)).code;
    assert_eq!(diff(CONFIG_MAP), 1);
    run_skiffctl(&master, "apply --server-side -f -", Some(CONFIG_MAP)).ok();
    assert_eq!(diff(CONFIG_MAP), 0, "the last-applied annotation is no difference");
    run_skiffctl(&master, "apply -f -", Some(CONFIG_MAP)).ok();
    assert_eq!(diff(CONFIG_MAP), 0);
    assert_eq!(diff("kind: ["), 2);
}

#[test]
fn edit_keeps_what_is_refused() {
    let master = master_with_fresh_objects();
    run_skiffctl(&master, "apply -f -", Some(CONFIG_MAP)).ok();
    let edit = |script: &str| {
        let mut edit = skiffctl(&master.kubeconfig(), &["edit", "configmap", "map"]);
        edit.env("KUBE_EDITOR", script);
        run(edit, None)
    };
    assert_eq!(edit("sed -i 's/a: b/a: c/'").ok(), "configmap/map edited");
    assert_eq!(edit("true").ok(), "Edit cancelled, no changes made.");
    assert!(edit("sed -i 's/^kind:.*/kind: [/'").refused().contains("has been stored"));
    assert!(edit("sed -i 's/a: c/not a key: c/'").refused().contains("has been stored"));
}
