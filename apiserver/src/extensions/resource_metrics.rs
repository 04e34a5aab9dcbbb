//! Serves the resource metrics API (`metrics.k8s.io`). This API reports the CPU and memory usage of
//! nodes and pods. `kubectl top` and autoscalers use it.
//!
//! Nothing is stored or measured in advance. For each request, the API server queries the agents of
//! the relevant nodes concurrently, and converts their statistics summaries. As in metrics-server,
//! nodes that do not respond are omitted.

use std::{collections::BTreeMap, time::Duration};

use axum::body::Body;
use futures::StreamExt;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use skiff_api::selector::{FieldSelector, LabelSelector, SelectorError};
use skiff_api::untyped::Place as _;
use skiff_store::KeyRange;

use crate::error::{ApiError, internal};
use crate::request::info::RequestInfo;
use crate::request::response::json_response;
use crate::stored::{Objects, decode, labels, object_keys};
use crate::stream::{Streams, node_of_pod};

pub(crate) const GROUP: &str = "metrics.k8s.io";
pub(crate) const VERSION: &str = "v1beta1";
/// The resources of the metrics API. Each entry has the plural name, the kind, and whether the
/// resource is namespaced.
pub(crate) const RESOURCES: [(&str, &str, bool); 2] =
    [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)];

/// The maximum number of agents that are queried at the same time.
const MAX_CONCURRENT_AGENTS: usize = 64;
/// The time-out for a request to one agent. The agent needs one second for its measurement.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of an agent's statistics summary, in bytes.
const MAX_SUMMARY_BYTES: usize = 16 << 20;

/// Handles a request for `metrics.k8s.io`. The caller must have authorized the request.
pub(crate) async fn handle_request(
    streams: &Streams,
    objects: &Objects,
    info: &RequestInfo,
    query: &str,
) -> Result<Response<Body>, ApiError> {
    let resource = RESOURCES.iter().find(|(plural, ..)| *plural == info.resource);
    let resource = resource.filter(|(.., namespaced)| *namespaced || info.namespace.is_empty());
    let Some((_, kind, _)) = resource.filter(|_| info.api_version == VERSION) else {
        return Err(ApiError::no_such_resource());
    };
    if !matches!(info.verb, "get" | "list") || !info.subresource.is_empty() {
        return Err(ApiError::method_not_allowed());
    }
    let measured = select_objects(objects, info, query)?;
    let summaries =
        fetch_usage_statistics_from_nodes(streams, nodes_to_query(info, &measured)).await;
    let items: Vec<Value> = measured
        .iter()
        .filter_map(|object| match *kind {
            "NodeMetrics" => node_metrics(object, &summaries),
            _ => pod_metrics(object, &summaries),
        })
        .collect();
    let api_version = format!("{GROUP}/{VERSION}");
    let answer = if info.verb == "list" {
        json!({"kind": format!("{kind}List"), "apiVersion": api_version, "metadata": {}, "items": items})
    } else {
        items
            .into_iter()
            .next()
            .ok_or_else(|| ApiError::not_found(GROUP, &info.resource, &info.name))?
    };
    Ok(json_response(StatusCode::OK, Body::from(answer.to_string())))
}

/// Returns the nodes or pods that a request selects. To save work, an object is parsed only if its
/// labels match.
fn select_objects(
    objects: &Objects,
    info: &RequestInfo,
    query: &str,
) -> Result<Vec<Value>, ApiError> {
    let query_parameter = |name: &str| {
        let pair = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
        pair.unwrap_or_default().1
    };
    let invalid = |error: SelectorError| ApiError::bad_request(error.to_string());
    let labels = LabelSelector::parse(&query_parameter("labelSelector")).map_err(invalid)?;
    let fields = FieldSelector::parse(&query_parameter("fieldSelector")).map_err(invalid)?;
    let kind = skiff_api::catalogue::find("", "v1", &info.resource);
    let kind = kind.ok_or_else(ApiError::no_such_resource)?;
    let has_fields = |object: &Value| {
        fields.matches(|field| match field.strip_prefix("metadata.") {
            Some(key @ ("name" | "namespace")) => object["metadata"][key].as_str().map(Into::into),
            _ => kind.behaviour.selectable(object, field).map(Into::into),
        })
    };
    // If a list request has a field selector for one name, the request was authorized only for that
    // name. So no other object may be returned.
    let has_name = |object: &Value| info.name.is_empty() || object["metadata"]["name"] == info.name;
    let range = match info.verb {
        "get" => KeyRange::one(&object_keys::object("", kind.plural, &info.namespace, &info.name)),
        _ => object_keys::range("", kind.plural, &info.namespace),
    };
    let snapshot = objects.store().snapshot();
    let labelled =
        snapshot.range(&range).filter(|entry| labels::selector_matches_entry(&labels, entry));
    Ok(labelled.filter_map(|entry| decode(entry)).filter(has_name).filter(has_fields).collect())
}

/// Fetches the statistics summary of each node, by node name. Nodes that do not respond in time are
/// left out.
async fn fetch_usage_statistics_from_nodes(
    streams: &Streams,
    nodes: Vec<String>,
) -> BTreeMap<String, Value> {
    futures::stream::iter(nodes)
        .map(async |node| {
            match tokio::time::timeout(AGENT_TIMEOUT, fetch_summary(streams, &node)).await {
                Ok(Ok(summary)) => Some((node, summary)),
                Ok(Err(error)) => {
                    tracing::debug!(
                        node,
                        error = error.message,
                        "cannot get the metrics of a node"
                    );
                    None
                }
                Err(_) => {
                    tracing::debug!(node, "a node did not send its metrics in time");
                    None
                }
            }
        })
        .buffer_unordered(MAX_CONCURRENT_AGENTS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn fetch_summary(streams: &Streams, node: &str) -> Result<Value, ApiError> {
    let response = streams.get_from_agent(node, "/stats/summary?only_cpu_and_memory=true").await?;
    let body = Limited::new(response.into_body(), MAX_SUMMARY_BYTES).collect().await;
    let body = body.map_err(internal)?.to_bytes();
    serde_json::from_slice(&body).map_err(internal)
}

/// Returns the names of the nodes whose agents measure these objects.
fn nodes_to_query(info: &RequestInfo, objects: &[Value]) -> Vec<String> {
    let name = |object: &Value| match info.resource.as_str() {
        "nodes" => object["metadata"]["name"].as_str().map(str::to_owned),
        _ => node_of_pod(object).map(str::to_owned),
    };
    let names: std::collections::BTreeSet<String> = objects.iter().filter_map(name).collect();
    names.into_iter().collect()
}

/// Builds the fields that NodeMetrics and PodMetrics have in common.
fn common_metrics_fields(kind: &str, object: &Value, stats: &Value) -> Value {
    let measured_at = &stats["cpu"]["time"];
    let meta = &object["metadata"];
    let mut metadata = json!({"name": meta["name"], "creationTimestamp": measured_at});
    for key in ["namespace", "labels"] {
        if !meta[key].is_null() {
            metadata.put(&[key], meta[key].clone());
        }
    }
    json!({
        "kind": kind,
        "apiVersion": format!("{GROUP}/{VERSION}"),
        "metadata": metadata,
        "timestamp": measured_at,
        // The CPU usage was measured over a period of the length `window`. Agents of earlier
        // releases do not report this length, so use a default.
        "window": stats["window"].as_str().unwrap_or("1s"),
    })
}

fn node_metrics(node: &Value, summaries: &BTreeMap<String, Value>) -> Option<Value> {
    let stats = &summaries.get(node["metadata"]["name"].as_str()?)?["node"];
    let mut metrics = common_metrics_fields("NodeMetrics", node, stats);
    metrics.put(&["usage"], cpu_and_memory_usage(stats)?);
    Some(metrics)
}

fn pod_metrics(pod: &Value, summaries: &BTreeMap<String, Value>) -> Option<Value> {
    let summary = summaries.get(node_of_pod(pod)?)?;
    let mut pods = summary["pods"].as_array()?.iter();
    let stats = pods.find(|stats| stats["podRef"]["uid"] == pod["metadata"]["uid"])?;
    let mut metrics = common_metrics_fields("PodMetrics", pod, stats);
    let containers = stats["containers"].as_array()?.iter();
    metrics.put(
        &["containers"],
        containers
            .filter_map(|container| {
                Some(json!({"name": container["name"], "usage": cpu_and_memory_usage(container)?}))
            })
            .collect::<Value>(),
    );
    Some(metrics)
}

/// Returns the CPU usage in nanocores and the memory usage in KiB. metrics-server uses the same
/// units.
fn cpu_and_memory_usage(stats: &Value) -> Option<Value> {
    let cpu = stats["cpu"]["usageNanoCores"].as_u64()?;
    let memory = stats["memory"]["workingSetBytes"].as_u64()?;
    Some(json!({"cpu": format!("{cpu}n"), "memory": format!("{}Ki", memory >> 10)}))
}

#[cfg(test)]
mod tests {
    use skiff_store::{Draft, Store, Txn, Write};

    use super::*;

    #[test]
    fn summaries_become_node_and_pod_metrics() {
        let used = |cpu: u64, bytes: u64| json!({"cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": cpu}, "memory": {"workingSetBytes": bytes}});
        let mut web = used(5, 2048);
        web["name"] = json!("web");
        let mut pod = used(5, 2048);
        pod["podRef"] = json!({"uid": "u1"});
        pod["containers"] = json!([web, {"name": "just started"}]);
        let summaries =
            BTreeMap::from([("n1".to_owned(), json!({"node": used(7, 4096), "pods": [pod]}))]);
        assert_eq!(
            common_metrics_fields("x", &json!({}), &json!({"window": "15s"}))["window"],
            "15s"
        );
        let node = json!({"metadata": {"name": "n1", "labels": {"a": "b"}}});
        let metrics = node_metrics(&node, &summaries).unwrap();
        assert_eq!(metrics["usage"], json!({"cpu": "7n", "memory": "4Ki"}));
        assert_eq!(metrics["metadata"]["labels"], json!({"a": "b"}));
        assert!(node_metrics(&json!({"metadata": {"name": "silent"}}), &summaries).is_none());

        let pod = |uid: &str, node: &str| json!({"metadata": {"name": "p", "namespace": "a", "uid": uid}, "spec": {"nodeName": node}});
        let metrics = pod_metrics(&pod("u1", "n1"), &summaries).unwrap();
        assert_eq!(
            metrics["containers"],
            json!([{"name": "web", "usage": {"cpu": "5n", "memory": "2Ki"}}])
        );
        for (uid, node) in [("u2", "n1"), ("u1", "n2"), ("u1", "")] {
            assert!(pod_metrics(&pod(uid, node), &summaries).is_none(), "{uid} on {node:?}");
        }
    }

    #[tokio::test]
    async fn pods_are_selected_by_their_labels_and_fields() {
        let objects = Objects::new(Store::memory().await.unwrap());
        for (name, app, node) in
            [("a", "x", "n1"), ("b", "x", "n1"), ("c", "x", "n2"), ("d", "y", "n1")]
        {
            let metadata = json!({"name": name, "labels": {"app": app}});
            let bytes =
                json!({"metadata": metadata, "spec": {"nodeName": node}}).to_string().into();
            let key = object_keys::object("", "pods", "default", name).into();
            let put = Write::Put(key, Draft { bytes, revision_at: None, encrypted: false });
            objects.store().commit(Txn::default().write(put)).await.unwrap();
        }
        let query = "labelSelector=app%3Dx&fieldSelector=spec.nodeName%3Dn1,metadata.name!%3Da";
        let info = RequestInfo { verb: "list", resource: "pods".into(), ..RequestInfo::default() };
        let selected = select_objects(&objects, &info, query).unwrap();
        assert_eq!(Vec::from_iter(selected.iter().map(|pod| &pod["metadata"]["name"])), ["b"]);
    }
}
