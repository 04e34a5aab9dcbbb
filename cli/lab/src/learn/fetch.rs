//! The command `fetch`, which is the HTTP client in the lessons' pods.
//!
//! Each request uses a new connection, so that the learner can see how a Service balances requests.
//! An error says which step failed: resolving the name, connecting, or reading the response.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use http::Uri;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Request a URL, and exit with code 1 if any request fails
#[derive(Debug, clap::Args)]
pub(crate) struct HttpFetchArgs {
    /// The host to request, with a port and a path if needed
    #[arg(value_parser = parse_http_url)]
    url: Uri,
    /// Number of requests to send; identical responses are printed once, with their count
    #[arg(short = 'n', long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    times: u32,
    /// An HTTP header to send, such as 'X-Group: beta'
    #[arg(short = 'H', long)]
    header: Vec<String>,
    /// Seconds to wait for each step: the DNS lookup, the connection and the response
    #[arg(short, long, default_value_t = 3)]
    timeout: u32,
}

impl HttpFetchArgs {
    pub(crate) async fn run(self) -> ExitCode {
        let limit = Duration::from_secs(self.timeout.into());
        let mut answers = BTreeMap::<String, u32>::new();
        let mut code = ExitCode::SUCCESS;
        for _ in 0..self.times {
            let begun = tokio::time::Instant::now();
            let text = http_get(&self.url, &self.header, limit).await.unwrap_or_else(|error| {
                code = ExitCode::FAILURE;
                format!("{error:#}")
            });
            *answers.entry(text).or_default() += 1;
            // Stop if a request has failed and the latest request took a second or longer. Waiting
            // for many time-outs would give the user no new information.
            if code == ExitCode::FAILURE && begun.elapsed() >= Duration::from_secs(1) {
                break;
            }
        }
        for (text, count) in answers {
            if self.times == 1 { say!("{text}") } else { say!("{count:4} {text}") }
        }
        code
    }
}

/// Sends a GET request, and returns the body if the response has a 2xx status. `limit` is the
/// time-out for each step.
pub(crate) async fn http_get(
    url: &Uri,
    headers: &[String],
    limit: Duration,
) -> anyhow::Result<String> {
    let authority = url.authority().context("the URL has no host")?;
    let host = authority.host();
    let port = authority.port_u16().unwrap_or(80);
    let lookup = timeout(limit, lookup_host(format!("{host}:{port}"))).await.ok();
    let lookup = lookup.with_context(|| format!("cannot resolve {host}: DNS does not answer"))?;
    let addresses = Vec::from_iter(lookup.with_context(|| format!("cannot resolve {host}"))?);
    let stream = timeout(limit, TcpStream::connect(addresses.as_slice())).await;
    let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let mut stream = stream.with_context(|| format!("cannot connect to {host}:{port}"))?;

    // Use HTTP/1.0, because its response body is never chunked, and ends when the connection
    // closes.
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let mut lines = vec![format!("GET {path} HTTP/1.0")];
    if !headers.iter().any(|header| header.to_lowercase().starts_with("host:")) {
        lines.push(format!("Host: {authority}"));
    }
    lines.extend_from_slice(headers);
    let mut response = Vec::new();
    let exchange = async {
        stream.write_all((lines.join("\r\n") + "\r\n\r\n").as_bytes()).await?;
        stream.take(1 << 20).read_to_end(&mut response).await
    };
    let read = timeout(limit, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let no_response = || format!("no answer from {host}:{port}");
    read.with_context(no_response)?;
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").with_context(no_response)?;
    let status = head.split_whitespace().nth(1).unwrap_or_default();
    ensure!(status.starts_with('2'), "HTTP {status}: {}", body.trim());
    Ok(body.trim().to_owned())
}

fn parse_http_url(text: &str) -> anyhow::Result<Uri> {
    ensure!(!text.starts_with("https://"), "fetch supports only plain HTTP, not HTTPS");
    Ok(format!("http://{}", text.trim_start_matches("http://")).parse()?)
}
