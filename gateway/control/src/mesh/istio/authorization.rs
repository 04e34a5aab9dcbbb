//! Translates AuthorizationPolicies.
//!
//! If the mesh cannot check a condition, it assumes the worst for the caller. Such a condition is
//! false in an ALLOW rule, and true in a DENY rule.

use serde_json::Value;
use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::{Attribute, Authorization, Rule};

use super::fields::WarningCollector;
use super::targets::AccessPolicyForSelectedPods;
use crate::json::Json as _;
use crate::memo::Reader;
use crate::policies::LastKnownServiceSelectors;

/// The three ways to write one condition in an Istio AuthorizationPolicy: as a field
/// (`principals`), as the opposite field (`notPrincipals`), and as a `key` in a rule's `when` list
/// (`source.principal`).
type ConditionNames = (&'static str, &'static str, &'static str);

const SOURCE_CONDITIONS: &[ConditionNames] = &[
    ("principals", "notPrincipals", "source.principal"),
    ("serviceAccounts", "notServiceAccounts", "source.serviceAccount"),
    ("namespaces", "notNamespaces", "source.namespace"),
    ("ipBlocks", "notIpBlocks", "source.ip"),
    ("requestPrincipals", "notRequestPrincipals", "request.auth.principal"),
];
const OPERATION_CONDITIONS: &[ConditionNames] = &[
    ("hosts", "notHosts", "request.headers[:authority]"),
    ("ports", "notPorts", "destination.port"),
    ("methods", "notMethods", "request.headers[:method]"),
    ("paths", "notPaths", "request.url_path"),
];

pub(super) fn plan_authorization_policy(
    reader: &Reader<'_>,
    last_selectors: &LastKnownServiceSelectors,
    object: &Value,
    report: &mut WarningCollector,
) -> Option<AccessPolicyForSelectedPods> {
    let key = reader.subject;
    let spec = &object["spec"];
    let dry_run = object["metadata"]["annotations"]["istio.io/dry-run"].text();
    if dry_run.eq_ignore_ascii_case("true") || spec["action"] == "AUDIT" {
        let field =
            if spec["action"] == "AUDIT" { "spec.action AUDIT" } else { "istio.io/dry-run" };
        report.add_unsupported_field(field, "the policy is neither enforced nor logged");
        return None;
    }
    if spec["action"] == "CUSTOM" || !spec["provider"].is_null() {
        report.add_unsupported_field(
            "spec.action CUSTOM with spec.provider",
            "the requests that its rules match are denied; use externalAuth in a TrafficPolicy",
        );
    }
    let allows = matches!(spec["action"].text(), "" | "ALLOW") && spec["provider"].is_null();
    let mut translator = RuleTranslator { namespace: &key.namespace, allows, report };
    let specs = spec["rules"].list().iter().enumerate();
    let rules = specs
        .map(|(index, rule)| translator.translate_rule(rule, &format!("spec.rules[{index}]")))
        .collect();

    let mut policy = Policy::default();
    policy.access.authorization = Some(match allows {
        true => Authorization { deny: Vec::new(), allow: Some(rules) },
        false => Authorization { deny: rules, allow: None },
    });
    Some(AccessPolicyForSelectedPods::new(reader, last_selectors, spec, Some(policy), report))
}

struct RuleTranslator<'a> {
    namespace: &'a str,
    /// Whether the policy's action is ALLOW. Otherwise its rules deny requests.
    allows: bool,
    report: &'a mut WarningCollector,
}

impl RuleTranslator<'_> {
    fn translate_rule(&mut self, spec: &Value, path: &str) -> Rule {
        let mut parts = Vec::new();
        for (list, item, fields) in
            [("from", "source", SOURCE_CONDITIONS), ("to", "operation", OPERATION_CONDITIONS)]
        {
            let Some(items) = spec.get(list) else { continue };
            let any = Vec::from_iter(items.list().iter().enumerate().map(|(index, entry)| {
                self.translate_condition_group(
                    &entry[item],
                    fields,
                    &format!("{path}.{list}[{index}]"),
                )
            }));
            parts.push(if any.is_empty() {
                self.rule_for_invalid_field(&format!("{path}.{list}"), "the list is empty")
            } else {
                Rule::Any(any)
            });
        }
        for (index, when) in spec["when"].list().iter().enumerate() {
            let path = format!("{path}.when[{index}]");
            let lists = [&when["values"], &when["notValues"]];
            let condition = self.rule_for_unknown_fields(&path);
            let condition =
                condition.or_else(|| self.translate_condition(when["key"].text(), lists, &path));
            parts.push(condition.unwrap_or_else(|| {
                self.rule_for_invalid_field(&path, "the condition has no values")
            }));
        }
        parts.extend(self.rule_for_unknown_fields(path));
        Rule::All(parts)
    }

    /// Translates one `from[].source` or `to[].operation` in a rule of an AuthorizationPolicy. The
    /// result matches only if all conditions in that entry are true.
    fn translate_condition_group(
        &mut self,
        spec: &Value,
        fields: &[ConditionNames],
        path: &str,
    ) -> Rule {
        let mut parts = Vec::from_iter(self.rule_for_unknown_fields(path));
        for &(field, negation, key) in fields {
            let lists = [&spec[field], &spec[negation]];
            parts.extend(self.translate_condition(key, lists, &format!("{path}, {field}")));
        }
        if parts.is_empty() {
            self.rule_for_invalid_field(path, "the entry is empty")
        } else {
            Rule::All(parts)
        }
    }

    /// Translates a condition, given its values and its negated values. Returns `None` if both
    /// lists are empty.
    fn translate_condition(&mut self, key: &str, lists: [&Value; 2], path: &str) -> Option<Rule> {
        let [mut values, mut not_values] = lists.map(Value::texts);
        if values.is_empty() && not_values.is_empty() {
            return None;
        }
        let Some(attribute) = attribute_for_key(key) else {
            self.report.add_unsupported_field(
                &format!("{path}.key {key}"),
                self.describe_effect_of_uncheckable_condition(),
            );
            return Some(self.fail_closed_rule());
        };
        for value in values.iter_mut().chain(&mut not_values) {
            if matches!(attribute, Attribute::ServiceAccount) && !value.contains('/') {
                *value = format!("{}/{value}", self.namespace);
            }
        }
        let rule = Rule::field(attribute, &values, &not_values);
        Some(rule.unwrap_or_else(|error| self.rule_for_invalid_field(path, &error.message)))
    }

    fn rule_for_unknown_fields(&mut self, path: &str) -> Option<Rule> {
        self.report
            .report_unknown_fields(path, self.describe_effect_of_uncheckable_condition())
            .then(|| self.fail_closed_rule())
    }

    fn rule_for_invalid_field(&mut self, path: &str, error: &str) -> Rule {
        self.report.add_invalid_field(path, error, self.describe_effect_of_uncheckable_condition());
        self.fail_closed_rule()
    }

    /// Returns the replacement for a condition that cannot be checked. It never matches in an ALLOW
    /// policy, and always matches in a DENY policy.
    fn fail_closed_rule(&self) -> Rule {
        if self.allows { Rule::Any(Vec::new()) } else { Rule::All(Vec::new()) }
    }

    fn describe_effect_of_uncheckable_condition(&self) -> &'static str {
        if self.allows {
            "the condition allows nobody"
        } else {
            "the rule denies requests as if this condition were always true"
        }
    }
}

fn attribute_for_key(key: &str) -> Option<Attribute> {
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
