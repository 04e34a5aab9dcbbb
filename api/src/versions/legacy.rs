//! Catalogue entries for dropped group versions. Each is a view of the kind that
//! replaces it.
//!
//! They have no categories, so that `kubectl get all` shows an object once, and come
//! last in the catalogue, so that clients prefer the current groups.

use super::dropped::{DROPPED, Dropped, Moved};
use crate::catalogue::{Legacy, Outline, Resource, Subresource};

/// Entries for the dropped versions of the kinds in `current`. They are made once
/// and live as long as the program.
pub(crate) fn entries(current: &[Resource]) -> Vec<Resource> {
    let moved = DROPPED.iter().flat_map(|old| old.kinds.iter().map(move |kind| (old, kind)));
    moved
        .filter_map(|(old, kind)| {
            let now = current.iter().find(|now| {
                (now.group, now.version, now.plural) == (kind.group, kind.version, kind.plural)
            })?;
            Some(view(old, kind, now))
        })
        .collect()
}

/// The outlines of [`entries`].
pub(crate) fn outlines(current: &[Outline]) -> Vec<Outline> {
    let all = DROPPED.iter().flat_map(|old| old.kinds.iter().map(move |moved| (old, moved)));
    Vec::from_iter(all.filter_map(|(old, moved)| {
        let name = (moved.group, moved.version, moved.plural);
        let now = current.iter().find(|now| (now.group, now.version, now.plural) == name)?;
        let (kind, plural, singular) = moved.called.unwrap_or((now.kind, now.plural, now.singular));
        let to_current = Some(moved.to_current);
        let allows = Some(moved.allows);
        let view = Outline { group: old.group, version: old.version, categories: &[], ..*now };
        Some(Outline { kind, plural, singular, to_current, allows, ..view })
    }))
}

fn view(old: &Dropped, moved: &Moved, now: &Resource) -> Resource {
    let (kind, plural, singular) = moved.called.unwrap_or((now.kind, now.plural, now.singular));
    let warning = format!(
        "{}/{} {} is deprecated in {}+, unavailable in {}+; use {} {}",
        old.group,
        old.version,
        kind,
        old.deprecated,
        old.removed,
        now.api_version(),
        now.kind,
    );
    let subresources: Vec<Subresource> = (now.subresources.iter())
        .map(|sub| match (sub.group, sub.version) == (now.group, now.version) {
            true => {
                let kind = if sub.kind == now.kind { kind } else { sub.kind };
                Subresource { group: old.group, version: old.version, kind, ..*sub }
            }
            false => *sub,
        })
        .collect();
    Resource {
        group: old.group,
        version: old.version,
        kind,
        plural,
        singular,
        categories: &[],
        subresources: subresources.leak(),
        legacy: Some(Box::leak(Box::new(Legacy {
            current: (now.group, now.version, now.plural),
            own_type: false,
            reshaped: moved.reshaped,
            warning: Some(warning.leak()),
            to_current: moved.to_current,
            from_current: moved.from_current,
            allows: moved.allows,
        }))),
        ..*now
    }
}

#[cfg(test)]
mod tests {
    use crate::catalogue::{self, Resource, all, find};

    use super::DROPPED;

    /// Kinds of `k8s.io/api` that a current kind replaces, by group version.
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
        let rows: usize = DROPPED.iter().map(|old| old.kinds.len()).sum();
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
