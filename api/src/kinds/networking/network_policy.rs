//! The kind NetworkPolicy, which specifies the traffic that is allowed to and from pods.

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::NETWORKING;
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, json, list, or_default, set_default_if_none};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::meta::label_selector;
use crate::validation::names;
use crate::warnings;

/// The maximum size of a NetworkPolicy, as counted by [`count_rules_ports_and_selectors`]. Each
/// counted part becomes an nftables rule. New pods of all namespaces must wait while a node loads
/// these rules.
const MAX_SIZE: usize = 5_000;

pub(crate) const ENTRY: Resource = Resource {
    kind: "NetworkPolicy",
    plural: "networkpolicies",
    singular: "networkpolicy",
    warn: Some(warnings::network_policy),
    short_names: &["netpol"],
    behaviour: &Typed::<NetworkPolicy> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..NETWORKING
};

/// Sets the defaults of a NetworkPolicy. `policyTypes` defaults to `Ingress`, plus `Egress` if the
/// policy has egress rules.
fn set_defaults(policy: &mut NetworkPolicy) {
    // The spec can be missing, because decoding removes a spec that contains only
    // `podSelector: {}`.
    let spec = policy.spec.get_or_insert_default();
    if spec.policy_types.as_ref().is_none_or(Vec::is_empty) {
        let mut types = vec!["Ingress".to_owned()];
        if spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()) {
            types.push("Egress".to_owned());
        }
        spec.policy_types = Some(types);
    }
    let ingress = spec.ingress.iter_mut().flatten().filter_map(|rule| rule.ports.as_mut());
    let egress = spec.egress.iter_mut().flatten().filter_map(|rule| rule.ports.as_mut());
    for port in ingress.chain(egress).flatten() {
        set_default_if_none(&mut port.protocol, "TCP".to_owned());
    }
}

impl Validate for NetworkPolicy {
    fn validate(errors: &mut Errors, policy: &Self) {
        validate_spec(errors, &or_default(&policy.spec));
    }
}

fn validate_spec(errors: &mut Errors, spec: &NetworkPolicySpec) {
    label_selector(errors, spec.pod_selector.as_ref(), &SPEC.child("podSelector"));
    let size = count_rules_ports_and_selectors(spec);
    if size > MAX_SIZE {
        let detail = format!(
            "has {size} rules, ports and selectors in total, but at most {MAX_SIZE} are allowed \
             in one NetworkPolicy; use port ranges or fewer rules"
        );
        return errors.forbidden(&SPEC, detail);
    }
    let path = SPEC.child("ingress");
    for (index, rule) in list(&spec.ingress).iter().enumerate() {
        let path = path.index(index);
        validate_ports(errors, list(&rule.ports), &path.child("ports"));
        validate_peers(errors, list(&rule.from), &path.child("from"));
    }
    let path = SPEC.child("egress");
    for (index, rule) in list(&spec.egress).iter().enumerate() {
        let path = path.index(index);
        validate_ports(errors, list(&rule.ports), &path.child("ports"));
        validate_peers(errors, list(&rule.to), &path.child("to"));
    }
    let types = list(&spec.policy_types);
    let path = SPEC.child("policyTypes");
    if types.len() > 2 {
        let detail = "may not specify more than two policyTypes";
        errors.invalid(&path, json(types), detail);
    } else {
        for (index, kind) in types.iter().enumerate() {
            errors.one_of(&path.index(index), Some(kind), &["Egress", "Ingress"]);
        }
    }
}

/// Returns the total number of rules, ports and selector peers in a NetworkPolicy. Peers with an
/// `ipBlock` are not counted, because they share one nftables set.
fn count_rules_ports_and_selectors(spec: &NetworkPolicySpec) -> usize {
    let ingress = list(&spec.ingress).iter().map(|rule| (&rule.ports, &rule.from));
    let egress = list(&spec.egress).iter().map(|rule| (&rule.ports, &rule.to));
    let sizes = ingress.chain(egress).map(|(ports, peers)| {
        1 + list(ports).len() + list(peers).iter().filter(|peer| peer.ip_block.is_none()).count()
    });
    sizes.sum()
}

fn validate_ports(errors: &mut Errors, ports: &[NetworkPolicyPort], path: &Path<'_>) {
    for (index, port) in ports.iter().enumerate() {
        let path = path.index(index);
        let protocol = port.protocol.as_deref();
        errors.one_of(&path.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
        let end_path = path.child("endPort");
        match (&port.port, port.end_port) {
            (None, Some(end)) => {
                errors.invalid(&end_path, end, "may not be specified when `port` is not specified");
            }
            (Some(IntOrString::String(name)), end) => {
                errors.check_format(&path.child("port"), name, names::port_name);
                if let Some(end) = end {
                    let detail = "may not be specified when `port` is non-numeric";
                    errors.invalid(&end_path, end, detail);
                }
            }
            (Some(IntOrString::Int(start)), end) => {
                errors.in_range(&path.child("port"), *start, 1, 65535);
                if let Some(end) = end {
                    if end < *start {
                        let detail = "must be greater than or equal to `port`";
                        errors.invalid(&end_path, end, detail);
                    }
                    errors.in_range(&end_path, end, 1, 65535);
                }
            }
            (None, None) => {}
        }
    }
}

fn validate_peers(errors: &mut Errors, peers: &[NetworkPolicyPeer], path: &Path<'_>) {
    for (index, peer) in peers.iter().enumerate() {
        let path = path.index(index);
        let has_selector = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
        label_selector(errors, peer.pod_selector.as_ref(), &path.child("podSelector"));
        label_selector(errors, peer.namespace_selector.as_ref(), &path.child("namespaceSelector"));
        if let Some(block) = &peer.ip_block {
            validate_ip_block(errors, block, &path.child("ipBlock"));
            if has_selector {
                let detail = "may not specify both ipBlock and another peer";
                errors.forbidden(&path, detail);
            }
        } else if !has_selector {
            errors.required(&path, "must specify a peer");
        }
    }
}

fn validate_ip_block(errors: &mut Errors, block: &IPBlock, path: &Path<'_>) {
    let cidr_path = path.child("cidr");
    if block.cidr.is_empty() {
        errors.required(&cidr_path, "");
        return;
    }
    errors.check_format(&cidr_path, &block.cidr, names::cidr);
    let Some(network) = names::parse_cidr(&block.cidr) else { return };
    let (_, prefix_length) = network;
    let path = path.child("except");
    for (index, except) in list(&block.except).iter().enumerate() {
        let path = path.index(index);
        errors.check_format(&path, except, names::cidr);
        let Some((except_address, except_prefix_length)) = names::parse_cidr(except) else {
            continue;
        };
        // Each address range in `except` must be a smaller part of the range in `cidr`. So the
        // `except` range must have a longer prefix, and its address must lie inside `cidr`.
        let is_strict_subset = except_prefix_length > prefix_length
            && names::parse_cidr(&format!("{except_address}/{prefix_length}")) == Some(network);
        if !is_strict_subset {
            let detail = format!("must be a strict subset of `cidr` {}", block.cidr);
            errors.invalid(&path, except.as_str(), detail);
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("Pod-Selector", "Labels of the pods it is about."), AGE],
    row: |object, now| {
        vec![
            table::name(object),
            table::format_selector(&object["spec"]["podSelector"]).into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn defaults_policy_types() {
        let cases = [
            (json!(null), json!(["Ingress"])),
            (json!({"podSelector": {}}), json!(["Ingress"])),
            (json!({"podSelector": {}, "egress": [{}]}), json!(["Ingress", "Egress"])),
            (json!({"podSelector": {}, "egress": []}), json!(["Ingress"])),
            (json!({"podSelector": {}, "policyTypes": ["Egress"]}), json!(["Egress"])),
        ];
        for (spec, expected) in cases {
            let mut policy: NetworkPolicy = serde_json::from_value(json!({"spec": spec})).unwrap();
            set_defaults(&mut policy);
            let spec = serde_json::to_value(policy.spec).unwrap();
            assert_eq!(spec["policyTypes"], expected, "{spec}");
        }
    }

    #[test]
    fn validation() {
        let kind = Kind::<NetworkPolicy> {
            minimal: json!({
                "metadata": {"name": "p", "namespace": "dev"},
                "spec": {"podSelector": {}, "ingress": [{
                    "from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}],
                    "ports": [{"port": 80}],
                }]},
            }),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/ingress/0/from", json!([{}]), &["spec.ingress[0].from[0]: Required: must specify a peer"]),
            (
                "/spec/ingress/0/from",
                json!([{"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16", "10.0.0.0/8"]}}]),
                &[
                    "spec.ingress[0].from[0]: Forbidden: may not specify both ipBlock",
                    "spec.ingress[0].from[0].ipBlock.except[0]: Invalid: must be a strict subset \
                     of `cidr` 10.0.0.0/8",
                    "spec.ingress[0].from[0].ipBlock.except[1]: Invalid: must be a strict subset",
                ],
            ),
            (
                "/spec/egress",
                json!([{"ports": [{"port": 80, "endPort": 70}, {"endPort": 1}, {"port": "x", "endPort": 1}]}]),
                &[
                    "spec.egress[0].ports[0].endPort: Invalid: must be greater than or equal to \
                     `port`",
                    "spec.egress[0].ports[1].endPort: Invalid: may not be specified when `port` \
                     is not",
                    "spec.egress[0].ports[2].endPort: Invalid: may not be specified when `port` \
                     is non-numeric",
                ],
            ),
            ("/spec/ingress", json!(vec![json!({}); 5_001]), &["spec: Forbidden: has 5001 rules"]),
            ("/spec/policyTypes", json!(["x"]), &["spec.policyTypes[0]: NotSupported"]),
        ]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"podSelector": {}}});
        assert_eq!(row(&ENTRY, object), "x | <none> | 5m");
    }
}
