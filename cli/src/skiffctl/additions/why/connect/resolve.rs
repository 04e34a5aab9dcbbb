//! Finds the IP addresses and ports behind a pod's connection to `HOST:PORT`. This module resolves
//! names as cluster DNS does, and replaces a Service by its endpoints.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, bail};
use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_diagnosis::dns_names::meanings_of;
use skiff_diagnosis::names::nearest;
use skiff_network_policy::Protocol;

use super::answer::ConnectionReport;
use super::{ConnectionExplainer, Destination};
use crate::skiffctl::shared::connect::Session;

/// The maximum number of ExternalName Services that are followed in one chain.
const MAX_ALIASES: usize = 5;

/// The result of resolving a `HOST:PORT` for a client pod. It has the addresses that the pod would
/// reach, and the kind of DNS query that the pod would send first.
pub(super) struct ResolvedDestination {
    /// The addresses that the client would reach, such as those of the pods behind a Service. The
    /// list is empty for a host name outside the cluster.
    pub(super) servers: Vec<SocketAddr>,
    pub(super) lookup: DnsLookup,
}

/// The kind of DNS query that the client sends before it connects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DnsLookup {
    None,
    InCluster,
    Outside,
}

/// Returns the address of `host` if the pod's `/etc/hosts` lists it, either as `localhost` or
/// through `hostAliases`.
pub(super) fn address_in_hosts_file(pod: &Value, host: &str) -> Option<IpAddr> {
    if host == "localhost" {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let mut aliases = items(&pod["spec"]["hostAliases"]).iter();
    let alias = aliases.find(|alias| items(&alias["hostnames"]).iter().any(|name| name == host))?;
    text(&alias["ip"]).parse().ok()
}

impl ConnectionExplainer<'_> {
    pub(super) async fn resolve_address(
        &self,
        ip: IpAddr,
        to: &Destination<'_>,
        answer: &mut ConnectionReport,
    ) -> anyhow::Result<ResolvedDestination> {
        let has_this_address = |service: &&Value| {
            let mut cluster_ips = items(&service["spec"]["clusterIPs"]).iter();
            if cluster_ips.any(|cluster_ip| text(cluster_ip).parse() == Ok(ip)) {
                return true;
            }
            // `ip` may be an external address of the Service. In that case, the connection goes to
            // the Service only if it also uses one of the Service's ports.
            service_addresses(service).any(|address| address == ip)
                && matching_service_port(service, to).is_some()
        };
        let servers = match self.services.iter().find(has_this_address) {
            Some(service) => self.servers_behind_service(service, None, to, answer).await?,
            None => vec![SocketAddr::new(ip, to.port)],
        };
        Ok(ResolvedDestination { servers, lookup: DnsLookup::None })
    }

    pub(super) async fn resolve_name(
        &self,
        to: &Destination<'_>,
        answer: &mut ConnectionReport,
    ) -> anyhow::Result<ResolvedDestination> {
        let mut host = to.host.to_lowercase();
        let mut lookup = DnsLookup::Outside;
        for _ in 0..MAX_ALIASES {
            let labels = Vec::from_iter(host.trim_end_matches('.').split('.'));
            if let [address, _, "pod"] | [address, _, "pod", "cluster", "local"] = labels[..]
                && let Ok(ip) = address.replace('-', ".").parse::<IpAddr>()
            {
                return Ok(ResolvedDestination {
                    servers: vec![(ip, to.port).into()],
                    lookup: DnsLookup::InCluster,
                });
            }
            // DNS search domains are not appended to the target of an ExternalName Service, or to a
            // name that ends in a dot.
            let is_absolute = lookup == DnsLookup::InCluster || host.ends_with('.');
            let meanings = meanings_of(&labels, &self.session.namespace, !is_absolute);
            let found = meanings.iter().find_map(|meaning| {
                Some((meaning.member, self.find_service(meaning.namespace, meaning.service)?))
            });
            let Some((pod, service)) = found else {
                return self.resolve_non_service_name(&labels, to.port, lookup, answer);
            };
            lookup = DnsLookup::InCluster;
            let Some(target) = service["spec"]["externalName"].as_str() else {
                return Ok(ResolvedDestination {
                    servers: self.servers_behind_service(service, pod, to, answer).await?,
                    lookup,
                });
            };
            if target.parse::<IpAddr>().is_ok() {
                bail!(
                    "{host} does not resolve: its externalName {target} is an IP address, not a \
                     host name"
                );
            }
            answer.notes.push(format!("{host} is an alias of {target}."));
            host = target.to_owned();
        }
        bail!("{} does not resolve: ExternalName Services point at each other", to.host)
    }

    pub(super) fn find_service(&self, namespace: &str, name: &str) -> Option<&Value> {
        self.services
            .iter()
            .find(|service| meta::namespace(service) == namespace && meta::name(service) == name)
    }

    /// Resolves a name that matches no Service. The name is treated as a pod or as a host outside
    /// the cluster. If it looks like a mistyped Service, the error suggests what the user may have
    /// meant.
    fn resolve_non_service_name(
        &self,
        labels: &[&str],
        port: u16,
        lookup: DnsLookup,
        answer: &mut ConnectionReport,
    ) -> anyhow::Result<ResolvedDestination> {
        let host = labels.join(".");
        let name = labels[0];
        let client_namespace = &*self.session.namespace;
        let namespace = labels.get(1).copied().unwrap_or(client_namespace);
        let pod =
            self.view.pods().find(|pod| pod.name.to_string() == format!("{namespace}/{name}"));
        let may_be_pod = labels.len() <= 2
            && lookup == DnsLookup::Outside
            && self.find_service(namespace, name).is_none();
        if let Some(&ip) = pod.filter(|_| may_be_pod).and_then(|pod| pod.addresses.first()) {
            answer.notes.push(format!(
                "{host} is a pod, which has no name in DNS, so its address is checked instead. \
                 A client can use a name only if the pod has a Service."
            ));
            return Ok(ResolvedDestination {
                servers: vec![(ip, port).into()],
                lookup: DnsLookup::None,
            });
        }
        let is_namespace_plausible =
            self.namespaces.iter().any(|known| meta::name(known) == namespace)
                || nearest(namespace, self.namespaces.iter().map(meta::name))
                    .is_some_and(|meant| self.find_service(meant, name).is_some());
        let is_cluster_name = labels.contains(&"svc")
            || host.ends_with(".cluster.local")
            || (is_namespace_plausible && labels.len() <= 2);
        if !is_cluster_name
            || (self.sees_only_one_namespace
                && !labels.contains(&client_namespace)
                && labels.len() > 1)
        {
            return Ok(ResolvedDestination { servers: Vec::new(), lookup });
        }
        let namespaces_with_name =
            self.services.iter().filter(|service| meta::name(service) == name).map(meta::namespace);
        let services_in_namespace =
            self.services.iter().filter(|service| meta::namespace(service) == namespace);
        let hint = match (
            namespaces_with_name.min_by_key(|candidate| *candidate != namespace),
            nearest(name, services_in_namespace.map(meta::name)),
        ) {
            (Some(home), _) if home == namespace => {
                format!("use {name}.{home}.svc.cluster.local")
            }
            (_, Some(similar)) => format!("did you mean {similar}?"),
            (Some(home), _) => {
                format!("Service {name} is in namespace {home}: use {name}.{home}")
            }
            (None, None) => {
                "`skiffctl expose` creates a Service, which gives a workload a name".into()
            }
        };
        bail!("{host:?} matches no Service or running pod, so it does not resolve; {hint}")
    }

    /// Returns the endpoints of a Service, or only those of `pod` if the DNS name specifies one
    /// pod. If a mesh route applies, returns the route's endpoints instead.
    async fn servers_behind_service(
        &self,
        service: &Value,
        pod: Option<&str>,
        to: &Destination<'_>,
        answer: &mut ConnectionReport,
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let ip =
            to.host.parse().ok().or(service_addresses(service).next()).filter(|_| pod.is_none());
        let address = ip.map(|ip| SocketAddr::new(ip, to.port));
        if address.is_some() && address == self.cluster_dns_address() {
            return Ok(Vec::from_iter(address));
        }
        if let Some(mesh) = self.mesh.as_ref().filter(|_| to.protocol == Protocol::Tcp)
            && let Some(address) = address
            && let Some(routing) =
                mesh.route(self.client.addresses[0], address, self.request.as_ref())
        {
            answer.routes = routing.rules;
            return Ok(routing.endpoints.into_iter().collect());
        }
        let spec = &service["spec"];
        let name = meta::name(service);
        if spec["clusterIP"] == "None"
            && matching_service_port(service, to).is_some_and(|port| port["targetPort"] != to.port)
        {
            answer
                .notes
                .push(format!("Service {name} is headless, so its targetPort is not used."));
        }
        answer.service = Some(format!("-n {} service/{name}", meta::namespace(service)));
        let mut endpoints = fetch_ready_endpoints(self.session, service, pod, to).await?;
        if spec["internalTrafficPolicy"] == "Local" && address.is_some() {
            let node = &self.client.node;
            endpoints.retain(|endpoint| {
                self.pod_at_address(endpoint.ip()).is_none_or(|pod| pod.node == *node)
            });
            endpoints.first().with_context(|| {
                format!(
                    "service {name} has no pod on {node}, the client's node; set \
                     internalTrafficPolicy to Cluster"
                )
            })?;
        }
        Ok(endpoints)
    }

    /// Returns the address of cluster DNS, or `None` if its Service `kube-dns` is not known.
    pub(super) fn cluster_dns_address(&self) -> Option<SocketAddr> {
        Some((service_addresses(self.find_service("kube-system", "kube-dns")?).next()?, 53).into())
    }
}

fn service_addresses(service: &Value) -> impl Iterator<Item = IpAddr> {
    let balancers =
        items(&service["status"]["loadBalancer"]["ingress"]).iter().map(|entry| &entry["ip"]);
    let in_spec =
        items(&service["spec"]["clusterIPs"]).iter().chain(items(&service["spec"]["externalIPs"]));
    in_spec.chain(balancers).filter_map(|address| address.as_str()?.parse().ok())
}

fn matching_service_port<'a>(service: &'a Value, to: &Destination<'_>) -> Option<&'a Value> {
    items(&service["spec"]["ports"])
        .iter()
        .find(|port| port["port"] == to.port && Protocol::of_port(port) == Some(to.protocol))
}

async fn fetch_ready_endpoints(
    session: &Session,
    service: &Value,
    pod: Option<&str>,
    to: &Destination<'_>,
) -> anyhow::Result<Vec<SocketAddr>> {
    let namespace = text(&service["metadata"]["namespace"]);
    let name = text(&service["metadata"]["name"]);
    // Clients of a headless Service connect directly to the pods, so the Service does not translate
    // the port.
    let port_name = match matching_service_port(service, to) {
        _ if service["spec"]["clusterIP"] == "None" || pod.is_some() => None,
        Some(port) => Some(text(&port["name"])),
        None => bail!(
            "service {namespace}/{name} has no port {} of this protocol; {}",
            to.port,
            wrong_port_hint(service, to.port)
        ),
    };
    let path = format!(
        "/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices\
         ?labelSelector=kubernetes.io%2Fservice-name%3D{name}"
    );
    let mut endpoints = Vec::new();
    for slice in items(&session.get(&path).await?["items"]) {
        let port = port_name.map_or(Some(to.port), |name| {
            let port = items(&slice["ports"]).iter().find(|port| text(&port["name"]) == name)?;
            port["port"].as_u64()?.try_into().ok()
        });
        let ready = items(&slice["endpoints"])
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false);
        let ready = ready.filter(|endpoint| {
            let dashed = text(&endpoint["addresses"][0]).replace(['.', ':'], "-");
            pod.is_none_or(|pod| endpoint["hostname"].as_str().unwrap_or(&dashed) == pod)
        });
        endpoints.extend(ready.filter_map(|endpoint| {
            Some(SocketAddr::new(text(&endpoint["addresses"][0]).parse().ok()?, port?))
        }));
    }
    if let Ok(address) = to.host.parse::<IpAddr>() {
        endpoints.retain(|endpoint| endpoint.is_ipv4() == address.is_ipv4());
    }
    if let Some(pod) = pod
        && endpoints.is_empty()
    {
        bail!(
            "{} does not resolve: service {namespace}/{name} has no ready pod with the host name \
             {pod}; a StatefulSet's serviceName, or a pod's subdomain, must be {name}",
            to.host
        );
    }
    if endpoints.is_empty() {
        bail!(
            "service {namespace}/{name} has no ready endpoint; \
             `skiffctl trace service/{name} -n {namespace}` shows why"
        );
    }
    Ok(endpoints)
}

/// Returns a hint for a port that the Service does not have. If `wanted` is a `targetPort` or a
/// `nodePort`, the hint gives the matching Service port. Otherwise it lists the Service's ports.
fn wrong_port_hint(service: &Value, wanted: u16) -> String {
    let ports = items(&service["spec"]["ports"]);
    let show =
        |port: &Value| format!("{}/{}", port["port"], text(&port["protocol"]).to_lowercase());
    let confused = ["targetPort", "nodePort"].into_iter().find_map(|field| {
        let port = ports.iter().find(|port| port[field] == wanted && port["port"] != wanted)?;
        Some(format!("that is its {field}, and clients use port {}", show(port)))
    });
    confused.unwrap_or_else(|| {
        format!("the Service's ports are {}", Vec::from_iter(ports.iter().map(show)).join(", "))
    })
}
