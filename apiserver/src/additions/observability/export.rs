//! Exports the progress of all workloads to an OpenTelemetry collector, over OTLP/HTTP. Each step
//! that `skiffctl trace` would show, such as the scheduling of a pod, becomes an OpenTelemetry
//! span.
//!
//! The export runs on the leading master. It keeps a copy of all traced objects in memory, with
//! only the fields that traces need. If the collector does not accept some spans, they are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Uri, header};
use jiff::Timestamp;
use serde_json::Value;
use skiff_client::chain;
use skiff_diagnosis::cluster::Key;
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::otlp;
use skiff_diagnosis::trace::{Diagnosis, Stage, State as StepState, Step};

use super::TraceAndDashboardService;
use super::ask::DiagnosticDataFetcher;
use super::mirror::{ObjectSelection, WatchedObjectCache};
use super::trace::{MAX_PODS, ObjectToTrace};
use crate::error::ApiError;

/// The pause between two exports of spans to the OpenTelemetry collector, while objects keep
/// changing.
const EXPORT_PAUSE: Duration = Duration::from_secs(1);
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(5);
/// When this many spans have been collected, they are sent without waiting for more.
const BATCH_SIZE: usize = 500;
/// The exporter remembers the ids of sent spans, so that it never sends a span twice to the
/// OpenTelemetry collector. Some of these spans are no longer in their workload's trace. This is
/// the maximum number of such old ids per workload.
const MAX_REMEMBERED_OLD_SPANS: usize = 1000;

/// A workload's trace is normally computed again only when an object changes. However, no object
/// changes when a node installs the network rules of a Service. So while a trace waits for such
/// rules, it is computed again up to this many times.
const RULE_RETRIES: u8 = 10;

/// Exports spans to the collector whose base URL is `endpoint`. Restarts the export after an error.
pub(crate) async fn run(state: Arc<TraceAndDashboardService>, endpoint: Uri) {
    let client = match kube::Client::try_from(kube::Config::new(endpoint)) {
        Ok(client) => client,
        Err(error) => return tracing::error!(error = chain(&error), "cannot use --otlp-endpoint"),
    };
    let mut collector = OtlpClient { client, is_failing: false };
    while let Err(error) = export_until_error(&state, &mut collector).await {
        tracing::warn!(
            error = error.message,
            "the export of spans to the OpenTelemetry collector has failed and starts again \
             after a short pause"
        );
        tokio::time::sleep(EXPORT_PAUSE).await;
    }
}

async fn export_until_error(
    state: &TraceAndDashboardService,
    collector: &mut OtlpClient,
) -> Result<(), ApiError> {
    let since = Timestamp::now();
    // Do not read Secrets and ConfigMaps. The exported traces go to a collector outside the
    // cluster, so they must not reveal the content of these objects.
    let kinds = Kind::ALL.iter().filter(|kind| !matches!(kind, Kind::Secret | Kind::ConfigMap));
    let selection = ObjectSelection { kinds: kinds.copied().collect(), namespace: String::new() };
    let mut mirror = WatchedObjectCache::load(&state.registry, selection, 0, None).await?;
    let mut exported = BTreeMap::<Key, BTreeSet<String>>::new();
    let mut retries = BTreeMap::<Key, u8>::new();
    loop {
        mirror.changed.clear();
        tokio::select! {
            advanced = mirror.apply_next_changes() => advanced?,
            () = tokio::time::sleep(EXPORT_PAUSE), if !retries.is_empty() => {}
        }
        let cluster = &mirror.cluster;
        exported.retain(|key, _| cluster.revision(key).is_some());
        let mut affected = std::mem::take(&mut retries);
        let changed = mirror.changed.iter().flat_map(|key| cluster.affected(key));
        affected.extend(changed.map(|key| (key, RULE_RETRIES)));
        let mut batch = Vec::new();
        for (key, retries_left) in affected {
            let subject = ObjectToTrace { key, max_pods: MAX_PODS, may_explain: true };
            let fact_collector = DiagnosticDataFetcher::for_opentelemetry_export(state);
            let Some(Diagnosis { trace, .. }) =
                subject.compute_trace_of_object(fact_collector, &mirror).await
            else {
                continue;
            };
            let is_waiting_for_rule =
                |step: &Step| step.stage == Stage::Rule && step.state == StepState::Waiting;
            if retries_left > 0 && trace.steps.iter().any(is_waiting_for_rule) {
                retries.insert(subject.key.clone(), retries_left - 1);
            }
            let spans = otlp::spans(&trace, &subject.key.namespace, since, Timestamp::now());
            let exported_ids = exported.entry(subject.key).or_default();
            if exported_ids.len() > spans.len() + MAX_REMEMBERED_OLD_SPANS {
                exported_ids.retain(|id| spans.contains_key(id));
            }
            batch.extend(
                spans.into_iter().filter_map(|(id, span)| exported_ids.insert(id).then_some(span)),
            );
            if batch.len() >= BATCH_SIZE {
                collector.send_spans(std::mem::take(&mut batch)).await;
            }
        }
        collector.send_spans(batch).await;
        tokio::time::sleep(EXPORT_PAUSE).await;
    }
}

struct OtlpClient {
    client: kube::Client,
    /// Whether the previous request has failed. Only the first of several consecutive failures is
    /// logged.
    is_failing: bool,
}

impl OtlpClient {
    async fn send_spans(&mut self, spans: Vec<Value>) {
        if spans.is_empty() {
            return;
        }
        let result = self.post_to_collector(otlp::request(&spans)).await;
        if let Err(error) = &result
            && !self.is_failing
        {
            let error = chain(&**error);
            tracing::warn!(
                error,
                "spans are dropped because they cannot be sent; check the collector at \
                 --otlp-endpoint"
            );
        }
        self.is_failing = result.is_err();
    }

    async fn post_to_collector(&self, body: String) -> Result<(), Box<dyn Error + Send + Sync>> {
        let request = Request::post("/v1/traces").header(header::CONTENT_TYPE, "application/json");
        let request = request.body(body.into_bytes().into())?;
        let sent = tokio::time::timeout(COLLECTOR_TIMEOUT, self.client.send(request)).await;
        let status = sent.map_err(|_| "the collector did not respond in time")??.status();
        if status.is_success() { Ok(()) } else { Err(status.to_string().into()) }
    }
}
