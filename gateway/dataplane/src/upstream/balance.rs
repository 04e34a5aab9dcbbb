//! Load balancing: weights between backends, round robin between endpoints, and affinity.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use http::HeaderMap;
use http::request::Parts;

use super::pool;
use crate::message;
use crate::table::{Address, Affinity, Backend, Endpoint, Endpoints, Route};

/// An endpoint within its list, which saves a copy.
pub(crate) struct Chosen(Arc<[Endpoint]>, usize);

/// Returns the backend of a request.
pub(crate) fn backend<'a>(route: &'a Route, head: &Parts) -> Option<&'a Backend> {
    let chosen = pinned(route, head).or_else(|| by_weight(&route.backends))?;
    Some(fallback(route, chosen).unwrap_or(chosen))
}

/// Returns the main backend, if it gets the requests of a canary without endpoints.
pub(crate) fn fallback<'a>(route: &'a Route, chosen: &Backend) -> Option<&'a Backend> {
    let is_empty = || chosen.upstream.as_ref().map_or(true, |to| to.endpoints.get().is_empty());
    route
        .backends
        .first()
        .filter(|main| route.falls_back && !std::ptr::eq(*main, chosen) && is_empty())
}

/// Returns the backend that a canary rule or the client's session selects.
pub(crate) fn pinned<'a>(route: &'a Route, head: &Parts) -> Option<&'a Backend> {
    if let Some((_, index)) = route.overrides.iter().find(|(condition, _)| condition.holds(head)) {
        return route.backends.get(*index);
    }
    let session = session(route, &head.headers)?;
    let has_session = |list: &[Endpoint]| list.iter().any(|endpoint| token(endpoint) == session);
    route
        .backends
        .iter()
        .find(|backend| backend.upstream.as_ref().is_ok_and(|u| has_session(&u.endpoints.get())))
}

pub(crate) fn by_weight(backends: &[Backend]) -> Option<&Backend> {
    if let [only] = backends {
        return (only.weight > 0).then_some(only);
    }
    let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
    let (point, mut sum) = (rand::random::<u64>().checked_rem(total)?, 0);
    backends.iter().find(|backend| {
        sum += u64::from(backend.weight);
        point < sum
    })
}

/// Picks the session's endpoint or the next in turn. Endpoints that just failed are the last resort.
pub(crate) fn endpoint(
    endpoints: &Endpoints,
    session: Option<u64>,
    failed: Option<&Address>,
) -> Option<Chosen> {
    let list = endpoints.get();
    let sticky =
        session.and_then(|session| list.iter().position(|endpoint| token(endpoint) == session));
    let first = sticky.or_else(|| endpoints.next_turn().checked_rem(list.len()))?;
    let healthy = |&index: &usize| {
        Some(&list[index].address) != failed && !pool::is_down(&list[index].address)
    };
    let index = (first..list.len()).chain(0..first).find(healthy).unwrap_or(first);
    Some(Chosen(list, index))
}

/// Reads the request's affinity token.
pub(crate) fn session(route: &Route, headers: &HeaderMap) -> Option<u64> {
    let text = match route.affinity.as_deref()? {
        Affinity::Cookie { name, .. } => message::cookie(headers, name),
        Affinity::Header(name) => message::text(headers, name),
    };
    u64::from_str_radix(text?, 16).ok()
}

/// Adds the endpoint's token to a response.
pub(crate) fn start_session(
    affinity: &Affinity,
    endpoint: &Endpoint,
    tls: bool,
    headers: &mut HeaderMap,
) {
    let token = format!("{:016x}", token(endpoint));
    match affinity {
        Affinity::Cookie { name, attributes } => {
            let secure = if tls && !attributes.contains("; Secure") { "; Secure" } else { "" };
            headers.append(
                http::header::SET_COOKIE,
                message::value(format!("{name}={token}; {attributes}{secure}")),
            );
        }
        Affinity::Header(name) => _ = headers.insert(name, message::value(token)),
    }
}

pub(crate) fn token(endpoint: &Endpoint) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((&endpoint.address, &endpoint.pod))
}

impl std::ops::Deref for Chosen {
    type Target = Endpoint;

    fn deref(&self) -> &Endpoint {
        &self.0[self.1]
    }
}
