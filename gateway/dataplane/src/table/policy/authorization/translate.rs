//! Parses the allow and deny rules in the field `authorization` of a TrafficPolicy.
//!
//! A rule lists values such as paths or service accounts. If no request could ever have a listed
//! value, the parser reports a mistake. Otherwise a deny rule with that value would silently have
//! no effect.

use serde_json::Value;

use super::{Attribute, Authorization, Rule};
use crate::message::json_to_plain_text;
use crate::table::policy::translate::{array_items, editable_header_name, optional_field};
use crate::table::{ConfigResult, Within as _, invalid};

impl Authorization {
    pub(crate) fn from_spec(namespace: &str, spec: &Value) -> ConfigResult<Self> {
        let rules =
            |list: &Value| array_items(list).map(|spec| parse_rule(namespace, spec)).collect();
        let deny = optional_field(spec, "deny", rules)?;
        let allow = optional_field(spec, "allow", rules)?;
        if deny.is_none() && allow.is_none() {
            return Err("set allow or deny, or both".into());
        }
        Ok(Self { deny: deny.unwrap_or_default(), allow })
    }
}

fn parse_rule(namespace: &str, spec: &Value) -> ConfigResult<Rule> {
    require_all_fields(spec, &|name, value| {
        let attribute = match name {
            "serviceAccounts" => Attribute::ServiceAccount,
            "namespaces" => Attribute::Namespace,
            "addresses" => Attribute::SourceAddress,
            "ports" => Attribute::Port,
            "methods" => Attribute::Method,
            "paths" => Attribute::Path,
            "hosts" => Attribute::Host,
            "headers" => {
                return require_all_fields(value, &|key, list| {
                    parse_accepted_values(
                        namespace,
                        Attribute::Header(editable_header_name(key)?),
                        list,
                    )
                });
            }
            "claims" => {
                let claim = |key: &str| Attribute::Claim(vec![key.to_owned()]);
                return require_all_fields(value, &|key, list| {
                    parse_accepted_values(namespace, claim(key), list)
                });
            }
            "except" => return Ok(Rule::Not(Box::new(parse_rule(namespace, value)?))),
            _ => return Err("an authorization rule has no such field".into()),
        };
        parse_accepted_values(namespace, attribute, value)
    })
}

/// Builds a rule for each field of a JSON object, and combines them into one rule that requires all
/// of them.
fn require_all_fields(
    object: &Value,
    parse_field: &dyn Fn(&str, &Value) -> ConfigResult<Rule>,
) -> ConfigResult<Rule> {
    let fields = object.as_object().ok_or("expected an object")?.iter();
    let parts = fields.map(|(name, value)| parse_field(name, value).within(name));
    parts.collect::<Result<_, _>>().map(Rule::All)
}

fn parse_accepted_values(
    namespace: &str,
    attribute: Attribute,
    list: &Value,
) -> ConfigResult<Rule> {
    let mut values = Vec::from_iter(array_items(list).map(json_to_plain_text));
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
