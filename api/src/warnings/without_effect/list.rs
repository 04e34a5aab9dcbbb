//! The list of fields that Skiff stores, but that have no effect in Skiff. `docs/reference/api.md`
//! shows the same rows.
//!
//! If you implement one of these fields, remove it from this list. A field that limits access must
//! never be ignored, so each new row also needs a decision in `restrictions.rs`.

/// The fields that Skiff stores but ignores. Each row has three columns:
///
/// 1. Where the fields occur: kinds such as `Pod`, or nested structures such as `container`.
/// 2. The field paths.
/// 3. The text that tells the user the consequence.
pub(super) const FIELDS_WITHOUT_EFFECT: &[(&[&str], &[&str], &str)] = &[
    (
        &["volume", "PersistentVolume spec"],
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
        "a pod with this volume does not start; use a claim, nfs or a CSI driver",
    ),
    (
        &["volume"],
        &["gitRepo"],
        "the pod does not start; use an init container to clone into an emptyDir volume",
    ),
    (
        &["volume"],
        &["projected.sources[].clusterTrustBundle", "projected.sources[].podCertificate"],
        "the pod gets no file from this source; project a ConfigMap or a Secret instead",
    ),
    (
        &["Pod"],
        &["spec.hostUsers: false"],
        "Docker has no user namespaces for single pods, so the pod does not start",
    ),
    (&["Pod"], &["spec.os.name: windows"], "all nodes run Linux, so they reject the pod"),
    (
        &["Pod"],
        &["spec.resourceClaims"],
        "the pod gets no devices; request GPUs in resources.limits",
    ),
    (&["Pod"], &["spec.workloadRef"], "pods are scheduled one by one, not as a group"),
    (
        &["Pod"],
        &["spec.securityContext.seLinuxChangePolicy", "spec.securityContext.windowsOptions"],
        "the pod runs without the setting",
    ),
    (
        &["Pod"],
        &[
            "metadata.annotations[kubernetes.io/ingress-bandwidth]",
            "metadata.annotations[kubernetes.io/egress-bandwidth]",
        ],
        "the pod's bandwidth is not limited",
    ),
    (&["container"], &["securityContext.windowsOptions"], "the container runs without the setting"),
    (&["container"], &["resources.claims"], "the container gets no device"),
    (
        &["container"],
        &["lifecycle.postStart.tcpSocket", "lifecycle.preStop.tcpSocket"],
        "lifecycle hooks work only with exec, httpGet or sleep",
    ),
    (
        &["PersistentVolume spec"],
        &["persistentVolumeReclaimPolicy: Recycle"],
        "a released volume gets the phase Failed and keeps its files; use Retain",
    ),
    (
        &["Deployment"],
        &["metadata.annotations[deprecated.deployment.rollback.to]"],
        "the Deployment is not rolled back; use kubectl rollout undo",
    ),
    (
        &["Node"],
        &["spec.configSource", "spec.externalID"],
        "agents take their settings from command-line flags",
    ),
    (&["EndpointSlice"], &["addressType: FQDN"], "Services forward only to IP addresses"),
    (
        &["Ingress"],
        &["spec.defaultBackend.resource", "spec.rules[].http.paths[].backend.resource"],
        "Skiff's gateway forwards only to Services",
    ),
    (
        &["IngressClass of Skiff"],
        &["spec.parameters"],
        "the gateway takes its settings from kube-system/skiff-gateway",
    ),
    (
        &["TLSRoute", "UDPRoute"],
        &["spec.parentRefs[].kind: Service"],
        "Skiff's mesh supports only HTTPRoutes, GRPCRoutes and TCPRoutes; use a Gateway as the \
         parent",
    ),
    (&["BackendTLSPolicy"], &["spec.options[*]"], "Skiff's gateway has no TLS options"),
];

/// The kinds in [`FIELDS_WITHOUT_EFFECT`] that belong to the Gateway API.
pub(super) const GATEWAY_KINDS: &[&str] = &["TLSRoute", "UDPRoute", "BackendTLSPolicy"];

/// The parts that appear inside several kinds, such as a container. Each row has the part's name,
/// the kinds or parts that contain it, and its field path there.
pub(super) const SHARED_PARTS: &[(&str, &[&str], &str)] = &[
    ("Pod", &["PodTemplate"], "template"),
    (
        "Pod",
        &["DaemonSet", "Deployment", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"],
        "spec.template",
    ),
    ("Pod", &["CronJob"], "spec.jobTemplate.spec.template"),
    ("container", &["Pod"], "spec.initContainers[]"),
    ("container", &["Pod"], "spec.containers[]"),
    ("container", &["Pod"], "spec.ephemeralContainers[]"),
    ("volume", &["Pod"], "spec.volumes[]"),
    ("PersistentVolume spec", &["PersistentVolume"], "spec"),
];

/// Some warnings apply only to certain objects of a kind, such as the IngressClasses of Skiff's
/// gateway. Each row defines such a group of objects, and has four columns:
///
/// 1. The group's name, which [`FIELDS_WITHOUT_EFFECT`] uses.
/// 2. The kind of the objects.
/// 3. The JSON pointer to a field.
/// 4. The value that this field has in the objects of the group.
pub(super) const KIND_VARIANTS: &[(&str, &str, &str, &str)] =
    &[("IngressClass of Skiff", "IngressClass", "/spec/controller", crate::gateway::CONTROLLER)];
