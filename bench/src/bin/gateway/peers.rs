//! Starts the proxies with which the gateway is compared: nginx, HAProxy, Envoy and Traefik. Each
//! proxy has one worker, and reuses its connections to the backend.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use skiff_bench::envoy::extension;

use crate::{ADDRESS, Args, Process};

/// A proxy's HTTP port and HTTPS port, in this order.
type Ports = [u16; 2];
const NGINX_PORTS: Ports = [1080, 1443];
const HAPROXY_PORTS: Ports = [2080, 2443];
const ENVOY_PORTS: Ports = [3080, 3443];
const TRAEFIK_PORTS: Ports = [4080, 4443];

#[derive(Clone, Copy)]
pub(crate) struct ProxySettings<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) routes: usize,
    /// The port on which the backend listens.
    pub(crate) backend: u16,
    /// Whether the proxies write access logs.
    pub(crate) logs: bool,
}

/// Starts the proxies with which the gateway is compared. Returns the name, the process and the
/// ports of each proxy. The first entry is nginx.
pub(crate) fn start_other_proxies(
    args: &Args,
    setup: ProxySettings<'_>,
) -> anyhow::Result<Vec<(&'static str, Process, Ports)>> {
    let mut peers = vec![
        ("nginx", start_nginx(setup)?, NGINX_PORTS),
        ("HAProxy", start_haproxy(setup)?, HAPROXY_PORTS),
    ];
    if let Some(program) = &args.envoy {
        peers.push(("Envoy", start_envoy(program, setup)?, ENVOY_PORTS));
    }
    if let Some(program) = &args.traefik {
        peers.push(("Traefik", start_traefik(program, setup)?, TRAEFIK_PORTS));
    }
    Ok(peers)
}

/// Configures and starts nginx. By default, nginx would write large bodies to temporary files. This
/// configuration streams the bodies through buffers of 64 KiB instead.
fn start_nginx(
    ProxySettings { dir, routes, backend, logs }: ProxySettings<'_>,
) -> anyhow::Result<Process> {
    let log = if logs { "nginx.log" } else { "off" };
    let [http, https] = NGINX_PORTS;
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
          access_log {log}; keepalive_requests 1000000; server_names_hash_max_size 65536;
          client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
          uwsgi_temp_path temp; scgi_temp_path temp;
          upstream app {{ server {ADDRESS}:{backend}; keepalive 64; keepalive_requests 1000000; }}
          client_max_body_size 0; proxy_request_buffering off; client_body_buffer_size 64k;
          proxy_buffering off; proxy_buffer_size 64k; proxy_buffers 4 64k;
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

fn start_haproxy(
    ProxySettings { dir, routes, backend, logs }: ProxySettings<'_>,
) -> anyhow::Result<Process> {
    let log = if logs { "log stdout format raw daemon\noption httplog" } else { "" };
    let [http, https] = HAPROXY_PORTS;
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
          {log}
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
    let log = std::fs::File::create(dir.join("haproxy.log"))?;
    Process::start(
        Command::new("haproxy").args(["-db", "-f", "haproxy.cfg"]).stdout(log).current_dir(dir),
    )
}

fn start_envoy(
    program: &Path,
    ProxySettings { dir, routes, backend, logs }: ProxySettings<'_>,
) -> anyhow::Result<Process> {
    let address = |port| json!({"socket_address": {"address": ADDRESS, "port_value": port}});
    let rules = json!([{"match": {"prefix": "/app"}, "route": {"cluster": "app"}}]);
    let host = |name: String| json!({"name": name, "domains": [name], "routes": rules});
    let hosts: Value = (0..routes).map(|route| host(format!("r{route}.bench.test"))).collect();
    let headers = [
        ("x-real-ip", "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"),
        ("x-forwarded-host", "%REQ(:authority)%"),
    ]
    .map(|(key, value)| json!({"header": {"key": key, "value": value}}));
    let log = extension("access_loggers.file.v3.FileAccessLog", json!({"path": "envoy.log"}));
    let manager = extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        json!({
            "stat_prefix": "web",
            "access_log": Vec::from_iter(logs.then_some(log)),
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
        [0, 1].map(|n| json!({"address": address(ENVOY_PORTS[n]), "filter_chains": [chains[n]]}));
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address(backend)}}]}]);
    let cluster =
        json!({"name": "app", "load_assignment": {"cluster_name": "app", "endpoints": endpoints}});
    let config = json!({"static_resources": {"listeners": listeners, "clusters": [cluster]}});
    skiff_bench::envoy::start(program, dir, "envoy.json", &config)
}

/// Configures and starts Traefik. The configuration sets no headers, because Traefik adds the
/// forwarding headers automatically and does not support request IDs.
fn start_traefik(
    program: &Path,
    ProxySettings { dir, routes, backend, logs }: ProxySettings<'_>,
) -> anyhow::Result<Process> {
    let router = |route| {
        let rule = format!("Host(`r{route}.bench.test`) && PathPrefix(`/app`)");
        (format!("r{route}"), json!({"rule": rule, "service": "app"}))
    };
    let servers = json!([{"url": format!("http://{ADDRESS}:{backend}")}]);
    let config = json!({
        "http": {
            "routers": Value::from_iter((0..routes).map(router)),
            "services": {"app": {"loadBalancer": {"servers": servers}}},
        },
        "tls": {"certificates": [{"certFile": "tls.pem", "keyFile": "tls.pem"}]},
    });
    std::fs::write(dir.join("routes.yaml"), config.to_string())?;
    let [http, https] = TRAEFIK_PORTS;
    let mut command = Command::new(program.canonicalize()?);
    command
        .args(["--providers.file.filename=routes.yaml", "--providers.file.watch=false"])
        .arg(format!("--entrypoints.web.address=:{http}"))
        .arg(format!("--entrypoints.tls.address=:{https}"))
        .args(["--entrypoints.tls.http.tls=true", "--global.checknewversion=false"])
        .args(logs.then_some("--accesslog.filepath=traefik.log"));
    Process::start(command.env("GOMAXPROCS", "1").current_dir(dir))
}
