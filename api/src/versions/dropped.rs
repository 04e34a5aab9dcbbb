//! Group versions that Kubernetes has dropped, and the current kinds that replace
//! theirs.
//!
//! The releases of deprecation and removal come from the types of `k8s.io/api`,
//! and for older versions from the changelogs. Kinds without a replacement are in
//! [`super::without_successor`]. Left out: alpha versions that were off by default and
//! that no released chart used.

use std::ops::Range;

use serde_json::Value;

use super::convert::{
    budget, certificates, definitions, devices, events, hpa, ingress, jobs, priority_levels, rbac,
    reviews, runtime_class, slices, webhooks, workloads,
};
use crate::field::FieldError;

/// A dropped group version with kinds that were removed in the same release.
pub(super) struct Dropped {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    /// Release that deprecated it.
    pub(super) deprecated: &'static str,
    /// Release that removed it.
    pub(super) removed: &'static str,
    pub(super) kinds: &'static [Moved],
}

/// Current version of a dropped kind, and the conversions between the two.
pub(super) struct Moved {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) plural: &'static str,
    /// Kind, plural and singular of the dropped version, if they differ.
    pub(super) called: Option<(&'static str, &'static str, &'static str)>,
    /// Whether the names or places of fields differ from the current kind.
    pub(super) reshaped: bool,
    pub(super) to_current: fn(&mut Value),
    pub(super) from_current: fn(&mut Value),
    /// Whether the dropped version accepted objects with this error.
    pub(super) allows: fn(&FieldError) -> bool,
}

/// A group version that was deprecated in the first of `releases`, and removed at their end.
const fn dropped(
    group: &'static str,
    version: &'static str,
    releases: Range<&'static str>,
) -> Dropped {
    Dropped { group, version, deprecated: releases.start, removed: releases.end, kinds: &[] }
}

impl Dropped {
    const fn with(self, kinds: &'static [Moved]) -> Self {
        Self { kinds, ..self }
    }
}

/// A kind that is the same in both versions.
const fn renamed(group: &'static str, plural: &'static str) -> Moved {
    Moved {
        group,
        version: "v1",
        plural,
        called: None,
        reshaped: false,
        to_current: same,
        from_current: same,
        allows: nothing,
    }
}

/// A kind with differing fields.
const fn reshaped(
    group: &'static str,
    plural: &'static str,
    to_current: fn(&mut Value),
    from_current: fn(&mut Value),
) -> Moved {
    Moved { reshaped: true, to_current, from_current, ..renamed(group, plural) }
}

fn same(_: &mut Value) {}

fn nothing(_: &FieldError) -> bool {
    false
}

/// A workload of a version with a default selector.
const fn workload(plural: &'static str) -> Moved {
    Moved {
        to_current: workloads::to_v1,
        from_current: workloads::from_v1,
        ..renamed("apps", plural)
    }
}

const fn autoscaler(to_current: fn(&mut Value), from_current: fn(&mut Value)) -> Moved {
    let moved = reshaped("autoscaling", "horizontalpodautoscalers", to_current, from_current);
    Moved { version: "v2", allows: hpa::allows, ..moved }
}

const fn webhook(plural: &'static str) -> Moved {
    Moved { to_current: webhooks::to_v1, allows: webhooks::allows, ..renamed(ADMISSION, plural) }
}

const fn binding(plural: &'static str) -> Moved {
    reshaped(RBAC, plural, rbac::to_v1, rbac::from_v1)
}

const fn review(plural: &'static str) -> Moved {
    reshaped("authorization.k8s.io", plural, reviews::to_v1, reviews::from_v1)
}

const ADMISSION: &str = "admissionregistration.k8s.io";
const DEVICES: &str = "resource.k8s.io";
const FLOWS: &str = "flowcontrol.apiserver.k8s.io";
const NETWORKING: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const SCHEDULING: &str = "scheduling.k8s.io";
const STORAGE: &str = "storage.k8s.io";

const CRON_JOBS: Moved = renamed("batch", "cronjobs");
const INGRESSES: Moved = reshaped(NETWORKING, "ingresses", ingress::to_v1, ingress::from_v1);
const SLICES: Moved =
    reshaped("discovery.k8s.io", "endpointslices", slices::to_v1, slices::from_v1);
const FLOW_SCHEMAS: Moved = renamed(FLOWS, "flowschemas");
const PRIORITY_LEVELS: Moved = reshaped(
    FLOWS,
    "prioritylevelconfigurations",
    priority_levels::v1beta2_to_v1,
    priority_levels::v1_to_v1beta2,
);
const PRIORITY_CLASSES: Moved = renamed(SCHEDULING, "priorityclasses");
const DEVICE_CLASSES: Moved = renamed(DEVICES, "deviceclasses");
const CLAIMS: Moved =
    reshaped(DEVICES, "resourceclaims", devices::claim_to_v1, devices::claim_from_v1);
const CLAIM_TEMPLATES: Moved =
    reshaped(DEVICES, "resourceclaimtemplates", devices::claim_to_v1, devices::claim_from_v1);

pub(super) const DROPPED: &[Dropped] = &[
    dropped("apps", "v1beta2", "v1.9".."v1.16").with(&[
        renamed("apps", "controllerrevisions"),
        renamed("apps", "daemonsets"),
        renamed("apps", "deployments"),
        renamed("apps", "replicasets"),
        renamed("apps", "statefulsets"),
    ]),
    dropped("apps", "v1beta1", "v1.8".."v1.16").with(&[
        renamed("apps", "controllerrevisions"),
        workload("deployments"),
        workload("statefulsets"),
    ]),
    dropped("apps", "v1alpha1", "v1.5".."v1.5").with(&[Moved {
        called: Some(("PetSet", "petsets", "petset")),
        ..workload("statefulsets")
    }]),
    dropped("extensions", "v1beta1", "v1.8".."v1.16").with(&[
        workload("daemonsets"),
        workload("deployments"),
        workload("replicasets"),
    ]),
    dropped("extensions", "v1beta1", "v1.9".."v1.16")
        .with(&[renamed(NETWORKING, "networkpolicies")]),
    dropped("extensions", "v1beta1", "v1.14".."v1.22").with(&[INGRESSES]),
    dropped("extensions", "v1beta1", "v1.2".."v1.6")
        .with(&[autoscaler(hpa::extensions_to_v2, hpa::v2_to_extensions)]),
    dropped("extensions", "v1beta1", "v1.5".."v1.6").with(&[reshaped(
        "batch",
        "jobs",
        jobs::to_batch,
        jobs::from_batch,
    )]),
    dropped("autoscaling", "v2beta2", "v1.23".."v1.26").with(&[Moved {
        version: "v2",
        allows: hpa::allows,
        ..renamed("autoscaling", "horizontalpodautoscalers")
    }]),
    dropped("autoscaling", "v2beta1", "v1.22".."v1.25")
        .with(&[autoscaler(hpa::v2beta1_to_v2, hpa::v2_to_v2beta1)]),
    dropped("batch", "v1beta1", "v1.21".."v1.25").with(&[CRON_JOBS]),
    dropped("batch", "v2alpha1", "v1.8".."v1.21").with(&[
        CRON_JOBS,
        Moved { called: Some(("ScheduledJob", "scheduledjobs", "scheduledjob")), ..CRON_JOBS },
    ]),
    dropped(NETWORKING, "v1beta1", "v1.19".."v1.22")
        .with(&[INGRESSES, renamed(NETWORKING, "ingressclasses")]),
    dropped(NETWORKING, "v1beta1", "v1.34".."v1.37")
        .with(&[renamed(NETWORKING, "ipaddresses"), renamed(NETWORKING, "servicecidrs")]),
    dropped("policy", "v1beta1", "v1.21".."v1.25").with(&[Moved {
        to_current: budget::to_v1,
        from_current: budget::from_v1,
        ..renamed("policy", "poddisruptionbudgets")
    }]),
    dropped(RBAC, "v1beta1", "v1.17".."v1.22").with(&[
        renamed(RBAC, "clusterrolebindings"),
        renamed(RBAC, "clusterroles"),
        renamed(RBAC, "rolebindings"),
        renamed(RBAC, "roles"),
    ]),
    dropped(RBAC, "v1alpha1", "v1.17".."v1.23").with(&[
        binding("clusterrolebindings"),
        renamed(RBAC, "clusterroles"),
        binding("rolebindings"),
        renamed(RBAC, "roles"),
    ]),
    dropped(STORAGE, "v1beta1", "v1.19".."v1.22").with(&[
        renamed(STORAGE, "csidrivers"),
        renamed(STORAGE, "storageclasses"),
        renamed(STORAGE, "volumeattachments"),
    ]),
    dropped(STORAGE, "v1beta1", "v1.17".."v1.22").with(&[renamed(STORAGE, "csinodes")]),
    dropped(STORAGE, "v1beta1", "v1.24".."v1.27").with(&[renamed(STORAGE, "csistoragecapacities")]),
    dropped(STORAGE, "v1beta1", "v1.34".."v1.37")
        .with(&[renamed(STORAGE, "volumeattributesclasses")]),
    dropped(STORAGE, "v1alpha1", "v1.21".."v1.24")
        .with(&[renamed(STORAGE, "csistoragecapacities"), renamed(STORAGE, "volumeattachments")]),
    dropped(STORAGE, "v1alpha1", "v1.32".."v1.35")
        .with(&[renamed(STORAGE, "volumeattributesclasses")]),
    dropped(ADMISSION, "v1beta1", "v1.16".."v1.22").with(&[
        webhook("mutatingwebhookconfigurations"),
        webhook("validatingwebhookconfigurations"),
    ]),
    dropped(ADMISSION, "v1beta1", "v1.31".."v1.34").with(&[
        renamed(ADMISSION, "validatingadmissionpolicies"),
        renamed(ADMISSION, "validatingadmissionpolicybindings"),
    ]),
    dropped(ADMISSION, "v1alpha1", "v1.29".."v1.32").with(&[
        renamed(ADMISSION, "validatingadmissionpolicies"),
        renamed(ADMISSION, "validatingadmissionpolicybindings"),
    ]),
    dropped(ADMISSION, "v1alpha1", "v1.35".."v1.38").with(&[
        Moved { version: "v1beta1", ..renamed(ADMISSION, "mutatingadmissionpolicies") },
        Moved { version: "v1beta1", ..renamed(ADMISSION, "mutatingadmissionpolicybindings") },
    ]),
    dropped("apiextensions.k8s.io", "v1beta1", "v1.16".."v1.22").with(&[Moved {
        allows: definitions::allows,
        ..reshaped(
            "apiextensions.k8s.io",
            "customresourcedefinitions",
            definitions::to_v1,
            definitions::from_v1,
        )
    }]),
    dropped("apiregistration.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with(&[renamed("apiregistration.k8s.io", "apiservices")]),
    dropped("authentication.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with(&[renamed("authentication.k8s.io", "tokenreviews")]),
    dropped("authentication.k8s.io", "v1beta1", "v1.30".."v1.33")
        .with(&[renamed("authentication.k8s.io", "selfsubjectreviews")]),
    dropped("authorization.k8s.io", "v1beta1", "v1.19".."v1.22").with(&[
        review("localsubjectaccessreviews"),
        renamed("authorization.k8s.io", "selfsubjectaccessreviews"),
        renamed("authorization.k8s.io", "selfsubjectrulesreviews"),
        review("subjectaccessreviews"),
    ]),
    dropped("certificates.k8s.io", "v1beta1", "v1.19".."v1.22").with(&[Moved {
        to_current: certificates::to_v1,
        allows: certificates::allows,
        ..renamed("certificates.k8s.io", "certificatesigningrequests")
    }]),
    dropped("coordination.k8s.io", "v1beta1", "v1.19".."v1.22")
        .with(&[renamed("coordination.k8s.io", "leases")]),
    dropped("discovery.k8s.io", "v1beta1", "v1.21".."v1.25").with(&[SLICES]),
    dropped("events.k8s.io", "v1beta1", "v1.22".."v1.25").with(&[reshaped(
        "",
        "events",
        events::beta_to_core,
        events::from_core,
    )]),
    dropped(FLOWS, "v1beta3", "v1.29".."v1.32").with(&[
        FLOW_SCHEMAS,
        Moved {
            reshaped: false,
            to_current: priority_levels::v1beta3_to_v1,
            from_current: priority_levels::v1_to_v1beta3,
            ..PRIORITY_LEVELS
        },
    ]),
    dropped(FLOWS, "v1beta2", "v1.26".."v1.29").with(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
    dropped(FLOWS, "v1beta1", "v1.23".."v1.26").with(&[FLOW_SCHEMAS, PRIORITY_LEVELS]),
    dropped("node.k8s.io", "v1beta1", "v1.22".."v1.25")
        .with(&[renamed("node.k8s.io", "runtimeclasses")]),
    dropped("node.k8s.io", "v1alpha1", "v1.20".."v1.24").with(&[reshaped(
        "node.k8s.io",
        "runtimeclasses",
        runtime_class::to_v1,
        runtime_class::from_v1,
    )]),
    dropped(SCHEDULING, "v1beta1", "v1.14".."v1.22").with(&[PRIORITY_CLASSES]),
    dropped(SCHEDULING, "v1alpha1", "v1.14".."v1.23").with(&[PRIORITY_CLASSES]),
    dropped(DEVICES, "v1beta2", "v1.36".."v1.39").with(&[
        DEVICE_CLASSES,
        renamed(DEVICES, "resourceclaims"),
        renamed(DEVICES, "resourceclaimtemplates"),
        renamed(DEVICES, "resourceslices"),
    ]),
    dropped(DEVICES, "v1beta1", "v1.35".."v1.38").with(&[
        DEVICE_CLASSES,
        CLAIMS,
        CLAIM_TEMPLATES,
        reshaped(DEVICES, "resourceslices", devices::slice_to_v1, devices::slice_from_v1),
    ]),
    dropped(DEVICES, "v1alpha3", "v1.34".."v1.37").with(&[
        DEVICE_CLASSES,
        CLAIMS,
        CLAIM_TEMPLATES,
        reshaped(
            DEVICES,
            "resourceslices",
            devices::alpha_slice_to_v1,
            devices::alpha_slice_from_v1,
        ),
    ]),
];
