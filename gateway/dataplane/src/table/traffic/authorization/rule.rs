//! Authorization rules: conditions on a connection and its request.

use std::net::IpAddr;

use http::HeaderName;
use http::header::HOST;
use http::request::Parts;
use ipnet::IpNet;
use serde_json::Value;

use super::Caller;
use super::wildcard::Wildcard;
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
    texts: Vec<Wildcard>,
}

/// A request with one reading of its path.
pub(super) struct Http<'a> {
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
                Attribute::Path => texts.extend(Wildcard::paths(value)?),
                Attribute::Method | Attribute::Host => {
                    texts.push(Wildcard::new(&value.to_ascii_lowercase()));
                }
                _ => texts.push(Wildcard::new(value)),
            }
        }
        Ok(Self::Field(Field { attribute, ranges, ports, texts }))
    }

    pub(super) fn denies(&self, caller: &Caller<'_>, http: Option<&Http<'_>>) -> bool {
        self.holds(caller, http, true)
    }

    pub(super) fn allows(&self, caller: &Caller<'_>, http: Option<&Http<'_>>) -> bool {
        (http.is_some() || !self.uses(Attribute::needs_http)) && self.holds(caller, http, false)
    }

    pub(super) fn uses(&self, test: impl Fn(&Attribute) -> bool + Copy) -> bool {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().any(|part| part.uses(test)),
            Self::Not(part) => part.uses(test),
            Self::Field(field) => test(&field.attribute),
        }
    }

    /// `in_doubt` is the result for an attribute that is unknown or ambiguous.
    pub(super) fn holds(
        &self,
        caller: &Caller<'_>,
        http: Option<&Http<'_>>,
        in_doubt: bool,
    ) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.holds(caller, http, in_doubt)),
            Self::Any(parts) => parts.iter().any(|part| part.holds(caller, http, in_doubt)),
            Self::Not(part) => !part.holds(caller, http, !in_doubt),
            Self::Field(field) => field.holds(caller, http).unwrap_or(in_doubt),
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
    fn holds(&self, caller: &Caller<'_>, http: Option<&Http<'_>>) -> Option<bool> {
        let principal = caller.identity.and_then(|id| id.strip_prefix("spiffe://"));
        let account = || principal?.split_once("/ns/")?.1.split_once("/sa/");
        let covers = |ip: IpAddr| self.ranges.iter().any(|it| it.contains(&ip.to_canonical()));
        Some(match &self.attribute {
            Attribute::Principal => principal.is_some_and(|principal| self.has(principal)),
            Attribute::Namespace => account().is_some_and(|(namespace, _)| self.has(namespace)),
            Attribute::ServiceAccount => {
                account().is_some_and(|(namespace, name)| self.has(&[namespace, name].join("/")))
            }
            Attribute::SourceAddress => covers(caller.address),
            Attribute::DestinationAddress => covers(caller.destination?.ip()),
            Attribute::Port => self.ports.contains(&caller.destination?.port()),
            Attribute::Method => self.has(&http?.head.method.as_str().to_ascii_lowercase()),
            Attribute::Path => self.has(http?.path),
            Attribute::Host => self.has_host(http?.head)?,
            Attribute::Header(name) => self.has_header(http?.head, name)?,
            Attribute::TokenPrincipal => {
                let names = http?.claims["iss"].as_str().zip(http?.claims["sub"].as_str());
                names.is_some_and(|(issuer, subject)| self.has(&[issuer, subject].join("/")))
            }
            Attribute::Claim(keys) => self.has_claim(http?.claims, keys),
        })
    }

    fn has(&self, text: &str) -> bool {
        self.texts.iter().any(|wildcard| wildcard.matches(text))
    }

    fn has_host(&self, head: &Parts) -> Option<bool> {
        let in_target = head.uri.authority().map(|authority| authority.as_str().as_bytes());
        let all = head.headers.get_all(HOST).iter().map(|host| host.as_bytes()).chain(in_target);
        agreed(all.map(|authority| {
            let authority = String::from_utf8_lossy(authority).to_ascii_lowercase();
            let with_port = authority.rsplit_once(':').filter(|_| !authority.ends_with(']'));
            let host = with_port.map_or(&*authority, |(host, _)| host);
            self.has(&authority) || self.has(host.trim_end_matches('.'))
        }))
    }

    /// An application may read any line of a repeated header, and may take `_` for `-`.
    fn has_header(&self, head: &Parts, name: &HeaderName) -> Option<bool> {
        let lines = head.headers.iter().filter(|(other, _)| {
            headers::dashed(other.as_str()).eq(headers::dashed(name.as_str()))
        });
        let results = lines.map(|(_, value)| self.has(&String::from_utf8_lossy(value.as_bytes())));
        agreed(results.chain((!head.headers.contains_key(name)).then_some(false)))
    }

    fn has_claim(&self, claims: &Value, keys: &[String]) -> bool {
        let has = |value: &Value| !value.is_null() && self.has(&message::json_text(value));
        match keys.iter().fold(claims, |value, key| message::json_field(value, key)) {
            Value::String(scopes) if keys == ["scope"] || keys == ["scp"] => {
                scopes.split(' ').any(|scope| self.has(scope))
            }
            Value::Array(values) => values.iter().any(has),
            value => has(value),
        }
    }
}

fn agreed(mut results: impl Iterator<Item = bool>) -> Option<bool> {
    results.next().filter(|&first| results.all(|other| other == first))
}
