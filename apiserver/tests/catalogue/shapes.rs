//! Tests the other forms in which the server presents every kind: tables, partial metadata,
//! paginated lists and discovery.

use axum::body::Body;
use http::Method;
use serde_json::{Value, json};
use skiff_api::catalogue;

use super::findings::Findings;
use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::{Server, start};

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const PARTIAL: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
const PARTIAL_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

#[tokio::test]
async fn every_kind_has_a_table_and_partial_metadata() {
    let server = start().await;
    let mut findings = Findings::default();
    for sample in load_samples() {
        findings.set_kind(version_and_kind(sample.resource));
        let collection = Sample::collection_path(sample.resource);
        for n in 0..3 {
            let created = server.post(&collection, sample.additional_object(n, "shape")).await;
            findings.check_status("create", created, 201);
        }
        check_tables(&server, &sample, &collection, &mut findings).await;
        check_partial_metadata(&server, &sample, &collection, &mut findings).await;
        check_pagination(&server, &collection, &mut findings).await;
    }
    findings.assert_no_failures();
}

async fn check_tables(server: &Server, sample: &Sample, collection: &str, findings: &mut Findings) {
    let selected = format!("{collection}?labelSelector=part%3Dshape");
    let table = findings.check_status("table", server.get_as(&selected, TABLE).await, 200);
    findings.check_equal("table", table["kind"].clone(), json!("Table"));
    let columns = table["columnDefinitions"].as_array().map_or(0, Vec::len);
    // The first column of a table is `Name`, except for Events, whose first column is a time.
    let mut definitions = table["columnDefinitions"].as_array().into_iter().flatten();
    let Some(name_column) = definitions.position(|column| column["name"] == "Name") else {
        return findings.record_failure("the table has no column called Name");
    };
    findings.check_equal("first column", name_column == 0, sample.resource.kind != "Event");
    let rows: Vec<Value> = table["rows"].as_array().into_iter().flatten().cloned().collect();
    findings.check_equal("rows", rows.len(), 3);
    for row in &rows {
        findings.check_equal("cells", row["cells"].as_array().map_or(0, Vec::len), columns);
        findings.check_equal("row", row["object"]["kind"].clone(), json!("PartialObjectMetadata"));
    }
    let name = sample.additional_object(0, "")["metadata"]["name"].as_str().unwrap().to_owned();
    let response = server.get_as(&format!("{collection}/{name}?includeObject=Object"), TABLE).await;
    let single_table = findings.check_status("table of one", response, 200);
    findings.check_equal(
        "table of one",
        single_table["rows"][0]["cells"][name_column].clone(),
        json!(name),
    );
    let object = &single_table["rows"][0]["object"];
    findings.check_equal("whole object", object["kind"].clone(), json!(sample.resource.kind));
    let watch = format!("{selected}&watch=1&resourceVersion=0&timeoutSeconds=1");
    let mut events = server.watch_as(&watch, TABLE).await;
    let first = events.next().await.unwrap_or_default();
    findings.check_equal("watched table", first["object"]["kind"].clone(), json!("Table"));
    let second = events.next().await.unwrap_or_default();
    let headings = second["object"]["columnDefinitions"].as_array().map_or(0, Vec::len);
    findings.check_equal("columns once", headings, 0);
}

async fn check_partial_metadata(
    server: &Server,
    sample: &Sample,
    collection: &str,
    findings: &mut Findings,
) {
    let selected = format!("{collection}?labelSelector=part%3Dshape");
    let list =
        findings.check_status("bare list", server.get_as(&selected, PARTIAL_LIST).await, 200);
    findings.check_equal("bare list", list["kind"].clone(), json!("PartialObjectMetadataList"));
    let items: Vec<Value> = list["items"].as_array().into_iter().flatten().cloned().collect();
    findings.check_equal("bare items", items.len(), 3);
    for item in &items {
        let mut keys: Vec<&str> =
            item.as_object().into_iter().flatten().map(|(key, _)| key.as_str()).collect();
        keys.sort_unstable();
        findings.check_equal("bare item", keys, vec!["apiVersion", "kind", "metadata"]);
    }
    let name = sample.additional_object(1, "")["metadata"]["name"].as_str().unwrap().to_owned();
    let uri = format!("{collection}/{name}");
    let metadata_only = findings.check_status("bare", server.get_as(&uri, PARTIAL).await, 200);
    findings.check_equal("bare", metadata_only["kind"].clone(), json!("PartialObjectMetadata"));
    let annotate = json!({"metadata": {"annotations": {"a": "b"}}}).to_string();
    let headers = [("content-type", "application/merge-patch+json"), ("accept", PARTIAL)];
    let patched = server.send(Method::PATCH, &uri, &headers, Body::from(annotate)).await;
    let patched = findings.check_status("bare patch", patched, 200);
    findings.check_equal("bare patch", patched["kind"].clone(), json!("PartialObjectMetadata"));
    findings.check_equal("bare patch", patched["metadata"]["annotations"]["a"].clone(), json!("b"));
}

/// Lists the collection with one object on each page, and checks that the pages together equal the
/// complete list.
async fn check_pagination(server: &Server, collection: &str, findings: &mut Findings) {
    let all = server.get(collection).await.body;
    let total = all["items"].as_array().map_or(0, Vec::len);
    let mut token = String::new();
    let mut items = Vec::new();
    let mut version = Value::Null;
    loop {
        let uri = format!("{collection}?limit=1&continue={token}");
        let page = findings.check_status("page", server.get(&uri).await, 200);
        items.extend(page["items"].as_array().into_iter().flatten().cloned());
        if version.is_null() {
            version = page["metadata"]["resourceVersion"].clone();
        }
        findings.check_equal(
            "page's revision",
            page["metadata"]["resourceVersion"].clone(),
            version.clone(),
        );
        let remaining = page["metadata"]["remainingItemCount"].as_u64().unwrap_or_default();
        findings.check_equal("remaining", remaining, (total - items.len()) as u64);
        match page["metadata"]["continue"].as_str() {
            Some(next) if !next.is_empty() => next.clone_into(&mut token),
            _ => break,
        }
        if items.len() > total {
            return findings.record_failure("the pages contain more items than the complete list");
        }
    }
    findings.check_equal("all pages", json!(items), all["items"].clone());
}

#[tokio::test]
async fn scales_have_their_own_columns() {
    let server = start().await;
    let mut findings = Findings::default();
    for sample in load_samples().iter().filter(|sample| sample.resource.scale.is_some()) {
        findings.set_kind(version_and_kind(sample.resource));
        let collection = Sample::collection_path(sample.resource);
        findings.check_status("create", server.post(&collection, sample.object.clone()).await, 201);
        let uri = format!("{collection}/{}/scale", sample.name());
        let table = findings.check_status("table", server.get_as(&uri, TABLE).await, 200);
        findings.check_equal(
            "column",
            table["columnDefinitions"][1]["name"].clone(),
            json!("Desired"),
        );
        findings.check_equal("cell", table["rows"][0]["cells"][1].clone(), json!(1));
    }
    findings.assert_no_failures();
}

#[tokio::test]
async fn reviews_have_no_table() {
    let server = start().await;
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    for resource in catalogue::all().filter(|resource| !resource.verbs.contains(&"get")) {
        let uri = Sample::collection_path(resource);
        let headers = [("content-type", "application/json"), ("accept", TABLE)];
        let answer = server.send(Method::POST, &uri, &headers, review.to_string()).await;
        assert_eq!(answer.code, 406, "{uri}: {}", answer.body);
        assert_eq!(answer.body["reason"], "NotAcceptable", "{uri}");
    }
}

/// The server must serve the verbs that discovery lists, and reject all other verbs. API versions
/// that Kubernetes has dropped are an exception: they are served, but discovery lists no verbs for
/// them.
#[tokio::test]
async fn discovery_matches_the_served_verbs() {
    let server = start().await;
    let mut findings = Findings::default();
    for resource in catalogue::all() {
        findings.set_kind(version_and_kind(resource));
        let root = if resource.group.is_empty() { "/api" } else { "/apis" };
        let list = server.get(&format!("{root}/{}", resource.api_version())).await.body;
        let discovery_entry = |name: &str| {
            let mut all = list["resources"].as_array().unwrap().iter();
            all.find(|entry| entry["name"] == name).cloned().unwrap_or_default()
        };
        let entry = discovery_entry(resource.plural);
        let offered = if resource.is_dropped() { &[] } else { resource.verbs };
        findings.check_equal("verbs", entry["verbs"].clone(), json!(offered));
        findings.check_equal("namespaced", entry["namespaced"].clone(), json!(resource.namespaced));
        findings.check_equal("kind", entry["kind"].clone(), json!(resource.kind));
        for sub in resource.subresources {
            let entry = discovery_entry(&format!("{}/{}", resource.plural, sub.name));
            findings.check_equal(sub.name, entry["verbs"].clone(), json!(sub.verbs));
        }
        let collection = Sample::collection_path(resource);
        for (verb, method, uri) in [
            ("list", Method::GET, collection.clone()),
            ("watch", Method::GET, format!("{collection}?watch=1&timeoutSeconds=1")),
            ("get", Method::GET, format!("{collection}/nobody")),
            ("delete", Method::DELETE, format!("{collection}/nobody")),
            ("update", Method::PUT, format!("{collection}/nobody")),
        ] {
            let headers = [("content-type", "application/json")];
            let request = http::Request::builder().method(method).uri(&uri);
            let request = request.header(headers[0].0, headers[0].1).body(Body::from("{}"));
            let served = server.raw(request.unwrap()).await.status().as_u16() != 405;
            findings.check_equal(verb, served, resource.verbs.contains(&verb));
        }
    }
    findings.assert_no_failures();
}
