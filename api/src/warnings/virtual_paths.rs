//! Warns about files in a volume whose paths conflict. Either two files have the same path, or one
//! file's path is below the path of another file.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde_json::Value;

use super::{Warnings, items_with_paths};
use crate::untyped::text;

/// Warns about files with conflicting paths in a ConfigMap, Secret, downward API or projected
/// volume.
pub(super) fn check_overlapping_paths(warnings: &mut Warnings, volume: &Value) {
    let name = text(&volume["name"]);
    for (kind, display_name) in
        [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")]
    {
        let source = &volume[kind];
        let name_field = if kind == "secret" { "secretName" } else { "name" };
        let description = match text(&source[name_field]) {
            "" => display_name.to_owned(),
            source_name => format!("{display_name} {source_name:?}"),
        };
        let mut files = SeenFiles::default();
        for (_, item) in items_with_paths(&source["items"], "") {
            files.add_file(warnings, name, &description, text(&item["path"]), "");
        }
    }
    let mut files = SeenFiles::default();
    for (_, source) in items_with_paths(&volume["projected"]["sources"], "") {
        let Some((kind, source)) = source.as_object().and_then(|source| source.iter().next())
        else {
            warnings.add(format!("volume {name:?} (Projected) has no sources provided"));
            continue;
        };
        let description = match kind.as_str() {
            "configMap" => format!("ConfigMap {:?}", text(&source["name"])),
            "secret" => format!("Secret {:?}", text(&source["name"])),
            "downwardAPI" => "DownwardAPI".to_owned(),
            "serviceAccountToken" => "ServiceAccountToken".to_owned(),
            "clusterTrustBundle" => {
                let name_if_set = Some(text(&source["name"])).filter(|name| !name.is_empty());
                let bundle_name = name_if_set.unwrap_or_else(|| text(&source["signerName"]));
                format!("ClusterTrustBundle {bundle_name:?}")
            }
            _ => continue,
        };
        for (_, item) in items_with_paths(&source["items"], "") {
            files.add_file(warnings, name, "Projected", text(&item["path"]), &description);
        }
        files.add_file(warnings, name, "Projected", text(&source["path"]), &description);
    }
}

/// The file paths of a volume that were checked so far, each with a description of its source. The
/// paths are sorted, so that the paths below a directory can be found without a scan.
#[derive(Default)]
struct SeenFiles<'a>(BTreeMap<&'a str, String>);

impl<'a> SeenFiles<'a> {
    /// Records a file's path, and adds a warning if it conflicts with an earlier path. Only the
    /// first conflict is reported.
    fn add_file(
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
        if let Some((other, other_source)) = self.find_conflicting_path(path) {
            let body = format!(
                "{} with {}",
                format_path_with_source(path, source),
                format_path_with_source(other, other_source)
            );
            warnings.add(format!("volume {volume:?} ({kind}): overlapping paths: {body}"));
        }
        self.0.entry(path).or_insert_with(|| source.to_owned());
    }

    /// Looks for a recorded file of the volume that conflicts with `path`. Two paths conflict if
    /// they are equal, or if one is a parent directory of the other. Returns that file's path and a
    /// description of its source, such as a ConfigMap.
    fn find_conflicting_path(&self, path: &str) -> Option<(&str, &str)> {
        let path_and_parents =
            path.match_indices('/').map(|(index, _)| &path[..index]).chain([path]);
        let above = path_and_parents.filter_map(|path| self.0.get_key_value(path)).next();
        let directory = format!("{path}/");
        let mut later_paths =
            self.0.range::<str, _>((Bound::Included(directory.as_str()), Bound::Unbounded));
        let below = later_paths.next().filter(|(other, _)| other.starts_with(&directory));
        above.or(below).map(|(path, source)| (*path, source.as_str()))
    }
}

fn format_path_with_source(path: &str, source: &str) -> String {
    if source.is_empty() { format!("{path:?}") } else { format!("{path:?} ({source})") }
}
