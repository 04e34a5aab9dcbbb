//! Defaults, validation and table columns of the PersistentVolume kind, which is storage that a
//! claim can be bound to.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, VolumeNodeAffinity};
use serde_json::Value;

use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{
    Errors, IMMUTABLE, Path, SPEC, fill_text, json, list, or_default, set_default_if_none, text,
};
use crate::kinds::core::persistent_volume_claim::{
    VOLUME_MODES, abbreviate_access_modes, displayed_phase, storage_class_name,
    validate_access_modes, validate_storage_class_name,
};
use crate::kinds::core::pod::defaults::volume::shared_source_defaults;
use crate::kinds::core::pod::resources::{self, ResourceList};
use crate::kinds::core::pod::security::reject_parent_dir_components;
use crate::kinds::core::pod::{scheduling, volume};
use crate::kinds::core::remote_volume;
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::validation::{MetaRules, names};
use crate::volume_transfer::Transfer;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    returns_deleted: true,
    warn: Some(warnings::persistent_volume),
    short_names: &["pv"],
    namespaced: false,
    subresources: &[status_subresource("PersistentVolume", "", "v1")],
    behaviour: &Typed::<PersistentVolume> {
        default: Some(set_defaults),
        prepare: Some(set_initial_phase_transition_time),
        rules: Rules { initial_status: InitialStatus::Phase("Pending"), ..Rules::STATUS },
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(volume: &mut PersistentVolume) {
    fill_text(&mut volume.status.get_or_insert_default().phase, "Pending");
    let Some(spec) = &mut volume.spec else { return };
    fill_text(&mut spec.persistent_volume_reclaim_policy, "Retain");
    set_default_if_none(&mut spec.volume_mode, "Filesystem".to_owned());
    default_spec(spec);
}

/// Fills in the defaults that apply both to a PersistentVolume and to the inline volume spec of a
/// VolumeAttachment.
pub(crate) fn default_spec(spec: &mut PersistentVolumeSpec) {
    resources::round_up_to_millis([&mut spec.capacity]);
    shared_source_defaults!(spec);
}

fn set_initial_phase_transition_time(volume: &mut PersistentVolume) {
    let status = volume.status.get_or_insert_default();
    status.last_phase_transition_time.clone_from(&volume.metadata.creation_timestamp);
}

impl Validate for PersistentVolume {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    fn validate(errors: &mut Errors, volume: &Self) {
        const MOUNT_OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";
        const SOURCES_WITHOUT_MOUNT_OPTIONS: [&str; 9] = [
            "csi",
            "fc",
            "flexVolume",
            "flocker",
            "hostPath",
            "local",
            "portworxVolume",
            "scaleIO",
            "storageos",
        ];
        let spec = or_default(&volume.spec);
        validate_volume_spec(errors, &spec);
        validate_volume_source(errors, &spec, text(&volume.metadata.name), &SPEC);
        if or_default(&volume.metadata.annotations).contains_key(MOUNT_OPTIONS_ANNOTATION)
            && SOURCES_WITHOUT_MOUNT_OPTIONS.iter().any(|kind| json(&*spec).get(kind).is_some())
        {
            let detail = "may not specify mount options for this volume type";
            errors.forbidden(
                &Path::root("metadata.annotations").child(MOUNT_OPTIONS_ANNOTATION),
                detail,
            );
        }
    }

    /// Checks an update of a PersistentVolume. The volume source is immutable, with one exception.
    /// While a local volume is being transferred, its path and its node affinity may change.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part != Part::Main {
            return;
        }
        Self::validate(errors, new);
        let may_move = Transfer::of(old).is_some() && is_in_data_dir(old) && is_in_data_dir(new);
        let new = or_default(&new.spec);
        let mut old = or_default(&old.spec);
        // If the volume may move, ignore changes of its path and its node affinity.
        if may_move {
            old.to_mut().local.clone_from(&new.local);
            old.to_mut().node_affinity = None;
        }
        let mut new_source = extract_volume_source(&new);
        if let Some(new_csi) = &mut new_source.csi
            && let Some(old_csi) = &old.csi
            && old_csi.controller_expand_secret_ref.is_none()
        {
            // An update may add this Secret reference, because a CSI driver can gain support
            // for volume expansion after the volume was created.
            new_csi.controller_expand_secret_ref = None;
        }
        if new_source != extract_volume_source(&old) {
            let detail = "spec.persistentvolumesource is immutable after creation";
            errors.forbidden(&SPEC.child("persistentvolumesource"), detail);
        }
        errors.immutable(&SPEC.child("volumeMode"), &new.volume_mode, &old.volume_mode);
        if let Some(old_affinity) = &old.node_affinity
            && !is_same_node_affinity(&or_default(&new.node_affinity), old_affinity)
        {
            errors.invalid(&SPEC.child("nodeAffinity"), json(&new.node_affinity), IMMUTABLE);
        }
        if old.volume_attributes_class_name.is_some() && new.volume_attributes_class_name.is_none()
        {
            let detail = "update from non-nil value to nil is forbidden";
            errors.forbidden(&SPEC.child("volumeAttributesClassName"), detail);
        }
    }
}

/// Whether the volume's local path ends in `/volumes/NAME`, like the paths that an agent creates.
///
/// A volume's path is normally immutable. It may change only while an annotation announces a
/// transfer of the volume's data, for example to another node. Without this check, a user who can
/// set that annotation could point the volume at any directory of a node.
fn is_in_data_dir(volume: &PersistentVolume) -> bool {
    let suffix = format!("/volumes/{}", volume.metadata.name.as_deref().unwrap_or_default());
    let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
    local.is_some_and(|local| local.path.ends_with(&suffix))
}

/// Whether two node affinities are equal. Replacing a beta label with its stable equivalent does
/// not count as a difference.
fn is_same_node_affinity(new: &VolumeNodeAffinity, old: &VolumeNodeAffinity) -> bool {
    const BETA_TO_STABLE_LABELS: [(&str, &str); 5] = [
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
        ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ];
    let new = or_default(&new.required);
    let mut old = or_default(&old.required).into_owned();
    for (new_term, old_term) in new.node_selector_terms.iter().zip(&mut old.node_selector_terms) {
        let new_expressions = list(&new_term.match_expressions).iter();
        let old_expressions = old_term.match_expressions.iter_mut().flatten();
        for (new_expression, old_expression) in new_expressions.zip(old_expressions) {
            if BETA_TO_STABLE_LABELS.contains(&(&old_expression.key, &new_expression.key)) {
                old_expression.key.clone_from(&new_expression.key);
            }
        }
    }
    *new == old
}

/// Checks the `inlineVolumeSpec` of a VolumeAttachment, which describes a volume without referring
/// to a PersistentVolume.
pub(crate) fn validate_volume_attachment_inline_spec(
    errors: &mut Errors,
    spec: &PersistentVolumeSpec,
    path: &Path<'_>,
) {
    validate_access_modes(errors, list(&spec.access_modes), path);
    validate_volume_source(errors, spec, "", path);
    if spec.csi.is_none() {
        errors.required(&path.child("csi"), "has to be specified in the context of inline volumes");
    }
    let policy = text(&spec.persistent_volume_reclaim_policy);
    for (field, is_set) in [
        ("claimRef", spec.claim_ref.is_some()),
        ("capacity", spec.capacity.is_some()),
        ("nodeAffinity", spec.node_affinity.is_some()),
        ("storageClassName", !text(&spec.storage_class_name).is_empty()),
        ("persistentVolumeReclaimPolicy", !matches!(policy, "" | "Retain")),
        ("volumeMode", spec.volume_mode.as_ref().is_some_and(|mode| mode != "Filesystem")),
    ] {
        if is_set {
            errors.forbidden(
                &path.child(field),
                "may not be specified in the context of inline volumes",
            );
        }
    }
}

/// Returns a copy of `spec` that contains only the volume source, such as `hostPath` or `csi`.
fn extract_volume_source(spec: &PersistentVolumeSpec) -> PersistentVolumeSpec {
    PersistentVolumeSpec {
        access_modes: None,
        capacity: None,
        claim_ref: None,
        mount_options: None,
        node_affinity: None,
        persistent_volume_reclaim_policy: None,
        storage_class_name: None,
        volume_attributes_class_name: None,
        volume_mode: None,
        ..spec.clone()
    }
}

fn validate_volume_spec(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    validate_access_modes(errors, list(&spec.access_modes), &SPEC);
    let capacity_path = SPEC.child("capacity");
    let empty = ResourceList::new();
    let capacity = spec.capacity.as_ref().unwrap_or(&empty);
    if capacity.is_empty() {
        errors.required(&capacity_path, "");
    } else if capacity.len() > 1 || !capacity.contains_key("storage") {
        errors.not_supported(&capacity_path, json(capacity), &["storage"]);
    }
    for (name, quantity) in capacity {
        resources::validate_non_negative_quantity(errors, quantity, &capacity_path.key(name));
        if !resources::is_positive(quantity) && !resources::is_negative(quantity) {
            let path = capacity_path.key(name);
            errors.invalid(&path, quantity.0.as_str(), "must be greater than zero");
        }
    }
    let policy = spec.persistent_volume_reclaim_policy.as_deref();
    let policy_path = SPEC.child("persistentVolumeReclaimPolicy");
    errors.one_of(&policy_path, policy, &["Delete", "Recycle", "Retain"]);
    validate_storage_class_name(errors, spec.storage_class_name.as_deref(), &SPEC);
    errors.one_of(&SPEC.child("volumeMode"), spec.volume_mode.as_deref(), &VOLUME_MODES);

    if let Some(affinity) = &spec.node_affinity {
        let path = SPEC.child("nodeAffinity.required");
        match &affinity.required {
            None => errors.required(&path, "must specify required node constraints"),
            Some(selector) => scheduling::validate_node_selector(errors, selector, &path),
        }
    } else if spec.local.is_some() {
        errors.required(&SPEC.child("nodeAffinity"), "Local volume requires node affinity");
    }
    let is_root =
        |path: &str| path.starts_with('/') && path.split('/').all(|part| matches!(part, "" | "."));
    if policy == Some("Recycle")
        && spec.host_path.as_ref().is_some_and(|source| is_root(&source.path))
    {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.forbidden(&policy_path, detail);
    }
}

fn validate_volume_source(
    errors: &mut Errors,
    spec: &PersistentVolumeSpec,
    name: &str,
    path: &Path<'_>,
) {
    if let Some(class) = &spec.volume_attributes_class_name {
        errors.check_required_format(
            &path.child("volumeAttributesClassName"),
            class,
            names::dns1123_subdomain,
        );
        if spec.csi.is_none() {
            errors.required(
                &path.child("csi"),
                "has to be specified when using volumeAttributesClassName",
            );
        }
    }
    // Remove the fields that do not say where the data is stored, such as `capacity` and
    // `accessModes`. Each remaining field is a volume source, such as `nfs` or `csi`.
    let sources = json(&extract_volume_source(spec));
    let fields = sources.as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    let Some(kind) = volume::require_single_source(errors, fields, path) else { return };
    remote_volume::validate_source(errors, kind, &sources[kind], name, path);
    remote_volume::validate_secret_namespaces(errors, kind, &sources[kind], path);
    if let Some(source) = &spec.host_path {
        volume::validate_host_path(errors, source, &path.child("hostPath"));
    }
    if let Some(source) = &spec.nfs {
        volume::validate_nfs_source(errors, &source.server, &source.path, &path.child("nfs"));
    }
    if let Some(source) = &spec.local {
        errors.check_not_empty(&source.path, &path.child("local.path"));
        // Reject `..` in the path, but only so that manifests also work on Kubernetes. Volumes that
        // Skiff provisions skip this check. Their paths start with a node's data directory, which
        // may contain `..`.
        errors.check_portability_rules(|errors| {
            reject_parent_dir_components(errors, &source.path, &path.child("local.path"))
        });
    }
    if let Some(secret) = spec.iscsi.as_ref().and_then(|source| source.secret_ref.as_ref()) {
        errors.check_not_empty(text(&secret.name), &path.child("iscsi.secretRef.name"));
    }
    if let Some(source) = &spec.csi {
        volume::validate_csi_driver_name(errors, &source.driver, &path.child("csi.driver"));
        errors.check_not_empty(&source.volume_handle, &path.child("csi.volumeHandle"));
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Capacity", "Size."),
        Column::text("Access Modes", "How it can be mounted."),
        Column::text("Reclaim Policy", "What happens to it when its claim goes."),
        Column::text("Status", "Whether it is free, bound or released."),
        Column::text("Claim", "The claim it is bound to."),
        Column::text("StorageClass", "Its storage class."),
        Column::text("VolumeAttributesClass", "Its class of attributes."),
        Column::text("Reason", "Why it failed."),
        AGE,
        Column::text_for_wide_output("VolumeMode", "File system or block device."),
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let status = &object["status"];
        let claim = match &spec["claimRef"] {
            Value::Null => String::new(),
            claim => table::join_fields_with_slash(claim, "namespace", "name"),
        };
        vec![
            table::name(object),
            table::text_or(&spec["capacity"]["storage"], "").into(),
            abbreviate_access_modes(&spec["accessModes"]).into(),
            table::text_or(&spec["persistentVolumeReclaimPolicy"], "").into(),
            displayed_phase(object).into(),
            claim.into(),
            storage_class_name(object).into(),
            table::text_or(&spec["volumeAttributesClassName"], UNSET).into(),
            table::text_or(&status["reason"], "").into(),
            table::age(object, now),
            table::text_or(&spec["volumeMode"], UNSET).into(),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn only_provisioned_local_paths_may_contain_dot_dot() {
        let term = json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]});
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv1"},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
                "persistentVolumeReclaimPolicy": "Delete", "local": {"path": "/a/../data/pv1"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            },
        });
        assert_eq!(ENTRY.validate_derived(&volume), []);
        assert_eq!(ENTRY.behaviour.validate_create(&volume).len(), 1);
    }

    #[test]
    fn volumes() {
        let kind = Kind::<PersistentVolume> {
            minimal: json!({
                "metadata": {"name": "pv1"},
                "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/data"}},
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/accessModes", json!([]), &["spec.accessModes: Required"]),
            ("/spec/capacity", json!({}), &["spec.capacity: Required"]),
            ("/spec/capacity", json!({"cpu": "1"}), &["spec.capacity: NotSupported"]),
            ("/spec/hostPath", json!(null), &["spec: Required: must specify a volume type"]),
            (
                "/spec/nfs",
                json!({"server": "s", "path": "/x"}),
                &["spec.nfs: Forbidden: may not specify more than 1 volume type"],
            ),
            (
                "/spec/persistentVolumeReclaimPolicy",
                json!("x"),
                &["spec.persistentVolumeReclaimPolicy: NotSupported"],
            ),
        ]);
        kind.assert_create_errors(
            &[("/spec/hostPath", json!(null)), ("/spec/local", json!({"path": ""}))],
            &[
                "spec.local.path: Required",
                "spec.nodeAffinity: Required: Local volume requires node affinity",
            ],
        );
        let affinity_for = |key: &str| {
            let term = json!({"matchExpressions": [{"key": key, "operator": "Exists"}]});
            json!({"required": {"nodeSelectorTerms": [term]}})
        };
        kind.assert_update_cases_from(
            &[
                ("/spec/hostPath", json!(null)),
                ("/spec/local", json!({"path": "/a/volumes/pv1"})),
                ("/spec/nodeAffinity", affinity_for("a")),
                ("/metadata/annotations", json!({"skiff.dev/transfer": "move:b:1"})),
            ],
            Part::Main,
            &[("/spec/local/path", json!("/b/volumes/pv1"), &[]), ("/spec/local/path", json!("/etc"), &["spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation"]), ("/spec/nodeAffinity", affinity_for("b"), &[])],
        );
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/spec/persistentVolumeReclaimPolicy", json!("Delete"), &[]),
                ("/spec/hostPath/path", json!("/other"), &["spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation"]),
            ],
        );
    }
}
