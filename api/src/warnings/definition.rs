//! Warnings about CustomResourceDefinitions.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Warnings;
use crate::custom::format::Format;
use crate::custom::nested;
use crate::untyped::{items, text};

/// Warns about each string `format` in a CRD's schemas that is unknown to Skiff. Values are not
/// validated against an unknown format.
pub(crate) fn warn_about_unknown_crd_formats(definition: &Value, warnings: &mut Warnings) {
    let versions = items(&definition["spec"]["versions"]).iter();

    let mut unknown = BTreeSet::new();
    for schema in
        versions.flat_map(|version| nested::all_schemas(&version["schema"]["openAPIV3Schema"]))
    {
        let name = text(&schema["format"]);
        if schema["type"] == "string"
            && !matches!(name, "" | "password")
            && Format::named(name).is_none()
        {
            unknown.insert(name);
        }
    }
    for name in unknown {
        warnings.add(format!("unrecognized format {name:?}"));
    }
}
