//! Checks that code prefers typed objects to raw JSON. The number of places that index JSON by a
//! field name may only decrease.

/// The maximum number of places that index JSON by a field name. It will never be zero, because
/// patches, Kustomize and custom resources have no Rust types.
const UNTYPED: usize = 4394;

/// The admission plug-ins that make access decisions, each with its allowed number of places that
/// index JSON.
const ACCESS_PLUGINS: &[(&str, usize)] = &[
    ("node_restriction.rs", 0),
    ("gateway/restriction.rs", 0),
    ("rbac_escalation.rs", 0),
    ("device_admin_access.rs", 0),
    ("external_ips.rs", 0),
    // These three places fill in the timestamps of conditions.
    ("certificates.rs", 3),
];

#[test]
fn plugins_that_decide_access_read_typed_objects() {
    let plugins = crate::repository().join("apiserver/src/admission/plugins");
    for (file, allowed) in ACCESS_PLUGINS {
        let found = count_json_indexing(&crate::read_product_code(&plugins.join(file)));
        assert_eq!(found, *allowed, "{file}: use apiserver/src/admission/typed.rs");
    }
}

#[test]
fn untyped_indexing_does_not_grow() {
    let found: usize =
        crate::product_files().iter().map(|(_, code)| count_json_indexing(code)).sum();
    assert!(found <= UNTYPED, "{found} times `value[\"field\"]`; decode a type in the new places");
    assert!(found + 20 > UNTYPED, "lower UNTYPED to {found} to keep the gain");
}

#[test]
fn only_indexing_counts() {
    assert_eq!(count_json_indexing(r#"pod["spec"]["nodeName"] get()?["a"] of(pod)["b"]"#), 4);
    assert_eq!(count_json_indexing(r#"put(&["spec"], vec!["a"]); for it in ["a"] {}"#), 0);
}

fn count_json_indexing(code: &str) -> usize {
    let ends_a_value = |c: char| c.is_alphanumeric() || "_])?".contains(c);
    code.match_indices("[\"").filter(|(offset, _)| code[..*offset].ends_with(ends_a_value)).count()
}
