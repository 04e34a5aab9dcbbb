//! Identifies the client and the server of a request or connection. This module does no I/O, and
//! identifies both without allocating memory.
//!
//! All names come from API objects and certificates. So a client cannot create new metric series
//! through the content of its requests.

use std::net::{IpAddr, SocketAddr};

use skiff_api::{gateway, mesh};
use skiff_diagnosis::mesh::{Labels, Name, Security, Side};
use skiff_gateway_dataplane::table::Address;
use skiff_gateway_dataplane::telemetry::observer::{Flow, Outcome};
use skiff_mesh_identity::directory::Workload;

/// The gRPC status codes that count as server errors: `UNKNOWN`, `DEADLINE_EXCEEDED`,
/// `UNIMPLEMENTED`, `INTERNAL`, `UNAVAILABLE` and `DATA_LOSS`.
const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];
const OUTSIDE: TrafficParticipant<'_> =
    TrafficParticipant { name: ["", "", "outside"], account: "" };

/// The client and the server of one observed request or connection.
pub(crate) struct ClientAndServer<'a> {
    pub(crate) key: SeriesKey<'a>,
    /// The names of the source pod and the destination pod. A name is empty if that end is not a
    /// known pod.
    pub(crate) pod_names: [&'a str; 2],
    pub(crate) from: IpAddr,
    pub(crate) to: Option<SocketAddr>,
}

/// The key that identifies a metric series. It has the same content as [`Labels`], but borrows its
/// strings.
#[derive(Clone, Copy, Hash)]
pub(crate) struct SeriesKey<'a> {
    reporter: Side,
    /// The client and the server of the counted traffic, in this order.
    ends: [TrafficParticipant<'a>; 2],
    route: Option<[&'a str; 3]>,
    security: Security,
}

#[derive(Clone, Copy, Hash)]
struct TrafficParticipant<'a> {
    /// The namespace, kind and name of the object that represents this client or server.
    name: [&'a str; 3],
    account: &'a str,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TrafficOutcome {
    Success,
    /// The server responded with an error, or the client gave up waiting.
    Failure,
    /// An access rule or a rate limit of the mesh rejected the call.
    Refusal,
}

impl<'a> ClientAndServer<'a> {
    /// Describes a call that `local_pod` makes. `server` is the pod at the chosen endpoint, if that
    /// pod is known.
    pub(crate) fn for_outbound_traffic(
        local_pod: &'a Workload,
        server: Option<&'a Workload>,
        flow: Flow<'a>,
    ) -> Self {
        let route = flow.route.filter(|route| !route.name.is_empty());
        let route = route.map(|route| [&*route.namespace, route.kind, &*route.name]);
        let unknown_server = route.map_or(OUTSIDE, |name| TrafficParticipant { name, account: "" });
        let security = match (flow.endpoint, server) {
            (None, _) => Security::Unsent,
            (_, Some(server)) if server.is_member => Security::Mutual,
            _ => Security::Plain,
        };
        let ends = [
            TrafficParticipant::from_pod(local_pod),
            server.map_or(unknown_server, TrafficParticipant::from_pod),
        ];
        let key = SeriesKey::new(Side::Source, ends, route, security);
        let pod_names = [&*local_pod.name, server.map_or("", |pod| &pod.name)];
        Self { key, pod_names, from: flow.peer.address, to: destination_address(flow) }
    }

    /// Identifies the client and the server of a request or connection that `local_pod` receives.
    ///
    /// `client` is the pod that has the source IP address. It is ignored if the sender's TLS
    /// certificate names a different ServiceAccount, because a certificate is more reliable than an
    /// address.
    pub(crate) fn for_inbound_traffic(
        local_pod: &'a Workload,
        client: Option<&'a Workload>,
        flow: Flow<'a>,
    ) -> Self {
        let spiffe_id = flow.peer.identity.as_deref();
        let proven_account = spiffe_id.and_then(|id| id.split_once("/ns/")?.1.split_once("/sa/"));
        let client = client
            .filter(|pod| proven_account.is_none_or(|id| id == (&*pod.namespace, &*pod.account)));
        let source = match (client, proven_account) {
            (Some(client), _) => TrafficParticipant::from_pod(client),
            (None, Some(id @ (namespace, account))) => {
                let is_gateway = id == (gateway::NAMESPACE, gateway::NAME);
                let kind = if is_gateway { "DaemonSet" } else { "ServiceAccount" };
                TrafficParticipant { name: [namespace, kind, account], account }
            }
            (None, None) => OUTSIDE,
        };
        let security = if proven_account.is_some() { Security::Mutual } else { Security::Plain };
        let key = SeriesKey::new(
            Side::Destination,
            [source, TrafficParticipant::from_pod(local_pod)],
            None,
            security,
        );
        let pod_names = [client.map_or("", |pod| &pod.name), &*local_pod.name];
        Self { key, pod_names, from: flow.peer.address, to: flow.peer.destination }
    }
}

/// Returns the address of the endpoint that the proxy chose. If there is no such address, returns
/// the address to which the client connected.
pub(crate) fn destination_address(flow: Flow<'_>) -> Option<SocketAddr> {
    match flow.endpoint {
        Some(Address::Ip(address)) => Some(*address),
        _ => flow.peer.destination,
    }
}

impl<'a> SeriesKey<'a> {
    /// Creates the key for counting the traffic between two workloads in the metrics.
    ///
    /// The key includes the ServiceAccounts only for mutual TLS, because only certificates prove
    /// them. The key must contain only data that also appears in the metric's labels. Otherwise two
    /// keys could have the same labels, and the metric would be reported twice.
    fn new(
        reporter: Side,
        ends: [TrafficParticipant<'a>; 2],
        route: Option<[&'a str; 3]>,
        security: Security,
    ) -> Self {
        let is_proven = security == Security::Mutual;
        let ends = if is_proven {
            ends
        } else {
            ends.map(|end| TrafficParticipant { account: "", ..end })
        };
        Self { reporter, ends, route, security }
    }

    pub(crate) fn labels(&self) -> Labels {
        let name = |[namespace, kind, name]: [&str; 3]| Name::new(namespace, kind, name);
        let [source_identity, destination_identity] = self.ends.map(|end| match end.account {
            "" => String::new(),
            account => mesh::spiffe_id(end.name[0], account),
        });
        Labels {
            reporter: self.reporter,
            source: name(self.ends[0].name),
            destination: name(self.ends[1].name),
            route: self.route.map(name),
            security: self.security,
            source_identity,
            destination_identity,
        }
    }

    /// Traffic is measured once for the client pod and once for the server pod. This key belongs to
    /// one of the two measurements. Returns the namespace of the measured pod.
    pub(crate) fn measured_pod_namespace(&self) -> &'a str {
        self.ends[usize::from(self.reporter == Side::Destination)].name[0]
    }

    /// Returns a fallback key that names both the client and the server "other". It is used when
    /// the metrics have too many label combinations. A namespace's traffic with new labels is then
    /// counted under this key.
    pub(crate) fn overflow_key(&self) -> Self {
        let other =
            TrafficParticipant { name: [self.measured_pod_namespace(), "", "other"], account: "" };
        Self { ends: [other; 2], route: None, ..*self }
    }
}

impl<'a> TrafficParticipant<'a> {
    fn from_pod(pod: &'a Workload) -> Self {
        Self { name: [&pod.namespace, &pod.owner_kind, &pod.owner], account: &pod.account }
    }
}

impl TrafficOutcome {
    pub(crate) fn from_outcome(outcome: &Outcome<'_>) -> Self {
        match (outcome.status.as_u16(), outcome.notes.grpc_status) {
            (401 | 403 | 429, _) if outcome.reason.is_some() => Self::Refusal,
            (499.., _) => Self::Failure,
            (_, Some(status)) if GRPC_SERVER_ERRORS.contains(&status) => Self::Failure,
            _ => Self::Success,
        }
    }
}
