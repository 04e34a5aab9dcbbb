//! Tests that requests in the mesh are visible in `skiffctl mesh tap`, in the statistics tables, on
//! the dashboard and in the Prometheus metrics.

use std::io::Write;
use std::process::Command;

use skiff_test_needs::{CHROMIUM, skipped};
use skiff_tests::{Browser, dashboard, eventually, fetch, run, skiffctl, step, words};

use super::world::{LIMIT, MeshLab, WEB_PORT, connect};

const REQUEST: &[u8] = b"GET /seen?key=SECRET HTTP/1.0\r\nAuthorization: Bearer SECRET\r\n\
    Cookie: id=SECRET\r\nUser-Agent: test\r\n\r\n";
const TAP_COMMAND: &str = "mesh tap --as jane pod/server --path /seen --count 1 -o wide";

#[test]
fn calls_are_seen_and_a_tap_needs_its_own_right() {
    if skipped(CHROMIUM) {
        return;
    }
    let world = MeshLab::get();
    let client = world.pod_network("client");
    let server = world.service_addresses("server", WEB_PORT)[0];
    let kubeconfig = world.lab.kubeconfig();
    let ctl = |line: &str| run(skiffctl(&kubeconfig, &words(line)), None);

    step("a namespace's admin reads its statistics, and cannot tap");
    world.kubectl("create rolebinding jane --clusterrole admin --user jane");
    for (command, row) in [
        ("stat", "pod/server"),
        ("stat svc", "service/server pod/server"),
        ("edges", "pod/client pod/server"),
    ] {
        eventually(command, LIMIT, || {
            client.run(|| fetch(server, "/"))?;
            let table = ctl(&format!("mesh {command} --as jane")).result()?;
            let cells = Vec::from_iter(table.split_whitespace()).join(" ");
            cells.contains(row).then_some(()).ok_or(table)
        });
    }
    assert!(ctl("mesh edges --as jane -A").refused().contains("cannot list"));
    assert!(ctl(TAP_COMMAND).refused().contains("pods/tap"));

    step("the role allows a tap in its namespace, without credentials");
    world.kubectl("create rolebinding jane-taps --clusterrole skiff:mesh-tap --user jane");
    let tapped = std::thread::scope(|scope| {
        let tap =
            scope.spawn(|| eventually("the role applies", LIMIT, || ctl(TAP_COMMAND).result()));
        eventually("a tapped request", LIMIT, || {
            let mut stream = connect(&client, server).unwrap();
            stream.write_all(REQUEST).unwrap();
            let answer = std::io::read_to_string(stream);
            tap.is_finished().then_some(()).ok_or(format!("{answer:?}"))
        });
        tap.join().unwrap()
    });
    let line = "client -> server:8080 mTLS GET /seen?key=*** 404";
    for part in [line, "authorization: ***", "user-agent: test"] {
        assert!(tapped.contains(part) && !tapped.contains("SECRET"), "{tapped}");
    }
    assert!(ctl(&format!("{TAP_COMMAND} -A")).refused().contains("pods/tap"));

    step("Prometheus and the dashboard");
    let page = world.lab.kubectl(&["get", "--raw", "/api/v1/nodes/node-2/proxy/metrics/mesh"]).ok();
    let page = page.trim_end().to_owned() + "\n";
    let labels = r#"_account="client",destination_account="server",security="mTLS",code="404"}"#;
    assert!(page.contains(labels), "{page}");
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]);
    run(promtool, Some(&page)).ok();
    let (_relay, url) = dashboard(&kubeconfig, &[]);
    let mut browser = Browser::open(&format!("{url}&view=mesh"));
    client.run(|| fetch(server, "/")).unwrap();
    browser.see(".graph", "server");
    browser.until("!/idle|unsent/.test(document.querySelector('.edges').textContent)");
}
