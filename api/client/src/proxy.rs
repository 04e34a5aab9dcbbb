//! Connections to an API server through an HTTP or SOCKS5 proxy.

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::{BoxError, ServiceExt as _};

/// Opens a TCP connection to `server`. If `proxy` is set, the connection goes through that HTTP or
/// SOCKS5 proxy. Error messages never contain the proxy's password.
pub(crate) async fn connect_via_optional_proxy(
    tcp: HttpConnector,
    proxy: Option<Intercept>,
    server: Uri,
) -> Result<TokioIo<TcpStream>, BoxError> {
    let Some(proxy) = proxy else { return Ok(tcp.oneshot(server).await?) };
    let url = proxy.uri();
    let stream = match url.scheme_str() {
        Some("http") => {
            let mut tunnel = Tunnel::new(url.clone(), tcp);
            if let Some(credentials) = proxy.basic_auth() {
                tunnel = tunnel.with_auth(credentials.clone());
            }
            tunnel.oneshot(server).await.map_err(|error| crate::chain(&error))
        }
        Some("socks5" | "socks5h") => {
            let mut socks = SocksV5::new(url.clone(), tcp);
            if let Some((user, password)) = proxy.raw_auth() {
                socks = socks.with_auth(user.to_owned(), password.to_owned());
            }
            socks.oneshot(server).await.map_err(|error| error.to_string())
        }
        _ => Err("only http:// and socks5:// proxies are supported".to_owned()),
    };
    let fix = "check proxy-url in the kubeconfig or the variable HTTPS_PROXY, or add the server to \
         NO_PROXY";
    stream.map_err(|why| format!("cannot connect through proxy {url}: {why}; {fix}").into())
}
