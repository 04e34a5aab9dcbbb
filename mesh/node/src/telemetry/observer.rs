//! Observes either the inbound or the outbound traffic of one pod, and records it as metrics, tap
//! events and spans.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http::request::Parts;
use skiff_diagnosis::mesh::tap::{Event, Http};
use skiff_gateway_dataplane::telemetry::observer::{Flow, Memo, Observer, Outcome, Totals};
use skiff_mesh_identity::directory::Workload;

use crate::telemetry::sighting::{self, ClientAndServer, TrafficOutcome};
use crate::telemetry::spans::SpanIds;
use crate::telemetry::{Side, Telemetry, redact};

struct PodObserver {
    telemetry: Arc<Telemetry>,
    side: Side,
    /// The record of the pod whose traffic is measured. It is kept here because a connection can
    /// stay open after the pod has been removed from the proxy's cache of pods.
    cached_pod: OnceLock<Arc<Workload>>,
    /// A record with only the pod's namespace and name. It is used until the API server has
    /// reported the pod to the proxy.
    placeholder_pod: Workload,
}

/// The details of a request that are kept until it finishes. They are needed for a tracing span, or
/// for a user who is watching the requests live.
struct RequestDetails {
    http: Http,
    span: Option<SpanIds>,
}

impl Telemetry {
    /// Returns an observer for a pod. With `Side::Source` it observes the calls that the pod makes,
    /// and with `Side::Destination` the calls that the pod receives.
    pub(crate) fn observer(
        self: &Arc<Self>,
        namespace: &str,
        pod: &str,
        side: Side,
    ) -> Arc<dyn Observer> {
        let placeholder_pod = Workload {
            namespace: namespace.to_owned(),
            name: pod.to_owned(),
            owner_kind: "Pod".to_owned(),
            owner: pod.to_owned(),
            ..Workload::default()
        };
        Arc::new(PodObserver {
            telemetry: self.clone(),
            side,
            cached_pod: OnceLock::new(),
            placeholder_pod,
        })
    }
}

impl Observer for PodObserver {
    /// Called when a request starts. Returns the details that must be kept until it finishes.
    fn begin(&self, head: &mut Parts) -> Option<Memo> {
        let span = self.telemetry.spans.begin_span(&mut head.headers);
        let needs_details = span.is_some()
            || self.telemetry.taps.any_covers_namespace(&self.placeholder_pod.namespace);
        needs_details.then(|| {
            Box::new(RequestDetails { http: redact::describe_request(head), span }) as Memo
        })
    }

    /// Records a finished request in the metrics, the live request streams and the tracing spans.
    fn request(&self, flow: Flow<'_>, outcome: Outcome<'_>) {
        let Telemetry { series, taps, spans, .. } = &*self.telemetry;
        let remote_pod = self.remote_pod(flow);
        let verdict = TrafficOutcome::from_outcome(&outcome);
        let ends = self.describe_client_and_server(remote_pod.as_deref(), flow);
        let notes = outcome.notes;
        let status = outcome.status.as_u16();
        let grpc_status = notes.grpc_status;
        let latency = notes.latency.unwrap_or(outcome.elapsed);
        series.record_request(&ends.key, (status, grpc_status), verdict, latency, Instant::now());

        let Some(Ok(details)) = notes.memo.map(|memo| memo.downcast::<RequestDetails>()) else {
            return;
        };
        let response_headers = notes.response_headers.as_deref().map(redact::header_lines);
        let http = Some(Http {
            status,
            grpc_status,
            latency_millis: latency.as_micros() as f64 / 1e3,
            response_bytes: outcome.sent_bytes,
            response_headers: response_headers.unwrap_or_default(),
            ..details.http
        });
        let error = verdict != TrafficOutcome::Success;
        let event = Event { http, error, ..new_traffic_event(&ends, outcome.reason) };
        taps.publish(&event);
        if let Some(ids) = details.span {
            spans.finish_span(ids, event, outcome.elapsed);
        }
    }

    fn stream(&self, flow: Flow<'_>, refusal: Option<&str>) -> Arc<Totals> {
        let remote_pod = self.remote_pod(flow);
        let ends = self.describe_client_and_server(remote_pod.as_deref(), flow);
        if self.telemetry.taps.any_covers_namespace(&self.placeholder_pod.namespace) {
            self.telemetry.taps.publish(&new_traffic_event(&ends, refusal));
        }
        self.telemetry.series.record_connection(&ends.key, refusal.is_some(), Instant::now())
    }
}

impl PodObserver {
    fn local_pod(&self) -> &Workload {
        if let Some(pod) = self.cached_pod.get() {
            return pod;
        }
        let placeholder = &self.placeholder_pod;
        match self.telemetry.directory.pod(&placeholder.namespace, &placeholder.name) {
            Some(pod) => self.cached_pod.get_or_init(|| pod).as_ref(),
            None => placeholder,
        }
    }

    fn remote_pod(&self, flow: Flow<'_>) -> Option<Arc<Workload>> {
        self.telemetry.directory.get(match self.side {
            Side::Source => sighting::destination_address(flow)?.ip(),
            Side::Destination => flow.peer.address,
        })
    }

    fn describe_client_and_server<'a>(
        &'a self,
        remote_pod: Option<&'a Workload>,
        flow: Flow<'a>,
    ) -> ClientAndServer<'a> {
        match self.side {
            Side::Source => {
                ClientAndServer::for_outbound_traffic(self.local_pod(), remote_pod, flow)
            }
            Side::Destination => {
                ClientAndServer::for_inbound_traffic(self.local_pod(), remote_pod, flow)
            }
        }
    }
}

fn new_traffic_event(ends: &ClientAndServer<'_>, reason: Option<&str>) -> Event {
    Event {
        time: jiff::Timestamp::now(),
        labels: ends.key.labels(),
        source_pod: ends.pod_names[0].into(),
        source_address: ends.from.to_string(),
        destination_pod: ends.pod_names[1].into(),
        destination_address: ends.to.map(|to| to.to_string()).unwrap_or_default(),
        http: None,
        error: reason.is_some(),
        reason: reason.map(redact::error_text),
    }
}
