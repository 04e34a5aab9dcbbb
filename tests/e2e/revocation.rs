//! Tests `skiff kubeconfig revoke` in a lab: with a file, without a file, and for a stolen node.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use skiff_tests::{Lab, Output, eventually, kubectl_in, run, skiff, step, words};

const LIMIT: Duration = Duration::from_secs(60);

const SHOP: &str = r#"---
{apiVersion: v1, kind: Secret, metadata: {name: mounted}}
---
{apiVersion: v1, kind: Secret, metadata: {name: elsewhere}}
---
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 1
  containers:
    - {name: web, image: skiff-example/busybox, imagePullPolicy: Never, command: [sleep, "9999"],
       envFrom: [{secretRef: {name: mounted}}]}
"#;

fn skiff_in(lab: &Lab, line: &str) -> Output {
    let mut command = skiff(&words(line));
    command.arg("--data-dir").arg(lab.path());
    run(command, None)
}

fn list_nodes(kubeconfig: &Path) -> Result<String, String> {
    run(kubectl_in(kubeconfig, &words("get nodes")), None).result()
}

#[track_caller]
fn assert_refused(kubeconfig: &Path) {
    let error = list_nodes(kubeconfig).unwrap_err();
    assert!(error.contains("logged in"), "{kubeconfig:?}: {error}");
}

#[test]
fn revoked_credentials_stay_locked_out() {
    let lab = Lab::up(2);
    let files = tempfile::tempdir().unwrap();
    let new_kubeconfig = |name: &str| {
        let path = files.path().join(name);
        let mut print = skiff(&["kubeconfig", "--data-dir"]);
        print.arg(lab.path()).stdout(fs::File::create(&path).unwrap()).stderr(Stdio::null());
        assert!(print.status().unwrap().success());
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        path
    };
    let laptop = new_kubeconfig("laptop");
    let desktop = new_kubeconfig("desktop");
    skiff_in(&lab, &format!("user add ann -o {}", files.path().display())).ok();
    let ann = files.path().join("ann.kubeconfig");
    lab.kubectl_with(&words("apply -f -"), SHOP).ok();
    lab.kubectl_line("wait --for=condition=Ready pod/web --timeout=90s").ok();
    lab.lab(&words("save before")).ok();

    step("a file is revoked, and its shell ends");
    let shell = ["exec", "web", "--", "sh", "-c", "touch /dev/shm/open; sleep 9999"];
    let mut shell = kubectl_in(&laptop, &shell).stderr(Stdio::null()).spawn().unwrap();
    eventually("the shell", LIMIT, || lab.kubectl_line("exec web -- ls /dev/shm/open").result());
    skiff_in(&lab, &format!("kubeconfig revoke {}", laptop.display())).ok();
    assert_refused(&laptop);
    list_nodes(&desktop).unwrap();
    eventually("the shell's end", LIMIT, || shell.try_wait().unwrap().ok_or("it runs".to_owned()));
    shell.wait().unwrap();

    step("an account and all administrators are revoked without their files");
    let dashboard = lab.lab(&words("open dashboard")).ok();
    assert_eq!(lab.lab(&words("open dashboard")).ok(), dashboard);
    skiff_in(&lab, "kubeconfig revoke --user ann --admins").ok();
    assert_ne!(lab.lab(&words("open dashboard")).ok(), dashboard);
    assert_refused(&ann);
    assert_refused(&desktop);
    list_nodes(&lab.kubeconfig()).unwrap();
    let renewed = new_kubeconfig("renewed");
    list_nodes(&renewed).unwrap();

    step("a stolen node is locked out by the master and by the other agents");
    let stolen = files.path().join("stolen.pem");
    let identity = fs::read(lab.path().join("node-2/agent/pki/identity.json")).unwrap();
    let identity: serde_json::Value = serde_json::from_slice(&identity).unwrap();
    let pem = ["certificatePem", "keyPem"].map(|field| identity[field].as_str().unwrap());
    fs::write(&stolen, pem.join("\n")).unwrap();
    let token_file = "/var/run/secrets/kubernetes.io/serviceaccount/token";
    let token = lab.kubectl(&["exec", "web", "--", "cat", token_file]).ok();
    let as_node = format!("--cert {}", stolen.display());
    let as_pod = format!("--oauth2-bearer {token}");
    let status_for_thief = |login: &str, machine: &str, port_and_path: &str| {
        let machines = lab.machines();
        let address = &machines.iter().find(|other| other["name"] == machine).unwrap()["address"];
        let url = format!("https://{}:{port_and_path}", address.as_str().unwrap());
        let curl = format!("curl -sk --noproxy * -o /dev/null -w %{{http_code}} {login} {url}");
        lab.exec("node-2", &words(&curl)).ok()
    };
    let statuses = || {
        [
            status_for_thief(&as_node, "master-1", "6443/api"),
            status_for_thief(&as_pod, "master-1", "6443/api"),
            status_for_thief(&as_node, "node-1", "10250/images/tar?name=no-such-image"),
        ]
    };
    assert_eq!(statuses(), ["200", "200", "404"]);
    for (flag, cause) in [("--node node-9", "no node"), ("--user system:node:master-1", "a master")]
    {
        let error = skiff_in(&lab, &format!("kubeconfig revoke {flag}")).refused();
        assert!(error.contains(cause), "{error}");
    }
    lab.kubectl_line(r#"patch node node-2 -p {"metadata":{"finalizers":["thief.test/stay"]}}"#)
        .ok();
    let report = skiff_in(&lab, "kubeconfig revoke --node node-2").ok();
    assert!(report.contains("default/mounted") && !report.contains("elsewhere"), "{report}");
    assert_eq!(statuses(), ["401", "401", "403"]);
    assert!(!list_nodes(&renewed).unwrap().contains("node-2"));
    assert_eq!(skiff_in(&lab, "token list").ok().lines().count(), 1);
    skiff_in(&lab, "kubeconfig revoke --node node-2").ok();

    step("a reset undoes no revocation, and the node joins again with a new token");
    lab.lab(&words("reset before")).ok();
    for revoked in [&laptop, &desktop, &ann] {
        assert_refused(revoked);
    }
    assert_eq!(statuses(), ["401", "401", "403"]);
    list_nodes(&renewed).unwrap();
    eventually("the pod", LIMIT, || lab.kubectl_line("exec web -- true").result());

    lab.lab(&["down"]).ok();
    assert!(!lab.path().exists());
}
