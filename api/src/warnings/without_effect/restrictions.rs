//! Tests that no field or kind without effect lets anybody in.
//!
//! A restriction is enforced or refused, but never ignored. So each field and each kind without
//! effect needs a row here, which says why ignoring it gives nobody more access. If you cannot say
//! that for a new field, implement the field or refuse it.

use std::collections::BTreeSet;

use super::list::FIELDS_WITHOUT_EFFECT;

/// Why a field or a kind may stay without effect.
enum Decision {
    /// It limits nobody's access.
    NoRestriction(&'static str),
    /// It may limit access, but whatever it would protect does not run or cannot be reached.
    DeniesAccess(&'static str),
    /// It limits access, but a current Kubernetes does not have it either.
    RemovedFromKubernetes,
}

use Decision::{DeniesAccess, NoRestriction, RemovedFromKubernetes};

/// Each row has fields as `list.rs` spells them, or the names of kinds, and the decision.
const DECISIONS: &[(&[&str], Decision)] = &[
    (
        &[
            "awsElasticBlockStore",
            "azureDisk",
            "azureFile",
            "cephfs",
            "cinder",
            "fc",
            "flexVolume",
            "flocker",
            "gcePersistentDisk",
            "gitRepo",
            "glusterfs",
            "iscsi",
            "photonPersistentDisk",
            "portworxVolume",
            "quobyte",
            "rbd",
            "scaleIO",
            "storageos",
            "vsphereVolume",
        ],
        DeniesAccess("the volume is never mounted, so its readOnly cannot be ignored"),
    ),
    (
        &["projected.sources[].clusterTrustBundle", "projected.sources[].podCertificate"],
        DeniesAccess("the pod gets no credential, and no CA that it could trust"),
    ),
    (&["spec.hostUsers: false", "spec.os.name: windows"], DeniesAccess("the pod does not start")),
    (
        &[
            "spec.resourceClaims",
            "resources.claims",
            "DeviceClass",
            "ResourceClaim",
            "ResourceClaimTemplate",
            "ResourceSlice",
        ],
        DeniesAccess("no pod gets a device through a claim"),
    ),
    (
        &["persistentVolumeReclaimPolicy: Recycle"],
        DeniesAccess("the released volume is not bound again, so nobody else gets its files"),
    ),
    (
        &[
            "addressType: FQDN",
            "spec.defaultBackend.resource",
            "spec.rules[].http.paths[].backend.resource",
        ],
        DeniesAccess("nothing is forwarded to such a backend"),
    ),
    (
        &["spec.securityContext.windowsOptions", "securityContext.windowsOptions"],
        NoRestriction("the settings are for Windows, and the pod runs on Linux"),
    ),
    (
        &["spec.securityContext.seLinuxChangePolicy"],
        NoRestriction("it says how a volume gets its label, and not which label"),
    ),
    (
        &[
            "metadata.annotations[kubernetes.io/ingress-bandwidth]",
            "metadata.annotations[kubernetes.io/egress-bandwidth]",
            "FlowSchema",
            "PriorityLevelConfiguration",
        ],
        NoRestriction("it limits a rate, and not who may connect or what they may do"),
    ),
    (&["spec.workloadRef"], NoRestriction("it says when a pod is scheduled")),
    (
        &["lifecycle.postStart.tcpSocket", "lifecycle.preStop.tcpSocket"],
        NoRestriction("a hook only notifies the container"),
    ),
    (
        &["metadata.annotations[deprecated.deployment.rollback.to]"],
        NoRestriction("it requests a rollback"),
    ),
    (
        &["spec.configSource", "spec.externalID"],
        NoRestriction("a current kubelet reads neither of these fields"),
    ),
    (&["spec.parameters"], NoRestriction("Skiff defines no kind of parameters for its class")),
    (
        &["spec.parentRefs[].kind: Service"],
        NoRestriction("a TLSRoute or UDPRoute has no filter that could refuse a client"),
    ),
    (
        &["spec.options[*]"],
        NoRestriction("the policy's validation, and not its options, says which backend to trust"),
    ),
    (&["IPAddress", "ServiceCIDR"], NoRestriction("it describes the addresses of Services")),
    (&["PodPreset"], NoRestriction("it adds variables and volumes to pods")),
    (&["PodSecurityPolicy"], RemovedFromKubernetes),
];

#[test]
fn everything_without_effect_has_a_decision() {
    let fields = FIELDS_WITHOUT_EFFECT.iter().flat_map(|(_, fields, _)| fields.iter().copied());
    let kinds = crate::catalogue::all().filter(|kind| kind.inert).map(|kind| kind.kind);
    let without_effect = BTreeSet::from_iter(fields.chain(kinds));
    let decided =
        BTreeSet::from_iter(DECISIONS.iter().flat_map(|(names, _)| names.iter().copied()));

    let undecided = Vec::from_iter(without_effect.difference(&decided));
    assert!(undecided.is_empty(), "decide whether {undecided:?} can limit access");
    let outdated = Vec::from_iter(decided.difference(&without_effect));
    assert!(outdated.is_empty(), "{outdated:?} have an effect now, so remove their decisions");
}

#[test]
fn only_pod_security_policies_are_ignored_without_a_reason() {
    let mut ignored = Vec::<&str>::new();
    for (names, decision) in DECISIONS {
        match decision {
            NoRestriction(reason) | DeniesAccess(reason) if !reason.is_empty() => {}
            _ => ignored.extend(*names),
        }
    }
    assert_eq!(ignored, ["PodSecurityPolicy"]);
}
