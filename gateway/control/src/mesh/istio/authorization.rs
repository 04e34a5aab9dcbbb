//! Translates AuthorizationPolicies.
//!
//! A condition that cannot be checked counts against the caller: it fails in an ALLOW rule, and
//! holds in a DENY rule. A mistake outside the rules closes the pods that may have been meant.

use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::Policy;
use skiff_gateway::table::traffic::{Attribute, Authorization, Rule};
use skiff_mesh_identity::directory::Workload;

use super::fields::{ROOT_NAMESPACE, Report};
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::Reader;
use crate::mesh::attachment::{Selector, selector, selects};

/// A field, its negation, and the key of the same condition in `when`.
type Field = (&'static str, &'static str, &'static str);

const SOURCE: &[Field] = &[
    ("principals", "notPrincipals", "source.principal"),
    ("serviceAccounts", "notServiceAccounts", "source.serviceAccount"),
    ("namespaces", "notNamespaces", "source.namespace"),
    ("ipBlocks", "notIpBlocks", "source.ip"),
    ("requestPrincipals", "notRequestPrincipals", "request.auth.principal"),
];
const OPERATION: &[Field] = &[
    ("hosts", "notHosts", "request.headers[:authority]"),
    ("ports", "notPorts", "destination.port"),
    ("methods", "notMethods", "request.headers[:method]"),
    ("paths", "notPaths", "request.url_path"),
];

/// A policy with the pods that it guards.
pub(super) struct Guard {
    /// `None` for the whole mesh.
    namespace: Option<Arc<str>>,
    selectors: Vec<Selector>,
    pub(super) policy: Arc<Policy>,
}

impl Guard {
    pub(super) fn covers(&self, pod: &Workload) -> bool {
        self.namespace.as_deref().is_none_or(|own| own == pod.namespace)
            && self.selectors.iter().any(|selector| selects(selector, pod))
    }
}

pub(super) fn plan(reader: &Reader<'_>, object: &Value, report: &mut Report) -> Option<Guard> {
    let (key, spec) = (reader.subject, &object["spec"]);
    let dry_run = object["metadata"]["annotations"]["istio.io/dry-run"].text();
    if dry_run.eq_ignore_ascii_case("true") || spec["action"] == "AUDIT" {
        let field =
            if spec["action"] == "AUDIT" { "spec.action AUDIT" } else { "istio.io/dry-run" };
        report.unsupported(field, "the policy is neither enforced nor logged");
        return None;
    }
    if spec["action"] == "CUSTOM" || !spec["provider"].is_null() {
        report.unsupported(
            "spec.action CUSTOM with spec.provider",
            "the requests that its rules match are denied; use externalAuth in a TrafficPolicy",
        );
    }
    let allows = matches!(spec["action"].text(), "" | "ALLOW") && spec["provider"].is_null();
    let mut rules = Rules { namespace: &key.namespace, allows, report };
    let all = spec["rules"].list().iter().enumerate();
    let rules =
        all.map(|(index, rule)| rules.rule(rule, &format!("spec.rules[{index}]"))).collect();

    let targets = Vec::from_iter(spec["targetRefs"].list().iter().chain(spec.get("targetRef")));
    let selectors = selectors(reader, spec, &targets, report);
    let is_closed =
        report.has_unknown("spec", "the selected pods refuse everything") || selectors.is_none();
    let mut policy = Policy { name: key.to_string(), ..Policy::default() };
    policy.traffic_mut().access.authorization = Some(match allows {
        _ if is_closed => Authorization { deny: vec![Rule::All(Vec::new())], allow: None },
        true => Authorization { deny: Vec::new(), allow: Some(rules) },
        false => Authorization { deny: rules, allow: None },
    });
    let is_global =
        &*key.namespace == ROOT_NAMESPACE && targets.iter().all(|it| it["kind"] == "GatewayClass");
    Some(Guard {
        namespace: (!is_global).then(|| key.namespace.clone()),
        selectors: selectors.unwrap_or_else(|| vec![Selector::new()]),
        policy: Arc::new(policy),
    })
}

/// The selectors of the guarded pods; `None` if a target does not tell them.
fn selectors(
    reader: &Reader<'_>,
    spec: &Value,
    targets: &[&Value],
    report: &mut Report,
) -> Option<Vec<Selector>> {
    let own = selector(&spec["selector"]["matchLabels"]);
    if own.values().any(|value| value.ends_with("ingressgateway")) {
        let advice = "it does not guard Skiff's gateway; attach a TrafficPolicy to the Gateway";
        report.unsupported("spec.selector for an ingress gateway", advice);
    }
    let mut all = Vec::from_iter((targets.is_empty() || !own.is_empty()).then_some(own));
    let namespace = &*reader.subject.namespace;
    for target in targets {
        let key = Key::new(Kind::Service, namespace, target["name"].text());
        let selector = reader.get(&key).map(|service| selector(&service["spec"]["selector"]));
        let is_local = ["", namespace].contains(&target["namespace"].text());
        if target["kind"] != "Service" || !is_local || selector == Some(Selector::new()) {
            report.unsupported(
                &format!("spec.targetRefs to {} {}", target["kind"].text(), key.name),
                "all pods in the policy's reach refuse everything; use spec.selector, or a \
                 Service with a selector in this namespace",
            );
            return None;
        }
        if selector.is_none() {
            report.add("TargetNotFound", format!("spec.targetRefs: {key} does not exist"));
        }
        all.extend(selector);
    }
    Some(all)
}

struct Rules<'a> {
    namespace: &'a str,
    allows: bool,
    report: &'a mut Report,
}

impl Rules<'_> {
    fn rule(&mut self, spec: &Value, path: &str) -> Rule {
        let mut parts = Vec::new();
        for (list, item, fields) in [("from", "source", SOURCE), ("to", "operation", OPERATION)] {
            let Some(items) = spec.get(list) else { continue };
            let any = Vec::from_iter(items.list().iter().enumerate().map(|(index, entry)| {
                self.group(&entry[item], fields, &format!("{path}.{list}[{index}]"))
            }));
            parts.push(if any.is_empty() {
                self.invalid(&format!("{path}.{list}"), "it is empty")
            } else {
                Rule::Any(any)
            });
        }
        for (index, when) in spec["when"].list().iter().enumerate() {
            let path = format!("{path}.when[{index}]");
            let lists = [&when["values"], &when["notValues"]];
            let condition = self.unknown(&path);
            let condition = condition.or_else(|| self.condition(when["key"].text(), lists, &path));
            parts.push(condition.unwrap_or_else(|| self.invalid(&path, "it has no values")));
        }
        parts.extend(self.unknown(path));
        Rule::All(parts)
    }

    /// One `source` or `operation`.
    fn group(&mut self, spec: &Value, fields: &[Field], path: &str) -> Rule {
        let mut parts = Vec::from_iter(self.unknown(path));
        for &(field, negation, key) in fields {
            let lists = [&spec[field], &spec[negation]];
            parts.extend(self.condition(key, lists, &format!("{path}, {field}")));
        }
        if parts.is_empty() { self.invalid(path, "it is empty") } else { Rule::All(parts) }
    }

    fn condition(&mut self, key: &str, lists: [&Value; 2], path: &str) -> Option<Rule> {
        let [mut values, mut not_values] = lists.map(Value::texts);
        if values.is_empty() && not_values.is_empty() {
            return None;
        }
        let Some(attribute) = attribute(key) else {
            self.report.unsupported(&format!("{path}.key {key}"), self.consequence());
            return Some(self.undecidable());
        };
        for value in values.iter_mut().chain(&mut not_values) {
            if matches!(attribute, Attribute::ServiceAccount) && !value.contains('/') {
                *value = format!("{}/{value}", self.namespace);
            }
        }
        let rule = Rule::field(attribute, &values, &not_values);
        Some(rule.unwrap_or_else(|error| self.invalid(path, &error)))
    }

    fn unknown(&mut self, path: &str) -> Option<Rule> {
        self.report.has_unknown(path, self.consequence()).then(|| self.undecidable())
    }

    fn invalid(&mut self, path: &str, error: &str) -> Rule {
        self.report.invalid(path, error, self.consequence());
        self.undecidable()
    }

    fn undecidable(&self) -> Rule {
        if self.allows { Rule::Any(Vec::new()) } else { Rule::All(Vec::new()) }
    }

    fn consequence(&self) -> &'static str {
        if self.allows { "it allows nobody" } else { "the rule denies as if it held for everybody" }
    }
}

fn attribute(key: &str) -> Option<Attribute> {
    Some(match key {
        "source.principal" => Attribute::Principal,
        "source.serviceAccount" => Attribute::ServiceAccount,
        "source.namespace" => Attribute::Namespace,
        "source.ip" => Attribute::SourceAddress,
        "destination.ip" => Attribute::DestinationAddress,
        "destination.port" => Attribute::Port,
        "request.headers[:authority]" => Attribute::Host,
        "request.headers[:method]" => Attribute::Method,
        "request.url_path" => Attribute::Path,
        "request.auth.principal" => Attribute::TokenPrincipal,
        "request.auth.audiences" => Attribute::Claim(vec!["aud".into()]),
        "request.auth.presenter" => Attribute::Claim(vec!["azp".into()]),
        _ => match key.strip_suffix(']')?.split_once('[')? {
            ("request.headers", name) => Attribute::Header(name.parse().ok()?),
            ("request.auth.claims", path) => {
                Attribute::Claim(path.split("][").map(str::to_owned).collect())
            }
            _ => return None,
        },
    })
}
