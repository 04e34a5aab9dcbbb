//! The pages of configuration, namespaces, quotas and permissions.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, fields, join, put, text, text_or};
use super::related::Related;
use crate::skiffctl::shared::output::from_base64;

pub(super) fn config_map(page: &mut Page, map: &Value) {
    page.name(map);
    page.metadata(map);
    put!(page, 0, "\nData\n====");
    for (key, value) in fields(&map["data"]) {
        put!(page, 0, "{key}:\n----\n{}\n", text(value));
    }
    put!(page, 0, "\nBinaryData\n====");
    for (key, value) in fields(&map["binaryData"]) {
        put!(page, 0, "{key}: {} bytes", length(value));
    }
    put!(page, 0, "");
}

/// Values of secrets are not shown.
pub(super) fn secret(page: &mut Page, secret: &Value) {
    page.name(secret);
    page.metadata(secret);
    put!(page, 0, "\nType:  {}", text(&secret["type"]));
    put!(page, 0, "\nData\n====");
    for (key, value) in fields(&secret["data"]) {
        if key == "token" && secret["type"] == "kubernetes.io/service-account-token" {
            let token = from_base64(&text(value)).unwrap_or_default();
            put!(page, 0, "{key}:\t{}", String::from_utf8_lossy(&token));
            continue;
        }
        put!(page, 0, "{key}:\t{} bytes", length(value));
    }
}

fn length(value: &Value) -> usize {
    from_base64(&text(value)).map_or(0, |bytes| bytes.len())
}

pub(super) async fn namespace(page: &mut Page, namespace: &Value, related: &Related<'_>) {
    put!(page, 0, "Name:\t{}", text(&namespace["metadata"]["name"]));
    page.metadata(namespace);
    put!(page, 0, "Status:\t{}", text(&namespace["status"]["phase"]));
    let columns = ["type", "status", "lastTransitionTime", "reason", "message"];
    page.conditions(namespace, &columns);
    let name = text(&namespace["metadata"]["name"]);
    for (resource, title, none) in [
        ("resourcequotas", "Resource Quotas", "No resource quota."),
        ("limitranges", "Resource Limits", "No LimitRange resource."),
    ] {
        let objects = match related.session.kinds().await.and_then(|kinds| kinds.find(resource)) {
            Ok(kind) => related.session.get(&kind.path(Some(&name))).await,
            Err(error) => Err(error),
        };
        let objects = objects.map(crate::skiffctl::shared::target::items).unwrap_or_default();
        if objects.is_empty() {
            put!(page, 0, "\n{none}");
            continue;
        }
        put!(page, 0, "\n{title}");
        for object in objects {
            if resource == "resourcequotas" {
                put!(page, 1, "Name:\t{}", text(&object["metadata"]["name"]));
                quota_table(page, 1, &object);
            } else {
                limit_table(page, 1, &object);
            }
        }
    }
}

pub(super) async fn service_account(page: &mut Page, account: &Value, related: &Related<'_>) {
    page.name(account);
    page.metadata(account);
    let names = |field: &str| -> Vec<String> {
        items(&account[field]).iter().map(|entry| text(&entry["name"])).collect()
    };
    let secrets = related.list("secrets", "").await.unwrap_or_default();
    let tokens = secrets
        .iter()
        .filter(|secret| {
            let owner = &secret["metadata"]["annotations"]["kubernetes.io/service-account.name"];
            secret["type"] == "kubernetes.io/service-account-token"
                && *owner == account["metadata"]["name"]
        })
        .map(|secret| text(&secret["metadata"]["name"]))
        .collect();
    let blocks = [
        ("Image pull secrets", names("imagePullSecrets")),
        ("Mountable secrets", names("secrets")),
        ("Tokens", tokens),
    ];
    for (title, lines) in blocks {
        page.lines_or_none("", title, &lines);
    }
}

pub(super) fn quota(page: &mut Page, quota: &Value) {
    page.name(quota);
    if !items(&quota["spec"]["scopes"]).is_empty() {
        put!(page, 0, "Scopes:\t{}", join(&quota["spec"]["scopes"], ", "));
    }
    quota_table(page, 0, quota);
}

fn quota_table(page: &mut Page, level: usize, quota: &Value) {
    page.header(level, "Resource\tUsed\tHard");
    for (resource, hard) in fields(&quota["status"]["hard"]) {
        let used = text_or(&quota["status"]["used"][resource], "0");
        put!(page, level, "{resource}\t{used}\t{}", text(hard));
    }
}

pub(super) fn limit_range(page: &mut Page, range: &Value) {
    page.name(range);
    limit_table(page, 0, range);
}

fn limit_table(page: &mut Page, level: usize, range: &Value) {
    page.header(
        level,
        "Type\tResource\tMin\tMax\tDefault Request\tDefault Limit\tMax Limit/Request Ratio",
    );
    const COLUMNS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
    for limit in items(&range["spec"]["limits"]) {
        let mut resources: Vec<&String> = COLUMNS
            .iter()
            .flat_map(|column| fields(&limit[*column]))
            .map(|(name, _)| name)
            .collect();
        resources.sort();
        resources.dedup();
        for resource in resources {
            let cells = COLUMNS.map(|column| text_or(&limit[column][resource], "-"));
            put!(page, level, "{}\t{resource}\t{}", text(&limit["type"]), cells.join("\t"));
        }
    }
}

pub(super) fn role(page: &mut Page, role: &Value) {
    put!(page, 0, "Name:\t{}", text(&role["metadata"]["name"]));
    page.metadata(role);
    put!(page, 0, "PolicyRule:");
    page.header(1, "Resources\tNon-Resource URLs\tResource Names\tVerbs");
    for row in rules(items(&role["rules"])) {
        put!(page, 1, "{}", row.join("\t"));
    }
}

/// Rows of rules, one for each resource.
pub(crate) fn rules(rules: &[Value]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for rule in rules {
        let names = words(&rule["resourceNames"]);
        let verbs = words(&rule["verbs"]);
        for url in items(&rule["nonResourceURLs"]) {
            rows.push(vec![String::new(), format!("[{}]", text(url)), "[]".into(), verbs.clone()]);
        }
        for group in items(&rule["apiGroups"]) {
            for resource in items(&rule["resources"]) {
                let group = text(group);
                let suffix = if group.is_empty() { group } else { format!(".{group}") };
                let mut resource = text(resource);
                resource.insert_str(resource.find('/').unwrap_or(resource.len()), &suffix);
                rows.push(vec![resource, "[]".into(), names.clone(), verbs.clone()]);
            }
        }
    }
    rows.sort();
    rows
}

fn words(value: &Value) -> String {
    text_or(value, "[]")
}

pub(super) fn binding(page: &mut Page, binding: &Value) {
    put!(page, 0, "Name:\t{}", text(&binding["metadata"]["name"]));
    page.metadata(binding);
    put!(page, 0, "Role:");
    put!(page, 1, "Kind:\t{}", text(&binding["roleRef"]["kind"]));
    put!(page, 1, "Name:\t{}", text(&binding["roleRef"]["name"]));
    put!(page, 0, "Subjects:");
    page.header(1, "Kind\tName\tNamespace");
    for subject in items(&binding["subjects"]) {
        let kind = text(&subject["kind"]);
        let name = text(&subject["name"]);
        put!(page, 1, "{kind}\t{name}\t{}", text(&subject["namespace"]));
    }
}
