//! Finds a request's route, and the form of its path that is safe to forward.
//!
//! Routes match the normalized path, and the backend gets the path as sent. But backends
//! disagree about paths: one takes `/admin/../a` for a page below `/admin`, another
//! `/a/..%2Fadmin` for `/admin` itself. If any reading would pass a guard, the backend gets
//! the normalized path. If that has such a reading too, the request is refused.

use http::{Method, StatusCode};

use super::{Request, path};
use crate::message::Refusal;
use crate::table::{Filter, Found, Listener, Pattern, Policy, Route, Routes, Serves};

impl Request {
    pub(super) fn find_route<'a>(&mut self, listener: &'a Listener) -> Result<Found<'a>, Refusal> {
        let Serves::Http(routes) = &listener.serves else { return Err(unrouted()) };
        let found = self.find_among(routes)?;
        self.choose_path(listener, found.route, found.pattern)?;
        Ok(found)
    }

    pub(super) fn find_among<'a>(&mut self, routes: &'a Routes) -> Result<Found<'a>, Refusal> {
        let path = self.target.path();
        let found = routes.find(&self.host, path, &self.head).ok_or_else(unrouted)?;
        if self.head.method == Method::TRACE && found.route.edits().any(|it| it.refuses_trace) {
            return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "TRACE is not allowed"));
        }
        if let Some(pattern) = found.pattern
            && pattern.regex.captures_len() > 1
        {
            self.captures = pattern.groups(path);
        }
        Ok(found)
    }

    /// Tests whether the expression of the request's path has a group with this number.
    pub(crate) fn has_group(&self, number: usize) -> bool {
        (1..self.captures.len()).contains(&number)
    }

    /// Lists the paths that a backend may take the normalized one for, and that one first.
    pub(crate) fn readings(&self) -> Vec<String> {
        // `choose_path` has refused a path without readings.
        path::readings(self.target.path()).unwrap_or_default()
    }

    /// Takes the request's route, and the expression that its path matched.
    fn choose_path(
        &mut self,
        listener: &Listener,
        route: &Route,
        pattern: Option<&Pattern>,
    ) -> Result<(), Refusal> {
        let is_safe =
            |path: &str| path::is_plain(path) || self.is_safe(path, listener, route, pattern);
        let sent = self.sent.path();
        let normalized = self.target.path();
        if !is_safe(normalized) {
            return Err(Refusal::bad_request("the path is ambiguous"));
        }
        if sent != normalized && !is_safe(sent) {
            (self.head.uri, self.sent) = (self.target.clone(), self.target.clone());
        }
        Ok(())
    }

    fn is_safe(
        &self,
        path: &str,
        listener: &Listener,
        own: &Route,
        pattern: Option<&Pattern>,
    ) -> bool {
        let Serves::Http(routes) = &listener.serves else { return true };
        let Some(readings) = path::readings(path) else { return false };
        let climbs = path::climbs(path);
        // A guard within the route sees only the normalized path.
        let judges_paths = filters(own).any(guards)
            || listener.policies.iter().chain(&own.policies).any(|policy| may_judge_paths(policy));
        if judges_paths && (climbs || path.starts_with("//")) {
            return false;
        }
        readings.iter().all(|reading| match routes.find(&self.host, reading, &self.head) {
            Some(other) if std::ptr::eq(&**other.route, own) => true,
            _ if pattern.is_some_and(|pattern| pattern.excludes(reading)) => false,
            // With `..`, the backend may reach a path that no route exposes.
            Some(other) if climbs && !forwards_alike(other.route, own) => false,
            Some(other) => !is_stricter(other.route, own),
            None => !climbs,
        })
    }
}

fn unrouted() -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, "no route matches")
}

fn filters(route: &Route) -> impl Iterator<Item = &Filter> {
    route.filters.iter().chain(route.backends.iter().flat_map(|backend| &backend.filters))
}

fn guards(filter: &Filter) -> bool {
    matches!(filter, Filter::ExternalAuth(_) | Filter::Refuse(..))
}

fn may_judge_paths(policy: &Policy) -> bool {
    policy.traffic.as_ref().is_some_and(|traffic| {
        traffic.authenticates()
            || traffic.cache.is_some()
            || traffic.edits.snippets.iter().any(|it| it.has_steps())
    })
}

/// Tests whether `route` takes requests unchanged to the backends of `other`.
fn forwards_alike(route: &Route, other: &Route) -> bool {
    let [ours, theirs] =
        [route, other].map(|it| it.backends.iter().flat_map(|it| &it.upstream).map(|it| &it.name));
    let passes = |filter: &Filter| {
        matches!(filter, Filter::RequireHttps | Filter::Cors(_) | Filter::ResponseHeaders(_))
    };
    filters(route).all(passes) && ours.eq(theirs)
}

/// Tests whether `route` may refuse a request that `other` lets pass.
fn is_stricter(route: &Route, other: &Route) -> bool {
    let shared = |name: &str| other.policies.iter().any(|policy| policy.name == name);
    route.backends.iter().all(|backend| backend.upstream.is_err())
        || filters(route).any(guards)
        || route.policies.iter().flat_map(|it| &it.traffic).any(|it| it.access.external.is_some())
        || route.policies.iter().any(|policy| protects(policy) && !shared(&policy.name))
        || max_body_bytes(route) < max_body_bytes(other)
}

/// Defaults give most Ingresses policies that only tune the way to their backends.
fn protects(policy: &Policy) -> bool {
    let restricts = policy.invalid.is_some() || !policy.allow.is_empty() || !policy.deny.is_empty();
    let hides = policy.traffic.as_ref().is_some_and(|it| {
        it.fixed_response.is_some()
            || !(it.request.is_empty() && it.response.is_empty() && it.edits.snippets.is_empty())
    });
    restricts || hides || policy.counts_or_authenticates()
}

fn max_body_bytes(route: &Route) -> u64 {
    route.policies.iter().filter_map(|policy| policy.max_body_bytes).min().unwrap_or(u64::MAX)
}
