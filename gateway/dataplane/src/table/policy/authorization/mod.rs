//! Authorization in the mesh: decides whether a client may use a pod's port. This module does no
//! I/O.
//!
//! A client is rejected if a deny rule of any policy matches. Otherwise, if any policy has allow
//! rules, at least one allow rule must match.
//!
//! If the result of a rule is uncertain, the decision goes against the client. For example, on a
//! connection without HTTP, an allow rule with HTTP attributes never matches, and a deny rule
//! ignores those attributes.

mod rule;
mod translate;
mod wildcard;

#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::request::Parts;
pub use rule::{Attribute, Field, Rule};
use rule::{HttpRequestView, InDoubt};
use serde_json::Value;

use super::Access;
use crate::message::path;
use crate::table::Policy;
use crate::table::template::TemplateVariable;

/// The mutual TLS mode of a port. It decides what happens to clients that have no mesh certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutualTls {
    /// Clients without a mesh certificate are rejected.
    Strict,
    /// Clients without a mesh certificate are accepted, but they have no identity.
    Permissive,
}

/// The allow and deny rules of one policy.
#[derive(Clone, Debug, Default)]
pub struct Authorization {
    /// The deny rules. If one of them matches, the client is rejected, even if an allow rule
    /// matches too.
    pub deny: Vec<Rule>,
    /// The allow rules. If this is `Some`, a client must match an allow rule, which may belong to
    /// this policy or to another one. So an empty list rejects all clients that no other policy
    /// allows.
    pub allow: Option<Vec<Rule>>,
}

/// The policies that guard one port of a pod, which means that they decide which clients may use
/// the port. The most specific policy comes first.
#[derive(Clone, Copy)]
pub struct Guards<'a>(pub &'a [Arc<Policy>]);

/// The client of a connection, as authorization rules see it.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// The SPIFFE id in the client's verified certificate, if the client has one.
    pub identity: Option<&'a str>,
    /// The client's IP address.
    pub address: IpAddr,
    /// The pod's address and port that the client connects to.
    pub destination: Option<SocketAddr>,
}

/// The reason why a client is rejected. Policies are identified by their names.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The client has no mesh identity, but the policy's mutual TLS mode is `Strict`.
    #[error("{0} requires mutual TLS")]
    Plain(String),
    /// A deny rule matches. The fields are the policy's name and the rule's number, counted from 1.
    #[error("deny rule {1} of {0} matches")]
    Denied(String, usize),
    /// The listed policies have allow rules, but none of these rules matches.
    #[error("no allow rule of {} matches", .0.join(" or "))]
    NotAllowed(Vec<String>),
    /// The connection does not use HTTP, but the policy checks or sets credentials that only an
    /// HTTP request can have.
    #[error("{0} admits only HTTP, but the connection does not use HTTP")]
    NeedsHttp(String),
    /// One of the port's policies rejects the client for the reason in this string. Either the
    /// policy is invalid and rejects everyone, or its address lists do not allow the client's IP
    /// address.
    #[error("{0}")]
    Excluded(String),
    /// The request's path cannot be checked safely. Servers decode and normalize paths differently.
    /// Either this path has too many possible results to check them all, or it could lead outside
    /// the root `/`.
    #[error("the path is ambiguous")]
    AmbiguousPath,
}

impl<'a> Guards<'a> {
    /// Returns whether clients need a mesh certificate.
    pub fn is_strict(self) -> bool {
        self.policy_requiring_mutual_tls().is_some()
    }

    /// Returns whether the policies can reject some clients. Rate and size limits do not count.
    pub fn restricts(self) -> bool {
        self.is_strict()
            || self.0.iter().any(|policy| policy.restricts_access() || sets_identity_header(policy))
    }

    /// Returns whether the policies may treat the requests of one connection differently. If so,
    /// the proxy must parse and check each request. It must not relay the connection's bytes
    /// without parsing them.
    pub(crate) fn judges_requests(self) -> bool {
        // A policy can set request headers from templates, and the application trusts these
        // headers. So such a policy must be applied to every request.
        let edits_requests =
            |policy: &Policy| policy.request.is_some() || policy.fixed_response.is_some();
        self.uses_attribute(Attribute::needs_http)
            || self.0.iter().any(|policy| {
                edits_requests(policy)
                    || policy.has_limits_or_authentication()
                    || policy.max_body_bytes.is_some()
            })
    }

    /// Checks the client against the mutual TLS mode. This check is possible before the
    /// connection's protocol is known.
    pub(crate) fn admit_connection(self, caller: &Caller<'_>) -> Result<(), Denial> {
        match self.policy_requiring_mutual_tls() {
            Some(policy) if caller.identity.is_none() => Err(Denial::Plain(policy.name.clone())),
            _ => Ok(()),
        }
    }

    /// Checks whether a client may open a connection that does not use HTTP.
    pub fn admit_stream(self, caller: &Caller<'_>) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        // The application might still find an HTTP request in bytes that the proxy does not
        // recognize as HTTP. So reject the connection if a policy must see every request.
        for policy in self.0 {
            if policy.basic_auth.is_some()
                || sets_identity_header(policy)
                || policy.authenticates()
                || policy.fixed_response.is_some()
            {
                return Err(Denial::NeedsHttp(policy.name.clone()));
            }
        }
        self.check_rules(caller, None)
    }

    /// Checks an HTTP request against the mutual TLS mode, the address lists, and the allow and
    /// deny rules. Credentials and rate or size limits are not checked here.
    ///
    /// `claims` contains the claims of the request's verified token, or is null.
    pub fn admit_request(
        self,
        caller: &Caller<'_>,
        head: &Parts,
        claims: &Value,
    ) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        self.authorize_request(caller, head, claims)
    }

    /// Checks whether the policies might allow any request from this client, without looking at a
    /// real request. Use this only to explain the configuration, and never to admit traffic.
    pub fn may_admit(self, caller: &Caller<'_>) -> Result<(), Denial> {
        self.check_mode_and_address(caller)?;
        let denies = |rule: &Rule| rule.matches_client_and_request(caller, None, InDoubt::Misses);
        let allows = |rule: &Rule| rule.matches_client_and_request(caller, None, InDoubt::Matches);
        self.check_deny_and_allow_rules(&denies, &allows)
    }

    /// Returns whether any policy of this port checks credentials, such as passwords, API keys or
    /// tokens.
    pub fn asks_for_credentials(self) -> bool {
        self.0.iter().any(|policy| policy.basic_auth.is_some() || policy.authenticates())
    }

    /// Checks a request against the allow and deny rules. The application receives the path as the
    /// client sent it, and servers normalize paths differently. So every possible interpretation of
    /// the path must pass.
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
        let readings = path::paths_a_backend_may_see(sent_path)
            .filter(|_| is_rooted)
            .ok_or(Denial::AmbiguousPath)?;
        readings.iter().try_for_each(|reading| check_path(reading))
    }

    /// Returns whether any allow or deny rule of the port's policies looks at a certain property of
    /// the traffic, such as the path or the client's namespace. `test` selects the properties of
    /// interest.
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
        self.check_deny_and_allow_rules(&denies, &allows)
    }

    fn check_deny_and_allow_rules(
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

    /// Returns the first policy that sets a mutual TLS mode, if that mode is `Strict`.
    fn policy_requiring_mutual_tls(self) -> Option<&'a Policy> {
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
        self.0.iter().map(|policy| (&**policy, &policy.access))
    }
}

/// Returns whether a policy writes the client's identity into a request header. If the proxy
/// forwarded bytes without reading them, the client could forge that header.
fn sets_identity_header(policy: &Policy) -> bool {
    let headers = policy.request.iter().flat_map(|request| &request.headers);
    headers
        .flat_map(|(_, value)| value.all_variables())
        .any(|name| *name == TemplateVariable::Identity)
}
