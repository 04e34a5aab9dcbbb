//! Taps: live descriptions of single requests and connections, without bodies or credentials.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Labels, Name, Side};

/// One line of `/skiff/mesh/tap`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    /// A request has ended, or a connection has begun.
    Event(Box<Event>),
    /// The reason why events are missing.
    Warning(String),
}

/// A request, or a connection of another protocol.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Event {
    /// The time by the node's clock.
    pub time: Timestamp,
    /// Workloads, route and protection.
    pub labels: Labels,
    /// The client's pod, if it is one.
    pub source_pod: String,
    /// The client's IP address.
    pub source_address: String,
    /// The server's pod, if it is one.
    pub destination_pod: String,
    /// The server's IP address and port.
    pub destination_address: String,
    /// Absent for other protocols.
    pub http: Option<Http>,
    /// It counts as a failure or as a refusal.
    pub error: bool,
    /// The reason why the mesh answered in place of the server.
    pub reason: Option<String>,
}

/// A request and its response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Http {
    /// The method.
    pub method: String,
    /// The host that the client named.
    pub host: String,
    /// The path, and the names of the query's parameters.
    pub path: String,
    /// The response's status.
    pub status: u16,
    /// The response's gRPC status.
    pub grpc_status: Option<u8>,
    /// The time until the head of the response.
    pub latency_millis: f64,
    /// The length of the response's body.
    pub response_bytes: u64,
    /// `name: value`, with most values hidden.
    pub request_headers: Vec<String>,
    /// `name: value`, with most values hidden.
    pub response_headers: Vec<String>,
}

/// The conditions of a tap. An empty one always holds.
#[derive(Debug)]
pub struct Filter {
    namespace: String,
    target: String,
    from: String,
    to: String,
    method: String,
    path: String,
    only_errors: bool,
}

impl Filter {
    /// Reads the parameters of a query.
    pub fn new(parameter: &dyn Fn(&str) -> String) -> Self {
        let [namespace, target, from, to, method, path, errors] =
            ["namespace", "target", "from", "to", "method", "path", "errors"].map(parameter);
        Self { namespace, target, from, to, method, path, only_errors: errors == "true" }
    }

    /// Tests whether the pods of a namespace report to this tap. The user's right ends there.
    pub fn covers(&self, namespace: &str) -> bool {
        self.namespace.is_empty() || self.namespace == namespace
    }

    /// Tests an event. It has no credentials, so conditions cannot be used to guess them.
    pub fn matches(&self, event: &Event) -> bool {
        let labels = &event.labels;
        let side_matches = |pattern: &str, side| {
            let (workload, pod) = match side {
                Side::Source => (&labels.source, &event.source_pod),
                Side::Destination => (&labels.destination, &event.destination_pod),
            };
            workload.matches(pattern) || Name::new("", "Pod", pod).matches(pattern)
        };
        let route_matches = |pattern: &str| {
            pattern.contains('/')
                && labels.route.as_ref().is_some_and(|route| route.matches(pattern))
        };
        let (method, path) =
            event.http.as_ref().map_or(("", ""), |http| (&http.method, &http.path));
        self.covers(&labels.own().namespace)
            && (side_matches(&self.target, labels.reporter) || route_matches(&self.target))
            && side_matches(&self.from, Side::Source)
            && (side_matches(&self.to, Side::Destination) || route_matches(&self.to))
            && (self.method.is_empty() || self.method.eq_ignore_ascii_case(method))
            && path.starts_with(&self.path)
            && (event.error || !self.only_errors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_and_target_select_the_end_that_reports() {
        let labels = Labels {
            source: Name::new("front", "Deployment", "web"),
            destination: Name::new("back", "StatefulSet", "db"),
            route: Some(Name::new("back", "Service", "data")),
            ..Labels::default()
        };
        let http = Some(Http { method: "GET".into(), path: "/a/b".into(), ..Http::default() });
        let event = Event { labels, source_pod: "web-1".into(), http, ..Event::default() };
        for (key, matching, other) in [
            ("namespace", "front", "back"),
            ("target", "web", "db"),
            ("target", "Pod/web-1", "Pod/web"),
            ("from", "deployment/web", "job/web"),
            ("to", "db", "web"),
            ("to", "Service/data", "Service/db"),
            ("method", "get", "PUT"),
            ("path", "/a", "/b"),
            ("errors", "false", "true"),
        ] {
            let verdicts = [matching, other].map(|value| {
                Filter::new(&|name| if name == key { value } else { "" }.into()).matches(&event)
            });
            assert_eq!(verdicts, [true, false], "{key}");
        }
    }
}
