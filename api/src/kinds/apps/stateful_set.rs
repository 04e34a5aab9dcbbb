//! StatefulSet: pods with stable names and volume claims of their own.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Volume};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{APPS, progress, ready_of_wanted, replica_status, selected_template};
use crate::catalogue::subresources::{SCALE, SCALE_PATHS, status};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill, fill_text, json, list, or_default, text};
use crate::kinds::core::persistent_volume_claim;
use crate::kinds::core::pod::defaults;
use crate::table::template::{CONTAINERS, IMAGES, containers};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::count::{at_most_100_percent, count_or_percent, is_zero};
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    warn: Some(warnings::stateful_set),
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[SCALE, status("StatefulSet", "apps", "v1")],
    behaviour: &Typed::<StatefulSet> {
        default: Some(default),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::validated()
    },
    scale: Some(&SCALE_PATHS),
    ..APPS
};

fn default(set: &mut StatefulSet) {
    let spec = set.spec.get_or_insert_default();
    fill(&mut spec.replicas, 1);
    fill(&mut spec.revision_history_limit, 10);
    fill_text(&mut spec.pod_management_policy, "OrderedReady");
    let strategy = spec.update_strategy.get_or_insert_default();
    if text(&strategy.type_).is_empty() {
        strategy.type_ = Some("RollingUpdate".to_owned());
        strategy.rolling_update.get_or_insert_default();
    }
    if let ("RollingUpdate", Some(rolling)) = (text(&strategy.type_), &mut strategy.rolling_update)
    {
        fill(&mut rolling.partition, 0);
        fill(&mut rolling.max_unavailable, IntOrString::Int(1));
    }
    let retention = spec.persistent_volume_claim_retention_policy.get_or_insert_default();
    fill_text(&mut retention.when_deleted, "Retain");
    fill_text(&mut retention.when_scaled, "Retain");
    for claim in spec.volume_claim_templates.iter_mut().flatten() {
        persistent_volume_claim::default(claim);
    }
    defaults::pod_template(&mut spec.template);
}

impl Validate for StatefulSet {
    /// Names are DNS labels because pods derive their host names from them.
    const META: MetaRules = MetaRules::namespaced(names::label_name);

    fn validate(errors: &mut Errors, set: &Self) {
        let spec = or_default(&set.spec);
        spec_rules(errors, &spec);
        let service = text(&spec.service_name);
        errors.optional_format(&SPEC.child("serviceName"), service, names::dns1123_label);
        let path = SPEC.child("volumeClaimTemplates");
        for (index, claim) in list(&spec.volume_claim_templates).iter().enumerate() {
            let path = path.index(index);
            persistent_volume_claim::claim_spec(
                errors,
                &or_default(&claim.spec),
                &path.child("spec"),
            );
        }
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            replica_status(
                errors,
                status.replicas,
                &[
                    ("readyReplicas", status.ready_replicas),
                    ("currentReplicas", status.current_replicas),
                    ("updatedReplicas", status.updated_replicas),
                    ("availableReplicas", status.available_replicas),
                ],
            );
            let before = or_default(&old.status).collision_count;
            return progress(errors, status.observed_generation, status.collision_count, before);
        }
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        spec_rules(errors, &new);
        only_mutable_fields(errors, &new, &old);
    }
}

fn only_mutable_fields(errors: &mut Errors, new: &StatefulSetSpec, old: &StatefulSetSpec) {
    let allowed = StatefulSetSpec {
        replicas: new.replicas,
        template: new.template.clone(),
        update_strategy: new.update_strategy.clone(),
        min_ready_seconds: new.min_ready_seconds,
        ordinals: new.ordinals.clone(),
        revision_history_limit: new.revision_history_limit,
        persistent_volume_claim_retention_policy: new
            .persistent_volume_claim_retention_policy
            .clone(),
        ..old.clone()
    };
    if *new != allowed {
        errors.forbidden(
            &SPEC,
            "updates to statefulset spec for fields other than 'replicas', 'ordinals', \
             'template', 'updateStrategy', 'revisionHistoryLimit', \
             'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden",
        );
    }
}

fn spec_rules(errors: &mut Errors, spec: &StatefulSetSpec) {
    let policy_path = SPEC.child("podManagementPolicy");
    match spec.pod_management_policy.as_deref() {
        None | Some("") => errors.required(&policy_path, ""),
        Some("OrderedReady" | "Parallel") => {}
        Some(other) => {
            let detail = "must be 'OrderedReady' or 'Parallel'";
            errors.invalid(&policy_path, other, detail);
        }
    }
    update_strategy(errors, &or_default(&spec.update_strategy), &SPEC.child("updateStrategy"));
    if let Some(retention) = &spec.persistent_volume_claim_retention_policy {
        let path = SPEC.child("persistentVolumeClaimRetentionPolicy");
        for (field, action) in
            [("whenDeleted", &retention.when_deleted), ("whenScaled", &retention.when_scaled)]
        {
            let supported = ["Delete", "Retain"];
            errors.required_one_of(&path.child(field), action.as_deref(), &supported);
        }
    }
    let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start);
    errors.counts(
        &SPEC,
        &[
            ("replicas", spec.replicas),
            ("minReadySeconds", spec.min_ready_seconds),
            ("ordinals.start", first),
        ],
    );

    template(errors, spec);
}

fn update_strategy(errors: &mut Errors, strategy: &StatefulSetUpdateStrategy, path: &Path<'_>) {
    match strategy.type_.as_deref() {
        None | Some("") => errors.required(path, ""),
        Some("OnDelete") => {
            if let Some(rolling) = &strategy.rolling_update {
                let detail = "only allowed for updateStrategy 'RollingUpdate'";
                errors.invalid(&path.child("rollingUpdate"), json(rolling), detail);
            }
        }
        Some("RollingUpdate") => {
            let path = path.child("rollingUpdate");
            let rolling = or_default(&strategy.rolling_update);
            errors.counts(&path, &[("partition", rolling.partition)]);
            if let Some(unavailable) = &rolling.max_unavailable {
                let path = path.child("maxUnavailable");
                count_or_percent(errors, unavailable, &path);
                if is_zero(unavailable) {
                    errors.invalid(&path, json(unavailable), "cannot be 0");
                }
                at_most_100_percent(errors, unavailable, &path);
            }
        }
        Some(other) => errors.invalid(path, other, "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

/// Checks the pod template as the controller completes it: claim templates replace the
/// volumes of their names, and each pod gets its own host name.
fn template(errors: &mut Errors, spec: &StatefulSetSpec) {
    let mut template = spec.template.clone();
    if let Some(pod) = &mut template.spec {
        (pod.hostname, pod.subdomain) = (None, None);
        let claims = list(&spec.volume_claim_templates).iter();
        let claims: BTreeSet<&str> = claims.map(|claim| text(&claim.metadata.name)).collect();
        let own = pod.volumes.take().into_iter().flatten();
        let own = own.filter(|volume| !claims.contains(volume.name.as_str()));
        pod.volumes = Some(claims.iter().copied().map(claim_volume).chain(own).collect());
    }
    selected_template(errors, &template, &spec.selector, "StatefulSet");
}

fn claim_volume(name: &str) -> Volume {
    let claim = PersistentVolumeClaimVolumeSource { claim_name: name.to_owned(), read_only: None };
    Volume { name: name.to_owned(), persistent_volume_claim: Some(claim), ..Default::default() }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Ready", "Pods that are ready, of those wanted."),
        AGE,
        CONTAINERS,
        IMAGES,
    ],
    row: |object, now| {
        let (names, images) = containers(&object["spec"]["template"]);
        vec![
            table::name(object),
            ready_of_wanted(object).into(),
            table::age(object, now),
            names.into(),
            images.into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::apps::tests::minimal;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn defaults_strategy_and_claims() {
        let mut object: StatefulSet = serde_json::from_value(json!({
            "spec": {
                "selector": {},
                "template": {"spec": {"containers": []}},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            },
        }))
        .unwrap();
        default(&mut object);
        let spec = serde_json::to_value(object.spec).unwrap();
        assert_eq!(
            spec["updateStrategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0, "maxUnavailable": 1}})
        );
        assert_eq!(spec["podManagementPolicy"], "OrderedReady");
        assert_eq!(
            spec["persistentVolumeClaimRetentionPolicy"],
            json!({"whenDeleted": "Retain", "whenScaled": "Retain"})
        );
        assert_eq!(spec["volumeClaimTemplates"][0]["spec"]["volumeMode"], "Filesystem");
        assert_eq!(spec["volumeClaimTemplates"][0]["status"]["phase"], "Pending");
    }

    #[test]
    fn validation() {
        let kind = Kind::<StatefulSet> { minimal: minimal(), default };
        kind.creates(&[
            ("/metadata/name", json!("a.b"), &["metadata.name: Invalid: must not contain dots"]),
            ("/spec/podManagementPolicy", json!("x"), &["spec.podManagementPolicy: Invalid: must be 'OrderedReady' or 'Parallel'"]),
            ("/spec/updateStrategy", json!({"type": "x"}), &["spec.updateStrategy: Invalid: must be 'RollingUpdate' or 'OnDelete'"]),
            ("/spec/updateStrategy", json!({"rollingUpdate": {"partition": -1}}), &["spec.updateStrategy.rollingUpdate.partition: Invalid"]),
            ("/spec/ordinals", json!({"start": -1}), &["spec.ordinals.start: Invalid"]),
            (
                "/spec/volumeClaimTemplates",
                json!([{"metadata": {"name": "data"}, "spec": {}}]),
                &[
                    "spec.volumeClaimTemplates[0].spec.accessModes: Required: at least 1 access mode is required",
                    "spec.volumeClaimTemplates[0].spec.resources[storage]: Required",
                ],
            ),
        ]);
        // A mount may name a claim template.
        let claim = json!([{
            "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        }]);
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        kind.creates_with(
            &[
                ("/spec/volumeClaimTemplates", claim),
                ("/spec/template/spec/containers/0/volumeMounts", mounts),
            ],
            &[],
        );
        let forbidden = "spec: Forbidden: updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
        kind.updates(
            Part::Main,
            &[
                ("/spec/replicas", json!(3), &[]),
                ("/spec/template/spec/containers/0/image", json!("nginx:2"), &[]),
                ("/spec/serviceName", json!("other"), &[forbidden]),
            ],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {}, "status": {}});
        assert_eq!(row(&ENTRY, object), "x | 0/1 | 5m");
    }
}
