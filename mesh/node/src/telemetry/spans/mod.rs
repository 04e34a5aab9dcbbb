//! Distributed tracing: records a client span and a server span for each sampled request.
//!
//! The settings come from the ConfigMap `kube-system/skiff-mesh`. If the ConfigMap specifies no
//! collector, tracing is off, and the headers of requests are not changed.

mod context;
mod otlp;

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub(crate) use context::SpanIds;
use http::{HeaderMap, Uri};
use kube::runtime::watcher::Config;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use skiff_api::mesh::{NAME, NAMESPACE};
use skiff_client::{Api, Change, Delays, Reflector, chain};
use skiff_diagnosis::mesh::tap::Event;
use skiff_mesh_identity::warn_seldom;
use tokio::sync::Notify;
use tracing::warn;

/// The maximum number of spans that wait for export. While the queue is full, new spans are
/// dropped.
const MAX_QUEUED_SPANS: usize = 1024;
/// The time for which spans are collected before they are exported as one batch.
const BATCH_DELAY: Duration = Duration::from_millis(250);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct SpanExporter {
    settings: RwLock<Option<TracingSettings>>,
    queue: Mutex<Vec<otlp::RequestTraceSpan>>,
    has_spans: Notify,
    pub(crate) dropped: AtomicU64,
}

#[derive(Clone)]
struct TracingSettings {
    collector: Uri,
    /// The sampling rate, from 0 to 1, for requests that arrive without a trace context.
    sampled_share: f64,
}

impl SpanExporter {
    /// Starts a span if the request is sampled, and writes the span's ID into the request's trace
    /// headers. Returns `None` if tracing is off or the request is not sampled.
    pub(crate) fn begin_span(&self, headers: &mut HeaderMap) -> Option<SpanIds> {
        let share = self.settings.read().as_ref()?.sampled_share;
        if share > 0.0 && !context::has_trace_headers(headers) {
            return context::start_trace(headers, rand::random_bool(share));
        }
        context::join_trace(headers, context::random_span_id())
    }

    pub(crate) fn finish_span(&self, ids: SpanIds, mut event: Event, elapsed: Duration) {
        if let Some(http) = &mut event.http {
            http.request_headers = Vec::new();
            http.response_headers = Vec::new();
        }
        let mut queue = self.queue.lock();
        if queue.is_empty() {
            self.has_spans.notify_one();
        }
        if queue.len() < MAX_QUEUED_SPANS {
            queue.push(otlp::RequestTraceSpan { ids, event, elapsed });
        } else {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    pub(crate) async fn export_spans_forever(&self) {
        let mut is_failing = false;
        loop {
            self.has_spans.notified().await;
            tokio::time::sleep(BATCH_DELAY).await;
            let spans = std::mem::take(&mut *self.queue.lock());
            let Some(TracingSettings { collector, .. }) = self.settings.read().clone() else {
                continue;
            };
            let count = spans.len() as u64;
            let sent =
                tokio::time::timeout(EXPORT_TIMEOUT, otlp::post_spans(&collector, spans)).await;
            let error = sent
                .unwrap_or_else(|_| {
                    Err("the collector did not respond in time when tracing spans were sent to it"
                        .into())
                })
                .err();
            if let Some(error) = &error {
                self.dropped.fetch_add(count, Relaxed);
                if !is_failing {
                    warn!(
                        %collector,
                        error = chain(&**error),
                        "spans are dropped because they cannot be sent to the collector; check \
                         otlp-endpoint in the mesh's ConfigMap"
                    );
                }
            }
            is_failing = error.is_some();
        }
    }

    /// Watches the mesh's ConfigMap, and applies its tracing settings. Never returns.
    ///
    /// The watch requests all ConfigMaps, because the API server accepts no selector from the mesh
    /// proxy. The API server shows the proxy only the few ConfigMaps that concern the mesh.
    pub(crate) async fn watch_settings(&self, client: kube::Client) {
        let is_mesh_config_map = |map: &Value| {
            map["metadata"]["namespace"] == NAMESPACE && map["metadata"]["name"] == NAME
        };
        let api = Api::of_resource(client, "", "v1", "configmaps", "");
        let events = skiff_client::watch(api, Config::default(), Delays::ONE_SECOND);
        let mut maps =
            Reflector::over("configmaps", events).keyed(is_mesh_config_map).logging(warn_seldom);
        loop {
            match maps.next().await {
                Change::Put(map) if is_mesh_config_map(&map) => self.configure(&map["data"]),
                Change::Delete(map) if is_mesh_config_map(&map) => self.configure(&Value::Null),
                Change::Listed(listed_keys) if !listed_keys.contains(&true) => {
                    self.configure(&Value::Null)
                }
                _ => {}
            }
        }
    }

    pub(crate) fn configure(&self, data: &Value) {
        *self.settings.write() =
            TracingSettings::from_config_map_data(data).unwrap_or_else(|error| {
                let error = error.to_string();
                warn!(
                    error,
                    "no spans are exported because a tracing setting is invalid; correct the \
                     ConfigMap {NAMESPACE}/{NAME}"
                );
                None
            });
    }
}

/// The error for an invalid tracing setting in the mesh's ConfigMap. Each variant stands for one
/// setting.
#[derive(Debug, thiserror::Error)]
enum InvalidSetting {
    #[error("otlp-endpoint must be a URL such as http://collector.tracing:4318")]
    Endpoint,
    #[error("trace-sample-percent must be a number from 0 to 100")]
    SamplePercent,
}

impl TracingSettings {
    /// Parses the `data` of the mesh's ConfigMap. Returns `Ok(None)` if it specifies no collector,
    /// which turns tracing off.
    fn from_config_map_data(data: &Value) -> Result<Option<Self>, InvalidSetting> {
        let text = |key: &str| data[key].as_str().map(str::trim).filter(|text| !text.is_empty());
        let Some(url) = text("otlp-endpoint") else { return Ok(None) };
        let collector = url.parse::<Uri>().map_err(|_| InvalidSetting::Endpoint)?;
        let is_http = matches!(collector.scheme_str(), Some("http" | "https"));
        if !is_http || url.contains('@') {
            return Err(InvalidSetting::Endpoint);
        }
        let percent_text = text("trace-sample-percent").unwrap_or("0");
        let percent = percent_text.parse::<f64>().map_err(|_| InvalidSetting::SamplePercent)?;
        if !(0.0..=100.0).contains(&percent) {
            return Err(InvalidSetting::SamplePercent);
        }
        Ok(Some(Self { collector, sampled_share: percent / 100.0 }))
    }
}
