//! The `describe` output for ConfigMaps, Secrets, Namespaces, ServiceAccounts, quotas, LimitRanges
//! and RBAC objects.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    ConfigMap, LimitRange, Namespace, ResourceQuota, Secret, ServiceAccount,
};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding};

use super::format::{bracketed, format_local_time, quantity_of, value_of};
use super::page::{Page, put};
use super::related::{Filter, RelatedObjects};
use crate::skiffctl::shared::typed::{items, text};

/// The type of a Secret that holds the token of a service account.
const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// The annotation in which such a Secret names its service account.
const TOKEN_OWNER_ANNOTATION: &str = "kubernetes.io/service-account.name";

pub(super) fn describe_config_map(page: &mut Page, map: ConfigMap) {
    page.write_name_and_namespace(&map.metadata);
    page.write_labels_and_annotations(&map.metadata);
    put!(page, 0, "\nData\n====");
    for (key, value) in map.data.unwrap_or_default() {
        put!(page, 0, "{key}:\n----\n{value}\n");
    }
    put!(page, 0, "\nBinaryData\n====");
    for (key, ByteString(bytes)) in map.binary_data.unwrap_or_default() {
        put!(page, 0, "{key}: {} bytes", bytes.len());
    }
    put!(page, 0, "");
}

/// Describes a Secret. Only the size of each value is shown, except for the token of a service
/// account.
pub(super) fn describe_secret(page: &mut Page, secret: Secret) {
    let secret_type = text(&secret.type_);
    page.write_name_and_namespace(&secret.metadata);
    page.write_labels_and_annotations(&secret.metadata);
    put!(page, 0, "\nType:  {secret_type}");
    put!(page, 0, "\nData\n====");
    for (key, ByteString(bytes)) in secret.data.unwrap_or_default() {
        if key == "token" && secret_type == TOKEN_SECRET_TYPE {
            put!(page, 0, "{key}:\t{}", String::from_utf8_lossy(&bytes));
        } else {
            put!(page, 0, "{key}:\t{} bytes", bytes.len());
        }
    }
}

pub(super) async fn describe_namespace(
    page: &mut Page,
    namespace: Namespace,
    related: &RelatedObjects<'_>,
) {
    let metadata = namespace.metadata;
    let status = namespace.status.unwrap_or_default();
    page.write_name(&metadata);
    page.write_labels_and_annotations(&metadata);
    put!(page, 0, "Status:\t{}", text(&status.phase));
    let rows = status.conditions.into_iter().flatten().map(|condition| {
        [
            condition.type_,
            condition.status,
            format_local_time(&condition.last_transition_time),
            condition.reason.unwrap_or_default(),
            condition.message.unwrap_or_default(),
        ]
    });
    page.write_conditions(["Type", "Status", "LastTransitionTime", "Reason", "Message"], rows);

    let name = metadata.name.as_deref();
    let quotas: Vec<ResourceQuota> =
        related.list_in_namespace(name, Filter::All).await.unwrap_or_default();
    put!(page, 0, "\n{}", if quotas.is_empty() { "No resource quota." } else { "Resource Quotas" });
    for quota in quotas {
        put!(page, 1, "Name:\t{}", text(&quota.metadata.name));
        write_quota_table(page, 1, quota);
    }

    let ranges: Vec<LimitRange> =
        related.list_in_namespace(name, Filter::All).await.unwrap_or_default();
    let title = if ranges.is_empty() { "No LimitRange resource." } else { "Resource Limits" };
    put!(page, 0, "\n{title}");
    for range in ranges {
        write_limit_table(page, 1, range);
    }
}

pub(super) async fn describe_service_account(
    page: &mut Page,
    account: ServiceAccount,
    related: &RelatedObjects<'_>,
) {
    let metadata = account.metadata;
    page.write_name_and_namespace(&metadata);
    page.write_labels_and_annotations(&metadata);

    let pull_secrets = account.image_pull_secrets.into_iter().flatten().map(|secret| secret.name);
    page.write_list_or_none("", "Image pull secrets", &Vec::from_iter(pull_secrets));

    let mountable =
        account.secrets.into_iter().flatten().map(|secret| secret.name.unwrap_or_default());
    page.write_list_or_none("", "Mountable secrets", &Vec::from_iter(mountable));

    let mut secrets: Vec<Secret> = related.list(Filter::All).await.unwrap_or_default();
    secrets.retain(|secret| {
        let owner = value_of(&secret.metadata.annotations, TOKEN_OWNER_ANNOTATION);
        text(&secret.type_) == TOKEN_SECRET_TYPE && owner == metadata.name.as_deref()
    });
    let tokens = secrets.into_iter().filter_map(|secret| secret.metadata.name);
    page.write_list_or_none("", "Tokens", &Vec::from_iter(tokens));
}

pub(super) fn describe_quota(page: &mut Page, quota: ResourceQuota) {
    page.write_name_and_namespace(&quota.metadata);
    let scopes = quota.spec.as_ref().map(|spec| items(&spec.scopes)).unwrap_or_default();
    if !scopes.is_empty() {
        put!(page, 0, "Scopes:\t{}", scopes.join(", "));
    }
    write_quota_table(page, 0, quota);
}

fn write_quota_table(page: &mut Page, level: usize, quota: ResourceQuota) {
    let status = quota.status.unwrap_or_default();
    page.write_table_header(level, "Resource\tUsed\tHard");
    for (resource, hard) in status.hard.unwrap_or_default() {
        let used = quantity_of(&status.used, &resource).unwrap_or("0");
        put!(page, level, "{resource}\t{used}\t{}", hard.0);
    }
}

pub(super) fn describe_limit_range(page: &mut Page, range: LimitRange) {
    page.write_name_and_namespace(&range.metadata);
    write_limit_table(page, 0, range);
}

fn write_limit_table(page: &mut Page, level: usize, range: LimitRange) {
    page.write_table_header(
        level,
        "Type\tResource\tMin\tMax\tDefault Request\tDefault Limit\tMax Limit/Request Ratio",
    );
    for limit in range.spec.unwrap_or_default().limits {
        let columns = [
            &limit.min,
            &limit.max,
            &limit.default_request,
            &limit.default,
            &limit.max_limit_request_ratio,
        ];
        let mut resources: Vec<&String> =
            columns.into_iter().flatten().flat_map(|column| column.keys()).collect();
        resources.sort();
        resources.dedup();
        for resource in resources {
            let cells = columns.map(|column| quantity_of(column, resource).unwrap_or("-"));
            put!(page, level, "{}\t{resource}\t{}", limit.type_, cells.join("\t"));
        }
    }
}

pub(super) fn describe_role(page: &mut Page, role: Role) {
    page.write_name(&role.metadata);
    page.write_labels_and_annotations(&role.metadata);
    put!(page, 0, "PolicyRule:");
    page.write_table_header(1, "Resources\tNon-Resource URLs\tResource Names\tVerbs");
    for row in policy_rule_rows(items(&role.rules)) {
        put!(page, 1, "{}", row.join("\t"));
    }
}

/// Converts RBAC rules into sorted table rows, with one row for each resource or non-resource URL.
pub(crate) fn policy_rule_rows(rules: &[PolicyRule]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for rule in rules {
        let names = bracketed(items(&rule.resource_names));
        let verbs = bracketed(&rule.verbs);
        for url in items(&rule.non_resource_urls) {
            rows.push(vec![String::new(), format!("[{url}]"), "[]".into(), verbs.clone()]);
        }
        for group in items(&rule.api_groups) {
            let suffix = if group.is_empty() { String::new() } else { format!(".{group}") };
            for resource in items(&rule.resources) {
                // The group comes before the subresource, as in `deployments.apps/scale`.
                let mut resource = resource.clone();
                resource.insert_str(resource.find('/').unwrap_or(resource.len()), &suffix);
                rows.push(vec![resource, "[]".into(), names.clone(), verbs.clone()]);
            }
        }
    }
    rows.sort();
    rows
}

pub(super) fn describe_role_binding(page: &mut Page, binding: RoleBinding) {
    page.write_name(&binding.metadata);
    page.write_labels_and_annotations(&binding.metadata);
    put!(page, 0, "Role:");
    put!(page, 1, "Kind:\t{}", binding.role_ref.kind);
    put!(page, 1, "Name:\t{}", binding.role_ref.name);
    put!(page, 0, "Subjects:");
    page.write_table_header(1, "Kind\tName\tNamespace");
    for subject in items(&binding.subjects) {
        put!(page, 1, "{}\t{}\t{}", subject.kind, subject.name, text(&subject.namespace));
    }
}
