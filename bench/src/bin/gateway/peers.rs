//! nginx, HAProxy and Envoy, each with one worker, pooled backend connections and indexed hosts.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::{ADDRESS, Process};

/// Ports for HTTP and HTTPS.
pub(crate) const NGINX: [u16; 2] = [1080, 1443];
pub(crate) const HAPROXY: [u16; 2] = [2080, 2443];
pub(crate) const ENVOY: [u16; 2] = [3080, 3443];

pub(crate) fn nginx(dir: &Path, routes: usize, backend: u16) -> anyhow::Result<Process> {
    let [http, https] = NGINX;
    let server = |route| {
        format!(
            "server {{ listen {http}; listen {https}; server_name r{route}.bench.test;
               location /app {{ proxy_pass http://app; }} }}\n"
        )
    };
    let servers: String = (0..routes).map(server).collect();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{ worker_connections 1024; }}
        http {{
          access_log off; keepalive_requests 1000000; server_names_hash_max_size 65536;
          client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
          uwsgi_temp_path temp; scgi_temp_path temp;
          upstream app {{ server {ADDRESS}:{backend}; keepalive 64; keepalive_requests 1000000; }}
          proxy_http_version 1.1;
          proxy_set_header Connection '';
          proxy_set_header Host $http_host;
          proxy_set_header X-Forwarded-For $remote_addr;
          proxy_set_header X-Real-IP $remote_addr;
          proxy_set_header X-Forwarded-Host $http_host;
          proxy_set_header X-Forwarded-Port $server_port;
          proxy_set_header X-Forwarded-Proto $scheme;
          proxy_set_header X-Request-ID $request_id;
          add_header X-Request-ID $request_id;
          ssl_protocols TLSv1.3;
          server {{ listen {http} default_server; listen {https} default_server ssl http2;
            ssl_certificate tls.pem; ssl_certificate_key tls.pem; return 404; }}
          {servers}
        }}"
    );
    std::fs::write(dir.join("nginx.conf"), config)?;
    Process::start(Command::new("nginx").args(["-c", "nginx.conf", "-p"]).arg(dir))
}

pub(crate) fn haproxy(dir: &Path, routes: usize, backend: u16) -> anyhow::Result<Process> {
    let [http, https] = HAPROXY;
    let config = format!(
        "global
          nbthread 1
          maxconn 400
        defaults
          mode http
          timeout connect 5s
          timeout client 75s
          timeout server 60s
        frontend web
          bind :{http}
          bind :{https} ssl crt tls.pem alpn h2,http/1.1
          option forwardfor
          unique-id-format %[uuid]
          unique-id-header X-Request-ID
          http-request set-header X-Real-IP %ci
          http-request set-header X-Forwarded-Host %[req.hdr(host)]
          http-request set-header X-Forwarded-Port %fp
          http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
          http-response set-header X-Request-ID %ID
          use_backend %[base,map_beg(routes.map)]
        backend app
          http-reuse always
          server app {ADDRESS}:{backend}\n"
    );
    let map: String = (0..routes).map(|route| format!("r{route}.bench.test/app app\n")).collect();
    std::fs::write(dir.join("routes.map"), map)?;
    std::fs::write(dir.join("haproxy.cfg"), config)?;
    Process::start(Command::new("haproxy").args(["-db", "-f", "haproxy.cfg"]).current_dir(dir))
}

pub(crate) fn envoy(
    program: &Path,
    dir: &Path,
    routes: usize,
    backend: u16,
) -> anyhow::Result<Process> {
    let extension = |name: &str, mut config: Value| {
        config["@type"] = format!("type.googleapis.com/envoy.extensions.{name}").into();
        json!({"name": name, "typed_config": config})
    };
    let address = |port| json!({"socket_address": {"address": ADDRESS, "port_value": port}});
    let rules = json!([{"match": {"prefix": "/app"}, "route": {"cluster": "app"}}]);
    let host = |name: String| json!({"name": name, "domains": [name], "routes": rules});
    let hosts: Value = (0..routes).map(|route| host(format!("r{route}.bench.test"))).collect();
    let headers = [
        ("x-real-ip", "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"),
        ("x-forwarded-host", "%REQ(:authority)%"),
    ]
    .map(|(key, value)| json!({"header": {"key": key, "value": value}}));
    let manager = extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        json!({
            "stat_prefix": "web",
            "use_remote_address": true,
            "append_x_forwarded_port": true,
            "always_set_request_id_in_response": true,
            "route_config": {"virtual_hosts": hosts, "request_headers_to_add": headers},
            "http_filters": [extension("filters.http.router.v3.Router", json!({}))],
        }),
    );
    let pem = json!({"filename": "tls.pem"});
    let tls = extension(
        "transport_sockets.tls.v3.DownstreamTlsContext",
        json!({"common_tls_context": {
            "alpn_protocols": ["h2", "http/1.1"],
            "tls_certificates": [{"certificate_chain": pem, "private_key": pem}],
        }}),
    );
    let chains =
        [json!({"filters": [manager]}), json!({"filters": [manager], "transport_socket": tls})];
    let listeners =
        [0, 1].map(|n| json!({"address": address(ENVOY[n]), "filter_chains": [chains[n]]}));
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address(backend)}}]}]);
    let cluster =
        json!({"name": "app", "load_assignment": {"cluster_name": "app", "endpoints": endpoints}});
    let config = json!({"static_resources": {"listeners": listeners, "clusters": [cluster]}});
    std::fs::write(dir.join("envoy.json"), config.to_string())?;
    let flags = ["-c", "envoy.json", "--concurrency", "1", "--disable-hot-restart", "-l", "error"];
    Process::start(Command::new(program.canonicalize()?).args(flags).current_dir(dir))
}
