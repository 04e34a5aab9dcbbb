//! The API server's Prometheus metrics. Label values come only from the catalogue of resources and
//! from fixed lists, so clients cannot create new time series.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};
use skiff_api::catalogue;
use skiff_store::{Snapshot, Stats, Store};
use skiff_util::metrics::{Family, build_info, process};

use crate::request::info::RequestInfo;

const REQUEST_DURATION_METRIC: &str = "apiserver_request_duration_seconds";

pub(crate) struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    latencies: HistogramVec,
    running: IntGaugeVec,
    /// The number of requests that were rejected with a 429 response because a limit was reached.
    pub(crate) rejected: IntCounter,
}

/// Counts a request as in progress until this value is dropped. The count is decreased in `Drop`,
/// because a client can disconnect at any time.
pub(crate) struct RunningRequest {
    labels: RequestLabels,
    gauge: IntGauge,
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

#[derive(Clone, Copy)]
struct RequestLabels {
    verb: &'static str,
    group: &'static str,
    version: &'static str,
    resource: &'static str,
    subresource: &'static str,
    scope: &'static str,
}

impl RequestLabels {
    fn from_request(info: &RequestInfo) -> Self {
        let verb = match info.verb {
            "get" => "GET",
            "list" => "LIST",
            "watch" => "WATCH",
            "create" => "POST",
            "update" => "PUT",
            "patch" => "PATCH",
            "delete" => "DELETE",
            "deletecollection" => "DELETECOLLECTION",
            _ => "OTHER",
        };
        let built_in_resource = if info.is_resource_request {
            catalogue::find(&info.api_group, &info.api_version, &info.resource)
        } else {
            None
        };
        match built_in_resource {
            Some(resource) => Self {
                verb,
                group: resource.group,
                version: resource.version,
                resource: resource.plural,
                subresource: resource.subresource(&info.subresource).map_or("", |sub| sub.name),
                scope: match (info.name.is_empty() && verb != "POST", info.namespace.is_empty()) {
                    (false, _) => "resource",
                    (true, false) => "namespace",
                    (true, true) => "cluster",
                },
            },
            None => Self { verb, group: "", version: "", resource: "", subresource: "", scope: "" },
        }
    }
}

impl Metrics {
    pub(crate) fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let requests = IntCounterVec::new(
            Opts::new("apiserver_request_total", "Requests by verb, built-in resource and code."),
            &["verb", "group", "version", "resource", "subresource", "code"],
        )?;
        let latencies = HistogramVec::new(
            HistogramOpts::new(
                REQUEST_DURATION_METRIC,
                "Time to answer a request; watches and streams are left out.",
            )
            .buckets(vec![
                0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0,
                60.0,
            ]),
            &["verb", "group", "version", "resource", "subresource", "scope"],
        )?;
        let running = IntGaugeVec::new(
            Opts::new(
                "apiserver_current_requests",
                "Requests being answered; watches count until their first byte.",
            ),
            &["verb"],
        )?;
        let rejected = IntCounter::new(
            "apiserver_rejected_requests_total",
            "Requests rejected with 429 because the server was busy.",
        )?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(latencies.clone()))?;
        registry.register(Box::new(running.clone()))?;
        registry.register(Box::new(rejected.clone()))?;
        Ok(Self { registry, requests, latencies, running, rejected })
    }

    /// Counts a request as in progress, until the returned value is dropped.
    pub(crate) fn begin_request(&self, info: &RequestInfo) -> RunningRequest {
        let labels = RequestLabels::from_request(info);
        let gauge = self.running.with_label_values(&[labels.verb]);
        gauge.inc();
        RunningRequest { labels, gauge }
    }

    /// Records a finished request.
    pub(crate) fn finish_request(&self, running: RunningRequest, code: StatusCode, took: Duration) {
        let RequestLabels { verb, group, version, resource, subresource, scope } = running.labels;
        self.requests
            .with_label_values(&[verb, group, version, resource, subresource, code.as_str()])
            .inc();
        if verb != "WATCH"
            && !matches!(subresource, "log" | "exec" | "attach" | "portforward" | "proxy")
        {
            self.latencies
                .with_label_values(&[verb, group, version, resource, subresource, scope])
                .observe(took.as_secs_f64());
        }
    }

    /// Builds the response for `/metrics`, in Prometheus' text format.
    pub(crate) fn metrics_response(
        &self,
        source: &Store,
        quota_bytes: u64,
        aggregated: Family,
        backups: [Family; 2],
    ) -> Response<Body> {
        let mut text = skiff_util::metrics::registered(&self.registry);
        text += &copy_durations_as_service_level_metric(&text);
        // The scheduler and the controllers run in the same process, so include their metrics from
        // the default registry.
        text += &skiff_util::metrics::registered(prometheus::default_registry());
        let quota = Family::gauge("skiff_store_quota_bytes", "Quota for live keys and values.");
        let computed = [
            self.in_flight_requests_metric(),
            aggregated,
            quota.with(&[], quota_bytes),
            object_count_metric(&source.snapshot()),
            skiff_util::panics::metric(),
            build_info(crate::discovery::KUBERNETES_VERSION),
            Family::counter("apiserver_request_terminations_total", "Requests refused under load.")
                .with(&[("code", "429")], self.rejected.get()),
        ]
        .into_iter()
        .chain(backups);
        text += &skiff_util::metrics::page(
            computed.chain(store_metrics(&source.stats())).chain(process()),
        );
        let mut response = Response::new(Body::from(text));
        let media = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, media);
        response
    }

    fn in_flight_requests_metric(&self) -> Family {
        let mut family =
            Family::gauge("apiserver_current_inflight_requests", "Requests being answered.");
        let writes = ["POST", "PUT", "PATCH", "DELETE", "DELETECOLLECTION"];
        for (kind, verbs) in [("readOnly", &["GET", "LIST"][..]), ("mutating", &writes)] {
            let sum: i64 =
                verbs.iter().map(|verb| self.running.with_label_values(&[*verb]).get()).sum();
            family.add(&[("request_kind", kind)], sum);
        }
        family
    }
}

/// Copies the request durations in the metrics text `page`. The copies get the name of the SLI
/// (service level indicator) metric. Prometheus' availability rules read that metric. Unlike in
/// Kubernetes, these durations include the time spent in webhooks.
fn copy_durations_as_service_level_metric(page: &str) -> String {
    let lines = page.split_inclusive('\n').filter(|line| line.contains(REQUEST_DURATION_METRIC));
    lines
        .map(|line| line.replace(REQUEST_DURATION_METRIC, "apiserver_request_sli_duration_seconds"))
        .collect()
}

/// Returns a metric with the number of stored objects of each resource.
fn object_count_metric(snapshot: &Snapshot) -> Family {
    let mut family = Family::gauge("apiserver_storage_objects", "Stored objects.");
    let mut counts = std::collections::BTreeMap::<_, u64>::new();
    for entry in snapshot.range(&skiff_store::KeyRange::all()) {
        // Skip keys whose group starts with `~`. They contain internal records such as allocations,
        // not API objects.
        if let Some((group, plural, ..)) = crate::stored::object_keys::split(&entry.key)
            && !group.starts_with('~')
        {
            *counts.entry((group, plural)).or_default() += 1;
        }
    }
    for ((group, plural), count) in counts {
        let dot = if group.is_empty() { "" } else { "." };
        family.add(&[("resource", &format!("{plural}{dot}{group}"))], count);
    }
    family
}

/// Converts the store's statistics into Prometheus metrics.
fn store_metrics(stats: &Stats) -> Vec<Family> {
    let gauges: [(&str, &str, u64); 15] = [
        ("skiff_store_revision", "Newest revision.", stats.revision.0),
        (
            "skiff_store_compacted_revision",
            "Oldest revision from which a watch may resume.",
            stats.compacted.0,
        ),
        ("skiff_store_term", "Raft term.", stats.term),
        ("skiff_store_member", "Id of this member.", stats.member),
        ("skiff_store_leader", "Id of the leader, 0 for none.", stats.leader),
        ("skiff_store_members", "Members of the Raft group.", stats.members),
        (
            "skiff_store_lag",
            "Log entries that the slowest member lacks; 0 on followers.",
            stats.lag,
        ),
        ("skiff_store_applied_index", "Newest applied log entry.", stats.applied_index),
        ("skiff_store_last_index", "Newest log entry.", stats.last_index),
        ("skiff_store_keys", "Live keys.", stats.keys),
        ("skiff_store_key_value_bytes", "Bytes of live keys and values.", stats.key_value_bytes),
        (
            "skiff_store_history_events",
            "Number of recent changes that are kept for watches.",
            stats.history_events,
        ),
        (
            "skiff_store_history_bytes",
            "Bytes of the recent changes that are kept for watches.",
            stats.history_bytes,
        ),
        ("skiff_store_log_bytes", "Bytes of the log on disk.", stats.log_bytes),
        ("skiff_store_state_bytes", "Bytes of the state on disk.", stats.state_bytes),
    ];
    let gauges = gauges.map(|(name, help, value)| Family::gauge(name, help).with(&[], value));
    let transactions =
        Family::counter("skiff_store_transactions_total", "Transactions sent through this member.");
    let mut syncs =
        Family::histogram("skiff_store_sync_duration_seconds", "Time of durable log writes.");
    let bounds =
        skiff_store::SYNC_BUCKETS_MICROS.map(|micros| Duration::from_micros(micros).as_secs_f64());
    syncs.add_buckets(&[], &bounds, &stats.sync_histogram, stats.sync_time.as_secs_f64());
    gauges.into_iter().chain([transactions.with(&[], stats.transactions), syncs]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Method;

    #[test]
    fn labels_are_bounded() {
        let labels_for = |uri: &str| {
            RequestLabels::from_request(&RequestInfo::parse(&Method::GET, &uri.parse().unwrap()))
        };
        let pod = labels_for("/api/v1/namespaces/a/pods/b/log");
        assert_eq!((pod.verb, pod.resource, pod.subresource), ("GET", "pods", "log"));
        let odd = labels_for("/apis/made/up/things/x");
        assert_eq!((odd.resource, odd.group), ("", ""));
        let sub = labels_for("/api/v1/namespaces/a/pods/b/whatever");
        assert_eq!(sub.subresource, "");
    }

    #[test]
    fn the_page_has_all_groups_of_metrics() {
        let metrics = Metrics::new().unwrap();
        let info = RequestInfo::parse(&Method::GET, &"/api/v1/pods".parse().unwrap());
        let running = metrics.begin_request(&info);
        metrics.finish_request(running, StatusCode::OK, Duration::from_millis(3));
        let mut text = skiff_util::metrics::registered(&metrics.registry);
        text += &skiff_util::metrics::page(
            store_metrics(&Stats::default()).into_iter().chain(process()),
        );
        text += &copy_durations_as_service_level_metric(&text);
        for part in [
            "apiserver_request_sli_duration_seconds_count{",
            "process_start_time_seconds ",
            "apiserver_request_total{code=\"200\",group=\"\",resource=\"pods\",subresource=\"\",verb=\"LIST\",version=\"v1\"} 1",
            "apiserver_request_duration_seconds_bucket",
            "skiff_store_revision 0",
            "skiff_store_sync_duration_seconds_bucket{le=\"+Inf\"} 0",
            "process_resident_memory_bytes",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
    }
}
