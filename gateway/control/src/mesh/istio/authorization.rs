//! Translates AuthorizationPolicies.
//!
//! If the mesh cannot check a condition, it assumes the worst for the caller. Such a condition is
//! false in an ALLOW rule, and true in a DENY rule.

use skiff_gateway_dataplane::table::Policy;
use skiff_gateway_dataplane::table::policy::{Attribute, Authorization, Rule};

use super::fields::WarningCollector;
use super::targets::AccessPolicyForSelectedPods;
use crate::memo::Reader;
use crate::policies::LastKnownServiceSelectors;
use crate::resources::Object;
use crate::resources::istio::security::{
    AuthorizationPolicySpec, AuthorizationRule, Operation, Source,
};

/// One condition of a `source` or an `operation`, which consists of two opposite fields such as
/// `principals` and `notPrincipals`.
struct Condition<'a> {
    /// The name of the first field, for messages.
    field: &'static str,
    /// The name of the same condition in a rule's `when` list, such as `source.principal`.
    key: &'static str,
    values: &'a [String],
    not_values: &'a [String],
}

impl<'a> Condition<'a> {
    fn of_source(spec: &'a Source) -> Vec<Self> {
        vec![
            Self::new("principals", "source.principal", &spec.principals, &spec.not_principals),
            Self::new(
                "serviceAccounts",
                "source.serviceAccount",
                &spec.service_accounts,
                &spec.not_service_accounts,
            ),
            Self::new("namespaces", "source.namespace", &spec.namespaces, &spec.not_namespaces),
            Self::new("ipBlocks", "source.ip", &spec.ip_blocks, &spec.not_ip_blocks),
            Self::new(
                "requestPrincipals",
                "request.auth.principal",
                &spec.request_principals,
                &spec.not_request_principals,
            ),
        ]
    }

    fn of_operation(spec: &'a Operation) -> Vec<Self> {
        vec![
            Self::new("hosts", "request.headers[:authority]", &spec.hosts, &spec.not_hosts),
            Self::new("ports", "destination.port", &spec.ports, &spec.not_ports),
            Self::new("methods", "request.headers[:method]", &spec.methods, &spec.not_methods),
            Self::new("paths", "request.url_path", &spec.paths, &spec.not_paths),
        ]
    }

    fn new(
        field: &'static str,
        key: &'static str,
        values: &'a [String],
        not_values: &'a [String],
    ) -> Self {
        Self { field, key, values, not_values }
    }
}

pub(super) fn plan_authorization_policy(
    reader: &Reader<'_>,
    last_selectors: &LastKnownServiceSelectors,
    object: &Object<AuthorizationPolicySpec>,
    report: &mut WarningCollector,
) -> Option<AccessPolicyForSelectedPods> {
    let key = reader.subject;
    let spec = &object.spec;
    report.count_as_unknown(&object.wrong_types);
    let dry_run = object.metadata.annotation("istio.io/dry-run").unwrap_or_default();
    if dry_run.eq_ignore_ascii_case("true") || spec.action == "AUDIT" {
        let field = if spec.action == "AUDIT" { "spec.action AUDIT" } else { "istio.io/dry-run" };
        report.add_unsupported_field(field, "the policy is neither enforced nor logged");
        return None;
    }
    if spec.action == "CUSTOM" || spec.provider.is_some() {
        report.add_unsupported_field(
            "spec.action CUSTOM with spec.provider",
            "the requests that its rules match are denied; use externalAuth in a TrafficPolicy",
        );
    }
    let allows = matches!(spec.action.as_str(), "" | "ALLOW") && spec.provider.is_none();
    let mut translator = RuleTranslator { namespace: &key.namespace, allows, report };
    let specs = spec.rules.iter().enumerate();
    let rules = specs
        .map(|(index, rule)| translator.translate_rule(rule, &format!("spec.rules[{index}]")))
        .collect();

    let mut policy = Policy::default();
    policy.access.authorization = Some(match allows {
        true => Authorization { deny: Vec::new(), allow: Some(rules) },
        false => Authorization { deny: rules, allow: None },
    });
    Some(AccessPolicyForSelectedPods::new(
        reader,
        last_selectors,
        &object.raw_spec,
        Some(policy),
        report,
    ))
}

struct RuleTranslator<'a> {
    namespace: &'a str,
    /// Whether the policy's action is ALLOW. Otherwise its rules deny requests.
    allows: bool,
    report: &'a mut WarningCollector,
}

impl RuleTranslator<'_> {
    fn translate_rule(&mut self, spec: &AuthorizationRule, path: &str) -> Rule {
        let mut parts = Vec::new();
        if let Some(from) = &spec.from {
            let groups = from.iter().map(|entry| Condition::of_source(&entry.source)).collect();
            parts.push(self.translate_alternatives(groups, &format!("{path}.from")));
        }
        if let Some(to) = &spec.to {
            let groups = to.iter().map(|entry| Condition::of_operation(&entry.operation)).collect();
            parts.push(self.translate_alternatives(groups, &format!("{path}.to")));
        }
        for (index, when) in spec.when.iter().enumerate() {
            let path = format!("{path}.when[{index}]");
            let condition = self.rule_for_unknown_fields(&path);
            let condition = condition.or_else(|| {
                self.translate_condition(&when.key, &when.values, &when.not_values, &path)
            });
            parts.push(condition.unwrap_or_else(|| {
                self.rule_for_invalid_field(&path, "the condition has no values")
            }));
        }
        parts.extend(self.rule_for_unknown_fields(path));
        Rule::All(parts)
    }

    /// Translates the `from` or `to` list of a rule. The result matches if any entry matches.
    fn translate_alternatives(&mut self, groups: Vec<Vec<Condition<'_>>>, path: &str) -> Rule {
        if groups.is_empty() {
            return self.rule_for_invalid_field(path, "the list is empty");
        }
        let mut alternatives = Vec::new();
        for (index, group) in groups.iter().enumerate() {
            alternatives.push(self.translate_condition_group(group, &format!("{path}[{index}]")));
        }
        Rule::Any(alternatives)
    }

    /// Translates one `from[].source` or `to[].operation` in a rule of an AuthorizationPolicy. The
    /// result matches only if all conditions in that entry are true.
    fn translate_condition_group(&mut self, group: &[Condition<'_>], path: &str) -> Rule {
        let mut parts = Vec::from_iter(self.rule_for_unknown_fields(path));
        for &Condition { field, key, values, not_values } in group {
            let path = format!("{path}, {field}");
            parts.extend(self.translate_condition(key, values, not_values, &path));
        }
        if parts.is_empty() {
            self.rule_for_invalid_field(path, "the entry is empty")
        } else {
            Rule::All(parts)
        }
    }

    /// Translates a condition, given its values and its negated values. Returns `None` if both
    /// lists are empty.
    fn translate_condition(
        &mut self,
        key: &str,
        values: &[String],
        not_values: &[String],
        path: &str,
    ) -> Option<Rule> {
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
        let mut values = values.to_vec();
        let mut not_values = not_values.to_vec();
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
