//! Finds the servers behind a destination, as DNS and the Service rules would.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, bail};
use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_observability::names::nearest;
use skiff_policy::Protocol;

use super::answer::Answer;
use super::{Destination, Explainer};
use crate::skiffctl::shared::connect::Session;

/// Greatest number of ExternalName Services in a row.
const MAX_ALIASES: usize = 5;

pub(super) struct Found {
    /// Empty for a name outside the cluster.
    pub(super) servers: Vec<SocketAddr>,
    pub(super) lookup: Lookup,
}

/// The question to DNS that comes before the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    None,
    InCluster,
    Outside,
}

/// The address of a name in a pod's `/etc/hosts`.
pub(super) fn in_hosts_file(pod: &Value, host: &str) -> Option<IpAddr> {
    if host == "localhost" {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let mut aliases = items(&pod["spec"]["hostAliases"]).iter();
    let alias = aliases.find(|alias| items(&alias["hostnames"]).iter().any(|name| name == host))?;
    text(&alias["ip"]).parse().ok()
}

impl Explainer<'_> {
    pub(super) async fn resolve_address(
        &self,
        ip: IpAddr,
        to: &Destination<'_>,
        answer: &mut Answer,
    ) -> anyhow::Result<Found> {
        let is_it = |service: &&Value| {
            let mut own = items(&service["spec"]["clusterIPs"]).iter();
            own.any(|own| text(own).parse() == Ok(ip))
                || addresses(service).any(|own| own == ip) && port_of(service, to).is_some()
        };
        let servers = match self.services.iter().find(is_it) {
            Some(service) => self.behind(service, None, to, answer).await?,
            None => vec![SocketAddr::new(ip, to.port)],
        };
        Ok(Found { servers, lookup: Lookup::None })
    }

    pub(super) async fn resolve_name(
        &self,
        to: &Destination<'_>,
        answer: &mut Answer,
    ) -> anyhow::Result<Found> {
        let mut host = to.host.to_lowercase();
        let mut lookup = Lookup::Outside;
        for _ in 0..MAX_ALIASES {
            let labels = Vec::from_iter(host.trim_end_matches('.').split('.'));
            if let [address, _, "pod"] | [address, _, "pod", "cluster", "local"] = labels[..]
                && let Ok(ip) = address.replace('-', ".").parse::<IpAddr>()
            {
                return Ok(Found {
                    servers: vec![(ip, to.port).into()],
                    lookup: Lookup::InCluster,
                });
            }
            // The target of an alias gets no search domain, nor does a name that ends in a dot.
            let is_absolute = lookup == Lookup::InCluster || host.ends_with('.');
            let readings = readings(&labels, &self.session.namespace, !is_absolute);
            let found = readings
                .iter()
                .find_map(|&(pod, name, namespace)| Some((pod, self.service(namespace, name)?)));
            let Some((pod, service)) = found else {
                return self.without_service(&labels, to.port, lookup, answer);
            };
            lookup = Lookup::InCluster;
            let Some(target) = service["spec"]["externalName"].as_str() else {
                return Ok(Found { servers: self.behind(service, pod, to, answer).await?, lookup });
            };
            if target.parse::<IpAddr>().is_ok() {
                bail!("{host} does not resolve: its externalName {target} is no host name");
            }
            answer.notes.push(format!("{host} is an alias of {target}."));
            host = target.to_owned();
        }
        bail!("{} does not resolve: ExternalName Services point at each other", to.host)
    }

    pub(super) fn service(&self, namespace: &str, name: &str) -> Option<&Value> {
        self.services.iter().find(|it| meta::namespace(it) == namespace && meta::name(it) == name)
    }

    /// Takes a name for that of a pod or of a host outside, or says what it may have meant.
    fn without_service(
        &self,
        labels: &[&str],
        port: u16,
        lookup: Lookup,
        answer: &mut Answer,
    ) -> anyhow::Result<Found> {
        let host = labels.join(".");
        let name = labels[0];
        let own = &*self.session.namespace;
        let namespace = labels.get(1).copied().unwrap_or(own);
        let pod = self.view.pods().find(|it| it.name.to_string() == format!("{namespace}/{name}"));
        let may_be_pod = labels.len() <= 2
            && lookup == Lookup::Outside
            && self.service(namespace, name).is_none();
        if let Some(&ip) = pod.filter(|_| may_be_pod).and_then(|pod| pod.addresses.first()) {
            answer.notes.push(format!(
                "{host} is a pod, which has no name in DNS: its address is checked. A client needs \
                 a Service to use a name."
            ));
            return Ok(Found { servers: vec![(ip, port).into()], lookup: Lookup::None });
        }
        let is_near = self.namespaces.iter().any(|known| meta::name(known) == namespace)
            || nearest(namespace, self.namespaces.iter().map(meta::name))
                .is_some_and(|meant| self.service(meant, name).is_some());
        let is_inside = labels.contains(&"svc")
            || host.ends_with(".cluster.local")
            || (is_near && labels.len() <= 2);
        if !is_inside || (self.is_confined && !labels.contains(&own) && labels.len() > 1) {
            return Ok(Found { servers: Vec::new(), lookup });
        }
        let homes = self.services.iter().filter(|it| meta::name(it) == name).map(meta::namespace);
        let local = self.services.iter().filter(|it| meta::namespace(it) == namespace);
        let hint =
            match (homes.min_by_key(|it| *it != namespace), nearest(name, local.map(meta::name))) {
                (Some(home), _) if home == namespace => {
                    format!("use {name}.{home}.svc.cluster.local")
                }
                (_, Some(similar)) => format!("did you mean {similar}?"),
                (Some(home), _) => {
                    format!("Service {name} is in namespace {home}: use {name}.{home}")
                }
                (None, None) => "`skiffctl expose` gives a workload a name".into(),
            };
        bail!("{host:?} is no Service or running pod, so it does not resolve; {hint}")
    }

    /// The endpoints of a Service, or those of one `pod`. The mesh's routes may choose others.
    async fn behind(
        &self,
        service: &Value,
        pod: Option<&str>,
        to: &Destination<'_>,
        answer: &mut Answer,
    ) -> anyhow::Result<Vec<SocketAddr>> {
        let ip = to.host.parse().ok().or(addresses(service).next()).filter(|_| pod.is_none());
        let address = ip.map(|ip| SocketAddr::new(ip, to.port));
        if address.is_some() && address == self.dns() {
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
            && port_of(service, to).is_some_and(|it| it["targetPort"] != to.port)
        {
            answer
                .notes
                .push(format!("Service {name} is headless, so its targetPort is not used."));
        }
        answer.service = Some(format!("-n {} service/{name}", meta::namespace(service)));
        let mut found = endpoints_of(self.session, service, pod, to).await?;
        if spec["internalTrafficPolicy"] == "Local" && address.is_some() {
            let node = &self.client.node;
            found.retain(|it| self.server(it.ip()).is_none_or(|pod| pod.node == *node));
            found.first().with_context(|| {
                format!("service {name} has no pod on {node}; set internalTrafficPolicy to Cluster")
            })?;
        }
        Ok(found)
    }

    /// The address of cluster DNS.
    pub(super) fn dns(&self) -> Option<SocketAddr> {
        Some((addresses(self.service("kube-system", "kube-dns")?).next()?, 53).into())
    }
}

/// The ways to read a name as pod, Service and namespace.
fn readings<'a>(
    labels: &[&'a str],
    own: &'a str,
    searches: bool,
) -> Vec<(Option<&'a str>, &'a str, &'a str)> {
    match *labels {
        [name, namespace, "svc", "cluster", "local"] => vec![(None, name, namespace)],
        [pod, name, namespace, "svc", "cluster", "local"] => vec![(Some(pod), name, namespace)],
        _ if !searches => Vec::new(),
        [name] => vec![(None, name, own)],
        [first, second] => vec![(None, first, second), (Some(first), second, own)],
        [name, namespace, "svc"] => vec![(None, name, namespace)],
        [pod, name, namespace] | [pod, name, namespace, "svc"] => {
            vec![(Some(pod), name, namespace)]
        }
        _ => Vec::new(),
    }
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
    pod: Option<&str>,
    to: &Destination<'_>,
) -> anyhow::Result<Vec<SocketAddr>> {
    let namespace = text(&service["metadata"]["namespace"]);
    let name = text(&service["metadata"]["name"]);
    // Clients of a headless Service connect to the pods themselves.
    let port_name = match port_of(service, to) {
        _ if service["spec"]["clusterIP"] == "None" || pod.is_some() => None,
        Some(port) => Some(text(&port["name"])),
        None => bail!(
            "service {namespace}/{name} has no port {} of this protocol; {}",
            to.port,
            offered(service, to.port)
        ),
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
        let ready = ready.filter(|one| {
            let dashed = text(&one["addresses"][0]).replace(['.', ':'], "-");
            pod.is_none_or(|pod| one["hostname"].as_str().unwrap_or(&dashed) == pod)
        });
        found.extend(ready.filter_map(|one| {
            Some(SocketAddr::new(text(&one["addresses"][0]).parse().ok()?, port?))
        }));
    }
    if let Ok(address) = to.host.parse::<IpAddr>() {
        found.retain(|endpoint| endpoint.is_ipv4() == address.is_ipv4());
    }
    if let (Some(pod), []) = (pod, &found[..]) {
        bail!(
            "{} does not resolve: service {namespace}/{name} has no ready pod with the host name \
             {pod}; a StatefulSet's serviceName, or a pod's subdomain, must be {name}",
            to.host
        );
    }
    if found.is_empty() {
        bail!(
            "service {namespace}/{name} has no ready endpoint; \
             `skiffctl trace service/{name} -n {namespace}` shows why"
        );
    }
    Ok(found)
}

/// Lists a Service's ports, and tells them from its other numbers.
fn offered(service: &Value, wanted: u16) -> String {
    let ports = items(&service["spec"]["ports"]);
    let show =
        |port: &Value| format!("{}/{}", port["port"], text(&port["protocol"]).to_lowercase());
    let confused = ["targetPort", "nodePort"].into_iter().find_map(|field| {
        let port = ports.iter().find(|port| port[field] == wanted && port["port"] != wanted)?;
        Some(format!("that is its {field}, and clients use port {}", show(port)))
    });
    confused
        .unwrap_or_else(|| format!("it has {}", Vec::from_iter(ports.iter().map(show)).join(", ")))
}
