//! Paced clients.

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
static SERIAL: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Plain,
    Tls,
    Http2,
}

#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) ports: [u16; 2],
    pub(crate) root: CertificateDer<'static>,
    pub(crate) routes: usize,
}

pub(crate) enum Client {
    Http1(http1::SendRequest<Empty<Bytes>>),
    Http2(http2::SendRequest<Empty<Bytes>>),
}

pub(crate) struct Outcome {
    /// The sorted latencies of successful requests, each from the moment it was sent.
    pub(crate) millis: Vec<f64>,
    pub(crate) failed: usize,
}

/// Spreads requests evenly over time and routes.
pub(crate) async fn run(
    clients: &mut [Client],
    routes: usize,
    rate: u32,
    stop: CancellationToken,
) -> Outcome {
    let start = Instant::now();
    let gap = Duration::from_secs(1) / rate;
    let stop = &stop;
    // A short run must not always ask for the same few routes.
    let first = SERIAL.fetch_add(211, Ordering::Relaxed);
    let drive = async |number: u32, client: &mut Client| {
        let mut ticks = tokio::time::interval_at(start + gap * number, gap * CONNECTIONS);
        let mut results = Vec::new();
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let sent = Instant::now();
            let serial = first + results.len() * CONNECTIONS as usize + number as usize;
            results.push(
                client
                    .get(serial * 7919 % routes)
                    .await
                    .map(|()| sent.elapsed().as_secs_f64() * 1e3),
            );
        }
        results
    };
    let mut driven = Vec::new();
    for (number, client) in (0..).zip(clients) {
        driven.push(drive(number, client));
    }
    let results: Vec<_> = join_all(driven).await.into_iter().flatten().collect();
    let mut millis: Vec<f64> = results.iter().flatten().copied().collect();
    millis.sort_by(f64::total_cmp);
    Outcome { failed: results.len() - millis.len(), millis }
}

impl Mode {
    pub(crate) const ALL: [(&str, Self); 3] =
        [("plain", Self::Plain), ("TLS", Self::Tls), ("HTTP/2", Self::Http2)];
}

impl Target {
    pub(crate) fn port(&self, mode: Mode) -> u16 {
        self.ports[usize::from(mode != Mode::Plain)]
    }

    /// Opens connections and uses each once.
    pub(crate) async fn clients(&self, mode: Mode) -> anyhow::Result<Vec<Client>> {
        try_join_all((0..CONNECTIONS).map(|_| self.connect(mode))).await
    }

    pub(crate) async fn await_routes(&self, routes: Range<usize>) -> anyhow::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(120);
        let mut client = loop {
            match self.connect(Mode::Plain).await {
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(20)).await,
                client => break client?,
            }
        };
        for route in routes {
            while let Err(error) = client.get(route).await {
                ensure!(
                    Instant::now() < deadline,
                    "route {route} on port {}: {error}",
                    self.ports[0]
                );
                sleep(Duration::from_micros(100)).await;
            }
        }
        Ok(())
    }

    async fn connect(&self, mode: Mode) -> anyhow::Result<Client> {
        let stream = TcpStream::connect((ADDRESS, self.port(mode))).await?;
        stream.set_nodelay(true)?;
        let io = TokioIo::new(if mode == Mode::Plain {
            Either::Left(stream)
        } else {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(self.root.clone())?;
            let mut config =
                rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
            config.alpn_protocols.push(if mode == Mode::Http2 { "h2" } else { "http/1.1" }.into());
            Either::Right(
                tokio_rustls::TlsConnector::from(Arc::new(config))
                    .connect("r0.bench.test".try_into()?, stream)
                    .await?,
            )
        });
        let mut client = if mode == Mode::Http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::spawn(connection);
            Client::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            Client::Http1(sender)
        };
        client.get(0).await.map(|()| client)
    }
}

impl Client {
    async fn get(&mut self, route: usize) -> anyhow::Result<()> {
        let host = format!("r{route}.bench.test");
        let request = Request::builder().header("user-agent", "bench").header("accept", "*/*");
        let response = match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                sender
                    .send_request(request.uri("/app/page").header("host", host).body(Empty::new())?)
                    .await?
            }
            Self::Http2(sender) => {
                sender
                    .send_request(
                        request.uri(format!("https://{host}/app/page")).body(Empty::new())?,
                    )
                    .await?
            }
        };
        let status = response.status();
        ensure!(response.collect().await?.to_bytes() == PAGE[..], "{status}");
        Ok(())
    }
}
