//! The response cache: in memory, one for each gateway.
//!
//! Responses stream to the client while they are copied. Left out: ranges, stale
//! responses, and merging of concurrent misses.

mod rules;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::*;
use http::{Method, Response, StatusCode};
use http_body::Body as _;
use parking_lot::Mutex;

use crate::message::body::Body;
use crate::message::{self, digest};
use crate::request::Request;
use crate::table::traffic::Caching;

const GENERATION_BYTES: usize = 32 << 20;
const MAX_VARIANTS: usize = 16;

#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<Mutex<Generations>>);

/// Approximates LRU: a use moves a URL to `young`, and when that is full it replaces `old`.
#[derive(Default)]
struct Generations {
    young: HashMap<u128, Vec<Arc<Entry>>>,
    old: HashMap<u128, Vec<Arc<Entry>>>,
    young_bytes: usize,
}

struct Entry {
    /// A digest of route, backend, and the request headers that `Vary` names.
    variant: u128,
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    stored: Instant,
    lifetime: Duration,
}

pub(crate) enum Lookup {
    Hit(Response<Body>),
    Miss(Box<Miss>),
}

/// A request that goes to the backend.
pub(crate) struct Miss {
    cache: Cache,
    url: u128,
    scope: String,
    headers: HeaderMap,
    authenticated: bool,
    default_ttl: Option<Duration>,
    stores: bool,
    invalidates: bool,
    /// The entry that the backend is asked to validate.
    stale: Option<Arc<Entry>>,
}

impl Cache {
    pub(crate) fn look_up(
        &self,
        settings: &Caching,
        scope: String,
        request: &mut Request,
        body: &Body,
    ) -> Lookup {
        let authenticated = request.user.is_some()
            || !request.peer.certificates.is_empty()
            || request.head.headers.contains_key(AUTHORIZATION);
        // Backends build links from these, and a trusted proxy may pass on its client's.
        let forwarded = (&request.forwarded_host, request.port);
        let url = digest(request.url().as_bytes());
        let scope = format!("{scope} {authenticated} {forwarded:?} {}", request.head.uri);
        let method = &request.head.method;
        let headers = &mut request.head.headers;
        let eligible = matches!(*method, Method::GET | Method::HEAD)
            && body.is_end_stream()
            && ![RANGE, UPGRADE, IF_MATCH, IF_UNMODIFIED_SINCE]
                .iter()
                .any(|name| headers.contains_key(name))
            && rules::directive(headers, "no-store").is_none();
        let entries = if eligible { self.0.lock().get(url) } else { Vec::new() };
        let entry = entries
            .into_iter()
            .find(|entry| entry.variant == variant(&scope, headers, &entry.headers))
            .filter(|entry| rules::suits_cookies(headers, &entry.headers));
        if let Some(entry) =
            entry.as_ref().filter(|entry| rules::is_fresh(headers, entry.age(), entry.lifetime))
        {
            return Lookup::Hit(entry.response(headers, "skiff; hit"));
        }
        let miss = Miss {
            cache: self.clone(),
            url,
            scope,
            headers: headers.clone(),
            authenticated,
            default_ttl: settings.default_ttl,
            stores: eligible && method == Method::GET,
            invalidates: !method.is_safe(),
            stale: entry,
        };
        if let Some(stale) = &miss.stale {
            for (validator, condition) in
                [(ETAG, IF_NONE_MATCH), (LAST_MODIFIED, IF_MODIFIED_SINCE)]
            {
                headers.remove(&condition);
                headers
                    .extend(stale.headers.get(validator).map(|value| (condition, value.clone())));
            }
        }
        Lookup::Miss(Box::new(miss))
    }
}

impl Miss {
    /// Stores, refreshes or invalidates, and returns the response for the client.
    pub(crate) fn complete(self, mut response: Response<Body>) -> Response<Body> {
        if let Some(stale) =
            self.stale.as_ref().filter(|_| response.status() == StatusCode::NOT_MODIFIED)
        {
            let mut headers = stale.headers.clone();
            headers.remove(AGE);
            headers.extend(response.into_parts().0.headers);
            let (entry, storable) = self.entry(stale.status, &headers);
            let entry = Entry { body: stale.body.clone(), ..entry };
            let response = entry.response(&self.headers, "skiff; fwd=stale; fwd-status=304");
            let mut generations = self.cache.0.lock();
            if storable {
                generations.store(self.url, entry)
            } else {
                drop(generations.take(self.url))
            }
            return response;
        }
        if self.invalidates && response.status().as_u16() < 400 {
            self.cache.0.lock().take(self.url);
        }
        if self.stores
            && let (entry, true) = self.entry(response.status(), response.headers())
        {
            let store = move |body| self.cache.0.lock().store(self.url, Entry { body, ..entry });
            response = response.map(|body| body.tee(Box::new(store)));
        }
        response.headers_mut().append(CACHE_STATUS, HeaderValue::from_static("skiff; fwd=miss"));
        response
    }

    /// Returns an entry without a body, and whether it may be stored.
    fn entry(&self, status: StatusCode, headers: &HeaderMap) -> (Entry, bool) {
        let lifetime = rules::lifetime(status, headers, self.authenticated, self.default_ttl);
        // A cloned value would keep the connection's whole read buffer alive.
        let copies = headers
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.as_bytes().try_into().ok()?)));
        let entry = Entry {
            variant: variant(&self.scope, &self.headers, headers),
            status,
            headers: copies.collect(),
            body: Bytes::new(),
            stored: Instant::now(),
            lifetime: lifetime.unwrap_or_default(),
        };
        (entry, lifetime.is_some() && rules::suits_cookies(&self.headers, headers))
    }
}

fn variant(scope: &str, request: &HeaderMap, response: &HeaderMap) -> u128 {
    let mut names: std::collections::BTreeSet<_> =
        message::items(response, VARY).map(str::to_ascii_lowercase).collect();
    // Some backends compress without a `Vary` header.
    names.extend(response.contains_key(CONTENT_ENCODING).then(|| ACCEPT_ENCODING.to_string()));
    // Backends build links from these, and trusted proxies can set them.
    names.extend(["host", "port", "prefix"].map(|part| format!("x-forwarded-{part}")));
    let mut text = scope.as_bytes().to_vec();
    for name in &names {
        text.extend(
            request
                .get_all(name)
                .iter()
                .flat_map(|value| [b"\n", name.as_bytes(), b":", value.as_bytes()])
                .flatten(),
        );
    }
    digest(&text)
}

impl Entry {
    fn age(&self) -> Duration {
        let received = message::text(&self.headers, AGE).map(rules::seconds).unwrap_or_default();
        self.stored.elapsed().saturating_add(received)
    }

    fn response(&self, request: &HeaderMap, cache_status: &'static str) -> Response<Body> {
        let unmodified = self.status.is_success() && rules::is_unmodified(request, &self.headers);
        let mut response =
            Response::new(if unmodified { Body::empty() } else { Body::Full(self.body.clone()) });
        *response.status_mut() = if unmodified { StatusCode::NOT_MODIFIED } else { self.status };
        let headers = response.headers_mut();
        headers.clone_from(&self.headers);
        headers.remove(CONTENT_LENGTH);
        headers.extend(
            (!unmodified && !self.body.is_empty())
                .then(|| (CONTENT_LENGTH, self.body.len().into())),
        );
        headers.insert(AGE, self.age().as_secs().into());
        headers.append(CACHE_STATUS, HeaderValue::from_static(cache_status));
        response
    }
}

impl Generations {
    fn get(&mut self, url: u128) -> Vec<Arc<Entry>> {
        if let Some(entries) = self.old.remove(&url) {
            self.put(url, entries);
        }
        self.young.get(&url).cloned().unwrap_or_default()
    }

    fn store(&mut self, url: u128, entry: Entry) {
        let mut entries = self.take(url);
        entries.retain(|other| other.variant != entry.variant);
        entries.insert(0, Arc::new(entry));
        while entries.len() > MAX_VARIANTS || size(&entries) > GENERATION_BYTES / 2 {
            entries.pop();
        }
        self.put(url, entries);
    }

    fn take(&mut self, url: u128) -> Vec<Arc<Entry>> {
        let young = self.young.remove(&url).inspect(|entries| self.young_bytes -= size(entries));
        young.or_else(|| self.old.remove(&url)).unwrap_or_default()
    }

    fn put(&mut self, url: u128, entries: Vec<Arc<Entry>>) {
        if self.young_bytes + size(&entries) > GENERATION_BYTES {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += size(&entries);
        self.young.insert(url, entries);
    }
}

/// Estimates memory, with the overhead of maps and allocations.
fn size(entries: &[Arc<Entry>]) -> usize {
    let headers = entries
        .iter()
        .flat_map(|entry| &entry.headers)
        .map(|(name, value)| name.as_str().len() + value.len() + 200);
    headers.chain(entries.iter().map(|entry| entry.body.len() + 500)).sum()
}
