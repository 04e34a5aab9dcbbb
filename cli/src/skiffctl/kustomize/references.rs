//! Places in objects that refer to others, or repeat labels. They follow when an
//! object gets another name.

use serde_json::{Value, json};

use super::super::discover::Kind;
use super::fields::WAY_OUT;
use super::{HASHED, append_hash, text};

/// Mark with the name from the file; removed from the output.
const ORIGINAL: &str = "skiffctl-original-name";
/// Mark with the namespace from the file; removed from the output.
const ORIGINAL_NAMESPACE: &str = "skiffctl-original-namespace";

/// Items of a list. Unlike indexing, this adds no missing fields.
fn items<'a>(value: &'a mut Value, path: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Keeps the name from the file.
pub(super) fn remember_name(object: &mut Value) {
    if object["metadata"]["annotations"][ORIGINAL].is_null() {
        object["metadata"]["annotations"][ORIGINAL] = object["metadata"]["name"].clone();
    }
}

/// The name from the file.
pub(super) fn original_name(object: &Value) -> String {
    let marked = object["metadata"]["annotations"][ORIGINAL].as_str();
    marked.map_or_else(|| text(&object["metadata"]["name"]), str::to_owned)
}

/// The present name, and that from the file.
pub(super) fn names(object: &Value) -> [String; 2] {
    [text(&object["metadata"]["name"]), original_name(object)]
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
            && names(object).contains(&text(&wanted["metadata"]["name"]))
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
    for object in objects.iter_mut() {
        let hashes = object["metadata"]["annotations"][HASHED].is_string();
        if hashes {
            remember_name(object);
        }
        let original = object["metadata"]["annotations"][ORIGINAL].clone();
        if let Some(metadata) = object["metadata"].as_object_mut()
            && let Some(annotations) =
                metadata.get_mut("annotations").and_then(Value::as_object_mut)
        {
            annotations.remove(HASHED);
            annotations.remove(ORIGINAL);
            annotations.remove(ORIGINAL_NAMESPACE);
            if annotations.is_empty() {
                metadata.remove("annotations");
            }
        }
        if hashes {
            append_hash(object, false)?;
        }
        if original.is_string() {
            object[ORIGINAL] = original;
        }
    }
    let all = objects.to_vec();
    let mut unclear = None;
    for object in objects.iter_mut() {
        if let Some(fields) = object.as_object_mut() {
            fields.remove(ORIGINAL);
        }
        let namespace = namespaces(object)[0].to_owned();
        for_each_reference(object, &mut |kind, named, name| match final_names(
            &all,
            kind,
            named.unwrap_or(&namespace),
            name,
        )[..]
        {
            [] => {}
            [new] => *name = new.clone(),
            _ => unclear = Some(format!("{kind} {name}")),
        });
    }
    // A guess could give the pod of one overlay the claim of another.
    if let Some(reference) = unclear {
        anyhow::bail!("a reference to {reference} fits several objects; {WAY_OUT}");
    }
    Ok(())
}

/// Points subjects at the namespace to which a base has moved their account.
fn follow_moved_accounts(objects: &mut [Value]) -> anyhow::Result<()> {
    let accounts = accounts_among(objects);
    let subjects = objects.iter_mut().flat_map(|object| items(object, "/subjects"));
    for subject in subjects.filter(|one| one["kind"] == "ServiceAccount") {
        let name = text(&subject["name"]);
        let mut homes: Vec<&str> = (accounts.iter())
            .filter(|one| original_name(one) == name && subject["namespace"] == namespaces(one)[1])
            .map(|one| namespaces(one)[0])
            .collect();
        homes.dedup();
        match homes[..] {
            [] => {}
            [home] => subject["namespace"] = home.into(),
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
fn final_names<'a>(all: &'a [Value], kind: &str, namespace: &str, name: &Value) -> Vec<&'a Value> {
    let is_meant = |one: &&Value| {
        let original = one.get(ORIGINAL).filter(|original| original.is_string());
        one["kind"] == kind && original.unwrap_or(&one["metadata"]["name"]) == name
    };
    // Cluster-wide objects are in reach of all namespaces, and reach into all.
    let in_reach =
        |one: &&Value| namespace.is_empty() || ["", namespace].contains(&namespaces(one)[0]);
    let found = all.iter().filter(is_meant).filter(in_reach);
    let mut names: Vec<_> = found.map(|one| &one["metadata"]["name"]).collect();
    names.dedup();
    names
}

/// Moves objects to a namespace. Subjects of bindings follow if their account moves, or
/// is the default one.
pub(super) fn set_namespace(objects: &mut [Value], namespace: &str) {
    let accounts = accounts_among(objects);
    for object in objects {
        if object["kind"] == "Namespace" {
            object["metadata"]["name"] = namespace.into();
        } else if is_namespaced(object) {
            object["metadata"]["annotations"][ORIGINAL_NAMESPACE] = namespaces(object)[1].into();
            object["metadata"]["namespace"] = namespace.into();
        }
        for subject in items(object, "/subjects").filter(|one| one["kind"] == "ServiceAccount") {
            let account =
                json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": subject});
            if subject["name"] == "default" || find(&accounts, &account).is_some() {
                subject["namespace"] = namespace.into();
            }
        }
    }
}

/// Calls `edit` with each pod template, also those of CronJobs.
pub(super) fn for_each_template(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    for path in ["/spec/template", "/spec/jobTemplate/spec/template"] {
        if let Some(template) =
            object.pointer_mut(path).filter(|template| template["spec"].is_object())
        {
            edit(template);
        }
    }
}

/// Calls `edit` with the labels of each selector of pods.
pub(super) fn for_each_selector(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    let path = match text(&object["kind"]).as_str() {
        "Service" | "ReplicationController" => "/spec/selector",
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" | "PodDisruptionBudget" => {
            "/spec/selector/matchLabels"
        }
        "NetworkPolicy" => "/spec/podSelector/matchLabels",
        _ => return,
    };
    if let Some(selector) = object.pointer_mut(path) {
        edit(selector);
    }
}

/// Calls `edit` with each container.
pub(super) fn for_each_container(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    for_each_pod_spec(object, &mut |spec| {
        for field in ["/initContainers", "/containers"] {
            items(spec, field).for_each(&mut *edit);
        }
    });
}

fn for_each_pod_spec(object: &mut Value, edit: &mut dyn FnMut(&mut Value)) {
    if object["kind"] == "Pod" {
        edit(&mut object["spec"]);
    }
    for_each_template(object, &mut |template| edit(&mut template["spec"]));
}

/// Calls `edit` with the kind, the namespace if it has one, and the name of each reference.
fn for_each_reference(object: &mut Value, edit: &mut impl FnMut(&str, Option<&str>, &mut Value)) {
    let mut at = |object: &mut Value, path: &str, kind: &str| {
        // Only subjects of bindings have this field.
        let namespace = object["namespace"].as_str().map(str::to_owned);
        if let Some(name) = object.pointer_mut(path).filter(|name| name.is_string()) {
            edit(kind, namespace.as_deref(), name);
        }
    };
    for_each_pod_spec(object, &mut |spec| {
        at(spec, "/serviceAccountName", "ServiceAccount");
        for secret in items(spec, "/imagePullSecrets") {
            at(secret, "/name", "Secret");
        }
        for volume in items(spec, "/volumes") {
            at(volume, "/configMap/name", "ConfigMap");
            at(volume, "/secret/secretName", "Secret");
            at(volume, "/persistentVolumeClaim/claimName", "PersistentVolumeClaim");
            for source in items(volume, "/projected/sources") {
                at(source, "/configMap/name", "ConfigMap");
                at(source, "/secret/name", "Secret");
            }
        }
        for field in ["/initContainers", "/containers"] {
            for container in items(spec, field) {
                for source in items(container, "/envFrom") {
                    at(source, "/configMapRef/name", "ConfigMap");
                    at(source, "/secretRef/name", "Secret");
                }
                for variable in items(container, "/env") {
                    at(variable, "/valueFrom/configMapKeyRef/name", "ConfigMap");
                    at(variable, "/valueFrom/secretKeyRef/name", "Secret");
                }
            }
        }
    });
    at(object, "/spec/serviceName", "Service");
    at(object, "/spec/defaultBackend/service/name", "Service");
    for rule in items(object, "/spec/rules") {
        for path in items(rule, "/http/paths") {
            at(path, "/backend/service/name", "Service");
        }
    }
    for entry in items(object, "/spec/tls") {
        at(entry, "/secretName", "Secret");
    }
    for subject in items(object, "/subjects") {
        if subject["kind"] == "ServiceAccount" {
            at(subject, "/name", "ServiceAccount");
        }
    }
    for path in ["/roleRef", "/spec/scaleTargetRef"] {
        let kind =
            object.pointer(path).map(|reference| text(&reference["kind"])).unwrap_or_default();
        at(object, &format!("{path}/name"), &kind);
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
