//! Parses the allow and deny rules in the field `authorization` of a TrafficPolicy.
//!
//! A rule lists values such as paths or service accounts. If no request could ever have a listed
//! value, the parser reports a mistake. Otherwise a deny rule with that value would silently have
//! no effect.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Attribute, Authorization, Rule};
use crate::message::json_to_plain_text;
use crate::table::policy::spec::{AuthorizationSpec, RuleSpec, RuleValues};
use crate::table::policy::translate::{editable_header_name, optional_field};
use crate::table::{ConfigResult, Within as _, invalid};

impl Authorization {
    pub(crate) fn from_spec(namespace: &str, spec: &AuthorizationSpec) -> ConfigResult<Self> {
        let parse_rules = |list: &[RuleSpec]| -> ConfigResult<Vec<Rule>> {
            list.iter().map(|spec| parse_rule(namespace, spec)).collect()
        };
        let deny = optional_field("deny", spec.deny.as_deref(), parse_rules)?;
        let allow = optional_field("allow", spec.allow.as_deref(), parse_rules)?;
        if deny.is_none() && allow.is_none() {
            return Err("set allow or deny, or both".into());
        }
        Ok(Self { deny: deny.unwrap_or_default(), allow })
    }
}

/// Builds a rule for each field of `spec`, and combines them into one rule that requires all of
/// them. If several fields have mistakes, the error names the first one in alphabetical order.
fn parse_rule(namespace: &str, spec: &RuleSpec) -> ConfigResult<Rule> {
    let mut fields: BTreeMap<&str, ConfigResult<Rule>> = BTreeMap::new();
    for (name, attribute, list) in [
        ("serviceAccounts", Attribute::ServiceAccount, &spec.service_accounts),
        ("namespaces", Attribute::Namespace, &spec.namespaces),
        ("addresses", Attribute::SourceAddress, &spec.addresses),
        ("ports", Attribute::Port, &spec.ports),
        ("methods", Attribute::Method, &spec.methods),
        ("paths", Attribute::Path, &spec.paths),
        ("hosts", Attribute::Host, &spec.hosts),
    ] {
        if let Some(list) = list {
            fields.insert(name, parse_accepted_values(namespace, attribute, list));
        }
    }
    if let Some(headers) = &spec.headers {
        let header = |name: &str| editable_header_name(name).map(Attribute::Header);
        fields.insert("headers", parse_named_values(namespace, headers, header));
    }
    if let Some(claims) = &spec.claims {
        let claim = |name: &str| Ok(Attribute::Claim(vec![name.to_owned()]));
        fields.insert("claims", parse_named_values(namespace, claims, claim));
    }
    if let Some(except) = &spec.except {
        let rule = parse_rule(namespace, except).map(|rule| Rule::Not(Box::new(rule)));
        fields.insert("except", rule);
    }
    for name in spec.unknown.keys() {
        fields.insert(name.as_str(), Err("an authorization rule has no such field".into()));
    }
    let parts = fields.into_iter().map(|(name, part)| part.within(name));
    parts.collect::<Result<_, _>>().map(Rule::All)
}

/// Parses `headers` or `claims`. The result requires an accepted value for each name.
fn parse_named_values(
    namespace: &str,
    lists: &BTreeMap<String, RuleValues>,
    attribute_named: fn(&str) -> ConfigResult<Attribute>,
) -> ConfigResult<Rule> {
    let parts = lists.iter().map(|(name, list)| {
        let attribute = attribute_named(name).within(name)?;
        parse_accepted_values(namespace, attribute, list).within(name)
    });
    parts.collect::<Result<_, _>>().map(Rule::All)
}

fn parse_accepted_values(
    namespace: &str,
    attribute: Attribute,
    list: &[Value],
) -> ConfigResult<Rule> {
    if list.iter().any(|value| matches!(value, Value::Null | Value::Array(_) | Value::Object(_))) {
        return Err("list only strings, numbers and booleans".into());
    }
    let mut values = Vec::from_iter(list.iter().map(json_to_plain_text));
    if values.is_empty() {
        return Err("list at least one value".into());
    }
    for value in &mut values {
        if attribute == Attribute::ServiceAccount && !value.contains('/') {
            *value = format!("{namespace}/{value}");
        }
        if let Some(expected) = violated_requirement(&attribute, value) {
            return Err(invalid!("{value:?} must {expected}"));
        }
    }
    Rule::one_of(attribute, &values)
}

/// Returns the requirement that `value` violates, worded to follow "must". Returns `None` if the
/// value is valid.
fn violated_requirement(attribute: &Attribute, value: &str) -> Option<&'static str> {
    let literal = value.strip_prefix('*').or(value.strip_suffix('*')).unwrap_or(value);
    match attribute {
        Attribute::ServiceAccount if value.matches(['/', ':']).count() > 1 => {
            Some("be NAME or NAMESPACE/NAME")
        }
        Attribute::Path if !value.starts_with(['/', '*']) || value.contains('?') => {
            Some("start with / or *, and have no query")
        }
        Attribute::Path if value.contains("{*}") || value.contains("{**}") => None,
        _ => literal.contains('*').then_some("have at most one *, at its start or end"),
    }
}
