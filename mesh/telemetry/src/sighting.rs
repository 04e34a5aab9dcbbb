//! The two ends of a request or connection. Pure, and without allocations.
//!
//! All names come from objects and certificates, so no request can make up a series.

use std::net::{IpAddr, SocketAddr};

use skiff_api::{gateway, mesh};
use skiff_gateway::table::Address;
use skiff_gateway::telemetry::observer::{Flow, Outcome};
use skiff_mesh_identity::directory::Workload;
use skiff_observability::mesh::{Labels, Name, Security, Side};

/// UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];
const OUTSIDE: Party<'_> = Party { name: ["", "", "outside"], account: "" };

pub(crate) struct CallEnds<'a> {
    pub(crate) key: SeriesKey<'a>,
    /// Source and destination; empty for an end that is no pod.
    pub(crate) pod_names: [&'a str; 2],
    pub(crate) from: IpAddr,
    pub(crate) to: Option<SocketAddr>,
}

/// The borrowed form of [`Labels`].
#[derive(Clone, Copy, Hash)]
pub(crate) struct SeriesKey<'a> {
    reporter: Side,
    /// Source and destination.
    ends: [Party<'a>; 2],
    route: Option<[&'a str; 3]>,
    security: Security,
}

#[derive(Clone, Copy, Hash)]
struct Party<'a> {
    /// Namespace, kind and name.
    name: [&'a str; 3],
    account: &'a str,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Success,
    /// A server's error, or a client that gave up waiting.
    Failure,
    /// A guard of the mesh has answered.
    Refusal,
}

impl<'a> CallEnds<'a> {
    /// Describes a call of `local_pod`. `server` is the pod at the endpoint.
    pub(crate) fn outbound(
        local_pod: &'a Workload,
        server: Option<&'a Workload>,
        flow: Flow<'a>,
    ) -> Self {
        let route = flow.route.filter(|route| !route.name.is_empty());
        let route = route.map(|route| [&*route.namespace, route.kind, &*route.name]);
        let unknown_server = route.map_or(OUTSIDE, |name| Party { name, account: "" });
        let security = match (flow.endpoint, server) {
            (None, _) => Security::Unsent,
            (_, Some(server)) if server.is_member => Security::Mutual,
            _ => Security::Plain,
        };
        let ends = [Party::from_pod(local_pod), server.map_or(unknown_server, Party::from_pod)];
        let key = SeriesKey::new(Side::Source, ends, route, security);
        let pod_names = [&*local_pod.name, server.map_or("", |pod| &pod.name)];
        Self { key, pod_names, from: flow.peer.address, to: destination_address(flow) }
    }

    /// Describes a call to `local_pod`. `client` is the pod at the source address; a certificate
    /// overrules it.
    pub(crate) fn inbound(
        local_pod: &'a Workload,
        client: Option<&'a Workload>,
        flow: Flow<'a>,
    ) -> Self {
        let spiffe_id = flow.peer.identity.as_deref();
        let proven_account = spiffe_id.and_then(|id| id.split_once("/ns/")?.1.split_once("/sa/"));
        let client = client
            .filter(|pod| proven_account.is_none_or(|id| id == (&*pod.namespace, &*pod.account)));
        let source = match (client, proven_account) {
            (Some(client), _) => Party::from_pod(client),
            (None, Some(id @ (namespace, account))) => {
                let is_gateway = id == (gateway::NAMESPACE, gateway::NAME);
                let kind = if is_gateway { "DaemonSet" } else { "ServiceAccount" };
                Party { name: [namespace, kind, account], account }
            }
            (None, None) => OUTSIDE,
        };
        let security = if proven_account.is_some() { Security::Mutual } else { Security::Plain };
        let key =
            SeriesKey::new(Side::Destination, [source, Party::from_pod(local_pod)], None, security);
        let pod_names = [client.map_or("", |pod| &pod.name), &*local_pod.name];
        Self { key, pod_names, from: flow.peer.address, to: flow.peer.destination }
    }
}

/// The endpoint, or else the address that the client dialled.
pub(crate) fn destination_address(flow: Flow<'_>) -> Option<SocketAddr> {
    match flow.endpoint {
        Some(Address::Ip(address)) => Some(*address),
        _ => flow.peer.destination,
    }
}

impl<'a> SeriesKey<'a> {
    /// Only mutual TLS proves accounts. Keys must not differ in anything that their labels lack.
    fn new(
        reporter: Side,
        ends: [Party<'a>; 2],
        route: Option<[&'a str; 3]>,
        security: Security,
    ) -> Self {
        let is_proven = security == Security::Mutual;
        let ends = if is_proven { ends } else { ends.map(|end| Party { account: "", ..end }) };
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

    /// The namespace of the reporting pod.
    pub(crate) fn reporter_namespace(&self) -> &'a str {
        self.ends[usize::from(self.reporter == Side::Destination)].name[0]
    }

    /// The key under which a namespace's traffic counts once there are too many series.
    pub(crate) fn overflow_key(&self) -> Self {
        let other = Party { name: [self.reporter_namespace(), "", "other"], account: "" };
        Self { ends: [other; 2], route: None, ..*self }
    }
}

impl<'a> Party<'a> {
    fn from_pod(pod: &'a Workload) -> Self {
        Self { name: [&pod.namespace, &pod.owner_kind, &pod.owner], account: &pod.account }
    }
}

impl Verdict {
    pub(crate) fn from_outcome(outcome: &Outcome<'_>) -> Self {
        match (outcome.status.as_u16(), outcome.notes.grpc_status) {
            (401 | 403 | 429, _) if outcome.reason.is_some() => Self::Refusal,
            (499.., _) => Self::Failure,
            (_, Some(status)) if GRPC_SERVER_ERRORS.contains(&status) => Self::Failure,
            _ => Self::Success,
        }
    }
}
