//! Serves the `proxy` subresource, which forwards HTTP requests to a pod, to an endpoint of a
//! Service, or to a node's agent.
//!
//! If the name in the request begins with `https:`, the connection uses TLS. The pod's certificate
//! is not verified, because there is no CA or name to verify it against.
//!
//! Upgraded connections become tunnels. Links in HTML pages are rewritten so that they lead through
//! the proxy (see `html_links`).

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::body::Body;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header,
};
use hyper::body::Incoming;
use rand::seq::IndexedRandom as _;
use rustls_pki_types::ServerName;
use serde_json::Value;
use skiff_api::untyped::text;
use skiff_api::{account, meta};
use skiff_http::Stream;
use tokio::net::TcpStream;

use super::{MayForwardPorts, agent_connection, html_links, kubelet};
use crate::error::ApiError;
use crate::request::info::RequestInfo;
use crate::stored::Objects;

const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The request headers that the proxy does not forward: the headers that apply only to one
/// connection, and the client's credentials for the API server.
const DROPPED_HEADERS: [HeaderName; 9] = [
    header::AUTHORIZATION,
    header::COOKIE,
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// The response of a proxied server, and the server's address.
pub(super) struct ProxiedResponse {
    pub(super) response: Response<Incoming>,
    address: SocketAddr,
}

/// Splits a request's path after the segment `proxy`. Returns the prefix that addresses the proxy,
/// and the path on the target server. Slashes and percent-escapes are left unchanged.
fn split_proxy_path<'a>(info: &RequestInfo, path: &'a str) -> (&'a str, &'a str) {
    // The prefix has five segments: `api/v1/RESOURCE/NAME/proxy`. For a namespaced resource,
    // `namespaces/NAMESPACE` adds two more.
    let mut segments_left = if info.namespace.is_empty() { 5 } else { 7 };
    let mut is_in_segment = false;
    for (index, byte) in path.bytes().enumerate() {
        match byte {
            b'/' if is_in_segment && segments_left == 0 => return path.split_at(index),
            b'/' => is_in_segment = false,
            _ if !is_in_segment => {
                is_in_segment = true;
                segments_left -= 1;
            }
            _ => {}
        }
    }
    (path, "")
}

/// Returns the path and query to request from the target server.
pub(super) fn target_path_and_query(info: &RequestInfo, uri: &Uri) -> String {
    let (_, target_path) = split_proxy_path(info, uri.path());
    let target_path = if target_path.is_empty() { "/" } else { target_path };
    match uri.query() {
        Some(query) => format!("{target_path}?{query}"),
        None => target_path.to_owned(),
    }
}

/// Returns a redirect if the path of a GET or HEAD request ends in `proxy`, and otherwise `None`.
/// The redirect adds a trailing slash, so that the page's relative links work.
pub(super) fn redirect_to_trailing_slash(
    info: &RequestInfo,
    request: &Request<Body>,
) -> Option<Response<Body>> {
    let uri = request.uri();
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if !is_read {
        return None;
    }
    let (_, target_path) = split_proxy_path(info, uri.path());
    if !target_path.is_empty() || agent_connection::is_upgrade(request.headers()) {
        return None;
    }
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = HeaderValue::from_bytes(format!("{}/{query}", uri.path()).as_bytes()).ok()?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, location);
    Some(response)
}

/// The address of the pod or Service endpoint that receives a forwarded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProxyTarget {
    pub(crate) address: SocketAddr,
    /// The node name and the pod name of the pod that has this address, if they are known.
    pub(crate) pod: Option<(String, String)>,
}

/// The reason why a connection to a proxy target could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error(transparent)]
    Agent(#[from] ApiError),
    #[error(transparent)]
    Direct(#[from] std::io::Error),
}

impl ProxyTarget {
    /// Connects to the target. A pod is reached through its node's agent, because a master may have
    /// no route into the pod network.
    ///
    /// If the node runs Kubernetes' kubelet and `forwarding` allows it, the kubelet's port
    /// forwarding is used. If `forwarding` does not allow it, the master connects to the pod
    /// directly, which needs a route.
    pub(crate) async fn dial(
        &self,
        objects: &Objects,
        agent_tls: &Arc<rustls::ClientConfig>,
        namespace: &str,
        forwarding: Option<MayForwardPorts>,
    ) -> Result<Box<dyn Stream>, DialError> {
        if let Some((node, pod)) = &self.pod {
            let port = self.address.port();
            let agent = agent_connection::Agent::for_node(objects, node)?;
            if !agent.is_kubelet {
                let dialled = agent.dial_pod(agent_tls, namespace, pod, port).await;
                return Ok(Box::new(dialled?));
            }
            if forwarding.is_some() {
                let dialled = kubelet::dial_pod(&agent, agent_tls, namespace, pod, port).await;
                return Ok(Box::new(dialled?));
            }
        }
        Ok(Box::new(TcpStream::connect(self.address).await?))
    }
}

/// Forwards a request to a pod or to one endpoint of a service. Connections to pods
/// go through the agents of their nodes, because a master may have no route into
/// the pod network.
pub(super) async fn forward_to_pod_or_service(
    objects: &Objects,
    agent_tls: &Arc<rustls::ClientConfig>,
    info: &RequestInfo,
    object: &Value,
    request: Request<Body>,
) -> Result<ProxiedResponse, ApiError> {
    let requested = SchemeAndPort::parse(&info.name).ok_or_else(|| {
        let kind = info.resource.trim_end_matches('s');
        let name = &info.name;
        ApiError::bad_request(format!("invalid {kind} request {name:?}"))
    })?;
    let target = match info.resource.as_str() {
        "pods" => pod_target(object, requested.port),
        _ => {
            let slices = objects.list("discovery.k8s.io", "endpointslices", &info.namespace);
            let targets = service_targets(&slices, object, requested.port);
            // Choose a random endpoint to spread the load.
            targets.choose(&mut rand::rng()).cloned()
        }
    };
    let target = target.ok_or_else(|| {
        let kind = info.resource.trim_end_matches('s');
        let name = &info.name;
        ApiError::unavailable(format!("no endpoints available for {kind} {name:?}"))
    })?;
    let address = target.address;
    if !is_proxyable(address.ip()) {
        // Nodes write these addresses into status fields. Some ports on the master are open only
        // locally. A node must not be able to make the proxy connect to such a port.
        return Err(ApiError::bad_request("address not allowed"));
    }
    let upgrade = if agent_connection::is_upgrade(request.headers()) {
        request.headers().get(header::UPGRADE).cloned()
    } else {
        None
    };
    let uri = HeaderValue::from_bytes(request.uri().path().as_bytes()).ok();
    let path = target_path_and_query(info, request.uri());
    let forwarding = request.extensions().get().copied();
    let mut forwarded = forwarded_request(request, &path)?;
    let headers = forwarded.headers_mut();
    if let Ok(host) = HeaderValue::from_str(&address.to_string()) {
        headers.insert(header::HOST, host);
    }
    if let Some(uri) = uri {
        headers.insert("x-forwarded-uri", uri);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }
    let dial_error = |error: &dyn std::fmt::Display| {
        ApiError::unavailable(format!("error trying to reach {address}: {error}"))
    };
    let dial = async {
        let dialled = target.dial(objects, agent_tls, &info.namespace, forwarding).await;
        let stream = dialled.map_err(|error| dial_error(&error))?;
        if !requested.tls {
            return Ok(stream);
        }
        let name = ServerName::IpAddress(address.ip().into());
        let connected = skiff_http::connect_tls(skiff_http::unchecked(), name, stream).await;
        connected
            .map(|stream| Box::new(stream) as Box<dyn Stream>)
            .map_err(|error| dial_error(&error))
    };
    let stream =
        tokio::time::timeout(DIAL_TIMEOUT, dial).await.map_err(|_| dial_error(&"timed out"))??;
    let response =
        skiff_http::send_once(stream, forwarded).await.map_err(|error| dial_error(&error))?;
    Ok(ProxiedResponse { response, address })
}

impl ProxiedResponse {
    /// Converts the proxied server's response into the response for the client. Links and redirects
    /// are rewritten so that they lead through the proxy.
    pub(super) fn into_response(
        self,
        info: &RequestInfo,
        client: &Uri,
        host: Option<&str>,
    ) -> Response<Body> {
        let prefix = split_proxy_path(info, client.path()).0;
        let address = self.address.to_string();
        let mut response = forwarded_response(self.response);
        let hosts: Vec<&str> = [Some(address.as_str()), host].into_iter().flatten().collect();
        html_links::rewrite_headers(response.headers_mut(), prefix, &hosts);
        if html_links::is_uncompressed_html(response.headers()) {
            let prefix = prefix.to_owned();
            return response.map(|body| html_links::rewrite_body(body, prefix));
        }
        response
    }
}

/// Makes browsers show a proxied page in a sandbox, if the page's `namespace` is an account.
///
/// Through `kubectl proxy`, a page has the same origin as the API. So the scripts of a student's
/// page could act as the teacher who views it. A sandbox has an origin of its own.
pub(super) fn sandbox_page_of_account(namespace: &Value, headers: &mut HeaderMap) {
    if meta::label(namespace, account::LABEL).is_some() {
        // A browser enforces every policy of a response, so the pod's own policy cannot lift this.
        let sandbox = HeaderValue::from_static("sandbox allow-scripts allow-forms");
        headers.append(header::CONTENT_SECURITY_POLICY, sandbox);
    }
}

/// Returns whether the proxy may connect to `ip`. An address is allowed only if it can belong to a
/// pod or to another machine. So loopback, link-local and multicast addresses are not allowed.
pub(crate) fn is_proxyable(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// Prepares a request for forwarding to `path`. Removes the headers in [`DROPPED_HEADERS`] and the
/// impersonation headers.
pub(crate) fn forwarded_request(
    request: Request<Body>,
    path: &str,
) -> Result<Request<Body>, ApiError> {
    let (mut parts, body) = request.into_parts();
    let query = parts.uri.query().filter(|_| !path.contains('?'));
    let target = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    parts.uri =
        target.parse().map_err(|_| ApiError::bad_request("the path cannot be forwarded"))?;
    parts.version = http::Version::HTTP_11;
    parts.extensions = http::Extensions::new();
    for name in &DROPPED_HEADERS {
        parts.headers.remove(name);
    }
    remove_headers_with_prefix(&mut parts.headers, "impersonate-");
    Ok(Request::from_parts(parts, body))
}

/// Removes the headers whose names start with `prefix`.
pub(crate) fn remove_headers_with_prefix(headers: &mut HeaderMap, prefix: &str) {
    let names = headers.keys().filter(|name| name.as_str().starts_with(prefix));
    for name in Vec::from_iter(names.cloned()) {
        headers.remove(name);
    }
}

/// Prepares a response for forwarding to the client. Removes the headers that apply only to the
/// response's original connection.
pub(crate) fn forwarded_response(response: Response<Incoming>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    for name in [header::CONNECTION, header::TRANSFER_ENCODING, header::UPGRADE] {
        parts.headers.remove(name);
    }
    parts.extensions = http::Extensions::new();
    Response::from_parts(parts, Body::new(body))
}

/// Returns the agent that is the target of a `nodes/proxy` request. Fails if the request specifies
/// a port other than the agent's port.
pub(super) fn agent_for_node_proxy(
    objects: &Objects,
    info: &RequestInfo,
    node: &Value,
) -> Result<agent_connection::Agent, ApiError> {
    let agent = agent_connection::Agent::for_node(objects, text(&node["metadata"]["name"]))?;
    match SchemeAndPort::parse(&info.name) {
        None => Err(ApiError::bad_request(format!("invalid node request {:?}", info.name))),
        Some(SchemeAndPort { port: Some(port), .. }) if port != agent.port().to_string() => {
            Err(ApiError::bad_request("address not allowed"))
        }
        Some(_) => Ok(agent),
    }
}

/// The scheme and port that the name in a proxy request specifies. The name has the form `NAME`,
/// `NAME:PORT` or `SCHEME:NAME:PORT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SchemeAndPort<'a> {
    tls: bool,
    port: Option<&'a str>,
}

impl<'a> SchemeAndPort<'a> {
    /// Parses the name in a proxy request. Returns `None` if the name has an unknown scheme or too
    /// many parts.
    fn parse(name: &'a str) -> Option<Self> {
        let (scheme, port) = match *name.split(':').collect::<Vec<_>>() {
            [_] => ("", ""),
            [_, port] => ("", port),
            [scheme, _, port] => (scheme, port),
            _ => return None,
        };
        let tls = match scheme {
            "" | "http" => false,
            "https" => true,
            _ => return None,
        };
        Some(Self { tls, port: Some(port).filter(|port| !port.is_empty()) })
    }
}

fn pod_target(pod: &Value, port: Option<&str>) -> Option<ProxyTarget> {
    let ip = pod["status"]["podIP"].as_str()?.parse().ok()?;
    let mut ports = pod["spec"]["containers"]
        .as_array()?
        .iter()
        .flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let port = match port {
        Some(port) => match port.parse() {
            Ok(number) => number,
            Err(_) => {
                let named_port = ports.find(|declared| declared["name"] == port)?;
                port_number(&named_port["containerPort"])?
            }
        },
        None => ports.next().and_then(|first| port_number(&first["containerPort"])).unwrap_or(80),
    };
    let owned_string = |value: &Value| value.as_str().map(str::to_owned);
    let pod = owned_string(&pod["spec"]["nodeName"]).zip(owned_string(&pod["metadata"]["name"]));
    Some(ProxyTarget { address: SocketAddr::new(ip, port), pod })
}

/// Returns the ready endpoints of a Service for `port`, which is a port's name or number. `slices`
/// contains the EndpointSlices in the Service's namespace.
pub(crate) fn service_targets(
    slices: &[Value],
    service: &Value,
    port: Option<&str>,
) -> Vec<ProxyTarget> {
    let ports = service["spec"]["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut ports = ports.iter();
    let port_name = |port: &Value| text(&port["name"]).to_owned();
    let wanted = ports.find(|service_port| match port {
        Some(port) => {
            service_port["name"] == port
                || port.parse::<u64>().is_ok_and(|number| service_port["port"] == number)
        }
        // Without a port in the request, only an unnamed port matches. If a Service has several
        // ports, all of them have names, so the request must specify a port.
        None => port_name(service_port).is_empty(),
    });
    let Some(wanted) = wanted.map(port_name) else { return Vec::new() };
    let is_of_service = |slice: &&Value| {
        slice["metadata"]["labels"]["kubernetes.io/service-name"] == service["metadata"]["name"]
    };
    let targets = slices.iter().filter(is_of_service).filter_map(|slice| {
        let port =
            slice["ports"].as_array()?.iter().find(|slice_port| port_name(slice_port) == wanted)?;
        let port = port_number(&port["port"])?;
        let ready = slice["endpoints"].as_array()?.iter();
        let ready = ready.filter(|endpoint| endpoint["conditions"]["ready"] != false);
        Some(ready.filter_map(move |endpoint| {
            let ip = endpoint["addresses"][0].as_str()?.parse().ok()?;
            // Only the pod's name is taken from `targetRef`. The pod is always looked up in the
            // Service's namespace, even if the EndpointSlice specifies another namespace.
            let pod = Some(&endpoint["targetRef"]).filter(|target| target["kind"] == "Pod");
            let owned_string = |value: &Value| value.as_str().map(str::to_owned);
            let pod = owned_string(&endpoint["nodeName"])
                .zip(pod.and_then(|pod| owned_string(&pod["name"])));
            Some(ProxyTarget { address: SocketAddr::new(ip, port), pod })
        }))
    });
    targets.flatten().collect()
}

fn port_number(port: &Value) -> Option<u16> {
    u16::try_from(port.as_u64()?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_ports_are_selected_by_number_or_name() {
        let pod = json!({
            "metadata": { "name": "p" },
            "status": { "podIP": "10.244.0.2" },
            "spec": { "nodeName": "n", "containers": [{ "ports": [{ "name": "web", "containerPort": 8080 }] }] },
        });
        let cases = [
            ("p", Some((false, "10.244.0.2:8080"))),
            ("p:web", Some((false, "10.244.0.2:8080"))),
            ("http:p:99", Some((false, "10.244.0.2:99"))),
            ("https:p:99", Some((true, "10.244.0.2:99"))),
            ("https:p:", Some((true, "10.244.0.2:8080"))),
            ("p:none", None),
            ("ftp:p:99", None),
            ("http:p:99:1", None),
        ];
        for (name, expected) in cases {
            let resolved = SchemeAndPort::parse(name).and_then(|requested| {
                Some((requested.tls, pod_target(&pod, requested.port)?.address.to_string()))
            });
            assert_eq!(
                resolved,
                expected.map(|(tls, address)| (tls, address.to_owned())),
                "{name}"
            );
        }
        assert_eq!(pod_target(&json!({ "status": {} }), None), None);
        let node_and_pod = pod_target(&pod, None).and_then(|target| target.pod);
        assert_eq!(node_and_pod, Some(("n".to_owned(), "p".to_owned())));
    }

    #[test]
    fn services_resolve_to_their_ready_endpoints() {
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [
            {"port": 80, "targetPort": 8080}, {"name": "admin", "port": 81, "targetPort": 8081}]}});
        let slice = |service: &str, port: Value, endpoints: Value| {
            let labels = json!({"kubernetes.io/service-name": service});
            json!({"metadata": {"labels": labels}, "ports": port, "endpoints": endpoints})
        };
        let endpoint = |ip: &str, ready: bool| {
            json!({"addresses": [ip], "conditions": {"ready": ready}, "nodeName": "n",
                   "targetRef": {"kind": "Pod", "name": ip}})
        };
        let web = json!([{"name": "", "port": 8080}, {"name": "admin", "port": 8081}]);
        let slices = [
            slice("other", web.clone(), json!([endpoint("10.0.0.9", true)])),
            slice("s", json!([{"name": "else", "port": 1}]), json!([endpoint("10.0.0.8", true)])),
            slice(
                "s",
                web.clone(),
                json!([endpoint("10.0.0.1", false), endpoint("10.0.0.2", true)]),
            ),
            slice("s", web, json!([endpoint("10.0.0.3", true), endpoint("no address", true)])),
        ];
        let cases: [(Option<&str>, &[&str]); 5] = [
            (None, &["10.0.0.2:8080", "10.0.0.3:8080"]),
            (Some("80"), &["10.0.0.2:8080", "10.0.0.3:8080"]),
            (Some("81"), &["10.0.0.2:8081", "10.0.0.3:8081"]),
            (Some("admin"), &["10.0.0.2:8081", "10.0.0.3:8081"]),
            (Some("82"), &[]),
        ];
        for (port, expected) in cases {
            let targets = service_targets(&slices, &service, port);
            let addresses: Vec<_> =
                targets.iter().map(|target| target.address.to_string()).collect();
            assert_eq!(addresses, expected, "{port:?}");
        }
        let pod = service_targets(&slices, &service, None).remove(0).pod;
        assert_eq!(pod, Some(("n".to_owned(), "10.0.0.2".to_owned())));
    }

    #[test]
    fn target_paths_are_forwarded_unchanged() {
        let cases = [
            ("/api/v1/namespaces/a/pods/p/proxy", "", "/"),
            ("/api/v1/namespaces/a/pods/p/proxy?x=1", "", "/?x=1"),
            ("/api/v1/namespaces/a/pods/p/proxy/", "/", "/"),
            (
                "/api/v1/namespaces/a/services/s:80/proxy/x%2Fy//z/?q=a%26b",
                "/x%2Fy//z/",
                "/x%2Fy//z/?q=a%26b",
            ),
            ("//api/v1//namespaces/a/pods/p/proxy/../x", "/../x", "/../x"),
            ("/api/v1/nodes/n/proxy/logs/", "/logs/", "/logs/"),
            ("/api/v1/nodes/n/proxy", "", "/"),
        ];
        for (uri, rest, passed) in cases {
            let uri: Uri = uri.parse().unwrap();
            let info = RequestInfo::parse(&Method::GET, &uri);
            assert_eq!(
                (
                    split_proxy_path(&info, uri.path()).1,
                    target_path_and_query(&info, &uri).as_str()
                ),
                (rest, passed)
            );
        }
    }

    #[test]
    fn missing_slashes_are_redirected() {
        let redirect_location = |method: &str, uri: &str| {
            let request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
            let info = RequestInfo::parse(request.method(), request.uri());
            let response = redirect_to_trailing_slash(&info, &request)?;
            assert_eq!(response.status(), StatusCode::MOVED_PERMANENTLY);
            Some(response.headers()[header::LOCATION].to_str().unwrap().to_owned())
        };
        let proxy = "/api/v1/namespaces/a/pods/p/proxy";
        assert_eq!(
            redirect_location("GET", &format!("{proxy}?x=1")),
            Some(format!("{proxy}/?x=1"))
        );
        assert_eq!(redirect_location("HEAD", proxy), Some(format!("{proxy}/")));
        assert_eq!(redirect_location("POST", proxy), None);
        assert_eq!(redirect_location("GET", &format!("{proxy}/")), None);
    }

    #[test]
    fn local_addresses_are_refused() {
        let cases = [
            ("10.244.0.2", true),
            ("fd00::2", true),
            ("127.0.0.1", false),
            ("::1", false),
            ("::ffff:127.0.0.1", false),
            ("0.0.0.0", false),
            ("169.254.169.254", false),
            ("fe80::1", false),
            ("224.0.0.1", false),
            ("255.255.255.255", false),
        ];
        for (ip, expected) in cases {
            assert_eq!(is_proxyable(ip.parse().unwrap()), expected, "{ip}");
        }
    }

    #[test]
    fn only_the_pages_of_accounts_get_a_sandbox() {
        const SANDBOX: &str = "sandbox allow-scripts allow-forms";
        const LAX: &str = "sandbox allow-scripts allow-same-origin";
        // Each case has the namespace's label, the pod's own policies, and the client's policies.
        let cases: [(&str, &[&str], &[&str]); 4] = [
            ("team", &[], &[]),
            ("team", &[LAX], &[LAX]),
            (account::LABEL, &[], &[SANDBOX]),
            (account::LABEL, &[LAX], &[LAX, SANDBOX]),
        ];
        for (label, of_pod, expected) in cases {
            let namespace = json!({"metadata": {"labels": {label: "ann"}}});
            let mut headers = HeaderMap::new();
            for policy in of_pod {
                headers.append(header::CONTENT_SECURITY_POLICY, policy.parse().unwrap());
            }
            sandbox_page_of_account(&namespace, &mut headers);
            let values = headers.get_all(header::CONTENT_SECURITY_POLICY).into_iter();
            let policies = Vec::from_iter(values.map(|value| value.to_str().unwrap()));
            assert_eq!(policies, expected, "{label}");
        }
    }

    #[test]
    fn credentials_are_not_forwarded() {
        let request = Request::builder()
            .uri("/api/v1/namespaces/a/pods/p/proxy/x?y=1")
            .header("authorization", "Bearer x")
            .header("impersonate-user", "x")
            .header("accept", "text/plain")
            .body(Body::empty())
            .unwrap();
        let forwarded = forwarded_request(request, "/x").unwrap();
        assert_eq!(forwarded.uri(), "/x?y=1");
        assert_eq!(forwarded.headers().len(), 1);
    }
}
