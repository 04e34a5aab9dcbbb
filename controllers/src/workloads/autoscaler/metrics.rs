//! Reads metrics from the standard metrics APIs.
//!
//! Skiff's API server serves `metrics.k8s.io` itself, from the measurements of the agents.
//! `custom.metrics.k8s.io` and `external.metrics.k8s.io` are aggregated APIs. Other software serves
//! them, such as the Prometheus adapter or KEDA.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, MetricIdentifier, MetricSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as Labels;
use kube::Client;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use skiff_api::quantity::Quantity;
use skiff_api::selector::LabelSelector;
use skiff_api::untyped::Place as _;
use skiff_api::validation::cron::duration_seconds;
use tokio::sync::OnceCell;

use super::error::FetchError;
use super::error::MetricError::{self, Unusable};
use super::replicas::{PodMetricReading, ReadingsByPod};
use crate::framework::error::is_not_found;
use crate::workloads::scale::ScaleClient;

/// The longest time to wait for the response of a metrics API. If one API hangs, the autoscaler
/// must still be able to scale by its other metrics.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The measurement window that is assumed for a custom metric if the response specifies no window.
const DEFAULT_CUSTOM_METRIC_WINDOW: Duration = Duration::from_secs(60);
/// The versions of the custom metrics API, newest first. They differ only in fields that this
/// module does not read.
const CUSTOM_METRICS_API_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];

/// The measurement of one metric.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum MetricMeasurement {
    /// The metric has one value for each pod.
    PerPod(ReadingsByPod),
    /// The metric has one value in total, and not one for each pod. The value is in thousandths of
    /// the metric's unit.
    Single(i64),
}

/// Reads the metrics of one autoscaler.
pub(super) struct MetricsReader<'a> {
    /// The client for requests to the API server.
    pub(super) client: &'a Client,
    /// A metric of the type `Object` refers to an object, such as an Ingress. This client finds the
    /// API resource for that object's kind.
    pub(super) scale_client: &'a ScaleClient,
    /// The autoscaler's namespace.
    pub(super) namespace: &'a str,
    /// The label selector for the pods of the autoscaler's target.
    pub(super) selector: &'a str,
}

impl MetricsReader<'_> {
    /// Fetches all metrics concurrently. The results have the same order as `specs`.
    pub(super) async fn fetch_all_metrics(
        &self,
        specs: &[MetricSpec],
    ) -> Vec<Result<MetricMeasurement, MetricError>> {
        // Fetch the pods' CPU and memory usage only once, and share the response among all metrics
        // that need it. Each call to `metrics.k8s.io` makes the nodes' agents measure again.
        let pod_metrics = OnceCell::new();
        join_all(specs.iter().map(|spec| self.measure_metric(spec, &pod_metrics))).await
    }

    /// Fetches one metric. `pod_metrics` caches the response that all resource metrics share.
    async fn measure_metric(
        &self,
        spec: &MetricSpec,
        pod_metrics: &OnceCell<Result<Vec<Value>, Arc<FetchError>>>,
    ) -> Result<MetricMeasurement, MetricError> {
        let measure_resource = async |resource: &str, container: Option<&str>| {
            let fetched = pod_metrics.get_or_init(|| self.fetch_pod_metrics()).await.as_ref();
            let items = fetched
                .map_err(|error| MetricError::Resource(resource.to_owned(), Arc::clone(error)))?;
            let readings = items.iter().filter_map(|pod| parse_pod_usage(pod, resource, container));
            Ok(MetricMeasurement::PerPod(readings.collect()))
        };
        match spec {
            MetricSpec { resource: Some(source), .. } => measure_resource(&source.name, None).await,
            MetricSpec { container_resource: Some(source), .. } => {
                measure_resource(&source.name, Some(&source.container)).await
            }
            MetricSpec { pods: Some(source), .. } => {
                let items = self
                    .fetch_custom_metric_values(&["pods", "*"], &source.metric, Some(self.selector))
                    .await?;
                let readings = items.iter().filter_map(|item| {
                    let pod_name = item["describedObject"]["name"].as_str()?;
                    let value = metric_value_in_thousandths(item)?;
                    let reading = reading_from_item(item, value, DEFAULT_CUSTOM_METRIC_WINDOW);
                    Some((pod_name.to_owned(), reading))
                });
                Ok(MetricMeasurement::PerPod(readings.collect()))
            }
            MetricSpec { object: Some(source), .. } => {
                self.measure_object_metric(&source.described_object, &source.metric).await
            }
            MetricSpec { external: Some(source), .. } => {
                self.measure_external_metric(&source.metric).await
            }
            _ => Err(Unusable(format!("unknown metric source type {:?}", spec.type_))),
        }
    }

    /// Fetches the PodMetrics objects of the target's pods from `metrics.k8s.io`.
    async fn fetch_pod_metrics(&self) -> Result<Vec<Value>, Arc<FetchError>> {
        let group = ["apis", "metrics.k8s.io", "v1beta1"];
        let path = encode_url_path(&[&group[..], &["namespaces", self.namespace, "pods"]].concat());
        let query = [("labelSelector", self.selector.to_owned())];
        fetch_metric_items(self.client, "resource", &path, &query).await.map_err(Arc::new)
    }

    /// Fetches an external metric, and adds up all values in the response.
    async fn measure_external_metric(
        &self,
        metric: &MetricIdentifier,
    ) -> Result<MetricMeasurement, MetricError> {
        let group = ["apis", "external.metrics.k8s.io", "v1beta1"];
        let path =
            encode_url_path(&[&group[..], &["namespaces", self.namespace, &metric.name]].concat());
        let query = [("labelSelector", selector_to_string(metric.selector.as_ref())?)];
        let fetched = fetch_metric_items(self.client, "external", &path, &query).await;
        let items = fetched.map_err(|error| {
            MetricError::External(format!("{}/{}", self.namespace, metric.name), error)
        })?;

        let mut sum = 0_i64;
        for item in &items {
            // An unreadable value is an error. Counting it as zero would scale the target down.
            let Some(value) = metric_value_in_thousandths(item) else {
                return Err(Unusable(format!("metric {} has no value", metric.name)));
            };
            sum = sum.saturating_add(value);
        }
        Ok(MetricMeasurement::Single(sum))
    }

    /// Fetches a custom metric that describes one object, such as a Service.
    async fn measure_object_metric(
        &self,
        described: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<MetricMeasurement, MetricError> {
        let api_version = described.api_version.as_deref().unwrap_or_default();
        // The metrics of a Namespace have a special URL path. An autoscaler can read them only for
        // the namespace that it is in.
        let items = if described.kind == "Namespace" && !api_version.contains('/') {
            self.fetch_custom_metric_values(&["metrics"], metric, None).await
        } else {
            let resource =
                self.scale_client.discover_resource(api_version, &described.kind).await?;
            let resource = match resource.group.as_str() {
                "" => resource.plural,
                group => format!("{}.{group}", resource.plural),
            };
            self.fetch_custom_metric_values(&[&resource, &described.name], metric, None).await
        };
        let items = items.map_err(|error| {
            let object = format!("{} {}/{}", described.kind, self.namespace, described.name);
            MetricError::OfObject(Box::new(error), object)
        })?;
        match items.first().and_then(metric_value_in_thousandths) {
            Some(value) => Ok(MetricMeasurement::Single(value)),
            None => Err(Unusable(format!("metric {} has no value", metric.name))),
        }
    }

    /// Fetches the values of a custom metric, either for one object or for the pods that match
    /// `pod_selector`. `object_path` contains the segments of the URL path that identify the
    /// objects.
    async fn fetch_custom_metric_values(
        &self,
        object_path: &[&str],
        metric: &MetricIdentifier,
        pod_selector: Option<&str>,
    ) -> Result<Vec<Value>, MetricError> {
        let mut query =
            vec![("metricLabelSelector", selector_to_string(metric.selector.as_ref())?)];
        query.extend(pod_selector.map(|selector| ("labelSelector", selector.to_owned())));
        let fetch_version = async |version: &str| {
            let group = ["apis", "custom.metrics.k8s.io", version, "namespaces", self.namespace];
            let path = encode_url_path(&[&group[..], object_path, &[&metric.name]].concat());
            fetch_metric_items(self.client, "custom", &path, &query).await
        };
        let [newer, older] = CUSTOM_METRICS_API_VERSIONS;
        let items = match fetch_version(newer).await {
            // The metrics adapter may serve only the older version of the API.
            Err(FetchError::Request(_, error)) if is_not_found(&error) => {
                fetch_version(older).await
            }
            result => result,
        };
        items.map_err(|error| MetricError::Custom(metric.name.clone(), error))
    }
}

/// Requests a list from one of the metrics APIs, and returns its items. An empty list is an error.
async fn fetch_metric_items(
    client: &Client,
    api: &'static str,
    path: &str,
    query: &[(&str, String)],
) -> Result<Vec<Value>, FetchError> {
    let mut uri = path.to_owned();
    let parameters = query.iter().filter(|(_, value)| !value.is_empty());
    for (position, (key, value)) in parameters.enumerate() {
        let separator = if position == 0 { '?' } else { '&' };
        uri = format!("{uri}{separator}{key}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
    }
    let request = Request::get(uri).body(Vec::new());
    let request = request.map_err(|error| FetchError::Uri(api, error))?;
    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.request(request)).await;
    let response = response.map_err(|_| FetchError::Timeout(api))?;
    let mut list: Value = response.map_err(|error| FetchError::Request(api, error))?;
    match list.place(&["items"]).take() {
        Value::Array(items) if !items.is_empty() => Ok(items),
        _ => Err(FetchError::Empty(api)),
    }
}

/// Joins `segments` into a URL path. The segments are percent-encoded, except for dots and the
/// wildcard `*`.
fn encode_url_path(segments: &[&str]) -> String {
    let encoded = segments.iter().map(|segment| match *segment {
        "*" => "*".to_owned(),
        segment => utf8_percent_encode(segment, NON_ALPHANUMERIC).to_string().replace("%2E", "."),
    });
    encoded.fold(String::new(), |path, segment| format!("{path}/{segment}"))
}

/// Formats a label selector for a URL's query. Returns an empty string if there is no selector.
fn selector_to_string(selector: Option<&Labels>) -> Result<String, MetricError> {
    let Some(selector) = selector else { return Ok(String::new()) };
    let selector =
        LabelSelector::from_object(selector).map_err(|error| Unusable(error.to_string()))?;
    Ok(selector.to_string())
}

/// Reads the pod's name and its usage of `resource` from a PodMetrics object. If `container` is
/// given, only that container counts. Returns `None` if the usage is unknown.
fn parse_pod_usage(
    pod: &Value,
    resource: &str,
    container: Option<&str>,
) -> Option<(String, PodMetricReading)> {
    let containers = pod["containers"].as_array().filter(|containers| !containers.is_empty())?;
    let counted: Vec<&Value> = containers
        .iter()
        .filter(|entry| container.is_none_or(|name| entry["name"] == name))
        .collect();
    if counted.is_empty() {
        return None;
    }
    // If the usage of one container is unknown, the usage of the whole pod is unknown.
    let usages = counted.iter().map(|entry| parse_thousandths(&entry["usage"][resource]));
    let total_usage = usages.sum::<Option<i64>>()?;
    let name = pod["metadata"]["name"].as_str()?;
    Some((name.to_owned(), reading_from_item(pod, total_usage, Duration::ZERO)))
}

/// Combines `value` with the timestamp and the measurement window of an item from a metrics API.
fn reading_from_item(item: &Value, value: i64, default_window: Duration) -> PodMetricReading {
    let seconds = item["window"].as_str().and_then(duration_seconds);
    let seconds = seconds.or_else(|| item["windowSeconds"].as_i64());
    let window = seconds.map_or(default_window, crate::framework::meta::seconds);
    let timestamp = item["timestamp"].as_str().and_then(|text| text.parse().ok());
    let measured_at = timestamp.unwrap_or_else(crate::framework::meta::now);
    PodMetricReading { value, measured_at, window }
}

fn metric_value_in_thousandths(item: &Value) -> Option<i64> {
    parse_thousandths(&item["value"])
}

/// Parses a quantity, which may be a JSON string or a number, into thousandths of its unit.
fn parse_thousandths(quantity: &Value) -> Option<i64> {
    let text = quantity.as_str().map_or_else(|| quantity.to_string(), str::to_owned);
    text.parse().ok().map(Quantity::millis)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn usage_of_pods_and_containers() {
        let pod = json!({
            "metadata": { "name": "web-1" }, "timestamp": "2026-01-01T00:00:00Z", "window": "15s",
            "containers": [
                { "name": "web", "usage": { "cpu": "120000000n", "memory": "2Ki" } },
                { "name": "log", "usage": { "cpu": "1500u" } },
            ],
        });
        let used = |resource, container| Some(parse_pod_usage(&pod, resource, container)?.1.value);
        assert_eq!(used("cpu", None), Some(122));
        assert_eq!(used("cpu", Some("web")), Some(120));
        assert_eq!(used("memory", Some("web")), Some(2_048_000));
        assert_eq!((used("memory", None), used("cpu", Some("x"))), (None, None));
        let (name, reading) = parse_pod_usage(&pod, "cpu", None).unwrap();
        assert_eq!((name.as_str(), reading.window), ("web-1", Duration::from_secs(15)));
    }

    /// Returns a client for a fake server. `responses` maps each path with its query to a response
    /// body. All other requests get the status 404.
    fn client_with_responses(responses: Value) -> Client {
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let uri = request.uri().to_string();
            let not_found =
                json!({ "status": "Failure", "reason": "NotFound", "message": uri, "code": 404 });
            let known_body = responses.get(&uri).cloned();
            let code = if known_body.is_some() { 200 } else { 404 };
            let body = known_body.unwrap_or(not_found).to_string().into_bytes();
            let response = http::Response::builder().status(code);
            let response = response.body(kube::client::Body::from(body)).unwrap();
            std::future::ready(Ok::<_, std::convert::Infallible>(response))
        });
        Client::new(service, "default")
    }

    #[tokio::test]
    async fn custom_and_external_metrics_have_their_apis() {
        let list = |items: Value| json!({ "items": items });
        let pod = json!({ "describedObject": { "kind": "Pod", "name": "web-1" }, "value": "1500m",
            "timestamp": "2026-01-01T00:00:00Z", "windowSeconds": 30 });
        let client = client_with_responses(json!({
            "/apis/custom.metrics.k8s.io/v1beta2/namespaces/shop/pods/*/hits?metricLabelSelector=path%3Da&labelSelector=app%3Dweb":
                list(json!([pod])),
            // An adapter that serves the older version only.
            "/apis/custom.metrics.k8s.io/v1beta1/namespaces/shop/services/web/hits": list(json!([{ "value": "7" }])),
            "/apis/custom.metrics.k8s.io/v1beta2/namespaces/shop/metrics/hits": list(json!([{ "value": "8" }])),
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/shop/queue": list(json!([{ "value": "2" }, { "value": 3 }])),
            "/api": { "versions": ["v1"] },
            "/api/v1": { "kind": "APIResourceList", "groupVersion": "v1", "resources": [
                { "name": "services", "singularName": "service", "namespaced": true, "kind": "Service", "verbs": ["get"] }] },
        }));
        let scale_client = ScaleClient::new(client.clone());
        let source = MetricsReader {
            client: &client,
            scale_client: &scale_client,
            namespace: "shop",
            selector: "app=web",
        };
        let object_metric = |kind: &str| {
            let described = json!({ "apiVersion": "v1", "kind": kind, "name": "web" });
            json!({ "type": "Object", "object": { "metric": { "name": "hits" },
                "describedObject": described, "target": { "type": "Value" } } })
        };
        let external = |name: &str| json!({ "type": "External", "external": { "metric": { "name": name }, "target": { "type": "Value" } } });
        let specs: Vec<MetricSpec> = typed(json!([
            { "type": "Pods", "pods": { "target": { "type": "AverageValue" },
                "metric": { "name": "hits", "selector": { "matchLabels": { "path": "a" } } } } },
            object_metric("Service"), object_metric("Namespace"), external("queue"), external("none"),
        ]));
        let measured = source.fetch_all_metrics(&specs).await;
        let measured_at = "2026-01-01T00:00:00Z".parse().unwrap();
        let reading =
            PodMetricReading { value: 1500, measured_at, window: Duration::from_secs(30) };
        let expected = [
            MetricMeasurement::PerPod([("web-1".to_owned(), reading)].into()),
            MetricMeasurement::Single(7000),
            MetricMeasurement::Single(8000),
            MetricMeasurement::Single(5000),
        ];
        for (measured, expected) in measured.iter().zip(expected) {
            assert_eq!(measured.as_ref().unwrap(), &expected);
        }
        let error = measured[4].as_ref().unwrap_err().to_string();
        assert!(error.starts_with("unable to get external metric shop/none: "), "{error}");
    }

    #[test]
    fn special_characters_in_path_segments_are_encoded() {
        assert_eq!(
            encode_url_path(&["apis", "a.b.io", "pods", "*", "a/b?c"]),
            "/apis/a.b.io/pods/*/a%2Fb%3Fc"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_adapter_that_hangs_is_an_error() {
        type ResponseResult = std::io::Result<http::Response<kube::client::Body>>;
        let service = tower::service_fn(|_: Request<kube::client::Body>| {
            std::future::pending::<ResponseResult>()
        });
        let result =
            fetch_metric_items(&Client::new(service, "default"), "external", "/", &[]).await;
        assert!(result.unwrap_err().to_string().ends_with("the API did not respond in time"));
    }
}
