//! Tests CRDs and their custom resources. It also tests the parts of the API server that must learn
//! about a new kind, such as discovery, OpenAPI and admission.

use std::time::{Duration, Instant};

use crate::common::https::{reviewed, serve};
use crate::common::{DEADLINE, Server, drain, join_on, start};
use axum::body::Body;
use http::Method;
use serde_json::{Value, json};
use skiff_test_needs::scaled;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/a.example/v1/namespaces/default/widgets";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// Builds one entry of a CRD's `spec.versions`. `spec` has the schemas of the fields in the custom
/// resource's `spec`.
fn crd_version(name: &str, storage: bool, spec: Value) -> Value {
    json!({
        "name": name, "served": true, "storage": storage,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {
            "spec": {"type": "object", "properties": spec},
            "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        }}},
        "subresources": {"status": {}, "scale": {
            "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector"}},
        "additionalPrinterColumns": [{"name": "Size", "type": "integer", "jsonPath": ".spec.size"}],
        "selectableFields": [{"jsonPath": ".spec.color"}],
    })
}

fn namespaced_crd(plural: &str, kind: &str, versions: Value) -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.a.example")},
        "spec": {"group": "a.example", "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind, "shortNames": [&plural[..2]], "categories": ["all"]},
            "versions": versions},
    })
}

fn widgets_crd() -> Value {
    let spec = json!({"size": {"type": "integer", "default": 1, "minimum": 0}, "color": {"type": "string"}});
    namespaced_crd("widgets", "Widget", json!([crd_version("v1", true, spec)]))
}

fn widget(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "a.example/v1", "kind": "Widget", "metadata": {"name": name}, "spec": spec})
}

/// Returns the status of the object's condition of this type, or `""` if there is no such
/// condition.
fn condition_status<'a>(object: &'a Value, r#type: &str) -> &'a str {
    let conditions = object["status"]["conditions"].as_array().unwrap();
    let matching = conditions.iter().find(|condition| condition["type"] == r#type);
    matching.map_or("", |condition| condition["status"].as_str().unwrap())
}

/// Waits until the object at `uri` no longer exists.
async fn wait_until_deleted(server: &Server, uri: &str) {
    let deadline = Instant::now() + scaled(DEADLINE);
    while server.get(uri).await.code != 404 {
        assert!(Instant::now() < deadline, "{uri} still exists after the deadline");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_definition_that_causes_a_panic_is_read_again() {
    let server = start().await;
    skiff_util::panics::plant(skiff_util::panics::Work::Controller, "/mishaps.a.example");
    let versions = json!([crd_version("v1", true, json!({"color": {"type": "string"}}))]);
    server.post(CRDS, namespaced_crd("mishaps", "Mishap", versions)).await.expect(201);
    server.post(CRDS, widgets_crd()).await.expect(201);
    server.get(WIDGETS).await.expect(200);
    server.get(&WIDGETS.replace("widgets", "mishaps")).await.expect(200);
}

#[tokio::test]
async fn an_object_gets_the_defaults_of_the_storage_version() {
    let server = start().await;
    let versions = json!([
        crd_version("v1", false, json!({"color": {"type": "string"}})),
        crd_version("v2", true, json!({"color": {"type": "string", "default": "red"}})),
    ]);
    server.post(CRDS, namespaced_crd("widgets", "Widget", versions)).await.expect(201);
    server.post(WIDGETS, widget("w", json!({}))).await.expect(201);
    for version in ["v1", "v2"] {
        let read = server.get(&format!("{WIDGETS}/w").replace("v1", version)).await.expect(200);
        assert_eq!(read["spec"]["color"], "red", "{version}");
    }
}

#[tokio::test]
async fn a_new_object_needs_its_kind_and_gets_the_default_status() {
    let server = start().await;
    let mut crd = widgets_crd();
    let status = json!({"phase": "Pending"});
    let schema = &mut crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["status"]["default"] = status.clone();
    server.post(CRDS, crd).await.expect(201);
    let untyped = json!({"apiVersion": "a.example/v1", "metadata": {"name": "w"}});
    server.post(WIDGETS, untyped).await.expect(400);
    assert_eq!(server.post(WIDGETS, widget("w", json!({}))).await.expect(201)["status"], status);
    assert_eq!(server.get(&format!("{WIDGETS}/w")).await.expect(200)["status"], status);
}

#[tokio::test]
async fn apply_refuses_a_null_without_a_default() {
    let server = start().await;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let apply = async |manager: &str, spec: Value| {
        let uri = format!("{WIDGETS}/a?fieldManager={manager}");
        let headers = [("content-type", "application/apply-patch+yaml")];
        server.send(Method::PATCH, &uri, &headers, widget("a", spec).to_string()).await
    };
    apply("one", json!({"color": null})).await.expect(422);
    assert_eq!(apply("one", json!({"size": null})).await.expect(201)["spec"]["size"], 1);
    apply("one", json!({"color": null})).await.expect(422);
    assert_eq!(apply("two", Value::Null).await.expect(200)["spec"]["size"], 1);
    server.post(WIDGETS, widget("b", json!({"color": null}))).await.expect(201);
}

#[tokio::test]
async fn a_kind_is_served_at_once() {
    let server = start().await;
    assert_eq!(server.get(WIDGETS).await.code, 404);
    let created_crd = server.post(CRDS, widgets_crd()).await.expect(201);
    assert_eq!(
        (
            condition_status(&created_crd, "Established"),
            condition_status(&created_crd, "NamesAccepted")
        ),
        ("True", "True")
    );
    assert_eq!(created_crd["status"]["acceptedNames"], created_crd["spec"]["names"]);

    let response = server.post(WIDGETS, widget("a", json!({"color": "red", "typo": 1}))).await;
    assert_eq!(response.warnings(), [r#"299 - "unknown field \"spec.typo\"""#]);
    let created = response.expect(201);
    assert_eq!(created["spec"], json!({"color": "red", "size": 1}));
    assert_eq!(created["metadata"]["generation"], 1);
    assert_eq!(created["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:color"], json!({}));
    let strict = format!("{WIDGETS}?fieldValidation=Strict");
    let refused = server.post(&strict, widget("b", json!({"typo": 1}))).await.expect(400);
    assert!(refused["message"].as_str().unwrap().contains(r#"unknown field "spec.typo""#));
    let refused = server.post(WIDGETS, widget("b", json!({"size": "x"}))).await.expect(422);
    assert_eq!(
        refused["message"],
        r#"Widget.a.example "b" is invalid: spec.size: Invalid value: "string": spec.size in body must be of type integer: "string""#
    );
    // An update of a custom resource is rejected if it has no `resourceVersion`.
    server.put(&format!("{WIDGETS}/a"), widget("a", json!({}))).await.expect(422);

    let list = server.get(&format!("{WIDGETS}?fieldSelector=spec.color%3Dred")).await.expect(200);
    assert_eq!(
        (list["kind"].as_str(), list["items"].as_array().unwrap().len()),
        (Some("WidgetList"), 1)
    );
    let table = server.get_as(WIDGETS, TABLE).await.expect(200);
    assert_eq!(table["columnDefinitions"][1]["name"], "Size");
    assert_eq!(table["rows"][0]["cells"], json!(["a", 1]));
}

#[tokio::test]
async fn clients_discover_and_describe_a_new_kind() {
    let server = start().await;
    let before = server.get("/openapi/v3").await.body;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let resources = server.get("/apis/a.example/v1").await.expect(200);
    let names: Vec<&str> = resources["resources"]
        .as_array()
        .unwrap()
        .iter()
        .map(|resource| resource["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["widgets", "widgets/status", "widgets/scale"]);
    assert_eq!(resources["resources"][0]["shortNames"], json!(["wi"]));
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let all = server.get_as("/apis", aggregated).await.expect(200);
    let group = all["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|group| group["metadata"]["name"] == "a.example");
    assert_eq!(group.unwrap()["versions"][0]["resources"][0]["responseKind"]["kind"], "Widget");

    let index = server.get("/openapi/v3").await.body;
    assert!(before["paths"].get("apis/a.example/v1").is_none());
    let url = index["paths"]["apis/a.example/v1"]["serverRelativeURL"].as_str().unwrap();
    let document = server.get(url).await.expect(200);
    let schema = &document["components"]["schemas"]["example.a.v1.Widget"];
    assert_eq!(schema["properties"]["spec"]["properties"]["size"]["type"], "integer");
    assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], "Widget");
    let openapi_v2 = server.get("/openapi/v2").await.expect(200);
    assert!(openapi_v2["definitions"]["example.a.v1.Widget"]["properties"]["metadata"].is_object());

    server.delete(&format!("{CRDS}/widgets.a.example"), Value::Null).await.expect(200);
    wait_until_deleted(&server, &format!("{CRDS}/widgets.a.example")).await;
    server.get("/apis/a.example/v1").await.expect(404);
    server.get(WIDGETS).await.expect(404);
}

#[tokio::test]
async fn status_and_scale_are_subresources() {
    let server = start().await;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let mut object = widget("a", json!({"size": 3}));
    object["status"] = json!({"size": 9});
    let created = server.post(WIDGETS, object).await.expect(201);
    assert_eq!(created.get("status"), None);
    let widget_uri = format!("{WIDGETS}/a");
    let status = json!({"metadata": {"labels": {"not": "written"}}, "spec": {"size": 7},
        "status": {"size": 2, "selector": "app=a"}});
    let written =
        server.patch(&format!("{widget_uri}/status"), "merge-patch", status).await.expect(200);
    assert_eq!((&written["spec"]["size"], &written["status"]["size"]), (&json!(3), &json!(2)));
    assert_eq!(written["metadata"].get("labels"), None);
    assert_eq!(written["metadata"]["generation"], 1);
    let scale = server.get(&format!("{widget_uri}/scale")).await.expect(200);
    assert_eq!(scale["spec"], json!({"replicas": 3}));
    assert_eq!(scale["status"], json!({"replicas": 2, "selector": "app=a"}));
    let scale_patch = json!({"spec": {"replicas": 5}});
    server.patch(&format!("{widget_uri}/scale"), "merge-patch", scale_patch).await.expect(200);
    let scaled = server.get(&widget_uri).await.expect(200);
    assert_eq!(
        (&scaled["spec"]["size"], &scaled["metadata"]["generation"]),
        (&json!(5), &json!(2))
    );
}

#[tokio::test]
async fn server_side_apply_merges_by_the_schema() {
    let server = start().await;
    let ports = json!({"ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port"],
        "items": {"type": "object", "required": ["port"], "properties": {"port": {"type": "integer"}, "name": {"type": "string"}}}}});
    let versions = json!([crd_version("v1", true, ports)]);
    let mut crd = namespaced_crd("widgets", "Widget", versions);
    crd["spec"]["versions"][0]["selectableFields"] = Value::Null;
    server.post(CRDS, crd).await.expect(201);
    let apply = async |manager: &str, spec: Value| {
        let uri = format!("{WIDGETS}/a?fieldManager={manager}");
        let headers = [("content-type", "application/apply-patch+yaml")];
        server.send(Method::PATCH, &uri, &headers, widget("a", spec).to_string()).await
    };
    apply("one", json!({"ports": [{"port": 80, "name": "http"}]})).await.expect(201);
    let both = apply("two", json!({"ports": [{"port": 443}]})).await.expect(200);
    assert_eq!(both["spec"]["ports"], json!([{"port": 80, "name": "http"}, {"port": 443}]));
    let refused = apply("two", json!({"ports": [{"port": 80, "name": "web"}]})).await.expect(409);
    assert!(refused["message"].as_str().unwrap().contains(".spec.ports[port=80].name"));
    let refused = apply("two", json!({"typo": 1})).await.expect(500);
    assert!(refused["message"].as_str().unwrap().contains("field not declared in schema"));
}

#[tokio::test]
async fn versions_are_converted_and_storage_moves() {
    let server = start().await;
    let v1_fields = json!({"size": {"type": "integer"}, "old": {"type": "string"}});
    let v2_fields = json!({"size": {"type": "integer"}, "new": {"type": "string", "default": "n"}});
    let without_selectable_fields = |mut version: Value| {
        version["selectableFields"] = Value::Null;
        version
    };
    let both_versions = |storage_version: &str| {
        json!([
            without_selectable_fields(crd_version(
                "v1",
                storage_version == "v1",
                v1_fields.clone()
            )),
            without_selectable_fields(crd_version(
                "v2",
                storage_version == "v2",
                v2_fields.clone()
            )),
        ])
    };
    let created_crd = server
        .post(CRDS, namespaced_crd("widgets", "Widget", both_versions("v1")))
        .await
        .expect(201);
    server.post(WIDGETS, widget("a", json!({"size": 1, "old": "x"}))).await.expect(201);
    let mut last = server.post(WIDGETS, widget("b", json!({"size": 1}))).await.expect(201);
    let v2_collection = WIDGETS.replace("v1", "v2");
    let as_v2 = server.get(&format!("{v2_collection}/a")).await.expect(200);
    assert_eq!(
        (&as_v2["apiVersion"], &as_v2["spec"]),
        (&json!("a.example/v2"), &json!({"size": 1}))
    );
    let discovered = server.get("/apis/a.example").await.expect(200);
    assert_eq!(discovered["preferredVersion"]["version"], "v2");

    let mut moved = created_crd.clone();
    moved["spec"]["versions"] = both_versions("v2");
    let moved = server.put(&format!("{CRDS}/widgets.a.example"), moved).await.expect(200);
    assert_eq!(moved["status"]["storedVersions"], json!(["v1", "v2"]));
    let as_v1 = server.get(&format!("{WIDGETS}/a")).await.expect(200);
    assert_eq!(
        (&as_v1["apiVersion"], &as_v1["spec"]["old"]),
        (&json!("a.example/v1"), &json!("x"))
    );
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    let written =
        server.patch(&format!("{v2_collection}/a"), "merge-patch", label).await.expect(200);
    assert_eq!(written["spec"], json!({"size": 1, "new": "n"}));
    for uri in [WIDGETS, v2_collection.as_str()] {
        let list = server.get(uri).await.expect(200);
        let version = uri.split('/').nth(3).unwrap();
        assert_eq!(list["items"][0]["apiVersion"], format!("a.example/{version}"));
    }
    // The first empty patch rewrites the object in the new storage version. The second empty patch
    // writes nothing.
    for is_written in [true, false] {
        let patched =
            server.patch(&format!("{WIDGETS}/b"), "merge-patch", json!({})).await.expect(200);
        let [before, after] =
            [&last, &patched].map(|object| &object["metadata"]["resourceVersion"]);
        assert_eq!(before != after, is_written);
        last = patched;
    }
    // A version cannot be removed from the CRD while objects may still be stored in that version.
    let mut without_v1 = moved.clone();
    without_v1["spec"]["versions"].as_array_mut().unwrap().remove(0);
    let refused = server.put(&format!("{CRDS}/widgets.a.example"), without_v1).await.expect(422);
    assert!(refused["message"].as_str().unwrap().contains("missing from spec.versions; v1 was"));
}

#[tokio::test]
async fn a_webhook_converts_between_versions() {
    let server = start().await;
    // The conversion webhook renames one field, which is called `old` in v1 and `new` in v2.
    let hook = serve(|_, review| {
        let desired = &review["request"]["desiredAPIVersion"];
        let (from, to) = if *desired == "a.example/v2" { ("old", "new") } else { ("new", "old") };
        let mut objects = review["request"]["objects"].clone();
        for object in objects.as_array_mut().unwrap() {
            object["apiVersion"] = desired.clone();
            let value = object["spec"].as_object_mut().unwrap().remove(from);
            object["spec"][to] = value.unwrap();
        }
        let status = json!({"status": "Success"});
        let answer = reviewed(&review, json!({"result": status, "convertedObjects": objects}));
        Box::pin(async { answer })
    })
    .await;
    let version_with_field = |name: &str, storage: bool, field: &str| {
        let mut version = crd_version(name, storage, json!({field: {"type": "string"}}));
        version["selectableFields"] = json!([{"jsonPath": format!(".spec.{field}")}]);
        version
    };
    let mut crd = namespaced_crd(
        "widgets",
        "Widget",
        json!([version_with_field("v1", true, "old"), version_with_field("v2", false, "new")]),
    );
    crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"], "clientConfig": hook.by_url("/convert")}});
    server.post(CRDS, crd).await.expect(201);
    let v2_collection = WIDGETS.replace("v1", "v2");
    server.post(WIDGETS, widget("a", json!({"old": "a"}))).await.expect(201);
    assert_eq!(
        hook.calls(),
        0,
        "writing an object in the storage version should not call the conversion webhook"
    );
    let mut v2_widget = widget("b", json!({"new": "b"}));
    v2_widget["apiVersion"] = json!("a.example/v2");
    let created = server.post(&v2_collection, v2_widget).await.expect(201);
    assert_eq!(created["spec"], json!({"new": "b"}));
    let calls_before = hook.calls();
    let list = server.get(&v2_collection).await.expect(200);
    let specs: Vec<&Value> =
        list["items"].as_array().unwrap().iter().map(|item| &item["spec"]).collect();
    assert_eq!(specs, [&json!({"new": "a"}), &json!({"new": "b"})]);
    assert_eq!(
        hook.calls(),
        calls_before + 1,
        "one call of the webhook should convert the whole list"
    );
    let selected =
        server.get(&format!("{v2_collection}?fieldSelector=spec.new%3Db")).await.expect(200);
    assert_eq!(selected["items"], json!([list["items"][1]]));
    // If an admission webhook is registered for `v1`, the server converts `v2` objects to `v1`
    // before it sends them to the webhook.
    let admission_hook = serve(|_, review| {
        let request = &review["request"];
        let v1_values =
            [&request["object"], &request["oldObject"]].map(|object| &object["spec"]["old"]);
        let allowed = v1_values == [&json!("c"), &json!("a")];
        let answer = reviewed(&review, json!({"allowed": allowed}));
        Box::pin(async { answer })
    })
    .await;
    let hooks = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration = json!({"metadata": {"name": "guard"}, "webhooks": [{
        "name": "guard.a.example", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": admission_hook.by_url("/"),
        "rules": [{"operations": ["UPDATE"], "apiGroups": ["a.example"], "apiVersions": ["v1"],
                   "resources": ["widgets"]}],
    }]});
    server.post(hooks, configuration).await.expect(201);
    let change = json!({"spec": {"new": "c"}});
    server.patch(&format!("{v2_collection}/a"), "merge-patch", change).await.expect(200);
    assert_eq!(admission_hook.calls(), 1);
    server.delete(&format!("{hooks}/guard"), Value::Null).await.expect(200);
    let as_v1 = server.get(&format!("{WIDGETS}/a")).await.expect(200);
    assert_eq!(as_v1["spec"], json!({"old": "c"}));
    // Admission policies also get objects and parameters in the API version that the policy
    // specifies.
    let rules = json!({"resourceRules": [{"operations": ["UPDATE"], "apiGroups": ["a.example"],
        "apiVersions": ["v1"], "resources": ["widgets"]}]});
    let patch = "[JSONPatch{op: 'replace', path: '/spec/old', value: object.spec.old + oldObject.spec.old}]";
    let mutating = json!({"matchConstraints": rules, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}]});
    let validating = json!({"matchConstraints": rules,
        "paramKind": {"apiVersion": "a.example/v2", "kind": "Widget"},
        "validations": [{"expression": "object.spec.old.startsWith(params.spec.new)"}]});
    let binding_spec = json!({"policyName": "p", "validationActions": ["Deny"],
        "paramRef": {"name": "b", "parameterNotFoundAction": "Deny"}});
    for (path, spec) in [
        ("v1beta1/mutatingadmissionpolicies", mutating),
        ("v1beta1/mutatingadmissionpolicybindings", json!({"policyName": "p"})),
        ("v1/validatingadmissionpolicies", validating),
        ("v1/validatingadmissionpolicybindings", binding_spec),
    ] {
        let object = json!({"metadata": {"name": "p"}, "spec": spec});
        server.post(&format!("{ADMISSION}/{path}"), object).await.expect(201);
    }
    let widget_uri = format!("{v2_collection}/a");
    let set_new_field = |value: &str| json!({"spec": {"new": value}});
    server.patch(&widget_uri, "merge-patch", set_new_field("x")).await.expect(422);
    assert_eq!(
        server.patch(&widget_uri, "merge-patch", set_new_field("b")).await.expect(200)["spec"]["new"],
        "bc"
    );
    drop(hook);
    let failed = server.get(&format!("{v2_collection}/a")).await.expect(500);
    assert!(failed["message"].as_str().unwrap().contains("conversion webhook for a.example/v1"));
}

/// Builds the CRD of Widgets with the storage version `v2`. The conversion webhook `hook` converts
/// the objects to `v1`.
fn crd_with_conversion_webhook(hook: &crate::common::https::Https) -> Value {
    let spec = json!({"size": {"type": "integer"}, "color": {"type": "string"}});
    let versions = json!([crd_version("v1", false, spec.clone()), crd_version("v2", true, spec)]);
    let mut crd = namespaced_crd("widgets", "Widget", versions);
    crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"], "clientConfig": hook.by_url("/convert")}});
    crd
}

async fn create_v2_widget(server: &Server, name: &str) {
    let mut stored = widget(name, json!({}));
    stored["apiVersion"] = json!("a.example/v2");
    server.post(&WIDGETS.replace("v1", "v2"), stored).await.expect(201);
}

#[tokio::test]
async fn bad_answers_of_a_conversion_webhook_are_named() {
    let server = start().await;
    let hook = serve(|_, review| {
        let mut object = review["request"]["objects"][0].clone();
        object["apiVersion"] = review["request"]["desiredAPIVersion"].clone();
        let converted = |objects: Value| {
            reviewed(&review, json!({"result": {"status": "Success"}, "convertedObjects": objects}))
        };
        let answer = match object["metadata"]["name"].take().as_str().unwrap() {
            "garbage" => http::Response::new(Body::from("<html>")),
            "silence" => http::Response::new(Body::empty()),
            "nothing" => converted(json!([])),
            _ => {
                object["metadata"]["name"] = json!("stranger");
                converted(json!([object]))
            }
        };
        Box::pin(async { answer })
    })
    .await;
    server.post(CRDS, crd_with_conversion_webhook(&hook)).await.expect(201);
    for (name, cause) in [
        ("garbage", "Post "),
        ("silence", "Post "),
        ("nothing", "0 objects"),
        ("another", "stranger"),
    ] {
        create_v2_widget(&server, name).await;
        let failed = server.get(&format!("{WIDGETS}/{name}")).await.expect(500);
        let message = failed["message"].as_str().unwrap();
        assert!(message.contains("conversion webhook") && message.contains(cause), "{message}");
    }
}

#[tokio::test]
async fn a_definition_is_deleted_after_its_webhooks_are_gone() {
    let server = start().await;
    let hook = serve(|_, _| Box::pin(async { http::Response::new(Body::empty()) })).await;
    server.post(CRDS, crd_with_conversion_webhook(&hook)).await.expect(201);
    create_v2_widget(&server, "a").await;
    let configuration = json!({"metadata": {"name": "guard"}, "webhooks": [{
        "name": "guard.a.example", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": hook.by_url("/"),
        "rules": [{"operations": ["DELETE"], "apiGroups": ["a.example"], "apiVersions": ["*"],
                   "resources": ["widgets"]}],
    }]});
    let hooks = format!("{ADMISSION}/v1/validatingwebhookconfigurations");
    server.post(&hooks, configuration).await.expect(201);
    drop(hook);
    server.delete(&format!("{}/a", WIDGETS.replace("v1", "v2")), Value::Null).await.expect(500);
    let crd_uri = format!("{CRDS}/widgets.a.example");
    server.delete(&crd_uri, Value::Null).await.expect(200);
    wait_until_deleted(&server, &crd_uri).await;
}

#[tokio::test]
async fn an_object_that_defaults_make_too_large_is_refused() {
    let server = start().await;
    let item = json!({"type": "object", "properties": {"a": {"type": "string", "default": "x".repeat(100_000)}}});
    let spec = json!({"size": {"type": "integer"}, "color": {"type": "string"}, "list": {"type": "array", "items": item}});
    let crd = namespaced_crd("widgets", "Widget", json!([crd_version("v1", true, spec)]));
    server.post(CRDS, crd).await.expect(201);
    server.post(WIDGETS, widget("a", json!({"list": vec![json!({}); 50_000]}))).await.expect(413);
}

#[tokio::test]
async fn validation_rules_compare_with_the_stored_object() {
    let server = start().await;
    let mut crd = widgets_crd();
    let schema = &mut crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["x-kubernetes-validations"] = json!([
        {"rule": "self.size >= oldSelf.size", "message": "it cannot shrink"},
        {"rule": "self.size < 10"},
    ]);
    let mut broken = crd.clone();
    let schema = &mut broken["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["x-kubernetes-validations"][1]["rule"] = json!("self.sise < 10");
    let refused = server.post(CRDS, broken).await.expect(422);
    assert!(refused["message"].as_str().unwrap().contains("undefined field 'sise'"), "{refused}");
    server.post(CRDS, crd).await.expect(201);
    let refused = server.post(WIDGETS, widget("a", json!({"size": 10}))).await.expect(422);
    assert!(refused["message"].as_str().unwrap().contains("self.size < 10"), "{refused}");
    server.post(WIDGETS, widget("a", json!({"size": 5}))).await.expect(201);
    let change = json!({"spec": {"size": 4}});
    let refused = server.patch(&format!("{WIDGETS}/a"), "merge-patch", change).await.expect(422);
    assert!(refused["message"].as_str().unwrap().contains("it cannot shrink"), "{refused}");
    // The server skips the CEL validation rules if a value does not match the schema.
    let refused = server.post(WIDGETS, widget("b", json!({"size": "x"}))).await.expect(422);
    assert!(refused["message"].as_str().unwrap().contains("rules were not checked"), "{refused}");
}

#[tokio::test]
async fn objects_are_deleted_before_their_definition() {
    let server = start().await;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let mut with_finalizer = widget("held", json!({}));
    with_finalizer["metadata"]["finalizers"] = json!(["a.example/hold"]);
    server.post(WIDGETS, with_finalizer).await.expect(201);
    server.post(WIDGETS, widget("free", json!({}))).await.expect(201);
    let events = server.watch(&format!("{WIDGETS}?watch=1")).await;
    let crd_uri = format!("{CRDS}/widgets.a.example");
    let deleted = server.delete(&crd_uri, Value::Null).await.expect(200);
    assert_eq!(condition_status(&deleted, "Terminating"), "True");
    wait_until_deleted(&server, &format!("{WIDGETS}/free")).await;
    let refused = server.post(WIDGETS, widget("late", json!({}))).await.expect(405);
    assert!(refused["message"].as_str().unwrap().contains("is terminating"));
    server.get(&crd_uri).await.expect(200);
    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    server.patch(&format!("{WIDGETS}/held"), "merge-patch", remove_finalizers).await.expect(200);
    wait_until_deleted(&server, &crd_uri).await;
    // The watch reports the deletion of the last object before the server closes the watch.
    let events = drain(events).await;
    let deleted = events.iter().filter(|event| event["type"] == "DELETED").count();
    assert_eq!(deleted, 2, "{events:?}");
    // A new CRD with the same name starts without any objects.
    server.post(CRDS, widgets_crd()).await.expect(201);
    assert_eq!(server.get(WIDGETS).await.expect(200)["items"], json!([]));
}

#[tokio::test]
async fn a_watch_ends_when_the_definition_changes() {
    let server = start().await;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let mut events = server.watch(&format!("{WIDGETS}?watch=1")).await;
    server.post(WIDGETS, widget("a", json!({}))).await.expect(201);
    assert_eq!(events.brief().await, "ADDED a");
    let names = json!({"spec": {"names": {"shortNames": ["wdg"]}}});
    server.patch(&format!("{CRDS}/widgets.a.example"), "merge-patch", names).await.expect(200);
    assert_eq!(events.brief().await, "END");
}

#[tokio::test]
async fn names_belong_to_the_first_definition() {
    let server = start().await;
    server.post(CRDS, widgets_crd()).await.expect(201);
    let other = namespaced_crd("widgetry", "Widget", widgets_crd()["spec"]["versions"].clone());
    let created = server.post(CRDS, other).await.expect(201);
    assert_eq!(
        (condition_status(&created, "NamesAccepted"), condition_status(&created, "Established")),
        ("False", "False")
    );
    let path = "/apis/a.example/v1/namespaces/default/widgetry";
    server.get(path).await.expect(404);
    server.delete(&format!("{CRDS}/widgets.a.example"), Value::Null).await.expect(200);
    let deadline = Instant::now() + scaled(DEADLINE);
    while server.get(path).await.code != 200 {
        assert!(
            Instant::now() < deadline,
            "the second CRD did not get the names of the deleted CRD"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // A CRD cannot take the names of a built-in kind either.
    let mut leases = namespaced_crd("leases", "Lease", widgets_crd()["spec"]["versions"].clone());
    leases["metadata"] = json!({"name": "leases.coordination.k8s.io",
        "annotations": {"api-approved.kubernetes.io": "unapproved, a test"}});
    leases["spec"]["group"] = json!("coordination.k8s.io");
    let created = server.post(CRDS, leases).await.expect(201);
    assert_eq!(condition_status(&created, "Established"), "False");
}

#[tokio::test]
async fn every_master_serves_a_new_kind() {
    let first_master = start().await;
    let second_master = join_on(first_master.store.clone(), |config| config).await;
    first_master.post(CRDS, widgets_crd()).await.expect(201);
    second_master.post(WIDGETS, widget("a", json!({}))).await.expect(201);
    first_master.get(&format!("{WIDGETS}/a")).await.expect(200);
}

#[tokio::test]
async fn bad_definitions_are_refused_quickly() {
    let server = start().await;
    // The test server's client has a timeout for each request, so a slow rejection fails this test.
    let crd_with_spec_schema = |schema: Value| {
        let mut bad = widgets_crd();
        bad["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"] = schema;
        bad["spec"]["versions"][0]["selectableFields"] = Value::Null;
        bad
    };
    let headers = [("content-type", "application/json")];
    let deep = r#"{"type":"object","properties":{"a":"#.repeat(1000) + "{}" + &"}}".repeat(1000);
    let text = crd_with_spec_schema(json!("DEEP")).to_string().replace("\"DEEP\"", &deep);
    server.send(Method::POST, CRDS, &headers, Body::from(text)).await.expect(400);

    let slow = crd_with_spec_schema(
        json!({"type": "object", "properties": {"a": {"type": "string", "pattern": "(((a{1,999}){1,999}){1,999})"}}}),
    );
    server.post(CRDS, slow).await.expect(422);

    let values: Vec<u32> = (0..1_000_000).collect();
    server
        .post(CRDS, crd_with_spec_schema(json!({"type": "integer", "enum": values})))
        .await
        .expect(413);

    // An enum with this many values still fits into one etcd request.
    let values: Vec<u32> = (0..200_000).collect();
    let many = crd_with_spec_schema(
        json!({"type": "object", "properties": {"size": {"type": "integer", "enum": values}}}),
    );
    server.post(CRDS, many).await.expect(201);
    server.post(WIDGETS, widget("a", json!({"size": 199_999}))).await.expect(201);
    let refused = server.post(WIDGETS, widget("b", json!({"size": -1}))).await.expect(422);
    assert!(refused["message"].as_str().unwrap().len() < 10_000);
}

#[tokio::test]
async fn an_object_without_replicas_can_be_scaled() {
    let server = start().await;
    let versions = json!([crd_version(
        "v1",
        true,
        json!({"size": {"type": "integer"}, "color": {"type": "string"}})
    )]);
    server.post(CRDS, namespaced_crd("widgets", "Widget", versions)).await.expect(201);
    server.post(WIDGETS, widget("a", json!({}))).await.expect(201);
    let scale = format!("{WIDGETS}/a/scale");
    server.get(&scale).await.expect(500);
    server.patch(&scale, "merge-patch", json!({})).await.expect(400);
    server.patch(&scale, "merge-patch", json!({"spec": {"replicas": 0}})).await.expect(200);
    assert_eq!(server.get(&format!("{WIDGETS}/a")).await.expect(200)["spec"]["size"], 0);
}
