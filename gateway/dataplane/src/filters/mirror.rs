//! Request mirroring: sends copies of requests to another server, and discards its responses.
//!
//! If a mirror is slow, copies are dropped. The original requests are never delayed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST};
use http::request::Parts;
use skiff_util::panics::{Work, guard};
use tokio::sync::Semaphore;

use crate::message::{self, body::Body};
use crate::request::Request;
use crate::table::{Filter, Route, Upstream};
use crate::upstream;

/// This header marks the copies that are sent to a mirror URL. That URL may lead back to this
/// gateway, so a request with this header is not sent to a mirror URL again.
const MIRRORED_HEADER: &str = "x-skiff-mirrored";

/// Wraps the request body, so that each mirror gets a copy of the request after the whole body has
/// been read.
pub(crate) fn mirror_request(
    route: &Arc<Route>,
    backend_filters: &[Filter],
    request: &Request,
    mut body: Body,
) -> Body {
    for filter in route.filters.iter().chain(backend_filters) {
        if let Filter::Mirror(upstream, fraction) = filter
            && rand::random::<f64>() < *fraction
        {
            let mut head = request.head.clone();
            if route.policies.iter().any(|policy| policy.delivery.shadows_host) {
                add_shadow_suffix(&mut head);
            }
            let mut upstream = upstream.clone();
            if request.origin.is_some() {
                // In the mesh proxy, send the mirrored request with the HTTP version that the
                // client used.
                upstream.http2 = head.version == http::Version::HTTP_2;
            }
            body = body.tee(callback_that_sends_to_mirror(request, upstream, head));
        }
    }
    let mirror = route.edits_from_policies().find_map(|edits| edits.mirror.as_ref());
    let Some(mirror) = mirror.filter(|_| !request.head.headers.contains_key(MIRRORED_HEADER))
    else {
        return body;
    };
    let mut variables = request.snippet_variables_or_new(route);
    let mut head = request.head.clone();
    let Ok(target) = variables.render_path_and_query(request, &mirror.target).parse() else {
        return body;
    };
    head.uri = target;
    head.headers.insert(
        HOST,
        message::header_value_or_empty(variables.render(request, &mirror.host, None)),
    );
    head.headers.insert(MIRRORED_HEADER, 1_u16.into());
    if mirror.omits_body {
        head.headers.remove(CONTENT_LENGTH);
        callback_that_sends_to_mirror(request, mirror.upstream.clone(), head)(Bytes::new());
        return body;
    }
    body.tee(callback_that_sends_to_mirror(request, mirror.upstream.clone(), head))
}

/// Adds `-shadow` to the name in the `Host` header, so that `web:80` becomes `web-shadow:80`.
fn add_shadow_suffix(head: &mut Parts) {
    if let Some(host) =
        message::header_text(&head.headers, HOST).filter(|host| !host.starts_with('['))
    {
        let (name, port) = host.split_at(host.find(':').unwrap_or(host.len()));
        head.headers.insert(HOST, message::header_value_or_empty(format!("{name}-shadow{port}")));
    }
}

/// Returns a callback that takes the request body. The callback sends a copy of the request to the
/// mirror server `upstream` in the background. It sends nothing if too many mirrored requests are
/// already running.
fn callback_that_sends_to_mirror(
    request: &Request,
    upstream: Upstream,
    mut head: Parts,
) -> Box<dyn FnOnce(Bytes) + Send> {
    const BYTES_PER_PERMIT: usize = 64 << 10;
    static IN_FLIGHT: Semaphore = Semaphore::const_new(1024);
    head.extensions.clear();
    let dialler = request.dialler.clone();
    Box::new(move |body| {
        let Ok(permit) = IN_FLIGHT.try_acquire_many(1 + (body.len() / BYTES_PER_PERMIT) as u32)
        else {
            return;
        };
        let name = || "a mirrored request".to_owned();
        tokio::spawn(guard(Work::Connection, name, async move {
            let _ = upstream::fetch_whole_response(
                &upstream,
                &dialler,
                &head,
                body,
                Duration::from_secs(10),
            )
            .await;
            drop(permit);
        }));
    })
}
