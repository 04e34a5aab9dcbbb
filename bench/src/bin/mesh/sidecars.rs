//! Starts two Envoy sidecars that connect to each other with mutual TLS. One Envoy runs in the
//! client pod's network namespace, and the other Envoy runs in the server pod's network namespace.
//!
//! In each pod, one nftables rule redirects the traffic to the pod's Envoy, as the rules for a real
//! sidecar do. These Envoys spend no time on protocol detection. Their only metrics are Envoy's
//! built-in counters and histograms, which have no labels for the peers of a connection.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use skiff_bench::envoy::{self, extension};
use skiff_bench::process::Process;
use skiff_tests::Sandbox;

use crate::traffic::{HTTP_PORT, STREAM_PORT};

/// The address on which the client's Envoy listens. That Envoy uses the same port numbers as the
/// application.
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The server's Envoy listens on the application's port numbers plus this offset.
const PORT_OFFSET: u16 = 10_000;

pub(crate) fn start_envoy_sidecars(
    program: &Path,
    dir: &Path,
    pods: &[Sandbox; 2],
    service: IpAddr,
) -> Result<Vec<Process>> {
    add_redirect_rule(&pods[0], "output", &format!("ip daddr {service} redirect"))?;
    let ports =
        [HTTP_PORT, STREAM_PORT].map(|port| format!("{port} : {}", port + PORT_OFFSET)).join(", ");
    add_redirect_rule(
        &pods[1],
        "prerouting",
        &format!("redirect to : tcp dport map {{ {ports} }}"),
    )?;
    let self_signed = rcgen::generate_simple_self_signed(["bench.test".to_owned()])?;
    let certificate = json!({"inline_string": self_signed.cert.pem()});
    let key = json!({"inline_string": self_signed.signing_key.serialize_pem()});
    let version = "TLSv1_3";
    let tls = json!({
        "tls_params": {"tls_minimum_protocol_version": version, "tls_maximum_protocol_version": version},
        "tls_certificates": [{"certificate_chain": certificate, "private_key": key}],
        "validation_context": {"trusted_ca": certificate},
    });
    let start = |pod: &Sandbox, file, is_client| {
        let (listeners, clusters): (Vec<_>, Vec<_>) = [HTTP_PORT, STREAM_PORT]
            .into_iter()
            .map(|port| listener_and_cluster(port, pods[1].addresses[0], &tls, is_client))
            .unzip();
        let config = json!({"static_resources": {"listeners": listeners, "clusters": clusters}});
        pod.run(|| envoy::start(program, dir, file, &config))
    };
    Ok(vec![start(&pods[0], "client.json", true)?, start(&pods[1], "server.json", false)?])
}

fn add_redirect_rule(pod: &Sandbox, hook: &str, rule: &str) -> Result<()> {
    let chain = format!("type nat hook {hook} priority -100; meta l4proto tcp {rule};");
    let table = format!("table ip sidecar {{ chain capture {{ {chain} }}; }}");
    ensure!(
        pod.run(|| Command::new("nft").arg(&table).status())?.success(),
        "`nft` could not load the redirect rule: {table}"
    );
    Ok(())
}

/// Returns the configuration of Envoy's listener and of Envoy's upstream cluster for one port of
/// the application. `is_client` selects the client's Envoy instead of the server's Envoy.
fn listener_and_cluster(port: u16, server: IpAddr, tls: &Value, is_client: bool) -> (Value, Value) {
    let address = |ip, port| json!({"socket_address": {"address": ip, "port_value": port}});
    let (from, to) = if is_client {
        (address(ADDRESS, port), address(server, port))
    } else {
        (address(server, port + PORT_OFFSET), address(ADDRESS, port))
    };
    let name = port.to_string();
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": to}}]}]);
    let mut cluster =
        json!({"name": name, "load_assignment": {"cluster_name": name, "endpoints": endpoints}});
    let mut chain = json!({"filters": [envoy_network_filter(port, &name)]});
    if is_client {
        let config = json!({"common_tls_context": tls});
        cluster["transport_socket"] =
            extension("transport_sockets.tls.v3.UpstreamTlsContext", config);
    } else {
        let config = json!({"common_tls_context": tls, "require_client_certificate": true});
        chain["transport_socket"] =
            extension("transport_sockets.tls.v3.DownstreamTlsContext", config);
    }
    (json!({"address": from, "filter_chains": [chain]}), cluster)
}

/// Returns Envoy's network filter for a port: a TCP proxy for the stream's port, and an HTTP proxy
/// otherwise.
fn envoy_network_filter(port: u16, cluster: &str) -> Value {
    if port == STREAM_PORT {
        let config = json!({"stat_prefix": "stream", "cluster": cluster});
        return extension("filters.network.tcp_proxy.v3.TcpProxy", config);
    }
    let routes = json!([{"match": {"prefix": "/"}, "route": {"cluster": cluster}}]);
    let config = json!({
        "stat_prefix": "web",
        "generate_request_id": false,
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        "http_filters": [extension("filters.http.router.v3.Router", json!({}))],
    });
    extension("filters.network.http_connection_manager.v3.HttpConnectionManager", config)
}
