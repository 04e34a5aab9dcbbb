//! Creates the Node object with its labels and taints, or updates the labels of an existing Node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, NodeSpec, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{GetParams, Patch, PatchParams, PostParams};
use kube::core::Status;
use serde_json::{Value, json};
use skiff_api::pod::PREFERRED_POD_CIDRS;
use skiff_api::shared_volume::EXPORTED_DIR;
use skiff_api::volume::LOCAL_VOLUMES_DIR;
use skiff_client::Change;
use skiff_network_pods::pod_cidrs;
use skiff_util::files::Access;
use skiff_util::ip::{Cidrs, Family};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{NodeAgent, features};
use crate::events::Severity;
use crate::runtime::sandbox_image;
use crate::volume::persistent::volumes_dir;
use skiff_client::{Api, chain};

/// A map of labels or annotations, from key to value.
type Labels = BTreeMap<String, String>;

/// The annotation on a Node that lists the labels that the agent has derived from the hardware.
const HARDWARE_LABELS: &str = "skiff.dev/hardware-labels";

/// The file in the data directory that records the podCIDR of the node's pods.
const POD_CIDR_FILE: &str = "agent/pod-cidr";

/// The first delay between two attempts to register the node. The delay doubles up to `RETRY_MAX`.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);

impl NodeAgent {
    /// Creates the Node object, or updates its labels if it exists. Retries until the API server
    /// accepts the request. Returns `Ok(None)` if `cancel` fires first.
    pub(crate) async fn register(
        &self,
        cancel: &CancellationToken,
    ) -> anyhow::Result<Option<Node>> {
        let mut wait = RETRY_MIN;
        loop {
            match self.try_register().await {
                Ok(node) => {
                    self.record_node_event(
                        Severity::Normal,
                        "Starting",
                        "Starting skiff agent.".into(),
                    );
                    return Ok(Some(node));
                }
                Err(kube::Error::Api(status)) if is_validation_error(&status) => {
                    return Err(anyhow::anyhow!(status.message.clone())).with_context(|| {
                        format!("the API refuses to register node {}", self.config.node_name)
                    });
                }
                // The API server forbids a node to set some of the configured labels. Exit with an
                // error, but only at the node's first start. A node that has run before may also be
                // the master. An administrator needs the master to fix the problem.
                Err(kube::Error::Api(status))
                    if status.message.contains("is not allowed to modify labels")
                        && !self.config.data_dir.join(POD_CIDR_FILE).exists() =>
                {
                    anyhow::bail!(
                        "{}; leave these labels out of --node-labels, and set them afterwards \
                         with `skiffctl label node {} KEY=VALUE`",
                        status.message,
                        self.config.node_name
                    );
                }
                // An admission policy or a webhook rejects the Node. Keep trying instead of
                // exiting, because this process may also run the API server. An administrator needs
                // the API server to remove that policy or webhook.
                Err(kube::Error::Api(status))
                    if is_admission_error(&status) && wait == RETRY_MAX =>
                {
                    warn!(
                        error = status.message,
                        "the API server refuses to register the node; the agent will try again"
                    );
                }
                Err(error) => debug!(error = chain(&error), "cannot register the node yet"),
            }
            tokio::select! {
                () = cancel.cancelled() => return Ok(None),
                () = tokio::time::sleep(wait) => {}
            }
            wait = (wait * 2).min(RETRY_MAX);
        }
    }

    pub(super) async fn try_register(&self) -> kube::Result<Node> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let name = &self.config.node_name;
        let known = self.read_node_with_managed_fields().await?;
        let mut hardware = features::detect_feature_labels(&self.config.hardware_root);
        hardware
            .retain(|label, _| !known.as_ref().is_some_and(|node| is_set_by_others(node, label)));
        let mut labels = json!(self.desired_labels(&hardware));
        let mut annotations = self.desired_annotations(&hardware);
        if let Some(known) = known {
            for outdated_label in outdated_hardware_labels(&known, &hardware) {
                // Put `null` into the patch, which removes the outdated hardware label from the
                // Node. If `--node-labels` sets a label with the same name, keep that value
                // instead.
                labels
                    .as_object_mut()
                    .map(|labels| labels.entry(outdated_label).or_insert(Value::Null));
            }
            let patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
            return match nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
                // Continue with the old labels. The update may fail because a webhook is down, and
                // the webhook's pod may be waiting for this agent.
                Err(kube::Error::Api(status)) if is_admission_error(&status) => {
                    warn!(
                        error = status.message,
                        "cannot update the node's labels; the node keeps its labels until the \
                         next start"
                    );
                    Ok(known)
                }
                patched => patched,
            };
        }
        // Only state a preference for the previous podCIDR. The controller must assign it, because
        // another node may have got this range in the meantime.
        let used = std::fs::read_to_string(self.config.data_dir.join(POD_CIDR_FILE)).ok();
        annotations.extend(used.map(|used| (PREFERRED_POD_CIDRS.to_owned(), used)));
        let node = Node {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                labels: Some(self.desired_labels(&hardware)),
                annotations: Some(annotations),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec { taints: self.configured_taints(), ..NodeSpec::default() }),
            status: None,
        };
        let created = nodes.create(&PostParams::default(), &node).await?;
        info!(node = name, "the node is registered");
        Ok(created)
    }

    /// Reads the Node including its `managedFields`, which [`Api`] would leave out. Returns `None`
    /// if the Node does not exist.
    async fn read_node_with_managed_fields(&self) -> kube::Result<Option<Node>> {
        let nodes = kube::core::Request::new("/api/v1/nodes");
        let request = nodes.get(&self.config.node_name, &GetParams::default());
        let node: Value =
            match self.client.request(request.map_err(kube::Error::BuildRequest)?).await {
                Err(kube::Error::Api(status)) if status.code == 404 => return Ok(None),
                response => response?,
            };
        skiff_codec::decode(&node).map(Some).map_err(|error| kube::Error::Service(error.into()))
    }

    /// Waits until the Node's podCIDR differs from the podCIDR that the agent uses.
    pub(crate) async fn pod_cidr_changed(&self) {
        self.pod_cidr_changed.notified().await;
    }

    /// Compares the podCIDR in the API with the podCIDR in use, and signals a change if they
    /// differ. A range that is added for a second IP family does not count as a change.
    pub(super) fn check_pod_cidr(&self, given: Option<Cidrs>) {
        let Some(in_use) = self.pod_cidr.get() else { return };
        let Some(given) = given else { return };
        let has_changed = in_use.iter().any(|range| {
            given.get(Family::of(range)).is_some_and(|given_range| given_range != range)
        });
        if has_changed {
            self.pod_cidr_changed.notify_one();
        }
    }

    /// Saves the node's podCIDR in the data directory. If the Node object is deleted, the agent can
    /// then request the same podCIDR for the new Node.
    fn save_pod_cidr(&self, cidr: Cidrs) {
        // The agent uses the first podCIDR that it gets for as long as it runs.
        let text = self.pod_cidr.get_or_init(|| cidr).to_string();
        let file = self.config.data_dir.join(POD_CIDR_FILE);
        let written = std::fs::create_dir_all(self.config.data_dir.join("agent"))
            .and_then(|()| skiff_util::files::ensure(&file, text.as_bytes(), Access::Public));
        if let Err(error) = written {
            warn!(%error, file = %file.display(), "cannot save the node's podCIDR");
        }
    }

    fn desired_labels(&self, hardware: &Labels) -> Labels {
        let arch = sandbox_image::architecture();
        let mut labels: BTreeMap<String, String> = [
            ("kubernetes.io/hostname", self.config.node_name.as_str()),
            ("kubernetes.io/os", "linux"),
            ("kubernetes.io/arch", arch),
            ("beta.kubernetes.io/os", "linux"),
            ("beta.kubernetes.io/arch", arch),
        ]
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
        labels.extend(hardware.clone());
        // Add the configured labels last, so that they override the detected labels.
        labels.extend(self.config.node_labels.clone());
        labels
    }

    /// Returns the annotations that the agent sets on its Node.
    ///
    /// One annotation tells the controller for local volumes which directory to use. Another lists
    /// the labels that the agent has derived from the machine's hardware, such as its GPUs. After a
    /// restart, the agent uses this list to remove the labels that no longer apply.
    fn desired_annotations(&self, hardware: &Labels) -> Labels {
        let dir = &self.config.data_dir;
        let dir = volumes_dir(&std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
        let hardware_labels =
            hardware.keys().filter(|name| !self.config.node_labels.contains_key(*name));
        let hardware_labels: Vec<&str> = hardware_labels.map(String::as_str).collect();
        let mut annotations = BTreeMap::from([
            (LOCAL_VOLUMES_DIR.to_owned(), dir.to_string_lossy().into_owned()),
            (HARDWARE_LABELS.to_owned(), hardware_labels.join(",")),
            (skiff_api::csi::CONTROLLER_ATTACHES.to_owned(), "true".to_owned()),
        ]);
        let in_data_dir = |_| self.config.data_dir.canonicalize().map(|real| volumes_dir(&real));
        if let Some(real) = dir.canonicalize().or_else(in_data_dir).ok().filter(|real| *real != dir)
        {
            annotations.insert(EXPORTED_DIR.to_owned(), real.to_string_lossy().into_owned());
        }
        annotations
    }

    fn configured_taints(&self) -> Option<Vec<Taint>> {
        let taints: Vec<_> =
            self.config.register_taints.iter().filter_map(|text| parse_taint(text)).collect();
        (!taints.is_empty()).then_some(taints)
    }

    /// Waits until the Node has a podCIDR for every IP family of the cluster, and returns these
    /// ranges. Returns `None` if `cancel` fires first.
    pub(crate) async fn pod_cidr(&self, cancel: &CancellationToken) -> Option<Cidrs> {
        let mut node_watch = self.watch_node_object();
        loop {
            let Change::Put(node) = cancel.run_until_cancelled(node_watch.next()).await? else {
                continue;
            };
            let families = self.config.cluster_cidr.families();
            let ranges: Option<Vec<_>> =
                families.map(|family| pod_cidrs(&node)?.get(family)).collect();
            if let Some(cidr) = ranges.and_then(Cidrs::first_of) {
                self.save_pod_cidr(cidr);
                return Some(cidr);
            }
        }
    }
}

/// Returns the outdated hardware labels that an earlier agent has set. Returns only labels that the
/// Node's annotation lists, so that the labels of users are kept.
fn outdated_hardware_labels(known: &Node, hardware: &Labels) -> Vec<String> {
    let annotations = known.metadata.annotations.as_ref();
    let written = annotations.and_then(|all| all.get(HARDWARE_LABELS)).map(String::as_str);
    let labels =
        written.unwrap_or_default().split(',').filter(|name| features::is_feature_label(name));
    let gone =
        labels.filter(|name| !hardware.contains_key(*name) && !is_set_by_others(known, name));
    gone.map(str::to_owned).collect()
}

/// Returns whether a field manager other than the agent manages this label, such as a user or Node
/// Feature Discovery.
fn is_set_by_others(node: &Node, label: &str) -> bool {
    node.metadata.managed_fields.iter().flatten().any(|entry| {
        let manages = |map: &str, key: &str| {
            let fields = entry.fields_v1.as_ref();
            fields
                .is_some_and(|fields| fields.0["f:metadata"][map].get(format!("f:{key}")).is_some())
        };
        // A stored Node may list the agent under another manager's name. Such an entry is
        // recognized by this annotation, which only an agent writes.
        let is_agent = entry.manager.as_deref() == Some("kubelet")
            || manages("f:annotations", LOCAL_VOLUMES_DIR);
        manages("f:labels", label) && !is_agent
    })
}

/// Returns whether the API server rejected the Node as invalid. If so, the configuration is wrong,
/// and no retry can succeed. Only validation errors refer to specific fields.
fn is_validation_error(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 422 && causes.any(|cause| !cause.field.is_empty())
}

/// Returns whether admission rejected a valid Node. The cause is a policy, or a webhook that denies
/// the request or fails.
fn is_admission_error(status: &Status) -> bool {
    matches!(status.code, 400 | 403 | 422 | 500) && !is_validation_error(status)
}

/// Parses a taint of the form `key=value:Effect` or `key:Effect`.
pub(crate) fn parse_taint(text: &str) -> Option<Taint> {
    let (pair, effect) = text.rsplit_once(':')?;
    let (key, value) = match pair.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (pair, None),
    };
    Some(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::config::Config;
    use crate::events::Recorder;
    use crate::pod::fake_api::FakeApi;
    use crate::runtime::fake::FakeRuntime;

    #[test]
    fn only_a_failed_validation_ends_the_agent() {
        let cases =
            [(422, "metadata.labels", true), (422, "", false), (400, "", false), (500, "", false)];
        for (code, field, ends) in cases {
            let status = json!({"code": code, "details": {"causes": [{"field": field}]}});
            let status = serde_json::from_value(status).unwrap();
            assert_eq!(
                (is_validation_error(&status), is_admission_error(&status)),
                (ends, !ends),
                "{code} {field}"
            );
        }
    }

    #[test]
    fn taints_are_parsed() {
        let cases = [
            ("a=b:NoSchedule", Some(("a", Some("b"), "NoSchedule"))),
            ("x/y:NoExecute", Some(("x/y", None, "NoExecute"))),
            ("a", None),
        ];
        for (text, expected) in cases {
            let found = parse_taint(text);
            let found = found
                .as_ref()
                .map(|taint| (taint.key.as_str(), taint.value.as_deref(), taint.effect.as_str()));
            assert_eq!(found, expected, "{text}");
        }
    }

    #[tokio::test]
    async fn a_deleted_node_prefers_its_pod_cidr_and_notices_another() {
        let api = FakeApi::new();
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("n1", dir.path());
        let runtime = Arc::new(FakeRuntime::new());
        let node = NodeAgent::new(config, api.client(), runtime, Recorder::silent()).unwrap();
        let cancel = CancellationToken::new();
        let registered = node.register(&cancel).await.unwrap().unwrap();
        assert_eq!(registered.spec.unwrap().pod_cidr, None, "a new node takes what it gets");
        let path = "/api/v1/nodes/n1";
        let mut given = api.get(path).unwrap();
        given["spec"]["podCIDR"] = json!("10.244.7.0/24");
        api.put(path, given);
        assert_eq!(node.pod_cidr(&cancel).await.unwrap().to_string(), "10.244.7.0/24");
        api.remove(path);
        node.register(&cancel).await.unwrap();
        let again = api.get(path).unwrap();
        assert_eq!(again["spec"]["podCIDR"], Value::Null);
        assert_eq!(again["metadata"]["annotations"][PREFERRED_POD_CIDRS], "10.244.7.0/24");
        for (given, changed) in
            [("", false), ("10.244.7.0/24,fd00::/64", false), ("10.244.8.0/24", true)]
        {
            node.check_pod_cidr(given.parse().ok());
            assert_eq!(node.pod_cidr_changed().now_or_never().is_some(), changed, "{given}");
        }

        api.remove(path);
        assert!(node.heartbeat(false).await.unwrap().is_some(), "no event is needed");
        assert!(api.get(path).is_some());
    }

    #[tokio::test]
    async fn outdated_hardware_labels_are_removed() {
        let api = FakeApi::new();
        let dir = tempfile::tempdir().unwrap();
        let proc = dir.path().join("proc");
        std::fs::create_dir(&proc).unwrap();
        let register = async |flags: &str, node_labels: &[(&str, &str)]| {
            std::fs::write(proc.join("cpuinfo"), format!("flags : {flags}\n")).unwrap();
            let label = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            let config = Config {
                hardware_root: dir.path().to_owned(),
                node_labels: node_labels.iter().map(label).collect(),
                ..Config::new("n1", dir.path())
            };
            let runtime = Arc::new(FakeRuntime::new());
            let node = NodeAgent::new(config, api.client(), runtime, Recorder::silent()).unwrap();
            node.register(&CancellationToken::new()).await.unwrap().unwrap();
            api.get("/api/v1/nodes/n1").unwrap()["metadata"]["labels"].clone()
        };
        let name = |flag: &str| format!("feature.node.kubernetes.io/cpu-cpuid.{flag}");
        let labels = register("avx avx2 aes", &[]).await;
        assert_eq!(labels[name("AVX2")], "true");

        // Simulate another client that adds labels with the same prefix.
        let mut node = api.get("/api/v1/nodes/n1").unwrap();
        node["metadata"]["labels"][name("SGX")] = json!("true");
        node["metadata"]["labels"]["example.com/own"] = json!("true");
        let listed = node["metadata"]["annotations"][HARDWARE_LABELS].as_str().unwrap().to_owned();
        node["metadata"]["annotations"][HARDWARE_LABELS] =
            json!(format!("{listed},example.com/own"));
        api.put("/api/v1/nodes/n1", node);
        let labels = register("avx", &[(&name("AESNI"), "said")]).await;
        assert_eq!(labels[name("AVX")], "true");
        assert_eq!(labels[name("AVX2")], Value::Null, "the machine cannot do that any more");
        assert_eq!(labels[name("SGX")], "true", "not ours");
        assert_eq!(labels["example.com/own"], "true", "whatever an annotation says");
        assert_eq!(labels[name("AESNI")], "said", "the user's by now");
        let labels = register("avx", &[]).await;
        assert_eq!(labels[name("AESNI")], "said", "the user's labels are left alone");

        for (manager, expected) in [("nfd-master", "theirs"), ("kubelet", "true")] {
            let mut node = api.get("/api/v1/nodes/n1").unwrap();
            node["metadata"]["labels"][name("AVX")] = json!("theirs");
            let fields = json!({"f:metadata": {"f:labels": {format!("f:{}", name("AVX")): {}}}});
            node["metadata"]["managedFields"] = json!([{"manager": manager, "fieldsV1": fields}]);
            api.put("/api/v1/nodes/n1", node);
            assert_eq!(register("avx", &[]).await[name("AVX")], expected, "{manager}");
        }
    }
}
