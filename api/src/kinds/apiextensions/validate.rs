//! Validation of CustomResourceDefinitions.
//!
//! Upstream checks an internal version, in which what all versions of a definition have
//! in common stands once. Its messages name those fields: with a single version the
//! schema is `spec.validation.openAPIV3Schema`.

use std::collections::HashSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::conversion;
use crate::catalogue::Part;
use crate::catalogue::typed::update_meta;
use crate::custom::conditions::{APPROVED, holds, is_protected};
use crate::custom::{ESTABLISHED, nested, structural};
use crate::field::{Errors, FieldError, IMMUTABLE, Path, SPEC};
use crate::meta;
use crate::untyped::{items, text};
use crate::validation::{MetaRules, generic_create, names, ratchet};

/// Greatest number of selectable fields of a version.
const MAX_SELECTABLE: usize = 8;

/// Rules for a new definition.
pub(super) fn create(object: &Value) -> Vec<FieldError> {
    let mut errors = match skiff_codec::decode::<ObjectMeta>(&object["metadata"]) {
        Ok(meta) => generic_create(&meta, MetaRules::cluster(names::subdomain_name)),
        // Reading the object has refused such metadata.
        Err(_) => Vec::new(),
    };
    let mut own = Errors::new();
    let spec = &object["spec"];
    let name = meta::name(object);
    if name != format!("{}.{}", text(&spec["names"]["plural"]), text(&spec["group"])) {
        let why = r#"must be spec.names.plural+"."+spec.group"#;
        own.invalid(&Path::root("metadata.name"), name, why);
    }
    errors.extend(own.into_vec());
    errors.extend(common(object, None));
    errors
}

/// Rules for a change.
pub(super) fn update(object: &Value, old: &Value, part: Part) -> Vec<FieldError> {
    let mut errors = update_meta(object, old);
    if part == Part::Status {
        let mut own = Errors::new();
        let path = Path::root("status.acceptedNames");
        check_names(&object["status"]["acceptedNames"], &path, &mut own);
        errors.extend(own.into_vec());
        return errors;
    }
    errors.extend(ratchet::new_errors(common(object, Some(old)), || common(old, Some(old))));
    let mut own = Errors::new();
    let established = holds(&old["status"], ESTABLISHED);
    for (pointer, path, only_established) in [
        ("/spec/scope", "scope", true),
        ("/spec/names/kind", "names.kind", true),
        ("/spec/group", "group", false),
        ("/spec/names/plural", "names.plural", false),
    ] {
        let new = object.pointer(pointer);
        let old = old.pointer(pointer);
        if new != old && (established || !only_established) {
            own.invalid(&SPEC.child(path), new.cloned().unwrap_or_default(), IMMUTABLE);
        }
    }
    errors.extend(own.into_vec());
    errors
}

fn common(object: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let spec = &object["spec"];
    let group = text(&spec["group"]);
    let path = SPEC.child("group");
    if group.is_empty() {
        errors.required(&path, "");
    } else if let wrong @ [_, ..] = names::dns1123_subdomain(group).as_slice() {
        errors.invalid(&path, group, wrong.join(","));
    } else if !group.contains('.') {
        errors.invalid(&path, group, "should be a domain with at least one dot");
    }
    let scope = Some(text(&spec["scope"]));
    errors.required_one_of(&SPEC.child("scope"), scope, &["Cluster", "Namespaced"]);

    let name_path = SPEC.child("names");
    for name in ["plural", "singular", "kind", "listKind"] {
        errors.non_empty(text(&spec["names"][name]), &name_path.child(name));
    }
    check_names(&spec["names"], &name_path, &mut errors);
    let mut found = errors.into_vec();
    found.extend(versions(spec, old.map(|old| &old["spec"])));
    let mut errors = Errors::new();
    conversion::validate(&mut errors, spec);
    stored_versions(object, &mut errors);
    approval(object, old, &mut errors);
    let preserves = |object: &Value| object["spec"]["preserveUnknownFields"] == true;
    if preserves(object) && !old.is_some_and(preserves) {
        let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&SPEC.child("preserveUnknownFields"), true, why);
    }
    found.extend(errors.into_vec());
    found
}

fn check_names(names: &Value, path: &Path<'_>, errors: &mut Errors) {
    let mut label = |path: &Path<'_>, value: &str, prefix: &str, wrong: Vec<String>| {
        if !value.is_empty() && !wrong.is_empty() {
            errors.invalid(path, value, format!("{prefix}{}", wrong.join(",")));
        }
    };
    for name in ["plural", "singular"] {
        let value = text(&names[name]);
        label(&path.child(name), value, "", names::dns1035_label(value));
    }
    for name in ["kind", "listKind"] {
        let value = text(&names[name]);
        let prefix = "may have mixed case, but should otherwise match: ";
        label(&path.child(name), value, prefix, names::dns1035_label(&value.to_lowercase()));
    }
    for name in ["shortNames", "categories"] {
        let path = path.child(name);
        for (at, value) in items(&names[name]).iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            let wrong = names::dns1035_label(value);
            if !wrong.is_empty() {
                errors.invalid(&path.index(at), value, wrong.join(","));
            }
        }
    }
    let kind = text(&names["kind"]);
    if !kind.is_empty() && kind == text(&names["listKind"]) {
        errors.invalid(&path.child("listKind"), kind, "kind and listKind may not be the same");
    }
}

/// Whether a field is the same in all versions, so that upstream shows it at the top.
fn is_shared(versions: &[Value], name: &str) -> bool {
    let first = versions.first().and_then(|version| version.get(name));
    first.is_some() && versions.iter().all(|version| version.get(name) == first)
}

fn versions(spec: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let all = items(&spec["versions"]);
    let path = SPEC.child("versions");
    let preserves = spec["preserveUnknownFields"] == true;
    let mut errors = Errors::new();
    let mut found = Vec::new();
    let mut seen = HashSet::new();
    let mut unique = true;
    for (at, version) in all.iter().enumerate() {
        let path = path.index(at);
        let name = text(&version["name"]);
        unique &= seen.insert(name);
        let wrong = names::dns1035_label(name);
        if !wrong.is_empty() {
            errors.invalid(&path.child("name"), name, wrong.join(","));
        }
        let top = |name: &'static str, shown: &'static str| {
            if is_shared(all, name) { SPEC.child(shown) } else { path.child(name) }
        };
        // What all versions share is checked once.
        let is_checked = |name: &str| at > 0 && is_shared(all, name);
        deprecation(version, &path, &mut errors);
        match version.pointer("/schema/openAPIV3Schema") {
            None if !preserves => {
                let path = path.child("schema.openAPIV3Schema");
                errors.required(&path, "schemas are required");
            }
            None => {}
            // A schema that was accepted before stays valid, and need not be read again.
            Some(_) if is_checked("schema") || is_unchanged(version, old) => {}
            Some(_) if preserves => {}
            Some(schema) => {
                let has_status = version.pointer("/subresources/status").is_some();
                let path = top("schema", "validation");
                let path = path.child("openAPIV3Schema");
                found.extend(structural::check(schema, &path, has_status));
                for extra in nested::schemas(schema).filter_map(|it| it.get("additionalProperties"))
                {
                    if !extra.is_object() && !extra.is_boolean() {
                        errors.invalid(
                            &path,
                            extra.clone(),
                            "additionalProperties: boolean or JSON schema expected",
                        );
                    }
                }
            }
        }
        if !is_checked("subresources") {
            let path = top("subresources", "subresources");
            scale(&version["subresources"]["scale"], &path, &mut errors);
        }
        if !is_checked("additionalPrinterColumns") {
            let path = top("additionalPrinterColumns", "additionalPrinterColumns");
            for (at, column) in items(&version["additionalPrinterColumns"]).iter().enumerate() {
                printer_column(column, &path.index(at), &mut errors);
            }
        }
        if !is_checked("selectableFields") {
            selectable(version, &top("selectableFields", "selectableFields"), &mut errors);
        }
    }
    if !unique {
        errors.invalid(&path, names_of(all), "must contain unique version names");
    }
    if all.iter().filter(|version| version["storage"] == true).count() != 1 {
        let why = "must have exactly one version marked as storage version";
        errors.invalid(&path, names_of(all), why);
    }
    found.extend(errors.into_vec());
    found
}

/// The names of versions, in place of whole schemas in a message.
fn names_of(versions: &[Value]) -> Value {
    versions.iter().map(|version| version["name"].clone()).collect()
}

fn is_unchanged(version: &Value, old: Option<&Value>) -> bool {
    let old = old.map_or(&[][..], |old| items(&old["versions"]));
    let same =
        |old: &Value| ["name", "schema"].iter().all(|name| old.get(name) == version.get(name));
    old.iter().any(same)
}

fn deprecation(version: &Value, path: &Path<'_>, errors: &mut Errors) {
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
    if let Some((at, _)) = warning.char_indices().find(|(_, c)| c.is_control()) {
        let why = format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {at}"
        );
        errors.invalid(&path, warning, why);
    }
}

fn simple_path(value: &str, path: &Path<'_>, errors: &mut Errors) -> bool {
    if !value.starts_with('.') {
        errors.invalid(path, value, "must be a simple json path starting with .");
        return false;
    }
    true
}

fn scale(scale: &Value, path: &Path<'_>, errors: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (name, roots, why) in [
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
        } else if simple_path(value, &path, errors)
            && !roots.iter().any(|root| value.starts_with(root))
        {
            errors.invalid(&path, value, why);
        }
    }
}

fn printer_column(column: &Value, path: &Path<'_>, errors: &mut Errors) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] =
        ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
    errors.non_empty(text(&column["name"]), &path.child("name"));
    let kind = text(&column["type"]);
    let types = format!("must be one of {}", TYPES.join(","));
    if kind.is_empty() {
        errors.required(&path.child("type"), types);
    } else if !TYPES.contains(&kind) {
        errors.invalid(&path.child("type"), kind, types);
    }
    let format = text(&column["format"]);
    if !format.is_empty() && !FORMATS.contains(&format) {
        let why = format!("must be one of {}", FORMATS.join(","));
        errors.invalid(&path.child("format"), format, why);
    }
    let json_path = text(&column["jsonPath"]);
    let path = path.child("JSONPath");
    if json_path.is_empty() {
        errors.required(&path, "");
    } else {
        simple_path(json_path, &path, errors);
    }
}

fn selectable(version: &Value, path: &Path<'_>, errors: &mut Errors) {
    let fields = items(&version["selectableFields"]);
    if fields.is_empty() {
        return;
    }
    let schema = &version["schema"]["openAPIV3Schema"];
    let mut seen = HashSet::new();
    for (at, field) in fields.iter().enumerate() {
        let path = path.index(at);
        let path = path.child("jsonPath");
        let value = text(&field["jsonPath"]);
        if value.is_empty() {
            errors.required(&path, "");
            continue;
        }
        let names = value.strip_prefix('.').unwrap_or_default().split('.');
        let found = names.clone().try_fold(schema, |schema, name| {
            schema["properties"].get(name).or_else(|| schema.get("additionalProperties"))
        });
        let Some(found) = found.filter(|_| value.starts_with('.')) else {
            let why = "is an invalid path: does not refer to a valid field";
            errors.invalid(&path, value, why);
            continue;
        };
        if names.clone().next() == Some("metadata") {
            errors.invalid(&path, value, "must not point to fields in metadata");
        }

        if !matches!(text(&found["type"]), "string" | "boolean" | "integer") {
            let why = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.invalid(&path, value, why);
        }
        if !seen.insert(value) {
            errors.duplicate(&path, value);
        }
    }
    errors.max_items(path, seen.len(), MAX_SELECTABLE);
}

fn stored_versions(object: &Value, errors: &mut Errors) {
    let path = Path::root("status.storedVersions");
    let stored = items(&object["status"]["storedVersions"]);
    if stored.is_empty() {
        return errors.invalid(&path, json!(stored), "must have at least one stored version");
    }
    let versions = items(&object["spec"]["versions"]);
    for (at, stored) in stored.iter().enumerate() {
        if !versions.iter().any(|version| version["name"] == *stored) {
            let name = stored.as_str().unwrap_or_default();
            let why = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.invalid(&path.index(at), name, why);
        }
    }
}

/// The meaning of the annotation [`APPROVED`].
#[derive(Clone, Copy, PartialEq)]
enum Approval {
    Missing,
    /// A reason that starts with "unapproved".
    Bypassed,
    /// The URL of the approval.
    Granted,
    Invalid,
}

impl Approval {
    fn of(annotation: &str) -> Self {
        match annotation {
            "" => Self::Missing,
            text if text.starts_with("unapproved") => Self::Bypassed,
            text if text.contains("://") => Self::Granted,
            _ => Self::Invalid,
        }
    }
}

/// Kinds in the groups of Kubernetes itself need an approval, or a reason without one.
fn approval(object: &Value, old: Option<&Value>, errors: &mut Errors) {
    let given = meta::annotation(object, APPROVED).unwrap_or_default();
    let state = Approval::of(given);
    let before = old.map(|old| Approval::of(meta::annotation(old, APPROVED).unwrap_or_default()));
    if !is_protected(text(&object["spec"]["group"])) || before == Some(state) {
        return;
    }
    let path = Path::root("metadata.annotations");
    let path = path.key(APPROVED);
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let needed = format!("protected groups must have approval annotation {APPROVED:?}");
    match state {
        Approval::Missing => errors.required(&path, format!("{needed}, {see}")),
        Approval::Invalid => {
            let with = r#"with either a URL or a reason starting with "unapproved""#;
            errors.invalid(&path, given, format!("{needed} {with}, {see}"));
        }
        Approval::Granted | Approval::Bypassed => {}
    }
}
