//! Implements `service`, which lists Services and prints their URLs.
//!
//! If the cluster runs in a lab or in Skiff's container, the URLs point to loopback ports of the
//! host.

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::conditions;
use skiff_api::untyped::items;

use crate::ports::{FrontProxyClient, Request, Target, guess_url_scheme};
use crate::published;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::output::align_columns;
use crate::skiffctl::shared::target;

/// The arguments of `skiffctl service`.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Name of the service
    #[arg(required = true)]
    name: Option<String>,
    /// Print only URLs
    #[arg(long)]
    url: bool,
    /// Start the URLs with https://
    #[arg(long)]
    https: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List services with their URLs
    List {
        /// List only the namespace that -n or the current context selects
        #[arg(long)]
        here: bool,
    },
}

pub(crate) async fn run(session: &Session, args: ServiceArgs) -> anyhow::Result<()> {
    let services = session.kinds().await?.find("services")?;
    let access = match FrontProxyClient::for_api_server(session.server_url()?).await {
        Some(front) => ServiceAccess::Lab(front),
        None => ServiceAccess::Node(node_addresses(session).await.unwrap_or_default()),
    };
    let mut rows = vec![["NAMESPACE", "NAME", "TARGET PORT", "URL"].map(str::to_owned).to_vec()];
    if let Some(Action::List { here }) = args.action {
        let scoped = here || session.global.namespace.is_some();
        let path = services.path(scoped.then_some(session.namespace.as_str()));
        for service in target::into_list_items(session.get(&path).await?) {
            rows.extend(service_table_rows(&service, &access, args.https).await);
        }
        print!("{}", align_columns(&rows));
        if published::node_ports().is_some() {
            eprintln!("On the container's host, only the addresses with 127.0.0.1 are reachable.");
        }
        return Ok(());
    }
    let name = args.name.context("specify the name of a service")?;
    let service = session.get(&services.object_path(&session.namespace, &name)).await?;
    rows.extend(service_table_rows(&service, &access, args.https).await);
    let urls = Vec::from_iter(rows[1..].iter().map(|row| &*row[3]).filter(|url| !url.is_empty()));
    if urls.is_empty() {
        bail!(
            "service {name} has no address; to reach its pods, use `skiffctl port-forward \
             svc/{name} 8080:PORT`"
        );
    }
    print!("{}", if args.url { urls.join("\n") + "\n" } else { align_columns(&rows) });
    let is_on_host = urls.iter().all(|url| url.contains("127.0.0.1:"));
    if let Some(ports) = published::node_ports().filter(|_| !is_on_host) {
        eprintln!(
            "This address works only inside the container. From the container's host, use \
             `skiffctl port-forward svc/{name} :PORT`, or give the service one of these \
             published ports as its nodePort: {ports}."
        );
    } else if service["spec"]["type"] == "ClusterIP" && matches!(access, ServiceAccess::Node(_)) {
        eprintln!(
            "This address works on the nodes. From elsewhere use `skiffctl port-forward \
             svc/{name} 8080:PORT`, or make the service a NodePort."
        );
    }
    Ok(())
}

/// The way in which this machine can reach the cluster's Services.
enum ServiceAccess {
    /// The cluster is a lab (a test cluster on this computer), to which the host has no route. The
    /// field is a client of the lab's proxy, which forwards loopback ports of the host to Services.
    Lab(FrontProxyClient),
    /// Services are reached through one of the cluster's nodes. The field lists the IP addresses of
    /// that node.
    Node(Vec<String>),
}

/// Returns the addresses of one node, at which node ports are reachable. Prefers a ready node, and
/// lists external addresses first.
async fn node_addresses(session: &Session) -> Option<Vec<String>> {
    let nodes = target::into_list_items(session.get("/api/v1/nodes").await.ok()?);
    let ready = |node: &&Value| conditions::is_true(conditions::of(&node["status"]), "Ready");
    let node = nodes.iter().find(ready).or(nodes.first())?;
    let addresses = node["status"]["addresses"].as_array()?;
    let of_type =
        |kind: &'static str| addresses.iter().filter(move |address| address["type"] == kind);
    let all = of_type("ExternalIP").chain(of_type("InternalIP"));
    Some(all.filter_map(|address| address["address"].as_str().map(str::to_owned)).collect())
}

/// Returns a table row for each port of a Service. The URL column is empty if the port has no
/// address.
async fn service_table_rows(
    service: &Value,
    access: &ServiceAccess,
    https: bool,
) -> Vec<Vec<String>> {
    let text = |field: &str| service["metadata"][field].as_str().unwrap_or_default().to_owned();
    let row = |port, url| vec![text("namespace"), text("name"), port, url];
    let mut rows = Vec::new();
    for port in items(&service["spec"]["ports"]) {
        let shown = match port["name"].as_str() {
            Some(name) => format!("{name}/{}", port["port"]),
            None => port["port"].to_string(),
        };
        let address = match access {
            ServiceAccess::Lab(front) => open_lab_loopback_port(service, port, *front).await,
            ServiceAccess::Node(node) => published_address(service, port, node)
                .or_else(|| most_reachable_address(service, port, node)),
        };
        let scheme = if https { "https://" } else { guess_url_scheme(port) };
        rows.push(row(
            shown,
            address.map(|address| format!("{scheme}{address}")).unwrap_or_default(),
        ));
    }
    if rows.is_empty() { vec![row("No port".into(), String::new())] } else { rows }
}

async fn open_lab_loopback_port(
    service: &Value,
    port: &Value,
    front: FrontProxyClient,
) -> Option<String> {
    let opened =
        front.send_request(&Request::Open(Target::for_service_port(service, port)?, None)).await;
    let port = opened.inspect_err(|error| warn(&format!("{error:#}"))).ok()?;
    Some(format!("127.0.0.1:{port}"))
}

/// Skiff itself may run in a Docker container. Returns the loopback address at which a Service's
/// port can be reached from outside that container. Returns `None` unless Docker publishes the
/// port.
fn published_address(service: &Value, port: &Value, node: &[String]) -> Option<String> {
    let mut entries = items(&service["status"]["loadBalancer"]["ingress"]).iter();
    let is_balanced =
        entries.any(|entry| node.iter().any(|node_address| entry["ip"] == *node_address));
    let on_host = |field| published::host_port_for(u16::try_from(port[field].as_u64()?).ok()?);
    let number = on_host("port").filter(|_| is_balanced).or_else(|| on_host("nodePort"))?;
    (port["protocol"] == "TCP").then(|| format!("127.0.0.1:{number}"))
}

/// Returns the `HOST:PORT` of a Service's port that is reachable from the most places. Prefers an
/// external address, then a node port, and then the cluster IP.
fn most_reachable_address(service: &Value, port: &Value, node: &[String]) -> Option<String> {
    let spec = &service["spec"];
    let is_ipv6 = spec["ipFamilies"][0] == "IPv6";
    let node = node.iter().map(String::as_str).find(|address| address.contains(':') == is_ipv6);
    let entry = &service["status"]["loadBalancer"]["ingress"][0];
    let balancer = entry["ip"].as_str().or(entry["hostname"].as_str());
    let external = balancer.or(spec["externalIPs"][0].as_str());
    let cluster =
        spec["clusterIP"].as_str().filter(|address| !address.is_empty() && *address != "None");
    let number = port["port"].as_u64().filter(|_| port["protocol"] != "UDP")?;
    let node_port = port["nodePort"].as_u64().filter(|port| *port > 0);
    let (host, port) = match (external, node.zip(node_port)) {
        (Some(address), _) => (address, number),
        (None, Some(place)) => place,
        (None, None) => (cluster?, number),
    };
    Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_widest_address_wins() {
        let service = |spec: Value, status: Value| json!({"spec": spec, "status": status});
        let ports = json!([{"name": "http", "port": 80, "nodePort": 30080}]);
        let cases = [
            (
                json!({"clusterIP": "fd00::1", "ports": [{"port": 80}]}),
                json!({}),
                "http://[fd00::1]:80",
            ),
            (
                json!({"clusterIP": "10.0.0.1", "ports": [{"port": 80}]}),
                json!({}),
                "http://10.0.0.1:80",
            ),
            (json!({"clusterIP": "10.0.0.1", "ports": ports}), json!({}), "http://1.2.3.4:30080"),
            (json!({"clusterIP": "None", "ports": [{"port": 80}]}), json!({}), ""),
            (
                json!({"ports": ports}),
                json!({"loadBalancer": {"ingress": [{"ip": "5.6.7.8"}]}}),
                "http://5.6.7.8:80",
            ),
        ];
        for (spec, status, expected) in cases {
            let access = ServiceAccess::Node(vec!["fd00::1".into(), "1.2.3.4".into()]);
            assert_eq!(
                service_table_rows(&service(spec, status), &access, false).await[0][3],
                expected
            );
        }
    }
}
