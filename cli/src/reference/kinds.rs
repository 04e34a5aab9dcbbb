//! Generates the manual's page `kinds.md`, which lists the kinds of objects that the API server
//! serves. The page is made from the list of built-in resources and from the CRDs that come with
//! Skiff.

use serde_json::Value;
use skiff_api::catalogue::{self, Resource};

use super::generated::{check_or_update_page, code_list, markdown_table};

#[test]
fn reference_is_current() {
    let parts = [
        ("built-in", built_in_kinds_table(false)),
        ("inert", built_in_kinds_table(true)),
        ("crds", bundled_crds_table()),
    ];
    check_or_update_page("kinds.md", &parts);
}

fn built_in_kinds_table(is_inert: bool) -> String {
    let is_wanted = |kind: &&Resource| kind.legacy.is_none() && kind.inert == is_inert;
    let mut kinds = Vec::from_iter(catalogue::all().filter(is_wanted));
    kinds.sort_by_key(|kind| (kind.group, kind.kind, kind.version));
    let rows = kinds.into_iter().map(|kind| {
        let versions = |is_dropped: bool| {
            let stored = Some((kind.group, kind.version, kind.plural));
            let views = catalogue::all().filter(|view| {
                view.legacy.map(|legacy| legacy.current) == stored
                    && view.is_dropped() == is_dropped
            });
            let stored_version = (!is_dropped).then_some(kind);
            code_list(stored_version.into_iter().chain(views).map(Resource::api_version))
        };
        let scope = if kind.namespaced { "Namespaced" } else { "Cluster" };
        let short_names = code_list(kind.short_names);
        [kind.kind.to_owned(), versions(false), versions(true), scope.to_owned(), short_names]
    });
    markdown_table(["Kind", "API versions", "Removed versions", "Scope", "Short names"], rows)
}

fn bundled_crds_table() -> String {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let objects = skiff_gateway_control::bundled().concat();
    let objects = objects.iter().map(|json| serde_json::from_str::<Value>(json).unwrap());
    let rows = objects.filter(|object| object["kind"] == "CustomResourceDefinition").map(|crd| {
        let spec = &crd["spec"];
        let served =
            list(&spec["versions"]).into_iter().filter(|version| version["served"] == true);
        let versions =
            served.map(|version| format!("{}/{}", text(&spec["group"]), text(&version["name"])));
        let short_names = code_list(list(&spec["names"]["shortNames"]).iter().map(text));
        [text(&spec["names"]["kind"]), code_list(versions), text(&spec["scope"]), short_names]
    });
    markdown_table(["Kind", "API versions", "Scope", "Short names"], rows)
}
