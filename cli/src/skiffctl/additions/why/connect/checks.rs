//! Checks each stage of one connection for `why connect`: DNS, NetworkPolicies, the mesh and the
//! server's socket.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use serde_json::Value;
use skiff_api::untyped::{items, text};
use skiff_diagnosis::facts::Listening;
use skiff_diagnosis::trace::DNS_REMEDY;
use skiff_network_policy::{Connection, Direction, Name, Pod, Protocol, Verdict};
use skiff_network_policy::{Counters, denied_counter, rule_counter};

use super::answer::{ConnectionReport, Endpoint, PolicyCheck};
use super::resolve::DnsLookup;
use super::{ConnectionExplainer, Destination};
use crate::skiffctl::shared::connect::warn;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors;

/// The maximum number of endpoints whose sockets are checked.
const MAX_CHECKED_SOCKETS: usize = 12;
/// The timeout for fetching a node's packet counters. They count the packets that NetworkPolicies
/// have allowed or denied. The timeout is short, because `why connect` can tell without the
/// counters whether a connection is allowed.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(700);

/// The NetworkPolicy packet counters of each node that responded, by node name.
type CountersByNode<'a> = BTreeMap<&'a str, Counters>;

impl ConnectionExplainer<'_> {
    /// Checks the DNS query that the client `pod` sends before it connects, and adds the result to
    /// `answer`.
    pub(super) fn check_dns_query(
        &self,
        pod: &Value,
        lookup: DnsLookup,
        counters: &CountersByNode<'_>,
        answer: &mut ConnectionReport,
    ) {
        if lookup == DnsLookup::None {
            return;
        }
        // Check the client's DNS query against its egress NetworkPolicies. If the IP address of
        // cluster DNS is unknown, use `0.0.0.0` in its place. A rule can then allow the query only
        // with selectors, or with an `ipBlock` that covers all addresses.
        let peer_address =
            self.cluster_dns_address().map_or(Ipv4Addr::UNSPECIFIED.into(), |dns| dns.ip());
        let dns = Pod::cluster_dns();
        let dns_query = Connection {
            pod: &self.client,
            direction: Direction::Egress,
            peer_address,
            peer: Some(&dns),
            protocol: Protocol::Udp,
            port: 53,
        };
        let mut check = self.check_network_policies(&dns_query, counters);
        let policy = text(&pod["spec"]["dnsPolicy"]);
        let servers = items(&pod["spec"]["dnsConfig"]["nameservers"]);
        if matches!(policy, "Default" | "None")
            && !servers.iter().any(|server| text(server).parse() == Ok(peer_address))
        {
            if lookup == DnsLookup::Outside {
                return;
            }
            let reason = format!("dnsPolicy {policy} does not use cluster DNS");
            check = PolicyCheck { allowed: false, reason, packets: None, ..check };
            answer.add_advice("Set the pod's dnsPolicy to ClusterFirst.".into());
        } else if !check.allowed {
            answer.add_advice(DNS_REMEDY.into());
        }
        answer.dns = Some(check);
    }

    /// Checks the connection to one server against the client's egress rules, the server's ingress
    /// rules and the mesh.
    pub(super) fn check_policies_for_endpoint(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        socket: Listening,
        counters: &CountersByNode<'_>,
    ) -> anyhow::Result<Endpoint> {
        if address.ip().is_loopback() {
            return Ok(Endpoint { address, allowed: true, checks: Vec::new(), socket });
        }
        let client = &self.client;
        let dns = Pod::cluster_dns();
        let server = if Some(address) == self.cluster_dns_address() {
            Some(&dns)
        } else {
            self.pod_at_address(address.ip())
        };
        let source = client
            .addresses
            .iter()
            .find(|client_address| client_address.is_ipv4() == address.is_ipv4());
        let source = *source.with_context(|| {
            format!("pod {} has no address of the same IP family as {address}", client.name)
        })?;
        let direction = Direction::Egress;
        let peer_address = address.ip();
        let port = address.port();
        let egress =
            Connection { pod: client, direction, peer_address, peer: server, protocol, port };
        let mut checks = vec![self.check_network_policies(&egress, counters)];
        // Cluster DNS runs in no pod and has no ingress rules.
        if let Some(pod) = server.filter(|pod| !pod.node.is_empty()) {
            let direction = Direction::Ingress;
            let peer = Some(client);
            let ingress = Connection { pod, direction, peer_address: source, peer, ..egress };
            checks.push(self.check_network_policies(&ingress, counters));
            let verdict = self
                .mesh
                .as_ref()
                .and_then(|mesh| mesh.admit(source, address, self.request.as_ref()));
            checks.extend(verdict.map(|verdict| {
                let (allowed, reason) = match protocol {
                    Protocol::Tcp => verdict,
                    _ => (true, "plain: the mesh protects only TCP".into()),
                };
                PolicyCheck {
                    pod: pod.name.to_string(),
                    direction: "mesh".into(),
                    allowed,
                    reason,
                    packets: None,
                }
            }));
        }
        Ok(Endpoint { address, allowed: checks.iter().all(|check| check.allowed), checks, socket })
    }

    fn check_network_policies(
        &self,
        connection: &Connection<'_>,
        counters: &CountersByNode<'_>,
    ) -> PolicyCheck {
        let &Connection { pod, direction, peer, .. } = connection;
        let counted = |counter: &str| counters.get(&*pod.node)?.get(counter).copied();
        let (allowed, reason, packets) = match self.view.decide(connection) {
            _ if peer.is_some_and(|peer| peer.name == pod.name) => {
                (true, "a pod always reaches itself".to_owned(), None)
            }
            Verdict::NotIsolated => (true, "no policy isolates the pod".to_owned(), None),
            Verdict::Allowed(policy, index) => {
                let packets = counted(&rule_counter(&policy, direction, index));
                (true, format!("policy {policy}, rule spec.{direction}[{index}]"), packets)
            }
            Verdict::Denied(policies) => {
                let packets = counted(&denied_counter(&pod.name, direction));
                let policies: Vec<_> = policies.iter().map(Name::to_string).collect();
                (false, format!("no rule matches in {}", policies.join(", ")), packets)
            }
        };
        PolicyCheck {
            pod: pod.name.to_string(),
            direction: direction.to_string(),
            allowed,
            reason,
            packets,
        }
    }

    /// Fetches the packet counters from the nodes of the client and the servers. A node is queried
    /// only if a NetworkPolicy isolates its pod.
    pub(super) async fn fetch_packet_counters(
        &self,
        servers: &[SocketAddr],
        protocol: Protocol,
    ) -> CountersByNode<'_> {
        let servers = servers
            .iter()
            .filter_map(|server| Some((self.pod_at_address(server.ip())?, Direction::Ingress)));
        let isolated =
            servers.chain([(&self.client, Direction::Egress)]).filter(|&(pod, direction)| {
                let peer_address = self.client.addresses[0];
                let any_connection =
                    Connection { pod, direction, peer_address, peer: None, protocol, port: 0 };
                !self.sees_only_one_namespace
                    && self.view.decide(&any_connection) != Verdict::NotIsolated
            });
        let nodes = BTreeSet::from_iter(isolated.map(|(pod, _)| &*pod.node));
        let requests = join_all(nodes.into_iter().map(|node| async move {
            let path = format!("/api/v1/nodes/{node}/proxy/networkPolicyCounters");
            let answer = tokio::time::timeout(COUNTERS_TIMEOUT, self.session.get(&path)).await;
            let answer =
                answer.context("the node did not respond in time").and_then(|answer| answer);
            let answer = answer.map_err(|error| {
                warn(&format!("cannot get the packet counters from node {node}: {error}"))
            });
            let mut counters = serde_json::from_value(answer.ok()?).ok()?;
            self.view.add_cached(node, &mut counters);
            Some((node, counters))
        }));
        requests.await.into_iter().flatten().collect()
    }

    /// Asks the API server whether a process in a pod listens at `address`. If that cannot be found
    /// out, the returned value contains the reason.
    ///
    /// `index` is the position of `address` among the destination's endpoints. Only the first
    /// `MAX_CHECKED_SOCKETS` endpoints are checked.
    pub(super) async fn fetch_socket_state(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        index: usize,
    ) -> Listening {
        let request = async {
            anyhow::ensure!(
                index < MAX_CHECKED_SOCKETS,
                "only the first {MAX_CHECKED_SOCKETS} endpoints are checked"
            );
            anyhow::ensure!(protocol != Protocol::Sctp, "SCTP sockets cannot be checked");
            let pod = self
                .pod_at_address(address.ip())
                .context("this is not the pod address of any known pod")?
                .name
                .to_string();
            let (namespace, name) = pod.split_once('/').unwrap_or_default();
            let protocol = if protocol == Protocol::Udp { "UDP" } else { "TCP" };
            let path = format!(
                "/skiff/socket?namespace={namespace}&name={name}&protocol={protocol}&address={}",
                percent_encode(&address.to_string())
            );
            Ok(serde_json::from_value(self.session.get(&path).await?)?)
        };
        request.await.unwrap_or_else(|error| Listening {
            reason: errors::format_without_error_prefix(&error),
            ..Listening::default()
        })
    }

    /// Returns suggestions for making the connection to `endpoint` work. There is one for each
    /// NetworkPolicy check that denies the connection. Another may be added if no process listens
    /// on the endpoint's port.
    pub(super) fn advice_for_endpoint(
        &self,
        endpoint: &Endpoint,
        to: &Destination<'_>,
    ) -> Vec<String> {
        let Endpoint { address, checks, socket, .. } = endpoint;
        let port = address.port();
        let is_translated = address.port() != to.port;
        let remark =
            if is_translated { " Policies see the pod's port, not the Service's." } else { "" };
        let namespace_prefix = format!("{}/", self.session.namespace);
        let crosses_namespaces =
            checks.iter().any(|check| !check.pod.starts_with(&namespace_prefix));
        let namespace_remark = if crosses_namespaces {
            " A peer in another namespace needs a namespaceSelector."
        } else {
            ""
        };
        let denied = checks.iter().filter(|check| !check.allowed && check.direction != "mesh");
        let mut remedies = Vec::from_iter(denied.map(|PolicyCheck { direction, .. }| {
            let peer = if direction == "egress" { "to the server" } else { "from the client" };
            format!(
                "To allow it, add an {direction} rule for port {port} \
                 {peer}.{remark}{namespace_remark}"
            )
        }));
        if socket.open == Some(false) && address.ip().is_loopback() {
            remedies.push(format!(
                "{} is the pod itself. To reach another pod, use the name of its Service.",
                to.host
            ));
        } else {
            remedies.extend(socket.advice.clone());
        }
        remedies
    }
}
