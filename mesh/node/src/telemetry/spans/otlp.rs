//! Encodes spans as JSON for the OpenTelemetry Protocol (OTLP), and sends them to a collector.

use std::error::Error;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::Body;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Uri};
use serde_json::{Value, json};
use skiff_diagnosis::mesh::Side;
use skiff_diagnosis::mesh::tap::Event;
use skiff_diagnosis::otlp::attribute;
use skiff_http::{Stream, Trust};
use tokio::net::TcpStream;

use super::context::{self, SpanIds};

const TRACES_PATH: &str = "/v1/traces";
const KIND_SERVER: u8 = 2;
const KIND_CLIENT: u8 = 3;
const STATUS_ERROR: u8 = 2;

static TLS_CLIENT_CONFIG: LazyLock<Arc<rustls::ClientConfig>> = LazyLock::new(|| {
    skiff_http::client_config(Trust::bundle(skiff_http::system_certificates()), None, &[]).into()
});

pub(super) struct RequestTraceSpan {
    pub(super) ids: SpanIds,
    pub(super) event: Event,
    pub(super) elapsed: Duration,
}

pub(super) async fn post_spans(
    url: &Uri,
    spans: Vec<RequestTraceSpan>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let authority = url.authority().ok_or("the collector's URL has no host")?;
    let is_tls = url.scheme_str() == Some("https");
    let host = authority.host();
    let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let mut stream: Box<dyn Stream> = Box::new(TcpStream::connect(format!("{host}:{port}")).await?);
    if is_tls {
        let name = skiff_http::server_name(host)?;
        stream = Box::new(skiff_http::connect_tls(TLS_CLIENT_CONFIG.clone(), name, stream).await?);
    }
    let spans =
        Vec::from_iter(spans.into_iter().map(|span| encode_span(span).to_string())).join(",");
    let base = url.path().trim_end_matches('/').trim_end_matches(TRACES_PATH);
    let mut request = Request::post([base, TRACES_PATH].concat())
        .header(HOST, authority.as_str())
        .header(CONTENT_TYPE, "application/json")
        .body(Body::from(format!("{{\"resourceSpans\":[{spans}]}}")))?;
    // This HTTP request sends spans to the tracing collector. Add a header that turns tracing off
    // for the request itself. Otherwise a collector in the mesh would cause an endless loop: each
    // such request would create a new span to send.
    context::start_trace(request.headers_mut(), false);
    let status = skiff_http::send_once(stream, request).await?.status();
    if status.is_success() { Ok(()) } else { Err(status.to_string().into()) }
}

fn encode_span(RequestTraceSpan { ids, event, elapsed }: RequestTraceSpan) -> Value {
    let labels = &event.labels;
    let http = event.http.unwrap_or_default();
    let end = event.time;
    let (kind, pod, remote) = match labels.reporter {
        Side::Source => (KIND_CLIENT, &event.source_pod, &labels.destination),
        Side::Destination => (KIND_SERVER, &event.destination_pod, &labels.source),
    };
    let [service, peer] = [labels.own(), remote].map(|object| {
        format!("{}.{}", object.name, object.namespace).trim_end_matches('.').to_owned()
    });
    let int_attribute =
        |key, value: u16| json!({"key": key, "value": {"intValue": value.to_string()}});
    let mut attributes = vec![
        attribute("http.request.method", &http.method),
        attribute("url.path", http.path.split('?').next().unwrap_or_default()),
        attribute("server.address", &http.host),
        attribute("peer.service", &peer),
        attribute("skiff.mesh.security", labels.security.as_str()),
        int_attribute("http.response.status_code", http.status),
    ];
    attributes.extend(
        http.grpc_status.map(|status| int_attribute("rpc.grpc.status_code", status.into())),
    );
    attributes
        .extend(labels.route.iter().map(|route| attribute("skiff.mesh.route", &route.to_string())));
    let span = json!({
        "traceId": format!("{:032x}", ids.trace),
        "spanId": format!("{:016x}", ids.span),
        "parentSpanId": ids.parent.map(|parent| format!("{parent:016x}")).unwrap_or_default(),
        "name": format!("{} {}", http.method, labels.destination.name),
        "kind": kind,
        "startTimeUnixNano": (end.as_nanosecond() - elapsed.as_nanos() as i128).to_string(),
        "endTimeUnixNano": end.as_nanosecond().to_string(),
        "attributes": attributes,
        "status": {
            "code": if event.error { STATUS_ERROR } else { 0 },
            "message": event.reason.unwrap_or_default(),
        },
    });
    let resource = [
        attribute("service.name", &service),
        attribute("k8s.namespace.name", &labels.own().namespace),
        attribute("k8s.pod.name", pod),
    ];
    let scope = json!({"scope": {"name": skiff_api::mesh::NAME}, "spans": [span]});
    json!({"resource": {"attributes": resource}, "scopeSpans": [scope]})
}
