//! The kind VolumeAttachment, which is a request to attach a volume to a node.

use k8s_openapi::api::storage::v1::VolumeAttachment;

use super::{STORAGE, validate_map_size};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, STATUS, or_default, text};
use crate::kinds::core::persistent_volume;
use crate::kinds::core::pod::volume;
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    namespaced: false,
    subresources: &[status_subresource("VolumeAttachment", "storage.k8s.io", "v1")],
    behaviour: &Typed::<VolumeAttachment> {
        default: Some(set_defaults),
        prepare: Some(set_initial_status),
        rules: Rules { status_keeps_labels: true, ..Rules::STATUS },
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..STORAGE
};

fn set_defaults(attachment: &mut VolumeAttachment) {
    if let Some(volume) = &mut attachment.spec.source.inline_volume_spec {
        persistent_volume::default_spec(volume);
    }
}

/// Gives a new VolumeAttachment its initial status, in which `attached` is false.
fn set_initial_status(attachment: &mut VolumeAttachment) {
    attachment.status.get_or_insert_default();
}

impl Validate for VolumeAttachment {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, attachment: &Self) {
        let spec = &attachment.spec;
        volume::validate_csi_driver_name(errors, &spec.attacher, &SPEC.child("attacher"));
        errors.check_format(&SPEC.child("nodeName"), &spec.node_name, names::dns1123_subdomain);
        let path = SPEC.child("source");
        let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        match (&spec.source.persistent_volume_name, &spec.source.inline_volume_spec) {
            (None, None) => errors.required(&path, detail),
            (Some(_), Some(_)) => errors.forbidden(&path, detail),
            (Some(name), None) => errors.check_required_format(
                &path.child("persistentVolumeName"),
                name,
                names::dns1123_subdomain,
            ),
            (None, Some(volume)) => persistent_volume::validate_volume_attachment_inline_spec(
                errors,
                volume,
                &path.child("inlineVolumeSpec"),
            ),
        }
    }

    /// Validates an update of a VolumeAttachment. The spec is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        errors.immutable(&SPEC, &new.spec, &old.spec);
        let status = or_default(&new.status);
        validate_map_size(
            errors,
            &or_default(&status.attachment_metadata),
            &STATUS.child("attachmentMetadata"),
        );
        for (field, error) in
            [("attachError", &status.attach_error), ("detachError", &status.detach_error)]
        {
            let error = or_default(error);
            let path = STATUS.child(field);
            errors.check_max_bytes(&path.child("message"), text(&error.message).len(), 1024);
            errors.counts(&path, &[("errorCode", error.error_code)]);
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Attacher", "Driver that attaches."),
        Column::text("PV", "The volume."),
        Column::text("Node", "The node."),
        Column::new("Attached", "boolean", 0, "Whether it is attached."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        vec![
            table::name(object),
            spec["attacher"].clone(),
            table::text_or(&spec["source"]["persistentVolumeName"], "").into(),
            spec["nodeName"].clone(),
            (object["status"]["attached"] == true).into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<VolumeAttachment> {
            minimal: json!({"metadata": {"name": "a"}, "spec": {
                "attacher": "example.com", "nodeName": "n", "source": {"persistentVolumeName": "v"},
            }}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/spec/attacher", json!(""), &["spec.attacher: Required"]),
            ("/spec/nodeName", json!(""), &["spec.nodeName: Invalid"]),
            ("/spec/source", json!({}), &["spec.source: Required"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[("/spec/nodeName", json!("m"), &["spec: Invalid: field is immutable"])],
        );
    }

    #[test]
    fn a_new_attachment_is_detached() {
        let behaviour = ENTRY.behaviour;
        let mut object = json!({"metadata": {"name": "a"}, "status": {"attached": true}});
        object["spec"] = json!({"attacher": "a.b", "nodeName": "n", "source": {}});
        behaviour.default(&mut object);
        behaviour.prepare_create(&mut object);
        assert_eq!(object["status"], json!({"attached": false}));
    }
}
