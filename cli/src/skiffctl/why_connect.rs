//! `why connect`: names the rules of NetworkPolicies and the mesh that allow or deny a connection.
//!
//! Decides with the agents' own code, from objects that the user may read, and sends no
//! packet. Counters come from the agents.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, bail};
use http::request::Parts;
use serde::Serialize;
use serde_json::Value;
use skiff_api::untyped::{Place as _, items, text};
use skiff_gateway_control::mesh;
use skiff_policy::{Connection, Direction, Kind, Name, Pod, Protocol, Verdict, View};
use skiff_policy::{Counters, denied_counter, rule_counter};

use super::connect::Session;
use super::mesh::why as in_mesh;
use super::output::{columns, escape_controls};
use super::target::{self, Purpose};

/// `HOST:PORT[/PROTOCOL]`.
#[derive(Debug, PartialEq, Eq)]
struct Destination<'a> {
    host: &'a str,
    port: u16,
    protocol: Protocol,
}

/// A server behind the destination.
#[derive(Serialize)]
struct Endpoint {
    address: SocketAddr,
    allowed: bool,
    checks: Vec<Check>,
}

/// The decision of one pod's policies.
#[derive(Serialize)]
struct Check {
    pod: String,
    direction: String,
    allowed: bool,
    reason: String,
    packets: Option<u64>,
}

struct Explainer<'a> {
    session: &'a Session,
    view: &'a View,
    mesh: Option<mesh::Explainer>,
    request: Option<Parts>,
    /// The counters of the nodes that were asked; none if one did not answer.
    counters: BTreeMap<Box<str>, Counters>,
}

pub(super) async fn run(
    session: &Session,
    words: &[String],
    headers: &[String],
    output: Option<&str>,
) -> anyhow::Result<()> {
    let (of_url, request) = in_mesh::request(&words[1..], headers)?.unzip();
    let (([from, to], None) | ([from, ..], Some(to))) = (words, &of_url) else {
        bail!("name pod and destination: why connect POD HOST:PORT")
    };
    let destination =
        parse(to).with_context(|| format!("{to:?} is not HOST:PORT[/tcp|udp|sctp]"))?;
    let client = Pod::read(&target::pod(session, from, Purpose::Logs).await?);
    let client = client.filter(|pod| !pod.addresses.is_empty()).with_context(|| {
        format!("{from} has no pod address: it is not running, or uses its node's network")
    })?;
    let pods = target::items(session.get("/api/v1/pods").await?);
    let view = read_view(session, &pods).await?;
    let (dns, protocol) = (Pod::cluster_dns(), destination.protocol);
    let mesh = in_mesh::read(session, &client.node, &pods).await;
    let mut explainer =
        Explainer { session, view: &view, mesh, request, counters: BTreeMap::new() };
    let mut routes = Vec::new();
    let mut endpoints = Vec::new();
    if let Some(address) = cluster_dns(session, &destination).await {
        endpoints.push(explainer.explain(&client, address, Some(&dns), protocol).await?);
    } else {
        for address in resolve(&explainer, &client, &destination, &mut routes).await? {
            let server = view.pods().find(|pod| pod.addresses.contains(&address.ip()));
            endpoints.push(explainer.explain(&client, address, server, protocol).await?);
        }
    }
    let mut answer = serde_json::json!({"endpoints": endpoints});
    if !routes.is_empty() {
        answer.put(&["routes"], routes.clone());
    }
    match output {
        Some("yaml") => print!("{}", skiff_yaml::write(&answer)?),
        Some(_) => println!("{}", serde_json::to_string_pretty(&answer)?),
        None => print!("{}", render(&client.name, to, &routes, &endpoints)),
    }
    Ok(())
}

fn parse(text: &str) -> Option<Destination<'_>> {
    let (host, port) = text.rsplit_once(':').filter(|(host, _)| !host.is_empty())?;
    let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let host = host.trim_matches(['[', ']']);
    Some(Destination { host, port: port.parse().ok()?, protocol: Protocol::parse(protocol)? })
}

async fn read_view(session: &Session, pods: &[Value]) -> anyhow::Result<View> {
    let mut view = View::default();
    for (kind, path) in [
        (Kind::Policy, "/apis/networking.k8s.io/v1/networkpolicies"),
        (Kind::Namespace, "/api/v1/namespaces"),
    ] {
        items(&session.get(path).await?["items"]).iter().for_each(|object| view.put(kind, object));
    }
    pods.iter().for_each(|pod| view.put(Kind::Pod, pod));
    Ok(view)
}

/// The address of cluster DNS, if that is the destination.
async fn cluster_dns(session: &Session, to: &Destination<'_>) -> Option<SocketAddr> {
    if to.port != 53 || to.protocol == Protocol::Sctp {
        return None;
    }
    let service = session.get("/api/v1/namespaces/kube-system/services/kube-dns").await.ok()?;
    let dns = addresses(&service).next()?;
    let is_dns =
        to.host.parse() == Ok(dns) || to.host.split('.').take(2).eq(["kube-dns", "kube-system"]);
    is_dns.then_some(SocketAddr::new(dns, to.port))
}

/// The servers behind a Service's name or address, a pod's name, or any other address.
/// Fills `routes` if the mesh's routes choose them.
async fn resolve(
    explainer: &Explainer<'_>,
    client: &Pod,
    to: &Destination<'_>,
    routes: &mut Vec<String>,
) -> anyhow::Result<Vec<SocketAddr>> {
    let Explainer { session, view, mesh, request, .. } = explainer;
    let mut labels = to.host.split('.');
    let (name, namespace) = (labels.next().unwrap_or_default(), labels.next());
    let name = format!("{}/{name}", namespace.unwrap_or(&session.namespace));
    let address = to.host.parse::<IpAddr>().ok();
    let services = session.get("/api/v1/services").await?;
    let service = items(&services["items"]).iter().find(|service| match address {
        Some(ip) => addresses(service).any(|own| own == ip) && port_of(service, to).is_some(),
        None => Name::of(service).to_string() == name,
    });
    if let Some(service) = service {
        if let Some(mesh) = mesh.as_ref().filter(|_| to.protocol == Protocol::Tcp)
            && let Some(ip) = address.or(addresses(service).next())
            && let Some(routing) =
                mesh.route(client.addresses[0], (ip, to.port).into(), request.as_ref())
        {
            *routes = routing.rules;
            return Ok(routing.endpoints.into_iter().collect());
        }
        return endpoints_of(session, service, to).await;
    }
    let of_pod =
        || view.pods().find(|pod| pod.name.to_string() == name)?.addresses.first().copied();
    let address = address.or_else(of_pod).with_context(|| {
        format!("{:?} is no Service or running pod; name other hosts by their address", to.host)
    })?;
    Ok(vec![SocketAddr::new(address, to.port)])
}

fn addresses(service: &Value) -> impl Iterator<Item = IpAddr> {
    let balancers =
        items(&service["status"]["loadBalancer"]["ingress"]).iter().map(|entry| &entry["ip"]);
    let own =
        items(&service["spec"]["clusterIPs"]).iter().chain(items(&service["spec"]["externalIPs"]));
    own.chain(balancers).filter_map(|address| address.as_str()?.parse().ok())
}

fn port_of<'a>(service: &'a Value, to: &Destination<'_>) -> Option<&'a Value> {
    items(&service["spec"]["ports"])
        .iter()
        .find(|port| port["port"] == to.port && Protocol::of_port(port) == Some(to.protocol))
}

async fn endpoints_of(
    session: &Session,
    service: &Value,
    to: &Destination<'_>,
) -> anyhow::Result<Vec<SocketAddr>> {
    let (namespace, name) =
        (text(&service["metadata"]["namespace"]), text(&service["metadata"]["name"]));
    // Clients of a headless Service connect to the pods themselves.
    let port_name = match port_of(service, to) {
        _ if service["spec"]["clusterIP"] == "None" => None,
        Some(port) => Some(text(&port["name"])),
        None => bail!("service {namespace}/{name} has no port {} of this protocol", to.port),
    };
    let path = format!(
        "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
         ?labelSelector=kubernetes.io%2Fservice-name%3D{name}"
    );
    let mut found = Vec::new();
    for slice in items(&session.get(&path).await?["items"]) {
        let port = port_name.map_or(Some(to.port), |name| {
            let port = items(&slice["ports"]).iter().find(|port| text(&port["name"]) == name)?;
            port["port"].as_u64()?.try_into().ok()
        });
        let ready =
            items(&slice["endpoints"]).iter().filter(|one| one["conditions"]["ready"] != false);
        found.extend(ready.filter_map(|one| {
            Some(SocketAddr::new(text(&one["addresses"][0]).parse().ok()?, port?))
        }));
    }
    if let Ok(address) = to.host.parse::<IpAddr>() {
        found.retain(|endpoint| endpoint.is_ipv4() == address.is_ipv4());
    }
    if found.is_empty() {
        bail!("service {namespace}/{name} has no ready endpoint; check its selector and its pods");
    }
    Ok(found)
}

impl Explainer<'_> {
    async fn explain(
        &mut self,
        client: &Pod,
        address: SocketAddr,
        server: Option<&Pod>,
        protocol: Protocol,
    ) -> anyhow::Result<Endpoint> {
        let source = client.addresses.iter().find(|own| own.is_ipv4() == address.is_ipv4());
        let source = *source.with_context(|| {
            format!("pod {} has no address of the family of {address}", client.name)
        })?;
        let (direction, peer_address, port) = (Direction::Egress, address.ip(), address.port());
        let egress =
            Connection { pod: client, direction, peer_address, peer: server, protocol, port };
        let mut checks = vec![self.check(&egress).await];
        // Cluster DNS runs in no pod and has no ingress rules.
        if let Some(pod) = server.filter(|pod| !pod.node.is_empty()) {
            let (direction, peer) = (Direction::Ingress, Some(client));
            let ingress = Connection { pod, direction, peer_address: source, peer, ..egress };
            checks.push(self.check(&ingress).await);
            let verdict = self
                .mesh
                .as_ref()
                .and_then(|mesh| mesh.admit(source, address, self.request.as_ref()));
            checks.extend(verdict.map(|verdict| {
                let (allowed, reason) = match protocol {
                    Protocol::Tcp => verdict,
                    _ => (true, "plain: the mesh protects only TCP".into()),
                };
                Check {
                    pod: pod.name.to_string(),
                    direction: "mesh".into(),
                    allowed,
                    reason,
                    packets: None,
                }
            }));
        }
        Ok(Endpoint { address, allowed: checks.iter().all(|check| check.allowed), checks })
    }

    async fn check(&mut self, connection: &Connection<'_>) -> Check {
        let &Connection { pod, direction, peer, .. } = connection;
        let (allowed, reason, packets) = match self.view.decide(connection) {
            _ if peer.is_some_and(|peer| peer.name == pod.name) => {
                (true, "a pod always reaches itself".to_owned(), None)
            }
            Verdict::NotIsolated => (true, "no policy isolates the pod".to_owned(), None),
            Verdict::Allowed(policy, index) => {
                let packets = self.packets(pod, &rule_counter(&policy, direction, index)).await;
                (true, format!("policy {policy}, rule spec.{direction}[{index}]"), packets)
            }
            Verdict::Denied(policies) => {
                let packets = self.packets(pod, &denied_counter(&pod.name, direction)).await;
                let policies: Vec<_> = policies.iter().map(Name::to_string).collect();
                (false, format!("no rule matches in {}", policies.join(", ")), packets)
            }
        };
        Check {
            pod: pod.name.to_string(),
            direction: direction.to_string(),
            allowed,
            reason,
            packets,
        }
    }

    async fn packets(&mut self, pod: &Pod, counter: &str) -> Option<u64> {
        if !self.counters.contains_key(&pod.node) {
            let path = format!("/api/v1/nodes/{}/proxy/networkPolicyCounters", pod.node);
            let counters = self.session.get(&path).await.unwrap_or_else(|error| {
                super::connect::warn(&format!("no counters from node {}: {error}", pod.node));
                Value::Null
            });
            let mut counters = serde_json::from_value(counters).unwrap_or_default();
            self.view.add_cached(&pod.node, &mut counters);
            self.counters.insert(pod.node.clone(), counters);
        }
        self.counters.get(&pod.node)?.get(counter).copied()
    }
}

fn render(client: &Name, to: &str, routes: &[String], endpoints: &[Endpoint]) -> String {
    let routes =
        String::from_iter(routes.iter().map(|it| format!("Route: {}\n", escape_controls(it))));
    if endpoints.is_empty() {
        return format!("The routes of pod {client} for {to} lead to no pod.\n{routes}");
    }
    let summary = match endpoints.iter().filter(|endpoint| endpoint.allowed).count() {
        0 => "may not connect to".to_owned(),
        all if all == endpoints.len() => "may connect to".to_owned(),
        some => format!("may connect to {some} of {} endpoints of", endpoints.len()),
    };
    let head = ["ENDPOINT", "DIRECTION", "POD", "VERDICT", "PACKETS", "REASON"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for endpoint in endpoints {
        rows.extend(endpoint.checks.iter().map(|check| {
            vec![
                endpoint.address.to_string(),
                check.direction.clone(),
                check.pod.clone(),
                if check.allowed { "allowed" } else { "denied" }.to_owned(),
                check.packets.map_or("-".to_owned(), |packets| packets.to_string()),
                check.reason.clone(),
            ]
        }));
    }
    format!("Pod {client} {summary} {to}.\n{routes}\n{}", columns(&rows))
}
