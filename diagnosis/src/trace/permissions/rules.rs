//! Compares one rule of a role with a request, and lists what the rule lacks.

use k8s_openapi::api::rbac::v1::PolicyRule;
use skiff_api::catalogue;

use super::ForbiddenRequest;
use crate::names::nearest;
use crate::trace::correction::Correction;

/// Returns whether `rule` allows `request`.
pub(super) fn covers(rule: &PolicyRule, request: &ForbiddenRequest) -> bool {
    let names = items(&rule.resource_names);
    includes(&rule.verbs, &request.verb)
        && includes(items(&rule.api_groups), &request.group)
        && includes(items(&rule.resources), &request.resource)
        && (names.is_empty() || names.contains(&request.name))
}

/// Returns whether `rule` allows all verbs, all resources or all API groups.
pub(super) fn has_wildcard(rule: &PolicyRule) -> bool {
    let lists = [rule.verbs.as_slice(), items(&rule.resources), items(&rule.api_groups)];
    lists.into_iter().any(|list| includes(list, "*"))
}

/// Lists the changes after which `rule` allows `request`. The list is empty if the rule already
/// allows the request, or if the rule is about an unrelated resource.
pub(super) fn changes_to_cover(rule: &PolicyRule, request: &ForbiddenRequest) -> Vec<String> {
    let ForbiddenRequest { verb, resource, group, name, .. } = request;
    let mut changes = Vec::new();

    let resources = items(&rule.resources);
    if !includes(resources, resource) {
        let parent = resource.split_once('/').map(|(parent, _)| parent);
        if let Some(parent) = parent.filter(|parent| includes(resources, parent)) {
            changes
                .push(format!("add {resource} to resources, because {parent} does not include it"));
        } else if let Some(wrong) = resources.iter().find(|wrong| is_meant_as(wrong, resource)) {
            changes.push(format!("change the resource from {wrong} to {resource}"));
        } else {
            return changes;
        }
    }

    let groups = items(&rule.api_groups);
    if !includes(groups, group) {
        // The rule's other resources may need the groups that the rule has now.
        changes.push(match resources.len() {
            1 => format!("change apiGroups from {groups:?} to [{group:?}]"),
            _ => format!("add {group:?} to apiGroups, which has only {groups:?}"),
        });
    }

    if !includes(&rule.verbs, verb) {
        changes.push(format!("add {verb} to verbs, which has only {}", rule.verbs.join(", ")));
    }

    let names = items(&rule.resource_names);
    if !names.is_empty() && !names.contains(name) {
        let allowed = names.join(", ");
        changes.push(match name.as_str() {
            "" => format!("remove resourceNames ({allowed}), because the request names no object"),
            _ => format!("add {name} to resourceNames, which has only {allowed}"),
        });
    }
    changes
}

/// Lists the corrections of a rule that names a built-in resource with a wrong spelling or in a
/// wrong API group. Such a rule allows nothing, whatever the request is.
pub(super) fn changes_to_name_real_resources(rule: &PolicyRule) -> Vec<String> {
    let groups = items(&rule.api_groups);
    // The group of a custom resource contains a dot. Its resources are not known here.
    let is_custom = |group: &String| {
        group.contains('.') && catalogue::all().all(|real| real.group != group.as_str())
    };
    if groups.iter().any(is_custom) {
        return Vec::new();
    }

    let mut changes = Vec::new();
    for resource in items(&rule.resources) {
        let with_name = || catalogue::all().filter(|real| real.plural == resource.as_str());
        let is_valid = with_name().any(|real| includes(groups, real.group));
        if let Some(real) = with_name().next().filter(|_| !is_valid) {
            changes.push(format!(
                "add {:?} to apiGroups, because {resource} are not in {groups:?}",
                real.group
            ));
        } else if let Some(real) = nearest(resource, catalogue::all().map(|real| real.plural))
            && is_meant_as(resource, real)
        {
            changes.push(format!("change the resource from {resource} to {real}"));
        }
    }
    changes
}

/// Says what a rule allows, such as `get, list on pods`.
pub(super) fn describe(rule: &PolicyRule) -> String {
    format!("{} on {}", rule.verbs.join(", "), items(&rule.resources).join(", "))
}

/// Returns whether `written` is not a real resource, but a wrong spelling of the resource `real`.
fn is_meant_as(written: &str, real: &str) -> bool {
    // A resource with a subresource, such as `pods/log`, is not a wrong spelling of `pods`.
    let has_same_form = written.contains('/') == real.contains('/');
    let is_built_in = catalogue::all().any(|resource| resource.plural == written);
    let is_mistyped = nearest(written, [real]).is_some();
    let is_shortened =
        !written.contains('/') && Correction::find_similar(written, [real]).is_some();
    has_same_form && !is_built_in && (is_mistyped || is_shortened)
}

fn includes(allowed: &[String], value: &str) -> bool {
    allowed.iter().any(|item| item == value || item == "*")
}

fn items(list: &Option<Vec<String>>) -> &[String] {
    list.as_deref().unwrap_or_default()
}
