//! Defaults, validation and table columns of the Node kind, which describes a machine that runs
//! pods.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{Node, Taint};
use serde_json::Value;

use crate::catalogue::subresources::{PROXY_VERBS, new_subresource, status_subresource};
use crate::catalogue::{InitialStatus, Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, json, list, or_default, text};
use crate::kinds::core::pod::resources;
use crate::kinds::core::pod::scheduling::TAINT_EFFECTS;
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;
use crate::validation::meta;
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Node",
    plural: "nodes",
    singular: "node",
    warn: Some(warnings::node),
    short_names: &["no"],
    namespaced: false,
    subresources: &[
        new_subresource("proxy", "NodeProxyOptions", "", "v1", PROXY_VERBS),
        status_subresource("Node", "", "v1"),
    ],
    behaviour: &Typed::<Node> {
        default: Some(set_defaults),
        prepare: Some(prepare),
        rules: Rules { initial_status: InitialStatus::Given, ..Rules::STATUS },
        printer: &PRINTER,
        selectable: &["spec.unschedulable"],
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// Fills in the defaults of a Node. The allocatable resources default to the node's capacity.
///
/// `podCIDR` must be the first entry of `podCIDRs`. If the two fields disagree, `podCIDR` replaces
/// the list.
fn set_defaults(node: &mut Node) {
    if let Some(spec) = &mut node.spec {
        let first = list(&spec.pod_cidrs).first().map(String::as_str);
        match text(&spec.pod_cidr) {
            "" => spec.pod_cidr = first.map(str::to_owned),
            cidr if first != Some(cidr) => spec.pod_cidrs = Some(vec![cidr.to_owned()]),
            _ => {}
        }
    }
    if let Some(status) = &mut node.status {
        resources::round_up_to_millis([&mut status.capacity, &mut status.allocatable]);
        if status.allocatable.is_none() {
            status.allocatable.clone_from(&status.capacity);
        }
    }
}

/// Drops the fields for dynamic kubelet configuration, because Kubernetes has removed that feature.
fn prepare(node: &mut Node) {
    node.spec.iter_mut().for_each(|spec| spec.config_source = None);
    node.status.iter_mut().for_each(|status| status.config = None);
}

/// Drops the fields for dynamic kubelet configuration from an updated Node, unless the stored Node
/// already has those fields.
pub(crate) fn prepare_update(new: &mut Value, old: &Value) {
    for (part, field) in [("spec", "configSource"), ("status", "config")] {
        if let Some(Value::Object(new_part)) = new.get_mut(part)
            && old[part].get(field).is_none()
        {
            new_part.remove(field);
        }
    }
}

impl Validate for Node {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    fn validate(errors: &mut Errors, node: &Self) {
        let path = Path::root("spec");
        if let Some(spec) = &node.spec {
            validate_taints(errors, list(&spec.taints), &path.child("taints"));
            let cidrs_path = path.child("podCIDRs");
            for (index, cidr) in list(&spec.pod_cidrs).iter().enumerate() {
                errors.check_format(&cidrs_path.index(index), cidr, names::cidr);
            }
            if !names::has_at_most_one_per_ip_family(list(&spec.pod_cidrs)) {
                let detail = "may specify no more than one CIDR for each IP family";
                errors.invalid(&cidrs_path, json(list(&spec.pod_cidrs)), detail);
            }
        }
        validate_json_annotations(errors, node);
        let Some(status) = &node.status else { return };
        let path = Path::root("status");
        for (field, amounts) in
            [("capacity", &status.capacity), ("allocatable", &status.allocatable)]
        {
            let path = path.child(field);
            for (name, quantity) in amounts.iter().flatten() {
                resources::validate_resource_quantity(errors, name, quantity, &path.child(name));
            }
        }
        let addresses_path = path.child("addresses");
        let mut seen = HashSet::new();
        for (index, address) in list(&status.addresses).iter().enumerate() {
            if !seen.insert((&address.type_, &address.address)) {
                errors.duplicate(&addresses_path.index(index), json(address));
            }
        }
    }

    /// Checks an update of a Node. A pod CIDR cannot change after it is set. An update may add a
    /// CIDR of the other IP family, so that a running cluster can become dual-stack.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        let path = Path::root("spec");
        let old_cidrs = list(&old.pod_cidrs);
        let new_cidrs = list(&new.pod_cidrs);
        if !new_cidrs.starts_with(old_cidrs) {
            let detail = "node updates may not change podCIDR except from \"\" to valid";
            errors.forbidden(&path.child("podCIDRs"), detail);
        }
        if new.external_id != old.external_id {
            errors.forbidden(&path.child("externalID"), "may not be updated");
        }
        if !text(&old.provider_id).is_empty() && new.provider_id != old.provider_id {
            let detail = "node updates may not change providerID except from \"\" to valid";
            errors.forbidden(&path.child("providerID"), detail);
        }
    }
}

/// Checks the Node's two alpha annotations whose values are JSON: `taints` and `preferAvoidPods`.
fn validate_json_annotations(errors: &mut Errors, node: &Node) {
    const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
    const PREFER_AVOID_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";
    let path = Path::root("metadata.annotations");
    let parse_annotation = |key: &str| {
        let text = node.metadata.annotations.as_ref()?.get(key).filter(|text| !text.is_empty())?;
        Some(serde_json::from_str::<Value>(text))
    };
    match parse_annotation(TAINTS).map(|json| skiff_codec::decode::<Option<Vec<Taint>>>(&json?)) {
        Some(Ok(decoded_taints)) => {
            validate_taints(errors, list(&decoded_taints), &path.child(TAINTS))
        }
        Some(Err(error)) => errors.invalid(&path, TAINTS, error.to_string()),
        None => {}
    }
    let has_controller =
        |entry: &Value| entry["podSignature"]["podController"]["controller"] == true;
    let is_valid = |json: Value| {
        json.is_object() && items(&json["preferAvoidPods"]).iter().all(has_controller)
    };
    if parse_annotation(PREFER_AVOID_PODS).is_some_and(|json| !json.is_ok_and(is_valid)) {
        errors.invalid(
            &path,
            PREFER_AVOID_PODS,
            "must be a JSON object whose entries point to controllers",
        );
    }
}

/// Checks the taints of a node. No two taints may have both the same key and the same effect.
fn validate_taints(errors: &mut Errors, taints: &[Taint], path: &Path<'_>) {
    let mut seen = HashSet::new();
    for (index, taint) in taints.iter().enumerate() {
        let path = path.index(index);
        meta::label_key(errors, &taint.key, &path.child("key"));
        let value = text(&taint.value);
        errors.check_format(&path.child("value"), value, names::label_value);
        errors.required_one_of(&path.child("effect"), Some(&taint.effect), &TAINT_EFFECTS);
        if !seen.insert((taint.key.as_str(), taint.effect.as_str())) {
            errors.duplicate(&path, json(taint));
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Status", "Whether the node is ready and takes pods."),
        Column::text("Roles", "Roles, from the node's labels."),
        AGE,
        Column::text("Version", "Version of the node's agent."),
        Column::text_for_wide_output("Internal-IP", "Address inside the cluster."),
        Column::text_for_wide_output("External-IP", "Address outside the cluster."),
        Column::text_for_wide_output("OS-Image", "Operating system."),
        Column::text_for_wide_output("Kernel-Version", "Kernel."),
        Column::text_for_wide_output("Container-Runtime", "Container engine and its version."),
    ],
    row: |object, now| {
        let info = &object["status"]["nodeInfo"];
        let address = |kind: &str| {
            let entry =
                items(&object["status"]["addresses"]).iter().find(|entry| entry["type"] == kind);
            entry.map_or(NONE, |address| table::text_or(&address["address"], NONE))
        };
        vec![
            table::name(object),
            format_node_status(object).into(),
            format_node_roles(object).into(),
            table::age(object, now),
            table::text_or(&info["kubeletVersion"], "").into(),
            address("InternalIP").into(),
            address("ExternalIP").into(),
            table::text_or(&info["osImage"], "<unknown>").into(),
            table::text_or(&info["kernelVersion"], "<unknown>").into(),
            table::text_or(&info["containerRuntimeVersion"], "<unknown>").into(),
        ]
    },
};

fn format_node_status(node: &Value) -> String {
    let mut status = match table::condition(node, "Ready") {
        Some(condition) if condition["status"] == "True" => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };
    if node["spec"]["unschedulable"] == true {
        status.push_str(",SchedulingDisabled");
    }
    status
}

fn format_node_roles(node: &Value) -> String {
    let mut roles: Vec<&str> = Vec::new();
    for (label, value) in node["metadata"]["labels"].as_object().into_iter().flatten() {
        let value = value.as_str().unwrap_or("");
        match label.strip_prefix("node-role.kubernetes.io/") {
            Some(role) if !role.is_empty() => roles.push(role),
            _ if label == "kubernetes.io/role" && !value.is_empty() => roles.push(value),
            _ => {}
        }
    }
    roles.sort_unstable();
    roles.dedup();
    if roles.is_empty() { NONE.to_owned() } else { roles.join(",") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn nodes() {
        let kind = Kind::<Node> {
            minimal: json!({"metadata": {"name": "n1"}, "status": {"capacity": {"cpu": "2", "pods": "110"}}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/spec",
                json!({"taints": [{"key": "a", "effect": "x"}, {"key": "a", "effect": "NoSchedule"}, {"key": "a", "effect": "NoSchedule"}]}),
                &["spec.taints[0].effect: NotSupported", "spec.taints[2]: Duplicate"],
            ),
            ("/spec", json!({"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.1.0.0/24"]}), &[]),
            ("/spec", json!({"podCIDR": "x", "podCIDRs": ["x"]}), &["spec.podCIDRs[0]: Invalid"]),
            ("/status/capacity/cpu", json!("-1"), &["status.capacity.cpu: Invalid", "status.allocatable.cpu: Invalid"]),
        ]);
        kind.assert_update_cases_from(
            &[("/spec", json!({"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]}))],
            Part::Main,
            &[(
                "/spec",
                json!({"podCIDR": "10.0.1.0/24", "podCIDRs": ["10.0.1.0/24"]}),
                &["spec.podCIDRs: Forbidden: node updates may not change podCIDR except from \"\" to valid"],
            )],
        );
    }

    #[test]
    fn pod_cidr_cannot_change_by_either_field() {
        let update = |new: &str| {
            let node = |cidr: &str| -> Node {
                let node = json!({"metadata": {"name": "n1"}, "spec": {"podCIDR": cidr}});
                Kind { minimal: node, default: set_defaults }.object_with_changes(&[])
            };
            node(new).errors_of_update(&node("10.0.0.0/24"), Part::Main).len()
        };
        assert_eq!(update("10.0.0.0/24"), 0);
        assert_eq!(update("10.0.1.0/24"), 1);
    }

    #[test]
    fn prints_columns() {
        let cases = [
            (
                json!({"metadata": {"name": "x", "creationTimestamp": "2026-01-02T00:05:00Z", "labels": {"node-role.kubernetes.io/control-plane": "", "kubernetes.io/role": "a"}},
                    "spec": {"unschedulable": true}, "status": {"conditions": [{"type": "Ready", "status": "True"}], "nodeInfo": {"kubeletVersion": "v1.35.0"}}}),
                "x | Ready,SchedulingDisabled | a,control-plane | 5m | v1.35.0",
            ),
            (
                json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}),
                "x | NotReady | <none> | 5m | ",
            ),
        ];
        for (object, expected) in cases {
            assert_eq!(row(&ENTRY, object), expected);
        }
    }
}
