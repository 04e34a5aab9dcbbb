//! Serves a host name of an Ingress or Gateway at `http://127.0.0.1:PORT`.
//!
//! A browser can neither resolve that host name nor trust its certificate. So this proxy puts the
//! host name into each request, and encrypts the request if the site uses TLS. It also rewrites
//! redirects, so that they lead back to the loopback port.
//!
//! Requests for foreign host names are refused. Otherwise, a web page could read the lab's answers
//! by making its own name resolve to the loopback address (DNS rebinding).

use std::convert::Infallible;

use futures::FutureExt;
use http::header::{CONNECTION, HOST, LOCATION, ORIGIN, REFERER};
use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use skiff_http::{Stream, connect_tls, send_once, server_name, unchecked};
use tokio::net::TcpStream;

use super::BUFFER_BYTES;
use super::dial::ServiceDialler;
use crate::ports::{Site, Target};

pub(super) async fn serve(
    client: TcpStream,
    dialler: &ServiceDialler,
    target: &Target,
    site: &Site,
) {
    let answer = |request: Request<Incoming>| async move {
        let sent = request.headers().get(HOST).map_or(Ok("127.0.0.1"), |host| host.to_str());
        let sent = sent.unwrap_or_default().to_owned();
        let Some(host) = host_to_forward(&sent, &site.host) else {
            let why = format!(
                "this port does not serve the host {sent:?}; use 127.0.0.1, or NAME.localhost to \
                 reach the host NAME in the lab"
            );
            return Ok(error_response(StatusCode::FORBIDDEN, &why));
        };
        Ok::<_, Infallible>(
            match relay_request(request, &sent, host, dialler, target, site).await {
                Ok(response) => response.map(Either::Left),
                Err(error) => error_response(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
            },
        )
    };
    // Ignore errors, because an error here only means that the client has disconnected.
    let _ = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(client), hyper::service::service_fn(answer))
        .with_upgrades()
        .await;
}

fn error_response(status: StatusCode, why: &str) -> Response<Either<Incoming, String>> {
    let mut response = Response::new(Either::Right(format!("skiff lab: {why}\n")));
    *response.status_mut() = status;
    response
}

/// Sends the request to the gateway, with `host` in place of the `Host` header `sent`.
async fn relay_request(
    mut request: Request<Incoming>,
    sent: &str,
    host: &str,
    dialler: &ServiceDialler,
    target: &Target,
    site: &Site,
) -> anyhow::Result<Response<Incoming>> {
    let outside = format!("http://{sent}");
    let inside = format!("{}://{host}", if site.tls { "https" } else { "http" });
    request.headers_mut().insert(HOST, host.parse()?);
    for name in [ORIGIN, REFERER] {
        replace_url_origin(request.headers_mut(), name, &outside, &inside);
    }
    let stream = dialler.connect(target).await?;
    let stream: Box<dyn Stream> = match site.tls {
        // Connect to the gateway with TLS, but do not verify its certificate. This is safe, because
        // the connection stays inside the test cluster on this computer.
        true => Box::new(connect_tls(unchecked(), server_name(host)?, stream).await?),
        false => Box::new(stream),
    };
    let client = hyper::upgrade::on(&mut request);
    let mut response = send_once(stream, request).await?;
    for site_origin in [format!("{inside}:{}", target.port), inside, format!("http://{host}")] {
        replace_url_origin(response.headers_mut(), LOCATION, &site_origin, &outside);
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let both = futures::future::try_join(client, hyper::upgrade::on(&mut response));
        let tunnel = async move {
            let Ok((client, server)) = both.await else { return };
            skiff_client::tunnel(TokioIo::new(client), TokioIo::new(server), BUFFER_BYTES).await;
        };
        tokio::spawn(tunnel.boxed());
    } else {
        response.headers_mut().remove(CONNECTION);
    }
    Ok(response)
}

/// Chooses the `Host` header for a forwarded request. `sent` is the header that the client has
/// sent, and `site` is the host name of the Ingress or Gateway.
///
/// If the client used a loopback name such as `127.0.0.1`, the result is `site`. If it used
/// `NAME.localhost`, which browsers resolve to the loopback address, the result is `NAME`. For a
/// foreign name, the result is `None`.
fn host_to_forward<'a>(sent: &'a str, site: &'a str) -> Option<&'a str> {
    match sent.rsplit_once(':').map_or(sent, |(name, _)| name) {
        name if [site, "127.0.0.1", "localhost", "[::1]"].contains(&name) => Some(site),
        name => name.strip_suffix(".localhost"),
    }
}

/// If the URL in the header `name` has the origin `from`, replaces that origin with `to`.
fn replace_url_origin(headers: &mut HeaderMap, name: HeaderName, from: &str, to: &str) {
    let rest = headers.get(&name).and_then(|url| url.to_str().ok()?.strip_prefix(from));
    let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']));
    if let Some(Ok(url)) = rest.map(|rest| format!("{to}{rest}").parse()) {
        headers.insert(name, url);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_names_and_the_site_are_forwarded() {
        for (sent, expected) in [
            ("127.0.0.1:9", Some("a.test")),
            ("localhost", Some("a.test")),
            ("a.test:9", Some("a.test")),
            ("b.test.localhost:9", Some("b.test")),
            ("page.example:9", None),
            ("localhost.page.example", None),
            ("", None),
        ] {
            assert_eq!(host_to_forward(sent, "a.test"), expected, "{sent}");
        }
    }

    #[test]
    fn only_redirects_to_the_site_are_moved() {
        for (url, expected) in [("http://a/x?y", "http://l:9/x?y"), ("http://a.b/", "http://a.b/")]
        {
            let mut headers = HeaderMap::from_iter([(LOCATION, url.parse().unwrap())]);
            replace_url_origin(&mut headers, LOCATION, "http://a", "http://l:9");
            assert_eq!(headers[LOCATION], expected);
        }
    }
}
