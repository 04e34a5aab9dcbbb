//! The `describe` output for ConfigMaps, Secrets, Namespaces, ServiceAccounts, quotas, LimitRanges
//! and RBAC objects.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, join_array_or_none, put, sorted_fields, value_text, value_text_or};
use super::related::RelatedObjects;
use crate::skiffctl::shared::output::from_base64;

pub(super) fn describe_config_map(page: &mut Page, map: &Value) {
    page.write_name_and_namespace(map);
    page.write_labels_and_annotations(map);
    put!(page, 0, "\nData\n====");
    for (key, value) in sorted_fields(&map["data"]) {
        put!(page, 0, "{key}:\n----\n{}\n", value_text(value));
    }
    put!(page, 0, "\nBinaryData\n====");
    for (key, value) in sorted_fields(&map["binaryData"]) {
        put!(page, 0, "{key}: {} bytes", decoded_length(value));
    }
    put!(page, 0, "");
}

/// Describes a Secret. Only the size of each value is shown, except for the token of a service
/// account.
pub(super) fn describe_secret(page: &mut Page, secret: &Value) {
    page.write_name_and_namespace(secret);
    page.write_labels_and_annotations(secret);
    put!(page, 0, "\nType:  {}", value_text(&secret["type"]));
    put!(page, 0, "\nData\n====");
    for (key, value) in sorted_fields(&secret["data"]) {
        if key == "token" && secret["type"] == "kubernetes.io/service-account-token" {
            let token = from_base64(&value_text(value)).unwrap_or_default();
            put!(page, 0, "{key}:\t{}", String::from_utf8_lossy(&token));
            continue;
        }
        put!(page, 0, "{key}:\t{} bytes", decoded_length(value));
    }
}

fn decoded_length(value: &Value) -> usize {
    from_base64(&value_text(value)).map_or(0, |bytes| bytes.len())
}

pub(super) async fn describe_namespace(
    page: &mut Page,
    namespace: &Value,
    related: &RelatedObjects<'_>,
) {
    put!(page, 0, "Name:\t{}", value_text(&namespace["metadata"]["name"]));
    page.write_labels_and_annotations(namespace);
    put!(page, 0, "Status:\t{}", value_text(&namespace["status"]["phase"]));
    let columns = ["type", "status", "lastTransitionTime", "reason", "message"];
    page.write_conditions(namespace, &columns);
    let name = value_text(&namespace["metadata"]["name"]);
    for (resource, title, none) in [
        ("resourcequotas", "Resource Quotas", "No resource quota."),
        ("limitranges", "Resource Limits", "No LimitRange resource."),
    ] {
        let objects = match related.session.kinds().await.and_then(|kinds| kinds.find(resource)) {
            Ok(kind) => related.session.get(&kind.path(Some(&name))).await,
            Err(error) => Err(error),
        };
        let objects =
            objects.map(crate::skiffctl::shared::target::into_list_items).unwrap_or_default();
        if objects.is_empty() {
            put!(page, 0, "\n{none}");
            continue;
        }
        put!(page, 0, "\n{title}");
        for object in objects {
            if resource == "resourcequotas" {
                put!(page, 1, "Name:\t{}", value_text(&object["metadata"]["name"]));
                write_quota_table(page, 1, &object);
            } else {
                write_limit_table(page, 1, &object);
            }
        }
    }
}

pub(super) async fn describe_service_account(
    page: &mut Page,
    account: &Value,
    related: &RelatedObjects<'_>,
) {
    page.write_name_and_namespace(account);
    page.write_labels_and_annotations(account);
    let names = |field: &str| -> Vec<String> {
        items(&account[field]).iter().map(|entry| value_text(&entry["name"])).collect()
    };
    let secrets = related.list("secrets", "").await.unwrap_or_default();
    let tokens = secrets
        .iter()
        .filter(|secret| {
            let owner = &secret["metadata"]["annotations"]["kubernetes.io/service-account.name"];
            secret["type"] == "kubernetes.io/service-account-token"
                && *owner == account["metadata"]["name"]
        })
        .map(|secret| value_text(&secret["metadata"]["name"]))
        .collect();
    let blocks = [
        ("Image pull secrets", names("imagePullSecrets")),
        ("Mountable secrets", names("secrets")),
        ("Tokens", tokens),
    ];
    for (title, lines) in blocks {
        page.write_list_or_none("", title, &lines);
    }
}

pub(super) fn describe_quota(page: &mut Page, quota: &Value) {
    page.write_name_and_namespace(quota);
    if !items(&quota["spec"]["scopes"]).is_empty() {
        put!(page, 0, "Scopes:\t{}", join_array_or_none(&quota["spec"]["scopes"], ", "));
    }
    write_quota_table(page, 0, quota);
}

fn write_quota_table(page: &mut Page, level: usize, quota: &Value) {
    page.write_table_header(level, "Resource\tUsed\tHard");
    for (resource, hard) in sorted_fields(&quota["status"]["hard"]) {
        let used = value_text_or(&quota["status"]["used"][resource], "0");
        put!(page, level, "{resource}\t{used}\t{}", value_text(hard));
    }
}

pub(super) fn describe_limit_range(page: &mut Page, range: &Value) {
    page.write_name_and_namespace(range);
    write_limit_table(page, 0, range);
}

fn write_limit_table(page: &mut Page, level: usize, range: &Value) {
    page.write_table_header(
        level,
        "Type\tResource\tMin\tMax\tDefault Request\tDefault Limit\tMax Limit/Request Ratio",
    );
    const COLUMNS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
    for limit in items(&range["spec"]["limits"]) {
        let mut resources: Vec<&String> = COLUMNS
            .iter()
            .flat_map(|column| sorted_fields(&limit[*column]))
            .map(|(name, _)| name)
            .collect();
        resources.sort();
        resources.dedup();
        for resource in resources {
            let cells = COLUMNS.map(|column| value_text_or(&limit[column][resource], "-"));
            put!(page, level, "{}\t{resource}\t{}", value_text(&limit["type"]), cells.join("\t"));
        }
    }
}

pub(super) fn describe_role(page: &mut Page, role: &Value) {
    put!(page, 0, "Name:\t{}", value_text(&role["metadata"]["name"]));
    page.write_labels_and_annotations(role);
    put!(page, 0, "PolicyRule:");
    page.write_table_header(1, "Resources\tNon-Resource URLs\tResource Names\tVerbs");
    for row in policy_rule_rows(items(&role["rules"])) {
        put!(page, 1, "{}", row.join("\t"));
    }
}

/// Converts RBAC rules into sorted table rows, with one row for each resource or non-resource URL.
pub(crate) fn policy_rule_rows(rules: &[Value]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for rule in rules {
        let names = bracketed_list(&rule["resourceNames"]);
        let verbs = bracketed_list(&rule["verbs"]);
        for url in items(&rule["nonResourceURLs"]) {
            rows.push(vec![
                String::new(),
                format!("[{}]", value_text(url)),
                "[]".into(),
                verbs.clone(),
            ]);
        }
        for group in items(&rule["apiGroups"]) {
            for resource in items(&rule["resources"]) {
                let group = value_text(group);
                let suffix = if group.is_empty() { group } else { format!(".{group}") };
                let mut resource = value_text(resource);
                resource.insert_str(resource.find('/').unwrap_or(resource.len()), &suffix);
                rows.push(vec![resource, "[]".into(), names.clone(), verbs.clone()]);
            }
        }
    }
    rows.sort();
    rows
}

fn bracketed_list(value: &Value) -> String {
    value_text_or(value, "[]")
}

pub(super) fn describe_role_binding(page: &mut Page, binding: &Value) {
    put!(page, 0, "Name:\t{}", value_text(&binding["metadata"]["name"]));
    page.write_labels_and_annotations(binding);
    put!(page, 0, "Role:");
    put!(page, 1, "Kind:\t{}", value_text(&binding["roleRef"]["kind"]));
    put!(page, 1, "Name:\t{}", value_text(&binding["roleRef"]["name"]));
    put!(page, 0, "Subjects:");
    page.write_table_header(1, "Kind\tName\tNamespace");
    for subject in items(&binding["subjects"]) {
        let kind = value_text(&subject["kind"]);
        let name = value_text(&subject["name"]);
        put!(page, 1, "{kind}\t{name}\t{}", value_text(&subject["namespace"]));
    }
}
