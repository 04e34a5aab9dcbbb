//! The authentication settings of a route: client certificates, external services and token
//! issuers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method, StatusCode};
use ipnet::IpNet;

use super::{Authorization, MutualTls};
use crate::table::snippet::Text;
use crate::table::template::TemplateVariable;
use crate::table::{Authorities, ExternalAuth, Pattern, Policy, Route, Template, Upstream};

/// A policy's settings for client certificates, external authentication, token issuers, and the
/// mesh's mutual TLS and authorization rules. Simpler checks, such as address lists and passwords,
/// are fields of `Policy` itself.
#[derive(Clone, Default)]
pub struct Access {
    /// The check of the client's TLS certificate. It runs first, and it must pass even if
    /// `satisfy_any` is set.
    pub client_certificate: Option<ClientCertificate>,
    /// Authentication by an external HTTP service.
    pub external: Option<Box<ExternalAuth>>,
    /// If this is set, one successful check is enough. The client must have one of these addresses,
    /// send the correct password, or be accepted by the external service.
    pub satisfy_any: Option<Addresses>,
    /// The mutual TLS mode of a pod's port in the mesh. If several policies set a mode, the first
    /// policy decides.
    pub mutual_tls: Option<MutualTls>,
    /// The allow and deny rules for clients of a pod's port in the mesh.
    pub authorization: Option<Authorization>,
    /// One policy for each accepted issuer of tokens. The `jwt` settings of each policy describe
    /// how its issuer's tokens are checked. A request need not have a bearer token, but if it has
    /// one, the token must pass one of these checks.
    pub issuers: Vec<Policy>,
}

/// Client addresses that need no credentials.
#[derive(Clone, Default)]
pub struct Addresses {
    /// The address ranges whose clients need no credentials.
    pub allow: Vec<IpNet>,
    /// The address ranges that are excluded from `allow`.
    pub deny: Vec<IpNet>,
}

/// Authentication by a TLS client certificate.
#[derive(Clone)]
pub struct ClientCertificate {
    /// The certificate authorities that may sign a client's certificate.
    pub authorities: Arc<Authorities>,
    /// Whether clients without a certificate are accepted too.
    pub is_optional: bool,
    /// Whether certificates from unknown issuers are accepted too, so that the backend can decide
    /// about them.
    pub admits_unknown_issuers: bool,
    /// The pattern that the certificate's subject must match. Clients with another subject get
    /// status 403.
    pub subject: Option<Box<Pattern>>,
    /// A client is redirected to this URL if its certificate is missing or invalid.
    pub error_page: Option<Template>,
    /// Whether the whole client certificate is sent to the backend in a header.
    pub is_forwarded: bool,
}

/// The optional settings of external authentication.
#[derive(Clone, Default)]
pub struct SubrequestOptions {
    /// The HTTP method of the subrequest, if it should differ from the default.
    pub method: Option<Method>,
    /// The headers to set in the subrequest. If a value evaluates to an empty string, the header is
    /// removed.
    pub headers: Vec<(HeaderName, Text)>,
    /// The name of the query parameter that passes the original URL to the sign-in page. The
    /// default is `rd`.
    pub redirect_parameter: Option<String>,
    /// The redirect to the sign-in page contains the URL that the client requested. If this is
    /// `true`, only the path and query of that URL are percent-encoded, as in ingress-nginx. Its
    /// scheme and host are left as they are.
    pub escapes_only_target: bool,
    /// Whether the cookies that the authentication service sets are left out of responses with
    /// status 400 or higher.
    pub drops_cookies_on_errors: bool,
    /// The settings for caching the authentication service's responses.
    pub cache: Option<AuthCache>,
}

/// The settings for caching the responses of an authentication service.
#[derive(Clone)]
pub struct AuthCache {
    /// A random id that is part of each cache key, so that different routes and settings do not
    /// share responses.
    pub(crate) id: u128,
    /// The variables whose values are part of the cache key.
    pub(crate) key_variables: Vec<TemplateVariable>,
    pub(crate) lifetimes: Vec<(Option<StatusCode>, Duration)>,
}

/// The URL and the server for downloading a JWT key set.
#[derive(Clone)]
pub(crate) struct JwksSource {
    pub(crate) url: String,
    pub(crate) upstream: Upstream,
    pub(crate) target: String,
    /// A digest of the policy's namespace, the URL and the trusted CA certificates. Policies share
    /// downloaded keys only if this id is equal.
    pub(crate) id: u128,
}

impl Policy {
    /// Returns whether clients need an API key, a token, a certificate or a login at an external
    /// service.
    pub fn authenticates(&self) -> bool {
        self.api_keys.is_some()
            || self.jwt.is_some()
            || self.access.client_certificate.is_some()
            || self.access.external.is_some()
            || self.access.satisfy_any.is_some()
    }
}

impl Route {
    /// Returns whether the route's external authentication needs the values of nginx variables. It
    /// may need them for the key of its response cache, or for the headers that it sends.
    pub(crate) fn auth_needs_snippet_variables(&self) -> bool {
        self.policies.iter().flat_map(|policy| &policy.access.external).any(|external| {
            let SubrequestOptions { cache, headers, .. } = &external.options;
            cache.is_some() || headers.iter().any(|(_, text)| !text.0.is_literal())
        })
    }
}

impl ClientCertificate {
    /// Creates the settings for a check that rejects each client without a valid TLS certificate
    /// from one of `authorities`.
    pub fn new(authorities: Authorities) -> Self {
        Self {
            authorities: Arc::new(authorities),
            is_optional: false,
            admits_unknown_issuers: false,
            subject: None,
            error_page: None,
            is_forwarded: false,
        }
    }
}

impl AuthCache {
    /// Creates cache settings. A response gets the lifetime of the first matching entry in
    /// `lifetimes`. An entry matches if its status is the response's status or `None`.
    pub fn new(key: Text, lifetimes: Vec<(Option<StatusCode>, Duration)>) -> Self {
        // A cache key contains the values of the variables in `key`. Remove duplicate variables, so
        // that repeating a variable cannot make the cache keys very large.
        let names = BTreeSet::from_iter(key.variable_names())
            .into_iter()
            .map(TemplateVariable::from_nginx_variable_name);
        Self { id: rand::random(), key_variables: names.collect(), lifetimes }
    }

    /// Gives this `AuthCache` a new id. The id is part of each cache key. Without a new id, a clone
    /// would get the cached authentication responses of the original `AuthCache`.
    pub fn separate(&mut self) {
        self.id = rand::random();
    }
}
