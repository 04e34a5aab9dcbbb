//! Authorization rules: conditions on a connection and its request.

use std::net::IpAddr;

use http::HeaderName;
use http::header::HOST;
use http::request::Parts;
use ipnet::IpNet;
use serde_json::Value;

use super::Caller;
use super::wildcard::WildcardPattern;
use crate::message::{self, headers};
use crate::table::{ConfigResult, parse_range};

/// A condition.
#[derive(Clone, Debug)]
pub enum Rule {
    /// Holds if all parts do, and so without any.
    All(Vec<Rule>),
    /// Holds if one part does.
    Any(Vec<Rule>),
    /// Holds unless its part does.
    Not(Box<Rule>),
    /// See [`Rule::field`].
    Field(Field),
}

/// A property of a connection or a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Attribute {
    /// The client's SPIFFE id without `spiffe://`.
    Principal,
    /// The namespace in that id.
    Namespace,
    /// `NAMESPACE/NAME` from that id.
    ServiceAccount,
    /// The client's address. Values may be CIDR ranges.
    SourceAddress,
    /// The pod's address. Values may be CIDR ranges.
    DestinationAddress,
    /// The pod's port.
    Port,
    /// The method, in any case.
    Method,
    /// The path without the query. Values may have the segments `{*}` and `{**}`.
    Path,
    /// The host in any case, with its port or without.
    Host,
    /// A header.
    Header(HeaderName),
    /// `ISSUER/SUBJECT` of the verified token.
    TokenPrincipal,
    /// A claim of the verified token, by the keys that lead to it.
    Claim(Vec<String>),
}

/// An attribute and its accepted values. The attribute decides which list is in use.
#[derive(Clone, Debug)]
pub struct Field {
    attribute: Attribute,
    ranges: Vec<IpNet>,
    ports: Vec<u16>,
    texts: Vec<WildcardPattern>,
}

/// A request with one reading of its path.
pub(super) struct HttpRequestView<'a> {
    pub(super) head: &'a Parts,
    pub(super) path: &'a str,
    pub(super) claims: &'a Value,
}

impl Rule {
    /// Requires one of `values`, unless there are none, and none of `not_values`.
    /// A text may begin or end with `*`.
    pub fn field(
        attribute: Attribute,
        values: &[String],
        not_values: &[String],
    ) -> Result<Self, String> {
        let mut parts = Vec::new();
        if !values.is_empty() {
            parts.push(Self::one_of(attribute.clone(), values)?);
        }
        if !not_values.is_empty() {
            parts.push(Self::Not(Box::new(Self::one_of(attribute, not_values)?)));
        }
        Ok(Self::All(parts))
    }

    pub(super) fn one_of(attribute: Attribute, values: &[String]) -> ConfigResult<Self> {
        let mut ranges = Vec::new();
        let mut ports = Vec::new();
        let mut texts = Vec::new();
        for value in values {
            let is_not = |kind| format!("{value:?} is not {kind}");
            match attribute {
                Attribute::SourceAddress | Attribute::DestinationAddress => {
                    ranges
                        .push(parse_range(value).map_err(|_| is_not("an address or CIDR range"))?);
                }
                Attribute::Port => ports.push(value.parse().map_err(|_| is_not("a port number"))?),
                Attribute::Path => texts.extend(WildcardPattern::parse_path_patterns(value)?),
                Attribute::Method | Attribute::Host => {
                    texts.push(WildcardPattern::new(&value.to_ascii_lowercase()));
                }
                _ => texts.push(WildcardPattern::new(value)),
            }
        }
        Ok(Self::Field(Field { attribute, ranges, ports, texts }))
    }

    pub(super) fn matches_as_deny_rule(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
    ) -> bool {
        self.matches_call(caller, http, true)
    }

    pub(super) fn matches_as_allow_rule(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
    ) -> bool {
        (http.is_some() || !self.uses_attribute(Attribute::needs_http))
            && self.matches_call(caller, http, false)
    }

    pub(super) fn uses_attribute(&self, test: impl Fn(&Attribute) -> bool + Copy) -> bool {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().any(|part| part.uses_attribute(test))
            }
            Self::Not(part) => part.uses_attribute(test),
            Self::Field(field) => test(&field.attribute),
        }
    }

    /// `in_doubt` is the result for an attribute that is unknown or ambiguous.
    pub(super) fn matches_call(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
        in_doubt: bool,
    ) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.matches_call(caller, http, in_doubt)),
            Self::Any(parts) => parts.iter().any(|part| part.matches_call(caller, http, in_doubt)),
            Self::Not(part) => !part.matches_call(caller, http, !in_doubt),
            Self::Field(field) => field.try_match_call(caller, http).unwrap_or(in_doubt),
        }
    }
}

impl Attribute {
    pub(crate) fn needs_token(&self) -> bool {
        matches!(self, Self::TokenPrincipal | Self::Claim(_))
    }

    pub(super) fn needs_http(&self) -> bool {
        matches!(self, Self::Method | Self::Path | Self::Host | Self::Header(_))
            || self.needs_token()
    }
}

impl Field {
    /// Returns `None` in doubt.
    fn try_match_call(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
    ) -> Option<bool> {
        let principal = caller.identity.and_then(|id| id.strip_prefix("spiffe://"));
        let account = || principal?.split_once("/ns/")?.1.split_once("/sa/");
        let is_in_ranges =
            |ip: IpAddr| self.ranges.iter().any(|range| range.contains(&ip.to_canonical()));
        Some(match &self.attribute {
            Attribute::Principal => principal.is_some_and(|principal| self.matches_text(principal)),
            Attribute::Namespace => {
                account().is_some_and(|(namespace, _)| self.matches_text(namespace))
            }
            Attribute::ServiceAccount => account()
                .is_some_and(|(namespace, name)| self.matches_text(&[namespace, name].join("/"))),
            Attribute::SourceAddress => is_in_ranges(caller.address),
            Attribute::DestinationAddress => is_in_ranges(caller.destination?.ip()),
            Attribute::Port => self.ports.contains(&caller.destination?.port()),
            Attribute::Method => {
                self.matches_text(&http?.head.method.as_str().to_ascii_lowercase())
            }
            Attribute::Path => self.matches_text(http?.path),
            Attribute::Host => self.matches_host(http?.head)?,
            Attribute::Header(name) => self.matches_header(http?.head, name)?,
            Attribute::TokenPrincipal => {
                let names = http?.claims["iss"].as_str().zip(http?.claims["sub"].as_str());
                names.is_some_and(|(issuer, subject)| {
                    self.matches_text(&[issuer, subject].join("/"))
                })
            }
            Attribute::Claim(keys) => self.matches_claim(http?.claims, keys),
        })
    }

    fn matches_text(&self, text: &str) -> bool {
        self.texts.iter().any(|wildcard| wildcard.matches(text))
    }

    fn matches_host(&self, head: &Parts) -> Option<bool> {
        let in_target = head.uri.authority().map(|authority| authority.as_str().as_bytes());
        let authorities =
            head.headers.get_all(HOST).iter().map(|host| host.as_bytes()).chain(in_target);
        unanimous_result(authorities.map(|authority| {
            let authority = String::from_utf8_lossy(authority).to_ascii_lowercase();
            let with_port = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
            let host = with_port.map_or(&*authority, |(host, _)| host);
            self.matches_text(&authority) || self.matches_text(host.trim_end_matches('.'))
        }))
    }

    /// An application may read any line of a repeated header, and may take `_` for `-`.
    fn matches_header(&self, head: &Parts, name: &HeaderName) -> Option<bool> {
        let lines = head.headers.iter().filter(|(other, _)| {
            headers::underscores_to_dashes(other.as_str())
                .eq(headers::underscores_to_dashes(name.as_str()))
        });
        let results =
            lines.map(|(_, value)| self.matches_text(&String::from_utf8_lossy(value.as_bytes())));
        unanimous_result(results.chain((!head.headers.contains_key(name)).then_some(false)))
    }

    fn matches_claim(&self, claims: &Value, keys: &[String]) -> bool {
        let matches_value = |value: &Value| {
            !value.is_null() && self.matches_text(&message::json_to_plain_text(value))
        };
        match keys.iter().fold(claims, |value, key| message::json_value_at_path(value, key)) {
            Value::String(scopes) if keys == ["scope"] || keys == ["scp"] => {
                scopes.split(' ').any(|scope| self.matches_text(scope))
            }
            Value::Array(values) => values.iter().any(matches_value),
            value => matches_value(value),
        }
    }
}

fn unanimous_result(mut results: impl Iterator<Item = bool>) -> Option<bool> {
    results.next().filter(|&first| results.all(|other| other == first))
}
