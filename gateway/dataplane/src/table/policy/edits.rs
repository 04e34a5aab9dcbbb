//! A policy's settings that change requests and responses, such as nginx directives, error pages
//! and the HSTS header. They also include the mirroring of requests.

use std::sync::Arc;

use http::{HeaderValue, StatusCode};

use super::Compression;
use crate::table::snippet::{Snippet, Text};
use crate::table::{Route, Upstream};

/// A policy's settings that change requests and responses, such as nginx configuration from
/// annotations, and error pages. Simpler changes are configured in a route's `filters` instead.
#[derive(Clone, Default)]
pub struct Edits {
    /// The nginx snippets. They apply in this order.
    pub snippets: Vec<Arc<Snippet>>,
    /// The value of the `Strict-Transport-Security` header, which is added to responses over HTTPS.
    pub hsts: Option<HeaderValue>,
    /// The status code of the redirect to HTTPS. The default is 308.
    pub https_status: Option<StatusCode>,
    /// Whether TRACE requests are rejected with status 405. Otherwise a backend would echo the
    /// headers that the gateway adds, and so reveal them to the client.
    pub refuses_trace: bool,
    /// The backend that serves error pages. It also gets the requests for a backend that has no
    /// endpoints.
    pub default_backend: Option<Upstream>,
    /// Responses with these statuses are replaced by an error page.
    pub error_statuses: Vec<StatusCode>,
    /// If `true`, only errors that the gateway generates are replaced by an error page. The
    /// backend's error responses are passed on.
    pub keeps_backend_errors: bool,
    /// The compression settings that apply if no TrafficPolicy configures compression.
    pub compression: Option<Arc<Compression>>,
    /// A server that gets a copy of each request.
    pub mirror: Option<Box<Mirror>>,
}

/// A server that gets copies of requests. The copies are sent to a configured URL instead of the
/// original URL.
#[derive(Clone, Default)]
pub struct Mirror {
    /// The server that receives a copy of each request.
    pub upstream: Upstream,
    /// The path and the query of the URL that receives a copy of each request.
    pub target: Text,
    /// The value of the `Host` header in each mirrored request.
    pub host: Text,
    /// Whether mirrored requests are sent without the body of the original request.
    pub omits_body: bool,
}

impl Edits {
    /// Returns whether the nginx configuration in the field `snippets` can reject requests.
    pub fn may_refuse(&self) -> bool {
        self.snippets.iter().any(|snippet| snippet.may_refuse())
    }

    /// Returns `true` if no edit is configured.
    pub fn is_empty(&self) -> bool {
        self.snippets.is_empty()
            && self.hsts.is_none()
            && self.https_status.is_none()
            && !self.refuses_trace
            && self.default_backend.is_none()
            && self.error_statuses.is_empty()
            && self.compression.is_none()
            && self.mirror.is_none()
    }
}

impl Route {
    pub(crate) fn edits_from_policies(&self) -> impl Iterator<Item = &Edits> {
        self.policies.iter().map(|policy| &policy.edits)
    }
}
