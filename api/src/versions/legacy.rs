//! Builds the catalogue entries for the API group versions that Kubernetes has dropped. The entry
//! for a dropped kind is a view of its current replacement.
//!
//! These entries have no categories, so that `kubectl get all` shows each object only once. They
//! come last in the catalogue, so that clients prefer the current groups.

use super::dropped::{REMOVED_API_VERSIONS, RemovedApiVersion, ReplacementForRemovedKind};
use crate::catalogue::{Legacy, Outline, Resource, Subresource};

/// Skiff still serves old API versions that Kubernetes has removed. This function builds the
/// resource definitions for those versions of the kinds in `current`. The definitions are built
/// once, and their memory is kept until the process exits.
pub(crate) fn resources_for_removed_api_versions(current: &[Resource]) -> Vec<Resource> {
    let mut entries = Vec::new();
    for dropped in REMOVED_API_VERSIONS {
        for successor in dropped.kinds {
            let name = (successor.group, successor.version, successor.plural);
            let found =
                current.iter().find(|entry| (entry.group, entry.version, entry.plural) == name);
            if let Some(current_entry) = found {
                entries.push(build_resource_for_removed_version(dropped, successor, current_entry));
            }
        }
    }
    entries
}

/// Builds an [`Outline`] for each kind in the old API versions that Kubernetes has removed. An
/// `Outline` is the short description of a resource that clients use.
pub(crate) fn resource_summaries_for_removed_versions(current: &[Outline]) -> Vec<Outline> {
    let dropped_kinds = REMOVED_API_VERSIONS
        .iter()
        .flat_map(|dropped| dropped.kinds.iter().map(move |successor| (dropped, successor)));
    Vec::from_iter(dropped_kinds.filter_map(|(dropped, successor)| {
        let name = (successor.group, successor.version, successor.plural);
        let current_outline = current
            .iter()
            .find(|outline| (outline.group, outline.version, outline.plural) == name)?;
        let (kind, plural, singular) = successor.old_names.unwrap_or((
            current_outline.kind,
            current_outline.plural,
            current_outline.singular,
        ));
        let to_current = Some(successor.to_current);
        let allows = Some(successor.allows);
        let view = Outline {
            group: dropped.group,
            version: dropped.version,
            categories: &[],
            ..*current_outline
        };
        Some(Outline { kind, plural, singular, to_current, allows, ..view })
    }))
}

fn build_resource_for_removed_version(
    dropped: &RemovedApiVersion,
    successor: &ReplacementForRemovedKind,
    current: &Resource,
) -> Resource {
    let (kind, plural, singular) =
        successor.old_names.unwrap_or((current.kind, current.plural, current.singular));
    let warning = format!(
        "{}/{} {} is deprecated in {}+, unavailable in {}+; use {} {}",
        dropped.group,
        dropped.version,
        kind,
        dropped.deprecated,
        dropped.removed,
        current.api_version(),
        current.kind,
    );
    // A subresource such as `status` has the same API version as its resource, so give it the old,
    // removed API version too. Other subresources, such as `scale`, keep their own API version.
    let convert_subresource = |subresource: &Subresource| {
        if (subresource.group, subresource.version) != (current.group, current.version) {
            return *subresource;
        }
        let kind = if subresource.kind == current.kind { kind } else { subresource.kind };
        Subresource { group: dropped.group, version: dropped.version, kind, ..*subresource }
    };
    let subresources: Vec<Subresource> =
        current.subresources.iter().map(convert_subresource).collect();
    Resource {
        group: dropped.group,
        version: dropped.version,
        kind,
        plural,
        singular,
        categories: &[],
        subresources: subresources.leak(),
        legacy: Some(Box::leak(Box::new(Legacy {
            current: (current.group, current.version, current.plural),
            own_type: false,
            reshaped: successor.reshaped,
            warning: Some(warning.leak()),
            to_current: successor.to_current,
            from_current: successor.from_current,
            allows: successor.allows,
        }))),
        ..*current
    }
}

#[cfg(test)]
mod tests {
    use crate::catalogue::{self, Resource, all, find};

    use super::REMOVED_API_VERSIONS;

    /// The dropped kinds of the Go module `k8s.io/api` that have a current replacement, listed by
    /// API group and version.
    const KINDS: &[(&str, &str, &[&str])] = &[
        (
            "admissionregistration.k8s.io",
            "v1alpha1",
            &["MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding"],
        ),
        (
            "admissionregistration.k8s.io",
            "v1beta1",
            &[
                "MutatingWebhookConfiguration",
                "ValidatingAdmissionPolicy",
                "ValidatingAdmissionPolicyBinding",
                "ValidatingWebhookConfiguration",
            ],
        ),
        ("apiextensions.k8s.io", "v1beta1", &["CustomResourceDefinition"]),
        ("apiregistration.k8s.io", "v1beta1", &["APIService"]),
        ("apps", "v1beta1", &["ControllerRevision", "Deployment", "StatefulSet"]),
        (
            "apps",
            "v1beta2",
            &["ControllerRevision", "DaemonSet", "Deployment", "ReplicaSet", "StatefulSet"],
        ),
        ("authentication.k8s.io", "v1beta1", &["SelfSubjectReview", "TokenReview"]),
        (
            "authorization.k8s.io",
            "v1beta1",
            &[
                "LocalSubjectAccessReview",
                "SelfSubjectAccessReview",
                "SelfSubjectRulesReview",
                "SubjectAccessReview",
            ],
        ),
        ("autoscaling", "v2beta1", &["HorizontalPodAutoscaler"]),
        ("autoscaling", "v2beta2", &["HorizontalPodAutoscaler"]),
        ("batch", "v1beta1", &["CronJob"]),
        ("batch", "v2alpha1", &["CronJob", "ScheduledJob"]),
        ("certificates.k8s.io", "v1beta1", &["CertificateSigningRequest"]),
        ("coordination.k8s.io", "v1beta1", &["Lease"]),
        ("discovery.k8s.io", "v1beta1", &["EndpointSlice"]),
        ("events.k8s.io", "v1beta1", &["Event"]),
        (
            "extensions",
            "v1beta1",
            &[
                "DaemonSet",
                "Deployment",
                "HorizontalPodAutoscaler",
                "Ingress",
                "Job",
                "NetworkPolicy",
                "ReplicaSet",
            ],
        ),
        ("flowcontrol.apiserver.k8s.io", "v1beta1", &["FlowSchema", "PriorityLevelConfiguration"]),
        ("flowcontrol.apiserver.k8s.io", "v1beta2", &["FlowSchema", "PriorityLevelConfiguration"]),
        ("flowcontrol.apiserver.k8s.io", "v1beta3", &["FlowSchema", "PriorityLevelConfiguration"]),
        ("networking.k8s.io", "v1beta1", &["IPAddress", "Ingress", "IngressClass", "ServiceCIDR"]),
        ("node.k8s.io", "v1alpha1", &["RuntimeClass"]),
        ("node.k8s.io", "v1beta1", &["RuntimeClass"]),
        ("policy", "v1beta1", &["PodDisruptionBudget"]),
        (
            "rbac.authorization.k8s.io",
            "v1alpha1",
            &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"],
        ),
        (
            "rbac.authorization.k8s.io",
            "v1beta1",
            &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"],
        ),
        (
            "resource.k8s.io",
            "v1beta1",
            &["DeviceClass", "ResourceClaim", "ResourceClaimTemplate", "ResourceSlice"],
        ),
        ("scheduling.k8s.io", "v1alpha1", &["PriorityClass"]),
        ("scheduling.k8s.io", "v1beta1", &["PriorityClass"]),
        (
            "storage.k8s.io",
            "v1beta1",
            &[
                "CSIDriver",
                "CSINode",
                "CSIStorageCapacity",
                "StorageClass",
                "VolumeAttachment",
                "VolumeAttributesClass",
            ],
        ),
    ];

    #[test]
    fn every_replaced_kind_is_served() {
        for (group, version, kinds) in KINDS {
            for kind in *kinds {
                let entry = catalogue::find_kind(group, version, kind);
                assert!(entry.is_some_and(Resource::is_dropped), "{group}/{version} {kind}");
            }
        }
    }

    #[test]
    fn every_dropped_kind_has_an_entry() {
        let rows: usize = REMOVED_API_VERSIONS.iter().map(|old| old.kinds.len()).sum();
        assert_eq!(all().filter(|entry| entry.is_dropped()).count(), rows);
    }

    #[test]
    fn warning_and_subresources_name_the_dropped_version() {
        let entry = find("extensions", "v1beta1", "deployments").unwrap();
        let legacy = entry.legacy.unwrap();
        assert_eq!(
            legacy.warning,
            Some(
                "extensions/v1beta1 Deployment is deprecated in v1.8+, \
                 unavailable in v1.16+; use apps/v1 Deployment"
            )
        );
        let subresource = |name| entry.subresource(name).map(|sub| (sub.group, sub.version));
        assert_eq!(subresource("status"), Some(("extensions", "v1beta1")));
        assert_eq!(subresource("scale"), Some(("autoscaling", "v1")));
        assert!(entry.scale.is_some() && entry.categories.is_empty());
    }
}
