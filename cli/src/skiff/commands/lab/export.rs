//! `skiff lab export vagrant`: writes a running lab into a folder. Vagrant uses this folder to
//! create the same cluster on virtual machines.
//!
//! The folder contains the `skiff` binary, the list of machines with their labels, and the objects
//! that users created. Objects that controllers or the API server created are left out, because the
//! new cluster creates them again.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::ListParams;
use serde_json::{Map, Value, json};
use skiff_api::untyped::Place as _;
use skiff_client::Api;
use skiff_lab::{Lab, Role};

use crate::skiff::access;

const VAGRANTFILE: &str = include_str!("../../../../../vagrant/Vagrantfile");
const PROVISION_SCRIPT: &str = include_str!("../../../../../packaging/provision");

const CRDS_PATH: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// `skiff lab export` reads the objects that users have created from these API paths. Vagrant
/// builds a cluster from the export, and that cluster creates the objects in this order.
const USER_COLLECTION_PATHS: [&str; 34] = [
    "/api/v1/namespaces",
    CRDS_PATH,
    "/apis/scheduling.k8s.io/v1/priorityclasses",
    "/apis/storage.k8s.io/v1/csidrivers",
    "/apis/storage.k8s.io/v1/storageclasses",
    "/apis/storage.k8s.io/v1/volumeattributesclasses",
    "/apis/node.k8s.io/v1/runtimeclasses",
    "/api/v1/persistentvolumes",
    "/api/v1/serviceaccounts",
    "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
    "/apis/rbac.authorization.k8s.io/v1/roles",
    "/apis/rbac.authorization.k8s.io/v1/rolebindings",
    "/api/v1/configmaps",
    "/api/v1/secrets",
    "/api/v1/limitranges",
    "/api/v1/resourcequotas",
    "/api/v1/persistentvolumeclaims",
    "/api/v1/services",
    "/api/v1/endpoints",
    "/apis/discovery.k8s.io/v1/endpointslices",
    "/apis/apps/v1/deployments",
    "/apis/apps/v1/statefulsets",
    "/apis/apps/v1/daemonsets",
    "/apis/apps/v1/replicasets",
    "/api/v1/replicationcontrollers",
    "/apis/batch/v1/cronjobs",
    "/apis/batch/v1/jobs",
    "/api/v1/pods",
    "/apis/autoscaling/v2/horizontalpodautoscalers",
    "/apis/policy/v1/poddisruptionbudgets",
    "/apis/networking.k8s.io/v1/ingressclasses",
    "/apis/networking.k8s.io/v1/ingresses",
    "/apis/networking.k8s.io/v1/networkpolicies",
];

/// The API paths that list admission policies, webhooks and APIServices. When an exported lab is
/// rebuilt, these objects are created after all others. Their servers do not run yet at that time,
/// so they would block the creation of other objects.
const EXTENSION_COLLECTION_PATHS: [&str; 7] = [
    "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies",
    "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings",
    "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicies",
    "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmissionpolicybindings",
    "/apis/apiregistration.k8s.io/v1/apiservices",
    "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
    "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations",
];

/// The prefixes of the labels and annotations that the cluster or `kubectl` sets. Most other keys
/// under `kubernetes.io`, such as `app.kubernetes.io/name`, are set by users.
const GENERATED_KEY_PREFIXES: [&str; 10] = [
    "batch.kubernetes.io/",
    "controller-uid",
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "job-name",
    "kubectl.kubernetes.io/last-applied-configuration",
    "kubernetes.io/metadata.name",
    "pv.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/",
];

/// Exports the lab into `folder`, which must not exist yet.
pub(super) async fn export(lab: &Lab, folder: &Path) -> anyhow::Result<()> {
    if folder.exists() {
        bail!("{} exists; choose another folder", folder.display());
    }
    let client = access::admin_client(&lab.plan.dir)?;
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await;
    let machines = machines_as_json(lab, &nodes.context("the lab does not answer; is it up?")?);
    let mut files = vec![
        ("Vagrantfile".to_owned(), VAGRANTFILE.to_owned()),
        ("provision".to_owned(), PROVISION_SCRIPT.to_owned()),
        ("machines.json".to_owned(), serde_json::to_string_pretty(&machines)?),
    ];
    let crds = list_objects_with_kind(&client, CRDS_PATH).await?;
    let custom: Vec<String> = crds.iter().filter_map(custom_resource_path).collect();
    let paths = USER_COLLECTION_PATHS
        .into_iter()
        .chain(custom.iter().map(String::as_str))
        .chain(EXTENSION_COLLECTION_PATHS);
    for (number, path) in paths.enumerate() {
        let objects: Vec<Value> = list_objects_with_kind(&client, path)
            .await?
            .into_iter()
            .filter_map(to_portable_manifest)
            .collect();
        if !objects.is_empty() {
            let documents =
                objects.iter().map(skiff_text::yaml::write).collect::<Result<Vec<_>, _>>()?;
            let name = path.rsplit('/').next().unwrap_or_default();
            files.push((format!("manifests/{number:04}-{name}.yaml"), documents.join("---\n")));
        }
    }
    // Only the owner may read the folder, because the manifests include Secrets.
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.with_context(|| format!("cannot make {}", folder.display()))?;
    for (name, text) in &files {
        let path = folder.join(name);
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            fs::write(&path, text)
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
    }
    fs::set_permissions(folder.join("provision"), Permissions::from_mode(0o755))?;
    // Copy the running binary too. A public Vagrant box does not include Skiff, and the folder has
    // no source code to build it from.
    let program = folder.join(format!("skiff-{}", std::env::consts::ARCH));
    fs::copy("/proc/self/exe", &program)
        .with_context(|| format!("cannot write {}", program.display()))?;
    println!("skiff: wrote {}; run `vagrant up` there", folder.display());
    Ok(())
}

fn machines_as_json(lab: &Lab, nodes: &[Node]) -> Value {
    let labels = |name: &str| -> BTreeMap<&String, &String> {
        let node = nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name));
        let labels = node.and_then(|node| node.metadata.labels.as_ref());
        labels.into_iter().flatten().filter(|(key, _)| is_user_node_label(key)).collect()
    };
    // Hollow nodes are only simulated, so they get no virtual machine.
    let machines = lab.plan.machines.iter().filter(|machine| machine.role != Role::Hollow);
    let machines = machines.map(|machine| {
        json!({"name": machine.name, "role": machine.role, "labels": labels(&machine.name)})
    });
    machines.collect()
}

/// Returns the API path that lists the custom resources of a CRD. The path uses a served version,
/// preferably the storage version.
fn custom_resource_path(crd: &Value) -> Option<String> {
    let spec = &crd["spec"];
    let served = spec["versions"].as_array()?.iter().filter(|version| version["served"] == true);
    let version = served.max_by_key(|version| version["storage"] == true)?["name"].as_str()?;
    Some(format!(
        "/apis/{}/{version}/{}",
        spec["group"].as_str()?,
        spec["names"]["plural"].as_str()?
    ))
}

/// Lists the objects at `path`, and adds `apiVersion` and `kind` to each. Returns an empty list if
/// the API server does not serve the path.
async fn list_objects_with_kind(client: &Client, path: &str) -> anyhow::Result<Vec<Value>> {
    let request = http::Request::get(path).body(Vec::new())?;
    let mut list: Value = match client.request(request).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(Vec::new()),
        list => list.with_context(|| format!("cannot read {path}"))?,
    };
    let version = list.place(&["apiVersion"]).take();
    let kind = list["kind"].as_str().unwrap_or_default().trim_end_matches("List").to_owned();
    let Value::Array(mut items) = list.place(&["items"]).take() else { return Ok(Vec::new()) };
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("apiVersion").or_insert_with(|| version.clone());
        item.entry("kind").or_insert_with(|| kind.as_str().into());
    }
    Ok(items)
}

/// Returns whether the cluster or `kubectl` sets the label or annotation `key`, rather than a user.
fn is_generated_key(key: &str) -> bool {
    GENERATED_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether the user chose this node label, and the node's agent is allowed to set it.
fn is_user_node_label(key: &str) -> bool {
    let domain = format!(".{}", key.split('/').next().unwrap_or_default());
    domain == ".topology.kubernetes.io"
        || ![".kubernetes.io", ".k8s.io", ".skiff.dev"]
            .iter()
            .any(|reserved| domain.ends_with(reserved))
}

/// Converts an object into a manifest for another cluster. Returns `None` if that cluster creates
/// the object itself.
fn to_portable_manifest(mut object: Value) -> Option<Value> {
    let kind = &*object["kind"].as_str()?.to_owned();
    let meta = object.place(&["metadata"]).take();
    let text = |field: &str| meta[field].as_str().unwrap_or_default();
    let name = text("name");
    let namespace = text("namespace");
    let secret_type = object["type"].as_str().unwrap_or_default();
    let is_created_by_cluster = meta["ownerReferences"].is_array()
        || namespace.starts_with("kube-")
        || name.starts_with("system:")
        || meta["labels"]["kubernetes.io/bootstrapping"].is_string()
        || secret_type == "kubernetes.io/service-account-token"
        || match kind {
            "Namespace" => name == "default" || name.starts_with("kube-"),
            "ServiceAccount" => name == "default",
            "ConfigMap" => name == "kube-root-ca.crt",
            "Service" | "EndpointSlice" => (namespace, name) == ("default", "kubernetes"),
            "Endpoints" => {
                (namespace, name) == ("default", "kubernetes")
                    || meta["labels"]["endpoints.kubernetes.io/managed-by"].is_string()
            }
            "PersistentVolume" => {
                meta["annotations"]["pv.kubernetes.io/provisioned-by"].is_string()
            }
            "PriorityClass" => name.starts_with("system-"),
            "APIService" => object["spec"]["service"].is_null(),
            _ => false,
        };
    if is_created_by_cluster {
        return None;
    }
    let mut new_metadata = Map::new();
    new_metadata.insert("name".to_owned(), name.into());
    if !namespace.is_empty() {
        new_metadata.insert("namespace".to_owned(), namespace.into());
    }
    for field in ["labels", "annotations"] {
        let pairs: Map<_, _> = (meta[field].as_object().into_iter().flatten())
            .filter(|(key, _)| !is_generated_key(key))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        if !pairs.is_empty() {
            new_metadata.insert(field.to_owned(), pairs.into());
        }
    }
    let fields = object.as_object_mut()?;
    fields.remove("status");
    fields.insert("metadata".to_owned(), new_metadata.into());
    if let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut) {
        remove_cluster_assigned_fields(kind, spec);
    }
    Some(object)
}

/// Removes the fields of `spec` that the old cluster filled in, such as addresses, node names,
/// volume bindings and selectors.
fn remove_cluster_assigned_fields(kind: &str, spec: &mut Map<String, Value>) {
    let fields: &[&str] = match kind {
        "Service" if spec.get("clusterIP") != Some(&json!("None")) => &["clusterIP", "clusterIPs"],
        "PersistentVolumeClaim" => &["volumeName"],
        "PersistentVolume" => &["claimRef"],
        "Namespace" => &["finalizers"],
        "Pod" => &["nodeName"],
        "Job" => &["selector"],
        _ => &[],
    };
    for field in fields {
        spec.remove(*field);
    }
    if kind == "Job"
        && let Some(labels) =
            spec.get_mut("template").map(|template| template.place(&["metadata", "labels"]))
        && let Some(labels) = labels.as_object_mut()
    {
        labels.retain(|key, _| !is_generated_key(key));
    }
    // The API server adds a volume with a ServiceAccount token to each pod. Remove it, because the
    // new cluster adds its own.
    let is_token = |entry: &Value| {
        entry["name"].as_str().is_some_and(|name| name.starts_with("kube-api-access-"))
    };
    if kind == "Pod" {
        if let Some(volumes) = spec.get_mut("volumes").and_then(Value::as_array_mut) {
            volumes.retain(|volume| !is_token(volume));
        }
        for containers in ["containers", "initContainers"] {
            let containers = spec.get_mut(containers).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                if let Some(mounts) = container.place(&["volumeMounts"]).as_array_mut() {
                    mounts.retain(|mount| !is_token(mount));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exported(kind: &str, mut object: Value) -> Option<Value> {
        object["kind"] = kind.into();
        to_portable_manifest(object)
    }

    #[test]
    fn objects_of_users_lose_what_the_cluster_chose() {
        let service = json!({
            "metadata": {"name": "web", "namespace": "shop", "uid": "1", "resourceVersion": "2",
                "labels": {"app.kubernetes.io/name": "web"}, "annotations": {"deployment.kubernetes.io/revision": "1"}},
            "spec": {"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"], "ports": [{"port": 80}]},
            "status": {}
        });
        let expected = json!({
            "kind": "Service",
            "metadata": {"name": "web", "namespace": "shop", "labels": {"app.kubernetes.io/name": "web"}},
            "spec": {"ports": [{"port": 80}]}
        });
        assert_eq!(exported("Service", service), Some(expected));
        let headless = json!({"metadata": {"name": "db"}, "spec": {"clusterIP": "None"}});
        let headless = exported("Service", headless).unwrap();
        assert_eq!(headless["spec"]["clusterIP"], "None");
    }

    #[test]
    fn objects_of_the_cluster_stay_out() {
        for (kind, meta) in [
            ("Pod", json!({"name": "p", "ownerReferences": [{}]})),
            ("Secret", json!({"name": "bootstrap-token-abcdef", "namespace": "kube-system"})),
            ("Namespace", json!({"name": "kube-public"})),
            ("Service", json!({"name": "kubernetes", "namespace": "default"})),
            ("ConfigMap", json!({"name": "kube-root-ca.crt", "namespace": "shop"})),
            (
                "ClusterRole",
                json!({"name": "view", "labels": {"kubernetes.io/bootstrapping": "x"}}),
            ),
        ] {
            assert_eq!(exported(kind, json!({"metadata": meta})), None, "{kind}");
        }
    }

    #[test]
    fn pods_and_jobs_can_start_elsewhere() {
        let token = json!({"name": "kube-api-access-x"});
        let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1", "volumes": [token],
            "containers": [{"name": "c", "volumeMounts": [token]}]}});
        let spec = exported("Pod", pod).unwrap()["spec"].take();
        assert_eq!(spec, json!({"volumes": [], "containers": [{"name": "c", "volumeMounts": []}]}));
        let labels =
            json!({"job-name": "j", "batch.kubernetes.io/controller-uid": "1", "app": "a"});
        let job = json!({"metadata": {"name": "j"}, "spec": {"selector": {},
            "template": {"metadata": {"labels": labels}}}});
        let spec = exported("Job", job).unwrap()["spec"].take();
        assert_eq!(spec, json!({"template": {"metadata": {"labels": {"app": "a"}}}}));
    }
}
