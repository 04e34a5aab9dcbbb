//! The types of a tap, which is a live stream of the single requests and connections in the mesh.
//!
//! A tap never contains request bodies, response bodies or credentials.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Labels, Name, Side};

/// One line in the streamed response of `/skiff/mesh/tap`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    /// Describes a request that has finished, or a connection that was opened.
    Event(Box<Event>),
    /// Explains why some events are missing from the stream.
    Warning(String),
}

/// Describes one HTTP request, or one connection of a protocol other than HTTP.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Event {
    /// The time of the event, on the node's clock.
    pub time: Timestamp,
    /// The client's and the server's workload, the route, and whether the traffic was encrypted.
    pub labels: Labels,
    /// The name of the client's pod. It is empty if the client is not a pod.
    pub source_pod: String,
    /// The client's IP address.
    pub source_address: String,
    /// The name of the server's pod. It is empty if the server is not a pod.
    pub destination_pod: String,
    /// The server's IP address and port.
    pub destination_address: String,
    /// The details of the HTTP request, or `None` if the connection uses another protocol.
    pub http: Option<Http>,
    /// True if the request or connection failed or was rejected.
    pub error: bool,
    /// If the mesh proxy responded instead of the server, this field explains why.
    pub reason: Option<String>,
}

/// The details of an HTTP request and its response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Http {
    /// The request's HTTP method.
    pub method: String,
    /// The host name that the client specified in the request.
    pub host: String,
    /// The request's path and query. The values of the query parameters are hidden.
    pub path: String,
    /// The response's HTTP status code.
    pub status: u16,
    /// The response's gRPC status.
    pub grpc_status: Option<u8>,
    /// The time in milliseconds until the response's status and headers were available.
    pub latency_millis: f64,
    /// The length of the response's body.
    pub response_bytes: u64,
    /// The request's headers in the form `name: value`. Most values are hidden.
    pub request_headers: Vec<String>,
    /// The response's headers in the form `name: value`. Most values are masked, so that the user
    /// who watches the traffic sees no credentials.
    pub response_headers: Vec<String>,
}

/// Selects which requests and connections appear in a tap (a live stream of the mesh's traffic). An
/// empty field matches everything.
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
    /// Creates a filter from the query parameters of a request to `/skiff/mesh/tap`, which streams
    /// the mesh's live traffic. The function `parameter` returns the value of the parameter with a
    /// given name.
    pub fn new(parameter: &dyn Fn(&str) -> String) -> Self {
        let [namespace, target, from, to, method, path, errors] =
            ["namespace", "target", "from", "to", "method", "path", "errors"].map(parameter);
        Self { namespace, target, from, to, method, path, only_errors: errors == "true" }
    }

    /// Returns whether the user may watch the traffic that the pods in `namespace` report. The user
    /// is authorized only for this filter's namespace. If the filter's namespace is empty, the user
    /// is authorized for all namespaces.
    pub fn covers(&self, namespace: &str) -> bool {
        self.namespace.is_empty() || self.namespace == namespace
    }

    /// Returns whether an event meets all conditions of the filter. Events contain no credentials,
    /// so a user cannot guess credentials by trying different filters.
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
