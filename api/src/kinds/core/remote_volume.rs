//! Validation of cloud and network volume sources, such as iSCSI or Azure disks.
//!
//! One table of rules serves both pods and PersistentVolumes. These two kinds use different Rust
//! types with nearly the same fields, so the rules read JSON.

use serde_json::Value;

use self::VolumeSourceRule::{Byte, Check, Formatted, OneOf, Required, Secret};
use super::pod::security::validate_relative_path;
use crate::field::{Errors, Format, Path};
use crate::untyped::{items, text};
use crate::validation::names::{dns1123_label, dns1123_subdomain};

/// One validation rule for the fields of a volume source.
enum VolumeSourceRule {
    /// The listed fields are required. Each must be a string or a list that is not empty.
    Required(&'static [&'static str]),
    /// The field must be a number from 0 to 255.
    Byte(&'static str),
    /// If the field is set, its value must have the given format.
    Formatted(&'static str, Format),
    /// If the field is set, it must have one of the given values.
    OneOf(&'static str, &'static [&'static str]),
    /// The string names a field of the volume source, such as `secretRef`. If that field is set, it
    /// must be a valid reference to a Secret.
    Secret(&'static str),
    /// The given function checks the whole volume source.
    Check(fn(&mut Errors, &Value, &Path<'_>)),
}

/// The rules of each volume source. The key is the name of the source's field, such as `iscsi`.
const RULES_BY_SOURCE: &[(&str, &[VolumeSourceRule])] = &[
    ("awsElasticBlockStore", &[Required(&["volumeID"]), Byte("partition")]),
    (
        "azureDisk",
        &[
            Required(&["diskName", "diskURI"]),
            OneOf("cachingMode", &["None", "ReadOnly", "ReadWrite"]),
            OneOf("kind", &["Dedicated", "Managed", "Shared"]),
            Check(validate_azure_disk_uri),
        ],
    ),
    (
        "azureFile",
        &[
            Required(&["secretName", "shareName"]),
            Formatted("secretNamespace", errors_if_string_is_empty),
        ],
    ),
    ("cephfs", &[Required(&["monitors"])]),
    ("cinder", &[Required(&["volumeID"]), Secret("secretRef")]),
    (
        "csi",
        &[
            Secret("controllerExpandSecretRef"),
            Secret("controllerPublishSecretRef"),
            Secret("nodeExpandSecretRef"),
            Secret("nodePublishSecretRef"),
        ],
    ),
    ("fc", &[Check(validate_fibre_channel)]),
    ("flexVolume", &[Required(&["driver"]), Check(validate_flex_volume_options)]),
    ("flocker", &[Check(validate_flocker_dataset)]),
    ("gcePersistentDisk", &[Required(&["pdName"]), Byte("partition")]),
    ("gitRepo", &[Required(&["repository"]), Check(validate_git_repo_directory)]),
    (
        "glusterfs",
        &[Required(&["endpoints", "path"]), Formatted("endpointsNamespace", dns1123_label)],
    ),
    (
        "iscsi",
        &[
            Required(&["targetPortal", "iqn"]),
            Byte("lun"),
            Formatted("iqn", iscsi_name_errors),
            Formatted("initiatorName", iscsi_name_errors),
            Check(validate_iscsi_chap_secret),
        ],
    ),
    ("photonPersistentDisk", &[Required(&["pdID"])]),
    ("portworxVolume", &[Required(&["volumeID"])]),
    ("quobyte", &[Required(&["registry", "volume"]), Check(validate_quobyte_source)]),
    ("rbd", &[Required(&["monitors", "image"])]),
    ("scaleIO", &[Required(&["gateway", "system", "volumeName"])]),
    (
        "storageos",
        &[
            Required(&["volumeName"]),
            Formatted("volumeName", dns1123_label),
            Formatted("volumeNamespace", dns1123_label),
            Secret("secretRef"),
        ],
    ),
    ("vsphereVolume", &[Required(&["volumePath"])]),
];

/// Whether this file has rules for the volume source `kind`, such as `iscsi`.
pub(super) fn is_remote_volume_source(kind: &str) -> bool {
    !rules_for_source(kind).is_empty()
}

/// Checks the remote source of the volume called `name`. `kind` is the name of the source's field,
/// such as `iscsi`, and `source` is that field's value. `path` is the field path of the volume.
pub(super) fn validate_source(
    errors: &mut Errors,
    kind: &str,
    source: &Value,
    name: &str,
    path: &Path<'_>,
) {
    let path = path.child(kind);
    for rule in rules_for_source(kind) {
        match *rule {
            Required(fields) => {
                for field in fields.iter().filter(|field| is_missing_or_empty(&source[field])) {
                    errors.required(&path.child(field), "");
                }
            }
            Byte(field) => {
                errors.in_range(&path.child(field), source[field].as_i64().unwrap_or(0), 0, 255)
            }
            Formatted(field, rule) => {
                if let Some(value) = source[field].as_str() {
                    errors.check_format(&path.child(field), value, rule);
                }
            }
            OneOf(field, values) => {
                errors.one_of(&path.child(field), source[field].as_str(), values)
            }
            Secret(field) => validate_secret_reference_field(
                errors,
                kind,
                &source[field],
                ("name", dns1123_subdomain),
                &path.child(field),
            ),
            Check(check) => check(errors, source, &path),
        }
    }
    let portal = text(&source["targetPortal"]);
    if source.get("initiatorName").is_some() && name.len() + portal.len() >= 64 {
        let detail = "must be under 64 characters with the volume's name if initiatorName is set";
        errors.invalid(&path.child("targetPortal"), portal, detail);
    }
}

/// Checks that each Secret reference in a PersistentVolume's source specifies a namespace. This is
/// required because a PersistentVolume does not belong to a namespace.
pub(super) fn validate_secret_namespaces(
    errors: &mut Errors,
    kind: &str,
    source: &Value,
    path: &Path<'_>,
) {
    let path = path.child(kind);
    for rule in rules_for_source(kind) {
        if let Secret(field) = rule {
            validate_secret_reference_field(
                errors,
                kind,
                &source[field],
                ("namespace", dns1123_label),
                &path.child(field),
            );
        }
    }
}

fn rules_for_source(kind: &str) -> &'static [VolumeSourceRule] {
    RULES_BY_SOURCE.iter().find(|(name, _)| *name == kind).map_or(&[], |(_, rules)| rules)
}

fn is_missing_or_empty(value: &Value) -> bool {
    text(value).is_empty() && items(value).is_empty()
}

/// Checks that a Secret reference has the field `part`, which is `name` or `namespace`. The format
/// of that field is checked only for CSI volumes.
fn validate_secret_reference_field(
    errors: &mut Errors,
    kind: &str,
    reference: &Value,
    (part, rule): (&str, Format),
    path: &Path<'_>,
) {
    if reference.is_null() {
        return;
    }
    let value = text(&reference[part]);
    if kind == "csi" {
        errors.check_required_format(&path.child(part), value, rule);
    } else {
        errors.check_not_empty(value, &path.child(part));
    }
}

fn errors_if_string_is_empty(value: &str) -> Vec<String> {
    Vec::from_iter(value.is_empty().then(|| "must not be empty".to_owned()))
}

fn validate_azure_disk_uri(errors: &mut Errors, disk: &Value, path: &Path<'_>) {
    let prefix = if disk["kind"] == "Managed" { "/subscriptions/" } else { "https://" };
    let uri = text(&disk["diskURI"]);
    if !uri.starts_with(prefix) {
        errors.not_supported(&path.child("diskURI"), uri, &[&format!("{prefix}...")]);
    }
}

fn validate_fibre_channel(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let has_targets = !is_missing_or_empty(&source["targetWWNs"]);
    let has_wwids = !is_missing_or_empty(&source["wwids"]);
    if has_targets == has_wwids {
        errors.required(
            &path.child("targetWWNs"),
            "must specify either targetWWNs or wwids, but not both",
        );
    }
    if !has_targets {
        return;
    }
    match source["lun"].as_i64() {
        Some(lun) => errors.in_range(&path.child("lun"), lun, 0, 255),
        None => errors.required(&path.child("lun"), "lun is required if targetWWNs is specified"),
    }
}

fn validate_flex_volume_options(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    for (key, _) in source["options"].as_object().into_iter().flatten() {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            let detail = "kubernetes.io and k8s.io namespaces are reserved";
            errors.invalid(&path.child("options").key(key), key.as_str(), detail);
        }
    }
}

fn validate_flocker_dataset(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let name = text(&source["datasetName"]);
    if name.is_empty() == is_missing_or_empty(&source["datasetUUID"]) {
        errors.required(path, "exactly one of datasetName and datasetUUID is required");
    }
    if name.contains('/') {
        errors.invalid(&path.child("datasetName"), name, "must not contain '/'");
    }
}

fn validate_git_repo_directory(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    validate_relative_path(errors, text(&source["directory"]), &path.child("directory"));
}

/// Requires a Secret reference if an iSCSI volume uses CHAP authentication.
fn validate_iscsi_chap_secret(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let authenticates = source["chapAuthDiscovery"] == true || source["chapAuthSession"] == true;
    if authenticates && source["secretRef"].is_null() {
        errors.required(&path.child("secretRef"), "");
    }
}

/// Checks the format of an iSCSI name, and returns the error messages. A valid name looks like
/// `iqn.2001-04.com.example:disk`, or is an EUI or NAA identifier.
fn iscsi_name_errors(name: &str) -> Vec<String> {
    let is_id = |id: &str, length| {
        id.len() == length && id.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let is_qualified = |rest: &str| {
        let (date, rest) = rest.split_once('.')?;
        let (authority, unique_name) = rest.split_once(':')?;
        Some(
            date.replace(|c: char| c.is_ascii_digit(), "0") == "0000-00"
                && !authority.is_empty()
                && authority.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c))
                && !unique_name.is_empty()
                && !unique_name.contains(|c: char| c.is_ascii_whitespace() || ",;*&$|".contains(c)),
        )
    };
    match name.split_once('.') {
        Some(("iqn", rest)) if is_qualified(rest) == Some(true) => Vec::new(),
        Some(("eui", id)) if is_id(id, 16) => Vec::new(),
        Some(("naa", id)) if is_id(id, 32) => Vec::new(),
        _ => vec!["must be valid format starting with iqn, eui, or naa".to_owned()],
    }
}

fn validate_quobyte_source(errors: &mut Errors, source: &Value, path: &Path<'_>) {
    let is_host = |host: &str| {
        !host.contains([':', '[', ']']) || (host.starts_with('[') && host.ends_with(']'))
    };
    let is_pair = |pair: &str| pair.rsplit_once(':').is_some_and(|(host, _)| is_host(host));
    let registry = text(&source["registry"]);
    if !registry.is_empty() && !registry.split(',').all(is_pair) {
        let detail = "must be a host:port pair or multiple pairs separated by commas";
        errors.invalid(&path.child("registry"), registry, detail);
    }
    errors.check_max_bytes(&path.child("tenant"), text(&source["tenant"]).len(), 64);
}
