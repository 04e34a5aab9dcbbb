//! Validates CustomResourceDefinitions (CRDs).
//!
//! Kubernetes validates an internal form of a CRD. In that form, a field that is the same in all
//! versions appears only once, directly below `spec`. Error messages use the field paths of that
//! form, and Skiff uses the same paths. For example, if a CRD has a single version, the path of its
//! schema is `spec.validation.openAPIV3Schema`.

use std::collections::HashSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::conversion;
use crate::catalogue::Part;
use crate::catalogue::typed::validate_metadata_update;
use crate::custom::conditions::{APPROVED, holds, is_protected};
use crate::custom::{ESTABLISHED, nested, structural};
use crate::field::{Errors, FieldError, IMMUTABLE, Path, SPEC};
use crate::meta;
use crate::untyped::{items, text};
use crate::validation::{MetaRules, generic_create, names, ratchet};

/// The maximum number of `selectableFields` in one version of a CRD.
const MAX_SELECTABLE_FIELDS: usize = 8;

/// Validates a new CRD, and returns all errors.
pub(super) fn errors_on_create(object: &Value) -> Vec<FieldError> {
    let mut errors = match skiff_codec::decode::<ObjectMeta>(&object["metadata"]) {
        Ok(meta) => generic_create(&meta, MetaRules::cluster(names::subdomain_name)),
        // Metadata that cannot be decoded was already rejected when the object was read.
        Err(_) => Vec::new(),
    };
    let mut name_errors = Errors::new();
    let spec = &object["spec"];
    let name = meta::name(object);
    if name != format!("{}.{}", text(&spec["names"]["plural"]), text(&spec["group"])) {
        let detail = r#"must be spec.names.plural+"."+spec.group"#;
        name_errors.invalid(&Path::root("metadata.name"), name, detail);
    }
    errors.extend(name_errors.into_vec());
    errors.extend(errors_on_create_or_update(object, None));
    errors
}

/// Validates an update of the CRD `old`, and returns all errors.
pub(super) fn errors_on_update(object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
    let mut errors = validate_metadata_update(object, old);
    if part == Part::Status {
        let mut status_errors = Errors::new();
        let path = Path::root("status.acceptedNames");
        validate_crd_names(&object["status"]["acceptedNames"], &path, &mut status_errors);
        errors.extend(status_errors.into_vec());
        return errors;
    }
    errors.extend(ratchet::drop_existing_errors(
        errors_on_create_or_update(object, Some(old)),
        || errors_on_create_or_update(old, Some(old)),
    ));
    let mut immutability_errors = Errors::new();
    let established = holds(&old["status"], ESTABLISHED);
    for (pointer, path, immutable_only_when_established) in [
        ("/spec/scope", "scope", true),
        ("/spec/names/kind", "names.kind", true),
        ("/spec/group", "group", false),
        ("/spec/names/plural", "names.plural", false),
    ] {
        let new = object.pointer(pointer);
        let old = old.pointer(pointer);
        if new != old && (established || !immutable_only_when_established) {
            immutability_errors.invalid(
                &SPEC.child(path),
                new.cloned().unwrap_or_default(),
                IMMUTABLE,
            );
        }
    }
    errors.extend(immutability_errors.into_vec());
    errors
}

/// Runs the checks that apply to both creates and updates. `old` is the stored CRD in an update.
fn errors_on_create_or_update(object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let spec = &object["spec"];
    let group = text(&spec["group"]);
    let path = SPEC.child("group");
    if group.is_empty() {
        errors.required(&path, "");
    } else if let problems @ [_, ..] = names::dns1123_subdomain(group).as_slice() {
        errors.invalid(&path, group, problems.join(","));
    } else if !group.contains('.') {
        errors.invalid(&path, group, "should be a domain with at least one dot");
    }
    let scope = Some(text(&spec["scope"]));
    errors.required_one_of(&SPEC.child("scope"), scope, &["Cluster", "Namespaced"]);

    let name_path = SPEC.child("names");
    for name in ["plural", "singular", "kind", "listKind"] {
        errors.check_not_empty(text(&spec["names"][name]), &name_path.child(name));
    }
    validate_crd_names(&spec["names"], &name_path, &mut errors);
    let mut all_errors = errors.into_vec();
    all_errors.extend(errors_in_versions(spec, old.map(|old| &old["spec"])));
    let mut errors = Errors::new();
    conversion::validate(&mut errors, spec);
    validate_stored_versions(object, &mut errors);
    validate_api_approval(object, old, &mut errors);
    let preserves_unknown_fields = |object: &Value| object["spec"]["preserveUnknownFields"] == true;
    if preserves_unknown_fields(object) && !old.is_some_and(preserves_unknown_fields) {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&SPEC.child("preserveUnknownFields"), true, detail);
    }
    all_errors.extend(errors.into_vec());
    all_errors
}

fn validate_crd_names(names: &Value, path: &Path<'_>, errors: &mut Errors) {
    let mut report_problems =
        |path: &Path<'_>, value: &str, prefix: &str, problems: Vec<String>| {
            if !value.is_empty() && !problems.is_empty() {
                errors.invalid(path, value, format!("{prefix}{}", problems.join(",")));
            }
        };
    for name in ["plural", "singular"] {
        let value = text(&names[name]);
        report_problems(&path.child(name), value, "", names::dns1035_label(value));
    }
    for name in ["kind", "listKind"] {
        let value = text(&names[name]);
        let prefix = "may have mixed case, but should otherwise match: ";
        report_problems(
            &path.child(name),
            value,
            prefix,
            names::dns1035_label(&value.to_lowercase()),
        );
    }
    for name in ["shortNames", "categories"] {
        let path = path.child(name);
        for (index, value) in items(&names[name]).iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            let problems = names::dns1035_label(value);
            if !problems.is_empty() {
                errors.invalid(&path.index(index), value, problems.join(","));
            }
        }
    }
    let kind = text(&names["kind"]);
    if !kind.is_empty() && kind == text(&names["listKind"]) {
        errors.invalid(&path.child("listKind"), kind, "kind and listKind may not be the same");
    }
}

/// Returns whether all versions have the field `name` with the same value. Kubernetes reports
/// errors in such a field directly below `spec`.
fn is_same_in_all_versions(versions: &[Value], name: &str) -> bool {
    let first = versions.first().and_then(|version| version.get(name));
    first.is_some() && versions.iter().all(|version| version.get(name) == first)
}

fn errors_in_versions(spec: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let versions = items(&spec["versions"]);
    let path = SPEC.child("versions");
    let preserves_unknown_fields = spec["preserveUnknownFields"] == true;
    let mut errors = Errors::new();
    let mut all_errors = Vec::new();
    let mut seen = HashSet::new();
    let mut names_are_unique = true;
    for (index, version) in versions.iter().enumerate() {
        let path = path.index(index);
        let name = text(&version["name"]);
        names_are_unique &= seen.insert(name);
        let problems = names::dns1035_label(name);
        if !problems.is_empty() {
            errors.invalid(&path.child("name"), name, problems.join(","));
        }
        let error_path = |name: &'static str, name_below_spec: &'static str| {
            if is_same_in_all_versions(versions, name) {
                SPEC.child(name_below_spec)
            } else {
                path.child(name)
            }
        };
        // A field that is the same in all versions is checked only in the first version.
        let is_already_checked = |name: &str| index > 0 && is_same_in_all_versions(versions, name);
        validate_deprecation_warning(version, &path, &mut errors);
        match version.pointer("/schema/openAPIV3Schema") {
            None if !preserves_unknown_fields => {
                let path = path.child("schema.openAPIV3Schema");
                errors.required(&path, "schemas are required");
            }
            None => {}
            // Do not check the same schema twice. If all of the CRD's versions have the same
            // schema, it is checked only for the first item of `spec.versions`. A schema that an
            // update leaves unchanged was checked when it was stored.
            Some(_) if is_already_checked("schema") || is_schema_unchanged(version, old) => {}
            Some(_) if preserves_unknown_fields => {}
            Some(schema) => {
                let has_status = version.pointer("/subresources/status").is_some();
                let path = error_path("schema", "validation");
                let path = path.child("openAPIV3Schema");
                all_errors.extend(structural::validate_crd_schema(schema, &path, has_status));
                for additional_properties in nested::all_schemas(schema)
                    .filter_map(|nested_schema| nested_schema.get("additionalProperties"))
                {
                    if !additional_properties.is_object() && !additional_properties.is_boolean() {
                        errors.invalid(
                            &path,
                            additional_properties.clone(),
                            "additionalProperties: boolean or JSON schema expected",
                        );
                    }
                }
            }
        }
        if !is_already_checked("subresources") {
            let path = error_path("subresources", "subresources");
            validate_scale_subresource(&version["subresources"]["scale"], &path, &mut errors);
        }
        if !is_already_checked("additionalPrinterColumns") {
            let path = error_path("additionalPrinterColumns", "additionalPrinterColumns");
            for (column_index, column) in
                items(&version["additionalPrinterColumns"]).iter().enumerate()
            {
                validate_printer_column(column, &path.index(column_index), &mut errors);
            }
        }
        if !is_already_checked("selectableFields") {
            validate_selectable_fields(
                version,
                &error_path("selectableFields", "selectableFields"),
                &mut errors,
            );
        }
    }
    if !names_are_unique {
        errors.invalid(&path, version_names(versions), "must contain unique version names");
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.invalid(&path, version_names(versions), detail);
    }
    all_errors.extend(errors.into_vec());
    all_errors
}

/// Returns the names of a CRD's versions. Error messages show these names instead of the versions
/// with their whole schemas.
fn version_names(versions: &[Value]) -> Value {
    versions.iter().map(|version| version["name"].clone()).collect()
}

/// Returns whether the stored spec `old` has a version with the same name and the same schema.
fn is_schema_unchanged(version: &Value, old: Option<&Value>) -> bool {
    let old = old.map_or(&[][..], |old| items(&old["versions"]));
    let has_same_name_and_schema =
        |old: &Value| ["name", "schema"].iter().all(|name| old.get(name) == version.get(name));
    old.iter().any(has_same_name_and_schema)
}

fn validate_deprecation_warning(version: &Value, path: &Path<'_>, errors: &mut Errors) {
    let path = path.child("deprecationWarning");
    let Some(warning) = version.get("deprecationWarning").and_then(Value::as_str) else { return };
    if version["deprecated"] != true {
        return errors.invalid(&path, warning, "can only be set for deprecated versions");
    }
    if warning.len() > 256 {
        errors.invalid(&path, warning, "must be <= 256 characters long");
    }
    if warning.is_empty() {
        errors.invalid(&path, warning, "must not be an empty string");
    }
    if let Some((index, _)) = warning.char_indices().find(|(_, c)| c.is_control()) {
        let detail = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index \
             {index}"
        );
        errors.invalid(&path, warning, detail);
    }
}

/// Checks that a JSON path starts with a dot. Returns `true` if the path is valid.
fn validate_simple_json_path(value: &str, path: &Path<'_>, errors: &mut Errors) -> bool {
    if !value.starts_with('.') {
        errors.invalid(path, value, "must be a simple json path starting with .");
        return false;
    }
    true
}

fn validate_scale_subresource(scale: &Value, path: &Path<'_>, errors: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (name, allowed_prefixes, detail) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."][..], "should be a json path under .status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."][..],
            "should be a json path under either .spec or .status",
        ),
    ] {
        let path = path.child("scale");
        let path = path.child(name);
        let value = text(&scale[name]);
        if value.is_empty() {
            if name != "labelSelectorPath" {
                errors.required(&path, "");
            }
        } else if validate_simple_json_path(value, &path, errors)
            && !allowed_prefixes.iter().any(|root| value.starts_with(root))
        {
            errors.invalid(&path, value, detail);
        }
    }
}

fn validate_printer_column(column: &Value, path: &Path<'_>, errors: &mut Errors) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] =
        ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
    errors.check_not_empty(text(&column["name"]), &path.child("name"));
    let column_type = text(&column["type"]);
    let detail = format!("must be one of {}", TYPES.join(","));
    if column_type.is_empty() {
        errors.required(&path.child("type"), detail);
    } else if !TYPES.contains(&column_type) {
        errors.invalid(&path.child("type"), column_type, detail);
    }
    let format = text(&column["format"]);
    if !format.is_empty() && !FORMATS.contains(&format) {
        let detail = format!("must be one of {}", FORMATS.join(","));
        errors.invalid(&path.child("format"), format, detail);
    }
    let json_path = text(&column["jsonPath"]);
    let path = path.child("JSONPath");
    if json_path.is_empty() {
        errors.required(&path, "");
    } else {
        validate_simple_json_path(json_path, &path, errors);
    }
}

fn validate_selectable_fields(version: &Value, path: &Path<'_>, errors: &mut Errors) {
    let fields = items(&version["selectableFields"]);
    if fields.is_empty() {
        return;
    }
    let schema = &version["schema"]["openAPIV3Schema"];
    let mut seen = HashSet::new();
    for (index, field) in fields.iter().enumerate() {
        let path = path.index(index);
        let path = path.child("jsonPath");
        let value = text(&field["jsonPath"]);
        if value.is_empty() {
            errors.required(&path, "");
            continue;
        }
        let names = value.strip_prefix('.').unwrap_or_default().split('.');
        let field_schema = names.clone().try_fold(schema, |schema, name| {
            schema["properties"].get(name).or_else(|| schema.get("additionalProperties"))
        });
        let Some(field_schema) = field_schema.filter(|_| value.starts_with('.')) else {
            let detail = "is an invalid path: does not refer to a valid field";
            errors.invalid(&path, value, detail);
            continue;
        };
        if names.clone().next() == Some("metadata") {
            errors.invalid(&path, value, "must not point to fields in metadata");
        }

        if !matches!(text(&field_schema["type"]), "string" | "boolean" | "integer") {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.invalid(&path, value, detail);
        }
        if !seen.insert(value) {
            errors.duplicate(&path, value);
        }
    }
    errors.check_max_items(path, seen.len(), MAX_SELECTABLE_FIELDS);
}

fn validate_stored_versions(object: &Value, errors: &mut Errors) {
    let path = Path::root("status.storedVersions");
    let stored = items(&object["status"]["storedVersions"]);
    if stored.is_empty() {
        return errors.invalid(&path, json!(stored), "must have at least one stored version");
    }
    let versions = items(&object["spec"]["versions"]);
    for (index, stored) in stored.iter().enumerate() {
        if !versions.iter().any(|version| version["name"] == *stored) {
            let name = stored.as_str().unwrap_or_default();
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.invalid(&path.index(index), name, detail);
        }
    }
}

/// The state of a CRD's API approval, as given by the annotation [`APPROVED`].
#[derive(Clone, Copy, PartialEq)]
enum ApiApprovalState {
    Missing,
    /// The CRD's annotation `api-approved.kubernetes.io` starts with "unapproved". The CRD may then
    /// use an API group of the Kubernetes project without the project's approval.
    Bypassed,
    /// The CRD's annotation `api-approved.kubernetes.io` contains a URL. The URL shows where the
    /// Kubernetes project has approved the CRD's API.
    Granted,
    Invalid,
}

impl ApiApprovalState {
    fn from_annotation(annotation: &str) -> Self {
        match annotation {
            "" => Self::Missing,
            text if text.starts_with("unapproved") => Self::Bypassed,
            text if text.contains("://") => Self::Granted,
            _ => Self::Invalid,
        }
    }
}

/// Validates the approval annotation. A CRD needs it if its API group belongs to Kubernetes. The
/// annotation must give either the URL of an approval or a reason why there is no approval.
fn validate_api_approval(object: &Value, old: Option<&Value>, errors: &mut Errors) {
    let annotation = meta::annotation(object, APPROVED).unwrap_or_default();
    let state = ApiApprovalState::from_annotation(annotation);
    let old_state = old.map(|old| {
        ApiApprovalState::from_annotation(meta::annotation(old, APPROVED).unwrap_or_default())
    });
    if !is_protected(text(&object["spec"]["group"])) || old_state == Some(state) {
        return;
    }
    let path = Path::root("metadata.annotations");
    let path = path.key(APPROVED);
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let needed = format!("protected groups must have approval annotation {APPROVED:?}");
    match state {
        ApiApprovalState::Missing => errors.required(&path, format!("{needed}, {see}")),
        ApiApprovalState::Invalid => {
            let allowed_values = r#"with either a URL or a reason starting with "unapproved""#;
            errors.invalid(&path, annotation, format!("{needed} {allowed_values}, {see}"));
        }
        ApiApprovalState::Granted | ApiApprovalState::Bypassed => {}
    }
}
