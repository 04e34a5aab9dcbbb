//! The list of API group versions that Kubernetes has dropped, with the current kind that replaces
//! each of their kinds.
//!
//! The releases in which a version was deprecated and removed come from the types in the Go module
//! `k8s.io/api`. For older versions, they come from Kubernetes' changelogs. Kinds without a
//! replacement are in [`super::without_successor`]. The list leaves out alpha versions that were
//! off by default and that no released Helm chart used.

use std::ops::Range;

use serde_json::Value;

use super::convert::{
    budget, certificates, definitions, devices, events, hpa, ingress, jobs, priority_levels, rbac,
    reviews, runtime_class, slices, webhooks, workloads,
};
use crate::field::FieldError;

/// A dropped API group version, with those of its kinds that Kubernetes removed in the same
/// release.
pub(super) struct DroppedVersion {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    /// The Kubernetes release that deprecated these kinds, such as `v1.16`.
    pub(super) deprecated: &'static str,
    /// The Kubernetes release that removed these kinds, such as `v1.22`.
    pub(super) removed: &'static str,
    pub(super) kinds: &'static [SuccessorKind],
}

/// The current kind that replaces a dropped kind, and the conversions between the two kinds.
pub(super) struct SuccessorKind {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) plural: &'static str,
    /// The kind, plural and singular name in the dropped version. `None` if they are the same as
    /// the current names.
    pub(super) old_names: Option<(&'static str, &'static str, &'static str)>,
    /// Whether the dropped version has fields with other names, or in other places, than the
    /// current kind.
    pub(super) reshaped: bool,
    pub(super) to_current: fn(&mut Value),
    pub(super) from_current: fn(&mut Value),
    /// Returns whether the dropped version accepted objects that have the given validation error in
    /// the current version.
    pub(super) allows: fn(&FieldError) -> bool,
}

/// Describes a dropped group version, so far without kinds. Kubernetes deprecated the version in
/// `releases.start`, and removed it in `releases.end`.
const fn dropped_version(
    group: &'static str,
    version: &'static str,
    releases: Range<&'static str>,
) -> DroppedVersion {
    DroppedVersion { group, version, deprecated: releases.start, removed: releases.end, kinds: &[] }
}

impl DroppedVersion {
    const fn with_kinds(self, kinds: &'static [SuccessorKind]) -> Self {
        Self { kinds, ..self }
    }
}

/// Describes a successor in version `v1` that has the same fields as the dropped kind, so that no
/// conversion is needed.
const fn with_same_fields(group: &'static str, plural: &'static str) -> SuccessorKind {
    SuccessorKind {
        group,
        version: "v1",
        plural,
        old_names: None,
        reshaped: false,
        to_current: no_conversion,
        from_current: no_conversion,
        allows: allows_no_error,
    }
}

/// Describes a successor in version `v1` whose fields differ from the fields of the dropped kind.
const fn with_different_fields(
    group: &'static str,
    plural: &'static str,
    to_current: fn(&mut Value),
    from_current: fn(&mut Value),
) -> SuccessorKind {
    SuccessorKind { reshaped: true, to_current, from_current, ..with_same_fields(group, plural) }
}

fn no_conversion(_: &mut Value) {}

fn allows_no_error(_: &FieldError) -> bool {
    false
}

/// Describes the successor of a workload kind whose dropped version had a default for
/// `spec.selector`.
const fn workload_successor(plural: &'static str) -> SuccessorKind {
    SuccessorKind {
        to_current: workloads::to_v1,
        from_current: workloads::from_v1,
        ..with_same_fields("apps", plural)
    }
}

const fn autoscaler_successor(
    to_current: fn(&mut Value),
    from_current: fn(&mut Value),
) -> SuccessorKind {
    let successor =
        with_different_fields("autoscaling", "horizontalpodautoscalers", to_current, from_current);
    SuccessorKind { version: "v2", allows: hpa::is_allowed_in_dropped_versions, ..successor }
}

const fn webhook_successor(plural: &'static str) -> SuccessorKind {
    SuccessorKind {
        to_current: webhooks::to_v1,
        allows: webhooks::is_allowed_in_v1beta1,
        ..with_same_fields(ADMISSION, plural)
    }
}

const fn role_binding_successor(plural: &'static str) -> SuccessorKind {
    with_different_fields(RBAC, plural, rbac::to_v1, rbac::from_v1)
}

const fn access_review_successor(plural: &'static str) -> SuccessorKind {
    with_different_fields("authorization.k8s.io", plural, reviews::to_v1, reviews::from_v1)
}

const ADMISSION: &str = "admissionregistration.k8s.io";
const DEVICES: &str = "resource.k8s.io";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const SCHEDULING: &str = "scheduling.k8s.io";
const STORAGE: &str = "storage.k8s.io";

const CRON_JOBS: SuccessorKind = with_same_fields("batch", "cronjobs");
const INGRESSES: SuccessorKind =
    with_different_fields(NETWORKING, "ingresses", ingress::to_v1, ingress::from_v1);
const ENDPOINT_SLICES: SuccessorKind =
    with_different_fields("discovery.k8s.io", "endpointslices", slices::to_v1, slices::from_v1);
const FLOW_SCHEMAS: SuccessorKind = with_same_fields(FLOW_CONTROL, "flowschemas");
const PRIORITY_LEVELS: SuccessorKind = with_different_fields(
    FLOW_CONTROL,
    "prioritylevelconfigurations",
    priority_levels::v1beta2_to_v1,
    priority_levels::v1_to_v1beta2,
);
const PRIORITY_CLASSES: SuccessorKind = with_same_fields(SCHEDULING, "priorityclasses");
const DEVICE_CLASSES: SuccessorKind = with_same_fields(DEVICES, "deviceclasses");
const CLAIMS: SuccessorKind =
    with_different_fields(DEVICES, "resourceclaims", devices::claim_to_v1, devices::claim_from_v1);
const CLAIM_TEMPLATES: SuccessorKind = with_different_fields(
    DEVICES,
    "resourceclaimtemplates",
    devices::claim_to_v1,
    devices::claim_from_v1,
);

pub(super) const DROPPED_VERSIONS: &[DroppedVersion] =
    &[
        dropped_version("apps", "v1beta2", "v1.9".."v1.16").with_kinds(&[
            with_same_fields("apps", "controllerrevisions"),
            with_same_fields("apps", "daemonsets"),
            with_same_fields("apps", "deployments"),
            with_same_fields("apps", "replicasets"),
            with_same_fields("apps", "statefulsets"),
        ]),
        dropped_version("apps", "v1beta1", "v1.8".."v1.16").with_kinds(&[
            with_same_fields("apps", "controllerrevisions"),
            workload_successor("deployments"),
            workload_successor("statefulsets"),
        ]),
        dropped_version("apps", "v1alpha1", "v1.5".."v1.5").with_kinds(&[SuccessorKind {
            old_names: Some(("PetSet", "petsets", "petset")),
            ..workload_successor("statefulsets")
        }]),
        dropped_version("extensions", "v1beta1", "v1.8".."v1.16").with_kinds(&[
            workload_successor("daemonsets"),
            workload_successor("deployments"),
            workload_successor("replicasets"),
        ]),
        dropped_version("extensions", "v1beta1", "v1.9".."v1.16")
            .with_kinds(&[with_same_fields(NETWORKING, "networkpolicies")]),
        dropped_version("extensions", "v1beta1", "v1.14".."v1.22").with_kinds(&[INGRESSES]),
        dropped_version("extensions", "v1beta1", "v1.2".."v1.6")
            .with_kinds(&[autoscaler_successor(hpa::extensions_to_v2, hpa::v2_to_extensions)]),
        dropped_version("extensions", "v1beta1", "v1.5".."v1.6").with_kinds(&[
            with_different_fields("batch", "jobs", jobs::to_batch, jobs::from_batch),
        ]),
        dropped_version("autoscaling", "v2beta2", "v1.23".."v1.26").with_kinds(&[SuccessorKind {
            version: "v2",
            allows: hpa::is_allowed_in_dropped_versions,
            ..with_same_fields("autoscaling", "horizontalpodautoscalers")
        }]),
        dropped_version("autoscaling", "v2beta1", "v1.22".."v1.25")
            .with_kinds(&[autoscaler_successor(hpa::v2beta1_to_v2, hpa::v2_to_v2beta1)]),
        dropped_version("batch", "v1beta1", "v1.21".."v1.25").with_kinds(&[CRON_JOBS]),
        dropped_version("batch", "v2alpha1", "v1.8".."v1.21").with_kinds(&[
            CRON_JOBS,
            SuccessorKind {
                old_names: Some(("ScheduledJob", "scheduledjobs", "scheduledjob")),
                ..CRON_JOBS
            },
        ]),
        dropped_version(NETWORKING, "v1beta1", "v1.19".."v1.22")
            .with_kinds(&[INGRESSES, with_same_fields(NETWORKING, "ingressclasses")]),
        dropped_version(NETWORKING, "v1beta1", "v1.34".."v1.37").with_kinds(&[
            with_same_fields(NETWORKING, "ipaddresses"),
            with_same_fields(NETWORKING, "servicecidrs"),
        ]),
        dropped_version("policy", "v1beta1", "v1.21".."v1.25").with_kinds(&[SuccessorKind {
            to_current: budget::to_v1,
            from_current: budget::from_v1,
            ..with_same_fields("policy", "poddisruptionbudgets")
        }]),
        dropped_version(RBAC, "v1beta1", "v1.17".."v1.22").with_kinds(&[
            with_same_fields(RBAC, "clusterrolebindings"),
            with_same_fields(RBAC, "clusterroles"),
            with_same_fields(RBAC, "rolebindings"),
            with_same_fields(RBAC, "roles"),
        ]),
        dropped_version(RBAC, "v1alpha1", "v1.17".."v1.23").with_kinds(&[
            role_binding_successor("clusterrolebindings"),
            with_same_fields(RBAC, "clusterroles"),
            role_binding_successor("rolebindings"),
            with_same_fields(RBAC, "roles"),
        ]),
        dropped_version(STORAGE, "v1beta1", "v1.19".."v1.22").with_kinds(&[
            with_same_fields(STORAGE, "csidrivers"),
            with_same_fields(STORAGE, "storageclasses"),
            with_same_fields(STORAGE, "volumeattachments"),
        ]),
        dropped_version(STORAGE, "v1beta1", "v1.17".."v1.22")
            .with_kinds(&[with_same_fields(STORAGE, "csinodes")]),
        dropped_version(STORAGE, "v1beta1", "v1.24".."v1.27")
            .with_kinds(&[with_same_fields(STORAGE, "csistoragecapacities")]),
        dropped_version(STORAGE, "v1beta1", "v1.34".."v1.37")
            .with_kinds(&[with_same_fields(STORAGE, "volumeattributesclasses")]),
        dropped_version(STORAGE, "v1alpha1", "v1.21".."v1.24").with_kinds(&[
            with_same_fields(STORAGE, "csistoragecapacities"),
            with_same_fields(STORAGE, "volumeattachments"),
        ]),
        dropped_version(STORAGE, "v1alpha1", "v1.32".."v1.35")
            .with_kinds(&[with_same_fields(STORAGE, "volumeattributesclasses")]),
        dropped_version(ADMISSION, "v1beta1", "v1.16".."v1.22").with_kinds(&[
            webhook_successor("mutatingwebhookconfigurations"),
            webhook_successor("validatingwebhookconfigurations"),
        ]),
        dropped_version(ADMISSION, "v1beta1", "v1.31".."v1.34").with_kinds(&[
            with_same_fields(ADMISSION, "validatingadmissionpolicies"),
            with_same_fields(ADMISSION, "validatingadmissionpolicybindings"),
        ]),
        dropped_version(ADMISSION, "v1alpha1", "v1.29".."v1.32").with_kinds(&[
            with_same_fields(ADMISSION, "validatingadmissionpolicies"),
            with_same_fields(ADMISSION, "validatingadmissionpolicybindings"),
        ]),
        dropped_version(ADMISSION, "v1alpha1", "v1.35".."v1.38").with_kinds(&[
            SuccessorKind {
                version: "v1beta1",
                ..with_same_fields(ADMISSION, "mutatingadmissionpolicies")
            },
            SuccessorKind {
                version: "v1beta1",
                ..with_same_fields(ADMISSION, "mutatingadmissionpolicybindings")
            },
        ]),
        dropped_version("apiextensions.k8s.io", "v1beta1", "v1.16".."v1.22").with_kinds(&[
            SuccessorKind {
                allows: definitions::is_allowed_in_v1beta1,
                ..with_different_fields(
                    "apiextensions.k8s.io",
                    "customresourcedefinitions",
                    definitions::to_v1,
                    definitions::from_v1,
                )
            },
        ]),
        dropped_version("apiregistration.k8s.io", "v1beta1", "v1.19".."v1.22")
            .with_kinds(&[with_same_fields("apiregistration.k8s.io", "apiservices")]),
        dropped_version("authentication.k8s.io", "v1beta1", "v1.19".."v1.22")
            .with_kinds(&[with_same_fields("authentication.k8s.io", "tokenreviews")]),
        dropped_version("authentication.k8s.io", "v1beta1", "v1.30".."v1.33")
            .with_kinds(&[with_same_fields("authentication.k8s.io", "selfsubjectreviews")]),
        dropped_version("authorization.k8s.io", "v1beta1", "v1.19".."v1.22").with_kinds(&[
            access_review_successor("localsubjectaccessreviews"),
            with_same_fields("authorization.k8s.io", "selfsubjectaccessreviews"),
            with_same_fields("authorization.k8s.io", "selfsubjectrulesreviews"),
            access_review_successor("subjectaccessreviews"),
        ]),
        dropped_version("certificates.k8s.io", "v1beta1", "v1.19".."v1.22").with_kinds(&[
            SuccessorKind {
                to_current: certificates::to_v1,
                allows: certificates::is_allowed_in_v1beta1,
                ..with_same_fields("certificates.k8s.io", "certificatesigningrequests")
            },
        ]),
        dropped_version("coordination.k8s.io", "v1beta1", "v1.19".."v1.22")
            .with_kinds(&[with_same_fields("coordination.k8s.io", "leases")]),
        dropped_version("discovery.k8s.io", "v1beta1", "v1.21".."v1.25")
            .with_kinds(&[ENDPOINT_SLICES]),
        dropped_version("events.k8s.io", "v1beta1", "v1.22".."v1.25").with_kinds(&[
            with_different_fields("", "events", events::beta_to_core, events::from_core),
        ]),
        dropped_version(FLOW_CONTROL, "v1beta3", "v1.29".."v1.32").with_kinds(&[
            FLOW_SCHEMAS,
            SuccessorKind {
                reshaped: false,
                to_current: priority_levels::v1beta3_to_v1,
                from_current: priority_levels::v1_to_v1beta3,
                ..PRIORITY_LEVELS
            },
        ]),
        dropped_version(FLOW_CONTROL, "v1beta2", "v1.26".."v1.29")
            .with_kinds(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
        dropped_version(FLOW_CONTROL, "v1beta1", "v1.23".."v1.26")
            .with_kinds(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
        dropped_version("node.k8s.io", "v1beta1", "v1.22".."v1.25")
            .with_kinds(&[with_same_fields("node.k8s.io", "runtimeclasses")]),
        dropped_version("node.k8s.io", "v1alpha1", "v1.20".."v1.24").with_kinds(&[
            with_different_fields(
                "node.k8s.io",
                "runtimeclasses",
                runtime_class::to_v1,
                runtime_class::from_v1,
            ),
        ]),
        dropped_version(SCHEDULING, "v1beta1", "v1.14".."v1.22").with_kinds(&[PRIORITY_CLASSES]),
        dropped_version(SCHEDULING, "v1alpha1", "v1.14".."v1.23").with_kinds(&[PRIORITY_CLASSES]),
        dropped_version(DEVICES, "v1beta2", "v1.36".."v1.39").with_kinds(&[
            DEVICE_CLASSES,
            with_same_fields(DEVICES, "resourceclaims"),
            with_same_fields(DEVICES, "resourceclaimtemplates"),
            with_same_fields(DEVICES, "resourceslices"),
        ]),
        dropped_version(DEVICES, "v1beta1", "v1.35".."v1.38").with_kinds(&[
            DEVICE_CLASSES,
            CLAIMS,
            CLAIM_TEMPLATES,
            with_different_fields(
                DEVICES,
                "resourceslices",
                devices::slice_to_v1,
                devices::slice_from_v1,
            ),
        ]),
        dropped_version(DEVICES, "v1alpha3", "v1.34".."v1.37").with_kinds(&[
            DEVICE_CLASSES,
            CLAIMS,
            CLAIM_TEMPLATES,
            with_different_fields(
                DEVICES,
                "resourceslices",
                devices::alpha_slice_to_v1,
                devices::alpha_slice_from_v1,
            ),
        ]),
    ];
