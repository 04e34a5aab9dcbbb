//! Authorization: decides whether a client may use a pod's port. Pure.
//!
//! A deny rule of any policy refuses. Otherwise, if any policy has allow rules, one of them
//! must match. Doubt counts against the client: on a connection without HTTP, an allow rule
//! with HTTP attributes never matches, and a deny rule ignores those attributes.

mod rule;
mod translate;
mod wildcard;

#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::request::Parts;
use rule::HttpRequestView;
pub use rule::{Attribute, Field, Rule};
use serde_json::Value;

use super::{Access, Traffic};
use crate::message::path;
use crate::table::Policy;
use crate::table::template::TemplateVariable;

/// The treatment of clients without a certificate of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutualTls {
    /// Refuses them.
    Strict,
    /// Admits them, without an identity.
    Permissive,
}

/// The rules of one policy.
#[derive(Clone, Debug, Default)]
pub struct Authorization {
    /// A match refuses, whatever other rules allow.
    pub deny: Vec<Rule>,
    /// Refuses all that no policy's list matches. An empty list allows nothing.
    pub allow: Option<Vec<Rule>>,
}

/// The policies of a pod's port, the most specific first.
#[derive(Clone, Copy)]
pub struct Guards<'a>(pub &'a [Arc<Policy>]);

/// The client of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// The SPIFFE id in its verified certificate.
    pub identity: Option<&'a str>,
    /// Its address.
    pub address: IpAddr,
    /// The pod's address and port.
    pub destination: Option<SocketAddr>,
}

/// The reason for a refusal. Policies are given by name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Denial {
    /// The client has no identity, and the mode is strict.
    #[error("{0} requires mutual TLS")]
    Plain(String),
    /// A deny rule matches. The first has the number 1.
    #[error("deny rule {1} of {0} matches")]
    Denied(String, usize),
    /// These policies have allow rules, and none matches.
    #[error("no allow rule of {} matches", .0.join(" or "))]
    NotAllowed(Vec<String>),
    /// A policy checks or sets credentials that only a request can have.
    #[error("{0} admits only HTTP")]
    NeedsHttp(String),
    /// A policy cannot be enforced, or excludes the client's address.
    #[error("{0}")]
    Excluded(String),
    /// Servers read the path in too many ways, or outside of their root.
    #[error("the path is ambiguous")]
    AmbiguousPath,
}

impl<'a> Guards<'a> {
    /// Whether clients need a certificate of the mesh.
    pub fn is_strict(self) -> bool {
        self.strict_policy().is_some()
    }

    /// Whether some clients are refused. Limits do not count.
    pub fn restricts(self) -> bool {
        self.is_strict()
            || self.0.iter().any(|policy| policy.restricts_access() || sets_identity_header(policy))
    }

    /// Whether requests of one connection may fare differently, so that none may pass in a tunnel.
    pub fn judges_requests(self) -> bool {
        // The application trusts the headers that a request template sets, so no request may
        // bypass the template.
        let edits_requests =
            |traffic: &Arc<Traffic>| !traffic.request.is_empty() || traffic.has_fixed_response();
        self.uses_attribute(Attribute::needs_http)
            || self.0.iter().flat_map(|policy| &policy.traffic).any(edits_requests)
            || self.0.iter().any(|policy| {
                policy.has_limits_or_authentication() || policy.max_body_bytes.is_some()
            })
    }

    /// Checks the mode, which needs no knowledge of the protocol.
    pub fn admit_connection(self, caller: &Caller<'_>) -> Result<(), Denial> {
        match self.strict_policy() {
            Some(policy) if caller.identity.is_none() => Err(Denial::Plain(policy.name.clone())),
            _ => Ok(()),
        }
    }

    /// Checks a connection without HTTP.
    pub fn admit_stream(self, caller: &Caller<'_>) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        // The application may still find a request in bytes that are none for the proxy.
        let must_see_requests =
            |traffic: &Traffic| traffic.authenticates() || traffic.has_fixed_response();
        for policy in self.0 {
            if policy.basic_auth.is_some()
                || sets_identity_header(policy)
                || policy.traffic.as_deref().is_some_and(must_see_requests)
            {
                return Err(Denial::NeedsHttp(policy.name.clone()));
            }
        }
        self.check_rules(caller, None)
    }

    /// Checks a request, apart from its credentials and limits. `claims` are those of a
    /// verified token, or null.
    pub fn admit_request(
        self,
        caller: &Caller<'_>,
        head: &Parts,
        claims: &Value,
    ) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        self.authorize_request(caller, head, claims)
    }

    /// Checks whether some request of a client could pass. For explanations only.
    pub fn may_admit(self, caller: &Caller<'_>) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        let denies = |rule: &Rule| rule.matches_call(caller, None, false);
        let allows = |rule: &Rule| rule.matches_call(caller, None, true);
        self.check_deny_then_allow(&denies, &allows)
    }

    /// Whether a policy checks passwords, keys or tokens.
    pub fn asks_for_credentials(self) -> bool {
        self.0.iter().any(|policy| {
            policy.basic_auth.is_some()
                || policy.traffic.as_deref().is_some_and(Traffic::authenticates)
        })
    }

    /// The application gets the path as it was sent, so each way to read it has to pass.
    pub(crate) fn authorize_request(
        self,
        caller: &Caller<'_>,
        head: &Parts,
        claims: &Value,
    ) -> Result<(), Denial> {
        let check_path =
            |path: &str| self.check_rules(caller, Some(&HttpRequestView { head, path, claims }));
        let sent_path = head.uri.path();
        let is_rooted = sent_path.starts_with('/') || sent_path == "*";
        if (is_rooted && path::is_unambiguous(sent_path))
            || !self.uses_attribute(|attribute| *attribute == Attribute::Path)
        {
            return check_path(sent_path);
        }
        let readings = path::possible_interpretations(sent_path)
            .filter(|_| is_rooted)
            .ok_or(Denial::AmbiguousPath)?;
        readings.iter().try_for_each(|reading| check_path(reading))
    }

    /// Whether a rule has an attribute that passes the test.
    pub(crate) fn uses_attribute(self, test: impl Fn(&Attribute) -> bool + Copy) -> bool {
        self.authorizations()
            .flat_map(|(_, authorization)| {
                authorization.deny.iter().chain(authorization.allow.iter().flatten())
            })
            .any(|rule| rule.uses_attribute(test))
    }

    fn check_mode_and_address(self, caller: &Caller<'_>) -> Result<(), Denial> {
        self.admit_connection(caller)?;
        let address = caller.address.to_canonical();
        let checked = self.0.iter().try_for_each(|policy| policy.check_client_address(address));
        checked.map_err(|refusal| Denial::Excluded(refusal.reason))
    }

    fn check_rules(
        self,
        caller: &Caller<'_>,
        http: Option<&HttpRequestView<'_>>,
    ) -> Result<(), Denial> {
        let denies = |rule: &Rule| rule.matches_as_deny_rule(caller, http);
        let allows = |rule: &Rule| rule.matches_as_allow_rule(caller, http);
        self.check_deny_then_allow(&denies, &allows)
    }

    fn check_deny_then_allow(
        self,
        denies: &dyn Fn(&Rule) -> bool,
        allows: &dyn Fn(&Rule) -> bool,
    ) -> Result<(), Denial> {
        for (policy, authorization) in self.authorizations() {
            if let Some(index) = authorization.deny.iter().position(denies) {
                return Err(Denial::Denied(policy.name.clone(), index + 1));
            }
        }
        let allow_lists = || {
            self.authorizations()
                .filter_map(|(policy, authorization)| Some((policy, authorization.allow.as_ref()?)))
        };
        let mut allow_rules = allow_lists().flat_map(|(_, rules)| rules);
        if allow_lists().next().is_none() || allow_rules.any(allows) {
            return Ok(());
        }
        Err(Denial::NotAllowed(allow_lists().map(|(policy, _)| policy.name.clone()).collect()))
    }

    fn strict_policy(self) -> Option<&'a Policy> {
        let (policy, mode) = self
            .access_settings()
            .find_map(|(policy, access)| Some((policy, access.mutual_tls?)))?;
        (mode == MutualTls::Strict).then_some(policy)
    }

    fn authorizations(self) -> impl Iterator<Item = (&'a Policy, &'a Authorization)> {
        self.access_settings()
            .filter_map(|(policy, access)| Some((policy, access.authorization.as_ref()?)))
    }

    fn access_settings(self) -> impl Iterator<Item = (&'a Policy, &'a Access)> {
        self.0.iter().filter_map(|policy| Some((&**policy, &policy.traffic.as_ref()?.access)))
    }
}

/// Whether a policy names the client in a header. In unread bytes, the client could name another.
fn sets_identity_header(policy: &Policy) -> bool {
    let headers = policy.traffic.iter().flat_map(|traffic| &traffic.request.headers);
    headers
        .flat_map(|(_, value)| value.all_variables())
        .any(|name| *name == TemplateVariable::Identity)
}
