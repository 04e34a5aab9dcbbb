//! The filters of a route, which edit a request or its response, or respond to the request
//! directly.

use http::{HeaderName, HeaderValue, StatusCode};

use super::policy::SubrequestOptions;
use super::{Template, Upstream};

/// One processing step that a route or a backend applies to its requests or responses.
#[derive(Clone)]
pub enum Filter {
    /// Edits the request's headers.
    RequestHeaders(HeaderEdits),
    /// Edits the response's headers.
    ResponseHeaders(HeaderEdits),
    /// Redirects to the request's URL, with some parts of the URL replaced.
    Redirect(Redirect),
    /// Redirects with the given status to the URL that the template produces.
    RedirectTo(StatusCode, Template),
    /// Redirects plain HTTP requests to HTTPS, by default with status 308. This happens before any
    /// policy is checked.
    RequireHttps,
    /// Replaces the `Host` header.
    RewriteHost(HeaderValue),
    /// Replaces the path.
    RewritePath(PathRewrite),
    /// Sends copies of a fraction of the requests to the upstream, and discards its responses. The
    /// fraction is between 0 and 1.
    Mirror(Upstream, f64),
    /// Responds to CORS preflight requests before any policy is checked, and adds CORS headers to
    /// responses.
    Cors(Box<Cors>),
    /// Asks another service whether the request may pass.
    ExternalAuth(Box<ExternalAuth>),
    /// Rejects the request with the given status. The string is the reason, which appears only in
    /// logs and route explanations.
    Refuse(StatusCode, String),
}

/// The headers to set, add and remove in a request or a response.
#[derive(Clone, Debug, Default)]
pub struct HeaderEdits {
    /// The headers to set. The new value replaces all existing values of the header.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// The headers to add. The new value is appended to the existing values of the header.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// The headers to remove, with all their values.
    pub remove: Vec<HeaderName>,
}

/// A redirect as the Gateway API defines it. Each part of the URL that is `None` is taken from the
/// request.
#[derive(Clone, Debug)]
pub struct Redirect {
    /// The HTTP status code of the redirect.
    pub status: StatusCode,
    /// The new scheme, `http` or `https`.
    pub scheme: Option<String>,
    /// The new host name.
    pub hostname: Option<String>,
    /// The new port. If it is `None`, the default port of `scheme` is used. If `scheme` is `None`
    /// too, the listener's port is used.
    pub port: Option<u16>,
    /// The change to make to the path.
    pub path: Option<PathRewrite>,
}

/// A change to a request's path. The query string is kept.
#[derive(Clone, Debug)]
pub enum PathRewrite {
    /// Replaces the whole path.
    Full(String),
    /// Replaces the path prefix that the route has matched by this string. The rest of the path is
    /// kept.
    Prefix(String),
    /// Replaces the whole path by the result of the template, which may also add query parameters.
    Template(Template),
}

/// The settings for cross-origin resource sharing (CORS). In each list, `*` allows every value.
#[derive(Clone, Debug, Default)]
pub struct Cors {
    /// The allowed origins, such as `https://shop.test` or `https://*.shop.test`.
    pub origins: Vec<String>,
    /// Allowed methods.
    pub methods: Vec<String>,
    /// Allowed request headers.
    pub headers: Vec<String>,
    /// Response headers that scripts may read.
    pub expose: Vec<String>,
    /// Whether cross-origin requests may include cookies and other credentials.
    pub credentials: bool,
    /// The number of seconds for which browsers may cache a preflight response.
    pub max_age_seconds: u32,
}

/// The settings for authentication by an external HTTP service. If the service responds with a 2xx
/// status, the request may pass.
#[derive(Clone)]
pub struct ExternalAuth {
    /// The authentication service.
    pub upstream: Upstream,
    /// The method, host and path of the subrequest to the authentication service.
    pub target: AuthTarget,
    /// The headers of the client's request that are sent to the authentication service, in addition
    /// to `Authorization`. If this is `None`, all headers are sent.
    pub request_headers: Option<Vec<HeaderName>>,
    /// The headers that are copied from the authentication service's response into the client's
    /// request, before that request is forwarded to the backend.
    pub response_headers: Vec<HeaderName>,
    /// The sign-in URL. The client is redirected there if the service responds with 401. The
    /// original URL is added as the query parameter `rd`, unless the sign-in URL already has that
    /// parameter.
    pub signin: Option<Template>,
    /// The settings that only the annotations of an Ingress can change, such as the HTTP method,
    /// extra headers and the caching of responses.
    pub options: SubrequestOptions,
}

/// The method, host and path of a subrequest to an authentication service.
#[derive(Clone, Debug)]
pub enum AuthTarget {
    /// Sends a GET request for this path and query. The `Host` header is the upstream's name.
    Fixed(Template),
    /// Keeps the original method and host, and puts this prefix before the original path.
    Prefix(String),
}
