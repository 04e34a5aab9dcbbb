//! The observer of one pod's traffic in one direction.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use http::request::Parts;
use skiff_gateway::telemetry::observer::{Flow, Memo, Observer, Outcome, Totals};
use skiff_mesh_identity::directory::Workload;
use skiff_observability::mesh::tap::{Event, Http};

use crate::sighting::{self, Sighting, Verdict};
use crate::spans::Ids;
use crate::{Side, Telemetry, redact};

struct OfPod {
    telemetry: Arc<Telemetry>,
    side: Side,
    /// Kept, because connections outlive a pod's entry in the directory.
    known: OnceLock<Arc<Workload>>,
    /// Stands in until the directory has the pod.
    bare: Workload,
}

/// A request that a tap or a span describes.
struct Followed {
    http: Http,
    span: Option<Ids>,
}

impl Telemetry {
    /// Returns the observer for the calls of a pod, or for the calls to it.
    pub fn observer(self: &Arc<Self>, namespace: &str, pod: &str, side: Side) -> Arc<dyn Observer> {
        let [namespace, name, owner_kind, owner] = [namespace, pod, "Pod", pod].map(str::to_owned);
        let bare = Workload { namespace, name, owner_kind, owner, ..Workload::default() };
        Arc::new(OfPod { telemetry: self.clone(), side, known: OnceLock::new(), bare })
    }
}

impl Observer for OfPod {
    fn begin(&self, head: &mut Parts) -> Option<Memo> {
        let span = self.telemetry.spans.begin(&mut head.headers);
        let is_followed = span.is_some() || self.telemetry.taps.cover(&self.bare.namespace);
        is_followed.then(|| Box::new(Followed { http: redact::request(head), span }) as Memo)
    }

    fn request(&self, flow: Flow<'_>, outcome: Outcome<'_>) {
        let Telemetry { series, taps, spans, .. } = &*self.telemetry;
        let other = self.other(flow);
        let verdict = Verdict::of(&outcome);
        let seen = self.sighting(other.as_deref(), flow);
        let notes = outcome.notes;
        let status = outcome.status.as_u16();
        let grpc_status = notes.grpc_status;
        let latency = notes.latency.unwrap_or(outcome.elapsed);
        series.request(&seen.key, (status, grpc_status), verdict, latency, Instant::now());

        let Some(Ok(followed)) = notes.memo.map(|memo| memo.downcast::<Followed>()) else { return };
        let response_headers = notes.response_headers.as_deref().map(redact::headers);
        let http = Some(Http {
            status,
            grpc_status,
            latency_millis: latency.as_micros() as f64 / 1e3,
            response_bytes: outcome.sent_bytes,
            response_headers: response_headers.unwrap_or_default(),
            ..followed.http
        });
        let error = verdict != Verdict::Success;
        let event = Event { http, error, ..event(&seen, outcome.reason) };
        taps.publish(&event);
        if let Some(ids) = followed.span {
            spans.finish(ids, event, outcome.elapsed);
        }
    }

    fn stream(&self, flow: Flow<'_>, refusal: Option<&str>) -> Arc<Totals> {
        let other = self.other(flow);
        let seen = self.sighting(other.as_deref(), flow);
        if self.telemetry.taps.cover(&self.bare.namespace) {
            self.telemetry.taps.publish(&event(&seen, refusal));
        }
        self.telemetry.series.stream(&seen.key, refusal.is_some(), Instant::now())
    }
}

impl OfPod {
    fn own(&self) -> &Workload {
        let known = self.known.get().or_else(|| {
            let found = self.telemetry.directory.pod(&self.bare.namespace, &self.bare.name)?;
            Some(self.known.get_or_init(|| found))
        });
        known.map_or(&self.bare, Arc::as_ref)
    }

    fn other(&self, flow: Flow<'_>) -> Option<Arc<Workload>> {
        self.telemetry.directory.get(match self.side {
            Side::Source => sighting::destination(flow)?.ip(),
            Side::Destination => flow.peer.address,
        })
    }

    fn sighting<'a>(&'a self, other: Option<&'a Workload>, flow: Flow<'a>) -> Sighting<'a> {
        match self.side {
            Side::Source => Sighting::outbound(self.own(), other, flow),
            Side::Destination => Sighting::inbound(self.own(), other, flow),
        }
    }
}

fn event(seen: &Sighting<'_>, reason: Option<&str>) -> Event {
    Event {
        time: jiff::Timestamp::now(),
        labels: seen.key.labels(),
        source_pod: seen.pods[0].into(),
        source_address: seen.from.to_string(),
        destination_pod: seen.pods[1].into(),
        destination_address: seen.to.map(|to| to.to_string()).unwrap_or_default(),
        http: None,
        error: reason.is_some(),
        reason: reason.map(redact::reason),
    }
}
