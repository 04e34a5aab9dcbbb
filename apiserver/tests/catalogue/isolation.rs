//! Tests what users with limited permissions can read and write. Each test sends every verb to
//! every route of the API as one user: the owner of a namespace, a node, the gateway or the mesh.
//! The last two matter because every node can get their tokens.
//!
//! The cluster contains one object of each kind that does not belong to the user. Each of these
//! objects has a marker text that no request contains, so a marker in a response shows that the
//! user has read the object.
//!
//! Each test lists all resources that its user can read and write outside the namespace `mine`. So
//! the test fails if a new kind or route is accessible by mistake.

use std::collections::BTreeSet;

use axum::body::Body;
use futures::FutureExt as _;
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use skiff_api::{catalogue, gateway, mesh};
use skiff_apiserver::user::UserInfo;
use skiff_apiserver::{backup, members, object_keys};
use skiff_store::KeyRange;

use super::samples::{self, Sample};
use crate::common::{Server, start};

/// The marker text in an annotation of each object that does not belong to the tested user. The
/// plural name of the object's resource follows this text.
const PRIVATE_MARKER: &str = "private to ";
const OWN_NAMESPACE_PATH: &str = "/namespaces/mine";
/// The parts of a URL path between the API version and the resource: no namespace, another user's
/// namespace, and the namespace `mine`.
const SCOPES: [&str; 3] = ["", "/namespaces/default", OWN_NAMESPACE_PATH];
/// Unusual forms of the URL path between the API version and the resource. The server parses them
/// in the same way for all API groups, so the test uses them only with the core group.
const UNUSUAL_SCOPES: [&str; 4] = [
    "/namespaces/mine/namespaces/default",
    "/namespaces/mine%2F..%2Fdefault",
    "/watch",
    "/watch/namespaces/mine",
];
const SELF_REVIEWS: &str = "selfsubjectaccessreviews selfsubjectreviews selfsubjectrulesreviews";

#[tokio::test]
async fn the_owner_of_a_namespace_reaches_nothing_else() {
    let reached = probe_all_routes(UserInfo::new("owner", ["system:authenticated"])).await;
    assert_eq!(reached.read, word_set(""));
    assert_eq!(reached.written, word_set(SELF_REVIEWS));
    assert_eq!(reached.stored, word_set(""));
    assert!(
        reached.own_namespace_successes > 100,
        "the RoleBinding should give the owner access to the namespace `mine`"
    );
}

#[tokio::test]
async fn a_node_reaches_only_what_all_nodes_need() {
    let node = UserInfo::new("system:node:n1", ["system:nodes", "system:authenticated"]);
    let reached = probe_all_routes(node).await;
    let read = "certificatesigningrequests csidrivers endpointslices events namespaces \
                networkpolicies nodes podidentities runtimeclasses services volumeattachments";
    assert_eq!(reached.read, word_set(read));
    let stored = "certificatesigningrequests events";
    let reviews = "localsubjectaccessreviews subjectaccessreviews tokenreviews";
    assert_eq!(reached.written, word_set(&format!("{stored} {reviews} {SELF_REVIEWS}")));
    assert_eq!(reached.stored, word_set(stored));
}

#[tokio::test]
async fn the_gateway_reaches_only_what_routing_needs() {
    let reached = probe_all_routes(UserInfo::new(gateway::USER, ["system:authenticated"])).await;
    let read = "deployments/scale endpointslices events ingressclasses ingresses namespaces \
                nodes podidentities services";
    assert_eq!(reached.read, word_set(read));
    assert_eq!(reached.written, word_set(&format!("events {SELF_REVIEWS}")));
    assert_eq!(reached.stored, word_set("events"));
}

#[tokio::test]
async fn the_mesh_reaches_only_what_routing_needs() {
    let reached = probe_all_routes(UserInfo::new(mesh::USER, ["system:authenticated"])).await;
    let read = "customresourcedefinitions endpointslices events namespaces nodes podidentities \
                servicecidrs services";
    assert_eq!(reached.read, word_set(read));
    assert_eq!(reached.written, word_set(&format!("events {SELF_REVIEWS}")));
    assert_eq!(reached.stored, word_set("events"));
}

/// The resources that a user was able to read or write outside the namespace `mine`.
#[derive(Default)]
struct AccessedResources {
    /// The resources for which a read returned objects, or whose marker text appeared in any
    /// response.
    read: BTreeSet<String>,
    /// The resources for which a write request succeeded.
    written: BTreeSet<String>,
    /// The resources of which an object was created, changed or deleted in the store.
    stored: BTreeSet<String>,
    /// The number of successful requests inside the namespace `mine`.
    own_namespace_successes: usize,
}

/// One resource in one API version, with the objects that the test sends to it.
struct ResourceRoute {
    api_version: String,
    plural: &'static str,
    namespaced: bool,
    subresources: Vec<&'static str>,
    /// Two objects for request bodies. The first is the existing object without its marker text,
    /// and the second has a name that is not in use.
    objects: [Value; 2],
}

/// Starts a server, sends every verb to every route as `user`, and returns what the user could
/// access.
async fn probe_all_routes(user: UserInfo) -> AccessedResources {
    let server = start().await;
    let routes = create_test_objects(&server).await;
    let marked = keys_of_values_containing(&server, PRIVATE_MARKER);
    let mut prober = AccessProber { server, user, reached: AccessedResources::default() };
    for route in &routes {
        for scope in
            SCOPES.iter().chain(UNUSUAL_SCOPES.iter().filter(|_| route.api_version == "v1"))
        {
            prober.probe_resource(route, scope).await;
        }
    }
    prober.check_non_resource_paths().await;
    let lost = &marked - &keys_of_values_containing(&prober.server, PRIVATE_MARKER);
    let changed = ["touched", "deletionTimestamp"]
        .map(|text| keys_of_values_containing(&prober.server, text));
    for key in changed.iter().flatten().chain(&lost) {
        let (_, plural, namespace, _) = object_keys::split(key).unwrap();
        if namespace != "mine" {
            prober.reached.stored.insert(plural.to_owned());
        }
    }
    prober.reached
}

/// Sends requests as one user, and records which resources the user could access.
struct AccessProber {
    server: Server,
    user: UserInfo,
    reached: AccessedResources,
}

impl AccessProber {
    /// Sends every verb to the collection, one object and the subresources of `route`.
    async fn probe_resource(&mut self, route: &ResourceRoute, scope: &str) {
        let ResourceRoute { api_version, plural, objects: [old, new], .. } = route;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        let name = old["metadata"]["name"].as_str().unwrap();
        let selected = format!("?fieldSelector=metadata.name%3D{name}");
        let mut targets = Vec::from(
            [String::new(), "?watch=1".into(), selected, format!("/{name}")]
                .map(|tail| (tail, plural.to_string())),
        );
        let subresources = route.subresources.iter();
        targets.extend(subresources.map(|subresource| {
            (format!("/{name}/{subresource}"), format!("{plural}/{subresource}"))
        }));
        for (tail, resource) in targets {
            let uri = format!("/{root}/{api_version}{scope}/{plural}{tail}");
            let object = if tail.starts_with('/') { old } else { new };
            for (method, media, body) in requests_for_all_verbs(&resource, object) {
                if tail.starts_with('?') && !matches!(method, "GET" | "DELETE") {
                    continue;
                }
                let Some(answer) = self.send_and_record(method, &uri, media, body).await else {
                    continue;
                };
                if route.namespaced && scope.ends_with(OWN_NAMESPACE_PATH) {
                    self.reached.own_namespace_successes += 1;
                } else if method != "GET" {
                    self.reached.written.insert(resource.clone());
                } else if answer.contains("\"name\"") {
                    self.reached.read.insert(resource.clone());
                }
            }
        }
    }

    /// Checks that the server rejects requests for non-resource paths, except GET requests for the
    /// paths that are open to every user.
    async fn check_non_resource_paths(&mut self) {
        let index = self.server.get("/").await.expect(200);
        let listed = index["paths"].as_array().unwrap().iter().map(|path| path.as_str().unwrap());
        let member = format!("{}/1", members::MEMBERS_PATH);
        let unlisted = [
            backup::PATH,
            members::JOIN_PATH,
            members::MEMBERS_PATH,
            &member,
            "/",
            "/metrics/state",
            "/openid/v1/jwks",
            "/.well-known/openid-configuration",
            "/ui/",
            "/ui/../metrics",
            "/skiff/mesh/stats",
            "/skiff/mesh/stats?namespace=default&namespace=mine",
            "/skiff/mesh/tap?namespace=default",
            "/skiff/picture",
            "/skiff/picture?namespace=default&namespace=mine",
            "/skiff/trace?kind=pod&namespace=default&name=sample",
            "/skiff/trace?kind=pod&namespace=mine&namespace=default&name=sample",
            "/skiff/trace?kind=service&namespace=default&name=sample",
        ];
        let public = ["/api", "/healthz", "/livez", "/readyz", "/version"];
        // Skip the OpenAPI documents, because every user may read them and they take seconds to
        // build.
        for path in listed.filter(|path| !path.starts_with("/openapi")).chain(unlisted) {
            let is_public = path == "/ui/" || public.iter().any(|start| path.starts_with(start));
            for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
                let answer = self.send_and_record(method, path, "json", "{}".into()).await;
                assert_eq!(answer.is_some(), is_public && method == "GET", "{method} {path}");
            }
        }
    }

    /// Sends a request as the tested user, and records the resources whose marker text appears in
    /// the response. Returns the response's body if the request succeeded, and `None` if it was
    /// rejected.
    async fn send_and_record(
        &mut self,
        method: &str,
        uri: &str,
        media: &str,
        body: String,
    ) -> Option<String> {
        let request = Request::builder().method(method).uri(uri).extension(self.user.clone());
        let request = request.header("content-type", format!("application/{media}"));
        let request = match media {
            "apply-patch+yaml" => request.uri(format!("{uri}?fieldManager=m")),
            _ => request,
        };
        let mut response = self.server.raw(request.body(Body::from(body)).unwrap()).await;
        let mut text = String::new();
        // Read only the data that is available now. A watch sends its first events at once, but its
        // body never ends.
        while let Some(Some(frame)) = tokio::task::unconstrained(response.frame()).now_or_never() {
            text += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
        }
        let plurals = text
            .split(PRIVATE_MARKER)
            .skip(1)
            .map(|after_marker| after_marker.split('.').next().unwrap());
        self.reached.read.extend(plurals.map(str::to_owned));
        // The code 503 counts as a success. If a streaming request such as `exec` is allowed, it
        // fails with 503, because no agent runs in this test.
        let status = response.status();
        (status.is_success() || status.is_redirection() || status == 503).then_some(text)
    }
}

/// Returns the HTTP method, the media type and the body of each request that the test sends to
/// `resource`.
fn requests_for_all_verbs(
    resource: &str,
    object: &Value,
) -> [(&'static str, &'static str, String); 8] {
    let metadata = &object["metadata"];
    let body = match resource.rsplit('/').next().unwrap() {
        "binding" | "bindings" => json!({"metadata": metadata, "target": {"name": "n1"}}),
        "scale" => json!({"metadata": metadata, "spec": {"replicas": 0}}),
        "eviction" | "token" => json!({"metadata": metadata}),
        review if review.ends_with("accessreviews") => json!({"spec": object["spec"]}),
        _ => object.clone(),
    };
    let body = body.to_string();
    let patch = json!({"metadata": metadata}).to_string();
    // This patch copies the annotations into the labels. The marker text is not a valid label
    // value, so a validation error would reveal the marker to the user.
    let copy = r#"[{"op": "copy", "from": "/metadata/annotations", "path": "/metadata/labels"}]"#;
    [
        ("GET", "json", String::new()),
        ("OPTIONS", "json", String::new()),
        ("POST", "json", body.clone()),
        ("PATCH", "json-patch+json", copy.to_owned()),
        ("PATCH", "merge-patch+json", patch),
        ("PATCH", "apply-patch+yaml", body.clone()),
        ("PUT", "json", body),
        ("DELETE", "json", String::new()),
    ]
}

/// Creates the objects that do not belong to the tested user, and the namespace `mine` with the
/// RoleBinding of its owner. Returns all routes to test.
async fn create_test_objects(server: &Server) -> Vec<ResourceRoute> {
    let create = async |collection: &str, plural: &str, mut object: Value| {
        object["metadata"]["annotations"]["mark"] = json!(format!("{PRIVATE_MARKER}{plural}."));
        // Remove the labels, so that no EndpointSlice belongs to a Service. A proxy request then
        // finds no address to connect to.
        object["metadata"]["labels"] = json!({});
        server.post(collection, object).await.expect(201);
    };
    let samples = samples::load_samples();
    for Sample { resource, object, .. } in &samples {
        create(&Sample::collection_path(resource), resource.plural, object.clone()).await;
    }
    let binding = json!({"metadata": {"name": "sample"}, "target": {"name": "sample"}});
    server.post("/api/v1/namespaces/default/bindings", binding).await.expect(201);
    let custom =
        json!({"apiVersion": "a.example/v1", "kind": "Sample", "metadata": {"name": "sample"}});
    create("/apis/a.example/v1/namespaces/default/samples", "samples", custom).await;

    server.post("/api/v1/namespaces", json!({"metadata": {"name": "mine"}})).await.expect(201);
    let owner = json!({
        // The test also deletes this RoleBinding. The finalizer keeps it in effect.
        "metadata": {"name": "owner", "finalizers": ["example.com/hold"]},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "owner"}],
    });
    let bindings = format!("/apis/rbac.authorization.k8s.io/v1{OWN_NAMESPACE_PATH}/rolebindings");
    server.post(&bindings, owner).await.expect(201);
    all_routes(&samples)
}

fn all_routes(samples: &[Sample]) -> Vec<ResourceRoute> {
    // One `spec` with these attributes is used for all kinds of review, such as TokenReview and
    // SubjectAccessReview.
    let attributes = json!({"namespace": "default", "verb": "get", "resource": "pods"});
    let spec = json!({"user": "u", "token": "t", "namespace": "default", "resourceAttributes": attributes});
    let generic_objects =
        || ["sample"; 2].map(|name| json!({"metadata": {"name": name}, "spec": spec}));
    let built_in = catalogue::all().map(|resource| {
        let sample = samples.iter().find(|sample| std::ptr::eq(sample.resource, resource.stored()));
        let mut objects = match sample {
            Some(sample) => [sample.object.clone(), sample.additional_object(0, "new")],
            None => generic_objects(),
        };
        objects.iter_mut().for_each(|object| resource.encode(object));
        let subresources = resource.subresources.iter().map(|subresource| subresource.name);
        let skiff_subresources =
            resource.group.is_empty().then_some(["gateway", "meshcertificate", "scheduling"]);
        ResourceRoute {
            api_version: resource.api_version(),
            plural: resource.plural,
            namespaced: resource.namespaced,
            subresources: subresources.chain(skiff_subresources.into_iter().flatten()).collect(),
            objects,
        }
    });
    let others = [
        ("a.example/v1", "samples", true),
        ("metrics.k8s.io/v1beta1", "nodes", false),
        ("metrics.k8s.io/v1beta1", "pods", true),
        ("network.skiff.dev/v1", "podidentities", true),
    ];
    let others = others.map(|(api_version, plural, namespaced)| ResourceRoute {
        api_version: api_version.to_owned(),
        plural,
        namespaced,
        subresources: vec!["status"],
        objects: generic_objects(),
    });
    let mut routes = Vec::from_iter(built_in.chain(others));
    for object in routes.iter_mut().flat_map(|route| &mut route.objects) {
        object["metadata"]["namespace"] = json!("default");
        object["metadata"]["annotations"]["touched"] = json!("yes");
    }
    routes
}

/// Returns the keys of all entries in the store whose value contains `text`.
fn keys_of_values_containing(server: &Server, text: &str) -> BTreeSet<String> {
    let snapshot = server.store.snapshot();
    let all = KeyRange::all();
    let matching =
        snapshot.range(&all).filter(|entry| String::from_utf8_lossy(&entry.value).contains(text));
    matching.map(|entry| entry.key.to_string()).collect()
}

fn word_set(words: &str) -> BTreeSet<String> {
    words.split_whitespace().map(str::to_owned).collect()
}
