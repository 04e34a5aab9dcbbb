//! Warnings about conflicting files in a volume: two keys with the same path, or
//! a path below another file.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde_json::Value;

use super::{Warnings, items};
use crate::untyped::text;

/// Warns about conflicting files of a volume.
pub(super) fn overlaps(warnings: &mut Warnings, volume: &Value) {
    let name = text(&volume["name"]);
    for (kind, called) in
        [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")]
    {
        let source = &volume[kind];
        let description = match text(&source[if kind == "secret" { "secretName" } else { "name" }])
        {
            "" => called.to_owned(),
            named => format!("{called} {named:?}"),
        };
        let mut files = Files::default();
        for (_, item) in items(&source["items"], "") {
            files.add(warnings, name, &description, text(&item["path"]), "");
        }
    }
    let mut files = Files::default();
    for (_, source) in items(&volume["projected"]["sources"], "") {
        let Some((kind, source)) = source.as_object().and_then(|source| source.iter().next())
        else {
            warnings.add(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        };
        let called = match kind.as_str() {
            "configMap" => format!("ConfigMap {:?}", text(&source["name"])),
            "secret" => format!("Secret {:?}", text(&source["name"])),
            "downwardAPI" => "DownwardAPI".to_owned(),
            "serviceAccountToken" => "ServiceAccountToken".to_owned(),
            "clusterTrustBundle" => {
                let signer = Some(text(&source["name"])).filter(|name| !name.is_empty());
                let named = signer.unwrap_or_else(|| text(&source["signerName"]));
                format!("ClusterTrustBundle {named:?}")
            }
            _ => continue,
        };
        for (_, item) in items(&source["items"], "") {
            files.add(warnings, name, "Projected", text(&item["path"]), &called);
        }
        files.add(warnings, name, "Projected", text(&source["path"]), &called);
    }
}

/// The paths so far with the source of each. They are sorted, so that paths below
/// another one are found without a scan.
#[derive(Default)]
struct Files<'a>(BTreeMap<&'a str, String>);

impl<'a> Files<'a> {
    /// Adds a file, and warns about the first conflict.
    fn add(
        &mut self,
        warnings: &mut Warnings,
        volume: &str,
        kind: &str,
        path: &'a str,
        source: &str,
    ) {
        let path = path.trim_end_matches('/');
        if path.is_empty() {
            return;
        }
        if let Some((other, from)) = self.meets(path) {
            let body = format!("{} with {}", shown(path, source), shown(other, from));
            warnings.add(format!("volume {volume:?} ({kind}): overlapping paths: {body}"));
        }
        self.0.entry(path).or_insert_with(|| source.to_owned());
    }

    fn meets(&self, path: &str) -> Option<(&str, &str)> {
        let above = path.match_indices('/').map(|(at, _)| &path[..at]).chain([path]);
        let above = above.filter_map(|path| self.0.get_key_value(path)).next();
        let directory = format!("{path}/");
        let mut rest =
            self.0.range::<str, _>((Bound::Included(directory.as_str()), Bound::Unbounded));
        let below = rest.next().filter(|(other, _)| other.starts_with(&directory));
        above.or(below).map(|(path, source)| (*path, source.as_str()))
    }
}

fn shown(path: &str, source: &str) -> String {
    if source.is_empty() { format!("{path:?}") } else { format!("{path:?} ({source})") }
}
