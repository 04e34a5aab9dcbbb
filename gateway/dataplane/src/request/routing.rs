//! Finds a request's route, and chooses the form of its path that is safe to forward.
//!
//! Routes are matched against the normalized path, but the backend normally gets the path as the
//! client sent it. Backends interpret unusual paths differently. One backend treats `/admin/../a`
//! as a page below `/admin`, and another treats `/a/..%2Fadmin` as `/admin` itself. The code calls
//! each possible interpretation a *reading*.
//!
//! If any reading of the sent path would bypass an access rule, the backend gets the normalized
//! path. If a reading of the normalized path would also bypass a rule, the request is rejected.

use http::{Method, StatusCode};

use super::{Request, path};
use crate::message::RequestRefusal;
use crate::table::{Filter, Found, Listener, Pattern, Policy, Route, Routes, Serves};

impl Request {
    pub(super) fn find_route<'a>(
        &mut self,
        listener: &'a Listener,
    ) -> Result<Found<'a>, RequestRefusal> {
        let Serves::Http(routes) = &listener.serves else { return Err(route_not_found_response()) };
        let found = self.find_in_routes(routes)?;
        self.choose_forwarded_path(listener, found.route, found.pattern)?;
        Ok(found)
    }

    pub(super) fn find_in_routes<'a>(
        &mut self,
        routes: &'a Routes,
    ) -> Result<Found<'a>, RequestRefusal> {
        let path = self.target.path();
        let found =
            routes.find(&self.host, path, &self.head).ok_or_else(route_not_found_response)?;
        if self.head.method == Method::TRACE
            && found.route.edits_from_policies().any(|edits| edits.refuses_trace)
        {
            return Err(RequestRefusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "TRACE is not allowed",
            ));
        }
        if let Some(pattern) = found.pattern
            && pattern.regex.captures_len() > 1
        {
            self.captures = pattern.capture_groups_in_path(path);
        }
        Ok(found)
    }

    /// Returns whether the regular expression that matched the request's path has a capture group
    /// with this number.
    pub(crate) fn has_capture_group(&self, number: usize) -> bool {
        (1..self.captures.len()).contains(&number)
    }

    /// Lists every way that a backend may interpret the normalized path. The first entry is the
    /// normalized path itself.
    pub(crate) fn possible_backend_paths(&self) -> Vec<String> {
        // The default value is never used. If the interpretations of a path cannot be computed,
        // routing has already rejected the request.
        path::paths_a_backend_may_see(self.target.path()).unwrap_or_default()
    }

    /// Decides whether the backend gets the path as it was sent or in its normalized form. Rejects
    /// the request if the normalized path is not safe. `pattern` is the regular expression of
    /// `route` that the path matched, if there is one.
    fn choose_forwarded_path(
        &mut self,
        listener: &Listener,
        route: &Route,
        pattern: Option<&Pattern>,
    ) -> Result<(), RequestRefusal> {
        let is_safe = |path: &str| {
            path::is_unambiguous(path) || self.is_safe_to_forward(path, listener, route, pattern)
        };
        let sent = self.sent_target.path();
        let normalized = self.target.path();
        if !is_safe(normalized) {
            return Err(RequestRefusal::bad_request(
                "the path is ambiguous, so a backend could interpret it as another path",
            ));
        }
        if sent != normalized && !is_safe(sent) {
            self.head.uri = self.target.clone();
            self.sent_target = self.target.clone();
        }
        Ok(())
    }

    /// Returns whether it is safe to send `path` to the backend of `matched_route`.
    ///
    /// A backend may interpret an unusual path as a different path. That is unsafe if the different
    /// path has stricter access rules than `matched_route`, or if no route exposes it.
    fn is_safe_to_forward(
        &self,
        path: &str,
        listener: &Listener,
        matched_route: &Route,
        pattern: Option<&Pattern>,
    ) -> bool {
        let Serves::Http(routes) = &listener.serves else { return true };
        let Some(readings) = path::paths_a_backend_may_see(path) else { return false };
        let climbs = path::has_dot_dot_segment(path);
        // The route's access rules check only the normalized path, but a backend may interpret `..`
        // or a leading `//` differently. So such a path is unsafe if any of these rules may depend
        // on the path.
        let checks_paths = route_and_backend_filters(matched_route).any(is_access_filter)
            || listener
                .policies
                .iter()
                .chain(&matched_route.policies)
                .any(|policy| may_depend_on_path(policy));
        if checks_paths && (climbs || path.starts_with("//")) {
            return false;
        }
        readings.iter().all(|reading| match routes.find(&self.host, reading, &self.head) {
            Some(other) if std::ptr::eq(&**other.route, matched_route) => true,
            _ if pattern.is_some_and(|pattern| pattern.excludes_path(reading)) => false,
            // This interpretation of the path belongs to a route with other backends. With `..`,
            // the client could then reach a page of the matched backend that no route exposes.
            Some(other) if climbs && !forwards_to_same_backends(other.route, matched_route) => {
                false
            }
            Some(other) => !is_stricter_route(other.route, matched_route),
            None => !climbs,
        })
    }
}

fn route_not_found_response() -> RequestRefusal {
    RequestRefusal::new(StatusCode::NOT_FOUND, "no route matches")
}

fn route_and_backend_filters(route: &Route) -> impl Iterator<Item = &Filter> {
    route.filters.iter().chain(route.backends.iter().flat_map(|backend| &backend.filters))
}

fn is_access_filter(filter: &Filter) -> bool {
    matches!(filter, Filter::ExternalAuth(_) | Filter::Refuse(..))
}

fn may_depend_on_path(policy: &Policy) -> bool {
    policy.authenticates()
        || policy.cache.is_some()
        || policy.edits.snippets.iter().any(|snippet| snippet.has_routing_steps())
}

/// Returns whether `route` forwards requests unchanged, and to the same backends as `other`.
fn forwards_to_same_backends(route: &Route, other: &Route) -> bool {
    let [upstream_names, other_upstream_names] = [route, other].map(|route| {
        let upstreams = route.backends.iter().flat_map(|backend| &backend.upstream);
        upstreams.map(|upstream| &upstream.name)
    });
    let keeps_request_unchanged = |filter: &Filter| {
        matches!(filter, Filter::RequireHttps | Filter::Cors(_) | Filter::ResponseHeaders(_))
    };
    route_and_backend_filters(route).all(keeps_request_unchanged)
        && upstream_names.eq(other_upstream_names)
}

/// Returns whether `route` may reject a request that the route `other` accepts.
fn is_stricter_route(route: &Route, other: &Route) -> bool {
    let other_has_policy = |name: &str| other.policies.iter().any(|policy| policy.name == name);
    route.backends.iter().all(|backend| backend.upstream.is_err())
        || route_and_backend_filters(route).any(is_access_filter)
        || route.policies.iter().any(|policy| policy.access.external.is_some())
        || route
            .policies
            .iter()
            .any(|policy| protects_backend(policy) && !other_has_policy(&policy.name))
        || max_body_bytes(route) < max_body_bytes(other)
}

/// Returns whether a policy restricts, hides or limits access to a backend. Because of the
/// defaults, most Ingresses also have policies that only tune the connection to their backends.
/// Such policies do not count.
fn protects_backend(policy: &Policy) -> bool {
    let restricts = policy.invalid.is_some() || !policy.allow.is_empty() || !policy.deny.is_empty();
    let hides = policy.fixed_response.is_some()
        || policy.request.is_some()
        || policy.response.is_some()
        || !policy.edits.snippets.is_empty();
    restricts || hides || policy.has_limits_or_authentication()
}

fn max_body_bytes(route: &Route) -> u64 {
    route.policies.iter().filter_map(|policy| policy.max_body_bytes).min().unwrap_or(u64::MAX)
}
