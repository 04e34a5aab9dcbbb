//! A minimal HTTP client that uses one keep-alive TLS connection.
//!
//! The client runs on the same machine as the server. It must use little CPU time, because it would
//! otherwise distort the results.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The address of a server, and the client's credentials.
#[derive(Clone)]
pub(crate) struct TargetServer {
    address: SocketAddr,
    config: Arc<ClientConfig>,
}

impl TargetServer {
    /// Creates a target for the server at `address`, with the administrator's credentials from the
    /// kubeconfig at `path`.
    pub(crate) fn from_kubeconfig(path: &Path, address: SocketAddr) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).context("cannot read the kubeconfig")?;
        let file: serde_json::Value = serde_yaml::from_str(&text)?;
        let decode_pem = |pointer: &str| -> anyhow::Result<Vec<u8>> {
            let text = file.pointer(pointer).and_then(serde_json::Value::as_str);
            Ok(STANDARD
                .decode(text.with_context(|| format!("the kubeconfig has no field {pointer}"))?)?)
        };
        let mut roots = RootCertStore::empty();
        let authority = decode_pem("/clusters/0/cluster/certificate-authority-data")?;
        roots.add(CertificateDer::from_pem_slice(&authority)?)?;
        let chain =
            CertificateDer::pem_slice_iter(&decode_pem("/users/0/user/client-certificate-data")?)
                .collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(&decode_pem("/users/0/user/client-key-data")?)?;
        let provider = Arc::new(skiff_http::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        Ok(Self { address, config: Arc::new(config) })
    }

    /// Returns a target with the same credentials for the server at another `address`. That server
    /// must have the same certificate.
    pub(crate) fn with_address(&self, address: SocketAddr) -> Self {
        Self { address, config: Arc::clone(&self.config) }
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        let name = ServerName::from(self.address.ip());
        Ok(TlsConnector::from(Arc::clone(&self.config)).connect(name, socket).await?)
    }
}

/// An HTTP/1.1 connection over TLS that sends one request at a time.
pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
    received: BytesMut,
}

impl Connection {
    pub(crate) async fn open(target: &TargetServer) -> anyhow::Result<Self> {
        Ok(Self { stream: target.connect().await?, received: BytesMut::with_capacity(64 << 10) })
    }

    /// Sends an encoded HTTP request, and returns the status code and the body of the response.
    pub(crate) async fn send(&mut self, request: &[u8]) -> anyhow::Result<(u16, Bytes)> {
        self.stream.write_all(request).await?;
        self.stream.flush().await?;
        let (code, length, head_length) = loop {
            if let Some(end) = memchr::memmem::find(&self.received, b"\r\n\r\n") {
                let head = self.received.get(..end).unwrap_or_default();
                break (parse_status_code(head)?, parse_content_length(head)?, end + 4);
            }
            self.receive_more_bytes().await?;
        };
        while self.received.len() < head_length + length {
            self.receive_more_bytes().await?;
        }
        let body = self.received.split_to(head_length + length).freeze().slice(head_length..);
        Ok((code, body))
    }

    async fn receive_more_bytes(&mut self) -> anyhow::Result<()> {
        self.received.reserve(64 << 10);
        ensure!(
            self.stream.read_buf(&mut self.received).await? > 0,
            "the server closed the connection before the response was complete"
        );
        Ok(())
    }
}

/// Parses the status code from the first line of a response, such as `HTTP/1.1 200 OK`.
fn parse_status_code(head: &[u8]) -> anyhow::Result<u16> {
    let text = head.get(9..12).and_then(|digits| std::str::from_utf8(digits).ok());
    Ok(text.context("the server's response does not start with an HTTP status line")?.parse()?)
}

fn parse_content_length(head: &[u8]) -> anyhow::Result<usize> {
    for line in head.split(|byte| *byte == b'\n') {
        let Some(colon) = memchr::memchr(b':', line) else { continue };
        if line[..colon].eq_ignore_ascii_case(b"content-length") {
            return Ok(std::str::from_utf8(&line[colon + 1..])?.trim().parse()?);
        }
    }
    bail!("the response has no Content-Length header: {}", String::from_utf8_lossy(head))
}

/// Encodes an HTTP/1.1 request with a JSON body.
pub(crate) fn encode_json_request(method: &str, path: &str, body: &str) -> Vec<u8> {
    format!(
        "{method} {path} HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

/// Encodes an HTTP/1.1 GET request, which has no body.
pub(crate) fn encode_get_request(path: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nhost: bench\r\n\r\n").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_code_and_content_length_are_parsed() {
        let head = b"HTTP/1.1 201 Created\r\nContent-Type: x\r\ncontent-LENGTH: 42\r";
        assert_eq!(parse_status_code(head).ok(), Some(201));
        assert_eq!(parse_content_length(head).ok(), Some(42));
        assert!(parse_content_length(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked").is_err());
        assert!(parse_status_code(b"HTTP").is_err());
    }
}
