//! Creates API clients that connect to a server over the network, with TLS.
//!
//! [`connect`] needs only the server's CA and the client's credentials. `kube::Config` could create
//! such a client too, but it links in everything that a kubeconfig may refer to. This includes
//! credential plug-ins, cloud providers, JSON paths and regular expressions. Neither nodes nor
//! masters need any of that. The other functions are for callers that do have a `kube::Config`.

use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, HeaderValue, InvalidHeaderValue, USER_AGENT};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use kube::Client;
use kube::client::middleware::BaseUriLayer;
use kube::client::{Body, ConfigExt as _};
use rustls::RootCertStore;
use rustls::client::ResolvesClientCert;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::CertificateDer;
use skiff_http::Trust;
use tower::ServiceBuilder;

/// TCP keep-alive probes start after a connection is idle for this long. This is also the interval
/// between the probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection is closed after this many unanswered keep-alive probes. This applies to connections
/// that do not use [`UNACKNOWLEDGED_TIMEOUT`] as their TCP user timeout.
const KEEPALIVE_PROBES: u32 = 3;
/// A connection is closed if the peer does not acknowledge data or keep-alive probes for this long.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(20);

/// When a hundred pods start at once, their requests open almost a hundred connections. Each of
/// them needs about 100 kB on a node, so only this many stay open for later requests.
const MAX_IDLE_CONNECTIONS: usize = 8;

/// Client credentials.
pub enum Credentials {
    /// A bearer token.
    Token(String),
    /// A client certificate. The resolver is asked for the current certificate at every TLS
    /// handshake.
    Certificate(Arc<dyn ResolvesClientCert>),
}

/// Errors from creating a client.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    /// The CA certificate is unusable.
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    /// The token contains characters that are not allowed in an HTTP header.
    #[error("the token is damaged: it contains characters that are not allowed in an HTTP header")]
    Token(#[from] InvalidHeaderValue),
}

/// Creates a client for the API server at `server`, whose certificate must be signed by `ca`.
/// `program` is sent as the user agent, and so becomes the field manager of the client's writes.
pub fn connect(
    server: http::Uri,
    ca: CertificateDer<'static>,
    credentials: Credentials,
    program: &'static str,
) -> Result<Client, RemoteError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca)?;
    let (identity, bearer) = match credentials {
        Credentials::Token(token) => {
            let mut bearer = HeaderValue::try_from(format!("Bearer {token}"))?;
            bearer.set_sensitive(true);
            (None, Some(bearer))
        }
        Credentials::Certificate(resolver) => (Some(resolver), None),
    };
    let https = hyper_rustls::HttpsConnectorBuilder::new()
        .with_tls_config(skiff_http::client_config(Trust::Roots(Arc::new(roots)), identity, &[]))
        .https_only()
        .enable_http1()
        .wrap_connector(keepalive_connector());
    let service = ServiceBuilder::new()
        .map_request(move |mut request: http::Request<Body>| {
            let headers = request.headers_mut();
            headers.insert(USER_AGENT, HeaderValue::from_static(program));
            headers.extend(bearer.clone().map(|bearer| (AUTHORIZATION, bearer)));
            request
        })
        .layer(BaseUriLayer::new(server))
        .service(skiff_http::pool(https, MAX_IDLE_CONNECTIONS));
    Ok(Client::new(service, "default"))
}

fn keepalive_connector() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    // A watch may deliver nothing for minutes, so only keep-alive probes can detect a dead
    // connection.
    tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    tcp.set_connect_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    tcp
}

/// Returns a connector for streams such as uploads and standard input. Their receiver may stop
/// reading for a long time. So this connector sets no TCP user timeout. Linux would apply that
/// timeout even to a healthy peer whose receive window is full.
fn stream_connector() -> HttpConnector {
    let mut tcp = keepalive_connector();
    tcp.set_tcp_user_timeout(None);
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));
    tcp
}

/// Creates a client that uses a pod's ServiceAccount. Unlike the default client of `kube`, this
/// client notices when a master is switched off.
pub fn connect_in_pod(config: kube::Config) -> kube::Result<Client> {
    client_from_config(config, None, keepalive_connector(), None)
}

/// Creates a client from a kubeconfig. Unlike the default client of `kube`, this client notices
/// when a master is switched off, and it never retries a request. If `config` has a `proxy_url`,
/// the client connects through that proxy.
///
/// `identity` replaces the kubeconfig's client certificate. It is for certificates that `kube`
/// cannot load itself, such as X.509 version 1 certificates.
pub fn connect_from_kubeconfig(
    config: kube::Config,
    identity: Option<CertifiedKey>,
) -> kube::Result<Client> {
    let proxy = config.proxy_url.as_ref().map(|url| {
        let rules = Matcher::builder().all(url.to_string()).build_lossy();
        let proxy = rules.intercept(&config.cluster_url);
        let why =
            "the proxy's URL in proxy-url or HTTPS_PROXY must begin with http:// or socks5://";
        proxy.ok_or_else(|| kube::Error::Service(why.into()))
    });
    client_from_config(config, identity, stream_connector(), proxy.transpose()?)
}

fn client_from_config(
    mut config: kube::Config,
    identity: Option<CertifiedKey>,
    mut tcp: HttpConnector,
    proxy: Option<Intercept>,
) -> kube::Result<Client> {
    if identity.is_some() {
        let user = &mut config.auth_info;
        user.client_certificate = None;
        user.client_certificate_data = None;
        user.client_key = None;
        user.client_key_data = None;
    }
    let impersonation = crate::impersonation::take_headers(&mut config.auth_info);
    config.headers.extend(impersonation.map_err(kube::Error::HttpError)?);
    let damaged_token = |fix: &str| {
        let why = "the token is damaged: it contains a line break or another control character";
        kube::Error::Service(format!("{why}; {fix}").into())
    };
    let bearer = crate::token::take_header(&mut config.auth_info)
        .map_err(|_| damaged_token("copy the token again"))?;
    config.headers.extend(bearer.map(|bearer| (AUTHORIZATION, bearer)));
    // Set up authentication before TLS. Both steps can run a credential plug-in, and in this order
    // a failing plug-in runs only once.
    //
    // `kube` runs the plug-in itself, and panics if the plug-in's token is not a valid header.
    let authentication =
        skiff_util::panics::catch_expected(|| config.auth_layer()).ok_or_else(|| {
            damaged_token("correct the credential plug-in or the auth-provider in the kubeconfig")
        })??;
    let mut tls = config.rustls_client_config()?;
    if let Some(identity) = identity {
        tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    let mut https = hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = &config.tls_server_name {
        let name = skiff_http::server_name(name).map_err(|why| kube::Error::Service(why.into()))?;
        https = https.with_server_name_resolver(hyper_rustls::FixedServerNameResolver::new(name));
    }
    tcp.set_connect_timeout(config.connect_timeout);
    let tcp = tower::service_fn(move |server| {
        crate::proxy::connect_via_optional_proxy(tcp.clone(), proxy.clone(), server)
    });
    // The connect timeout must include the TLS handshake, because the kernel still accepts TCP
    // connections for a server process that is frozen.
    let https = ServiceBuilder::new()
        .map_future(Box::pin)
        .timeout(config.connect_timeout.unwrap_or(Duration::MAX))
        .service(https.enable_http1().wrap_connector(tcp));
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(authentication)
        .layer(config.extra_headers_layer()?)
        .map_err(tower::BoxError::from)
        .service(skiff_http::pool::<_, Body>(https, usize::MAX));
    Ok(Client::new(service, config.default_namespace))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::ServerConfig;
    use rustls::server::WebPkiClientVerifier;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls_pki_types::PrivateKeyDer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}";

    /// A request that the test server received: its request line and headers, the number of client
    /// certificates, and the client's address.
    #[derive(Debug, Default, PartialEq)]
    struct ReceivedRequest {
        head: String,
        certificates: usize,
        from: Option<SocketAddr>,
    }

    struct TestCertificateAuthority(Issuer<'static, KeyPair>, CertificateDer<'static>);

    fn new_authority() -> TestCertificateAuthority {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new([]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().der().clone();
        TestCertificateAuthority(Issuer::new(params, key), certificate)
    }

    impl TestCertificateAuthority {
        fn issue_certificate(&self) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
            let certificate = params.signed_by(&key, &self.0).unwrap();
            (certificate.der().clone(), PrivateKeyDer::try_from(key.serialize_der()).unwrap())
        }

        /// Starts a TLS server that sends `response` to one request. Returns the server's URL, and
        /// a task that yields the received request. If the handshake fails, the task yields an
        /// empty request.
        async fn serve_one_request(
            &self,
            response: impl Into<String>,
        ) -> (http::Uri, tokio::task::JoinHandle<ReceivedRequest>) {
            let response = response.into();
            let provider = Arc::new(skiff_http::crypto_provider());
            let mut roots = RootCertStore::empty();
            roots.add(self.1.clone()).unwrap();
            let roots = Arc::new(roots);
            let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
            let (certificate, key) = self.issue_certificate();
            let tls = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_client_cert_verifier(clients.allow_unauthenticated().build().unwrap())
                .with_single_cert(vec![certificate], key)
                .unwrap();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let served = tokio::spawn(async move {
                let (stream, from) = listener.accept().await.unwrap();
                let Ok(mut stream) = TlsAcceptor::from(Arc::new(tls)).accept(stream).await else {
                    return Default::default();
                };
                let certificate_count =
                    stream.get_ref().1.peer_certificates().map_or(0, <[_]>::len);
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(response.as_bytes()).await.unwrap();
                stream.shutdown().await.unwrap();
                let head = String::from_utf8(head).unwrap().to_lowercase();
                ReceivedRequest { head, certificates: certificate_count, from: Some(from) }
            });
            (format!("https://{address}").parse().unwrap(), served)
        }
    }

    fn version_request() -> http::Request<Vec<u8>> {
        http::Request::get("/version").body(Vec::new()).unwrap()
    }

    #[tokio::test]
    async fn a_token_is_sent_as_bearer() {
        let authority = new_authority();
        let (server, served) = authority.serve_one_request(OK_RESPONSE).await;
        let token = Credentials::Token("abc.def".into());
        let client = connect(server, authority.1, token, "program").unwrap();
        assert_eq!(client.request_text(version_request()).await.unwrap(), "{}");
        let ReceivedRequest { head, certificates, .. } = served.await.unwrap();
        assert!(head.starts_with("get /version http/1.1\r\n"), "{head}");
        assert!(head.contains("authorization: bearer abc.def\r\n"), "{head}");
        assert!(head.contains("user-agent: program\r\n"), "{head}");
        assert_eq!(certificates, 0);
    }

    fn config_with_token(server: http::Uri, token: &str) -> kube::Config {
        let mut config = kube::Config::new(server);
        config.auth_info.token = Some(token.into());
        config
    }

    #[tokio::test]
    async fn the_token_of_a_kubeconfig_is_sent_once_and_unchanged() {
        let authority = new_authority();
        let (server, served) = authority.serve_one_request(OK_RESPONSE).await;
        let mut config = config_with_token(server, "“abc”");
        config.root_cert = Some(vec![authority.1.to_vec()]);
        connect_from_kubeconfig(config, None)
            .unwrap()
            .request_text(version_request())
            .await
            .unwrap();
        let head = served.await.unwrap().head;
        assert!(head.contains("authorization: bearer “abc”\r\n"), "{head}");
        assert_eq!(head.matches("authorization").count(), 1, "{head}");
    }

    #[tokio::test]
    async fn a_token_with_a_line_break_is_refused() {
        let server = http::Uri::from_static("https://127.0.0.1:1");
        let error = connect_from_kubeconfig(config_with_token(server, "a\nb"), None).err().unwrap();
        assert!(error.to_string().contains("the token is damaged"), "{error}");
    }

    #[tokio::test]
    async fn a_client_certificate_is_sent_in_the_handshake() {
        let authority = new_authority();
        let (server, served) = authority.serve_one_request(OK_RESPONSE).await;
        let (certificate, key) = authority.issue_certificate();
        let provider = skiff_http::crypto_provider();
        let key = CertifiedKey::from_der(vec![certificate], key, &provider).unwrap();
        let certificate = Credentials::Certificate(Arc::new(SingleCertAndKey::from(key)));
        let client = connect(server, authority.1, certificate, "program").unwrap();
        assert_eq!(client.request_text(version_request()).await.unwrap(), "{}");
        let ReceivedRequest { head, certificates, .. } = served.await.unwrap();
        assert!(!head.contains("authorization"), "{head}");
        assert_eq!(certificates, 1);
    }

    #[tokio::test]
    async fn a_server_with_another_ca_gets_no_request() {
        let (server, served) = new_authority().serve_one_request(OK_RESPONSE).await;
        let token = Credentials::Token("abc.def".into());
        let client = connect(server, new_authority().1, token, "program").unwrap();
        client.request_text(version_request()).await.unwrap_err();
        assert_eq!(served.await.unwrap(), ReceivedRequest::default());
    }

    #[tokio::test]
    async fn the_connection_to_a_server_without_quorum_is_reported() {
        let authority = new_authority();
        let status = r#"{"details":{"causes":[{"reason":"NoQuorum","message":"m"}]}}"#;
        let head = "HTTP/1.1 504 Gateway Timeout\r\ncontent-length";
        let answer = format!("{head}: {}\r\n\r\n{status}", status.len());
        for (answer, expected) in [(answer.as_str(), true), (OK_RESPONSE, false)] {
            let (server, served) = authority.serve_one_request(answer).await;
            let token = Credentials::Token("abc.def".into());
            let client = connect(server, authority.1.clone(), token, "program").unwrap();
            let (lost_tx, lost_rx) = std::sync::mpsc::channel();
            let client =
                crate::on_lost_quorum(client, move |address| lost_tx.send(address).unwrap());
            assert_eq!(client.request_text(version_request()).await.is_err(), expected);
            let from = served.await.unwrap().from;
            assert_eq!(lost_rx.try_recv().ok(), from.filter(|_| expected));
        }
    }

    #[tokio::test]
    async fn a_proxy_gets_its_password_and_relays_the_request() {
        let _ = skiff_http::crypto_provider().install_default();
        // Each pair has a part of a message that the client must send, and the proxy's response to
        // that message.
        let http = [("Proxy-Authorization: Basic YTpiQA==", "HTTP/1.1 200 OK\r\n\r\n")];
        let socks = [
            ("\x05", "\x05\x02"),
            ("\x01a\x02b@", "\x01\0"),
            ("\x7f\0\0\x01", "\x05\0\0\x01\0\0\0\0\0\0"),
        ];
        for (scheme, dialogue) in [("http", http.to_vec()), ("socks5", socks.to_vec())] {
            let authority = new_authority();
            let (server, _served) = authority.serve_one_request(OK_RESPONSE).await;
            let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = proxy.local_addr().unwrap();
            let mut config = kube::Config::new(server.clone());
            config.proxy_url = Some(format!("{scheme}://a:b%40@{address}").parse().unwrap());
            config.root_cert = Some(vec![authority.1.to_vec()]);
            tokio::spawn(async move {
                let (mut client_stream, _) = proxy.accept().await.unwrap();
                drop(proxy);
                for (expected, answer) in dialogue {
                    let mut received = Vec::with_capacity(500);
                    client_stream.read_buf(&mut received).await.unwrap();
                    assert!(String::from_utf8_lossy(&received).contains(expected), "{received:?}");
                    client_stream.write_all(answer.as_bytes()).await.unwrap();
                }
                let server_stream =
                    tokio::net::TcpStream::connect(server.authority().unwrap().as_str());
                tokio::io::copy_bidirectional(&mut client_stream, &mut server_stream.await.unwrap())
                    .await
            });
            let send_request = async || {
                connect_from_kubeconfig(config.clone(), None)?.request_text(version_request()).await
            };
            assert_eq!(send_request().await.unwrap(), "{}");
            let message = crate::chain(&send_request().await.unwrap_err());
            assert!(message.contains(&format!("proxy {scheme}://{address}/: ")), "{message}");
        }
    }

    #[test]
    fn damaged_credentials_are_refused() {
        let server = http::Uri::from_static("https://127.0.0.1:1");
        let token = Credentials::Token("a\nb".into());
        let refused = connect(server.clone(), new_authority().1, token, "program");
        assert!(matches!(refused, Err(RemoteError::Token(_))));
        let invalid_ca = CertificateDer::from(b"no certificate".to_vec());
        let refused = connect(server, invalid_ca, Credentials::Token("a".into()), "program");
        assert!(matches!(refused, Err(RemoteError::Tls(_))));
    }
}
