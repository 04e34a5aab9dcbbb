//! Runs the `skiff` program as a DaemonSet while something uses it: the gateway and the mesh.
//!
//! Administrators bar nodes in the pod template. Their changes to its [`PLACEMENT`] are kept in
//! an annotation of the namespace, which outlives the DaemonSet and its account.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Namespace, Node};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use skiff_api::gateway::{IMAGE, NAMESPACE, POD_LABEL};
use skiff_api::node::{HOLLOW, is_hollow};
use skiff_api::untyped::Place as _;
use skiff_client::Api;
use tokio::time::Instant;

use crate::framework::context::Context;
use crate::framework::error::{Doing, Error, ignore_not_found, is_already_exists};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::Next;

/// Time that the pods stay after their last use: they remove their entries from
/// statuses, and an object that is deleted and created again finds them running.
const UNUSED_DELETION_DELAY: Duration = Duration::from_secs(5);

/// Annotation of the pod template with the releases in the cluster. A pod runs the program
/// of its node's agent, so the pods are replaced when the last node has been upgraded.
const VERSIONS_ANNOTATION: &str = "skiff.dev/versions";

/// Annotation of the pod template with the uid of the ServiceAccount. Tokens end with their
/// account, and agents renew them only after most of an hour, so a new account needs new pods.
const ACCOUNT_UID_ANNOTATION: &str = "skiff.dev/account-uid";

/// Fields of a pod's spec that decide its nodes. Apply would replace their lists whole.
const PLACEMENT_FIELDS: [&str; 3] = ["affinity", "nodeSelector", "tolerations"];

/// The fields of [`PLACEMENT`] that differ from Skiff's template. Removed ones are null.
type PlacementOverrides = Map<String, Value>;

/// One DaemonSet and the ServiceAccount of its name, to which the API server binds a role.
pub(crate) struct ManagedDaemonSet {
    name: &'static str,
    objects: fn() -> DaemonObjects,
    context: Context,
    unused_since: Mutex<Option<Instant>>,
}

/// The objects in which the daemons differ.
pub(crate) struct DaemonObjects {
    pub(crate) template: Value,
    /// Created once, before the pods.
    pub(crate) secret: Option<Value>,
}

impl ManagedDaemonSet {
    /// Queues `name` whenever [`Self::ensure`] may have work.
    pub(crate) fn new(
        name: &'static str,
        objects: fn() -> DaemonObjects,
        context: &Context,
        queue: &Queue<&'static str>,
    ) -> Self {
        queue.watches(&context.caches.daemon_sets, move |old, new| {
            (meta::name(&new.or(old)?.metadata) == name).then_some(name)
        });
        queue.watches(&context.caches.accounts, move |old, new| {
            (meta::name(&new.or(old)?.metadata) == name).then_some(name)
        });
        queue.watches(&context.caches.namespaces, move |_, new| {
            (meta::name(&new?.metadata) == NAMESPACE).then_some(name)
        });
        queue.watches(&context.caches.nodes, move |old, new| {
            let [old, new] = [old, new].map(|node| agent_version(node?));
            (old != new).then_some(name)
        });
        Self { name, objects, context: context.clone(), unused_since: Mutex::default() }
    }

    pub(crate) fn cached_daemon_set(&self) -> Option<Arc<DaemonSet>> {
        self.context.caches.daemon_sets.get(&Key::new(NAMESPACE, self.name))
    }

    /// Creates, upgrades or deletes the DaemonSet.
    pub(crate) async fn ensure(&self, is_used: bool) -> Result<Next, Error> {
        let unused_for = {
            let mut since = self.unused_since.lock();
            *since = (!is_used).then(|| since.unwrap_or_else(Instant::now));
            since.map(|since| since.elapsed())
        };
        let name = self.name;
        let caches = &self.context.caches;
        let observed = self.cached_daemon_set();
        if let Some(daemon_set) = &observed {
            self.save_placement(daemon_set).await?;
        }
        match (unused_for, observed.as_deref()) {
            (None, observed) => {
                let Some(account) = caches.accounts.get(&Key::new(NAMESPACE, name)) else {
                    let account = json!({"metadata": {"name": name}});
                    self.ensure_exists("serviceaccounts", account).await?;
                    return Ok(Next::OnChange);
                };
                let account = meta::uid(&account.metadata);
                let versions = distinct_agent_versions(&caches.nodes.all());
                if observed.is_none_or(|daemon_set| is_outdated(daemon_set, &versions, account)) {
                    self.apply_daemon_set(observed, &versions, account).await?;
                }
            }
            (Some(_), None) => {}
            (Some(time), _) if time < UNUSED_DELETION_DELAY => {
                return Ok(Some(UNUSED_DELETION_DELAY.saturating_sub(time)).into());
            }
            (Some(_), Some(daemon_set)) => {
                let params = DeleteParams::background()
                    .preconditions(meta::unchanged_preconditions(&daemon_set.metadata));
                let api = self.untyped_api("apps", "daemonsets");
                ignore_not_found(api.delete(name, &params).await)
                    .doing(|| format!("delete daemon set {NAMESPACE}/{name}"))?;
            }
        }
        Ok(Next::OnChange)
    }

    async fn apply_daemon_set(
        &self,
        observed: Option<&DaemonSet>,
        versions: &str,
        account: &str,
    ) -> Result<(), Error> {
        let name = self.name;
        let DaemonObjects { mut template, secret } = (self.objects)();
        if let Some(secret) = secret {
            self.ensure_exists("secrets", secret).await?;
        }
        let placement = match observed {
            Some(daemon_set) => placement_overrides(daemon_set, &template),
            // Without a revision, the apply would undo what was edited since the set's creation.
            None if self.exists_on_server().await? => return Ok(()),
            None => self.fetch_saved_placement().await?,
        };
        for (field, value) in
            PLACEMENT_FIELDS.into_iter().filter_map(|field| Some((field, placement.get(field)?)))
        {
            template.put(&["spec", field], value.clone());
        }
        let mut set = daemon_set_manifest(name, template, versions, account);
        // The revision protects a placement that the cache does not show yet.
        if let Some(revision) = observed.and_then(|set| set.metadata.resource_version.as_deref()) {
            set.put(&["metadata", "resourceVersion"], revision);
        }
        // Apply keeps what users have added, such as limits.
        let params = PatchParams::apply(name).force();
        let applied =
            self.untyped_api("apps", "daemonsets").patch(name, &params, &Patch::Apply(&set)).await;
        applied.map(drop).doing(|| format!("apply daemon set {NAMESPACE}/{name}"))
    }

    /// Asks the server, since the cache may lack a set that the last pass has created.
    async fn exists_on_server(&self) -> Result<bool, Error> {
        let set = self.untyped_api("apps", "daemonsets").get_opt(self.name).await;
        Ok(set.doing(|| format!("get daemon set {NAMESPACE}/{}", self.name))?.is_some())
    }

    fn placement_annotation_key(&self) -> String {
        format!("skiff.dev/{}-placement", self.name)
    }

    async fn save_placement(&self, daemon_set: &DaemonSet) -> Result<(), Error> {
        let key = self.placement_annotation_key();
        let placement = placement_overrides(daemon_set, &(self.objects)().template);
        let desired = (!placement.is_empty()).then(|| Value::Object(placement).to_string());
        let namespace = self.context.caches.namespaces.get(&Key::new("", NAMESPACE));
        let saved =
            namespace.as_ref().and_then(|namespace| meta::annotation(&namespace.metadata, &key));
        if saved == desired.as_deref() {
            return Ok(());
        }
        self.annotate_namespace(&key, desired.as_deref()).await
    }

    /// Asks the server, since the cache may lack the last change.
    async fn fetch_saved_placement(&self) -> Result<PlacementOverrides, Error> {
        let key = self.placement_annotation_key();
        let api = self.context.api::<Namespace>();
        let namespace = api.get(NAMESPACE).await.doing(|| format!("get namespace {NAMESPACE}"))?;
        let saved = meta::annotation(&namespace.metadata, &key).unwrap_or("{}");
        serde_json::from_str(saved).map_err(|err| {
            Error::Invalid(format!("correct or remove {key} of namespace {NAMESPACE}: {err}"))
        })
    }

    /// Sets or removes an annotation of the daemons' namespace.
    pub(crate) async fn annotate_namespace(
        &self,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Error> {
        let patch = json!({"metadata": {"annotations": {key: value}}});
        let api = self.context.api::<Namespace>();
        let patched = api.patch(NAMESPACE, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).doing(|| format!("annotate namespace {NAMESPACE}"))
    }

    async fn ensure_exists(&self, plural: &str, object: Value) -> Result<(), Error> {
        match self.untyped_api("", plural).create(&PostParams::default(), &object).await {
            Err(err) if is_already_exists(&err) => Ok(()),
            created => {
                created.map(drop).doing(|| format!("create {plural} {NAMESPACE}/{}", self.name))
            }
        }
    }

    fn untyped_api(&self, group: &str, plural: &str) -> Api<Value> {
        Api::of_resource(self.context.client.clone(), group, "v1", plural, NAMESPACE)
    }
}

/// An environment variable with a field of the pod.
pub(crate) fn env_var_from_field(name: &str, path: &str) -> Value {
    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}})
}

/// A container that runs `skiff COMMAND`. It declares no port, since the scheduler would then
/// keep its successor off the node.
pub(crate) fn skiff_container(command: &str, env: Value, capabilities: &[&str]) -> Value {
    json!({
        "name": command,
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "args": [command],
        "env": env,
        "resources": {"requests": {"cpu": "100m", "memory": "32Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"], "add": capabilities},
        },
    })
}

/// A pod in the host's network, for all real nodes that meet `requirement`.
pub(crate) fn pod_template(name: &str, container: Value, requirement: Option<Value>) -> Value {
    let mut required = vec![json!({"key": HOLLOW, "operator": "DoesNotExist"})];
    required.extend(requirement);
    let nodes = json!({"nodeSelectorTerms": [{"matchExpressions": required}]});
    json!({
        "metadata": {"labels": {POD_LABEL: name}},
        "spec": {
            "serviceAccountName": name,
            "priorityClassName": "system-cluster-critical",
            "hostNetwork": true,
            "dnsPolicy": "ClusterFirstWithHostNet",
            // The variables of Services named skiff-… would be read as flags.
            "enableServiceLinks": false,
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nodes}},
            "containers": [container],
        },
    })
}

/// A new pod starts beside the old one, and takes its sockets over.
fn daemon_set_manifest(name: &str, mut template: Value, versions: &str, account: &str) -> Value {
    template.put(&["metadata", "annotations", ACCOUNT_UID_ANNOTATION], account);
    template.put(&["metadata", "annotations", VERSIONS_ANNOTATION], versions);
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "labels": {POD_LABEL: name}},
        "spec": {
            "selector": {"matchLabels": {POD_LABEL: name}},
            // A gateway that is ready uses this time to publish its EndpointSlices. The mesh has no
            // probe, and uses it to read the routes and take the sockets.
            "minReadySeconds": 5,
            "updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
            "template": template,
        },
    })
}

fn placement_overrides(daemon_set: &DaemonSet, template: &Value) -> PlacementOverrides {
    let observed = json!(daemon_set.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()));
    let changed =
        PLACEMENT_FIELDS.into_iter().filter(|field| observed[field] != template["spec"][field]);
    changed.map(|field| (field.to_owned(), observed[field].clone())).collect()
}

/// The release of a node's agent. Hollow nodes run no program.
fn agent_version(node: &Node) -> Option<&str> {
    if is_hollow(node) {
        return None;
    }
    Some(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version)
}

/// The distinct releases of the nodes.
fn distinct_agent_versions(nodes: &[Arc<Node>]) -> String {
    let versions = nodes.iter().filter_map(|node| agent_version(node));
    let versions: BTreeSet<&str> = versions.filter(|version| version.contains("skiff")).collect();
    Vec::from_iter(versions).join(",")
}

/// Whether a release or the account for which the DaemonSet was written has left the cluster.
fn is_outdated(daemon_set: &DaemonSet, versions: &str, account: &str) -> bool {
    let is_gone = |written: &str| versions.split(',').all(|version| version != written);
    template_annotation(daemon_set, VERSIONS_ANNOTATION)
        .is_none_or(|written| written.split(',').any(is_gone))
        || template_annotation(daemon_set, ACCOUNT_UID_ANNOTATION)
            .is_some_and(|written| written != account)
}

fn template_annotation<'a>(daemon_set: &'a DaemonSet, key: &str) -> Option<&'a String> {
    daemon_set.spec.as_ref()?.template.metadata.as_ref()?.annotations.as_ref()?.get(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_replaced_after_the_last_node_of_a_release() {
        for (written, versions, expected) in [
            ("", "", false),
            ("", "1", true),
            ("1", "1", false),
            ("1", "1,1.a", false),
            ("1", "1.a", true),
            ("1.a,1.b", "1.b,1.c", true),
        ] {
            let set: DaemonSet =
                serde_json::from_value(daemon_set_manifest("d", json!({}), written, "a")).unwrap();
            assert_eq!(is_outdated(&set, versions, "a"), expected, "{written} to {versions}");
        }
    }
}
