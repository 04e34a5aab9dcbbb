//! Settings of a route's authentication.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method, StatusCode};
use ipnet::IpNet;

use super::{Authorization, MutualTls, Traffic};
use crate::table::snippet::Text;
use crate::table::template::TemplateVariable;
use crate::table::{Authorities, ExternalAuth, Pattern, Policy, Route, Template, Upstream};

/// Authentication beyond the fields of a policy.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Access {
    /// Checked first, and not subject to `satisfy_any`.
    pub client_certificate: Option<ClientCertificate>,
    /// Authentication by an HTTP service.
    pub external: Option<Box<Subrequest>>,
    /// Admits a request that has one of these addresses, or the password, or the service's consent.
    pub satisfy_any: Option<Addresses>,
    /// The mode of a pod's port in the mesh. The first policy with one decides.
    pub mutual_tls: Option<MutualTls>,
    /// Rules for the clients of a pod's port in the mesh.
    pub authorization: Option<Authorization>,
    /// A bearer token is optional, but has to pass the `jwt` of one of these.
    pub issuers: Vec<Policy>,
}

/// Client addresses that need no credentials.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Addresses {
    /// The ranges.
    pub allow: Vec<IpNet>,
    /// Exceptions from them.
    pub deny: Vec<IpNet>,
}

/// Authentication by a TLS client certificate.
#[derive(Clone)]
#[non_exhaustive]
pub struct ClientCertificate {
    /// The issuers.
    pub authorities: Arc<Authorities>,
    /// Admits clients without a certificate.
    pub is_optional: bool,
    /// Admits certificates of other issuers, for the backend to judge.
    pub admits_unknown_issuers: bool,
    /// Other subjects get a 403.
    pub subject: Option<Box<Pattern>>,
    /// Redirects here if the certificate is missing or invalid.
    pub error_page: Option<Template>,
    /// Sends the whole certificate to the backend.
    pub is_forwarded: bool,
}

/// The request to an authentication service, and the use of its response.
#[derive(Clone)]
#[non_exhaustive]
pub struct Subrequest {
    /// The service.
    pub service: ExternalAuth,
    /// The details.
    pub options: SubrequestOptions,
}

/// Details of external authentication.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct SubrequestOptions {
    /// Replaces the method.
    pub method: Option<Method>,
    /// Sets headers; an empty result removes one.
    pub headers: Vec<(HeaderName, Text)>,
    /// Replaces `rd` in the URL for signing in.
    pub redirect_parameter: Option<String>,
    /// Leaves the scheme and the host in that parameter unescaped, as ingress-nginx does.
    pub escapes_only_target: bool,
    /// Leaves the service's cookies out of responses with a status from 400.
    pub drops_cookies_on_errors: bool,
    /// Reuses the service's responses.
    pub cache: Option<AuthCache>,
}

/// The reuse of an authentication service's responses.
#[derive(Clone)]
pub struct AuthCache {
    /// Keeps the responses of different routes and settings apart.
    pub(crate) id: u128,
    /// The variables of the key.
    pub(crate) key_variables: Vec<TemplateVariable>,
    pub(crate) lifetimes: Vec<(Option<StatusCode>, Duration)>,
}

/// The place of a key set.
#[derive(Clone)]
pub(crate) struct JwksSource {
    pub(crate) url: String,
    pub(crate) upstream: Upstream,
    pub(crate) target: String,
    /// Namespace, URL and authorities. Only policies that agree in these share downloaded keys.
    pub(crate) id: u128,
}

impl Traffic {
    /// Whether clients need a key, a token, a certificate or a login at another service.
    pub fn authenticates(&self) -> bool {
        self.api_keys.is_some()
            || self.jwt.is_some()
            || self.access.client_certificate.is_some()
            || self.access.external.is_some()
            || self.access.satisfy_any.is_some()
    }
}

impl Route {
    /// Tests whether external authentication needs the variables of snippets.
    pub(crate) fn auth_needs_snippet_variables(&self) -> bool {
        let settings = self.policies.iter().flat_map(|policy| &policy.traffic);
        settings.flat_map(|traffic| &traffic.access.external).any(|external| {
            let SubrequestOptions { cache, headers, .. } = &external.options;
            cache.is_some() || headers.iter().any(|(_, text)| !text.0.is_literal())
        })
    }
}

impl ClientCertificate {
    /// Requires a valid certificate.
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

impl Subrequest {
    /// Joins a service and its details.
    pub fn new(service: ExternalAuth, options: SubrequestOptions) -> Box<Self> {
        Box::new(Self { service, options })
    }
}

impl AuthCache {
    /// The first lifetime with a response's status, or with none, applies.
    pub fn new(key: Text, lifetimes: Vec<(Option<StatusCode>, Duration)>) -> Self {
        // Each variable counts once, which bounds the size of a key.
        let names = BTreeSet::from_iter(key.variable_names())
            .into_iter()
            .map(TemplateVariable::from_snippet_name);
        Self { id: rand::random(), key_variables: names.collect(), lifetimes }
    }

    /// Stops sharing responses with the settings that this is a clone of.
    pub fn separate(&mut self) {
        self.id = rand::random();
    }
}
