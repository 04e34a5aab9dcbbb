//! HTTP clients that send requests to a proxy at a fixed rate.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::ADDRESS;
use crate::backend::PAGE;

const CONNECTIONS: u32 = 16;
/// A counter that makes each measurement start at a different route.
static NEXT_FIRST_SERIAL: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Protocol {
    Plain,
    Tls,
    Http2,
}

/// The information that a client needs to send requests to one proxy.
#[derive(Clone)]
pub(crate) struct ProxyTarget {
    /// The proxy's HTTP port and HTTPS port.
    pub(crate) ports: [u16; 2],
    pub(crate) root_certificate: CertificateDer<'static>,
    pub(crate) routes: usize,
}

pub(crate) enum Client {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(http2::SendRequest<Empty<Bytes>>),
}

pub(crate) struct RequestResults {
    /// The latencies of the successful requests in milliseconds, in ascending order. Each latency
    /// is measured from the moment when the request was sent.
    pub(crate) millis: Vec<f64>,
    pub(crate) failed: usize,
}

/// Sends `rate` requests per second until `stop` is cancelled. The requests are spread evenly over
/// time and over the routes.
pub(crate) async fn send_at_fixed_rate(
    clients: &mut [Client],
    routes: usize,
    rate: u32,
    stop: CancellationToken,
) -> RequestResults {
    let start = Instant::now();
    let gap = Duration::from_secs(1) / rate;
    let stop = &stop;
    // Start at a different route each time, so that short measurements do not always request the
    // same few routes.
    let first = NEXT_FIRST_SERIAL.fetch_add(211, Ordering::Relaxed);
    let send_requests = async |number: u32, client: &mut Client| {
        let mut ticks = tokio::time::interval_at(start + gap * number, gap * CONNECTIONS);
        let mut results = Vec::new();
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let sent = Instant::now();
            let serial = first + results.len() * CONNECTIONS as usize + number as usize;
            // Multiplying by a large prime scatters consecutive requests over the routes.
            let route = serial * 7919 % routes;
            let result = client.get_page(route).await;
            results.push(result.map(|()| sent.elapsed().as_secs_f64() * 1e3));
        }
        results
    };
    let mut senders = Vec::new();
    for (number, client) in (0..).zip(clients) {
        senders.push(send_requests(number, client));
    }
    let results: Vec<_> = join_all(senders).await.into_iter().flatten().collect();
    let mut millis: Vec<f64> = results.iter().flatten().copied().collect();
    millis.sort_by(f64::total_cmp);
    RequestResults { failed: results.len() - millis.len(), millis }
}

impl Protocol {
    pub(crate) const ALL: [(&str, Self); 3] =
        [("plain", Self::Plain), ("TLS", Self::Tls), ("HTTP/2", Self::Http2)];
}

impl ProxyTarget {
    pub(crate) fn port(&self, protocol: Protocol) -> u16 {
        self.ports[usize::from(protocol != Protocol::Plain)]
    }

    /// Opens the connections to the proxy, and sends one request on each connection.
    pub(crate) async fn connect_clients(&self, protocol: Protocol) -> anyhow::Result<Vec<Client>> {
        try_join_all((0..CONNECTIONS).map(|_| self.connect(protocol))).await
    }

    /// Waits until the proxy serves each of the given routes.
    pub(crate) async fn wait_for_routes(&self, routes: Range<usize>) -> anyhow::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(120);
        let mut client = loop {
            match self.connect(Protocol::Plain).await {
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(20)).await,
                client => break client?,
            }
        };
        for route in routes {
            while let Err(error) = client.get_page(route).await {
                ensure!(
                    Instant::now() < deadline,
                    "the proxy did not serve route {route} on port {} in time: {error}",
                    self.ports[0]
                );
                sleep(Duration::from_micros(100)).await;
            }
        }
        Ok(())
    }

    async fn connect(&self, protocol: Protocol) -> anyhow::Result<Client> {
        let stream = TcpStream::connect((ADDRESS, self.port(protocol))).await?;
        stream.set_nodelay(true)?;
        let io = TokioIo::new(if protocol == Protocol::Plain {
            Either::Left(stream)
        } else {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(self.root_certificate.clone())?;
            let provider = Arc::new(skiff_http::crypto_provider());
            let mut config = rustls::ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_no_client_auth();
            let alpn = if protocol == Protocol::Http2 { "h2" } else { "http/1.1" };
            config.alpn_protocols.push(alpn.into());
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            Either::Right(connector.connect("r0.bench.test".try_into()?, stream).await?)
        });
        let mut client = if protocol == Protocol::Http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::spawn(connection);
            Client::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            Client::Http1(sender)
        };
        client.get_page(0).await.map(|()| client)
    }
}

impl Client {
    async fn get_page(&mut self, route: usize) -> anyhow::Result<()> {
        let host = format!("r{route}.bench.test");
        let request = Request::builder().header("user-agent", "bench").header("accept", "*/*");
        let response = match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                let request = request.uri("/app/page").header("host", host).body(Empty::new())?;
                sender.send_request(request).await?
            }
            Self::Http2(sender) => {
                let request = request.uri(format!("https://{host}/app/page")).body(Empty::new())?;
                sender.send_request(request).await?
            }
        };
        let status = response.status();
        ensure!(
            response.collect().await?.to_bytes() == PAGE[..],
            "the proxy did not return the backend's page; the response has status {status}"
        );
        Ok(())
    }
}
