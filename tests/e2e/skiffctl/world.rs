//! Sets up the cluster state in which each command of `lines.txt` starts. After each command, finds
//! the changes that the command made and undoes them.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_tests::{Master, client_of, eventually};

/// The changed fields of each object, by the object's path. For a new object the value has all
/// fields, and for a deleted object the value is null.
pub(crate) type Changes = BTreeMap<String, Value>;

/// API objects, by the URL path of their collection and their name.
type Objects = BTreeMap<(String, String), Value>;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The resources that the tested commands change. Each entry has an API path and the resources
/// below that path.
const CHANGED_RESOURCES: [(&str, &str); 4] = [
    ("/api/v1", "namespaces nodes configmaps secrets services pods"),
    ("/apis/apps/v1", "deployments"),
    ("/apis/autoscaling/v2", "horizontalpodautoscalers"),
    ("/apis/rbac.authorization.k8s.io/v1", "rolebindings"),
];

pub(crate) struct ResettableCluster {
    runtime: tokio::runtime::Runtime,
    client: kube::Client,
    manifests: Vec<Value>,
    before: Objects,
    revision: Value,
}

impl ResettableCluster {
    pub(crate) fn new(master: &Master) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let server = master.kubectl("config view -o jsonpath={.clusters[0].cluster.server}").ok();
        let client = runtime.block_on(client_of(&master.kubeconfig(), &server));
        eventually("the default service account", Duration::from_secs(30), || {
            master.kubectl("get serviceaccount default").result()
        });
        let documents = serde_yaml::Deserializer::from_str(include_str!("files/world.yaml"));
        let manifests = documents.map(|document| Value::deserialize(document).unwrap()).collect();
        let mut world =
            Self { runtime, client, manifests, before: Objects::new(), revision: Value::Null };
        world.create_missing_objects();
        world
    }

    /// Returns the changes since the last call, and undoes them.
    pub(crate) fn undo_changes(&mut self) -> Changes {
        let mut changes = Changes::new();
        if self.current_revision() == self.revision {
            return changes;
        }
        let after = self.read_user_objects();
        for (collection, name) in self.before.keys().filter(|key| !after.contains_key(key)) {
            changes.insert(format!("{collection}/{name}"), Value::Null);
        }
        let before = std::mem::take(&mut self.before);
        for (key, object) in after {
            let uid = &object["metadata"]["uid"];
            let old = before.get(&key).filter(|old| old["metadata"]["uid"] == *uid);
            let Some(change) = changed_fields(
                &old.map_or(Value::Null, normalize_object),
                &normalize_object(&object),
            ) else {
                self.before.insert(key, object);
                continue;
            };
            let (collection, name) = &key;
            changes.insert(format!("{collection}/{name}"), change);
            let request = Request::new(collection);
            // Patch a node instead of deleting it, because the deletion would also delete the
            // node's pods at some later time.
            if let Some(old) = old.filter(|_| collection.ends_with("/nodes")) {
                let spec = &old["spec"];
                let patch = json!({"spec": {"taints": spec["taints"], "unschedulable": spec["unschedulable"]}});
                let patch = request.patch(name, &PatchParams::default(), &Patch::Merge(patch));
                let node = self.runtime.block_on(self.client.request(patch.unwrap()));
                self.before.insert(key, node.unwrap());
            } else {
                let delete = request.delete(name, &DeleteParams::default().grace_period(0));
                self.runtime.block_on(self.client.request_text(delete.unwrap())).unwrap();
            }
        }
        self.create_missing_objects();
        changes
    }

    /// Creates the objects of the initial state that are missing, with the annotation that
    /// `kubectl apply` would add.
    fn create_missing_objects(&mut self) {
        for mut object in self.manifests.clone() {
            let plural = str_or_empty(&object["kind"]).to_lowercase() + "s";
            let (root, _) =
                CHANGED_RESOURCES.iter().find(|(_, plurals)| plurals.contains(&plural)).unwrap();
            let key = object_key(root, &plural, &object);
            if !self.before.contains_key(&key) {
                object["metadata"]["annotations"] = json!({});
                object["metadata"]["annotations"][LAST_APPLIED] = format!("{object}\n").into();
                let create =
                    Request::new(&key.0).create(&PostParams::default(), object.to_string().into());
                // A ReplicaSet left by an earlier Deployment would cause a hash collision, as in
                // Kubernetes. So first wait until the old ReplicaSets are deleted. Then wait for
                // the new ReplicaSet, so that it cannot appear after the next deletion.
                self.await_replica_sets(&object, false);
                let created = self.runtime.block_on(self.client.request(create.unwrap()));
                self.before.insert(key, created.unwrap());
                self.await_replica_sets(&object, true);
            }
        }
        self.revision = self.current_revision();
    }

    /// If `object` is a Deployment, waits until a Deployment of that name owns at least one
    /// ReplicaSet (if `exist` is true) or no ReplicaSet (if it is false).
    fn await_replica_sets(&self, object: &Value, exist: bool) {
        if object["kind"] != "Deployment" {
            return;
        }
        let name = &object["metadata"]["name"];
        eventually("a Deployment's ReplicaSets", Duration::from_secs(30), || {
            let sets = self.list("/apis/apps/v1/namespaces/default/replicasets");
            let is_owned = |set: &Value| set["metadata"]["ownerReferences"][0]["name"] == *name;
            let found = sets["items"].as_array().unwrap().iter().any(is_owned);
            (found == exist).then_some(()).ok_or_else(|| sets.to_string())
        });
    }

    fn read_user_objects(&self) -> Objects {
        let mut objects = Objects::new();
        for (root, plurals) in CHANGED_RESOURCES {
            for plural in plurals.split(' ') {
                let list = self.list(&format!("{root}/{plural}"));
                for object in list["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|object| is_created_by_client(object))
                {
                    objects.insert(object_key(root, plural, object), object.clone());
                }
            }
        }
        objects
    }

    /// Returns the current revision of the whole store.
    fn current_revision(&self) -> Value {
        self.list("/api/v1/limitranges")["metadata"]["resourceVersion"].take()
    }

    fn list(&self, collection: &str) -> Value {
        let list = Request::new(collection).list(&ListParams::default()).unwrap();
        self.runtime.block_on(self.client.request(list)).unwrap()
    }
}

fn object_key(root: &str, plural: &str, object: &Value) -> (String, String) {
    let namespace = object["metadata"]["namespace"].as_str();
    let namespace = namespace.map(|name| format!("/namespaces/{name}")).unwrap_or_default();
    (format!("{root}{namespace}/{plural}"), str_or_empty(&object["metadata"]["name"]).into())
}

/// Returns whether the object was created by a client, not by the master.
fn is_created_by_client(object: &Value) -> bool {
    let metadata = &object["metadata"];
    let name = str_or_empty(&metadata["name"]);
    let namespace = str_or_empty(&metadata["namespace"]);
    ["", "default", "shop"].contains(&namespace)
        && !name.starts_with("kube")
        && name != "default"
        && metadata["generateName"].is_null()
}

/// Returns a copy of the object without the fields that depend on chance, time or the client's
/// name.
pub(crate) fn normalize_object(object: &Value) -> Value {
    let mut object = object.clone();
    for field in ["apiVersion", "kind", "status"] {
        object[field] = Value::Null;
    }
    let metadata = &mut object["metadata"];
    let mut managers = metadata["managedFields"].as_array().into_iter().flatten();
    metadata["managedByMe"] = managers.any(|entry| entry["manager"] == "me").into();
    metadata["generation"] = Value::Null;
    metadata["annotations"]["deployment.kubernetes.io/revision"] = Value::Null;
    for path in [
        "/metadata/deletionTimestamp",
        "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration",
        "/spec/template/metadata/annotations/kubectl.kubernetes.io~1restartedAt",
    ] {
        if let Some(value) = object.pointer_mut(path) {
            *value = "set".into();
        }
    }
    if let Value::Array(taints) = object["spec"]["taints"].take() {
        let user_taints =
            taints.into_iter().filter(|taint| !str_or_empty(&taint["key"]).starts_with("node."));
        object["spec"]["taints"] =
            user_taints.map(|taint| (str_or_empty(&taint["key"]).to_owned(), taint)).collect();
    }
    without_generated_fields(object)
}

/// Removes the fields that the server generates for each object. Also removes empty fields, because
/// `kubectl` adds such fields to the kinds that it knows.
fn without_generated_fields(value: Value) -> Value {
    const GENERATED_FIELDS: [&str; 10] = [
        "batch.kubernetes.io/controller-uid",
        "clusterIP",
        "clusterIPs",
        "controller-uid",
        "creationTimestamp",
        "managedFields",
        "podCIDR",
        "podCIDRs",
        "resourceVersion",
        "uid",
    ];
    match value {
        Value::Object(fields) => {
            let kept =
                fields.into_iter().filter(|(name, _)| !GENERATED_FIELDS.contains(&name.as_str()));
            let kept = kept.map(|(name, value)| (name, without_generated_fields(value)));
            kept.filter(|(_, value)| ![Value::Null, json!({}), json!([])].contains(value)).collect()
        }
        Value::Array(items) => items.into_iter().map(without_generated_fields).collect(),
        // The name of this volume ends with random letters.
        Value::String(text) if text.starts_with("kube-api-access-") => json!("kube-api-access"),
        plain => plain,
    }
}

/// Returns the fields of `after` that differ from `before`, with null for a removed field. Returns
/// `None` if the two values are equal.
fn changed_fields(before: &Value, after: &Value) -> Option<Value> {
    (before != after).then(|| match (before.as_object(), after.as_object()) {
        (Some(old), Some(new)) => (old.keys().chain(new.keys()))
            .filter_map(|key| Some((key.clone(), changed_fields(&before[key], &after[key])?)))
            .collect(),
        _ => after.clone(),
    })
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
