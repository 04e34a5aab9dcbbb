//! Tests the gateway on a lab of two nodes, from the creation of the first Ingress to the deletion
//! of the last. The tests cover the examples, annotations, TLS, a port that is already in use, the
//! loss of the leader pod, NetworkPolicies, an internal Gateway, and the clean-up.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, docker, eventually, need_root, repository, run, skiffctl, step};

const LIMIT: Duration = Duration::from_secs(180);
const NGINX_ANNOTATION_PREFIX: &str = "nginx.ingress.kubernetes.io";
const GET_GATEWAY_PODS: &str =
    "get pods -n kube-system -l app.kubernetes.io/name=skiff-gateway -o name";
const GET_INGRESS_ADDRESSES: &str =
    "get ingress shop -o jsonpath={.status.loadBalancer.ingress[*].ip}";
const CURL_STATUS_ONLY: &str = "-o /dev/null -w %{http_code}";

/// A pod that listens on port 80 of node-2, so that the gateway cannot use that port.
const POD_ON_PORT_80: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: squatter}
spec:
  nodeName: node-2
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers:
    - name: web
      image: skiff-example/busybox:latest
      imagePullPolicy: Never
      command: [sh, -c, "echo squatter > /tmp/index.html && exec httpd -f -h /tmp"]
"#;

const INGRESS_OF_2018: &str = "
apiVersion: extensions/v1beta1
kind: Ingress
metadata:
  name: old
  annotations: {kubernetes.io/ingress.class: nginx, ingress.kubernetes.io/rewrite-target: /}
spec:
  rules:
    - host: '*.old.test'
      http: {paths: [{path: /app, backend: {serviceName: shop-v1, servicePort: http}}]}
";

/// A route that is created while a NetworkPolicy already closes its backend.
const LATE_ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: late}
spec: {gatewayClassName: skiff, listeners: [{name: http, protocol: HTTP, port: 8090}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: late}
spec: {parentRefs: [{name: late}], rules: [{backendRefs: [{name: shop-v1, port: 80}]}]}
";

#[test]
fn the_gateway_runs_while_it_is_needed() {
    need_root();
    let lab = Lab::up(2);
    wait_for_kubectl_output(
        &lab,
        "get gatewayclass skiff -o jsonpath={.status.conditions[0].status}",
        "True",
    );
    assert_eq!(kubectl(&lab, "get daemonsets -A -o name"), "");
    // Delete one CRD of the Gateway API. The controllers and the gateway must work without that
    // CRD.
    kubectl(&lab, "delete crd udproutes.gateway.networking.k8s.io --wait=false");
    check_ingresses_use_only_free_ports(&lab);
    check_requests_are_counted(&lab);
    check_policies_apply_on_every_node(&lab);
    check_killed_gateway_restarts(&lab);
    check_ingresses_terminate_tls(&lab);
    check_annotations_are_applied_or_reported(&lab);
    let address = check_gateway_has_separate_address(&lab);
    check_another_gateway_pod_takes_over(&lab, &address);
    check_cluster_ip_gateway_is_internal(&lab, &address);

    step("the gateway's pods and Services are removed with the last Ingress and Gateway");
    kubectl(&lab, "delete ingresses,gateways --all");
    wait_for_kubectl_output(&lab, GET_GATEWAY_PODS, "");
    wait_for_kubectl_output(
        &lab,
        "get services -A -l app.kubernetes.io/managed-by=skiff-gateway -o name",
        "",
    );
}

#[test]
fn promtool_accepts_the_gateways_metrics() {
    let lab = Lab::up(1);
    apply_example(&lab, "ingress");
    wait_for_curl_output(&lab, "-H Host:shop.test localhost", "shop v1");
    wait_for_curl_output(
        &lab,
        &format!("{CURL_STATUS_ONLY} -H Host:unknown.test localhost"),
        "404",
    );
    check_requests_are_counted(&lab);
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]);
    run(promtool, Some(&gateway_metrics(&lab))).ok();
}

fn check_ingresses_use_only_free_ports(lab: &Lab) {
    step("Ingresses");
    lab.kubectl_with(&["apply", "-f", "-"], POD_ON_PORT_80).ok();
    wait_for_curl_output(lab, "172.29.1.2", "squatter");
    apply_example(lab, "ingress");
    lab.kubectl_with(&["apply", "-f", "-"], INGRESS_OF_2018).ok();
    wait_for_curl_output(lab, "-H Host:shop.test localhost", "shop v1");
    wait_for_curl_output(lab, "-H Host:shop.test -H X-Canary:always localhost", "shop v2");
    wait_for_curl_output(lab, "-H Host:shop.test localhost/next/index.html", "shop v2");
    wait_for_curl_output(lab, "-H Host:a.old.test localhost/app/index.html", "shop v1");
    wait_for_curl_output(
        lab,
        &format!("{CURL_STATUS_ONLY} -H Host:a.b.old.test localhost/app"),
        "404",
    );

    step("a busy port");
    wait_for_warning_event(
        lab,
        "port 80 of node-2 is not available: another program listens on it",
    );
    wait_for_kubectl_output(lab, GET_INGRESS_ADDRESSES, "172.29.1.1");
    wait_for_curl_output(lab, "-H Host:shop.test 172.29.1.2", "squatter");
    let port = kubectl(
        lab,
        "get service -n kube-system skiff-ingress -o jsonpath={.spec.ports[0].nodePort}",
    );
    wait_for_curl_output(lab, &format!("-H Host:shop.test 172.29.1.2:{port}"), "shop v1");
    kubectl(lab, "delete pod squatter");
    wait_for_kubectl_output(lab, GET_INGRESS_ADDRESSES, "172.29.1.1 172.29.1.2");

    step("a host port");
    let host_port = POD_ON_PORT_80.replace("  hostNetwork: true\n", "")
        + "      ports: [{containerPort: 80, hostPort: 80}]\n";
    lab.kubectl_with(&["apply", "-f", "-"], &host_port).ok();
    wait_for_warning_event(
        lab,
        "port 80 of node-2 is not available: it is a hostPort of the pod default/squatter",
    );
    wait_for_kubectl_output(lab, GET_INGRESS_ADDRESSES, "172.29.1.1");
    wait_for_curl_output(lab, "-H Host:shop.test 172.29.1.2", "squatter");
    kubectl(lab, "delete pod squatter");
    wait_for_kubectl_output(lab, GET_INGRESS_ADDRESSES, "172.29.1.1 172.29.1.2");
    // The deleted pod has no grace period, so its `hostPort` rules can outlive the Pod object. Wait
    // until the gateway gets the port's traffic again.
    wait_for_curl_output(lab, "-H Host:shop.test -H X-Canary:never 172.29.1.2", "shop v1");
}

fn check_requests_are_counted(lab: &Lab) {
    step("counters");
    // Retry, because an agent omits the request counts if the gateway responds too slowly.
    eventually("the gateway's counts", LIMIT, || {
        let trace = run(skiffctl(&lab.kubeconfig(), &["trace", "deploy/shop-v1"]), None).ok();
        let is_counted = trace.contains("ingress/shop") && trace.contains("The gateway has served");
        is_counted.then_some(()).ok_or(trace)
    });
    assert!(
        gateway_metrics(lab).contains("skiff_gateway_requests_total"),
        "{}",
        gateway_metrics(lab)
    );
}

fn gateway_metrics(lab: &Lab) -> String {
    kubectl(lab, "get --raw /api/v1/nodes/node-1/proxy/metrics/gateway") + "\n"
}

/// Checks that a policy keeps out the gateways of both nodes, and that the rule in the Event admits
/// them again.
fn check_policies_apply_on_every_node(lab: &Lab) {
    step("a NetworkPolicy without a rule for the gateway");
    let apply_policy = |rules: &str| {
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: closed}}\n\
             spec: {{podSelector: {{}}, policyTypes: [Ingress], ingress: [{rules}]}}"
        );
        lab.kubectl_with(&["apply", "-f", "-"], &policy).ok();
    };
    apply_policy("");
    let advice = "add this rule to spec.ingress of NetworkPolicy default/closed: ";
    wait_for_warning_event(lab, advice);
    let nodes = ["172.29.1.1", "172.29.1.2"];
    for node in nodes {
        eventually("the gateway is kept out", LIMIT, || {
            let page = fetch_from(lab, "node-1", "shop.test", node);
            (!page.contains("shop v")).then_some(()).ok_or(page)
        });
    }
    let message = kubectl(
        lab,
        "get events --field-selector reason=BlockedByNetworkPolicy,involvedObject.name=shop -o \
         jsonpath={.items[0].message}",
    );
    let rule = message.split_once(advice).expect("the Event has the advice").1;
    let trace = run(skiffctl(&lab.kubeconfig(), &["trace", "ingress/shop"]), None).stdout;
    assert!(Vec::from_iter(trace.split_whitespace()).join(" ").contains(rule), "{trace}");
    lab.kubectl_with(&["apply", "-f", "-"], LATE_ROUTE).ok();
    wait_for_kubectl_output(
        lab,
        "get events --field-selector reason=BlockedByNetworkPolicy,involvedObject.name=late -o \
         jsonpath={.items[*].involvedObject.kind}",
        "HTTPRoute",
    );
    kubectl(lab, "delete gateway/late httproute/late");
    apply_policy(rule);
    for node in nodes {
        wait_for_curl_output(
            lab,
            &format!("-m 2 -H Host:shop.test -H X-Canary:never {node}"),
            "shop v1",
        );
    }
    kubectl(lab, "delete networkpolicy closed");
}

/// Makes the Gateway of the example internal. The master is not a node, so it stands for a machine
/// outside the cluster.
fn check_cluster_ip_gateway_is_internal(lab: &Lab, address: &str) {
    step("a Gateway with the Service type ClusterIP");
    let target_port = kubectl(
        lab,
        r#"get endpointslices -l kubernetes.io/service-name=blog-skiff -o jsonpath={.items[0].endpoints[0].addresses[0]}:{.items[0].ports[?(@.name=="tcp-80")].port}"#,
    );
    let ports = ["172.29.1.1:80", &target_port];
    let is_served = |port: &str| fetch_from(lab, "master-1", "blog.test", port).contains("blog v");
    assert_eq!(ports.map(is_served), [true, true]);
    kubectl(lab, "annotate gateway blog skiff.dev/service-type=ClusterIP");
    eventually("the Gateway is internal", LIMIT, || {
        let served = ports.map(is_served);
        (served == [false, false]).then_some(()).ok_or(format!("{served:?}"))
    });
    for destination in [address, &target_port] {
        wait_for_curl_output(lab, &format!("-H Host:blog.test {destination}"), "blog v1");
    }
}

/// Returns the page that `machine` gets for `host` at `address`, or nothing if the request fails.
fn fetch_from(lab: &Lab, machine: &str, host: &str, address: &str) -> String {
    let host = format!("Host:{host}");
    lab.exec(machine, &["curl", "-s", "--noproxy", "*", "-m", "1", "-H", &host, address]).stdout
}

/// Kills the gateway on node-1 under load, and checks that it restarts. Meanwhile, the gateway on
/// node-2 must serve every request.
fn check_killed_gateway_restarts(lab: &Lab) {
    step("SIGKILL under load");
    let get_container_id =
        "get pods -n kube-system --field-selector spec.nodeName=node-1 -o jsonpath={..containerID}";
    let container = kubectl(lab, get_container_id);
    let load = |node: &str| {
        let url = format!("{node}/?[1-1000]");
        lab.exec(
            "node-1",
            &[
                "curl",
                "-sS",
                "--noproxy",
                "*",
                "--rate",
                "500/s",
                "-H",
                "Host: shop.test",
                "-H",
                "X-Canary: never",
                &url,
            ],
        )
    };
    std::thread::scope(|scope| {
        let loads = ["172.29.1.1", "172.29.1.2"].map(|node| scope.spawn(move || load(node)));
        docker(&["kill", container.trim_start_matches("docker://")]).ok();
        let [_, survivor] = loads.map(|load| load.join().expect("curl has run"));
        assert_eq!(survivor.ok().matches("shop v1").count(), 1000);
    });
    wait_for_curl_output(lab, "-H Host:shop.test -H X-Canary:never 172.29.1.1", "shop v1");
}

fn check_ingresses_terminate_tls(lab: &Lab) {
    step("TLS");
    kubectl(lab, "create ingress safe --rule=safe.test/*=shop-v1:80,tls=safe");
    wait_for_warning_event(lab, "Secret default/safe does not exist");
    let dir = lab.path().display().to_string();
    let ca = run(skiffctl(&lab.kubeconfig(), &["ingress", "ca"]), None).ok();
    std::fs::write(lab.path().join("ingress.crt"), ca).unwrap();
    for host in ["safe.test", "a.old.test/app/index.html"] {
        let trust = format!("--cacert {dir}/ingress.crt --connect-to ::127.0.0.1:");
        wait_for_curl_output(lab, &format!("{trust} https://{host}"), "shop v1");
    }
    let mut openssl = Command::new("openssl");
    openssl.args(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=safe".split(' '),
    );
    openssl.args("-addext subjectAltName=DNS:safe.test -keyout tls.key -out tls.crt".split(' '));
    openssl.current_dir(&dir);
    run(openssl, None).ok();
    kubectl(lab, &format!("create secret tls safe --cert={dir}/tls.crt --key={dir}/tls.key"));
    let trust = format!("--cacert {dir}/tls.crt --resolve safe.test:443:127.0.0.1");
    wait_for_curl_output(lab, &format!("{trust} https://safe.test"), "shop v1");
    wait_for_curl_output(
        lab,
        "-o /dev/null -w %{redirect_url} -H Host:safe.test localhost/a",
        "https://safe.test/a",
    );
}

fn check_annotations_are_applied_or_reported(lab: &Lab) {
    kubectl(lab, "create secret generic users --from-literal=auth=ann:{PLAIN}secret");
    let auth = "auth-url=http://shop-v2.default.svc.cluster.local";
    // Each case has the annotations of an Ingress, extra arguments for `curl`, and the expected
    // HTTP status code.
    let cases = [
        ("auth-type=basic auth-secret=users", "", "401"),
        ("auth-type=basic auth-secret=users", "-u ann:secret", "200"),
        ("auth-type=basic auth-secret=missing", "-u ann:secret", "503"),
        (auth, "", "200"),
        ("whitelist-source-range=10.0.0.0/8", "", "403"),
        ("whitelist-source-range=10.0.0.0/8,127.0.0.1", "", "200"),
        ("proxy-body-size=2", "-d abc", "413"),
        ("limit-rpm=1 limit-burst-multiplier=1", "", "503"),
        ("permanent-redirect=https://shop.test", "", "301"),
        ("app-root=/app", "", "302"),
        (
            "enable-cors=true",
            "-X OPTIONS -H Origin:http://a.test -H Access-Control-Request-Method:PUT",
            "204",
        ),
        ("server-snippet=return", "", "200"),
    ];
    for (n, (annotations, arguments, status)) in cases.into_iter().enumerate() {
        step(annotations);
        let flags: String = annotations
            .split(' ')
            .map(|pair| format!(" --annotation={NGINX_ANNOTATION_PREFIX}/{pair}"))
            .collect();
        kubectl(lab, &format!("create ingress case-{n} --rule=case-{n}.test/*=shop-v1:80{flags}"));
        wait_for_curl_output(
            lab,
            &format!("{CURL_STATUS_ONLY} {arguments} -H Host:case-{n}.test localhost"),
            status,
        );
    }
    wait_for_warning_event(lab, "server-snippet has no effect");
    let events = kubectl(lab, "get events -o jsonpath={..message}");
    assert!(!events.contains("default/users does not exist"), "{events}");

    step("a new password");
    kubectl(lab, r#"patch secret users -p {"stringData":{"auth":"ann:{PLAIN}new"}}"#);
    wait_for_curl_output(
        lab,
        &format!("{CURL_STATUS_ONLY} -u ann:new -H Host:case-0.test localhost"),
        "200",
    );
    let account = "--as system:serviceaccount:kube-system:skiff-gateway";
    let list = "get secrets -A --field-selector type!=helm.sh/release.v1 -o name";
    let shown = kubectl(lab, &format!("{list} {account}"));
    let named = shown.lines().filter(|name| !name.starts_with("secret/skiff-ingress-hosts-"));
    assert_eq!(Vec::from_iter(named), ["secret/safe", "secret/users"]);
}

/// Applies the Gateway API example, checks its routes, and returns the Gateway's address.
fn check_gateway_has_separate_address(lab: &Lab) -> String {
    step("a Gateway on the same port");
    apply_example(lab, "gateway-api");
    kubectl(lab, "wait gateway/blog --for=condition=Programmed --timeout=60s");
    let address = kubectl(lab, "get gateway blog -o jsonpath={.status.addresses[0].value}");
    wait_for_curl_output(lab, &format!("-H Host:blog.test {address}"), "blog v1");
    wait_for_curl_output(lab, &format!("-H Host:blog.test -H Version:2 {address}"), "blog v2");
    wait_for_curl_output(lab, &format!("{CURL_STATUS_ONLY} -H Host:shop.test {address}"), "404");
    wait_for_curl_output(lab, "172.29.1.2:9000", "blog v2");
    // Change the HTTPRoute, so that the second `kubectl apply` below has to send a patch.
    kubectl(lab, r#"patch httproute blog --type=merge -p {"spec":{"hostnames":["b.test"]}}"#);
    wait_for_curl_output(lab, &format!("-H Host:b.test {address}"), "blog v1");
    apply_example(lab, "gateway-api");
    wait_for_curl_output(lab, "-H Host:blog.test 172.29.1.1", "blog v1");
    wait_for_curl_output(lab, "-H Host:shop.test -H X-Canary:never 172.29.1.1", "shop v1");
    address
}

fn check_another_gateway_pod_takes_over(lab: &Lab, address: &str) {
    step("the gateway is removed from one node at a time");
    for (node, other) in [("node-1", "172.29.1.2"), ("node-2", "172.29.1.1")] {
        kubectl(lab, &format!("label node {node} skiff.dev/gateway=false"));
        wait_for_kubectl_output(lab, GET_INGRESS_ADDRESSES, other);
        wait_for_kubectl_output(
            lab,
            "get endpointslices -l kubernetes.io/service-name=blog-skiff -o \
             jsonpath={..addresses[0]}",
            other,
        );
        wait_for_curl_output(lab, &format!("-H Host:blog.test {address}"), "blog v1");
        kubectl(lab, &format!("label node {node} skiff.dev/gateway-"));
    }
}

fn apply_example(lab: &Lab, name: &str) {
    lab.kubectl(&["apply", "-f", &repository().join("examples").join(name).to_string_lossy()]).ok();
}

#[track_caller]
fn kubectl(lab: &Lab, line: &str) -> String {
    lab.kubectl(&Vec::from_iter(line.split(' '))).ok().trim().to_owned()
}

/// Repeats a `kubectl` command until its output equals `expected`.
#[track_caller]
fn wait_for_kubectl_output(lab: &Lab, line: &str, expected: &str) {
    eventually(line, LIMIT, || {
        let output = kubectl(lab, line);
        (output == expected).then_some(()).ok_or(output)
    });
}

/// Waits for an Event of type `Warning` whose message contains `part`.
#[track_caller]
fn wait_for_warning_event(lab: &Lab, part: &str) {
    eventually(part, LIMIT, || {
        let messages =
            kubectl(lab, "get events --field-selector type=Warning -o jsonpath={..message}");
        messages.contains(part).then_some(()).ok_or(messages)
    });
}

/// Repeats a `curl` command on node-1 until its output equals `expected`.
#[track_caller]
fn wait_for_curl_output(lab: &Lab, arguments: &str, expected: &str) {
    let line = format!("curl -sS --max-time 5 --noproxy * {arguments}");
    eventually(&line, LIMIT, || {
        let output = lab.exec("node-1", &Vec::from_iter(line.split_whitespace())).result()?;
        (output.trim() == expected).then_some(()).ok_or(output)
    });
}
