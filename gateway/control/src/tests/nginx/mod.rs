//! Sends the requests in `sites.yaml` to nginx and to the gateway, and compares the responses.
//!
//! The gateway is configured by its normal translation of the Ingresses. nginx is configured by the
//! module `config`. The backends include the request that they received in their response, so the
//! forwarded requests are compared, too.

mod config;
mod wire;

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use base64::prelude::*;
use serde_json::{Value, json};
use skiff_api::gateway::SLICE_MANAGED_BY;
use skiff_gateway_dataplane::server::{Options, Proxy};
use skiff_test_needs::scaled;

use super::Cluster;
use crate::json::Json as _;
use crate::kind::Kind;
use crate::objects::SERVICE_LABEL;

const USERS: &str = "ann:{PLAIN}secret\n";

/// The description of an Ingress that has one path.
struct IngressRule<'a> {
    path_type: &'a str,
    path: &'a str,
    annotations: &'a Value,
    backend: SocketAddr,
}

/// A list of hosts, each with its Ingresses.
type HostsWithRules<'a> = [(&'a str, Vec<IngressRule<'a>>)];

struct NginxProcess(Child);

#[tokio::test]
async fn the_gateway_answers_as_nginx_does() {
    if skiff_test_needs::skipped(skiff_test_needs::NGINX) {
        return;
    }
    let backends = Vec::from_iter((0..8).map(wire::start_echo_backend));
    let text = std::fs::read_to_string("src/tests/nginx/sites.yaml").unwrap();
    let cases: Value =
        skiff_text::yaml::read(&text.replace("AUTH", &backends[0].to_string())).unwrap();
    let sites = Vec::from_iter(cases.as_object().unwrap().iter().map(|(host, site)| {
        let paths = site["paths"].as_object().unwrap().iter().enumerate();
        let rules = paths.map(|(index, (text, annotations))| {
            let (path_type, path) =
                text.split_once(' ').unwrap_or(("ImplementationSpecific", text));
            IngressRule { path_type, path, annotations, backend: backends[index] }
        });
        (host.as_str(), Vec::from_iter(rules))
    }));
    let directory = tempfile::tempdir().unwrap();
    let port = skiff_test_needs::Port::reserve();
    let nginx = port.address();
    let _nginx = NginxProcess::start(directory.path(), nginx, &sites);
    let (_proxy, gateway) = start_gateway(&sites);

    let mut wrong = Vec::new();
    for (host, _) in &sites {
        let same =
            cases[host]["same"].as_array().unwrap().iter().map(|request| (request.text(), ""));
        let known = cases[host]["different"].entries();
        let known = known.map(|(request, difference)| (request.as_str(), difference.text()));
        for (request, expected) in same.chain(known) {
            let [from_nginx, from_gateway] =
                [nginx, gateway].map(|server| wire::send_request(server, host, request));
            assert_ne!(from_nginx[0], "502", "nginx reaches the backend for {host} {request}");
            let actual = describe_difference(&from_nginx, &from_gateway);
            if actual != expected {
                wrong.push(format!("{host} {request:?}: {actual:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "- is nginx, + the gateway:\n{}", wrong.join("\n"));
}

/// Lists the lines that only one of the two responses has. If the statuses differ, only the
/// statuses are listed.
fn describe_difference(from_nginx: &[String], from_gateway: &[String]) -> String {
    let limit = if from_nginx[0] == from_gateway[0] { usize::MAX } else { 1 };
    let only = |sign: char, lines: &[String], other: &[String]| {
        let unique = lines.iter().take(limit).filter(|line| !other.contains(line));
        Vec::from_iter(unique.map(|line| format!("{sign}{line}")))
    };
    [only('-', from_nginx, from_gateway), only('+', from_gateway, from_nginx)].concat().join(" ")
}

fn start_gateway(sites: &HostsWithRules<'_>) -> (Proxy, SocketAddr) {
    let mut cluster = Cluster::default();
    cluster.put(
        Kind::ConfigMap,
        "kube-system/skiff-gateway",
        "data: {ingress-nginx-defaults: 'true'}",
    );
    let mut put = |kind, name: &str, object: Value| {
        cluster.put(kind, &format!("a/{name}"), &object.to_string())
    };
    put(Kind::Secret, "users", json!({"data": {"auth": BASE64_STANDARD.encode(USERS)}}));
    for (host, rules) in sites {
        for (index, rule) in rules.iter().enumerate() {
            let name = format!("{host}-{index}");
            put(
                Kind::Service,
                &name,
                json!({"spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}}),
            );
            let labels =
                json!({SERVICE_LABEL: name, SLICE_MANAGED_BY: "endpointslice-controller.k8s.io"});
            let ports = json!([{"port": rule.backend.port()}]);
            let pods = json!([{"addresses": ["127.0.0.1"]}]);
            put(
                Kind::EndpointSlice,
                &name,
                json!({"metadata": {"labels": labels}, "ports": ports, "endpoints": pods}),
            );
            let entries = rule.annotations.entries();
            let annotations =
                Value::from_iter(entries.map(|(key, value)| {
                    (format!("nginx.ingress.kubernetes.io/{key}"), value.clone())
                }));
            let backend = json!({"service": {"name": name, "port": {"number": 80}}});
            let paths =
                json!([{"path": rule.path, "pathType": rule.path_type, "backend": backend}]);
            let spec = json!({"rules": [{"host": host, "http": {"paths": paths}}]});
            put(
                Kind::Ingress,
                &name,
                json!({"metadata": {"annotations": annotations}, "spec": spec}),
            );
        }
    }
    let mut table = cluster.node_table();
    table.sockets.retain(|socket| socket.bind.port() == 80);
    table.sockets[0].bind = SocketAddr::from(([127, 0, 0, 1], 0));
    let options =
        Options { workers: 1, access_log: false, allow_loopback_names: true, ..Options::default() };
    let proxy = Proxy::start(options).unwrap();
    proxy.configure(cluster.objects.settings.front_proxy_settings().0);
    let address = proxy.apply(&table).remove(0).unwrap();
    (proxy, address)
}

impl NginxProcess {
    fn start(directory: &Path, address: SocketAddr, sites: &HostsWithRules<'_>) -> Self {
        std::fs::write(directory.join("users"), USERS).unwrap();
        std::fs::write(directory.join("nginx.conf"), config::render_config(address, sites))
            .unwrap();
        let start = |program| {
            Command::new(program).arg("-p").arg(directory).args(["-c", "nginx.conf"]).spawn()
        };
        let started = start("nginx").or_else(|_| start("/usr/sbin/nginx"));
        let mut nginx = started.map(Self).expect("`make test-deps` installs nginx");
        let since = Instant::now();
        while TcpStream::connect(address).is_err() {
            assert!(
                nginx.0.try_wait().unwrap().is_none()
                    && since.elapsed() < scaled(wire::TEST_TIMEOUT),
                "nginx starts"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        nginx
    }
}

impl Drop for NginxProcess {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}
