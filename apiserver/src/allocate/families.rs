//! Chooses the IP families of a Service from `ipFamilyPolicy`, `ipFamilies`,
//! `clusterIPs` and the families of the cluster.
//!
//! The first family and its address never change. The second family is added or removed when the
//! policy changes. A headless Service without a selector may have any family, because the user
//! writes its endpoints.

use std::net::IpAddr;

use serde_json::{Value, json};
use skiff_api::catalogue::FieldError;
use skiff_api::untyped::Place as _;
use skiff_util::ip::{Cidrs, Family};

use super::{cluster_ips, strings_in_array};
use crate::error::invalid_field;

/// Chooses the IP families for a Service's validated `spec`. `old` is the stored spec, or null for
/// a new Service.
pub(super) fn plan_ip_families(
    spec: &Value,
    old: &Value,
    cluster: Cidrs,
) -> Result<Vec<Family>, Vec<FieldError>> {
    let mut errors = Vec::new();
    let policy = spec["ipFamilyPolicy"].as_str().unwrap_or("SingleStack");
    let wrong_policy = |why| invalid_field("spec.ipFamilyPolicy", json!(policy), why);
    let mut families = listed_ip_families(spec);
    let old_families = listed_ip_families(old);
    let ips = cluster_ips(spec);
    let old_ips = cluster_ips(old);
    // If an update changes none of the fields about IP families and addresses, accept it without
    // further checks. The stored Service may fail today's checks, for example because the cluster's
    // IP families have changed. Updates of its status or finalizers must still succeed. As a
    // result, a `PreferDualStack` Service keeps its single family when the cluster gains a second
    // family.
    let is_same = |field: &&str| spec[field] == old[field];
    if !old_ips.is_empty()
        && !families.is_empty()
        && ADDRESS_FIELDS.iter().all(is_same)
        && (ips != ["None"] || is_same(&"selector"))
    {
        return Ok(families);
    }

    let is_single_stack = policy == "SingleStack";
    if !is_single_stack && (ips.len() < old_ips.len() || families.len() < old_families.len()) {
        errors.push(wrong_policy("must be 'SingleStack' to release the secondary IP family"));
    }
    if ips.get(1).zip(old_ips.get(1)).is_some_and(|(new, old)| new != old) {
        errors.push(invalid_field("spec.clusterIPs[1]", json!(ips), "may not change once set"));
    }
    for (index, ip) in ips.iter().enumerate() {
        let Ok(family) = ip.parse::<IpAddr>().map(Family::of) else { continue };
        let expected = families.get(index).copied().or(families.first().map(|first| first.other()));
        if let Some(expected) = expected.filter(|expected| *expected != family) {
            let why = format!("expected an {expected} value as indicated by `ipFamilies[{index}]`");
            errors.push(invalid_field(&format!("spec.clusterIPs[{index}]"), json!(ip), &why));
        } else if index == families.len() {
            families.push(family);
        }
    }
    if is_single_stack && families.len() > 1 {
        errors.push(wrong_policy(
            "must be 'RequireDualStack' or 'PreferDualStack' for two IP families",
        ));
    }

    let has_selector = spec["selector"].as_object().is_some_and(|selector| !selector.is_empty());
    let may_have = |family| (ips == ["None"] && !has_selector) || cluster.get(family).is_some();
    let may_have_both = Family::ALL.into_iter().all(may_have);
    if policy == "RequireDualStack" && !may_have_both {
        errors.push(wrong_policy("this cluster is not configured for dual-stack services"));
    }
    for (index, family) in families.iter().enumerate().filter(|(_, family)| !may_have(**family)) {
        let field = format!("spec.ipFamilies[{index}]");
        let why = "not configured on this cluster";
        errors.push(invalid_field(&field, json!(family.as_str()), why));
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let first = families.first().copied().unwrap_or(cluster.family());
    Ok(if may_have_both && !is_single_stack { vec![first, first.other()] } else { vec![first] })
}

/// The fields of a Service's spec that determine its IP families and cluster IPs.
const ADDRESS_FIELDS: [&str; 4] = ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"];

/// Completes the update of a Service's spec. Copies the omitted IP families and addresses from the
/// old spec. Drops the second family if the policy has become `SingleStack`.
pub(super) fn carry_over_address_fields(spec: &mut Value, old: &Value) {
    let is_omitted = |value: &Value| value.is_null() || *value == json!([]);
    for field in ADDRESS_FIELDS {
        // Do not copy the old `clusterIPs` if `clusterIP` has changed. The two fields would then
        // disagree. The user would get a validation error about a field that they did not send.
        let may_copy = field != "clusterIPs" || spec["clusterIP"] == old["clusterIP"];
        if let Some(value) = old.get(field)
            && may_copy
            && (is_omitted(&spec[field]) || (field == "clusterIP" && spec[field] == ""))
        {
            spec.put(&[field], value.clone());
        }
    }
    if spec["ipFamilyPolicy"] == "SingleStack" {
        for field in ["clusterIPs", "ipFamilies"] {
            if spec[field] == old[field]
                && let Some(Value::Array(list)) = spec.get_mut(field)
            {
                list.truncate(1);
            }
        }
    }
}

fn listed_ip_families(spec: &Value) -> Vec<Family> {
    let parse = |name| Family::ALL.into_iter().find(|family| family.as_str() == name);
    strings_in_array(&spec["ipFamilies"]).into_iter().filter_map(parse).collect()
}
