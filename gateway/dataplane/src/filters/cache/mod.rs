//! The HTTP response cache. Each gateway has its own cache in memory.
//!
//! A response streams to the client while it is copied into the cache. The cache does not serve
//! ranges or stale responses, and it does not merge concurrent misses into one backend request.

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
use crate::message::{self, truncated_sha256};
use crate::request::Request;
use crate::table::policy::CacheSettings;

const GENERATION_BYTES: usize = 32 << 20;
const MAX_VARIANTS: usize = 16;

#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<Mutex<LruGenerations>>);

/// The cached responses in two generations, which approximate least-recently-used (LRU) eviction.
/// Using a URL moves its entries to `young`. When `young` is full, it replaces `old`, whose entries
/// are dropped.
#[derive(Default)]
struct LruGenerations {
    young: HashMap<u128, Vec<Arc<CachedResponse>>>,
    old: HashMap<u128, Vec<Arc<CachedResponse>>>,
    young_bytes: usize,
}

struct CachedResponse {
    /// One URL can have several cached responses, and this hash selects the right one for a
    /// request. It covers the route, the backend, and the request headers listed in the response's
    /// `Vary` header.
    variant: u128,
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    stored_at: Instant,
    lifetime: Duration,
}

pub(crate) enum CacheLookup {
    Hit(Response<Body>),
    Miss(Box<CacheMiss>),
}

/// A cache miss. It contains the details of the request that are needed to cache the backend's
/// response.
pub(crate) struct CacheMiss {
    cache: Cache,
    url: u128,
    scope: String,
    headers: HeaderMap,
    authenticated: bool,
    default_ttl: Option<Duration>,
    may_store: bool,
    invalidates: bool,
    /// The stale cached response, if there is one. The backend is asked whether it is still valid.
    stale: Option<Arc<CachedResponse>>,
}

impl Cache {
    pub(crate) fn find_cached_response(
        &self,
        settings: &CacheSettings,
        scope: String,
        request: &mut Request,
        body: &Body,
    ) -> CacheLookup {
        let authenticated = request.user.is_some()
            || !request.peer.certificates.is_empty()
            || request.head.headers.contains_key(AUTHORIZATION);
        // Make the forwarded host and the port part of the cache key. Backends put them into links,
        // and a client may be able to choose them through a trusted proxy. One client could
        // otherwise put wrong links into the responses of other clients.
        let forwarded = (&request.forwarded_host, request.port);
        let url = truncated_sha256(request.original_url().as_bytes());
        let scope = format!("{scope} {authenticated} {forwarded:?} {}", request.head.uri);
        let method = &request.head.method;
        let headers = &mut request.head.headers;
        let is_cacheable = matches!(*method, Method::GET | Method::HEAD)
            && body.is_end_stream()
            && ![RANGE, UPGRADE, IF_MATCH, IF_UNMODIFIED_SINCE]
                .iter()
                .any(|name| headers.contains_key(name))
            && rules::cache_control_directive(headers, "no-store").is_none();
        let entries =
            if is_cacheable { self.0.lock().get_and_mark_recently_used(url) } else { Vec::new() };
        let entry = entries
            .into_iter()
            .find(|entry| entry.variant == hash_of_vary_headers(&scope, headers, &entry.headers))
            .filter(|entry| rules::cookies_allow_caching(headers, &entry.headers));
        if let Some(entry) =
            entry.as_ref().filter(|entry| rules::is_fresh(headers, entry.age(), entry.lifetime))
        {
            return CacheLookup::Hit(entry.to_response(headers, "skiff; hit"));
        }
        let miss = CacheMiss {
            cache: self.clone(),
            url,
            scope,
            headers: headers.clone(),
            authenticated,
            default_ttl: settings.default_ttl,
            may_store: is_cacheable && method == Method::GET,
            invalidates: !method.is_safe(),
            stale: entry,
        };
        // Make the request conditional, so that the backend can confirm the stale response with
        // status 304.
        if let Some(stale) = &miss.stale {
            for (validator, condition) in
                [(ETAG, IF_NONE_MATCH), (LAST_MODIFIED, IF_MODIFIED_SINCE)]
            {
                headers.remove(&condition);
                headers
                    .extend(stale.headers.get(validator).map(|value| (condition, value.clone())));
            }
        }
        CacheLookup::Miss(Box::new(miss))
    }
}

impl CacheMiss {
    /// Uses the backend's response to store, refresh or invalidate the URL's cache entry. Returns
    /// the response for the client.
    pub(crate) fn update_cache(self, mut response: Response<Body>) -> Response<Body> {
        if let Some(stale) =
            self.stale.as_ref().filter(|_| response.status() == StatusCode::NOT_MODIFIED)
        {
            let mut headers = stale.headers.clone();
            headers.remove(AGE);
            headers.extend(response.into_parts().0.headers);
            let (entry, storable) = self.cached_response_without_body(stale.status, &headers);
            let entry = CachedResponse { body: stale.body.clone(), ..entry };
            let response = entry.to_response(&self.headers, "skiff; fwd=stale; fwd-status=304");
            let mut generations = self.cache.0.lock();
            if storable {
                generations.store(self.url, entry)
            } else {
                drop(generations.remove_entries(self.url))
            }
            return response;
        }
        if self.invalidates && response.status().as_u16() < 400 {
            self.cache.0.lock().remove_entries(self.url);
        }
        if self.may_store
            && let (entry, true) =
                self.cached_response_without_body(response.status(), response.headers())
        {
            let store =
                move |body| self.cache.0.lock().store(self.url, CachedResponse { body, ..entry });
            response = response.map(|body| body.tee(Box::new(store)));
        }
        response.headers_mut().append(CACHE_STATUS, HeaderValue::from_static("skiff; fwd=miss"));
        response
    }

    /// Builds a cached response from the status and headers of the backend's response. Its body is
    /// still empty. The `bool` is `true` if HTTP's caching rules allow the gateway to cache this
    /// response.
    fn cached_response_without_body(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> (CachedResponse, bool) {
        let lifetime =
            rules::freshness_lifetime(status, headers, self.authenticated, self.default_ttl);
        // Copy the bytes of each header value. A cloned value would keep the connection's whole
        // read buffer alive.
        let copies = headers
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.as_bytes().try_into().ok()?)));
        let entry = CachedResponse {
            variant: hash_of_vary_headers(&self.scope, &self.headers, headers),
            status,
            headers: copies.collect(),
            body: Bytes::new(),
            stored_at: Instant::now(),
            lifetime: lifetime.unwrap_or_default(),
        };
        (entry, lifetime.is_some() && rules::cookies_allow_caching(&self.headers, headers))
    }
}

fn hash_of_vary_headers(scope: &str, request: &HeaderMap, response: &HeaderMap) -> u128 {
    let mut names: std::collections::BTreeSet<_> =
        message::comma_separated_items(response, VARY).map(str::to_ascii_lowercase).collect();
    // Treat a compressed response as if it varied by `Accept-Encoding`, because some backends
    // compress without sending a `Vary` header.
    names.extend(response.contains_key(CONTENT_ENCODING).then(|| ACCEPT_ENCODING.to_string()));
    // Always include these `X-Forwarded-*` headers in the hash, so that each of their values gets
    // its own cached response. Backends build links from them, and trusted proxies can set them.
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
    truncated_sha256(&text)
}

impl CachedResponse {
    fn age(&self) -> Duration {
        let received =
            message::header_text(&self.headers, AGE).map(rules::parse_seconds).unwrap_or_default();
        self.stored_at.elapsed().saturating_add(received)
    }

    fn to_response(&self, request: &HeaderMap, cache_status: &'static str) -> Response<Body> {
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

impl LruGenerations {
    fn get_and_mark_recently_used(&mut self, url: u128) -> Vec<Arc<CachedResponse>> {
        if let Some(entries) = self.old.remove(&url) {
            self.insert_as_recently_used(url, entries);
        }
        self.young.get(&url).cloned().unwrap_or_default()
    }

    fn store(&mut self, url: u128, entry: CachedResponse) {
        let mut entries = self.remove_entries(url);
        entries.retain(|other| other.variant != entry.variant);
        entries.insert(0, Arc::new(entry));
        while entries.len() > MAX_VARIANTS || estimated_bytes(&entries) > GENERATION_BYTES / 2 {
            entries.pop();
        }
        self.insert_as_recently_used(url, entries);
    }

    fn remove_entries(&mut self, url: u128) -> Vec<Arc<CachedResponse>> {
        let young =
            self.young.remove(&url).inspect(|entries| self.young_bytes -= estimated_bytes(entries));
        young.or_else(|| self.old.remove(&url)).unwrap_or_default()
    }

    fn insert_as_recently_used(&mut self, url: u128, entries: Vec<Arc<CachedResponse>>) {
        if self.young_bytes + estimated_bytes(&entries) > GENERATION_BYTES {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += estimated_bytes(&entries);
        self.young.insert(url, entries);
    }
}

/// Estimates how many bytes of memory the entries use, including the overhead of maps and
/// allocations.
fn estimated_bytes(entries: &[Arc<CachedResponse>]) -> usize {
    let headers = entries
        .iter()
        .flat_map(|entry| &entry.headers)
        .map(|(name, value)| name.as_str().len() + value.len() + 200);
    headers.chain(entries.iter().map(|entry| entry.body.len() + 500)).sum()
}
