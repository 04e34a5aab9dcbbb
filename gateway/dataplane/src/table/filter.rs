//! Filters: edits of a request or its response.

use http::{HeaderName, HeaderValue, StatusCode};

use super::{Template, Upstream};

/// One step of a route or backend.
#[derive(Clone)]
pub enum Filter {
    /// Edits the request's headers.
    RequestHeaders(HeaderEdits),
    /// Edits the response's headers.
    ResponseHeaders(HeaderEdits),
    /// Redirects to a variation of the request's URL.
    Redirect(Redirect),
    /// Redirects to a URL.
    RedirectTo(StatusCode, Template),
    /// Redirects plain HTTP to HTTPS with a 308, before any policy.
    RequireHttps,
    /// Replaces the `Host` header.
    RewriteHost(HeaderValue),
    /// Replaces the path.
    RewritePath(PathRewrite),
    /// Copies a fraction of the requests, from 0 to 1, and discards the responses.
    Mirror(Upstream, f64),
    /// Answers preflight requests before any policy, and adds CORS headers to responses.
    Cors(Box<Cors>),
    /// Asks another service whether the request may pass.
    ExternalAuth(Box<ExternalAuth>),
    /// Answers with a status. The reason is for logs and explanations only.
    Refuse(StatusCode, String),
}

/// Edits of headers.
#[derive(Clone, Debug, Default)]
pub struct HeaderEdits {
    /// Replaces all values.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Appends a value.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// Removes all values.
    pub remove: Vec<HeaderName>,
}

/// A Gateway API redirect. Missing parts come from the request.
#[derive(Clone, Debug)]
pub struct Redirect {
    /// The status code.
    pub status: StatusCode,
    /// `http` or `https`.
    pub scheme: Option<String>,
    /// The host name.
    pub hostname: Option<String>,
    /// Defaults to the port of `scheme` if that is set, and otherwise to the listener's.
    pub port: Option<u16>,
    /// The path.
    pub path: Option<PathRewrite>,
}

/// A new path. The query is kept.
#[derive(Clone, Debug)]
pub enum PathRewrite {
    /// Replaces the whole path.
    Full(String),
    /// Replaces the matched prefix.
    Prefix(String),
    /// Replaces the whole path, and may add query parameters.
    Template(Template),
}

/// Cross-origin resource sharing. `*` in a list allows everything.
#[derive(Clone, Debug, Default)]
pub struct Cors {
    /// For example `https://shop.test` or `https://*.shop.test`.
    pub origins: Vec<String>,
    /// Allowed methods.
    pub methods: Vec<String>,
    /// Allowed request headers.
    pub headers: Vec<String>,
    /// Response headers that scripts may read.
    pub expose: Vec<String>,
    /// Allows cookies and other credentials.
    pub credentials: bool,
    /// The lifetime of a preflight response.
    pub max_age_seconds: u32,
}

/// Authentication by an HTTP service. A 2xx response lets the request pass.
#[derive(Clone)]
pub struct ExternalAuth {
    /// The service.
    pub upstream: Upstream,
    /// The request to send.
    pub target: AuthTarget,
    /// Headers to send besides `Authorization`; `None` sends all.
    pub request_headers: Option<Vec<HeaderName>>,
    /// Headers to copy from the service's response to the request.
    pub response_headers: Vec<HeaderName>,
    /// Redirects here after a 401, with the original URL in `rd` unless it has that parameter.
    pub signin: Option<Template>,
}

/// The request to an authentication service.
#[derive(Clone, Debug)]
pub enum AuthTarget {
    /// A GET of this path and query, with the upstream's name as the host.
    Fixed(Template),
    /// The original method and host, and the original path after this prefix.
    Prefix(String),
}
