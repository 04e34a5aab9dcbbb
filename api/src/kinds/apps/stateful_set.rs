//! The kind StatefulSet, which gives each of its pods a stable name and separate volume claims.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Volume};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    APPS, format_ready_replicas, validate_generation_and_hash_collision_count,
    validate_replica_counts, validate_selector_and_template,
};
use crate::catalogue::subresources::{SCALE, SCALE_PATHS, status_subresource};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{
    Errors, Path, SPEC, fill_text, json, list, or_default, set_default_if_none, text,
};
use crate::kinds::core::persistent_volume_claim;
use crate::kinds::core::pod::defaults;
use crate::table::template::{CONTAINERS, IMAGES, container_names_and_images};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::count::{
    is_zero_count_or_percent, reject_above_100_percent, validate_count_or_percent,
};
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    warn: Some(warnings::stateful_set),
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[SCALE, status_subresource("StatefulSet", "apps", "v1")],
    behaviour: &Typed::<StatefulSet> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    scale: Some(&SCALE_PATHS),
    ..APPS
};

fn set_defaults(stateful_set: &mut StatefulSet) {
    let spec = stateful_set.spec.get_or_insert_default();
    set_default_if_none(&mut spec.replicas, 1);
    set_default_if_none(&mut spec.revision_history_limit, 10);
    fill_text(&mut spec.pod_management_policy, "OrderedReady");
    let strategy = spec.update_strategy.get_or_insert_default();
    if text(&strategy.type_).is_empty() {
        strategy.type_ = Some("RollingUpdate".to_owned());
        strategy.rolling_update.get_or_insert_default();
    }
    if let ("RollingUpdate", Some(rolling)) = (text(&strategy.type_), &mut strategy.rolling_update)
    {
        set_default_if_none(&mut rolling.partition, 0);
        set_default_if_none(&mut rolling.max_unavailable, IntOrString::Int(1));
    }
    let retention = spec.persistent_volume_claim_retention_policy.get_or_insert_default();
    fill_text(&mut retention.when_deleted, "Retain");
    fill_text(&mut retention.when_scaled, "Retain");
    for claim in spec.volume_claim_templates.iter_mut().flatten() {
        persistent_volume_claim::set_defaults(claim);
    }
    defaults::fill_pod_template_defaults(&mut spec.template);
}

impl Validate for StatefulSet {
    /// A StatefulSet's name must be a DNS label, because the host names of its pods are derived
    /// from that name.
    const META: MetaRules = MetaRules::namespaced(names::label_name);

    fn validate(errors: &mut Errors, stateful_set: &Self) {
        let spec = or_default(&stateful_set.spec);
        validate_spec(errors, &spec);
        let service = text(&spec.service_name);
        errors.check_format_unless_empty(&SPEC.child("serviceName"), service, names::dns1123_label);
        let path = SPEC.child("volumeClaimTemplates");
        for (index, claim) in list(&spec.volume_claim_templates).iter().enumerate() {
            let path = path.index(index);
            persistent_volume_claim::validate_claim_spec(
                errors,
                &or_default(&claim.spec),
                &path.child("spec"),
            );
        }
    }

    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part == Part::Status {
            let status = or_default(&new.status);
            validate_replica_counts(
                errors,
                status.replicas,
                &[
                    ("readyReplicas", status.ready_replicas),
                    ("currentReplicas", status.current_replicas),
                    ("updatedReplicas", status.updated_replicas),
                    ("availableReplicas", status.available_replicas),
                ],
            );
            let old_collisions = or_default(&old.status).collision_count;
            return validate_generation_and_hash_collision_count(
                errors,
                status.observed_generation,
                status.collision_count,
                old_collisions,
            );
        }
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        validate_spec(errors, &new);
        validate_only_mutable_fields_changed(errors, &new, &old);
    }
}

fn validate_only_mutable_fields_changed(
    errors: &mut Errors,
    new: &StatefulSetSpec,
    old: &StatefulSetSpec,
) {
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

fn validate_spec(errors: &mut Errors, spec: &StatefulSetSpec) {
    let policy_path = SPEC.child("podManagementPolicy");
    match spec.pod_management_policy.as_deref() {
        None | Some("") => errors.required(&policy_path, ""),
        Some("OrderedReady" | "Parallel") => {}
        Some(other) => {
            let detail = "must be 'OrderedReady' or 'Parallel'";
            errors.invalid(&policy_path, other, detail);
        }
    }
    validate_update_strategy(
        errors,
        &or_default(&spec.update_strategy),
        &SPEC.child("updateStrategy"),
    );
    if let Some(retention) = &spec.persistent_volume_claim_retention_policy {
        let path = SPEC.child("persistentVolumeClaimRetentionPolicy");
        for (field, action) in
            [("whenDeleted", &retention.when_deleted), ("whenScaled", &retention.when_scaled)]
        {
            let supported = ["Delete", "Retain"];
            errors.required_one_of(&path.child(field), action.as_deref(), &supported);
        }
    }
    let first_ordinal = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start);
    errors.counts(
        &SPEC,
        &[
            ("replicas", spec.replicas),
            ("minReadySeconds", spec.min_ready_seconds),
            ("ordinals.start", first_ordinal),
        ],
    );

    validate_template_with_claims(errors, spec);
}

fn validate_update_strategy(
    errors: &mut Errors,
    strategy: &StatefulSetUpdateStrategy,
    path: &Path<'_>,
) {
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
                validate_count_or_percent(errors, unavailable, &path);
                if is_zero_count_or_percent(unavailable) {
                    errors.invalid(&path, json(unavailable), "cannot be 0");
                }
                reject_above_100_percent(errors, unavailable, &path);
            }
        }
        Some(other) => errors.invalid(path, other, "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

/// Validates the pod template as the StatefulSet controller uses it. Each claim template replaces
/// the volume with the same name. `hostname` and `subdomain` are ignored, because the controller
/// sets them for each pod.
fn validate_template_with_claims(errors: &mut Errors, spec: &StatefulSetSpec) {
    let mut template = spec.template.clone();
    if let Some(pod) = &mut template.spec {
        pod.hostname = None;
        pod.subdomain = None;
        let claims = list(&spec.volume_claim_templates).iter();
        let claim_names: BTreeSet<&str> = claims.map(|claim| text(&claim.metadata.name)).collect();
        let claim_volumes = claim_names.iter().copied().map(volume_for_claim);
        let template_volumes = pod.volumes.take().into_iter().flatten();
        let other_volumes =
            template_volumes.filter(|volume| !claim_names.contains(volume.name.as_str()));
        pod.volumes = Some(claim_volumes.chain(other_volumes).collect());
    }
    validate_selector_and_template(errors, &template, &spec.selector, "StatefulSet");
}

fn volume_for_claim(name: &str) -> Volume {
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
        let (names, images) = container_names_and_images(&object["spec"]["template"]);
        vec![
            table::name(object),
            format_ready_replicas(object).into(),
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
    use crate::kinds::apps::tests::minimal_workload;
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
        set_defaults(&mut object);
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
        let kind = Kind::<StatefulSet> { minimal: minimal_workload(), default: set_defaults };
        kind.assert_create_cases(&[
            ("/metadata/name", json!("a.b"), &["metadata.name: Invalid: must not contain dots"]),
            (
                "/spec/podManagementPolicy",
                json!("x"),
                &["spec.podManagementPolicy: Invalid: must be 'OrderedReady' or 'Parallel'"],
            ),
            (
                "/spec/updateStrategy",
                json!({"type": "x"}),
                &["spec.updateStrategy: Invalid: must be 'RollingUpdate' or 'OnDelete'"],
            ),
            (
                "/spec/updateStrategy",
                json!({"rollingUpdate": {"partition": -1}}),
                &["spec.updateStrategy.rollingUpdate.partition: Invalid"],
            ),
            ("/spec/ordinals", json!({"start": -1}), &["spec.ordinals.start: Invalid"]),
            (
                "/spec/volumeClaimTemplates",
                json!([{"metadata": {"name": "data"}, "spec": {}}]),
                &[
                    "spec.volumeClaimTemplates[0].spec.accessModes: Required: at least 1 access \
                     mode is required",
                    "spec.volumeClaimTemplates[0].spec.resources[storage]: Required",
                ],
            ),
        ]);
        // A volume mount may refer to a volume claim template by its name.
        let claim = json!([{
            "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        }]);
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        kind.assert_create_errors(
            &[
                ("/spec/volumeClaimTemplates", claim),
                ("/spec/template/spec/containers/0/volumeMounts", mounts),
            ],
            &[],
        );
        let forbidden = "spec: Forbidden: updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
        kind.assert_update_cases(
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
