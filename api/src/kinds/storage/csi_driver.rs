//! The kind CSIDriver, which describes the capabilities and requirements of a CSI driver.

use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use serde_json::Value;

use super::STORAGE;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, list, set_default_if_none};
use crate::kinds::core::pod::volume::validate_token_expiration;
use crate::table::{self, AGE, Column, NAME, NONE, Printer, UNSET};
use crate::untyped::items;
use crate::validation::MetaRules;
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "CSIDriver",
    plural: "csidrivers",
    singular: "csidriver",
    warn: Some(warnings::csi_driver),
    namespaced: false,
    behaviour: &Typed::<CSIDriver> {
        default: Some(set_defaults),
        // As in Kubernetes, a new CSIDriver has no generation. The first change of its spec sets
        // the generation to 1.
        prepare: Some(|driver| driver.metadata.generation = None),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..STORAGE
};

fn set_defaults(driver: &mut CSIDriver) {
    let spec = &mut driver.spec;
    set_default_if_none(&mut spec.attach_required, true);
    set_default_if_none(&mut spec.pod_info_on_mount, false);
    set_default_if_none(&mut spec.storage_capacity, false);
    set_default_if_none(&mut spec.fs_group_policy, "ReadWriteOnceWithFSType".to_owned());
    set_default_if_none(&mut spec.requires_republish, false);
    set_default_if_none(&mut spec.se_linux_mount, false);
    if spec.volume_lifecycle_modes.as_ref().is_none_or(Vec::is_empty) {
        spec.volume_lifecycle_modes = Some(vec!["Persistent".to_owned()]);
    }
}

impl Validate for CSIDriver {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, driver: &Self) {
        errors.one_of(
            &SPEC.child("fsGroupPolicy"),
            driver.spec.fs_group_policy.as_deref(),
            &["File", "None", "ReadWriteOnceWithFSType"],
        );
        validate_token_requests(errors, &driver.spec);
        if let Some(seconds @ ..10) = driver.spec.node_allocatable_update_period_seconds {
            let path = SPEC.child("nodeAllocatableUpdatePeriodSeconds");
            errors.invalid(&path, seconds, "must be greater than or equal to 10 seconds");
        }
        for mode in list(&driver.spec.volume_lifecycle_modes) {
            let path = SPEC.child("volumeLifecycleModes");
            errors.one_of(&path, Some(mode), &["Ephemeral", "Persistent"]);
        }
    }

    /// Validates an update of a CSIDriver. `attachRequired` and `volumeLifecycleModes` are
    /// immutable, because existing volumes depend on them.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let new = &new.spec;
        let old = &old.spec;
        errors.immutable(&SPEC.child("attachRequired"), &new.attach_required, &old.attach_required);
        let path = SPEC.child("volumeLifecycleModes");
        errors.immutable(&path, &new.volume_lifecycle_modes, &old.volume_lifecycle_modes);
    }
}

fn validate_token_requests(errors: &mut Errors, spec: &CSIDriverSpec) {
    let requests = list(&spec.token_requests);
    let path = SPEC.child("tokenRequests");
    reject_duplicate_keys(
        errors,
        requests.iter().map(|request| &request.audience),
        &path,
        Some("audience"),
    );
    validate_each(errors, requests, &path, |errors, request, path| {
        validate_token_expiration(errors, request.expiration_seconds, path);
    });
    if let Some(value) = spec.service_account_token_in_secrets
        && requests.is_empty()
    {
        let detail = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        errors.invalid(&SPEC.child("serviceAccountTokenInSecrets"), value, detail);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::new(
            "AttachRequired",
            "boolean",
            0,
            "Whether volumes are attached before they are mounted.",
        ),
        Column::new("PodInfoOnMount", "boolean", 0, "Whether the driver is told about the pod."),
        Column::new(
            "StorageCapacity",
            "boolean",
            0,
            "Whether the scheduler looks at free capacity.",
        ),
        Column::text("TokenRequests", "Audiences of the tokens it gets."),
        Column::new("RequiresRepublish", "boolean", 0, "Whether mounts are refreshed."),
        Column::text("Modes", "Life cycles of its volumes."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let join_or = |values: Vec<&str>, placeholder: &str| {
            if values.is_empty() { placeholder.to_owned() } else { values.join(",") }
        };
        let audiences = items(&spec["tokenRequests"])
            .iter()
            .filter_map(|request| request["audience"].as_str())
            .collect();
        let modes = items(&spec["volumeLifecycleModes"]).iter().filter_map(Value::as_str).collect();
        vec![
            table::name(object),
            (spec["attachRequired"] != false).into(),
            (spec["podInfoOnMount"] == true).into(),
            (spec["storageCapacity"] == true).into(),
            join_or(audiences, UNSET).into(),
            (spec["requiresRepublish"] == true).into(),
            join_or(modes, NONE).into(),
            table::age(object, now),
        ]
    },
};
