//! Runs the two servers that the benchmark measures: the API server, and the baseline server
//! `hello`. Each server runs in a separate process.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skiff_apiserver::{Config, pki};
use skiff_bench::process;
use skiff_store::{Store, StoreConfig};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio_rustls::TlsAcceptor;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The constant response body of the baseline server. It is about as long as a small ConfigMap.
const HELLO_BODY: &[u8] = &[b'h'; 400];

/// Runs the API server until the standard input is closed.
pub(crate) async fn run_api_server(dir: &Path) -> anyhow::Result<()> {
    let encryption_key = pki::encryption_key(dir)?;
    let store = Store::open(StoreConfig::new(dir.join("store"), encryption_key)).await?;
    let config = Config::new(dir, SocketAddr::new(LOOPBACK, 0), LOOPBACK);
    let server = skiff_apiserver::start(config, store.clone()).await?;
    println!("{}", server.local_addr());
    wait_until_stdin_closes().await?;
    server.shutdown().await;
    store.close().await?;
    Ok(())
}

/// Runs the baseline server until the standard input is closed. The server responds to `/bytes/N`
/// with N bytes, and to all other requests with a constant body.
pub(crate) async fn run_hello_server(dir: &Path) -> anyhow::Result<()> {
    let read = |name: &str| std::fs::read(dir.join("pki").join(name));
    let chain = CertificateDer::pem_slice_iter(&read("apiserver.crt")?)
        .collect::<Result<Vec<_>, _>>()
        .context("cannot parse the API server's certificate")?;
    let key = PrivateKeyDer::from_pem_slice(&read("apiserver.key")?)?;
    let provider = Arc::new(skiff_http::crypto_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    let tls = TlsAcceptor::from(Arc::new(tls));
    let listener = TcpListener::bind((LOOPBACK, 0)).await?;
    println!("{}", listener.local_addr()?);
    let stop = wait_until_stdin_closes();
    tokio::pin!(stop);
    let mut connections = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            ended = &mut stop => return ended,
            accepted = listener.accept() => {
                let socket = accepted?.0;
                connections.spawn(serve_hello_connection(tls.clone(), socket));
            }
        }
    }
}

async fn serve_hello_connection(tls: TlsAcceptor, socket: TcpStream) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    let stream = tls.accept(socket).await?;
    let service = hyper::service::service_fn(|request: http::Request<Incoming>| async move {
        let length =
            request.uri().path().strip_prefix("/bytes/").and_then(|digits| digits.parse().ok());
        // An error while reading the request body can be ignored, because an incomplete body closes
        // the connection anyway.
        drop(request.into_body().collect().await);
        let body = match length {
            Some(length) => Bytes::from(vec![b'h'; length]),
            None => Bytes::from_static(HELLO_BODY),
        };
        Ok::<_, Infallible>(http::Response::new(Full::new(body)))
    });
    let http = hyper::server::conn::http1::Builder::new();
    http.serve_connection(TokioIo::new(stream), service).await?;
    Ok(())
}

async fn wait_until_stdin_closes() -> anyhow::Result<()> {
    tokio::io::stdin().read_to_end(&mut Vec::new()).await?;
    Ok(())
}

/// A child process that runs one of the servers. The process is another instance of the benchmark's
/// binary.
pub(crate) struct ServerProcess {
    child: Child,
    pub(crate) address: SocketAddr,
    pid: u32,
}

impl ServerProcess {
    pub(crate) async fn start(subcommand: &str, dir: &Path) -> anyhow::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .arg(subcommand)
            .arg("--dir")
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let pid = child.id().context("the server process exited immediately after its start")?;
        let stdout =
            child.stdout.take().context("cannot read the standard output of the server process")?;
        let mut line = String::new();
        let mut stdout = BufReader::new(stdout);
        let first_line = stdout.read_line(&mut line);
        tokio::time::timeout(Duration::from_secs(60), first_line)
            .await
            .context("the server process did not print its address within 60 seconds")??;
        let address = line.trim().parse().with_context(|| {
            format!("the child process `{subcommand}` printed {line:?} instead of its address")
        })?;
        Ok(Self { child, address, pid })
    }

    /// Returns the CPU time that the server has used so far.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        process::cpu(self.pid)
    }

    /// Returns the server's resident memory (RSS), in bytes.
    pub(crate) fn resident_bytes(&self) -> anyhow::Result<u64> {
        process::resident(self.pid)
    }

    pub(crate) async fn stop(mut self) -> anyhow::Result<()> {
        drop(self.child.stdin.take());
        let waited = tokio::time::timeout(Duration::from_secs(30), self.child.wait()).await;
        let status = waited.context("the server process did not stop within 30 seconds")??;
        ensure!(status.success(), "the server process exited with an error");
        Ok(())
    }
}
