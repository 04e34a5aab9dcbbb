//! Names and namespaces of objects. References follow when an object gets another one.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::super::discover::Kind;
use super::fields::WAY_OUT;
use super::places::for_each_reference;
use super::{HASHED, append_hash, text};

/// Mark with all earlier names, first that from the file, separated by slashes; removed
/// from the output.
const ORIGINAL: &str = "skiffctl-original-name";
/// Mark with the namespace from the file; removed from the output.
const ORIGINAL_NAMESPACE: &str = "skiffctl-original-namespace";

/// Items of a list. Unlike indexing, this adds no missing fields.
fn items<'a>(value: &'a mut Value, path: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Keeps the present name, before it changes.
pub(super) fn remember_name(object: &mut Value) {
    object.put(&["metadata", "annotations", ORIGINAL], all_names(object).join("/"));
}

/// The name from the file, those that bases gave, and the present one.
pub(super) fn all_names(object: &Value) -> Vec<String> {
    let earlier = object["metadata"]["annotations"][ORIGINAL].as_str();
    let earlier = earlier.into_iter().flat_map(|names| names.split('/')).map(str::to_owned);
    earlier.chain([text(&object["metadata"]["name"])]).collect()
}

/// The present name, and that from the file.
pub(super) fn names(object: &Value) -> [String; 2] {
    [text(&object["metadata"]["name"]), all_names(object).remove(0)]
}

/// The present namespace, and that from the file; empty for cluster-wide objects.
pub(super) fn namespaces(object: &Value) -> [&str; 2] {
    if !is_namespaced(object) {
        return [""; 2];
    }
    let metadata = &object["metadata"];
    let present =
        metadata["namespace"].as_str().filter(|name| !name.is_empty()).unwrap_or("default");
    [present, metadata["annotations"][ORIGINAL_NAMESPACE].as_str().unwrap_or(present)]
}

/// Finds the object that a patch or a generator names.
pub(super) fn find(objects: &[Value], wanted: &Value) -> Option<usize> {
    objects.iter().position(|object| {
        object["kind"] == wanted["kind"]
            && object["apiVersion"] == wanted["apiVersion"]
            && all_names(object).contains(&text(&wanted["metadata"]["name"]))
            && namespaces(object).contains(&namespaces(wanted)[0])
    })
}

fn is_namespaced(object: &Value) -> bool {
    let known = Kind::built_in(&text(&object["apiVersion"]), &text(&object["kind"]));
    known.is_none_or(|kind| kind.namespaced)
}

/// Appends hashes, corrects references, and removes marks.
pub(super) fn finish_names(objects: &mut [Value]) -> anyhow::Result<()> {
    follow_moved_accounts(objects)?;
    let mut all = Vec::new();
    for object in objects.iter_mut() {
        let mut names = all_names(object);
        let hashes = object["metadata"]["annotations"][HASHED].is_string();
        // A reference to the final name needs no change.
        if names.len() > 1 && !hashes {
            names.pop();
        }
        remove_marks(object);
        if hashes {
            append_hash(object, false)?;
        }
        all.push(Named { identity: Identity::of(object), names });
    }
    let mut seen = BTreeSet::new();
    if let Some(twice) = all.iter().find(|one| !seen.insert(&one.identity)) {
        let Identity { kind, namespace, name, .. } = &twice.identity;
        anyhow::bail!("two objects are the {kind} {name} of namespace {namespace:?}; rename one");
    }
    let mut unclear = None;
    for object in objects.iter_mut() {
        let own = namespaces(object)[0].to_owned();
        for_each_reference(object, &mut |kind, namespace, name| match final_names(
            &all,
            kind,
            namespace.unwrap_or(&own),
            &text(name),
        )[..]
        {
            [] => {}
            [new] => *name = new.into(),
            _ => unclear = Some(format!("{kind} {name}")),
        });
    }
    // A guess could give the pod of one overlay the claim of another.
    if let Some(reference) = unclear {
        anyhow::bail!("a reference to {reference} fits several objects; {WAY_OUT}");
    }
    Ok(())
}

fn remove_marks(object: &mut Value) {
    if let Some(metadata) = object.place(&["metadata"]).as_object_mut()
        && let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut)
    {
        annotations.retain(|key, _| ![HASHED, ORIGINAL, ORIGINAL_NAMESPACE].contains(&&**key));
        if annotations.is_empty() {
            metadata.remove("annotations");
        }
    }
}

/// A finished object, and the names by which references know it.
struct Named {
    identity: Identity,
    names: Vec<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
}

impl Identity {
    fn of(object: &Value) -> Self {
        Self {
            api_version: text(&object["apiVersion"]),
            kind: text(&object["kind"]),
            namespace: namespaces(object)[0].to_owned(),
            name: text(&object["metadata"]["name"]),
        }
    }
}

/// Points subjects at the namespace to which a base has moved their account.
fn follow_moved_accounts(objects: &mut [Value]) -> anyhow::Result<()> {
    let accounts = accounts_among(objects);
    let subjects = objects.iter_mut().flat_map(|object| items(object, "/subjects"));
    for subject in subjects.filter(|one| one["kind"] == "ServiceAccount") {
        let name = text(&subject["name"]);
        let mut homes: Vec<&str> = (accounts.iter())
            .filter(|one| all_names(one).contains(&name))
            .filter(|one| subject["namespace"] == namespaces(one)[1])
            .map(|one| namespaces(one)[0])
            .collect();
        homes.dedup();
        match homes[..] {
            [] => {}
            [home] => subject.put(&["namespace"], home),
            _ if homes.iter().any(|home| subject["namespace"] == *home) => {}
            _ => anyhow::bail!("the subject {name} fits several ServiceAccounts; {WAY_OUT}"),
        }
    }
    Ok(())
}

fn accounts_among(objects: &[Value]) -> Vec<Value> {
    objects.iter().filter(|object| object["kind"] == "ServiceAccount").cloned().collect()
}

/// The names of the objects that a reference into `namespace` can mean.
fn final_names<'a>(all: &'a [Named], kind: &str, namespace: &str, name: &str) -> Vec<&'a str> {
    let meant = all.iter().filter(|one| one.names.iter().any(|known| known == name));
    // Cluster-wide objects are in reach of all namespaces, and reach into all.
    let in_reach =
        |one: &Identity| namespace.is_empty() || ["", namespace].contains(&&*one.namespace);
    let found = meant.map(|one| &one.identity).filter(|one| one.kind == kind && in_reach(one));
    let mut names: Vec<_> = found.map(|one| one.name.as_str()).collect();
    names.dedup();
    names
}

/// Moves objects to a namespace. Subjects of bindings follow if their account moves, or
/// is the default one.
pub(super) fn set_namespace(objects: &mut [Value], namespace: &str) {
    let accounts = accounts_among(objects);
    for object in objects {
        if object["kind"] == "Namespace" {
            object.put(&["metadata", "name"], namespace);
        } else if is_namespaced(object) {
            let original = namespaces(object)[1].to_owned();
            object.put(&["metadata", "annotations", ORIGINAL_NAMESPACE], original);
            object.put(&["metadata", "namespace"], namespace);
        }
        for subject in items(object, "/subjects").filter(|one| one["kind"] == "ServiceAccount") {
            let account =
                json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": subject});
            if subject["name"] == "default" || find(&accounts, &account).is_some() {
                subject.put(&["namespace"], namespace);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_never_gets_the_claim_of_another_overlay() {
        let claim = |name: &str, namespace: &str| {
            let metadata =
                json!({"name": name, "namespace": namespace, "annotations": {ORIGINAL: "data"}});
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata})
        };
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "namespace": "test"},
            "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]},
        });
        let mut apart = [pod.clone(), claim("prod-data", "prod"), claim("test-data", "test")];
        finish_names(&mut apart).unwrap();
        assert_eq!(
            apart[0]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"],
            "test-data"
        );
        let mut together = [pod, claim("prod-data", "test"), claim("test-data", "test")];
        assert!(finish_names(&mut together).unwrap_err().to_string().contains("several"));
    }

    #[test]
    fn an_account_is_renamed_only_in_references_to_its_namespace() {
        let subject =
            |namespace| json!({"kind": "ServiceAccount", "name": "app", "namespace": namespace});
        let mut objects = [
            json!({
                "apiVersion": "v1", "kind": "ServiceAccount",
                "metadata": {"name": "a-app", "namespace": "a",
                    "annotations": {ORIGINAL: "app", ORIGINAL_NAMESPACE: "base"}},
            }),
            json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "b"},
                "spec": {"serviceAccountName": "app"},
            }),
            json!({
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
                "metadata": {"name": "r", "namespace": "b"},
                "subjects": [subject("a"), subject("b"), subject("base")],
            }),
        ];
        finish_names(&mut objects).unwrap();
        assert_eq!(objects[1]["spec"]["serviceAccountName"], "app");
        assert_eq!([0, 1].map(|at| &objects[2]["subjects"][at]["name"]), ["a-app", "app"]);
        assert_eq!(objects[2]["subjects"][2], objects[2]["subjects"][0], "the account has moved");
    }
}
