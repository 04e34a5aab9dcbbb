//! Tests the dashboard in Chromium, and the access control of the dashboard's local port.

use std::process::Command;

use serde_json::{Value, json};
use skiff_test_needs::{CHROMIUM, skipped};
use skiff_tests::{Browser, Lab, Namespace, dashboard, eventually, run, step};

use super::{LAB, LIMIT, WEB_MANIFESTS};

#[test]
fn a_deployment_is_applied_scaled_and_entered() {
    if skipped(CHROMIUM) {
        return;
    }
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "page");
    let (_relay, url) = dashboard(&lab.kubeconfig(), &["-n", "page"]);
    let mut browser = Browser::open(&url);
    browser.see(".nodes", "node-2");
    assert_eq!(browser.eval("location.hash"), "#namespace=page");
    browser.see("#cluster b", "Lab ");
    browser.see("title", "127.0.0.1:");

    step("apply and scale");
    browser.click("#apply");
    browser.fill(".editor", WEB_MANIFESTS);
    browser.click("aside .primary");
    browser.see("aside [role=status]", "2 of 2 objects applied");
    browser.click(".results [data-id='Deployment/page/web']");
    for stage in "Request Controller Scheduler Image Container Probe Endpoint Rule".split(' ') {
        browser.see(".steps [data-state=Done] b", stage);
    }
    browser.see(".steps [data-state=Unchecked] b", "Packets");
    browser.fill("[aria-label=Replicas]", "2");
    browser.press("Enter");
    browser.see(".steps", "Scaled to 2 replicas by skiff-dashboard");
    browser.see(".paths", "2/2 ready");

    step("shell, packets, logs, usage and events");
    browser.click(".paths .pod");
    browser.click(".tabs [value=Shell]");
    browser.see(".terminal .rows", "#");
    browser.fill(".terminal textarea", "wget -qO- web");
    browser.press("Enter");
    browser.see(".terminal", "<b>hello</b>");
    browser.see(".packets", "packet");
    browser.eval("window.confirm = (text) => window.asked = text; window.open = () => {}");
    browser.click(".tabs [value=Logs]");
    browser.until("asked.startsWith('End the shell in container web?')");
    browser.see(".log", "<b>hello</b>");
    let pod = browser.eval("document.querySelector('aside h1').textContent");
    namespace
        .run(&["exec", pod.as_str().unwrap(), "--", "sh", "-c", "echo later >/proc/1/fd/1"])
        .ok();
    browser.see(".log", "later");
    search_and_save(&mut browser, pod.as_str().unwrap());
    browser.click(".tabs [value=Usage]");
    browser.see(".usage", "Mi");
    browser.click(".tabs [value=Events]");
    browser.see("aside td", "Container started");

    step("keyboard and a narrow window");
    browser.resize(360, 740);
    browser.until(
        "[...document.querySelectorAll('html, main, aside')].every(one => one.scrollWidth <= 360)",
    );
    browser.press("Escape");
    browser
        .until("document.querySelector('aside').hidden && document.activeElement.matches('.pod')");
    browser.click("nav [value=Pod]");
    browser.see("main td[data-title=Node]", "node-");
    browser.until("window.was = document.querySelector('main time').textContent, true");
    browser.until("document.querySelector('main time').textContent !== was");
    browser.see("main td[data-title=Memory]", "Mi");
    browser.until("[...document.querySelectorAll('main td')].every(one => one.getBoundingClientRect().right <= 360)");

    browser.resize(1400, 900);
    roll_out_and_open(&mut browser, &namespace);
    edit_and_delete(&mut browser, &namespace);
    apply_with_and_without_skiffctl(&mut browser, &namespace);
    apply_unusual_manifests(&mut browser, &namespace);
}

/// Checks that the log search takes plain text, not a pattern. Also checks that the saved log has
/// all lines, even while a search hides some of them.
fn search_and_save(browser: &mut Browser, pod: &str) {
    browser.fill("aside [type=search]", "l.ter");
    browser.see(".tally", "0 of ");
    browser.fill("aside [type=search]", "<B>HELLO");
    browser.see(".log mark", "<b>hello");
    browser.until("!document.querySelector('.log').textContent.includes('later')");
    browser.eval("URL.createObjectURL = (file) => (file.text().then((text) => window.saved = file.name + text), '#'); HTMLAnchorElement.prototype.click = () => {}");
    browser.click("aside [value=Save]");
    browser.until(&format!("window.saved?.startsWith('page_{pod}_') && saved.includes('later')"));
}

fn apply_with_and_without_skiffctl(browser: &mut Browser, namespace: &Namespace<'_>) {
    step("the page applies a text by itself, as behind a plain proxy");
    let head = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: plain}\n";
    let action = json!({"text": format!("{head}data: {{old: a}}"), "namespace": "page"});
    let results =
        browser.eval(&format!("import('/ui/direct.js').then((it) => it.applyDirectly({action}))"));
    assert_eq!(results[0]["done"], "applied", "{results}");

    step("skiffctl removes a field of that apply");
    browser.click("#apply");
    browser.see("aside h1", "Apply YAML");
    browser.fill(".editor", &format!("{head}data: {{new: b}}"));
    browser.click("aside .primary");
    browser.see(".results", "serverside-applied");
    assert_eq!(namespace.kubectl("get configmap plain -o jsonpath={.data}").ok(), r#"{"new":"b"}"#);
}

fn roll_out_and_open(browser: &mut Browser, namespace: &Namespace<'_>) {
    step("a stuck rollout comes first, with both revisions");
    namespace.kubectl("set image deployment/web web=skiff-example/absent:v2").ok();
    browser.click("nav [value='']");
    browser.see(".trouble .revision.new", "absent:v2");
    browser.see(".trouble .revision.old", "busybox:latest");
    browser.see(".trouble", "2/2 ready · 1/2 updated");
    browser.click("main [data-id='Deployment/page/web']");
    browser.click(".tabs [value=Logs]");
    browser.see(".log", "<b>hello</b>");
    browser.click(".tabs [value=Revisions]");
    browser.click("[value='Roll back']");
    browser.see(".history", "Revision 3");
    namespace.kubectl("scale deployment/web --replicas=1").ok();
    browser.until("document.querySelector('[aria-label=Replicas]').value === '1'");
    browser.see(".totals [value=Pods]", "1 of 1 healthy");

    step("a Service opens on a local port");
    browser.click("main [data-id='Service/page/web']");
    browser.click("[value='Open port 80']");
    browser.see(".outcome a", "http://127.0.0.1:");
    let url = browser.eval("document.querySelector('.outcome a').href");
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", url.as_str().unwrap()]);
    assert!(run(curl, None).ok().contains("hello"));
}

fn apply_unusual_manifests(browser: &mut Browser, namespace: &Namespace<'_>) {
    step("JSON, a List, indented text and an old version, around a failure");
    let text = r#"---
{"apiVersion": "v1", "kind": "List", "items": [
  {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "listed"}}]}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: wrong}, date: {}}
---
    apiVersion: extensions/v1beta1
    kind: Deployment
    metadata: {name: old}
    spec:
      replicas: 0
      template: {metadata: {labels: {app: old}}, spec: {containers: [{name: old, image: any}]}}
"#;
    browser.click("#apply");
    browser.see("aside h1", "Apply YAML");
    browser.fill(".editor", text);
    browser.click("[value='Dry run']");
    browser.see("aside [role=status]", "2 of 3 objects valid");
    assert_eq!(namespace.kubectl("get configmap listed --ignore-not-found").ok(), "");
    browser.click("aside .primary");
    browser.see("aside [role=status]", "2 of 3 objects applied");
    browser.see(".result[data-state=Failed]", "unknown field \"date\"");
    namespace.kubectl("get configmap/listed deployment/old").ok();

    step("a reload asks first, and keeps the text");
    browser.eval("window.isOld = true; setTimeout(() => location.reload())");
    eventually("the browser's question", LIMIT, || {
        let answer = browser.call("Page.handleJavaScriptDialog", json!({"accept": true}));
        if answer.is_null() { Err("no dialog is open".to_owned()) } else { Ok(()) }
    });
    browser.until("!window.isOld");
    browser.see(".editor", "name: wrong");
}

/// Edits and deletes objects on the dashboard. Saving must change only the edited value, even if
/// other values are hard to write in YAML.
fn edit_and_delete(browser: &mut Browser, namespace: &Namespace<'_>) {
    browser.click("nav [value=ConfigMap]");
    browser.see("main td", "kube-root-ca.crt");
    let mut data = json!({
        "colour": "red", "no": "yes", "1": "0x10", "empty": "", "pair": "a: b #c", "end": "a:",
        "block": "a\n  b\n\nc\n", "stripped": "a\nb", "kept": "a\n\n", "space": "a \n",
        "indented": " a\nb", "odd": "\u{85}\u{2028}\t\r⛵", "markup": "</textarea><i>",
    });
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "odd"}, "data": data});
    namespace
        .kubectl_with("create --raw /api/v1/namespaces/page/configmaps -f -", &object.to_string())
        .ok();
    browser.click("[data-id='ConfigMap/page/odd']");
    browser.see(".summary pre", "</textarea><i>");
    browser.click(".tabs [value=YAML]");
    browser.see(".editor", "colour: red");
    let text = browser.eval("document.querySelector('.editor').value");
    browser.fill(".editor", &text.as_str().unwrap().replace("colour: red", "colour: blue"));
    browser.click(".tabs [value=Summary]");
    namespace.kubectl(r#"patch configmap odd -p {"data":{"colour":"green","added":"1"}}"#).ok();
    browser.see(".summary pre", "green");
    browser.eval("history.back()");
    browser.see(".editor", "colour: blue");
    browser.click("aside .primary");
    browser.see(".results", "Somebody else changed data.colour");
    browser.click(".results .danger");
    browser.see("[role=status]", "Saved");
    data["added"] = "1".into();
    data["colour"] = "blue".into();
    let saved: Value =
        serde_json::from_str(&namespace.kubectl("get configmap odd -o json").ok()).unwrap();
    assert_eq!(saved["data"], data);

    browser.click(".danger");
    browser.see("main .note", "1 object");
    assert_eq!(browser.eval("asked"), "Delete ConfigMap odd in namespace page?");

    namespace.kubectl("create secret generic login --from-literal=pin=123").ok();
    browser.click("nav [value=Secret]");
    browser.click("[data-id='Secret/page/login']");
    browser.see(".summary", "3 bytes");
    assert_eq!(browser.eval("document.querySelector('.summary pre').textContent"), "");
    browser.click(".summary [value=Show]");
    browser.see(".summary pre", "123");
    browser.click(".tabs [value=YAML]");
    browser.see("aside .primary", "Show");
    assert_eq!(browser.eval("document.querySelector('.editor').value"), "");
    browser.click("aside .primary");
    browser.see(".editor", "pin: MTIz");
}

#[test]
fn a_pod_is_found_among_a_thousand() {
    if skipped(CHROMIUM) {
        return;
    }
    let lab = Lab::planned();
    lab.lab(&["up", "--hollow", "10"]).ok();
    let (_relay, url) = dashboard(&lab.kubeconfig(), &[]);
    let mut browser = Browser::open(&url);
    lab.kubectl(&["create", "deployment", "many", "--image=any", "--replicas=1000"]).ok();
    lab.kubectl(&["rollout", "status", "deployment/many", "--timeout=180s"]).ok();
    browser.see(".totals", "1000 of 1000 healthy");
    browser.click("[data-id='Deployment/default/many']");
    browser.see(".verdict", "1000 of 1000 pods ready");
    browser.click("nav [value=Pod]");
    browser.see("main .note", "1000 objects");
    let names = lab.kubectl(&["get", "pods", "--no-headers"]).ok();
    let last = names.lines().last().unwrap().split(' ').next().unwrap();
    browser.click("th [value=Name]");
    browser.click("th [value=Name]");
    browser.until("{ const [a, b] = document.querySelectorAll('td:first-child'); a.textContent.localeCompare(b.textContent, 'en', {numeric: true}) > 0 }");
    browser.fill("#filter", last);
    browser.click(&format!("[data-id='Pod/default/{last}']"));
    browser.see(".steps", "Assigned to hollow-");

    step("drain the pod's node");
    browser.see("main .note", "1 of 1000 objects match the filter");
    browser.eval("window.confirm = () => true");
    browser.click("main td[data-title=Node] button");
    browser.click("[value=Drain]");
    browser.see(".outcome", "was drained");
    browser.see("aside .actions", "Uncordon");
    assert_eq!(lab.kubectl(&["get", "pod", last, "--ignore-not-found"]).ok(), "");
}

#[test]
fn the_local_port_refuses_other_users_and_sites() {
    let lab = LAB.get();
    let (_relay, url) = dashboard(&lab.kubeconfig(), &[]);
    let (origin, url_fragment) = url.split_once("/ui/#token=").unwrap();
    let token = &*format!("Authorization: Bearer {}", url_fragment.split('&').next().unwrap());
    let same_origin = &*format!("Origin: {origin}");
    let cases: [(&str, &[&str], &str); 12] = [
        ("/ui/", &[], "content-security-policy: default-src 'none'"),
        ("/api", &[token, same_origin], "200 OK"),
        ("/api", &[], "401 Unauthorized"),
        ("/api", &["Authorization: Bearer wrong"], "401 Unauthorized"),
        ("/api", &["Sec-WebSocket-Protocol: v4.channel.k8s.io, token."], "401 Unauthorized"),
        ("/ui/../api", &[], "401 Unauthorized"),
        ("/skiffctl", &[], "401 Unauthorized"),
        ("/skiff/picture", &[], "401 Unauthorized"),
        ("/ui/", &["Host: rebound.example"], "403 Forbidden"),
        ("/api", &[token, "Host: 127.0.0.1.example:80"], "403 Forbidden"),
        ("/api", &[token, "Origin: http://127.0.0.1:1"], "403 Forbidden"),
        ("/api", &[token, "Origin: null"], "403 Forbidden"),
    ];
    for (path, headers, expected) in cases {
        let mut curl = Command::new("curl");
        curl.args(["-si", "--noproxy", "*", "--path-as-is", &format!("{origin}{path}")]);
        curl.args(headers.iter().flat_map(|header| ["-H", header]));
        let response = run(curl, None).ok();
        assert!(response.contains(expected), "{path} {headers:?}: {response}");
    }
}
