//! Makes the Services of a lab (a test cluster on one computer) reachable on loopback ports of the
//! host. Also chooses the URL scheme that `skiff` and `skiffctl` print for a Service.
//!
//! Each lab has a process called the front proxy, which forwards ports of the host into the lab. A
//! client asks the front proxy for a new port through an abstract Unix socket.
//!
//! The socket's name contains the API port from the lab's kubeconfigs. A client on the same host
//! therefore finds the socket without knowing the lab's directory.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// The time-out for one request to a lab's front proxy. The front proxy is the process that
/// forwards ports of the host into the lab's cluster.
pub(crate) const FRONT_PROXY_TIMEOUT: Duration = Duration::from_secs(20);

/// The usual port names of protocols that a browser cannot use.
const NON_HTTP_PORT_NAMES: &str = "amqp amqps dns ftp grpc imap kafka ldap mariadb memcache memcached mongo \
    mongodb mqtt mysql nats nfs postgres postgresql redis smtp ssh syslog";
/// The usual port numbers of protocols that a browser cannot use.
const NON_HTTP_PORT_NUMBERS: [u64; 26] = [
    21, 22, 25, 53, 143, 389, 465, 514, 587, 636, 993, 1433, 1521, 1883, 2049, 2181, 3306, 4222,
    5432, 5672, 6379, 9042, 9092, 11211, 27017, 50051,
];

/// A Service port in a lab. A loopback port of the host is forwarded to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) namespace: String,
    pub(crate) service: String,
    pub(crate) port: u16,
    /// HTTP requests to the loopback port reach an Ingress or Gateway under this host name. If this
    /// is `None`, the port's TCP traffic is forwarded to the Service unchanged.
    pub(crate) site: Option<Site>,
    /// The Service's UID. In a request without root, it proves that the user can read the Service.
    /// An open port does not keep the UID, so that the port also leads to a later Service of the
    /// same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uid: Option<String>,
}

/// A host name that an Ingress or a Gateway serves, and whether it uses TLS.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) host: String,
    pub(crate) tls: bool,
}

/// A request to a lab's front proxy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Forwards a loopback port of the host to the Service port in the first field, unless that
    /// Service port is already forwarded. The second field is the loopback port to use, or `None`
    /// for any free port. The response contains the loopback port's number.
    Open(Target, Option<u16>),
    /// Closes all loopback ports that `Open` has opened.
    Close,
    /// Makes the proxy read the list of masters again. The proxy is the process that forwards API
    /// connections to the lab's masters.
    Reload,
}

/// The front proxy's response: a port number or an error message.
pub(crate) type FrontProxyResponse = Result<u16, String>;

/// A client of the front proxy. The front proxy is the process that forwards ports of the host into
/// a lab, which is a test cluster on one computer. The proxy serves the Kubernetes API on the
/// loopback port in the field.
#[derive(Clone, Copy)]
pub(crate) struct FrontProxyClient(pub(crate) u16);

impl FrontProxyClient {
    /// Returns the front proxy that serves a kubeconfig's `server` URL, or `None` if the server is
    /// not a lab on this machine.
    pub(crate) async fn for_api_server(server: &http::Uri) -> Option<Self> {
        let is_local = matches!(server.host(), Some("127.0.0.1" | "localhost"));
        let front = Self(server.port_u16().filter(|_| is_local)?);
        front.connect().await.is_ok().then_some(front)
    }

    pub(crate) fn socket_name(self) -> String {
        format!("\0skiff-lab-{}", self.0)
    }

    pub(crate) async fn send_request(self, request: &Request) -> anyhow::Result<u16> {
        let exchange = async {
            let mut stream = self.connect().await?;
            let mut response = Vec::new();
            stream.write_all(&serde_json::to_vec(request)?).await?;
            stream.shutdown().await?;
            stream.read_to_end(&mut response).await?;
            anyhow::Ok(serde_json::from_slice::<FrontProxyResponse>(&response)?)
        };
        let no_response = "the lab's front proxy does not answer; `skiff lab up` starts it";
        let response =
            tokio::time::timeout(FRONT_PROXY_TIMEOUT, exchange).await.context(no_response)?;
        response.context(no_response)?.map_err(anyhow::Error::msg)
    }

    async fn connect(self) -> anyhow::Result<UnixStream> {
        let stream = UnixStream::connect(self.socket_name()).await?;
        ensure!(
            stream.peer_cred()?.uid() == 0,
            "the socket of the lab's front proxy belongs to a user other than root, so Skiff \
             does not trust it to forward ports of the host into the lab"
        );
        Ok(stream)
    }
}

impl Target {
    /// Describes one port of a Service as a destination for port forwarding. Returns `None` unless
    /// the port uses TCP and the Service has a cluster IP.
    pub(crate) fn for_service_port(service: &Value, port: &Value) -> Option<Self> {
        service["spec"]["clusterIP"].as_str()?.parse::<std::net::IpAddr>().ok()?;
        Some(Self {
            namespace: service["metadata"]["namespace"].as_str()?.to_owned(),
            service: service["metadata"]["name"].as_str()?.to_owned(),
            port: port["port"].as_u64().filter(|_| port["protocol"] == "TCP")?.try_into().ok()?,
            site: None,
            uid: service.pointer("/metadata/uid").and_then(Value::as_str).map(str::to_owned),
        })
    }
}

/// Guesses the start of the URL for a port of a Service: `http://` or `https://`. Returns an empty
/// string if the port is known not to serve HTTP.
pub(crate) fn guess_url_scheme(port: &Value) -> &'static str {
    let by_name = |field: &str| {
        let name = port[field].as_str()?.to_lowercase();
        let matches_any = |list: &str| {
            name.split(['-', '/']).any(|word| list.split(' ').any(|known_name| known_name == word))
        };
        let known = [
            ("https wss", "https://"),
            ("http http2 h2c ws", "http://"),
            (NON_HTTP_PORT_NAMES, ""),
        ];
        known.into_iter().find(|(names, _)| matches_any(names)).map(|(_, scheme)| scheme)
    };
    let by_number = |field: &str| match port[field].as_u64()? {
        443 | 6443 | 8443 | 9443 => Some("https://"),
        number => NON_HTTP_PORT_NUMBERS.contains(&number).then_some(""),
    };
    let named = ["appProtocol", "name", "targetPort"].into_iter().find_map(by_name);
    named.or_else(|| ["targetPort", "port"].into_iter().find_map(by_number)).unwrap_or("http://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_follows_the_protocol_then_the_name_then_the_number() {
        for (port, expected) in [
            ("{port: 5000}", "http://"),
            ("{port: 6379}", ""),
            ("{port: 80, targetPort: 5432}", ""),
            ("{port: 53, name: dns-tcp}", ""),
            ("{port: 80, name: tcp-80}", "http://"),
            ("{port: 443}", "https://"),
            ("{port: 443, name: tcp-http}", "http://"),
            ("{port: 1, name: http, appProtocol: kubernetes.io/wss}", "https://"),
        ] {
            assert_eq!(
                guess_url_scheme(&skiff_text::yaml::read(port).unwrap()),
                expected,
                "{port}"
            );
        }
    }
}
