//! Settings that edit requests and responses.

use std::sync::Arc;

use http::{HeaderValue, StatusCode};

use super::Compression;
use crate::table::snippet::{Snippet, Text};
use crate::table::{Route, Upstream};

/// Edits beyond a route's filters.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Edits {
    /// Snippets, in the order in which they apply.
    pub snippets: Vec<Arc<Snippet>>,
    /// `Strict-Transport-Security` for responses over HTTPS.
    pub hsts: Option<HeaderValue>,
    /// The status of the redirect to HTTPS; 308 by default.
    pub https_status: Option<StatusCode>,
    /// Answers TRACE with 405: a backend would echo the headers that the gateway adds.
    pub refuses_trace: bool,
    /// Serves error pages, and the requests for a backend without endpoints.
    pub default_backend: Option<Upstream>,
    /// Responses with these statuses are replaced by an error page.
    pub error_statuses: Vec<StatusCode>,
    /// Only the gateway's own errors get an error page.
    pub keeps_backend_errors: bool,
    /// Compression where no TrafficPolicy sets it.
    pub compression: Option<Arc<Compression>>,
    /// Gets a copy of each request.
    pub mirror: Option<Box<Mirror>>,
}

/// A server that gets copies of requests under a URL of its own.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Mirror {
    /// The server.
    pub upstream: Upstream,
    /// Path and query.
    pub target: Text,
    /// The `Host` header.
    pub host: Text,
    /// The copies have no body.
    pub omits_body: bool,
}

impl Edits {
    /// Tests whether a snippet is a guard.
    pub fn may_refuse(&self) -> bool {
        self.snippets.iter().any(|snippet| snippet.may_refuse())
    }

    /// Tests whether there is nothing to do.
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
    pub(crate) fn edit_settings(&self) -> impl Iterator<Item = &Edits> {
        self.policies.iter().filter_map(|policy| Some(&policy.traffic.as_ref()?.edits))
    }
}
