//! PersistentVolume: storage that a claim can bind.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec};
use serde_json::Value;

use crate::catalogue::subresources::status;
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, IMMUTABLE, SPEC, fill, fill_text, json, list, or_default};
use crate::kinds::core::persistent_volume_claim::{
    VOLUME_MODES, access_modes, class_name, phase, short_access_modes, storage_class,
};
use crate::kinds::core::pod::resources::{self, ResourceList};
use crate::kinds::core::pod::{scheduling, volume};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    returns_deleted: true,
    warn: Some(warnings::persistent_volume),
    short_names: &["pv"],
    namespaced: false,
    subresources: &[status("PersistentVolume", "", "v1")],
    behaviour: &Typed::<PersistentVolume> {
        default: Some(default),
        rules: Rules { initial_status: InitialStatus::Phase("Pending"), ..Rules::STATUS },
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..Resource::BASE
};

fn default(volume: &mut PersistentVolume) {
    fill_text(&mut volume.status.get_or_insert_default().phase, "Pending");
    let Some(spec) = &mut volume.spec else { return };
    fill_text(&mut spec.persistent_volume_reclaim_policy, "Retain");
    fill(&mut spec.volume_mode, "Filesystem".to_owned());
    if let Some(path) = &mut spec.host_path {
        fill(&mut path.type_, String::new());
    }
}

impl Validate for PersistentVolume {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    fn validate(errors: &mut Errors, volume: &Self) {
        volume_spec(errors, &or_default(&volume.spec));
    }

    /// Checks an update of a PersistentVolume. Its source is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, part: Part) {
        if part != Part::Main {
            return;
        }
        let (new, old) = (or_default(&new.spec), or_default(&old.spec));
        volume_spec(errors, &new);
        if source_of(&new) != source_of(&old) {
            let detail = "spec.persistentvolumesource is immutable after creation";
            errors.forbidden(&SPEC.child("persistentvolumesource"), detail);
        }
        errors.immutable(&SPEC.child("volumeMode"), &new.volume_mode, &old.volume_mode);
        if old.node_affinity.is_some() && new.node_affinity != old.node_affinity {
            errors.invalid(&SPEC.child("nodeAffinity"), json(&new.node_affinity), IMMUTABLE);
        }
    }
}

/// The specification with nothing but its volume source.
fn source_of(spec: &PersistentVolumeSpec) -> PersistentVolumeSpec {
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

fn volume_spec(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    access_modes(errors, list(&spec.access_modes), &SPEC);
    let capacity_path = SPEC.child("capacity");
    let none = ResourceList::new();
    let capacity = spec.capacity.as_ref().unwrap_or(&none);
    if capacity.is_empty() {
        errors.required(&capacity_path, "");
    } else if capacity.len() > 1 || !capacity.contains_key("storage") {
        errors.not_supported(&capacity_path, json(capacity), &["storage"]);
    }
    for (name, quantity) in capacity {
        resources::non_negative(errors, quantity, &capacity_path.key(name));
        if !resources::is_positive(quantity) && !resources::is_negative(quantity) {
            let path = capacity_path.key(name);
            errors.invalid(&path, quantity.0.as_str(), "must be greater than zero");
        }
    }
    let policy = spec.persistent_volume_reclaim_policy.as_deref();
    let policy_path = SPEC.child("persistentVolumeReclaimPolicy");
    errors.one_of(&policy_path, policy, &["Delete", "Recycle", "Retain"]);
    class_name(errors, spec.storage_class_name.as_deref(), &SPEC);
    errors.one_of(&SPEC.child("volumeMode"), spec.volume_mode.as_deref(), &VOLUME_MODES);
    volume_sources(errors, spec);
    if let Some(affinity) = &spec.node_affinity {
        let path = SPEC.child("nodeAffinity.required");
        match &affinity.required {
            None => errors.required(&path, "must specify required node constraints"),
            Some(selector) => scheduling::node_selector(errors, selector, &path),
        }
    } else if spec.local.is_some() {
        errors.required(&SPEC.child("nodeAffinity"), "Local volume requires node affinity");
    }
    if policy == Some("Recycle") && spec.host_path.as_ref().is_some_and(|source| source.path == "/")
    {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.forbidden(&policy_path, detail);
    }
}

fn volume_sources(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    // What is neither settings nor empty is a source; its JSON names it.
    let sources = json(&source_of(spec));
    let mut chosen = sources.as_object().into_iter().flat_map(|sources| sources.keys());
    if chosen.next().is_none() {
        errors.required(&SPEC, "must specify a volume type");
    }
    for field in chosen {
        errors.forbidden(&SPEC.child(field), "may not specify more than 1 volume type");
    }
    if let Some(source) = &spec.host_path {
        volume::host_path(errors, source, &SPEC.child("hostPath"));
    }
    if let Some(source) = &spec.nfs {
        volume::nfs(errors, &source.server, &source.path, &SPEC.child("nfs"));
    }
    if let Some(source) = &spec.local
        && source.path.is_empty()
    {
        errors.required(&SPEC.child("local.path"), "");
    }
    if let Some(source) = &spec.csi {
        volume::csi_driver(errors, &source.driver, &SPEC.child("csi.driver"));
        errors.non_empty(&source.volume_handle, &SPEC.child("csi.volumeHandle"));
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
        Column::wide("VolumeMode", "File system or block device."),
    ],
    row: |object, now| {
        let (spec, status) = (&object["spec"], &object["status"]);
        let claim = match &spec["claimRef"] {
            Value::Null => String::new(),
            claim => {
                format!(
                    "{}/{}",
                    table::text_or(&claim["namespace"], ""),
                    table::text_or(&claim["name"], "")
                )
            }
        };
        vec![
            table::name(object),
            table::text_or(&spec["capacity"]["storage"], "").into(),
            short_access_modes(&spec["accessModes"]).into(),
            table::text_or(&spec["persistentVolumeReclaimPolicy"], "").into(),
            phase(object).into(),
            claim.into(),
            storage_class(object).into(),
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
    fn volumes() {
        let kind = Kind::<PersistentVolume> {
            minimal: json!({
                "metadata": {"name": "pv1"},
                "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/data"}},
            }),
            default,
        };
        kind.creates(&[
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
        kind.creates_with(
            &[("/spec/hostPath", json!(null)), ("/spec/local", json!({"path": ""}))],
            &[
                "spec.local.path: Required",
                "spec.nodeAffinity: Required: Local volume requires node affinity",
            ],
        );
        kind.updates(
            Part::Main,
            &[
                ("/spec/persistentVolumeReclaimPolicy", json!("Delete"), &[]),
                ("/spec/hostPath/path", json!("/other"), &["spec.persistentvolumesource: Forbidden: spec.persistentvolumesource is immutable after creation"]),
            ],
        );
    }
}
