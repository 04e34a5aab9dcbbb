//! The Node authorizer: lets a node read the objects that its pods refer to.
//!
//! [`NodeGraph`] maps nodes to the Secrets, ConfigMaps, claims and ServiceAccounts of
//! their pods, and [`decide`] authorizes a node's requests. The admission plug-in
//! NodeRestriction checks the content of a node's writes.
//!
//! Unlike a kubelet, a node cannot read ServiceAccounts, and cannot watch a pod by specifying only
//! the pod's name.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, LocalObjectReference, PersistentVolume, PersistentVolumeClaimSpec, Pod, PodSpec,
    Volume,
};
use serde_json::Value;
use skiff_api::pod::{ephemeral_as_container, mirrored_uid, mountable_secrets};
use skiff_api::volume::{PROVISIONED_BY, claim_name, home, is_built_in};

use super::typed::{self, PodSettings, spec_of};
use super::{Attributes, Decision};
use crate::request::pod_identity;
use crate::request::user::{NODES, UserInfo};

/// The user name of a node is this prefix and the node's name.
pub const NODE_USER_PREFIX: &str = "system:node:";

/// Returns the node's name if the user is a node. A node has the user name `system:node:NAME` and
/// is in the group `system:nodes`.
pub fn node_name(user: &UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix(NODE_USER_PREFIX)?;
    (!name.is_empty() && user.in_group(NODES)).then_some(name)
}

/// Returns the user name of the node `node`.
pub fn user_name(node: &str) -> String {
    format!("{NODE_USER_PREFIX}{node}")
}

/// Returns the name of the node that a pod is bound to. Returns `None` if the pod is not bound, or
/// if the pod cannot be decoded.
pub(crate) fn node_of(pod: &Value) -> Option<&str> {
    PodSettings::of(pod)?.node_name.filter(|node| !node.is_empty())
}

/// Identifies an object by its resource, namespace and name.
type ObjectKey = (&'static str, String, String);

#[derive(Debug, Default)]
struct PodReferences {
    node: String,
    objects: HashSet<ObjectKey>,
}

/// Records which objects the pods on each node refer to. A node may read these objects.
#[derive(Debug, Default)]
pub(crate) struct NodeGraph {
    pods: HashMap<(String, String), PodReferences>,
    /// Counts how many pods on a node refer to an object. The key is the node and the object.
    reference_counts: HashMap<(String, ObjectKey), usize>,
    /// Maps the namespace and name of each PersistentVolumeClaim to the volume name in its spec.
    volume_of_claim: HashMap<(String, String), String>,
    /// Maps the name of each PersistentVolume to its claim and to the Secrets that its CSI driver
    /// needs.
    secrets_of_volume: HashMap<String, VolumeSecrets>,
    /// Maps a PersistentVolume's name to the node that stores its files, if there is one. The map
    /// covers the volumes from Skiff's built-in provisioners. Every agent may read these
    /// PersistentVolumes, because it needs them to check incoming requests about volumes.
    built_in_volume_homes: HashMap<String, Option<String>>,
}

/// The claim that a PersistentVolume is bound to, and the Secrets that the volume needs. Each is
/// identified by namespace and name.
#[derive(Debug)]
struct VolumeSecrets {
    /// The claim in the volume's `claimRef`. A claim's own `volumeName` is not trusted, because any
    /// user can put any volume's name there.
    claim: (String, String),
    secrets: Vec<(String, String)>,
}

impl NodeGraph {
    /// Updates the record of the objects that each node may read. Call it after a pod, a
    /// PersistentVolumeClaim or a PersistentVolume has changed. `object` is `None` if the object
    /// was deleted. An object that cannot be decoded counts as deleted.
    pub(crate) fn apply(
        &mut self,
        resource: &str,
        namespace: &str,
        name: &str,
        object: Option<&Value>,
    ) {
        match resource {
            "pods" => {
                let pod: Option<Pod> =
                    object.and_then(|pod| typed::decode_without_managed_fields(pod.clone()).ok());
                self.apply_pod(namespace, name, pod.as_ref());
            }
            "persistentvolumeclaims" => {
                let key = (namespace.to_owned(), name.to_owned());
                let spec: Option<PersistentVolumeClaimSpec> =
                    object.and_then(|claim| typed::decode(spec_of(claim)).ok());
                match spec.and_then(|spec| spec.volume_name) {
                    Some(volume) => drop(self.volume_of_claim.insert(key, volume)),
                    None => drop(self.volume_of_claim.remove(&key)),
                }
            }
            "persistentvolumes" => {
                let volume: Option<PersistentVolume> = object
                    .and_then(|volume| typed::decode_without_managed_fields(volume.clone()).ok());
                self.apply_volume(name, volume.as_ref());
            }
            _ => {}
        }
    }

    fn apply_volume(&mut self, name: &str, volume: Option<&PersistentVolume>) {
        self.secrets_of_volume.remove(name);
        self.built_in_volume_homes.remove(name);
        let Some(volume) = volume else { return };
        self.secrets_of_volume.insert(name.to_owned(), volume_secrets(volume));
        let annotations = volume.metadata.annotations.as_ref();
        let provisioner = annotations.and_then(|annotations| annotations.get(PROVISIONED_BY));
        if provisioner.is_some_and(|provisioner| is_built_in(provisioner)) {
            self.built_in_volume_homes.insert(name.to_owned(), home(volume).map(str::to_owned));
        }
    }

    /// Replaces the references of one pod. `pod` is `None` if the pod was deleted.
    pub(super) fn apply_pod(&mut self, namespace: &str, name: &str, pod: Option<&Pod>) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(old) = self.pods.remove(&key) {
            for object in old.objects {
                let slot = (old.node.clone(), object);
                if let Some(count) = self.reference_counts.get_mut(&slot) {
                    *count -= 1;
                    if *count == 0 {
                        self.reference_counts.remove(&slot);
                    }
                }
            }
        }
        let Some(pod) = pod else { return };
        let Some(spec) = &pod.spec else { return };
        let Some(node) = spec.node_name.as_deref().filter(|node| !node.is_empty()) else { return };
        // Nodes create mirror pods themselves, so the references of a mirror pod must not give the
        // node any access.
        let is_mirror = mirrored_uid(pod).is_some();
        let objects = if is_mirror {
            HashSet::new()
        } else {
            objects_referenced_by_pod(namespace, name, spec)
        };
        let refs = PodReferences { node: node.to_owned(), objects };
        for object in &refs.objects {
            *self.reference_counts.entry((refs.node.clone(), object.clone())).or_default() += 1;
        }
        self.pods.insert(key, refs);
    }

    fn runs_pod(&self, node: &str, namespace: &str, name: &str) -> bool {
        let pod = self.pods.get(&(namespace.to_owned(), name.to_owned()));
        pod.is_some_and(|pod| pod.node == node)
    }

    /// Whether a pod on `node` refers to the object with this resource, namespace and name.
    pub(super) fn refers_to_object(
        &self,
        node: &str,
        resource: &'static str,
        namespace: &str,
        name: &str,
    ) -> bool {
        let slot = (node.to_owned(), (resource, namespace.to_owned(), name.to_owned()));
        self.reference_counts.contains_key(&slot)
    }

    /// Returns the name of the volume that a claim is bound to. The claim and the volume must both
    /// refer to each other.
    fn bound_volume(&self, claim: &(String, String)) -> Option<&str> {
        let volume = self.volume_of_claim.get(claim)?;
        (self.secrets_of_volume.get(volume)?.claim == *claim).then_some(volume.as_str())
    }

    fn refers_to_volume(&self, node: &str, volume: &str) -> bool {
        self.secrets_of_volume.get(volume).is_some_and(|VolumeSecrets { claim, .. }| {
            self.bound_volume(claim) == Some(volume)
                && self.refers_to_object(node, "persistentvolumeclaims", &claim.0, &claim.1)
        })
    }

    /// Whether `node` is the home node that stores the files of the claim's volume. The home node
    /// needs to read the claim to check a request to expand the volume.
    fn node_stores_volume_of_claim(&self, node: &str, namespace: &str, name: &str) -> bool {
        let volume = self.bound_volume(&(namespace.to_owned(), name.to_owned()));
        volume.and_then(|volume| self.built_in_volume_homes.get(volume)?.as_deref()) == Some(node)
    }

    fn refers_to_secret(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.refers_to_object(node, "secrets", namespace, name)
            || self.secrets_of_volume.values().any(|VolumeSecrets { claim, secrets }| {
                secrets.iter().any(|secret| secret.0 == namespace && secret.1 == name)
                    && self.refers_to_object(node, "persistentvolumeclaims", &claim.0, &claim.1)
            })
    }
}

/// Decides whether the Node authorizer allows `node` the given access.
pub(crate) fn decide(graph: &NodeGraph, node: &str, access: &Attributes<'_>) -> Decision {
    if !access.resource_request {
        return Decision::Deny(String::new());
    }
    let allow_if = |is_allowed: bool, denial_reason: &str| {
        if is_allowed {
            Decision::Allow(String::new())
        } else {
            Decision::Deny(denial_reason.to_owned())
        }
    };
    let &Attributes { verb, namespace, name, subresource, .. } = access;
    let reads = matches!(verb, "get" | "list" | "watch");
    let reads_one_object = reads && !name.is_empty();
    let no_relationship = "no relationship found between node and this object";
    match (access.group, access.resource, subresource) {
        ("", "secrets", "") => allow_if(
            reads_one_object && graph.refers_to_secret(node, namespace, name),
            no_relationship,
        ),
        ("", "configmaps", "") => {
            let is_referenced = graph.refers_to_object(node, "configmaps", namespace, name);
            allow_if(reads_one_object && is_referenced, no_relationship)
        }
        ("", "persistentvolumeclaims", "") => {
            let is_referenced =
                graph.refers_to_object(node, "persistentvolumeclaims", namespace, name);
            let home_node_gets_claim =
                verb == "get" && graph.node_stores_volume_of_claim(node, namespace, name);
            allow_if(home_node_gets_claim || reads_one_object && is_referenced, no_relationship)
        }
        ("", "persistentvolumeclaims", "status") => {
            let is_referenced =
                graph.refers_to_object(node, "persistentvolumeclaims", namespace, name);
            allow_if(matches!(verb, "update" | "patch") && is_referenced, no_relationship)
        }
        ("", "persistentvolumes", "") => {
            let gets_built_in_volume =
                verb == "get" && graph.built_in_volume_homes.contains_key(name);
            allow_if(
                gets_built_in_volume || reads_one_object && graph.refers_to_volume(node, name),
                no_relationship,
            )
        }
        ("", "pods", "") if verb == "get" => {
            allow_if(graph.runs_pod(node, namespace, name), no_relationship)
        }
        ("", "pods", "") if reads => allow_if(
            access.node == node,
            "can only list and watch pods with spec.nodeName set to itself, and must use a \
             field selector for spec.nodeName",
        ),
        ("", "serviceaccounts", "token") => {
            let is_referenced = graph.refers_to_object(node, "serviceaccounts", namespace, name);
            allow_if(verb == "create" && is_referenced, no_relationship)
        }
        ("coordination.k8s.io", "leases", "") => {
            let is_own_lease = namespace == "kube-node-lease" && name == node;
            // When a Lease is created, its name is in the request body and not in the URL. The
            // admission plug-in NodeRestriction checks that name.
            let creates_lease = verb == "create" && namespace == "kube-node-lease";
            let is_allowed_verb = matches!(verb, "get" | "update" | "patch" | "delete");
            allow_if(
                creates_lease || is_own_lease && is_allowed_verb,
                "can only access node lease with the same name as the requesting node",
            )
        }
        ("storage.k8s.io", "csinodes", "") => {
            let is_allowed_verb = reads || matches!(verb, "create" | "update" | "patch" | "delete");
            allow_if(
                is_allowed_verb && (name == node || verb == "create" && name.is_empty()),
                "can only access CSINode with the same name as the requesting node",
            )
        }
        _ => allow_if(is_allowed_for_every_node(access), ""),
    }
}

/// Whether all nodes have this permission, independent of their pods.
fn is_allowed_for_every_node(access: &Attributes<'_>) -> bool {
    let verbs: &[&str] = match (access.group, access.resource, access.subresource) {
        ("", "services" | "namespaces", "") => &["get", "list", "watch"],
        ("discovery.k8s.io", "endpointslices", "") => &["get", "list", "watch"],
        ("networking.k8s.io", "networkpolicies", "") => &["get", "list", "watch"],
        (pod_identity::GROUP, pod_identity::RESOURCE, "") => &["list", "watch"],
        ("", "nodes", "") => &["create", "get", "list", "watch", "update", "patch"],
        ("", "nodes", "status") => &["update", "patch"],
        ("", "pods", "") => &["create", "delete"],
        ("", "pods", "status") => &["update", "patch"],
        ("", "pods", "eviction") => &["create"],
        ("" | "events.k8s.io", "events", "") => &["create", "update", "patch"],
        ("certificates.k8s.io", "certificatesigningrequests", "") => {
            &["create", "get", "list", "watch"]
        }
        ("authentication.k8s.io", "tokenreviews", "") => &["create"],
        ("authorization.k8s.io", "subjectaccessreviews" | "localsubjectaccessreviews", "") => {
            &["create"]
        }
        ("node.k8s.io", "runtimeclasses", "") => &["get", "list", "watch"],
        ("storage.k8s.io", "csidrivers", "") => &["get", "list", "watch"],
        ("storage.k8s.io", "volumeattachments", "") => &["get"],
        _ => return false,
    };
    verbs.contains(&access.verb)
}

/// Whether a pod refers to any object that its node could then read.
pub(crate) fn pod_refers_to_other_api_objects(spec: &PodSpec) -> bool {
    !objects_referenced_by_pod("", "", spec).is_empty()
}

/// Returns the Secrets, ConfigMaps, claims and the ServiceAccount that a pod refers to. They are
/// all in `namespace`, which is the pod's namespace.
fn objects_referenced_by_pod(
    namespace: &str,
    pod_name: &str,
    spec: &PodSpec,
) -> HashSet<ObjectKey> {
    let mut references = HashSet::new();
    let mut add = |resource: &'static str, name: &str| {
        if !name.is_empty() {
            references.insert((resource, namespace.to_owned(), name.to_owned()));
        }
    };

    add("serviceaccounts", spec.service_account_name.as_deref().unwrap_or_default());
    for secret in spec.image_pull_secrets.iter().flatten() {
        add("secrets", &secret.name);
    }

    let ephemeral: Vec<Container> =
        spec.ephemeral_containers.iter().flatten().map(ephemeral_as_container).collect();
    let init_containers = spec.init_containers.iter().flatten();
    for container in init_containers.chain(&spec.containers).chain(&ephemeral) {
        for secret in mountable_secrets::secrets_of_container(container) {
            add("secrets", secret);
        }
        for config_map in config_maps_of_container(container) {
            add("configmaps", config_map);
        }
    }

    for volume in spec.volumes.iter().flatten() {
        for secret in secrets_of_volume(volume) {
            add("secrets", secret);
        }
        for config_map in config_maps_of_volume(volume) {
            add("configmaps", config_map);
        }
        if let Some(claim) = claim_name(pod_name, volume) {
            add("persistentvolumeclaims", &claim);
        }
    }
    references
}

/// Returns the names of the ConfigMaps that a container's environment variables come from.
fn config_maps_of_container(container: &Container) -> impl Iterator<Item = &str> {
    let variables = container.env.iter().flatten();
    let keys =
        variables.filter_map(|variable| variable.value_from.as_ref()?.config_map_key_ref.as_ref());
    let sources = container.env_from.iter().flatten();
    let whole = sources.filter_map(|source| source.config_map_ref.as_ref());
    keys.map(|key| key.name.as_str()).chain(whole.map(|config_map| config_map.name.as_str()))
}

fn config_maps_of_volume(volume: &Volume) -> impl Iterator<Item = &str> {
    let plain = volume.config_map.as_ref().map(|source| source.name.as_str());
    let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    let projected = sources.filter_map(|source| Some(source.config_map.as_ref()?.name.as_str()));
    plain.into_iter().chain(projected)
}

/// Returns the names of the Secrets that a volume contains, or that its driver needs on the node.
fn secrets_of_volume(volume: &Volume) -> impl Iterator<Item = &str> {
    let plain = [
        volume.secret.as_ref().and_then(|source| source.secret_name.as_deref()),
        volume.azure_file.as_ref().map(|source| source.secret_name.as_str()),
    ];
    let of_drivers: [Option<&LocalObjectReference>; 7] = [
        volume.csi.as_ref().and_then(|source| source.node_publish_secret_ref.as_ref()),
        volume.cephfs.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.flex_volume.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.iscsi.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.rbd.as_ref().and_then(|source| source.secret_ref.as_ref()),
        volume.scale_io.as_ref().map(|source| &source.secret_ref),
        volume.storageos.as_ref().and_then(|source| source.secret_ref.as_ref()),
    ];
    let of_drivers = of_drivers.into_iter().flatten().map(|secret| secret.name.as_str());
    let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    let projected = sources.filter_map(|source| Some(source.secret.as_ref()?.name.as_str()));
    plain.into_iter().flatten().chain(of_drivers).chain(projected)
}

/// Returns the claim of a PersistentVolume, and the Secrets that the volume's CSI driver needs on
/// the node.
fn volume_secrets(volume: &PersistentVolume) -> VolumeSecrets {
    let spec = volume.spec.as_ref();
    let claim = spec.and_then(|spec| spec.claim_ref.as_ref());
    let claim = claim.and_then(|claim| claim.namespace.clone().zip(claim.name.clone()));
    let mut secrets = Vec::new();
    if let Some(csi) = spec.and_then(|spec| spec.csi.as_ref()) {
        let references =
            [&csi.node_publish_secret_ref, &csi.node_stage_secret_ref, &csi.node_expand_secret_ref];
        for secret in references.into_iter().flatten() {
            secrets.extend(secret.namespace.clone().zip(secret.name.clone()));
        }
    }
    VolumeSecrets { claim: claim.unwrap_or_default(), secrets }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(node: &str) -> Value {
        json!({ "metadata": { "name": "p" }, "spec": {
            "nodeName": node,
            "serviceAccountName": "bot",
            "imagePullSecrets": [{ "name": "pull" }],
            "containers": [{
                "env": [{ "valueFrom": { "secretKeyRef": { "name": "env-secret" } } }],
                "envFrom": [{ "configMapRef": { "name": "env-map" } }],
            }],
            "volumes": [
                { "secret": { "secretName": "vol-secret" } },
                { "projected": { "sources": [{ "configMap": { "name": "kube-root-ca.crt" } }] } },
                { "persistentVolumeClaim": { "claimName": "data" } },
            ],
        } })
    }

    fn graph() -> NodeGraph {
        let mut graph = NodeGraph::default();
        graph.apply("pods", "a", "p", Some(&pod("n1")));
        let claim = json!({ "spec": { "volumeName": "pv1" } });
        graph.apply("persistentvolumeclaims", "a", "data", Some(&claim));
        let volume = json!({ "spec": {
            "claimRef": { "namespace": "a", "name": "data" },
            "csi": { "nodeStageSecretRef": { "namespace": "csi", "name": "stage" } },
        } });
        graph.apply("persistentvolumes", "", "pv1", Some(&volume));
        let local = json!({ "metadata": { "annotations": { PROVISIONED_BY: "skiff.dev/local" } } });
        graph.apply("persistentvolumes", "", "local", Some(&local));
        graph
    }

    fn is_allowed(
        graph: &NodeGraph,
        node: &str,
        verb: &str,
        group: &str,
        resource: &str,
        object: (&str, &str),
    ) -> bool {
        let user = UserInfo::new(&format!("{NODE_USER_PREFIX}{node}"), [NODES]);
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let access = Attributes {
            user: &user,
            verb,
            group,
            version: "v1",
            resource,
            subresource,
            namespace: object.0,
            name: object.1,
            node: "",
            path: "",
            resource_request: true,
        };
        matches!(decide(graph, node_name(&user).unwrap(), &access), Decision::Allow(_))
    }

    #[test]
    fn nodes_read_objects_of_their_pods() {
        let graph = graph();
        #[rustfmt::skip]
        let cases = [
            ("n1", "get", "secrets", ("a", "pull"), true),
            ("n1", "get", "secrets", ("a", "env-secret"), true),
            ("n1", "watch", "secrets", ("a", "vol-secret"), true),
            ("n1", "get", "secrets", ("csi", "stage"), true),
            ("n1", "get", "secrets", ("b", "pull"), false),
            ("n1", "get", "secrets", ("a", "other"), false),
            ("n1", "list", "secrets", ("a", ""), false),
            ("n1", "list", "secrets", ("", ""), false),
            ("n1", "update", "secrets", ("a", "pull"), false),
            ("n2", "get", "secrets", ("a", "pull"), false),
            ("n1", "get", "configmaps", ("a", "env-map"), true),
            ("n1", "get", "configmaps", ("a", "kube-root-ca.crt"), true),
            ("n2", "get", "configmaps", ("a", "env-map"), false),
            ("n1", "get", "persistentvolumeclaims", ("a", "data"), true),
            ("n1", "get", "persistentvolumes", ("", "pv1"), true),
            ("n1", "watch", "persistentvolumeclaims", ("a", "data"), true),
            ("n1", "patch", "persistentvolumeclaims", ("a", "data"), false),
            ("n1", "patch", "persistentvolumeclaims/status", ("a", "data"), true),
            ("n2", "patch", "persistentvolumeclaims/status", ("a", "data"), false),
            ("n1", "watch", "persistentvolumes", ("", "pv1"), true),
            ("n1", "watch", "persistentvolumes", ("", ""), false),
            ("n2", "get", "persistentvolumes", ("", "local"), true),
            ("n2", "get", "persistentvolumes", ("", "pv1"), false),
            ("n1", "create", "serviceaccounts/token", ("a", "bot"), true),
            ("n1", "create", "serviceaccounts/token", ("a", "admin"), false),
            ("n2", "create", "serviceaccounts/token", ("a", "bot"), false),
            ("n1", "list", "pods", ("", ""), false),
            ("n1", "get", "pods", ("a", "p"), true),
            ("n2", "get", "pods", ("a", "p"), false),
            ("n1", "get", "pods", ("a", "unknown"), false),
            ("n1", "update", "pods", ("a", "p"), false),
            ("n1", "patch", "pods/status", ("a", "p"), true),
            ("n1", "create", "pods/exec", ("a", "p"), false),
            ("n1", "delete", "nodes", ("", "n1"), false),
        ];
        for (node, verb, resource, object, allowed) in cases {
            let result = is_allowed(&graph, node, verb, "", resource, object);
            assert_eq!(result, allowed, "{node} {verb} {resource} {object:?}");
        }
        for (resource, by_name) in [("csinodes", true), ("volumeattachments", false)] {
            assert_eq!(
                is_allowed(&graph, "n1", "watch", "storage.k8s.io", resource, ("", "n1")),
                by_name
            );
            assert!(!is_allowed(&graph, "n1", "watch", "storage.k8s.io", resource, ("", "")));
        }
        let lease = ("coordination.k8s.io", "leases");
        assert!(is_allowed(&graph, "n1", "update", lease.0, lease.1, ("kube-node-lease", "n1")));
        assert!(!is_allowed(&graph, "n1", "update", lease.0, lease.1, ("kube-node-lease", "n2")));
        assert!(!is_allowed(&graph, "n1", "update", lease.0, lease.1, ("kube-system", "n1")));
    }

    #[test]
    fn nodes_list_only_their_own_pods() {
        let user = UserInfo::new("system:node:n1", [NODES]);
        for (selector, allowed) in
            [("spec.nodeName%3Dn1", true), ("spec.nodeName%3Dn2", false), ("", false)]
        {
            for watch in ["", "&watch=1"] {
                let uri = format!("/api/v1/pods?fieldSelector={selector}{watch}").parse().unwrap();
                let info = crate::request::info::RequestInfo::parse(&http::Method::GET, &uri);
                let decision = decide(&graph(), "n1", &Attributes::new(&user, &info));
                assert_eq!(matches!(decision, Decision::Allow(_)), allowed, "{uri}");
            }
        }
    }

    #[test]
    fn references_end_with_the_pod() {
        let mut graph = graph();
        graph.apply("pods", "a", "q", Some(&pod("n1")));
        graph.apply("pods", "a", "p", None);
        assert!(
            is_allowed(&graph, "n1", "get", "", "secrets", ("a", "pull")),
            "the other pod still refers"
        );
        graph.apply("pods", "a", "q", Some(&pod("n2")));
        assert!(!is_allowed(&graph, "n1", "get", "", "secrets", ("a", "pull")));
        assert!(is_allowed(&graph, "n2", "get", "", "secrets", ("a", "pull")));
        graph.apply("pods", "a", "q", None);
        assert!(graph.reference_counts.is_empty() && graph.pods.is_empty(), "nothing is kept");
    }

    #[test]
    fn a_claim_for_the_volume_of_another_grants_nothing() {
        let mut graph = graph();
        graph.apply("pods", "b", "p", Some(&pod("n2")));
        let claim = json!({ "spec": { "volumeName": "pv1" } });
        graph.apply("persistentvolumeclaims", "b", "data", Some(&claim));
        assert!(!is_allowed(&graph, "n2", "get", "", "secrets", ("csi", "stage")));
        assert!(!is_allowed(&graph, "n2", "get", "", "persistentvolumes", ("", "pv1")));
    }

    #[test]
    fn the_home_of_a_volume_reads_its_claim() {
        let mut graph = graph();
        let annotations = json!({ PROVISIONED_BY: "skiff.dev/shared", "skiff.dev/home": "n2" });
        let spec = json!({ "claimRef": { "namespace": "a", "name": "data" } });
        let volume = json!({ "metadata": { "annotations": annotations }, "spec": spec });
        graph.apply("persistentvolumes", "", "pv1", Some(&volume));
        let reads =
            |node| is_allowed(&graph, node, "get", "", "persistentvolumeclaims", ("a", "data"));
        assert_eq!(["n2", "n3"].map(reads), [true, false]);
    }

    #[test]
    fn node_users_need_name_and_group() {
        assert_eq!(node_name(&UserInfo::new("system:node:n1", [NODES])), Some("n1"));
        assert_eq!(node_name(&UserInfo::new("system:node:n1", [])), None);
        assert_eq!(node_name(&UserInfo::new("system:node:", [NODES])), None);
        assert_eq!(node_name(&UserInfo::new("n1", [NODES])), None);
    }

    #[test]
    fn a_pod_that_cannot_be_decoded_grants_nothing() {
        let mut graph = graph();
        let mut damaged = pod("n1");
        damaged["spec"]["initContainers"] = json!("none");
        graph.apply("pods", "a", "p", Some(&damaged));
        assert!(!is_allowed(&graph, "n1", "get", "", "secrets", ("a", "pull")));
    }

    #[test]
    fn mirror_pods_grant_nothing() {
        let mut mirror = pod("n1");
        mirror["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "x" });
        let mut graph = NodeGraph::default();
        graph.apply("pods", "a", "m", Some(&mirror));
        assert!(!is_allowed(&graph, "n1", "get", "", "secrets", ("a", "pull")));
    }
}
