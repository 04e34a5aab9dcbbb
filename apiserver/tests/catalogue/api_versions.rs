//! Tests kinds with several API versions: an object written in one version can be read and
//! written in the others.

use serde_json::{Value, json};
use skiff_api::catalogue;

use super::findings::Findings;
use super::samples::{Sample, load_samples, version_and_kind};
use crate::common::start;

#[tokio::test]
async fn objects_are_converted_between_api_versions() {
    let server = start().await;
    let mut findings = Findings::default();
    let samples = load_samples();
    let legacy_versions = catalogue::all().filter(|resource| resource.legacy.is_some());
    for legacy_version in legacy_versions.filter(|resource| resource.is_stored()) {
        findings.set_kind(version_and_kind(legacy_version));
        let stored = legacy_version.stored();
        let sample = samples.iter().find(|sample| std::ptr::eq(sample.resource, stored)).unwrap();
        let current_collection = Sample::collection_path(stored);
        let old_collection = Sample::collection_path(legacy_version);
        let name = sample.name();
        let original = findings.check_status(
            "create",
            server.post(&current_collection, sample.object.clone()).await,
            201,
        );
        let in_old_version = findings.check_status(
            "get",
            server.get(&format!("{old_collection}/{name}")).await,
            200,
        );
        findings.check_equal(
            "apiVersion",
            in_old_version["apiVersion"].clone(),
            json!(legacy_version.api_version()),
        );
        findings.check_equal(
            "uid",
            in_old_version["metadata"]["uid"].clone(),
            original["metadata"]["uid"].clone(),
        );
        let expects_warning = legacy_version.legacy.unwrap().warning.is_some();
        let list = server.get(&old_collection).await;
        findings.check_equal("warning", !list.warnings().is_empty(), expects_warning);
        let items = list.body["items"].as_array().map_or(0, Vec::len);
        let current_count =
            server.get(&current_collection).await.body["items"].as_array().map_or(0, Vec::len);
        findings.check_equal("list", items, current_count);
        findings.check_equal(
            "items",
            list.body["items"][0]["apiVersion"].clone(),
            json!(legacy_version.api_version()),
        );
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
        let table =
            findings.check_status("table", server.get_as(&old_collection, table).await, 200);
        findings.check_equal("table", table["rows"].as_array().map_or(0, Vec::len), items);

        // Delete the object, so that it can be created again through the old API version. The
        // policy `Background` is needed, because a deleted Job would otherwise wait for the garbage
        // collector.
        let background_deletion = json!({"propagationPolicy": "Background"});
        let deleted =
            server.delete(&format!("{old_collection}/{name}"), background_deletion.clone()).await;
        findings.check_status("delete", deleted, 200);
        let object_uri = format!("{current_collection}/{name}");
        // The server removes a CRD only after it has deleted the CRD's custom resources, so wait
        // for that.
        while legacy_version.kind == "CustomResourceDefinition"
            && server.get(&object_uri).await.code == 200
        {
            tokio::task::yield_now().await;
        }
        findings.check_status("gone", server.get(&object_uri).await, 404);
        let mut recreated = in_old_version.clone();
        let labels = recreated["metadata"]["labels"].take();
        recreated["metadata"] = json!({"name": name, "labels": labels});
        recreated.as_object_mut().unwrap().remove("status");
        if legacy_version.kind == "Job" {
            // Remove the selector and the template's labels, because the server generated them for
            // the deleted Job.
            recreated["spec"].as_object_mut().unwrap().remove("selector");
            recreated["spec"]["template"]["metadata"] = json!({});
        }
        let start_revision = server.store.revision();
        let mut events = server
            .watch(&format!("{old_collection}?watch=1&resourceVersion={start_revision}"))
            .await;
        let created = server.post(&old_collection, recreated).await;
        if created.code != 201 {
            findings.record_failure(format!(
                "cannot create the object through the old API version: {}",
                created.body
            ));
            continue;
        }
        let mut round_tripped = findings.check_status(
            "get back",
            server.get(&format!("{current_collection}/{name}")).await,
            200,
        );
        let mut first = original;
        for object in [&mut round_tripped, &mut first] {
            object["metadata"] = Value::Null;
            object["status"] = Value::Null;
            if legacy_version.kind == "Job" {
                object["spec"]["selector"] = Value::Null;
                object["spec"]["template"]["metadata"] = Value::Null;
            }
        }
        findings.check_equal("round trip", round_tripped, first);
        let label = json!({"metadata": {"labels": {"by": "patch"}}});
        let patched =
            server.patch(&format!("{old_collection}/{name}"), "merge-patch", label.clone()).await;
        let patched = findings.check_status("patch", patched, 200);
        findings.check_contains("patch", &patched, &label);
        let put = server.put(&format!("{old_collection}/{name}"), patched).await;
        findings.check_status("update", put, 200);
        let added = events.next().await.unwrap_or_default();
        findings.check_equal("watch", added["type"].clone(), json!("ADDED"));
        findings.check_equal(
            "watch",
            added["object"]["apiVersion"].clone(),
            json!(legacy_version.api_version()),
        );
        findings.check_status(
            "tidy up",
            server.delete(&format!("{old_collection}/{name}"), background_deletion).await,
            200,
        );
    }
    findings.assert_no_failures();
}
