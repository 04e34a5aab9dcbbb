//! Tests of the settings, from the ConfigMap to the resulting translations and Events.

use serde_json::json;

use super::*;
use crate::publish::PlannedWrite;
use crate::tests::{Cluster, key};

#[test]
fn unusable_settings_are_reported_and_unusable_access_rules_reject_requests() {
    for (name, value, reason, closes) in [
        ("hsts", " True ", "", false),
        ("hsts", "yes", "InvalidSetting", false),
        ("hsst", "true", "SettingIgnored", false),
        ("annotations-risk-level", "Critical", "", false),
        ("annotations-risk-level", "Low", "SettingIgnored", false),
        ("worker-processes", "auto", "", false),
        ("proxy-body-size", "8M", "", false),
        ("proxy-body-size", "8é", "InvalidSetting", false),
        ("whitelist-source-range", "10.0.0.0/8, ::1", "", false),
        ("whitelist-source-range", "", "", false),
        ("whitelist-source-range", ",", "InvalidSetting", true),
        ("proxy-real-ip-cidr", "10.0.0.0/33", "InvalidSetting", true),
        ("allow-snippet-annotations", "no", "InvalidSetting", true),
        ("allow-snippet-annotations", "f", "", false),
        ("bind-address", "10.0.0.1", "SettingIgnored", true),
        ("bind-address-ipv4", "10.0.0.1", "SettingIgnored", true),
        ("whitelist-source-ranges", "10.0.0.0/8", "SettingIgnored", true),
        ("allowlist_source_range", "10.0.0.0/8", "SettingIgnored", true),
        ("auth-url", "http://login.test", "SettingIgnored", true),
        ("global-auth-uri", "http://login.test", "SettingIgnored", true),
        ("nginx-status-ipv4-whitelist", "10.0.0.0/8", "SettingIgnored", false),
        ("exclusive-hosts", "yes", "InvalidSetting", true),
        ("enable-modsecurity", "false", "SettingIgnored", false),
        ("enable-modsecurity", "true", "SettingIgnored", true),
        ("http-snippet", "map $a $b { default 1; }", "SettingIgnored", false),
        ("http-snippet", "gzip on; deny all;", "SettingIgnored", true),
    ] {
        let settings = Settings::new(&json!({"data": {name: value}}), &Value::Null);
        let found = settings.warnings.first().map_or("", |warning| warning.reason);
        assert_eq!(
            (found, settings.rejection_reason().is_some()),
            (reason, closes),
            "{name}: {value}"
        );
        assert_eq!(settings.text_or_empty(name).is_some(), reason.is_empty(), "{name}: {value}");
    }
}

#[test]
fn the_setting_overrides_the_annotation_of_a_new_cluster() {
    use IngressDefaults::{Nginx, Skiff};
    for (setting, mark, expected) in [
        ("", "", [Skiff, Skiff, Skiff]),
        ("", "true", [Nginx, Skiff, Skiff]),
        ("false", "true", [Skiff, Skiff, Skiff]),
        ("true", "", [Nginx, Nginx, Nginx]),
    ] {
        let settings = Settings::new(
            &json!({"data": {"ingress-nginx-defaults": setting}}),
            &json!({"metadata": {"annotations": {NGINX_DEFAULTS: mark}}}),
        );
        let found =
            [Some("nginx"), Some("skiff"), None].map(|class| settings.defaults_for_class(class));
        assert_eq!(found, expected, "{setting:?} {mark:?}");
    }
}

#[test]
fn a_change_applies_at_once() {
    let mut cluster = Cluster::new();
    let path = "kube-system/skiff-gateway";
    cluster.put_ingress("a/i", "", "/");
    let mark = format!("metadata: {{annotations: {{{NGINX_DEFAULTS}: 'true'}}}}");
    for (kind, path, yaml) in
        [(Kind::ConfigMap, path, "data: {hsst: 'true'}"), (Kind::Namespace, "/kube-system", &*mark)]
    {
        assert!(cluster.put(kind, path, yaml).contains(&key(Kind::Ingress, "a/i")), "{path}");
    }
    assert!(matches!(cluster.planned_writes(Kind::ConfigMap, path)[..], [PlannedWrite::Event(_)]));
}
