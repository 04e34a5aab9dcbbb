//! Tests `skiffctl trace` on a healthy workload, and the permissions that the command needs.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_tests::{Background, Namespace, eventually, skiffctl};

use super::{LAB, LIMIT, PASSWORD, WEB_MANIFESTS};

#[test]
fn a_watch_follows_a_request_to_packets() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "watched");
    assert!(namespace.skiffctl("trace deploy/web").refused().contains("not found"));
    namespace.skiffctl("trace service/kube-dns -n kube-system").ok();
    let watch = Background::start(
        skiffctl(&lab.kubeconfig(), &["trace", "deploy/web", "-w", "-n", "watched"]),
        b'\n',
    );
    let wait_for_lines = |parts: &[&str]| {
        let mut missing: BTreeSet<&str> = parts.iter().copied().collect();
        while !missing.is_empty() {
            let line = watch.read();
            println!("{line}");
            missing.retain(|part| !line.contains(part));
        }
    };
    wait_for_lines(&["does not exist"]);
    namespace.kubectl_with("create -f -", WEB_MANIFESTS).ok();
    wait_for_lines(&[
        "Created by kubectl",
        "✓ Probe",
        "node-1 loaded",
        "node-2 loaded",
        "None yet",
    ]);
    let ip = namespace.kubectl("get service web -o jsonpath={.spec.clusterIP}").ok();
    lab.exec("node-1", &["curl", "-sf", "--noproxy", "*", &format!("http://{ip}")]).ok();
    wait_for_lines(&["packets counted"]);

    // Repeat a trace until it is complete, because a trace does not wait for a slow node.
    let complete_trace = |line: &str| {
        eventually(line, LIMIT, || {
            let text = namespace.skiffctl(line).ok();
            let parts =
                ["node-1 loaded", "node-2 loaded", "were compared", " listens", " with web-"];
            if parts.iter().all(|part| text.contains(part)) { Ok(text) } else { Err(text) }
        })
    };
    assert!(complete_trace("trace service/web").contains("packets counted: "));

    // A later trace must have the same steps, which it reads from the store's history.
    let text = complete_trace("trace deploy/web -o json");
    assert!(!text.contains(PASSWORD));
    let trace: Value = serde_json::from_str(&text).unwrap();
    // If a slow kubectl creates the Service after the pod is ready, the Service gets its own
    // `Request` step. Ignore that step.
    let steps = trace["steps"].as_array().unwrap().iter().enumerate();
    let steps = steps.filter(|(index, step)| *index != 7 || step["stage"] != "Request");
    let steps = Vec::from_iter(steps.map(|(_, step)| step));
    let stages: Vec<&str> = steps.iter().map(|step| step["stage"].as_str().unwrap()).collect();
    assert_eq!(
        stages.join(" "),
        "Request Controller Controller Scheduler Image Container Probe Endpoint Rule Rule \
         Endpoint Packets"
    );
    assert_eq!(steps[10]["socket"], true);
    // The `Image` step may lack a time, because its time comes from an Event that may not have
    // arrived yet.
    assert!(
        steps[..10].iter().all(|step| step["elapsedMillis"].is_u64() || step["stage"] == "Image"),
        "{trace:#}"
    );
    assert!(
        steps[3]["message"].as_str().unwrap().contains("2 of 2 nodes were compared"),
        "{trace:#}"
    );

    namespace.kubectl("scale deploy/web --replicas=2").ok();
    wait_for_lines(&["Scaled to 2 replicas by kubectl", "2 ready endpoints"]);
}

#[test]
fn a_trace_has_only_objects_that_the_user_may_list() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "rights");
    namespace.kubectl_with("create -f -", WEB_MANIFESTS).ok();
    namespace.kubectl("rollout status deploy/web").ok();
    let as_jane = |line: &str| namespace.skiffctl(&format!("{line} --as jane"));
    assert!(as_jane("trace deploy/web").refused().contains("cannot list resource \"deployments\""));

    let socket = "get --raw /skiff/socket?namespace=rights&name=web --as jane";
    assert!(namespace.kubectl(socket).refused().contains("cannot list resource \"pods\""));

    namespace.kubectl("create role lister --verb=list --resource=deployments.apps,replicasets.apps,pods,events").ok();
    namespace.kubectl("create rolebinding lister --role=lister --user=jane").ok();
    let text = as_jane("trace deploy/web").ok();
    assert!(
        text.contains("✓ Probe") && !text.contains("service/") && !text.contains("scored"),
        "{text}"
    );
    assert!(as_jane("trace deploy/web -w").refused().contains("cannot watch"));

    let crash =
        "run crash --image=skiff-example/busybox:latest --image-pull-policy=Never --restart=Never";
    namespace.kubectl(&format!("{crash} --command -- cat /swordfish")).ok();
    eventually("the log of the crash", LIMIT, || {
        let text = namespace.skiffctl("trace crash").stdout;
        if text.contains("log| cat: ") { Ok(()) } else { Err(text) }
    });
    let text = as_jane("trace crash -o json").stdout;
    assert!(text.contains("exited with code 1") && !text.contains("swordfish"), "{text}");
    namespace
        .kubectl("create role reader --verb=get --resource=pods/log --resource-name=crash")
        .ok();
    namespace.kubectl("create rolebinding reader --role=reader --user=jane").ok();
    eventually("the log for its reader", LIMIT, || {
        let text = as_jane("trace crash -o json").stdout;
        if text.contains("swordfish") { Ok(()) } else { Err(text) }
    });

    namespace.kubectl("create rolebinding viewer --clusterrole=view --user=jane").ok();
    assert!(as_jane("trace service/web").ok().contains("Endpoint"));
    assert!(as_jane("why connect deploy/web web:80").ok().contains("may connect"));
    namespace.kubectl("create ingress far --class=none --default-backend=kubernetes:443").ok();
    let text = as_jane("trace ingress/far").stdout;
    assert!(text.contains("does not exist") && !text.contains("namespace default"), "{text}");
    assert!(as_jane("trace service/kubernetes -n default").refused().contains("forbidden"));
    assert!(namespace.kubectl("get --raw /metrics/state --as jane").refused().contains("orbidden"));
    assert!(
        namespace.kubectl("get --raw /skiff/picture --as jane").refused().contains("cluster scope")
    );
    let picture = Background::start(
        namespace.command(&["get", "--raw", "/skiff/picture?namespace=rights", "--as", "jane"]),
        b'\n',
    )
    .read();
    assert!(
        picture.contains("Service/rights/web")
            && !picture.contains("Node/")
            && !picture.contains("/default/"),
        "{picture}"
    );
}
