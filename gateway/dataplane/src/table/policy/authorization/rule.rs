//! Authorization rules, which are conditions on a connection and its request.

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

/// A condition on a connection or a request, which an allow rule or a deny rule checks.
#[derive(Clone, Debug)]
pub enum Rule {
    /// Matches if all of the nested rules match. An empty list always matches.
    All(Vec<Rule>),
    /// Matches if at least one of the nested rules matches.
    Any(Vec<Rule>),
    /// Matches if the nested rule does not match.
    Not(Box<Rule>),
    /// Matches if one property of the connection or request, such as its path, has one of the
    /// accepted values. See [`Rule::field`].
    Field(Field),
}

/// A property of a connection or a request that a rule can check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// The client's SPIFFE id without `spiffe://`.
    Principal,
    /// The namespace in the client's SPIFFE id.
    Namespace,
    /// The service account in the client's SPIFFE id, as `NAMESPACE/NAME`.
    ServiceAccount,
    /// The client's IP address. An authorization rule can compare it with single addresses or with
    /// CIDR ranges.
    SourceAddress,
    /// The IP address of the destination pod. A rule's values may be CIDR ranges.
    DestinationAddress,
    /// The port of the destination pod.
    Port,
    /// The HTTP method. It is compared without regard to case.
    Method,
    /// The request's path without the query. A rule's values may contain the wildcard segments
    /// `{*}` and `{**}`.
    Path,
    /// The request's host. It is compared without regard to case, both with and without its port.
    Host,
    /// The value of the request header with this name.
    Header(HeaderName),
    /// The issuer and the subject of the verified token, as `ISSUER/SUBJECT`.
    TokenPrincipal,
    /// A claim of the verified token. The strings are the JSON keys on the path to the claim.
    Claim(Vec<String>),
}

/// An attribute and the values that a rule accepts for it. Depending on the attribute, the values
/// are address ranges, ports or texts.
#[derive(Clone, Debug)]
pub struct Field {
    attribute: Attribute,
    ranges: Vec<IpNet>,
    ports: Vec<u16>,
    texts: Vec<WildcardPattern>,
}

/// The parts of an HTTP request that authorization rules check. Servers decode and normalize a path
/// in different ways, and `path` is one of the possible results.
pub(super) struct HttpRequestView<'a> {
    pub(super) head: &'a Parts,
    pub(super) path: &'a str,
    pub(super) claims: &'a Value,
}

/// The result of checking an attribute that is unknown or ambiguous.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum InDoubt {
    Matches,
    Misses,
}

impl InDoubt {
    fn opposite(self) -> Self {
        match self {
            Self::Matches => Self::Misses,
            Self::Misses => Self::Matches,
        }
    }
}

impl Rule {
    /// Creates a rule that matches if the attribute has one of `values` and none of `not_values`.
    /// An empty `values` accepts any value. A text value may begin or end with the wildcard `*`.
    pub fn field(
        attribute: Attribute,
        values: &[String],
        not_values: &[String],
    ) -> ConfigResult<Self> {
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
        self.matches_client_and_request(caller, http, InDoubt::Matches)
    }

    pub(super) fn matches_as_allow_rule(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
    ) -> bool {
        (http.is_some() || !self.uses_attribute(Attribute::needs_http))
            && self.matches_client_and_request(caller, http, InDoubt::Misses)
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

    /// Returns whether the rule matches.
    pub(super) fn matches_client_and_request(
        &self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
        in_doubt: InDoubt,
    ) -> bool {
        match self {
            Self::All(parts) => {
                parts.iter().all(|part| part.matches_client_and_request(caller, http, in_doubt))
            }
            Self::Any(parts) => {
                parts.iter().any(|part| part.matches_client_and_request(caller, http, in_doubt))
            }
            Self::Not(part) => !part.matches_client_and_request(caller, http, in_doubt.opposite()),
            Self::Field(field) => {
                field.try_match_call(caller, http).unwrap_or(in_doubt == InDoubt::Matches)
            }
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
    /// Reads the property `self.attribute`, such as the path, from the client or its request.
    /// Returns whether the property has one of the accepted values. Returns `None` if the property
    /// is unknown or ambiguous.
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

    /// Checks every line of a header. An application may read any line of a repeated header, and
    /// may treat `_` in a name like `-`. Returns `None` if the lines give different results.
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

/// Returns the result that all items share, or `None` if the items differ or there are none.
fn unanimous_result(mut results: impl Iterator<Item = bool>) -> Option<bool> {
    results.next().filter(|&first| results.all(|other| other == first))
}
