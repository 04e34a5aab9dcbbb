//! Tests admission policies, whose CEL expressions reject requests or change objects.

use crate::common::{Answer, Server, configmap, deployment, pod, start};
use http::Method;
use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const ADMISSION_GROUP: &str = "/apis/admissionregistration.k8s.io";

/// Builds a policy's `matchConstraints` that match all operations on `resources`, in all API
/// groups.
fn match_constraints(resources: &[&str]) -> Value {
    json!({ "resourceRules": [{
        "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources,
    }] })
}

/// Creates a ValidatingAdmissionPolicy and a binding with the same name. The fields of `spec` are
/// added to the policy, and the fields of `binding_spec` to the binding.
async fn create_validating_policy(
    server: &Server,
    name: &str,
    resources: &[&str],
    spec: Value,
    binding_spec: Value,
) {
    let mut policy = json!({ "matchConstraints": match_constraints(resources) });
    policy.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let mut binding = json!({ "policyName": name, "validationActions": ["Deny"] });
    binding.as_object_mut().unwrap().extend(binding_spec.as_object().unwrap().clone());
    create_policy_and_binding(server, "v1/validatingadmissionpolic", name, policy, binding).await;
}

/// Creates a MutatingAdmissionPolicy with one mutation and a binding with the same name.
async fn create_mutating_policy(
    server: &Server,
    name: &str,
    resources: &[&str],
    expression: &str,
    spec: Value,
) {
    let expression = json!({ "expression": expression });
    let mutation = match expression["expression"].as_str().unwrap().starts_with('[') {
        true => json!({ "patchType": "JSONPatch", "jsonPatch": expression }),
        false => json!({ "patchType": "ApplyConfiguration", "applyConfiguration": expression }),
    };
    let mut constraints = match_constraints(resources);
    constraints["resourceRules"][0]["operations"] = json!(["CREATE", "UPDATE"]);
    let mut policy = json!({
        "matchConstraints": constraints, "mutations": [mutation], "reinvocationPolicy": "Never",
    });
    policy.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let binding = json!({ "policyName": name });
    create_policy_and_binding(server, "v1/mutatingadmissionpolic", name, policy, binding).await;
}

/// Creates a policy and its binding. `path_prefix` is the common start of their two resource paths,
/// such as `v1/mutatingadmissionpolic`.
async fn create_policy_and_binding(
    server: &Server,
    path_prefix: &str,
    name: &str,
    policy: Value,
    binding: Value,
) {
    for (suffix, spec) in [("ies", policy), ("ybindings", binding)] {
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        server.post(&format!("{ADMISSION_GROUP}/{path_prefix}{suffix}"), object).await.expect(201);
    }
}

#[track_caller]
fn assert_refused(response: Answer, code: u16, message: &str) {
    let status = response.expect(code);
    assert_eq!(status["message"], message);
}

#[tokio::test]
async fn a_policy_refuses_warns_and_explains() {
    let server = start().await;
    let rules = json!({
        "variables": [
            { "name": "value", "expression": "object.data['k']" },
            { "name": "bad", "expression": "variables.value.startsWith('bad')" },
        ],
        "validations": [
            { "expression": "!variables.bad", "messageExpression": "'no ' + variables.value" },
            {
                "expression": "oldObject == null || oldObject.data.k == variables.value",
                "message": "k never changes", "reason": "Forbidden",
            },
            { "expression": "request.userInfo.username == 'admin' && namespaceObject.metadata.name == 'default'" },
            { "expression": "authorizer.requestResource.check('delete').allowed()" },
        ],
        "matchConditions": [{ "name": "no-deletions", "expression": "request.operation != 'DELETE'" }],
    });
    create_validating_policy(&server, "strict", &["configmaps"], rules.clone(), json!({})).await;
    server.post(MAPS, configmap("a")).await.expect(201);
    let mut bad = configmap("b");
    bad["data"]["k"] = json!("bad");
    let response = server.post(MAPS, bad.clone()).await;
    let text = "ValidatingAdmissionPolicy 'strict' with binding 'strict' denied request: no bad";
    let status = response.expect(422);
    assert_eq!(status["message"], format!("configmaps \"b\" is forbidden: {text}"));
    assert_eq!(status["reason"], "Invalid");
    assert_eq!(status["details"]["causes"], json!([{ "message": text }]));
    let change = json!({ "data": { "k": "w" } });
    let text = "configmaps \"a\" is forbidden: ValidatingAdmissionPolicy 'strict' with binding 'strict' denied request: k never changes";
    let path = format!("{MAPS}/a");
    assert_refused(server.patch(&path, "merge-patch", change.clone()).await, 403, text);
    server.delete(&path, Value::Null).await.expect(200);

    // If the binding's actions are `Warn` and `Audit`, a failed validation only causes a warning.
    let path = format!("{ADMISSION_GROUP}/v1/validatingadmissionpolicybindings/strict");
    let warn = json!({ "spec": { "validationActions": ["Warn", "Audit"] } });
    server.patch(&path, "merge-patch", warn).await.expect(200);
    let response = server.post(MAPS, bad).await;
    let warning = "299 - \"Validation failed for ValidatingAdmissionPolicy 'strict' with binding 'strict': no bad\"";
    assert_eq!(response.warnings(), [warning]);
    response.expect(201);
}

#[tokio::test]
async fn errors_follow_the_failure_policy() {
    let server = start().await;
    let rules = |policy: &str| json!({ "failurePolicy": policy, "validations": [{ "expression": "object.data.nope == 'x'" }] });
    create_validating_policy(&server, "open", &["configmaps"], rules("Ignore"), json!({})).await;
    server.post(MAPS, configmap("a")).await.expect(201);
    create_validating_policy(&server, "closed", &["configmaps"], rules("Fail"), json!({})).await;
    let text = "configmaps \"b\" is forbidden: ValidatingAdmissionPolicy 'closed' with binding 'closed' denied request: expression 'object.data.nope == 'x'' resulted in error: no such key: nope";
    assert_refused(server.post(MAPS, configmap("b")).await, 422, text);
    // Admission policies do not apply to policy objects, so that a broken policy can always be
    // deleted.
    server
        .delete(&format!("{ADMISSION_GROUP}/v1/validatingadmissionpolicies/closed"), Value::Null)
        .await
        .expect(200);
    server.post(MAPS, configmap("b")).await.expect(201);
}

#[tokio::test]
async fn selectors_and_wildcards_guard_scaling_and_streams() {
    let server = start().await;
    let mut web = deployment("d");
    web["metadata"]["labels"] = json!({ "app": "web" });
    server.post(DEPLOYMENTS, web).await.expect(201);
    server.post("/api/v1/namespaces/default/pods", pod("p")).await.expect(201);
    let mut matching = match_constraints(&["deployments/scale", "pods/exec"]);
    matching["resourceRules"][0]["resourceNames"] = json!(["*"]);
    let rules = json!({ "matchConstraints": matching, "validations": [{ "expression": "false" }] });
    create_validating_policy(&server, "never", &[], rules, json!({})).await;
    let binding = format!("{ADMISSION_GROUP}/v1/validatingadmissionpolicybindings/never");
    for (key, operator, code) in
        [("other", "Exists", 200), ("app", "Exists", 422), ("app", "DoesNotExist", 422)]
    {
        let selector = json!({ "matchExpressions": [{ "key": key, "operator": operator }] });
        let binding_patch = json!({ "spec": { "matchResources": { "objectSelector": selector } } });
        server.patch(&binding, "merge-patch", binding_patch).await.expect(200);
        let scale = json!({ "spec": { "replicas": code } });
        server.patch(&format!("{DEPLOYMENTS}/d/scale"), "merge-patch", scale).await.expect(code);
    }
    server.get("/api/v1/namespaces/default/pods/p/exec?command=ls&stdout=true").await.expect(422);
}

#[tokio::test]
async fn parameters_come_from_the_binding() {
    let server = start().await;
    let rules = json!({
        "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
        "validations": [{
            "expression": "object.spec.replicas <= int(params.data.most)",
            "messageExpression": "'at most ' + params.data.most",
        }],
    });
    let binding_spec = json!({
        "paramRef": { "name": "limits", "parameterNotFoundAction": "Deny" },
        "matchResources": { "objectSelector": { "matchLabels": { "app": "web" } } },
    });
    create_validating_policy(&server, "replicas", &["deployments"], rules, binding_spec).await;
    let web_deployment = |name: &str, replicas: u32| {
        let mut object = deployment(name);
        object["metadata"]["labels"] = json!({ "app": "web" });
        object["spec"]["replicas"] = json!(replicas);
        object
    };
    let denied = |why: &str| {
        format!(
            "deployments.apps \"a\" is forbidden: ValidatingAdmissionPolicy 'replicas' with \
             binding 'replicas' denied request: {why}"
        )
    };
    let missing = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    assert_refused(server.post(DEPLOYMENTS, web_deployment("a", 1)).await, 422, &denied(missing));
    let mut limits = configmap("limits");
    limits["data"] = json!({ "most": "3" });
    server.post(MAPS, limits).await.expect(201);
    assert_refused(
        server.post(DEPLOYMENTS, web_deployment("a", 4)).await,
        422,
        &denied("at most 3"),
    );
    server.post(DEPLOYMENTS, web_deployment("a", 3)).await.expect(201);
    let mut other = web_deployment("b", 4);
    other["metadata"]["labels"] = json!({ "app": "db" });
    server.post(DEPLOYMENTS, other).await.expect(201);
}

#[tokio::test]
async fn a_policy_changes_objects_before_defaults_and_validation() {
    let server = start().await;
    let sidecar = r#"Object{
        metadata: Object.metadata{labels: {'injected': 'yes'}},
        spec: Object.spec{containers: [Object.spec.containers{name: 'sidecar', image: 'busybox'}]}
    }"#;
    let once = json!({ "matchConditions": [{
        "name": "once", "expression": "!object.spec.containers.exists(c, c.name == 'sidecar')",
    }] });
    create_mutating_policy(&server, "inject", &["pods"], sidecar, once).await;
    let created = server.post("/api/v1/namespaces/default/pods", pod("p")).await.expect(201);
    assert_eq!(created["metadata"]["labels"]["injected"], "yes");
    let containers = created["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 2);
    assert_eq!(containers[1]["name"], "sidecar");
    assert_eq!(containers[1]["terminationMessagePath"], "/dev/termination-log");

    let patch = "[
        JSONPatch{op: 'test', path: '/data/k', value: 'v'},
        JSONPatch{op: 'replace', path: '/data/k', value: object.data.k + '!'},
        JSONPatch{op: 'add', path: '/metadata/labels', value: {'a/b': ''}},
        JSONPatch{op: 'replace', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b'), value: request.operation}
    ]";
    create_mutating_policy(&server, "patch", &["configmaps"], patch, json!({})).await;
    let created = server.post(MAPS, configmap("a")).await.expect(201);
    assert_eq!(created["data"], json!({ "k": "v!" }));
    assert_eq!(created["metadata"]["labels"], json!({ "a/b": "CREATE" }));
    assert!(created["metadata"]["uid"].is_string());
    // The value is no longer `v`, so the JSON Patch operation `test` fails, and the policy does not
    // change this update.
    let change = json!({ "data": { "x": "y" } });
    let changed = server.patch(&format!("{MAPS}/a"), "merge-patch", change).await.expect(200);
    assert_eq!(changed["data"], json!({ "k": "v!", "x": "y" }));
    assert_eq!(changed["metadata"]["labels"], json!({ "a/b": "CREATE" }));
}

#[tokio::test]
async fn a_policy_cannot_replace_what_it_has_not_seen() {
    let server = start().await;
    let selector =
        "Object{spec: Object.spec{selector: Object.spec.selector{matchLabels: {'a': 'b'}}}}";
    create_mutating_policy(&server, "atomic", &["deployments"], selector, json!({})).await;
    let text = "policy 'atomic' with binding 'atomic' denied request: error applying patch: invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.selector";
    assert_refused(server.post(DEPLOYMENTS, deployment("a")).await, 403, text);
}

#[tokio::test]
async fn types_are_checked_and_parameters_must_be_readable() {
    let server = start().await;
    let path = format!("{ADMISSION_GROUP}/v1/validatingadmissionpolicies");
    let policy = |name: &str, spec: Value| {
        let mut policy = json!({
            "matchConstraints": { "resourceRules": [{
                "operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"],
                "resources": ["deployments"],
            }] },
            "validations": [{ "expression": "object.spec.replicas > 1" }, { "expression": "object.spec.nope == 1" }],
        });
        policy.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        json!({ "metadata": { "name": name }, "spec": policy })
    };
    let created = server.post(&path, policy("typed", json!({}))).await.expect(201);
    let warnings = &created["status"]["typeChecking"]["expressionWarnings"];
    assert_eq!(created["status"]["observedGeneration"], 1);
    assert_eq!(warnings.as_array().unwrap().len(), 1);
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[1].expression");

    // Jane may write policies and read ConfigMaps, but she may not read Secrets.
    let role = json!({ "metadata": { "name": "policies" }, "rules": [
        { "verbs": ["*"], "apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"] },
        { "verbs": ["get"], "apiGroups": [""], "resources": ["configmaps"] },
    ] });
    let binding = json!({
        "metadata": { "name": "policies" },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "policies" },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane" }],
    });
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    server.post(&format!("{rbac}/clusterroles"), role).await.expect(201);
    server.post(&format!("{rbac}/clusterrolebindings"), binding).await.expect(201);
    for (kind, code) in [("Secret", 422), ("ConfigMap", 201)] {
        let spec = json!({ "paramKind": { "apiVersion": "v1", "kind": kind } });
        let body = policy(&kind.to_lowercase(), spec);
        let headers = [("content-type", "application/json")];
        let jane = UserInfo::new("jane", []);
        let answer = server.send_as(jane, Method::POST, &path, &headers, body.to_string()).await;
        let status = answer.expect(code);
        if code == 422 {
            let message = status["message"].as_str().unwrap();
            assert!(
                message.contains("spec.paramKind: Forbidden: user jane must have \"get\""),
                "{message}"
            );
        }
    }
}

#[tokio::test]
async fn match_conditions_spare_a_webhook() {
    let server = start().await;
    // No server listens at the webhook's URL. The match condition is never true, so the API server
    // never calls the webhook.
    let hook = json!({
        "name": "never.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": { "url": "https://localhost:1/" },
        "rules": match_constraints(&["configmaps"])["resourceRules"],
        "matchConditions": [{ "name": "never", "expression": "object.data.k == 'other'" }],
    });
    let configuration = json!({ "metadata": { "name": "never" }, "webhooks": [hook] });
    server
        .post(&format!("{ADMISSION_GROUP}/v1/validatingwebhookconfigurations"), configuration)
        .await
        .expect(201);
    server.post(MAPS, configmap("a")).await.expect(201);
    let mut without_key = configmap("b");
    without_key["data"] = json!({ "l": "v" });
    let text = "configmaps \"b\" is forbidden: expression 'object.data.k == 'other'' resulted in error: no such key: k";
    assert_refused(server.post(MAPS, without_key).await, 403, text);
}

#[tokio::test]
async fn custom_kinds_are_matched_and_can_be_parameters() {
    let server = start().await;
    let crd = |plural: &str, kind: &str, spec: Value| {
        json!({
            "metadata": { "name": format!("{plural}.a.example") },
            "spec": {
                "group": "a.example", "scope": "Namespaced",
                "names": { "plural": plural, "kind": kind },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": {
                    "openAPIV3Schema": { "type": "object", "properties": {
                        "spec": { "type": "object", "properties": spec },
                    } },
                } }],
            },
        })
    };
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let integer = json!({ "type": "integer" });
    let tags =
        json!({ "type": "array", "x-kubernetes-list-type": "set", "items": { "type": "string" } });
    let widgets = crd("widgets", "Widget", json!({ "size": integer, "tags": tags }));
    server.post(definitions, widgets).await.expect(201);
    let limits = crd("limits", "Limit", json!({ "most": integer }));
    server.post(definitions, limits).await.expect(201);
    let base = "/apis/a.example/v1/namespaces/default";
    let limit = json!({ "apiVersion": "a.example/v1", "kind": "Limit",
        "metadata": { "name": "few" }, "spec": { "most": 3 } });
    server.post(&format!("{base}/limits"), limit).await.expect(201);

    let rules = json!({
        "paramKind": { "apiVersion": "a.example/v1", "kind": "Limit" },
        "matchConstraints": { "resourceRules": [{
            "operations": ["CREATE"], "apiGroups": ["a.example"], "apiVersions": ["v1"],
            "resources": ["widgets"],
        }] },
        "validations": [
            { "expression": "object.spec.size <= params.spec.most", "message": "large" },
            { "expression": "!has(object.spec.siz) || object.metadata.labels == {}" },
        ],
    });
    let binding_spec = json!({ "paramRef": { "name": "few", "parameterNotFoundAction": "Deny" } });
    create_validating_policy(&server, "size", &[], rules, binding_spec).await;
    let policy =
        server.get(&format!("{ADMISSION_GROUP}/v1/validatingadmissionpolicies/size")).await;
    let warnings = &policy.expect(200)["status"]["typeChecking"]["expressionWarnings"];
    assert_eq!(warnings.as_array().unwrap().len(), 1, "{warnings}");
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[1].expression");

    let tag = "Object{spec: Object.spec{tags: ['new']}}";
    create_mutating_policy(&server, "tag", &["widgets"], tag, json!({})).await;
    let widget = |name: &str, size: u32| {
        json!({ "apiVersion": "a.example/v1", "kind": "Widget",
            "metadata": { "name": name }, "spec": { "size": size, "tags": ["old"] } })
    };
    let path = format!("{base}/widgets");
    let created = server.post(&path, widget("a", 3)).await.expect(201);
    assert_eq!(created["spec"]["tags"], json!(["old", "new"]));
    let text = "widgets.a.example \"b\" is forbidden: ValidatingAdmissionPolicy 'size' with binding 'size' denied request: large";
    assert_refused(server.post(&path, widget("b", 4)).await, 422, text);
}

#[tokio::test]
async fn policies_see_webhook_configurations_but_no_reviews_or_policies() {
    let server = start().await;
    let refuse = json!({ "validations": [{ "expression": "false" }] });
    for name in ["first", "second"] {
        create_validating_policy(&server, name, &["*"], refuse.clone(), json!({})).await;
    }
    let spec = json!({ "token": "t", "user": "u", "resourceAttributes": { "verb": "get" } });
    for (path, code) in [
        ("admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", 422),
        ("admissionregistration.k8s.io/v1/validatingwebhookconfigurations", 422),
        ("authentication.k8s.io/v1/tokenreviews", 201),
        ("authentication.k8s.io/v1/selfsubjectreviews", 201),
        ("authorization.k8s.io/v1/selfsubjectaccessreviews", 201),
        ("authorization.k8s.io/v1beta1/subjectaccessreviews", 201),
    ] {
        let name = if path.ends_with("reviews") { "" } else { "a" };
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        let answer = server.post(&format!("/apis/{path}"), object).await;
        assert_eq!(answer.code, code, "{path}: {}", answer.body);
        assert_eq!(answer.body.to_string().contains("denied request"), code == 422, "{path}");
    }
}

#[tokio::test]
async fn a_long_chain_of_variables_is_evaluated() {
    let server = start().await;
    let open = "[".repeat(20);
    let close = "]".repeat(20) + &"[0]".repeat(20);
    let mut variables = vec![json!({ "name": "v0", "expression": "object.data.k == 'good'" })];
    variables.extend((0..150).map(|n| {
        json!({ "name": format!("v{}", n + 1), "expression": format!("{open}variables.v{n}{close}") })
    }));
    let rules =
        json!({ "variables": variables, "validations": [{ "expression": "variables.v150" }] });
    create_validating_policy(&server, "chain", &["configmaps"], rules, json!({})).await;
    for (value, code) in [("good", 201), ("bad", 422)] {
        let object = json!({ "metadata": { "name": value }, "data": { "k": value } });
        server.post(MAPS, object).await.expect(code);
    }
}

#[tokio::test]
async fn mutations_cannot_grow_an_object_without_end() {
    let doubled = ["[dyn(1)]", &".map(a, dyn([a, a]))".repeat(40)].concat();
    let cases = [
        ("[object]", "nested more than 100 levels"),
        ("[object, object]", "4194304"),
        (&doubled, "cost limit exceeded"),
    ];
    for (value, expected) in cases {
        let server = start().await;
        let patch = format!("[JSONPatch{{op: 'add', path: '/x', value: {value}}}]");
        let step = json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": patch } });
        let steps = json!({ "mutations": vec![step; 60] });
        create_mutating_policy(&server, "grow", &["configmaps"], &patch, steps).await;
        let object = json!({ "metadata": { "name": "a" }, "data": { "k": "x".repeat(20_000) } });
        let status = server.post(MAPS, object).await.expect(403);
        assert!(status["message"].as_str().unwrap().contains(expected), "{status}");
    }
}

#[tokio::test]
async fn streams_cannot_pass_for_something_else() {
    let server = start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, pod("p")).await.expect(201);
    let rules =
        json!({ "validations": [{ "expression": "request.dryRun || !has(object.stdin)" }] });
    create_validating_policy(&server, "no-input", &["pods/exec"], rules, json!({})).await;
    let exec = format!("{pods}/p/exec?command=sh&input=1");
    server.get(&exec).await.expect(422);
    assert_refused(server.get(&format!("{exec}&dryRun=All")).await, 400, "dryRun is not supported");
}

#[tokio::test]
async fn policies_see_the_addresses_and_ports_that_a_service_gets() {
    let server = start().await;
    let rule = "object.spec.clusterIP + ':' + string(object.spec.ports[0].?nodePort.orValue(0))";
    let rules = json!({ "validations": [{ "expression": "false", "messageExpression": rule }] });
    create_validating_policy(
        &server,
        "tell",
        &["services"],
        rules,
        json!({ "validationActions": ["Warn"] }),
    )
    .await;
    let services = "/api/v1/namespaces/default/services";
    let service = json!({ "metadata": { "name": "s" }, "spec": { "ports": [{ "port": 80 }] } });
    let created = server.post(services, service).await;
    let change = json!({ "spec": { "type": "NodePort" } });
    let changed = server.patch(&format!("{services}/s"), "merge-patch", change).await;
    for (answer, code) in [(created, 201), (changed, 200)] {
        let warnings = answer.warnings().concat();
        let spec = answer.expect(code)["spec"].clone();
        let port = spec["ports"][0]["nodePort"].as_u64().unwrap_or(0);
        assert!(
            warnings.contains(&format!("{}:{port}", spec["clusterIP"].as_str().unwrap())),
            "{warnings}"
        );
    }
}

#[tokio::test]
async fn names_are_generated_from_the_mutated_prefix() {
    let server = start().await;
    let patch = "[JSONPatch{op: 'add', path: '/metadata/generateName', value: 'team-'}]";
    create_mutating_policy(&server, "prefix", &["configmaps"], patch, json!({})).await;
    for (field, start) in [("generateName", "team-"), ("name", "own")] {
        let created = server.post(MAPS, json!({ "metadata": { field: "own" } })).await.expect(201);
        assert!(created["metadata"]["name"].as_str().unwrap().starts_with(start), "{created}");
    }
}

#[tokio::test]
async fn policies_see_what_the_server_fills_in() {
    let server = start().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.post(accounts, json!({ "metadata": { "name": "a" } })).await.expect(201);
    server.post(DEPLOYMENTS, deployment("d")).await.expect(201);
    let version = "object.metadata.resourceVersion == oldObject.metadata.resourceVersion";
    let token = "object.spec.expirationSeconds == 3600 && size(object.spec.audiences) == 1";
    for (resource, expression) in [
        ("deployments", version),
        ("deployments/scale", version),
        ("serviceaccounts/token", token),
        ("namespaces/status", "dyn(namespaceObject) == null"),
    ] {
        let rules = json!({ "validations": [{ "expression": expression }] });
        create_validating_policy(
            &server,
            &resource.replace('/', "-"),
            &[resource],
            rules,
            json!({}),
        )
        .await;
    }
    let deployment_uri = format!("{DEPLOYMENTS}/d");
    server.put(&deployment_uri, deployment("d")).await.expect(200);
    for path in [
        deployment_uri.as_str(),
        &format!("{deployment_uri}/scale"),
        "/api/v1/namespaces/default/status",
    ] {
        server.patch(path, "merge-patch", json!({})).await.expect(200);
    }
    server.post(&format!("{accounts}/a/token"), json!({ "spec": {} })).await.expect(201);
}

#[tokio::test]
async fn derived_fields_follow_a_mutation() {
    let server = start().await;
    let labels = "[JSONPatch{op: 'add', path: '/metadata/labels', value: {'team': 'a'}}]";
    create_mutating_policy(&server, "labels", &["namespaces"], labels, json!({})).await;
    let unnamed = json!({ "metadata": { "generateName": "n-" } });
    let metadata = &server.post("/api/v1/namespaces", unnamed).await.expect(201)["metadata"];
    assert_eq!(
        metadata["labels"],
        json!({ "team": "a", "kubernetes.io/metadata.name": metadata["name"] })
    );

    let expose = "[JSONPatch{op: 'add', path: '/spec/type', value: 'NodePort'}]";
    create_mutating_policy(&server, "expose", &["services"], expose, json!({})).await;
    let services = "/api/v1/namespaces/default/services";
    let mut service = json!({
        "metadata": { "name": "s" }, "spec": { "ports": [{ "port": 80, "nodePort": 30001 }] },
    });
    server.post(services, service.clone()).await.expect(201);
    service["spec"]["ports"] = json!([{ "port": 80 }]);
    let updated = server.put(&format!("{services}/s"), service).await.expect(200);
    assert_eq!(updated["spec"]["ports"][0]["nodePort"], 30001);
}

#[tokio::test]
async fn the_server_itself_charges_an_eviction_to_the_budget() {
    let server = start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({ "metadata": { "name": "a" }, "spec": { "selector": {} } });
    for (path, object, status) in [
        (pods, pod("a"), json!({ "phase": "Running" })),
        (budgets, budget, json!({ "observedGeneration": 1, "disruptionsAllowed": 1 })),
    ] {
        server.post(path, object).await.expect(201);
        let status = json!({ "status": status });
        server.patch(&format!("{path}/a/status"), "merge-patch", status).await.expect(200);
    }
    let rule = json!({ "expression": "request.userInfo.username == 'system:apiserver'" });
    let rules = json!({ "validations": [rule] });
    create_validating_policy(&server, "own", &["poddisruptionbudgets/status"], rules, json!({}))
        .await;
    let eviction = json!({ "metadata": { "name": "a" } });
    server.post(&format!("{pods}/a/eviction"), eviction).await.expect(201);
    let budget = server.get(&format!("{budgets}/a")).await.expect(200);
    assert!(budget["status"]["disruptedPods"]["a"].is_string());
}
