//! `service`: lists services and prints their URLs.

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::conditions;

use super::connect::Session;
use super::output::columns;
use super::target;

const EXAMPLES: &str = "\
Examples:
  skiffctl service list
  curl $(skiffctl service web --url)";

/// `service`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(super) struct ServiceArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// The service
    #[arg(required = true)]
    name: Option<String>,
    /// Print only URLs
    #[arg(long)]
    url: bool,
    /// Start URLs with https
    #[arg(long)]
    https: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List services with their URLs
    List {
        /// Only in the namespace of -n or the context
        #[arg(long)]
        here: bool,
    },
}

pub(super) async fn run(session: &Session, args: ServiceArgs) -> anyhow::Result<()> {
    let services = session.kinds().await?.find("services")?;
    let scheme = if args.https { "https" } else { "http" };
    let node = node_addresses(session).await.unwrap_or_default();
    if let Some(Action::List { here }) = args.action {
        let scoped = here || session.global.namespace.is_some();
        let path = services.path(scoped.then_some(session.namespace.as_str()));
        let mut rows =
            vec![["NAMESPACE", "NAME", "TARGET PORT", "URL"].map(str::to_owned).to_vec()];
        for service in target::items(session.get(&path).await?) {
            rows.extend(rows_of(&service, &node, scheme));
        }
        print!("{}", columns(&rows));
        return Ok(());
    }
    let name = args.name.context("name the service")?;
    let service = session.get(&services.object_path(&session.namespace, &name)).await?;
    let urls = urls(&service, &node, scheme);
    if urls.iter().all(|(_, url)| url.is_empty()) {
        bail!(
            "service {name} has no address; `skiffctl port-forward svc/{name} 8080:PORT` reaches its pods"
        );
    }
    if args.url {
        urls.iter().filter(|(_, url)| !url.is_empty()).for_each(|(_, url)| println!("{url}"));
    } else {
        let mut rows =
            vec![["NAMESPACE", "NAME", "TARGET PORT", "URL"].map(str::to_owned).to_vec()];
        rows.extend(rows_of(&service, &node, scheme));
        print!("{}", columns(&rows));
    }
    if service["spec"]["type"] == "ClusterIP" {
        eprintln!(
            "This address works on the nodes. From elsewhere use `skiffctl port-forward svc/{name} 8080:PORT`, or make the service a NodePort."
        );
    }
    Ok(())
}

/// Addresses of a ready node, through which node ports are reachable; external ones first.
async fn node_addresses(session: &Session) -> Option<Vec<String>> {
    let nodes = target::items(session.get("/api/v1/nodes").await.ok()?);
    let ready = |node: &&Value| conditions::is_true(conditions::of(&node["status"]), "Ready");
    let node = nodes.iter().find(ready).or(nodes.first())?;
    let addresses = node["status"]["addresses"].as_array()?;
    let of = |kind: &'static str| addresses.iter().filter(move |address| address["type"] == kind);
    let all = of("ExternalIP").chain(of("InternalIP"));
    Some(all.filter_map(|address| address["address"].as_str().map(str::to_owned)).collect())
}

fn rows_of(service: &Value, node: &[String], scheme: &str) -> Vec<Vec<String>> {
    let text = |field: &str| service["metadata"][field].as_str().unwrap_or_default().to_owned();
    let row = |(port, url)| vec![text("namespace"), text("name"), port, url];
    urls(service, node, scheme).into_iter().map(row).collect()
}

/// Ports of a service, each with its URL; empty if there is none.
fn urls(service: &Value, node: &[String], scheme: &str) -> Vec<(String, String)> {
    let spec = &service["spec"];
    let is_ipv6 = spec["ipFamilies"][0] == "IPv6";
    let node = node.iter().map(String::as_str).find(|address| address.contains(':') == is_ipv6);
    let entry = &service["status"]["loadBalancer"]["ingress"][0];
    let balancer = entry["ip"].as_str().or(entry["hostname"].as_str());
    let external = balancer.or(spec["externalIPs"][0].as_str());
    let cluster =
        spec["clusterIP"].as_str().filter(|address| !address.is_empty() && *address != "None");
    let ports = spec["ports"].as_array().map_or(&[][..], Vec::as_slice);
    if ports.is_empty() {
        return vec![("No port".into(), String::new())];
    }
    let of_port = |port: &Value| {
        let number = port["port"].as_u64().unwrap_or(0);
        let shown = match port["name"].as_str() {
            Some(name) => format!("{name}/{number}"),
            None => number.to_string(),
        };
        let node_port = port["nodePort"].as_u64().filter(|port| *port > 0);
        let place = match (external, node_port.zip(node), cluster) {
            (Some(address), ..) => Some((address, number)),
            (None, Some((port, node)), _) => Some((node, port)),
            (None, None, Some(address)) => Some((address, number)),
            _ => None,
        };
        let url = place.map(|(host, port)| match host.contains(':') {
            true => format!("{scheme}://[{host}]:{port}"),
            false => format!("{scheme}://{host}:{port}"),
        });
        (shown, url.filter(|_| port["protocol"] != "UDP").unwrap_or_default())
    };
    ports.iter().map(of_port).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_widest_address_wins() {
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
            assert_eq!(
                urls(&service(spec, status), &["fd00::1".into(), "1.2.3.4".into()], "http")[0].1,
                expected
            );
        }
    }
}
