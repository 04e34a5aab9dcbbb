//! Runs the `skiff` binary as a DaemonSet for as long as it is needed. The gateway and the mesh are
//! deployed in this way.
//!
//! Administrators can edit the pod template to keep the pods off some nodes. Their changes to the
//! [`PLACEMENT_FIELDS`] are saved in an annotation of the namespace, because the namespace outlives
//! the DaemonSet and its ServiceAccount.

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
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found, is_already_exists};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::NextReconcile;

/// The time that the pods of the gateway or the mesh keep running after they were last needed. The
/// pods use this time to remove what they wrote into the status of objects, such as routes. Also,
/// the pods do not have to restart if a user deletes such an object and creates it again at once.
const UNUSED_DELETION_DELAY: Duration = Duration::from_secs(5);

/// The annotation of the pod template that lists the Skiff versions of all nodes. Each pod runs the
/// binary of its node's agent. This annotation causes the pods to be replaced when the last node
/// has been upgraded.
const VERSIONS_ANNOTATION: &str = "skiff.dev/versions";

/// The annotation of the pod template that contains the uid of the ServiceAccount. Tokens become
/// invalid when their account is deleted, and agents renew tokens only after almost an hour. A new
/// account therefore needs new pods.
const ACCOUNT_UID_ANNOTATION: &str = "skiff.dev/account-uid";

/// The fields of a pod's spec that choose the pod's nodes. An administrator's changes to these
/// fields are copied into Skiff's template before it is applied. Otherwise server-side apply would
/// replace the lists in these fields completely.
const PLACEMENT_FIELDS: [&str; 3] = ["affinity", "nodeSelector", "tolerations"];

/// The [`PLACEMENT_FIELDS`] that differ between the DaemonSet and Skiff's template. A field that
/// was removed has the value null.
type PlacementOverrides = Map<String, Value>;

/// Manages one DaemonSet and the ServiceAccount of the same name. The API server binds a role to
/// that account.
pub(crate) struct ManagedDaemonSet {
    name: &'static str,
    objects: fn() -> DaemonSetTemplates,
    context: Context,
    unused_since: Mutex<Option<Instant>>,
}

/// The pod template and the optional Secret that Skiff uses to build a DaemonSet. The gateway and
/// the mesh each provide their own.
pub(crate) struct DaemonSetTemplates {
    pub(crate) template: Value,
    /// The manifest of a Secret that the DaemonSet's pods need, if any. The Secret is created once,
    /// before those pods start.
    pub(crate) secret: Option<Value>,
}

impl ManagedDaemonSet {
    /// Creates the manager of the DaemonSet `name`. It adds `name` to the work queue `queue`
    /// whenever the DaemonSet may need an update. That is the case after a change to the DaemonSet,
    /// its ServiceAccount, its namespace or a node's version.
    pub(crate) fn new(
        name: &'static str,
        objects: fn() -> DaemonSetTemplates,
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

    /// Creates or upgrades the DaemonSet of the gateway or the mesh if `is_used` is true. Otherwise
    /// deletes that DaemonSet after a short delay.
    pub(crate) async fn ensure_deployed_while_used(
        &self,
        is_used: bool,
    ) -> Result<NextReconcile, Error> {
        let unused_for = {
            let mut since = self.unused_since.lock();
            *since = (!is_used).then(|| since.unwrap_or_else(Instant::now));
            since.map(|since| since.elapsed())
        };
        let name = self.name;
        let caches = &self.context.caches;
        let observed = self.cached_daemon_set();
        if let Some(daemon_set) = &observed {
            self.save_scheduling_overrides(daemon_set).await?;
        }
        match (unused_for, observed.as_deref()) {
            (None, observed) => {
                let Some(account) = caches.accounts.get(&Key::new(NAMESPACE, name)) else {
                    let account = json!({"metadata": {"name": name}});
                    self.ensure_exists("serviceaccounts", account).await?;
                    return Ok(NextReconcile::OnChange);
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
                    .preconditions(meta::same_version_preconditions(&daemon_set.metadata));
                let api = self.untyped_api("apps", "daemonsets");
                ignore_not_found(api.delete(name, &params).await)
                    .with_action_context(|| format!("delete daemon set {NAMESPACE}/{name}"))?;
            }
        }
        Ok(NextReconcile::OnChange)
    }

    async fn apply_daemon_set(
        &self,
        observed: Option<&DaemonSet>,
        versions: &str,
        account: &str,
    ) -> Result<(), Error> {
        let name = self.name;
        let DaemonSetTemplates { mut template, secret } = (self.objects)();
        if let Some(secret) = secret {
            self.ensure_exists("secrets", secret).await?;
        }
        let placement = match observed {
            Some(daemon_set) => placement_overrides(daemon_set, &template),
            // The DaemonSet exists, but the cache does not show it yet. An apply without a
            // `resourceVersion` would undo the edits that users have made since its creation.
            None if self.exists_on_server().await? => return Ok(()),
            None => self.fetch_saved_scheduling_overrides().await?,
        };
        for (field, value) in
            PLACEMENT_FIELDS.into_iter().filter_map(|field| Some((field, placement.get(field)?)))
        {
            template.put(&["spec", field], value.clone());
        }
        let mut set = daemon_set_manifest(name, template, versions, account);
        // A user may just have edited the DaemonSet's affinity, node selector or tolerations, and
        // the cache may not show that edit yet. Send the `resourceVersion`, so that the request
        // fails instead of overwriting the edit.
        if let Some(revision) = observed.and_then(|set| set.metadata.resource_version.as_deref()) {
            set.put(&["metadata", "resourceVersion"], revision);
        }
        // Server-side apply keeps the fields that users have added, such as resource limits.
        let params = PatchParams::apply(name).force();
        let applied =
            self.untyped_api("apps", "daemonsets").patch(name, &params, &Patch::Apply(&set)).await;
        applied.map(drop).with_action_context(|| format!("apply daemon set {NAMESPACE}/{name}"))
    }

    /// Returns true if the DaemonSet exists. Asks the API server, because the cache may not yet
    /// show a DaemonSet that was created a moment ago.
    async fn exists_on_server(&self) -> Result<bool, Error> {
        let set = self.untyped_api("apps", "daemonsets").get_opt(self.name).await;
        Ok(set
            .with_action_context(|| format!("get daemon set {NAMESPACE}/{}", self.name))?
            .is_some())
    }

    fn placement_annotation_key(&self) -> String {
        format!("skiff.dev/{}-placement", self.name)
    }

    async fn save_scheduling_overrides(&self, daemon_set: &DaemonSet) -> Result<(), Error> {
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

    /// Returns an administrator's changes to the DaemonSet's affinity, node selector and
    /// tolerations. These changes are saved in an annotation of the namespace. The annotation is
    /// read from the API server, because the cache may not show its newest value yet.
    async fn fetch_saved_scheduling_overrides(&self) -> Result<PlacementOverrides, Error> {
        let key = self.placement_annotation_key();
        let api = self.context.api::<Namespace>();
        let namespace = api
            .get(NAMESPACE)
            .await
            .with_action_context(|| format!("get namespace {NAMESPACE}"))?;
        let saved = meta::annotation(&namespace.metadata, &key).unwrap_or("{}");
        serde_json::from_str(saved).map_err(|err| {
            Error::Invalid(format!(
                "the annotation {key} of namespace {NAMESPACE} is invalid; correct or remove \
                 it: {err}"
            ))
        })
    }

    /// Sets an annotation on the namespace of the DaemonSets, or removes the annotation if `value`
    /// is `None`.
    pub(crate) async fn annotate_namespace(
        &self,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Error> {
        let patch = json!({"metadata": {"annotations": {key: value}}});
        let api = self.context.api::<Namespace>();
        let patched = api.patch(NAMESPACE, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).with_action_context(|| format!("annotate namespace {NAMESPACE}"))
    }

    async fn ensure_exists(&self, plural: &str, object: Value) -> Result<(), Error> {
        match self.untyped_api("", plural).create(&PostParams::default(), &object).await {
            Err(err) if is_already_exists(&err) => Ok(()),
            created => created
                .map(drop)
                .with_action_context(|| format!("create {plural} {NAMESPACE}/{}", self.name)),
        }
    }

    fn untyped_api(&self, group: &str, plural: &str) -> Api<Value> {
        Api::of_resource(self.context.client.clone(), group, "v1", plural, NAMESPACE)
    }
}

/// Returns an environment variable that takes its value from the pod's field `path` (the downward
/// API).
pub(crate) fn env_var_from_field(name: &str, path: &str) -> Value {
    json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}})
}

/// Returns a container that runs `skiff COMMAND`. The container declares no ports. If it did, the
/// scheduler would not start a replacement pod on the same node while the old pod runs.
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

/// Returns the template of a pod that uses the host's network. The pod runs on all nodes that meet
/// `requirement`, except hollow (simulated) nodes.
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
            // Service links would create `SKIFF_*` environment variables for Services whose names
            // begin with `skiff-`. The binary would read these variables as flags.
            "enableServiceLinks": false,
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": nodes}},
            "containers": [container],
        },
    })
}

/// Returns the DaemonSet's manifest. During an update, the new pod starts next to the old pod, and
/// takes over the old pod's sockets.
fn daemon_set_manifest(name: &str, mut template: Value, versions: &str, account: &str) -> Value {
    template.put(&["metadata", "annotations", ACCOUNT_UID_ANNOTATION], account);
    template.put(&["metadata", "annotations", VERSIONS_ANNOTATION], versions);
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "labels": {POD_LABEL: name}},
        "spec": {
            "selector": {"matchLabels": {POD_LABEL: name}},
            // A gateway pod that is ready uses this time to publish its EndpointSlices. A mesh pod
            // has no probe, and uses this time to read the routes and take over the sockets.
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

/// Returns the version of a node's agent. Returns `None` for a hollow (simulated) node, because it
/// runs no real pods.
fn agent_version(node: &Node) -> Option<&str> {
    if is_hollow(node) {
        return None;
    }
    Some(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version)
}

/// Returns the distinct Skiff versions of the nodes, separated by commas.
fn distinct_agent_versions(nodes: &[Arc<Node>]) -> String {
    let versions = nodes.iter().filter_map(|node| agent_version(node));
    let versions: BTreeSet<&str> = versions.filter(|version| version.contains("skiff")).collect();
    Vec::from_iter(versions).join(",")
}

/// Returns true if the DaemonSet was written for a Skiff version that no node runs any more. Also
/// returns true if it was written for a ServiceAccount that has been replaced.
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
