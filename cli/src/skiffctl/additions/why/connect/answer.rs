//! Defines the result of `why connect`, and formats it as text.

use std::net::SocketAddr;

use serde::Serialize;
use skiff_diagnosis::facts::Listening;
use skiff_network_policy::Name;

use crate::skiffctl::shared::output::align_columns;

/// The result of `why connect`. `-o json` and `-o yaml` print it as it is.
#[derive(Default, Serialize)]
pub(super) struct ConnectionReport {
    /// The check of the client's DNS query, if the destination is a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) dns: Option<PolicyCheck>,
    pub(super) endpoints: Vec<Endpoint>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) routes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) notes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) advice: Vec<String>,
    /// The Service that the connection passes through, written as arguments for `skiffctl trace`.
    #[serde(skip)]
    pub(super) service: Option<String>,
}

/// One IP address and port that the client may reach, such as one pod behind a Service. Also says
/// whether the NetworkPolicies and the mesh allow the connection, and whether a process listens
/// there.
#[derive(Serialize)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) allowed: bool,
    pub(super) checks: Vec<PolicyCheck>,
    pub(super) socket: Listening,
}

/// The decision of one pod's policies about a connection, in one direction.
#[derive(Serialize)]
pub(super) struct PolicyCheck {
    pub(super) pod: String,
    pub(super) direction: String,
    pub(super) allowed: bool,
    pub(super) reason: String,
    pub(super) packets: Option<u64>,
}

impl ConnectionReport {
    /// Adds a piece of advice, unless the report already contains it.
    pub(super) fn add_advice(&mut self, advice: String) {
        if !self.advice.contains(&advice) {
            self.advice.push(advice);
        }
    }

    pub(super) fn render_as_text(&self, client: &Name, to: &str) -> String {
        let lines = |prefix: &str, all: &[String]| {
            String::from_iter(all.iter().map(|line| format!("{prefix}{line}\n")))
        };
        let head = ["ENDPOINT", "DIRECTION", "POD", "VERDICT", "PACKETS", "REASON"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(self.dns.iter().map(|check| check.table_row("DNS")));
        for Endpoint { address, checks, socket, .. } in &self.endpoints {
            let address = address.to_string();
            rows.extend(checks.iter().map(|check| check.table_row(&address)));
            let verdict = socket
                .open
                .map_or("not checked", |is_open| if is_open { "open" } else { "closed" });
            let pod = checks.get(1).map_or("-", |ingress| &ingress.pod);
            rows.push(
                [&*address, "socket", pod, verdict, "-", &socket.reason]
                    .map(str::to_owned)
                    .to_vec(),
            );
        }
        let head = self.summary_sentence(client, to)
            + "\n"
            + &lines("Route: ", &self.routes)
            + &lines("", &self.notes);
        let table = if rows.len() > 1 { align_columns(&rows) } else { String::new() };
        let parts = [head, table, lines("→ ", &self.advice)];
        Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n")
    }

    fn summary_sentence(&self, client: &Name, to: &str) -> String {
        let allowed = || self.endpoints.iter().filter(|endpoint| endpoint.allowed);
        let working = allowed().filter(|endpoint| endpoint.socket.open != Some(false)).count();
        match (self.endpoints.len(), allowed().count(), working) {
            (1.., 0, _) => format!("Pod {client} may not connect to {to}."),
            _ if self.dns.as_ref().is_some_and(|dns| !dns.allowed) => {
                format!("Pod {client} cannot connect to {to}: it cannot resolve the name with DNS.")
            }
            (0, ..) if self.routes.is_empty() => format!(
                "Not checked whether pod {client} reaches {to}: the name is not a Service that \
                 you can see. Specify the destination's IP address instead."
            ),
            (0, ..) => format!("The routes of pod {client} for {to} lead to no pod."),
            (.., 0) => format!("Pod {client} cannot connect to {to}: nothing listens there."),
            (all, ..)
                if all == working && allowed().all(|endpoint| endpoint.socket.open.is_none()) =>
            {
                format!("Pod {client} may connect to {to}. Not checked whether anything listens.")
            }
            (all, ..) if all == working => format!("Pod {client} may connect to {to}."),
            (all, ..) => {
                format!("Pod {client} may connect to {working} of {all} endpoints of {to}.")
            }
        }
    }
}

impl PolicyCheck {
    fn table_row(&self, endpoint: &str) -> Vec<String> {
        let verdict = if self.allowed { "allowed" } else { "denied" };
        let packets = self.packets.map_or("-".to_owned(), |packets| packets.to_string());
        [endpoint, &self.direction, &self.pod, verdict, &packets, &self.reason]
            .map(str::to_owned)
            .to_vec()
    }
}
