//! Local provisioner, which provides volumes that are directories on nodes.
//!
//! The PersistentVolume specifies the directory and the node. The node's agent creates the
//! directory when a pod first mounts it.
//!
//! To delete the directory, this controller sends
//! `DELETE /api/v1/nodes/NODE/proxy/localVolumes/NAME` to the agent through the API server. Until
//! that succeeds, a finalizer keeps the PersistentVolume. If the node has left the cluster, the
//! directory counts as deleted.
//!
//! The volumes of the provisioner in the module `shared` go through the same steps.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use http::Request;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skiff_api::mount_options::unsupported_for_directory;
use skiff_api::node::{is_hollow, is_ready, taints};
use skiff_api::volume::{
    LOCAL_PROVISIONER, LOCAL_VOLUMES_DIR, PROVISIONED_BY, SELECTED_NODE, SHARED_PROVISIONER, home,
    is_for_many, is_home,
};
use skiff_api::volume_transfer::{copies, url};
use tracing::{info, warn};

use super::bound::{self, ReclaimAction};
use super::prepare::plan::{
    annotate_pending_work, is_unfinished, source_claim, unknown_parameters_warning,
};
use super::shared::{self, nas};
use super::{bound_claim_uid, volume_name};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, is_already_exists};
use crate::framework::events::Severity;
use crate::framework::meta::{self, Key};

/// The finalizer that keeps a PersistentVolume until its directory is deleted. Kubernetes uses the
/// same name.
const FINALIZER: &str = "kubernetes.io/pv-controller";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// Creates and deletes local volumes.
pub(super) struct LocalProvisioner {
    context: Context,
    /// The names of the volumes that this process has created and has not yet seen bound.
    ///
    /// A volume may come from saved manifests if it was never bound and its claim is missing. Its
    /// files are then normally kept. The volumes in this set are known to have been created here,
    /// so that rule does not apply to them.
    pub(super) newly_provisioned: Mutex<BTreeSet<String>>,
}

/// The reason why the provisioner creates no volume for a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ProvisioningRefusal {
    /// The claim asks for something that a directory on a node cannot provide, such as a block
    /// device. The user must create a different claim.
    Unsuited(UnsupportedClaim),
    /// The node that the scheduler selected is gone or cannot store the volume. The scheduler must
    /// select another node.
    SelectedNodeUnusable(String),
    /// No node can store the volume at the moment.
    NoNode,
}

impl LocalProvisioner {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), newly_provisioned: Mutex::default() }
    }

    /// Creates the PersistentVolume for a claim. Uses the node that the scheduler selected, or else
    /// the least used node. `has_own_binder` is false if an external controller binds the volumes.
    pub(super) async fn provision(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        has_own_binder: bool,
    ) -> Result<(), Error> {
        let component = if class.provisioner == SHARED_PROVISIONER {
            SHARED_PROVISIONER
        } else {
            LOCAL_PROVISIONER
        };
        let record_event = |severity, reason, message: String| {
            self.context.record_event(component, claim, severity, reason, message);
        };
        let report_failure = |message: String| {
            let message = format!(
                "failed to provision volume with StorageClass \"{}\": {message}",
                meta::name(&class.metadata)
            );
            record_event(Severity::Warning, "ProvisioningFailed", message);
        };
        let caches = &self.context.caches;
        let mut volume =
            match plan_local_volume(claim, class, &caches.nodes.all(), &caches.volumes.all()) {
                Ok(volume) => volume,
                Err(ProvisioningRefusal::Unsuited(why)) => {
                    report_failure(why.to_string());
                    return Ok(());
                }
                Err(ProvisioningRefusal::SelectedNodeUnusable(node)) => {
                    report_failure(format!("node \"{node}\" cannot store the volume"));
                    let forget = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
                    self.context.patch(claim, forget).await?;
                    return Ok(());
                }
                Err(ProvisioningRefusal::NoNode) => {
                    report_failure("no node can store the volume".to_owned());
                    return Err(Error::Unfinished(
                        "no node is available for a local volume".into(),
                    ));
                }
            };
        let source = source_claim(claim).and_then(|key| caches.claims.get(&key));
        let original = source.as_deref().and_then(volume_name);
        let original = original.and_then(|name| caches.volumes.get(&Key::new("", name)));
        annotate_pending_work(
            &mut volume,
            claim,
            class,
            source.as_deref().zip(original.as_deref()),
        )
        .inspect_err(|why| report_failure(why.to_string()))?;
        if !has_own_binder && is_unfinished(&volume) {
            // Refuse the claim. The volume must be prepared before use, for example by cloning. But
            // an external controller binds the volumes in this cluster. It would give the volume to
            // pods before the preparation is complete.
            report_failure(
                "clones and enforceSize need Skiff's persistentvolume-binder".to_owned(),
            );
            return Ok(());
        }
        if nas::is_on_nas(&volume) {
            let selected = meta::annotation(&claim.metadata, SELECTED_NODE);
            let created = nas::create_directory(&self.context, &mut volume, selected).await;
            created.inspect_err(|error| report_failure(error.cause()))?;
        }
        let name = meta::name(&volume.metadata).to_owned();
        let api = self.context.api::<PersistentVolume>();
        let is_first = self.newly_provisioned.lock().insert(name.clone());
        let created = api.create(&PostParams::default(), &volume).await;
        if is_first && created.is_err() {
            self.newly_provisioned.lock().remove(&name);
        }
        match created {
            // This controller has already created the volume earlier, but the cache does not show
            // it yet.
            Err(error) if is_already_exists(&error) => return Ok(()),
            created => created
                .with_action_context(|| format!("create volume {name}"))
                .inspect_err(|error| report_failure(crate::framework::error::chain(error)))?,
        };
        info!(volume = name, "created the volume");
        if let Some(warning) =
            unknown_parameters_warning(class).filter(|_| component == LOCAL_PROVISIONER)
        {
            record_event(Severity::Warning, "UnknownParameter", warning);
        }
        if !is_unfinished(&volume) {
            let message = format!("Successfully provisioned volume {name}");
            record_event(Severity::Normal, "ProvisioningSucceeded", message);
        }
        Ok(())
    }

    /// Returns true if the volume's node is ready to delete the directory, or has left the cluster.
    /// The caller checks this first, because each request to an unreachable node would take
    /// seconds.
    pub(super) fn can_delete_directory(&self, volume: &PersistentVolume) -> bool {
        let nodes = self.context.caches.nodes.all();
        find_node_that_stores_volume(volume, &nodes).is_none_or(|node| is_ready(node))
    }

    /// Deletes the volume's directory on its node or NAS, and then deletes the PersistentVolume.
    pub(super) async fn delete_volume(&self, volume: &PersistentVolume) -> Result<(), Error> {
        let name = meta::name(&volume.metadata);
        let nodes = self.context.caches.nodes.all();
        if nas::is_on_nas(volume) {
            nas::delete_directory(&self.context, volume).await?;
        } else if let Some(node) =
            find_node_that_stores_volume(volume, &nodes).filter(|node| !is_hollow(node))
        {
            self.delete_directory(name, meta::name(&node.metadata)).await?;
        }
        // An interrupted move of the volume may have left copies on other nodes.
        let ready = nodes.iter().filter(|node| is_ready(node));
        let names: Vec<&str> = ready.map(|node| meta::name(&node.metadata)).collect();
        for node in copies(volume) {
            if !names.contains(&node) || self.delete_directory(name, node).await.is_err() {
                warn!(volume = name, node, "cannot delete a copy of the volume on another node");
            }
        }
        self.remove_finalizer(volume).await?;
        let deleted = self.context.delete(volume, meta::same_uid_preconditions).await;
        deleted.with_action_context(|| format!("delete volume {name}"))?;
        info!(volume = name, "deleted the volume");
        Ok(())
    }

    async fn delete_directory(&self, name: &str, node: &str) -> Result<(), Error> {
        let request = Request::delete(url(node, name, "", None)).body(Vec::new());
        let request = request.map_err(|error| Error::Invalid(error.to_string()))?;
        let removed = self.context.client.request_text(request).await.map(drop);
        removed
            .with_action_context(|| format!("delete the directory of volume {name} on node {node}"))
    }

    pub(super) async fn remove_finalizer(&self, volume: &PersistentVolume) -> Result<(), Error> {
        if !meta::has_finalizer(&volume.metadata, FINALIZER) {
            return Ok(());
        }
        let other_finalizers: Vec<&String> = volume
            .metadata
            .finalizers
            .iter()
            .flatten()
            .filter(|finalizer| *finalizer != FINALIZER)
            .collect();
        let patch = json!({"metadata": {"finalizers": other_finalizers}});
        self.context.patch(volume, patch).await.map(drop)
    }
}

/// Returns the volume's new list of finalizers, or `None` if the list is already correct.
///
/// The provisioner removes its finalizer after it has deleted the volume's directory. So a volume
/// must have that finalizer only if its directory will be deleted together with its claim. On any
/// other volume, the finalizer would stay forever.
pub(super) fn plan_finalizers(volume: &PersistentVolume) -> Option<Vec<&str>> {
    let meta = &volume.metadata;
    let needed = bound::plan_reclaim(volume) == ReclaimAction::DeleteDirectory
        && bound_claim_uid(volume).is_some();
    let is_ending = meta::is_deleting(meta) || bound::is_volume_released(volume);
    if needed == meta::has_finalizer(meta, FINALIZER) || (needed && is_ending) {
        return None;
    }
    let finalizers = meta.finalizers.iter().flatten().map(String::as_str);
    Some(
        finalizers
            .filter(|finalizer| *finalizer != FINALIZER)
            .chain(needed.then_some(FINALIZER))
            .collect(),
    )
}

/// The reason why a new directory cannot satisfy a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnsupportedClaim {
    #[error(transparent)]
    Parameters(nas::InvalidParameters),
    #[error(
        "a directory on one node cannot be ReadWriteMany or ReadOnlyMany; \
         create the claim again with storageClassName: shared"
    )]
    ManyNodes,
    #[error(
        "the StorageClass has mountOptions that cannot be applied to a directory; \
         keep only ro, nodev, noexec, nosuid and nosymfollow"
    )]
    MountOptions,
    #[error("a directory cannot be a block device; use a CSI driver or a static volume")]
    BlockDevice,
    #[error("claim.spec.selector is not supported; create the claim again without it")]
    Selector,
    #[error(
        "claim.spec.dataSource must be a claim; restoring a snapshot needs the StorageClass \
         of a CSI driver"
    )]
    DataSource,
}

/// Returns the reason why a new directory cannot satisfy the claim, or `None` if it can.
pub(super) fn unsupported_claim_reason(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Option<UnsupportedClaim> {
    let spec = claim.spec.as_ref()?;
    let is_shared = class.provisioner == SHARED_PROVISIONER;
    let options = class.mount_options.as_deref().unwrap_or_default();
    if is_shared && let Err(mistake) = nas::server_and_path_of_class(class) {
        Some(UnsupportedClaim::Parameters(mistake))
    } else if !is_shared && is_for_many(claim) {
        Some(UnsupportedClaim::ManyNodes)
    } else if !is_shared && unsupported_for_directory(options).is_some() {
        Some(UnsupportedClaim::MountOptions)
    } else if spec.volume_mode.as_deref() == Some("Block") {
        Some(UnsupportedClaim::BlockDevice)
    } else if spec.selector.is_some() {
        Some(UnsupportedClaim::Selector)
    } else if (spec.data_source.is_some() || spec.data_source_ref.is_some())
        && source_claim(claim).is_none()
    {
        Some(UnsupportedClaim::DataSource)
    } else {
        None
    }
}

/// Returns the PersistentVolume to create for a claim, or the reason why the claim gets no volume.
fn plan_local_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    nodes: &[Arc<Node>],
    volumes: &[Arc<PersistentVolume>],
) -> Result<PersistentVolume, ProvisioningRefusal> {
    let spec = claim.spec.clone().unwrap_or_default();
    let modes = spec.access_modes.unwrap_or_default();
    if let Some(why) = unsupported_claim_reason(claim, class) {
        return Err(ProvisioningRefusal::Unsuited(why));
    }
    let selected = meta::annotation(&claim.metadata, SELECTED_NODE);
    let node = match selected {
        Some(name) => nodes
            .iter()
            .find(|node| meta::name(&node.metadata) == name)
            .filter(|node| class_allows_node(class, node))
            .ok_or_else(|| ProvisioningRefusal::SelectedNodeUnusable(name.to_owned()))?,
        None => least_used_node(class, nodes, volumes).ok_or(ProvisioningRefusal::NoNode)?,
    };
    let Some(dir) = meta::annotation(&node.metadata, LOCAL_VOLUMES_DIR) else {
        return Err(ProvisioningRefusal::SelectedNodeUnusable(
            meta::name(&node.metadata).to_owned(),
        ));
    };
    let name = format!("pvc-{}", meta::uid(&claim.metadata));
    let capacity = spec.resources.and_then(|resources| resources.requests?.remove("storage"));
    let object = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": capacity},
            "accessModes": modes,
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "mountOptions": class.mount_options,
            "claimRef": meta::reference_to_object(claim),
            "local": {"path": format!("{dir}/{name}")},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": HOSTNAME, "operator": "In", "values": [node_hostname(node)]},
            ]}]}},
        },
    });
    let mut volume = volume_from_json(object);
    if class.provisioner == SHARED_PROVISIONER {
        shared::convert_to_shared_volume(&mut volume, class, meta::name(&node.metadata));
    }
    Ok(volume)
}

/// Converts the JSON that `plan_local_volume` has built into a typed PersistentVolume.
#[expect(clippy::expect_used, reason = "the object is made of literals and typed parts")]
fn volume_from_json(object: Value) -> PersistentVolume {
    skiff_codec::decode(&object).expect("a persistent volume")
}

fn node_hostname(node: &Node) -> &str {
    meta::label(&node.metadata, HOSTNAME).unwrap_or_else(|| meta::name(&node.metadata))
}

/// Returns the node that stores the volume, or `None` if that node is not in the cluster.
fn find_node_that_stores_volume<'a>(
    volume: &PersistentVolume,
    nodes: &'a [Arc<Node>],
) -> Option<&'a Arc<Node>> {
    nodes.iter().find(|node| is_home(volume, node))
}

/// Returns the ready node that stores the fewest local volumes. Ties go to the first name. Nodes
/// with taints are chosen last, because the claim's pod may not tolerate the taints.
fn least_used_node<'a>(
    class: &StorageClass,
    nodes: &'a [Arc<Node>],
    volumes: &[Arc<PersistentVolume>],
) -> Option<&'a Arc<Node>> {
    let mut volumes_per_node: HashMap<&str, usize> = HashMap::new();
    for host in volumes.iter().filter_map(|volume| home(volume)) {
        *volumes_per_node.entry(host).or_default() += 1;
    }
    let candidates = nodes.iter().filter(|node| {
        let spec = node.spec.as_ref();
        is_ready(node)
            && spec.is_none_or(|spec| spec.unschedulable != Some(true))
            && meta::annotation(&node.metadata, LOCAL_VOLUMES_DIR).is_some()
            && class_allows_node(class, node)
    });
    candidates.min_by_key(|node| {
        let has_taint = taints(node).iter().any(|taint| taint.effect != "PreferNoSchedule");
        (
            has_taint,
            volumes_per_node.get(node_hostname(node)).copied().unwrap_or(0),
            meta::name(&node.metadata),
        )
    })
}

/// Returns true if the StorageClass's `allowedTopologies` include the node. The node must match all
/// labels of at least one term. An empty list allows every node.
pub(super) fn class_allows_node(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let labels = meta::labels(&node.metadata);
    terms.is_empty()
        || terms.iter().any(|term| {
            term.match_label_expressions.iter().flatten().all(|requirement| {
                labels.get(&requirement.key).is_some_and(|value| requirement.values.contains(value))
            })
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_in_zone(name: &str, zone: &str, ready: &str) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "labels": {HOSTNAME: format!("host-{name}"), "zone": zone},
                         "annotations": {LOCAL_VOLUMES_DIR: "/data/volumes"}},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn claim_with_spec(spec: Value, selected: Option<&str>) -> PersistentVolumeClaim {
        let mut object = json!({
            "metadata": {"name": "data", "namespace": "a", "uid": "u1", "annotations": selected.map(|node| json!({SELECTED_NODE: node}))},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        for (key, value) in spec.as_object().unwrap() {
            object["spec"][key] = value.clone();
        }
        serde_json::from_value(object).unwrap()
    }

    fn class_with_topologies(topologies: Value) -> StorageClass {
        let class = json!({"metadata": {"name": "local"}, "provisioner": LOCAL_PROVISIONER,
                           "reclaimPolicy": "Delete", "allowedTopologies": topologies,
                           "mountOptions": ["noexec"]});
        serde_json::from_value(class).unwrap()
    }

    #[test]
    fn class_scheduler_and_claim_decide_about_the_node() {
        let nodes = [
            node_in_zone("a", "east", "True"),
            node_in_zone("b", "west", "True"),
            node_in_zone("c", "west", "False"),
        ];
        let west = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["west"]}]}]);
        let plain = |selected| claim_with_spec(json!({}), selected);
        let unsuited = |spec: Value| claim_with_spec(spec, None);
        let cases = [
            ("anywhere", plain(None), Value::Null, Ok("host-a")),
            ("where the class allows it", plain(None), west.clone(), Ok("host-b")),
            ("where the scheduler says", plain(Some("c")), Value::Null, Ok("host-c")),
            ("scheduler against class", plain(Some("a")), west, Err("NodeGone")),
            ("node is gone", plain(Some("d")), Value::Null, Err("NodeGone")),
            (
                "shared",
                unsuited(json!({"accessModes": ["ReadWriteMany"]})),
                Value::Null,
                Err("Unsuited"),
            ),
            ("block", unsuited(json!({"volumeMode": "Block"})), Value::Null, Err("Unsuited")),
            ("selector", unsuited(json!({"selector": {}})), Value::Null, Err("Unsuited")),
        ];
        for (name, claim, topologies, expected) in cases {
            let planned =
                plan_local_volume(&claim, &class_with_topologies(topologies), &nodes, &[]);
            let found = planned.as_ref().map(|volume| home(volume).unwrap());
            let found = found.map_err(|refusal| match refusal {
                ProvisioningRefusal::Unsuited(_) => "Unsuited",
                ProvisioningRefusal::SelectedNodeUnusable(_) => "NodeGone",
                ProvisioningRefusal::NoNode => "NoNode",
            });
            assert_eq!(found, expected, "{name}");
        }
        assert_eq!(
            plan_local_volume(&plain(None), &class_with_topologies(Value::Null), &[], &[]),
            Err(ProvisioningRefusal::NoNode)
        );
        let made =
            plan_local_volume(&plain(None), &class_with_topologies(Value::Null), &nodes, &[])
                .unwrap();
        let spec = made.spec.as_ref().unwrap();
        assert_eq!(spec.local.as_ref().unwrap().path, "/data/volumes/pvc-u1");
        assert_eq!(spec.mount_options, Some(vec!["noexec".to_owned()]));
        assert_eq!(meta::name(&find_node_that_stores_volume(&made, &nodes).unwrap().metadata), "a");
        let second = plan_local_volume(
            &plain(None),
            &class_with_topologies(Value::Null),
            &nodes,
            &[Arc::new(made)],
        )
        .unwrap();
        assert_eq!(home(&second), Some("host-b"), "fewest volumes first");
    }

    #[test]
    fn the_finalizer_follows_policy_and_claim() {
        let cases = [
            ("Delete", "u1", vec![FINALIZER], None),
            ("Delete", "u1", vec!["x"], Some(vec!["x", FINALIZER])),
            ("Delete", "", vec!["x", FINALIZER], Some(vec!["x"])),
            ("Retain", "u1", vec![FINALIZER], Some(vec![])),
            ("Retain", "u1", vec![], None),
        ];
        for (policy, uid, has, expected) in cases {
            let volume = crate::testing::typed(json!({
                "metadata": {"finalizers": has, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
                "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": uid}},
            }));
            assert_eq!(plan_finalizers(&volume), expected, "{policy} {uid} {has:?}");
        }
    }

    #[test]
    fn only_the_request_for_storage_becomes_capacity() {
        let claim = claim_with_spec(
            json!({"resources": {"requests": {"storage": "1", "iops": "2"}}}),
            None,
        );
        let made = plan_local_volume(
            &claim,
            &class_with_topologies(Value::Null),
            &[node_in_zone("a", "east", "True")],
            &[],
        )
        .unwrap();
        assert_eq!(json!(made.spec.unwrap().capacity), json!({"storage": "1"}));
    }
}
