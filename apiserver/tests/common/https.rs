//! Starts HTTPS servers on the loopback interface, which act as webhooks or extension API servers
//! in tests. It also provides a fake agent, through which the API server reaches such a server as
//! the endpoint of a Service.

#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::body::Body;
use base64::Engine as _;
use http::request::Parts;
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use skiff_apiserver::pki::{CertificateAuthority, Issued, Leaf};
use skiff_http::{TlsStream, Trust};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::common::Server;

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// A running HTTPS server for a test. Each server has its own certificate authority, which issued
/// the server's certificate.
pub struct Https {
    pub port: u16,
    pub ca: CertificateAuthority,
    /// The requests that the server has received so far, each with its JSON body.
    pub heard: Arc<Mutex<Vec<(Parts, Value)>>>,
    /// The number of TLS connections that the server has accepted so far.
    pub connections: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Https {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn new_certificate_authority() -> CertificateAuthority {
    let generated = CertificateAuthority::generate(jiff::Timestamp::now()).unwrap();
    CertificateAuthority::from_pem(&generated.certificate_pem, &generated.key_pem).unwrap()
}

/// Builds a TLS acceptor that presents the certificate `issued`. If `client_ca_pem` is given,
/// clients must present a certificate from that certificate authority.
pub fn acceptor(issued: &Issued, client_ca_pem: Option<&str>) -> TlsAcceptor {
    let provider = Arc::new(skiff_http::crypto_provider());
    let chain = vec![CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match client_ca_pem {
        None => builder.with_no_client_auth(),
        Some(pem) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()))
}

/// Opens a TLS connection to the API server. The client presents the certificate `issued`, or is
/// anonymous if `issued` is `None`.
pub async fn connect(
    server: &Server,
    issued: Option<&Issued>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let roots = skiff_http::read_roots(server.server.pki().ca_pem().as_bytes()).unwrap();
    let identity = issued.map(|issued| {
        let chain = issued.certificate_pem.as_bytes();
        let key = issued.key_pem.as_bytes();
        Arc::new(SingleCertAndKey::from(skiff_http::read_identity(chain, key).unwrap())) as _
    });
    let config = skiff_http::client_config(Trust::Roots(Arc::new(roots)), identity, &[]);
    let socket = TcpStream::connect(server.server.local_addr()).await?;
    let name = skiff_http::server_name("127.0.0.1").unwrap();
    skiff_http::connect_tls(Arc::new(config), name, socket).await
}

/// Starts an HTTPS server whose certificate is valid for `hook.default.svc` and `localhost`. The
/// function `answer` builds the response to each request.
pub async fn serve(
    answer: impl Fn(Parts, Value) -> ResponseFuture + Send + Sync + 'static,
) -> Https {
    serve_to(None, answer).await
}

/// Starts an HTTPS server like `serve`. If `client_ca_pem` is given, the server accepts only
/// clients with a certificate from that certificate authority.
pub async fn serve_to(
    client_ca_pem: Option<&str>,
    answer: impl Fn(Parts, Value) -> ResponseFuture + Send + Sync + 'static,
) -> Https {
    let ca = new_certificate_authority();
    let names = vec!["hook.default.svc".to_owned(), "localhost".to_owned()];
    let issued = ca.issue(&Leaf::server("hook", names, vec![]), jiff::Timestamp::now()).unwrap();
    let tls = acceptor(&issued, client_ca_pem);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let heard: Arc<Mutex<Vec<(Parts, Value)>>> = Arc::default();
    let connections = Arc::new(AtomicUsize::new(0));
    let record = Arc::clone(&heard);
    let count = Arc::clone(&connections);
    let answer = Arc::new(answer);
    let task = tokio::spawn(async move {
        // The connections' tasks belong to this set, so that they are aborted when the server
        // stops.
        let mut connection_tasks = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            let record = Arc::clone(&record);
            let answer = Arc::clone(&answer);
            let count = Arc::clone(&count);
            connection_tasks.spawn(async move {
                let Ok(stream) = tls.accept(stream).await else { return };
                count.fetch_add(1, Ordering::SeqCst);
                let service = service_fn(move |request: Request<Incoming>| {
                    let record = Arc::clone(&record);
                    let answer = Arc::clone(&answer);
                    async move {
                        let (parts, body) = request.into_parts();
                        let body = body.collect().await.unwrap().to_bytes();
                        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                        record.lock().unwrap().push((parts.clone(), body.clone()));
                        Ok::<_, std::convert::Infallible>(answer(parts, body).await)
                    }
                });
                let http = hyper::server::conn::http1::Builder::new();
                let _ = http.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
            });
        }
    });
    Https { port, ca, heard, connections, task }
}

impl Https {
    /// Returns a webhook's `clientConfig` that refers to this server by its URL.
    pub fn by_url(&self, path: &str) -> Value {
        json!({ "url": format!("https://localhost:{}{path}", self.port), "caBundle": self.bundle() })
    }

    /// Returns a webhook's `clientConfig` that refers to this server through the Service
    /// `default/hook`.
    pub fn by_service(&self, path: &str) -> Value {
        let service = json!({ "namespace": "default", "name": "hook", "path": path });
        json!({ "service": service, "caBundle": self.bundle() })
    }

    /// Returns the certificate of this server's certificate authority in Base64, for a `caBundle`
    /// field.
    pub fn bundle(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(self.ca.certificate_pem())
    }

    /// Returns the number of requests that this server has received so far.
    pub fn calls(&self) -> usize {
        self.heard.lock().unwrap().len()
    }
}

pub fn json_answer(body: &Value) -> Response<Body> {
    let response = Response::builder().header(header::CONTENT_TYPE, "application/json");
    response.body(Body::from(body.to_string())).unwrap()
}

/// Builds the HTTP response to an AdmissionReview or ConversionReview. It contains `response` with
/// the UID of the review's request.
pub fn reviewed(review: &Value, mut response: Value) -> Response<Body> {
    response["uid"] = review["request"]["uid"].clone();
    let kind = &review["kind"];
    let version = &review["apiVersion"];
    json_answer(&json!({ "kind": kind, "apiVersion": version, "response": response }))
}

/// Creates the Service `default/hook`, whose only endpoint is a pod on the node `n1`. Starts a fake
/// agent for that node, which forwards connections for the pod to the local `port`. Returns the
/// agent's task.
pub async fn service(server: &Server, port: u16) -> tokio::task::JoinHandle<()> {
    let ca = server.server.pki().ca();
    let leaf = Leaf::server("n1", vec!["n1".to_owned()], vec![]);
    let issued = ca.issue(&leaf, jiff::Timestamp::now()).unwrap();
    let tls = acceptor(&issued, Some(server.server.pki().ca_pem()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let agent_port = listener.local_addr().unwrap().port();
    let node = json!({
        "metadata": { "name": "n1" },
        "status": {
            "addresses": [{ "type": "InternalIP", "address": "127.0.0.1" }],
            "daemonEndpoints": { "kubeletEndpoint": { "Port": agent_port } },
        },
    });
    server.post("/api/v1/nodes", node).await.expect(201);
    let hook = json!({ "metadata": { "name": "hook" }, "spec": { "ports": [{ "port": 443 }] } });
    server.post("/api/v1/namespaces/default/services", hook).await.expect(201);
    let slice = json!({
        "metadata": { "name": "hook", "labels": { "kubernetes.io/service-name": "hook" } },
        "addressType": "IPv4",
        "ports": [{ "name": "", "port": port }],
        "endpoints": [{
            "addresses": ["10.244.0.9"], "conditions": { "ready": true }, "nodeName": "n1",
            "targetRef": { "kind": "Pod", "namespace": "default", "name": "hook-1" },
        }],
    });
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    server.post(slices, slice).await.expect(201);
    tokio::spawn(async move {
        let mut connection_tasks = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            connection_tasks.spawn(async move {
                let Ok(stream) = tls.accept(stream).await else { return };
                let http = hyper::server::conn::http1::Builder::new();
                let served =
                    http.serve_connection(TokioIo::new(stream), service_fn(tunnel_to_fake_pod));
                let _ = served.with_upgrades().await;
            });
        }
    })
}

/// Serves the agent's path `/podConnections/NAMESPACE/POD/PORT`. It tunnels the connection to that
/// port on the loopback interface instead of to a real pod.
async fn tunnel_to_fake_pod(
    mut request: Request<Incoming>,
) -> Result<Response<Body>, std::convert::Infallible> {
    let path = request.uri().path().to_owned();
    let port =
        path.strip_prefix("/podConnections/default/hook-1/").unwrap().parse::<u16>().unwrap();
    let mut response = Response::new(Body::empty());
    match TcpStream::connect(("127.0.0.1", port)).await {
        Ok(mut pod) => {
            let client = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut client = TokioIo::new(client.await.unwrap());
                let _ = tokio::io::copy_bidirectional(&mut client, &mut pod).await;
            });
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert(header::CONNECTION, "Upgrade".parse().unwrap());
            response.headers_mut().insert(header::UPGRADE, "tcp".parse().unwrap());
        }
        Err(error) => {
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            *response.body_mut() = Body::from(error.to_string());
        }
    }
    Ok(response)
}
