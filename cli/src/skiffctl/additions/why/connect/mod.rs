//! Implements `why connect`, which explains whether a pod can connect to a destination.
//!
//! The command follows the connection from the DNS query, through the rules of NetworkPolicies and
//! the mesh, to the server's socket. It sends no packet. Instead, it runs the same decision code as
//! the agents, on the objects that the user may read. The packet counters and the state of the
//! sockets come from the agents.

mod answer;
mod checks;
mod resolve;

use std::net::IpAddr;

use anyhow::{Context, bail};
use futures::future::join_all;
use http::request::Parts;
use serde_json::Value;
use skiff_gateway_control::mesh;
use skiff_network_policy::{Kind, Pod, Protocol, View};

use self::answer::ConnectionReport;
use self::resolve::{ResolvedDestination, address_in_hosts_file};
use crate::skiffctl::additions::mesh::why as in_mesh;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors;
use crate::skiffctl::shared::output::print_yaml;
use crate::skiffctl::shared::target::{self, PodPurpose};

/// The destination of a connection, which the user writes as `HOST:PORT[/PROTOCOL]`.
#[derive(Debug, PartialEq, Eq)]
struct Destination<'a> {
    host: &'a str,
    port: u16,
    protocol: Protocol,
}

/// The client pod and the cluster objects that are needed to explain a connection.
struct ConnectionExplainer<'a> {
    session: &'a Session,
    client: Pod,
    view: View,
    services: Vec<Value>,
    namespaces: Vec<Value>,
    /// True if the user may not list all namespaces, so that only the client's namespace is known.
    sees_only_one_namespace: bool,
    mesh: Option<mesh::Explainer>,
    request: Option<Parts>,
}

pub(crate) async fn run(
    session: &Session,
    words: &[String],
    headers: &[String],
    output: Option<&str>,
) -> anyhow::Result<()> {
    let (url_destination, request) = in_mesh::parse_http_request(&words[1..], headers)?.unzip();
    let (([from, to], None) | ([from, ..], Some(to))) = (words, &url_destination) else {
        bail!("specify a pod and a destination: why connect POD HOST:PORT")
    };
    let destination =
        parse_destination(to).with_context(|| format!("{to:?} is not HOST:PORT[/tcp|udp|sctp]"))?;
    let pod = target::find_best_pod(session, from, PodPurpose::Logs).await?;
    if pod["spec"]["hostNetwork"] == true {
        bail!(
            "{from} uses its node's network, so it has no pod address and no NetworkPolicy \
             applies to it; it can resolve the names of Services only with dnsPolicy: \
             ClusterFirstWithHostNet"
        );
    }
    let client = Pod::read(&pod).filter(|pod| !pod.addresses.is_empty());
    let client =
        client.with_context(|| format!("{from} has no pod address, because it is not running"))?;
    let explainer = ConnectionExplainer::read_from_cluster(session, client, request).await?;
    let answer = explainer.explain_connection(&pod, &destination).await?;
    match output {
        Some("yaml") => print_yaml(&serde_json::to_value(&answer)?)?,
        Some(_) => println!("{}", serde_json::to_string_pretty(&answer)?),
        None => {
            print!(
                "{}",
                skiff_util::advice::complete(&answer.render_as_text(&explainer.client.name, to))
            )
        }
    }
    Ok(())
}

fn parse_destination(text: &str) -> Option<Destination<'_>> {
    let (host, port) = text.rsplit_once(':').filter(|(host, _)| !host.is_empty())?;
    let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let host = host.trim_matches(['[', ']']);
    Some(Destination { host, port: port.parse().ok()?, protocol: Protocol::parse(protocol)? })
}

impl<'a> ConnectionExplainer<'a> {
    async fn read_from_cluster(
        session: &'a Session,
        client: Pod,
        request: Option<Parts>,
    ) -> anyhow::Result<Self> {
        let list = |scope: String| async move {
            let get = async |group: &str, plural: &str| {
                anyhow::Ok(target::into_list_items(
                    session.get(&format!("{group}{scope}/{plural}")).await?,
                ))
            };
            let policies = get("/apis/networking.k8s.io/v1", "networkpolicies");
            tokio::try_join!(get("/api/v1", "pods"), get("/api/v1", "services"), policies)
        };
        let all = list(String::new()).await;
        let is_confined = all.as_ref().is_err_and(errors::is_forbidden_or_unsupported);
        let ((pods, services, policies), namespaces) = if is_confined {
            let namespace_path = format!("/namespaces/{}", session.namespace);
            let labels = serde_json::json!({"kubernetes.io/metadata.name": "kube-system"});
            let system = serde_json::json!({"metadata": {"name": "kube-system", "labels": labels}});
            (
                list(namespace_path.clone()).await?,
                vec![session.get(&format!("/api/v1{namespace_path}")).await?, system],
            )
        } else {
            (all?, target::into_list_items(session.get("/api/v1/namespaces").await?))
        };
        let mut view = View::default();
        for (kind, objects) in
            [(Kind::Policy, &policies), (Kind::Namespace, &namespaces), (Kind::Pod, &pods)]
        {
            objects.iter().for_each(|object| view.put(kind, object));
        }
        let mesh = in_mesh::read_mesh_explainer(session, &client.node, &pods).await;
        Ok(Self {
            session,
            client,
            view,
            services,
            namespaces,
            sees_only_one_namespace: is_confined,
            mesh,
            request,
        })
    }

    async fn explain_connection(
        &self,
        pod: &Value,
        to: &Destination<'_>,
    ) -> anyhow::Result<ConnectionReport> {
        let mut answer = ConnectionReport::default();
        if self.sees_only_one_namespace {
            answer
                .notes
                .push("Other namespaces are not checked, because you may not read them.".into());
        }
        let ResolvedDestination { servers, lookup } =
            match to.host.parse().ok().or(address_in_hosts_file(pod, to.host)) {
                Some(ip) => self.resolve_address(ip, to, &mut answer).await?,
                None => self.resolve_name(to, &mut answer).await?,
            };
        let sockets = servers
            .iter()
            .enumerate()
            .map(|(index, server)| self.fetch_socket_state(*server, to.protocol, index));
        let (sockets, counters) =
            tokio::join!(join_all(sockets), self.fetch_packet_counters(&servers, to.protocol));
        self.check_dns_query(pod, lookup, &counters, &mut answer);
        for (address, socket) in servers.into_iter().zip(sockets) {
            let endpoint =
                self.check_policies_for_endpoint(address, to.protocol, socket, &counters)?;
            self.advice_for_endpoint(&endpoint, to)
                .into_iter()
                .for_each(|advice| answer.add_advice(advice));
            if let (Some(service), Some(false), None) =
                (&answer.service, endpoint.socket.open, &endpoint.socket.advice)
            {
                answer.add_advice(format!(
                    "Check the Service's targetPort and selector: `skiffctl trace {service}`."
                ));
            }
            answer.endpoints.push(endpoint);
        }
        Ok(answer)
    }

    /// Returns the pod that the client reaches at `ip`. A loopback address means the client itself.
    fn pod_at_address(&self, ip: IpAddr) -> Option<&Pod> {
        let client_itself = ip.is_loopback().then_some(&self.client);
        client_itself.or_else(|| self.view.pods().find(|pod| pod.addresses.contains(&ip)))
    }
}
