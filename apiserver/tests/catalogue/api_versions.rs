//! Tests kinds with several API versions: an object written in one version can be read and
//! written in the others.

use serde_json::{Value, json};
use skiff_api::catalogue;

use super::findings::Findings;
use super::samples::{Sample, all, title};
use crate::common::start;

#[tokio::test]
async fn objects_are_converted_between_api_versions() {
    let server = start().await;
    let mut findings = Findings::default();
    let samples = all();
    let views = catalogue::all().filter(|resource| resource.legacy.is_some());
    for view in views.filter(|view| view.is_stored()) {
        findings.about(title(view));
        let stored = view.stored();
        let sample = samples.iter().find(|s| std::ptr::eq(s.resource, stored)).unwrap();
        let current = Sample::collection(stored);
        let old = Sample::collection(view);
        let name = sample.name();
        let made = findings.code("create", server.post(&current, sample.object.clone()).await, 201);
        let shown = findings.code("get", server.get(&format!("{old}/{name}")).await, 200);
        findings.same("apiVersion", shown["apiVersion"].clone(), json!(view.api_version()));
        findings.same("uid", shown["metadata"]["uid"].clone(), made["metadata"]["uid"].clone());
        let warned = view.legacy.unwrap().warning.is_some();
        let list = server.get(&old).await;
        findings.same("warning", !list.warnings().is_empty(), warned);
        let items = list.body["items"].as_array().map_or(0, Vec::len);
        let every = server.get(&current).await.body["items"].as_array().map_or(0, Vec::len);
        findings.same("list", items, every);
        findings.same(
            "items",
            list.body["items"][0]["apiVersion"].clone(),
            json!(view.api_version()),
        );
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
        let table = findings.code("table", server.get_as(&old, table).await, 200);
        findings.same("table", table["rows"].as_array().map_or(0, Vec::len), items);

        // Create the same object again through the old version. Without this policy a Job
        // would wait for the garbage collector.
        let now = json!({"propagationPolicy": "Background"});
        let deleted = server.delete(&format!("{old}/{name}"), now.clone()).await;
        findings.code("delete", deleted, 200);
        let one = format!("{current}/{name}");
        // A definition goes after its objects.
        while view.kind == "CustomResourceDefinition" && server.get(&one).await.code == 200 {
            tokio::task::yield_now().await;
        }
        findings.code("gone", server.get(&one).await, 404);
        let mut again = shown.clone();
        let labels = again["metadata"]["labels"].take();
        again["metadata"] = json!({"name": name, "labels": labels});
        again.as_object_mut().unwrap().remove("status");
        if view.kind == "Job" {
            // The server generated these fields for the deleted Job.
            again["spec"].as_object_mut().unwrap().remove("selector");
            again["spec"]["template"]["metadata"] = json!({});
        }
        let from = server.store.revision();
        let mut events = server.watch(&format!("{old}?watch=1&resourceVersion={from}")).await;
        let created = server.post(&old, again).await;
        if created.code != 201 {
            findings.note(format!("create through the view: {}", created.body));
            continue;
        }
        let mut back =
            findings.code("get back", server.get(&format!("{current}/{name}")).await, 200);
        let mut first = made;
        for object in [&mut back, &mut first] {
            object["metadata"] = Value::Null;
            object["status"] = Value::Null;
            if view.kind == "Job" {
                object["spec"]["selector"] = Value::Null;
                object["spec"]["template"]["metadata"] = Value::Null;
            }
        }
        findings.same("round trip", back, first);
        let label = json!({"metadata": {"labels": {"by": "patch"}}});
        let patched = server.patch(&format!("{old}/{name}"), "merge-patch", label.clone()).await;
        let patched = findings.code("patch", patched, 200);
        findings.holds("patch", &patched, &label);
        let put = server.put(&format!("{old}/{name}"), patched).await;
        findings.code("update", put, 200);
        let added = events.next().await.unwrap_or_default();
        findings.same("watch", added["type"].clone(), json!("ADDED"));
        findings.same("watch", added["object"]["apiVersion"].clone(), json!(view.api_version()));
        findings.code("tidy up", server.delete(&format!("{old}/{name}"), now).await, 200);
    }
    findings.settle();
}
