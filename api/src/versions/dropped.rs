//! Lists the API group versions that Kubernetes has dropped. For each dropped kind, the list names
//! the current kind that replaces it.
//!
//! The list says which releases deprecated and removed each version. This information comes from
//! the types in the Go module `k8s.io/api`, or for older versions from Kubernetes' changelogs.
//! Kinds without a replacement are in [`super::without_successor`]. An alpha version is left out if
//! it was off by default and no released Helm chart used it.

use std::ops::Range;

use serde_json::Value;

use super::convert::{
    budget, certificates, definitions, devices, events, hpa, ingress, jobs, priority_levels, rbac,
    reviews, runtime_class, slices, webhooks, workloads,
};
use crate::field::FieldError;

/// An old API version that Kubernetes has removed, such as `apps/v1beta1`, with a list of its
/// kinds. Kubernetes may have removed these kinds in different releases. The version then has a
/// separate value for each release.
pub(super) struct RemovedApiVersion {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    /// The Kubernetes release that deprecated these kinds, such as `v1.16`.
    pub(super) deprecated: &'static str,
    /// The Kubernetes release that removed these kinds, such as `v1.22`.
    pub(super) removed: &'static str,
    pub(super) kinds: &'static [ReplacementForRemovedKind],
}

/// The current kind that replaces a dropped kind, and the conversions between the two kinds.
pub(super) struct ReplacementForRemovedKind {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) plural: &'static str,
    /// The kind, plural and singular name in the old API version that Kubernetes has removed.
    /// `None` if they are the same as the current names.
    pub(super) old_names: Option<(&'static str, &'static str, &'static str)>,
    /// Whether some fields have other names or positions in the old, removed API version than in
    /// the current version.
    pub(super) reshaped: bool,
    pub(super) to_current: fn(&mut Value),
    pub(super) from_current: fn(&mut Value),
    /// Takes a validation error of the current API version. Returns true if the old, removed API
    /// version accepted objects with that error.
    pub(super) allows: fn(&FieldError) -> bool,
}

/// Describes an API version that Kubernetes deprecated in the release `releases.start`, and removed
/// in `releases.end`. The list of kinds starts empty, and `with_kinds` sets it.
const fn removed_api_version(
    group: &'static str,
    version: &'static str,
    releases: Range<&'static str>,
) -> RemovedApiVersion {
    RemovedApiVersion {
        group,
        version,
        deprecated: releases.start,
        removed: releases.end,
        kinds: &[],
    }
}

impl RemovedApiVersion {
    const fn with_kinds(self, kinds: &'static [ReplacementForRemovedKind]) -> Self {
        Self { kinds, ..self }
    }
}

/// Describes the `v1` kind that replaces a kind of a removed API version. Both kinds have the same
/// fields, so no conversion is needed.
const fn replacement_without_conversion(
    group: &'static str,
    plural: &'static str,
) -> ReplacementForRemovedKind {
    ReplacementForRemovedKind {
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

/// Describes the `v1` kind that replaces a kind of a removed API version. The fields of the two
/// kinds differ, so `to_current` and `from_current` convert objects between them.
const fn replacement_with_conversion(
    group: &'static str,
    plural: &'static str,
    to_current: fn(&mut Value),
    from_current: fn(&mut Value),
) -> ReplacementForRemovedKind {
    ReplacementForRemovedKind {
        reshaped: true,
        to_current,
        from_current,
        ..replacement_without_conversion(group, plural)
    }
}

fn no_conversion(_: &mut Value) {}

fn allows_no_error(_: &FieldError) -> bool {
    false
}

/// Describes the `apps/v1` kind that replaces a workload kind of a removed API version. In that old
/// version, `spec.selector` had a default.
const fn replacement_for_old_workload(plural: &'static str) -> ReplacementForRemovedKind {
    ReplacementForRemovedKind {
        to_current: workloads::to_v1,
        from_current: workloads::from_v1,
        ..replacement_without_conversion("apps", plural)
    }
}

const fn replacement_for_old_autoscaler(
    to_current: fn(&mut Value),
    from_current: fn(&mut Value),
) -> ReplacementForRemovedKind {
    let successor = replacement_with_conversion(
        "autoscaling",
        "horizontalpodautoscalers",
        to_current,
        from_current,
    );
    ReplacementForRemovedKind {
        version: "v2",
        allows: hpa::is_allowed_in_removed_versions,
        ..successor
    }
}

const fn replacement_for_old_webhook_config(plural: &'static str) -> ReplacementForRemovedKind {
    ReplacementForRemovedKind {
        to_current: webhooks::to_v1,
        allows: webhooks::is_allowed_in_v1beta1,
        ..replacement_without_conversion(ADMISSION, plural)
    }
}

const fn replacement_for_old_role_binding(plural: &'static str) -> ReplacementForRemovedKind {
    replacement_with_conversion(RBAC, plural, rbac::to_v1, rbac::from_v1)
}

const fn replacement_for_old_access_review(plural: &'static str) -> ReplacementForRemovedKind {
    replacement_with_conversion("authorization.k8s.io", plural, reviews::to_v1, reviews::from_v1)
}

const ADMISSION: &str = "admissionregistration.k8s.io";
const DEVICES: &str = "resource.k8s.io";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const SCHEDULING: &str = "scheduling.k8s.io";
const STORAGE: &str = "storage.k8s.io";

const CRON_JOBS: ReplacementForRemovedKind = replacement_without_conversion("batch", "cronjobs");
const INGRESSES: ReplacementForRemovedKind = replacement_with_conversion(
    NETWORKING,
    "ingresses",
    ingress::convert_ingress_to_v1,
    ingress::convert_ingress_from_v1,
);
const ENDPOINT_SLICES: ReplacementForRemovedKind = replacement_with_conversion(
    "discovery.k8s.io",
    "endpointslices",
    slices::convert_endpoint_slice_to_v1,
    slices::convert_endpoint_slice_from_v1,
);
const FLOW_SCHEMAS: ReplacementForRemovedKind =
    replacement_without_conversion(FLOW_CONTROL, "flowschemas");
const PRIORITY_LEVELS: ReplacementForRemovedKind = replacement_with_conversion(
    FLOW_CONTROL,
    "prioritylevelconfigurations",
    priority_levels::v1beta2_to_v1,
    priority_levels::v1_to_v1beta2,
);
const PRIORITY_CLASSES: ReplacementForRemovedKind =
    replacement_without_conversion(SCHEDULING, "priorityclasses");
const DEVICE_CLASSES: ReplacementForRemovedKind =
    replacement_without_conversion(DEVICES, "deviceclasses");
const CLAIMS: ReplacementForRemovedKind = replacement_with_conversion(
    DEVICES,
    "resourceclaims",
    devices::claim_to_v1,
    devices::claim_from_v1,
);
const CLAIM_TEMPLATES: ReplacementForRemovedKind = replacement_with_conversion(
    DEVICES,
    "resourceclaimtemplates",
    devices::claim_to_v1,
    devices::claim_from_v1,
);

pub(super) const REMOVED_API_VERSIONS: &[RemovedApiVersion] = &[
    removed_api_version("apps", "v1beta2", "v1.9".."v1.16").with_kinds(&[
        replacement_without_conversion("apps", "controllerrevisions"),
        replacement_without_conversion("apps", "daemonsets"),
        replacement_without_conversion("apps", "deployments"),
        replacement_without_conversion("apps", "replicasets"),
        replacement_without_conversion("apps", "statefulsets"),
    ]),
    removed_api_version("apps", "v1beta1", "v1.8".."v1.16").with_kinds(&[
        replacement_without_conversion("apps", "controllerrevisions"),
        replacement_for_old_workload("deployments"),
        replacement_for_old_workload("statefulsets"),
    ]),
    removed_api_version("apps", "v1alpha1", "v1.5".."v1.5").with_kinds(&[
        ReplacementForRemovedKind {
            old_names: Some(("PetSet", "petsets", "petset")),
            ..replacement_for_old_workload("statefulsets")
        },
    ]),
    removed_api_version("extensions", "v1beta1", "v1.8".."v1.16").with_kinds(&[
        replacement_for_old_workload("daemonsets"),
        replacement_for_old_workload("deployments"),
        replacement_for_old_workload("replicasets"),
    ]),
    removed_api_version("extensions", "v1beta1", "v1.9".."v1.16")
        .with_kinds(&[replacement_without_conversion(NETWORKING, "networkpolicies")]),
    removed_api_version("extensions", "v1beta1", "v1.14".."v1.22").with_kinds(&[INGRESSES]),
    removed_api_version("extensions", "v1beta1", "v1.2".."v1.6").with_kinds(&[
        replacement_for_old_autoscaler(
            hpa::convert_extensions_v1beta1_to_v2,
            hpa::convert_v2_to_extensions_v1beta1,
        ),
    ]),
    removed_api_version("extensions", "v1beta1", "v1.5".."v1.6").with_kinds(&[
        replacement_with_conversion(
            "batch",
            "jobs",
            jobs::convert_job_to_batch_v1,
            jobs::convert_job_from_batch_v1,
        ),
    ]),
    removed_api_version("autoscaling", "v2beta2", "v1.23".."v1.26").with_kinds(&[
        ReplacementForRemovedKind {
            version: "v2",
            allows: hpa::is_allowed_in_removed_versions,
            ..replacement_without_conversion("autoscaling", "horizontalpodautoscalers")
        },
    ]),
    removed_api_version("autoscaling", "v2beta1", "v1.22".."v1.25")
        .with_kinds(&[replacement_for_old_autoscaler(hpa::v2beta1_to_v2, hpa::v2_to_v2beta1)]),
    removed_api_version("batch", "v1beta1", "v1.21".."v1.25").with_kinds(&[CRON_JOBS]),
    removed_api_version("batch", "v2alpha1", "v1.8".."v1.21").with_kinds(&[
        CRON_JOBS,
        ReplacementForRemovedKind {
            old_names: Some(("ScheduledJob", "scheduledjobs", "scheduledjob")),
            ..CRON_JOBS
        },
    ]),
    removed_api_version(NETWORKING, "v1beta1", "v1.19".."v1.22")
        .with_kinds(&[INGRESSES, replacement_without_conversion(NETWORKING, "ingressclasses")]),
    removed_api_version(NETWORKING, "v1beta1", "v1.34".."v1.37").with_kinds(&[
        replacement_without_conversion(NETWORKING, "ipaddresses"),
        replacement_without_conversion(NETWORKING, "servicecidrs"),
    ]),
    removed_api_version("policy", "v1beta1", "v1.21".."v1.25").with_kinds(&[
        ReplacementForRemovedKind {
            to_current: budget::to_v1,
            from_current: budget::from_v1,
            ..replacement_without_conversion("policy", "poddisruptionbudgets")
        },
    ]),
    removed_api_version(RBAC, "v1beta1", "v1.17".."v1.22").with_kinds(&[
        replacement_without_conversion(RBAC, "clusterrolebindings"),
        replacement_without_conversion(RBAC, "clusterroles"),
        replacement_without_conversion(RBAC, "rolebindings"),
        replacement_without_conversion(RBAC, "roles"),
    ]),
    removed_api_version(RBAC, "v1alpha1", "v1.17".."v1.23").with_kinds(&[
        replacement_for_old_role_binding("clusterrolebindings"),
        replacement_without_conversion(RBAC, "clusterroles"),
        replacement_for_old_role_binding("rolebindings"),
        replacement_without_conversion(RBAC, "roles"),
    ]),
    removed_api_version(STORAGE, "v1beta1", "v1.19".."v1.22").with_kinds(&[
        replacement_without_conversion(STORAGE, "csidrivers"),
        replacement_without_conversion(STORAGE, "storageclasses"),
        replacement_without_conversion(STORAGE, "volumeattachments"),
    ]),
    removed_api_version(STORAGE, "v1beta1", "v1.17".."v1.22")
        .with_kinds(&[replacement_without_conversion(STORAGE, "csinodes")]),
    removed_api_version(STORAGE, "v1beta1", "v1.24".."v1.27")
        .with_kinds(&[replacement_without_conversion(STORAGE, "csistoragecapacities")]),
    removed_api_version(STORAGE, "v1beta1", "v1.34".."v1.37")
        .with_kinds(&[replacement_without_conversion(STORAGE, "volumeattributesclasses")]),
    removed_api_version(STORAGE, "v1alpha1", "v1.21".."v1.24").with_kinds(&[
        replacement_without_conversion(STORAGE, "csistoragecapacities"),
        replacement_without_conversion(STORAGE, "volumeattachments"),
    ]),
    removed_api_version(STORAGE, "v1alpha1", "v1.32".."v1.35")
        .with_kinds(&[replacement_without_conversion(STORAGE, "volumeattributesclasses")]),
    removed_api_version(ADMISSION, "v1beta1", "v1.16".."v1.22").with_kinds(&[
        replacement_for_old_webhook_config("mutatingwebhookconfigurations"),
        replacement_for_old_webhook_config("validatingwebhookconfigurations"),
    ]),
    removed_api_version(ADMISSION, "v1beta1", "v1.31".."v1.34").with_kinds(&[
        replacement_without_conversion(ADMISSION, "validatingadmissionpolicies"),
        replacement_without_conversion(ADMISSION, "validatingadmissionpolicybindings"),
    ]),
    removed_api_version(ADMISSION, "v1alpha1", "v1.29".."v1.32").with_kinds(&[
        replacement_without_conversion(ADMISSION, "validatingadmissionpolicies"),
        replacement_without_conversion(ADMISSION, "validatingadmissionpolicybindings"),
    ]),
    removed_api_version(ADMISSION, "v1alpha1", "v1.35".."v1.38").with_kinds(&[
        ReplacementForRemovedKind {
            version: "v1beta1",
            ..replacement_without_conversion(ADMISSION, "mutatingadmissionpolicies")
        },
        ReplacementForRemovedKind {
            version: "v1beta1",
            ..replacement_without_conversion(ADMISSION, "mutatingadmissionpolicybindings")
        },
    ]),
    removed_api_version("apiextensions.k8s.io", "v1beta1", "v1.16".."v1.22").with_kinds(&[
        ReplacementForRemovedKind {
            allows: definitions::is_allowed_in_v1beta1,
            ..replacement_with_conversion(
                "apiextensions.k8s.io",
                "customresourcedefinitions",
                definitions::to_v1,
                definitions::from_v1,
            )
        },
    ]),
    removed_api_version("apiregistration.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with_kinds(&[replacement_without_conversion("apiregistration.k8s.io", "apiservices")]),
    removed_api_version("authentication.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with_kinds(&[replacement_without_conversion("authentication.k8s.io", "tokenreviews")]),
    removed_api_version("authentication.k8s.io", "v1beta1", "v1.30".."v1.33").with_kinds(&[
        replacement_without_conversion("authentication.k8s.io", "selfsubjectreviews"),
    ]),
    removed_api_version("authorization.k8s.io", "v1beta1", "v1.19".."v1.22").with_kinds(&[
        replacement_for_old_access_review("localsubjectaccessreviews"),
        replacement_without_conversion("authorization.k8s.io", "selfsubjectaccessreviews"),
        replacement_without_conversion("authorization.k8s.io", "selfsubjectrulesreviews"),
        replacement_for_old_access_review("subjectaccessreviews"),
    ]),
    removed_api_version("certificates.k8s.io", "v1beta1", "v1.19".."v1.22").with_kinds(&[
        ReplacementForRemovedKind {
            to_current: certificates::to_v1,
            allows: certificates::is_allowed_in_v1beta1,
            ..replacement_without_conversion("certificates.k8s.io", "certificatesigningrequests")
        },
    ]),
    removed_api_version("coordination.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with_kinds(&[replacement_without_conversion("coordination.k8s.io", "leases")]),
    removed_api_version("discovery.k8s.io", "v1beta1", "v1.21".."v1.25")
        .with_kinds(&[ENDPOINT_SLICES]),
    removed_api_version("events.k8s.io", "v1beta1", "v1.22".."v1.25").with_kinds(&[
        replacement_with_conversion(
            "",
            "events",
            events::convert_v1beta1_event_to_core_group,
            events::convert_event_from_core_group,
        ),
    ]),
    removed_api_version(FLOW_CONTROL, "v1beta3", "v1.29".."v1.32").with_kinds(&[
        FLOW_SCHEMAS,
        ReplacementForRemovedKind {
            reshaped: false,
            to_current: priority_levels::v1beta3_to_v1,
            from_current: priority_levels::v1_to_v1beta3,
            ..PRIORITY_LEVELS
        },
    ]),
    removed_api_version(FLOW_CONTROL, "v1beta2", "v1.26".."v1.29")
        .with_kinds(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
    removed_api_version(FLOW_CONTROL, "v1beta1", "v1.23".."v1.26")
        .with_kinds(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
    removed_api_version("node.k8s.io", "v1beta1", "v1.22".."v1.25")
        .with_kinds(&[replacement_without_conversion("node.k8s.io", "runtimeclasses")]),
    removed_api_version("node.k8s.io", "v1alpha1", "v1.20".."v1.24").with_kinds(&[
        replacement_with_conversion(
            "node.k8s.io",
            "runtimeclasses",
            runtime_class::to_v1,
            runtime_class::from_v1,
        ),
    ]),
    removed_api_version(SCHEDULING, "v1beta1", "v1.14".."v1.22").with_kinds(&[PRIORITY_CLASSES]),
    removed_api_version(SCHEDULING, "v1alpha1", "v1.14".."v1.23").with_kinds(&[PRIORITY_CLASSES]),
    removed_api_version(DEVICES, "v1beta2", "v1.36".."v1.39").with_kinds(&[
        DEVICE_CLASSES,
        replacement_without_conversion(DEVICES, "resourceclaims"),
        replacement_without_conversion(DEVICES, "resourceclaimtemplates"),
        replacement_without_conversion(DEVICES, "resourceslices"),
    ]),
    removed_api_version(DEVICES, "v1beta1", "v1.35".."v1.38").with_kinds(&[
        DEVICE_CLASSES,
        CLAIMS,
        CLAIM_TEMPLATES,
        replacement_with_conversion(
            DEVICES,
            "resourceslices",
            devices::resource_slice_v1beta1_to_v1,
            devices::resource_slice_v1_to_v1beta1,
        ),
    ]),
    removed_api_version(DEVICES, "v1alpha3", "v1.34".."v1.37").with_kinds(&[
        DEVICE_CLASSES,
        CLAIMS,
        CLAIM_TEMPLATES,
        replacement_with_conversion(
            DEVICES,
            "resourceslices",
            devices::alpha_slice_to_v1,
            devices::alpha_slice_from_v1,
        ),
    ]),
];
