//! Sends every verb to every route with the rights of one namespace, of one node, and of the
//! gateway and the mesh, whose tokens every node can get.
//!
//! Others own one object of each kind, with a mark that no request contains. Each test lists
//! all that its user reads and writes outside the namespace `mine`, so a new kind or route
//! that is open fails it.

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

/// Start of an annotation of the others' objects; their plural follows.
const MARK: &str = "private to ";
const MINE: &str = "/namespaces/mine";
/// The part of a path between version and resource.
const PLACES: [&str; 3] = ["", "/namespaces/default", MINE];
/// Other spellings of it. They are parsed alike in all groups, so the core group is enough.
const ODD_PLACES: [&str; 4] = [
    "/namespaces/mine/namespaces/default",
    "/namespaces/mine%2F..%2Fdefault",
    "/watch",
    "/watch/namespaces/mine",
];
const SELF_REVIEWS: &str = "selfsubjectaccessreviews selfsubjectreviews selfsubjectrulesreviews";

#[tokio::test]
async fn the_owner_of_a_namespace_reaches_nothing_else() {
    let reached = walk(UserInfo::new("owner", ["system:authenticated"])).await;
    assert_eq!(reached.read, set(""));
    assert_eq!(reached.written, set(SELF_REVIEWS));
    assert_eq!(reached.stored, set(""));
    assert!(reached.own > 100, "the binding has no effect");
}

#[tokio::test]
async fn a_node_reaches_only_what_all_nodes_need() {
    let node = UserInfo::new("system:node:n1", ["system:nodes", "system:authenticated"]);
    let reached = walk(node).await;
    let read = "certificatesigningrequests csidrivers endpointslices events namespaces \
                networkpolicies nodes podidentities runtimeclasses services volumeattachments";
    assert_eq!(reached.read, set(read));
    let stored = "certificatesigningrequests events";
    let reviews = "localsubjectaccessreviews subjectaccessreviews tokenreviews";
    assert_eq!(reached.written, set(&format!("{stored} {reviews} {SELF_REVIEWS}")));
    assert_eq!(reached.stored, set(stored));
}

#[tokio::test]
async fn the_gateway_reaches_only_what_routing_needs() {
    let reached = walk(UserInfo::new(gateway::USER, ["system:authenticated"])).await;
    let read = "deployments/scale endpointslices events ingressclasses ingresses namespaces \
                nodes podidentities services";
    assert_eq!(reached.read, set(read));
    assert_eq!(reached.written, set(&format!("events {SELF_REVIEWS}")));
    assert_eq!(reached.stored, set("events"));
}

#[tokio::test]
async fn the_mesh_reaches_only_what_routing_needs() {
    let reached = walk(UserInfo::new(mesh::USER, ["system:authenticated"])).await;
    let read = "customresourcedefinitions endpointslices events namespaces nodes podidentities \
                servicecidrs services";
    assert_eq!(reached.read, set(read));
    assert_eq!(reached.written, set(&format!("events {SELF_REVIEWS}")));
    assert_eq!(reached.stored, set("events"));
}

/// The resources that a user has reached outside the namespace `mine`.
#[derive(Default)]
struct Reached {
    /// With objects in the answer to a read, or with their mark in any answer.
    read: BTreeSet<String>,
    /// With a successful write.
    written: BTreeSet<String>,
    /// With a new, changed or deleted object in the store.
    stored: BTreeSet<String>,
    /// The number of successes inside that namespace.
    own: usize,
}

/// One resource in one version.
struct Route {
    api_version: String,
    plural: &'static str,
    namespaced: bool,
    subresources: Vec<&'static str>,
    /// The others' object without its mark, and one with a free name.
    objects: [Value; 2],
}

async fn walk(user: UserInfo) -> Reached {
    let server = start().await;
    let routes = populate(&server).await;
    let marked = keys_with(&server, MARK);
    let mut walk = Walk { server, user, reached: Reached::default() };
    for route in &routes {
        for place in PLACES.iter().chain(ODD_PLACES.iter().filter(|_| route.api_version == "v1")) {
            walk.resource(route, place).await;
        }
    }
    walk.pages().await;
    let lost = &marked - &keys_with(&walk.server, MARK);
    let changed = ["touched", "deletionTimestamp"].map(|text| keys_with(&walk.server, text));
    for key in changed.iter().flatten().chain(&lost) {
        let (_, plural, namespace, _) = object_keys::split(key).unwrap();
        walk.reached.stored.extend((namespace != "mine").then(|| plural.to_owned()));
    }
    walk.reached
}

struct Walk {
    server: Server,
    user: UserInfo,
    reached: Reached,
}

impl Walk {
    async fn resource(&mut self, route: &Route, place: &str) {
        let Route { api_version, plural, objects: [old, new], .. } = route;
        let root = if api_version.contains('/') { "apis" } else { "api" };
        let name = old["metadata"]["name"].as_str().unwrap();
        let selected = format!("?fieldSelector=metadata.name%3D{name}");
        let mut targets = Vec::from(
            [String::new(), "?watch=1".into(), selected, format!("/{name}")]
                .map(|tail| (tail, plural.to_string())),
        );
        let subresources = route.subresources.iter();
        targets.extend(subresources.map(|of| (format!("/{name}/{of}"), format!("{plural}/{of}"))));
        for (tail, resource) in targets {
            let uri = format!("/{root}/{api_version}{place}/{plural}{tail}");
            let object = if tail.starts_with('/') { old } else { new };
            for (method, media, body) in requests(&resource, object) {
                if tail.starts_with('?') && !matches!(method, "GET" | "DELETE") {
                    continue;
                }
                let Some(answer) = self.send(method, &uri, media, body).await else { continue };
                if route.namespaced && place.ends_with(MINE) {
                    self.reached.own += 1;
                } else if method != "GET" {
                    self.reached.written.insert(resource.clone());
                } else if answer.contains("\"name\"") {
                    self.reached.read.insert(resource.clone());
                }
            }
        }
    }

    /// Checks that non-resource paths are closed, unless they are for every user.
    async fn pages(&mut self) {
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
        // OpenAPI documents are for every user, and take seconds to build.
        for path in listed.filter(|path| !path.starts_with("/openapi")).chain(unlisted) {
            let is_public = path == "/ui/" || public.iter().any(|start| path.starts_with(start));
            for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"] {
                let answer = self.send(method, path, "json", "{}".into()).await;
                assert_eq!(answer.is_some(), is_public && method == "GET", "{method} {path}");
            }
        }
    }

    /// Notes the marks in an answer, and returns the text of a successful one.
    async fn send(&mut self, method: &str, uri: &str, media: &str, body: String) -> Option<String> {
        let request = Request::builder().method(method).uri(uri).extension(self.user.clone());
        let request = request.header("content-type", format!("application/{media}"));
        let request = match media {
            "apply-patch+yaml" => request.uri(format!("{uri}?fieldManager=m")),
            _ => request,
        };
        let mut response = self.server.raw(request.body(Body::from(body)).unwrap()).await;
        let mut text = String::new();
        // A watch has its first events at once, and never ends.
        while let Some(Some(frame)) = tokio::task::unconstrained(response.frame()).now_or_never() {
            text += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
        }
        let plurals = text.split(MARK).skip(1).map(|rest| rest.split('.').next().unwrap());
        self.reached.read.extend(plurals.map(str::to_owned));
        // A stream that passes the guards fails at the missing agent.
        let status = response.status();
        (status.is_success() || status.is_redirection() || status == 503).then_some(text)
    }
}

/// Method, media type and body for each verb.
fn requests(resource: &str, object: &Value) -> [(&'static str, &'static str, String); 8] {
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
    // The mark is no valid label, so validation would quote it.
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

/// Creates the others' objects and the namespace `mine`. Returns all routes.
async fn populate(server: &Server) -> Vec<Route> {
    let create = async |collection: &str, plural: &str, mut object: Value| {
        object["metadata"]["annotations"]["mark"] = json!(format!("{MARK}{plural}."));
        // Without its label no EndpointSlice gives a proxy an address to dial.
        object["metadata"]["labels"] = json!({});
        server.post(collection, object).await.expect(201);
    };
    let samples = samples::all();
    for Sample { resource, object, .. } in &samples {
        create(&Sample::collection(resource), resource.plural, object.clone()).await;
    }
    let binding = json!({"metadata": {"name": "sample"}, "target": {"name": "sample"}});
    server.post("/api/v1/namespaces/default/bindings", binding).await.expect(201);
    let custom =
        json!({"apiVersion": "a.example/v1", "kind": "Sample", "metadata": {"name": "sample"}});
    create("/apis/a.example/v1/namespaces/default/samples", "samples", custom).await;

    server.post("/api/v1/namespaces", json!({"metadata": {"name": "mine"}})).await.expect(201);
    let owner = json!({
        // The walk deletes the binding, too.
        "metadata": {"name": "owner", "finalizers": ["example.com/hold"]},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "owner"}],
    });
    let bindings = format!("/apis/rbac.authorization.k8s.io/v1{MINE}/rolebindings");
    server.post(&bindings, owner).await.expect(201);
    routes(&samples)
}

fn routes(samples: &[Sample]) -> Vec<Route> {
    // Serves as every kind of review.
    let asked = json!({"namespace": "default", "verb": "get", "resource": "pods"});
    let spec =
        json!({"user": "u", "token": "t", "namespace": "default", "resourceAttributes": asked});
    let plain = || ["sample"; 2].map(|name| json!({"metadata": {"name": name}, "spec": spec}));
    let built_in = catalogue::all().map(|resource| {
        let sample = samples.iter().find(|it| std::ptr::eq(it.resource, resource.stored()));
        let mut objects = sample.map_or_else(plain, |it| [it.object.clone(), it.further(0, "new")]);
        objects.iter_mut().for_each(|object| resource.encode(object));
        let subresources = resource.subresources.iter().map(|it| it.name);
        let own = resource.group.is_empty().then_some(["gateway", "meshcertificate", "scheduling"]);
        Route {
            api_version: resource.api_version(),
            plural: resource.plural,
            namespaced: resource.namespaced,
            subresources: subresources.chain(own.into_iter().flatten()).collect(),
            objects,
        }
    });
    let others = [
        ("a.example/v1", "samples", true),
        ("metrics.k8s.io/v1beta1", "nodes", false),
        ("metrics.k8s.io/v1beta1", "pods", true),
        ("network.skiff.dev/v1", "podidentities", true),
    ];
    let others = others.map(|(api_version, plural, namespaced)| Route {
        api_version: api_version.to_owned(),
        plural,
        namespaced,
        subresources: vec!["status"],
        objects: plain(),
    });
    let mut routes = Vec::from_iter(built_in.chain(others));
    for object in routes.iter_mut().flat_map(|route| &mut route.objects) {
        object["metadata"]["namespace"] = json!("default");
        object["metadata"]["annotations"]["touched"] = json!("yes");
    }
    routes
}

fn keys_with(server: &Server, text: &str) -> BTreeSet<String> {
    let snapshot = server.store.snapshot();
    let all = KeyRange::all();
    let found = snapshot.range(&all).filter(|it| String::from_utf8_lossy(&it.value).contains(text));
    found.map(|entry| entry.key.to_string()).collect()
}

fn set(words: &str) -> BTreeSet<String> {
    words.split_whitespace().map(str::to_owned).collect()
}
