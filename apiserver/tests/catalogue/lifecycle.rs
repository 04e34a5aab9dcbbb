//! Tests the life cycle of every kind: create, read, update, invalid updates, status, watch,
//! delete and deletecollection.

use serde_json::{Value, json};

use super::findings::Findings;
use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::{Events, Server, start};

#[tokio::test]
async fn every_kind_supports_every_verb() {
    let server = start().await;
    let mut findings = Findings::default();
    for sample in load_samples() {
        findings.set_kind(version_and_kind(sample.resource));
        check_life_cycle(&server, &sample, &mut findings).await;
        check_delete_collection(&server, &sample, &mut findings).await;
    }
    findings.assert_no_failures();
}

fn resource_version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().unwrap_or_default()
}

async fn check_life_cycle(server: &Server, sample: &Sample, findings: &mut Findings) {
    let resource = sample.resource;
    let collection = Sample::collection_path(resource);
    let object_uri = format!("{collection}/{}", sample.name());
    let start_revision = server.store.revision();
    let watch_uri =
        format!("{collection}?watch=1&labelSelector=lives%3Dyes&resourceVersion={start_revision}");
    let mut events = server.watch(&watch_uri).await;

    let mut object = sample.object.clone();
    object["metadata"]["labels"]["lives"] = json!("yes");
    let dry = server.post(&format!("{collection}?dryRun=All"), object.clone()).await;
    findings.check_status("dry create", dry, 201);
    findings.check_status("get after a dry create", server.get(&object_uri).await, 404);
    // The server ignores the status in a create request, except for Nodes.
    let mut with_status = object.clone();
    if let Some(status) = &sample.status
        && resource.kind != "Node"
    {
        with_status["status"] = status.clone();
    }
    let created = findings.check_status("create", server.post(&collection, with_status).await, 201);
    findings.check_equal(
        "apiVersion",
        created["apiVersion"].clone(),
        json!(resource.api_version()),
    );
    findings.check_equal("kind", created["kind"].clone(), json!(resource.kind));
    for field in ["uid", "creationTimestamp", "resourceVersion"] {
        if created["metadata"][field].as_str().is_none_or(str::is_empty) {
            findings.record_failure(format!("create: no metadata.{field}"));
        }
    }
    if let Some(status) = &sample.status
        && super::findings::contains_fields(&created["status"], status)
    {
        findings.record_failure("create: the server should ignore the status that the client sent");
    }
    let duplicate =
        findings.check_status("create again", server.post(&collection, object).await, 409);
    findings.check_equal("create again", duplicate["reason"].clone(), json!("AlreadyExists"));
    findings.check_equal("get", get_body(server, &object_uri).await, created.clone());

    check_lists(server, sample, &created, findings).await;
    let updated = check_patches_and_updates(server, sample, created, findings).await;
    if let Some(status) = &sample.status {
        check_status_subresource(server, &object_uri, status, findings).await;
    } else {
        findings.check_status(
            "get of a status subresource that the kind does not have",
            server.get(&format!("{object_uri}/status")).await,
            404,
        );
    }
    check_invalid_patches(server, sample, &object_uri, findings).await;
    let returns_deleted = resource.returns_deleted;
    check_deletion(server, &object_uri, &updated, returns_deleted, findings).await;
    check_watch_events(&mut events, findings).await;
}

/// Returns the body of the response to a GET request, without checking the status code.
async fn get_body(server: &Server, uri: &str) -> Value {
    server.get(uri).await.body
}

/// Checks that lists contain the created object: lists by label, lists by name, and lists across
/// all namespaces.
async fn check_lists(server: &Server, sample: &Sample, created: &Value, findings: &mut Findings) {
    let collection = Sample::collection_path(sample.resource);
    let by_name = format!("{collection}?fieldSelector=metadata.name%3D{}", sample.name());
    for uri in [
        format!("{collection}?labelSelector=lives%3Dyes"),
        format!("{}?labelSelector=lives%3Dyes", Sample::collection_path_in(sample.resource, "")),
        format!("{collection}?labelSelector=lives%20in%20(yes,no)&limit=1"),
        by_name,
    ] {
        let list = findings.check_status("list", server.get(&uri).await, 200);
        findings.check_equal(
            "list",
            list["kind"].clone(),
            json!(format!("{}List", sample.resource.kind)),
        );
        findings.check_equal(&uri, list["items"].clone(), json!([created]));
        if resource_version(&list).is_empty() {
            findings.record_failure("list: no resourceVersion");
        }
    }
    let matching_nothing = format!("{collection}?labelSelector=lives%3Dno");
    let list = findings.check_status("list of nothing", server.get(&matching_nothing).await, 200);
    findings.check_equal("list of nothing", list["items"].clone(), json!([]));
    let unknown = format!("{collection}?fieldSelector=spec.nope%3Dx");
    findings.check_status("unknown field", server.get(&unknown).await, 400);
}

/// Changes the object with a strategic merge patch, a JSON patch, a merge patch and updates, and
/// checks each result. Returns the updated object.
async fn check_patches_and_updates(
    server: &Server,
    sample: &Sample,
    created: Value,
    findings: &mut Findings,
) -> Value {
    let object_uri = format!("{}/{}", Sample::collection_path(sample.resource), sample.name());
    let kind = sample.resource.kind;
    // Unlike for other kinds, a change of an EndpointSlice's labels raises its generation.
    let generation = created["metadata"]["generation"].as_i64();
    let generation = generation.map(|n| n + i64::from(kind == "EndpointSlice"));

    let label = json!({"metadata": {"labels": {"by": "strategic"}}});
    let labelled = server.patch(&object_uri, "strategic-merge-patch", label.clone()).await;
    let labelled = findings.check_status("strategic patch", labelled, 200);
    findings.check_contains("strategic patch", &labelled, &label);
    findings.check_equal(
        "generation after a label",
        labelled["metadata"]["generation"].as_i64(),
        generation,
    );
    let again = server.patch(&object_uri, "strategic-merge-patch", label).await;
    let again = findings.check_status("the same patch again", again, 200);
    findings.check_equal(
        "revision after a patch that changes nothing",
        resource_version(&again),
        resource_version(&labelled),
    );

    let annotate = json!([{"op": "add", "path": "/metadata/annotations", "value": {"by": "json"}}]);
    let annotated = findings.check_status(
        "json patch",
        server.patch(&object_uri, "json-patch", annotate).await,
        200,
    );
    findings.check_equal(
        "json patch",
        annotated["metadata"]["annotations"]["by"].clone(),
        json!("json"),
    );

    let changed = server.patch(&object_uri, "merge-patch", sample.valid_patch.clone()).await;
    let changed = findings.check_status("merge patch", changed, 200);
    findings.check_contains("merge patch", &changed, &sample.valid_patch);
    // Unlike for other kinds, the new annotation has raised the generation of a Deployment.
    let generation = generation.map(|n| n + i64::from(kind == "Deployment"));
    let only_metadata = sample.valid_patch.as_object().unwrap().keys().all(|key| key == "metadata");
    let expected = match kind {
        // As in Kubernetes, the generation of a PriorityClass is always 1. A CSIDriver has no
        // generation at first, and gets generation 1 with its first change.
        "PriorityClass" | "CSIDriver" => Some(1),
        _ => generation.map(|n| if only_metadata { n } else { n + 1 }),
    };
    findings.check_equal(
        "generation after a change",
        changed["metadata"]["generation"].as_i64(),
        expected,
    );

    let mut stale = changed.clone();
    stale["metadata"]["resourceVersion"] = created["metadata"]["resourceVersion"].clone();
    stale["metadata"]["annotations"] = json!({"by": "stale"});
    let refused = findings.check_status("stale update", server.put(&object_uri, stale).await, 409);
    findings.check_equal("stale update", refused["reason"].clone(), json!("Conflict"));
    let mut updated = changed;
    updated["metadata"]["annotations"] = json!({"by": "update"});
    let dry = server.put(&format!("{object_uri}?dryRun=All"), updated.clone()).await;
    findings.check_status("dry update", dry, 200);
    let updated = findings.check_status("update", server.put(&object_uri, updated).await, 200);
    let mut annotations = json!({"by": "update"});
    if kind == "DaemonSet" {
        annotations["deprecated.daemonset.template.generation"] = json!("1");
    }
    findings.check_equal("update", updated["metadata"]["annotations"].clone(), annotations);
    findings.check_equal("get after update", get_body(server, &object_uri).await, updated.clone());
    let mut other = updated.clone();
    other["metadata"]["uid"] = json!("00000000-0000-0000-0000-000000000000");
    findings.check_status("update with another UID", server.put(&object_uri, other).await, 409);
    updated
}

/// Writes the status through the `status` subresource, and checks that the other fields do not
/// change.
async fn check_status_subresource(
    server: &Server,
    object_uri: &str,
    status: &Value,
    findings: &mut Findings,
) {
    let subresource = format!("{object_uri}/status");
    let before = findings.check_status("get status", server.get(&subresource).await, 200);
    let patch = json!({"status": status});
    let patched = findings.check_status(
        "patch status",
        server.patch(&subresource, "merge-patch", patch.clone()).await,
        200,
    );
    findings.check_contains("patch status", &patched, &patch);
    for part in ["spec", "data", "template"] {
        findings.check_equal("patch status", patched[part].clone(), before[part].clone());
    }
    findings.check_equal(
        "generation after a status",
        patched["metadata"]["generation"].clone(),
        before["metadata"]["generation"].clone(),
    );
    let mut updated = patched.clone();
    updated["metadata"]["annotations"]["status"] = json!("updated");
    let updated =
        findings.check_status("update status", server.put(&subresource, updated).await, 200);
    findings.check_contains("update status", &updated, &patch);
    // An update of the object itself keeps the stored status, even if the request has no status.
    let mut without_status = updated.clone();
    without_status.as_object_mut().unwrap().remove("status");
    without_status["metadata"]["labels"]["without"] = json!("status");
    let after_update = findings.check_status(
        "update without status",
        server.put(object_uri, without_status).await,
        200,
    );
    findings.check_contains("update without status", &after_update, &patch);
    let strategic = server.patch(&subresource, "strategic-merge-patch", patch.clone()).await;
    let strategic = findings.check_status("strategic patch of status", strategic, 200);
    findings.check_contains("strategic patch of status", &strategic, &patch);
}

async fn check_invalid_patches(
    server: &Server,
    sample: &Sample,
    object_uri: &str,
    findings: &mut Findings,
) {
    let before = get_body(server, object_uri).await;
    for patch in &sample.invalid_patches {
        let answer = server.patch(object_uri, "merge-patch", patch.clone()).await;
        let status = findings.check_status(&format!("refuse {patch}"), answer, 422);
        findings.check_equal("refuse", status["reason"].clone(), json!("Invalid"));
    }
    findings.check_equal(
        "after refusals",
        resource_version(&get_body(server, object_uri).await),
        resource_version(&before),
    );
    let invalid_label = json!({"metadata": {"labels": {"a": "b c"}}});
    findings.check_status(
        "a bad label",
        server.patch(object_uri, "merge-patch", invalid_label).await,
        422,
    );
    let strict = format!("{object_uri}?fieldValidation=Strict");
    let unknown = json!({"nope": {"x": 1}});
    findings.check_status(
        "an unknown field",
        server.patch(&strict, "merge-patch", unknown).await,
        422,
    );
}

async fn check_deletion(
    server: &Server,
    object_uri: &str,
    object: &Value,
    returns_deleted: bool,
    findings: &mut Findings,
) {
    let wrong = json!({"preconditions": {"uid": "00000000-0000-0000-0000-000000000000"}});
    findings.check_status("delete with another UID", server.delete(object_uri, wrong).await, 409);
    let stale = json!({"preconditions": {"resourceVersion": "1"}});
    findings.check_status("delete of another version", server.delete(object_uri, stale).await, 409);
    let dry = server.delete(&format!("{object_uri}?dryRun=All"), Value::Null).await;
    findings.check_status("dry delete", dry, 200);
    findings.check_status("get after a dry delete", server.get(object_uri).await, 200);
    let uid = json!({"preconditions": {"uid": object["metadata"]["uid"]}});
    let response = findings.check_status("delete", server.delete(object_uri, uid).await, 200);
    // A deleted CRD is kept until the server has deleted its custom resources, so the response is
    // the CRD itself. This CRD has no custom resources.
    let is_crd = object["kind"] == "CustomResourceDefinition";
    let kind = if returns_deleted || is_crd || still_exists(server, object_uri).await {
        &object["kind"]
    } else {
        &json!("Status")
    };
    findings.check_equal("answer to delete", &response["kind"], kind);
    if response["kind"] == "Status" {
        findings.check_equal("delete", response["status"].clone(), json!("Success"));
    } else {
        findings.check_contains("delete", &response["metadata"]["uid"], &object["metadata"]["uid"]);
    }
    remove_finalizers(server, object_uri, findings).await;
    findings.check_status("get after delete", server.get(object_uri).await, 404);
    findings.check_status("delete again", server.delete(object_uri, Value::Null).await, 404);
}

/// Returns whether an object still exists after its deletion was requested.
async fn still_exists(server: &Server, object_uri: &str) -> bool {
    server.get(object_uri).await.code == 200
}

/// Removes the finalizers of a terminating object, as controllers would. Does nothing if the object
/// no longer exists.
async fn remove_finalizers(server: &Server, object_uri: &str, findings: &mut Findings) {
    let answer = server.get(object_uri).await;
    if answer.code == 404 {
        return;
    }
    let mut terminating = answer.body;
    if terminating["metadata"]["deletionTimestamp"].is_null() {
        return findings
            .record_failure("delete: the object still exists, but has no deletionTimestamp");
    }
    if terminating["kind"] == "Namespace" {
        terminating["spec"]["finalizers"] = json!([]);
        findings.check_status(
            "finalize",
            server.put(&format!("{object_uri}/finalize"), terminating).await,
            200,
        );
    } else {
        let no_finalizers = json!({"metadata": {"finalizers": null}});
        let released = server.patch(object_uri, "merge-patch", no_finalizers).await;
        // The server removes the finalizer of a CRD itself, so the CRD may no longer exist.
        if released.code != 404 {
            findings.check_status("remove finalizers", released, 200);
        }
    }
}

/// Checks that the watch has sent all changes of the object in order: one `ADDED` event, several
/// `MODIFIED` events, and one `DELETED` event.
async fn check_watch_events(events: &mut Events, findings: &mut Findings) {
    let mut last_revision = 0;
    let mut types = Vec::new();
    while types.last().map(String::as_str) != Some("DELETED") {
        let Some(event) = events.next().await else {
            return findings.record_failure("the watch ended before the DELETED event");
        };
        let event_revision: u64 = resource_version(&event["object"]).parse().unwrap_or_default();
        if event_revision <= last_revision {
            findings.record_failure(format!(
                "the watch sent revision {event_revision} after revision {last_revision}"
            ));
        }
        last_revision = event_revision;
        types.push(event["type"].as_str().unwrap_or_default().to_owned());
        if types.len() > 30 {
            return findings.record_failure(format!("too many events: {types:?}"));
        }
    }
    let middle = &types[1..types.len() - 1];
    if types[0] != "ADDED" || middle.iter().any(|kind| kind != "MODIFIED") || middle.len() < 3 {
        findings.record_failure(format!(
            "expected ADDED, at least three MODIFIED and DELETED, but got the events {types:?}"
        ));
    }
}

async fn check_delete_collection(server: &Server, sample: &Sample, findings: &mut Findings) {
    let collection = Sample::collection_path(sample.resource);
    for (n, label) in ["a", "a", "b"].into_iter().enumerate() {
        let created = server.post(&collection, sample.additional_object(n, label)).await;
        findings.check_status("create an additional object", created, 201);
    }
    let uri_with_label = |label: &str| format!("{collection}?labelSelector=part%3D{label}");
    let listed = async |label: &str| {
        get_body(server, &uri_with_label(label)).await["items"].as_array().unwrap().clone()
    };
    // Count only the objects that are not terminating, because an object with a finalizer still
    // exists after its deletion was requested.
    let count_not_terminating = async |label: &str| {
        listed(label)
            .await
            .iter()
            .filter(|object| object["metadata"]["deletionTimestamp"].is_null())
            .count()
    };
    if sample.resource.verbs.contains(&"deletecollection") {
        let dry = server.delete(&format!("{}&dryRun=All", uri_with_label("a")), Value::Null).await;
        findings.check_status("dry deletecollection", dry, 200);
        findings.check_equal("after a dry deletecollection", count_not_terminating("a").await, 2);
        findings.check_status(
            "deletecollection",
            server.delete(&uri_with_label("a"), Value::Null).await,
            200,
        );
        findings.check_equal("after deletecollection", count_not_terminating("a").await, 0);
    } else {
        findings.check_status(
            "no deletecollection",
            server.delete(&uri_with_label("a"), Value::Null).await,
            405,
        );
        findings.check_equal(
            "after a refused deletecollection",
            count_not_terminating("a").await,
            2,
        );
    }
    findings.check_equal("not selected", count_not_terminating("b").await, 1);
    for label in ["a", "b"] {
        for object in listed(label).await {
            let object_uri =
                format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
            let answer = server.delete(&object_uri, Value::Null).await;
            if ![200, 404].contains(&answer.code) {
                findings.record_failure(format!("tidy up: {}", answer.body));
            }
            remove_finalizers(server, &object_uri, findings).await;
        }
        findings.check_equal("after tidying up", listed(label).await.len(), 0);
    }
}
