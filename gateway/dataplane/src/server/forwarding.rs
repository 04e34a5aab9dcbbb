//! Identifies the real client behind trusted proxies, and sets the `X-Forwarded-*` headers that
//! describe this client to a backend.

use std::net::{IpAddr, SocketAddr};

use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use super::listen::Connection;
use crate::message;
use crate::message::headers::{REQUEST_ID, remove_where, underscores_to_dashes};
use crate::request::{Request, host_of_authority};

const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Headers whose values backends trust. The gateway removes them from each request, so that a
/// client cannot forge them.
const RESERVED_HEADERS: [&str; 17] = [
    "forwarded",
    "proxy",
    "ssl-client-cert",
    "ssl-client-issuer-dn",
    "ssl-client-subject-dn",
    "ssl-client-verify",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
    "x-original-forwarded-for",
    "x-original-forwarded-host",
    "x-real-ip",
    "x-request-id",
    "x-scheme",
];

/// The gateway's settings for traffic from outside the cluster, such as the proxies that it trusts.
/// By default, no proxy is trusted.
#[derive(Clone, Debug, Default)]
pub struct Edge {
    /// The address ranges of the trusted proxies in front of the gateway.
    pub trusted: Vec<IpNet>,
    /// Whether trusted proxies begin their connections to HTTP and TLS ports with a PROXY protocol
    /// header.
    pub proxy_protocol: bool,
    /// Whether the client's address is taken from the headers of trusted proxies.
    pub forwarded_address: bool,
    /// Whether the scheme, host and port that the client requested are taken from the headers of
    /// trusted proxies.
    pub forwarded_origin: bool,
    /// If set, the client's address is read only from this header. By default it is read from
    /// `X-Forwarded-For`, or else from `Forwarded`.
    pub address_header: Option<HeaderName>,
    /// If set, the requested host is read from this header instead of `X-Forwarded-Host`.
    pub host_header: Option<HeaderName>,
    /// Whether backends get the whole `X-Forwarded-For` list of a trusted proxy, with the proxy's
    /// own address appended.
    pub full_chain: bool,
    /// Whether backends get the header `X-Original-URI`, which contains the path and query as the
    /// client sent them.
    pub original_uri: bool,
    /// Whether request headers with an underscore in their name are removed.
    pub drop_underscores: bool,
}

/// The scheme, host and port that the client requested, as a proxy reports them in its headers.
#[derive(Default)]
struct ForwardedSchemeHostPort<'a> {
    scheme: Option<&'a str>,
    host: Option<&'a str>,
    port: Option<&'a str>,
}

impl Edge {
    pub(super) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|range| range.contains(&address))
    }

    /// If the request comes from a trusted proxy, reads the proxy's headers. They provide the
    /// client's address, and the requested scheme, host and port.
    pub(super) fn identify_client(&self, request: &mut Request) {
        if !self.is_trusted_proxy(request.client) {
            return;
        }
        let headers = &request.head.headers;
        let (client, origin) = self.read_forwarded_headers(headers, request.client);
        if self.forwarded_address {
            request.client = client;
        }
        if !self.forwarded_origin {
            return;
        }
        let host = origin.host.filter(|host| host_of_authority(host).is_some());
        match origin.scheme.map(str::to_ascii_lowercase).as_deref() {
            Some("https" | "wss") => (request.tls, request.port) = (true, 443),
            Some("http" | "ws") => (request.tls, request.port) = (false, 80),
            _ => {}
        }
        let host_header = origin.scheme.and(message::header_text(headers, http::header::HOST));
        // If the proxy has not sent `X-Forwarded-Port`, take the port from the host, such as 8443
        // from `shop.test:8443`.
        let port_in_host = || {
            let (_, port) = host.or(host_header)?.rsplit_once(':')?;
            Some(port)
        };
        let port = origin.port.or_else(port_in_host);
        request.port = port.and_then(|port| port.parse().ok()).unwrap_or(request.port);
        request.forwarded_host = host.and_then(|host| host.as_bytes().try_into().ok());
    }

    /// Returns the client's address and the requested origin. They come from either `Forwarded` or
    /// the `X-Forwarded-*` headers, never from both. A proxy sets only one of these kinds. It
    /// passes the other kind on from its client without checking it.
    fn read_forwarded_headers<'a>(
        &self,
        headers: &'a HeaderMap,
        proxy: IpAddr,
    ) -> (IpAddr, ForwardedSchemeHostPort<'a>) {
        let is_standard = headers.contains_key(FORWARDED)
            && !headers.contains_key(FOR)
            && !headers.contains_key(PROTO);
        let name = self.address_header.clone().unwrap_or(if is_standard { FORWARDED } else { FOR });
        let mut client = proxy;
        let mut origin = ForwardedSchemeHostPort::default();
        if name != FORWARDED {
            let first = |name| message::comma_separated_items(headers, name).next();
            let host = first(self.host_header.clone().unwrap_or(HOST));
            origin = ForwardedSchemeHostPort { scheme: first(PROTO), host, port: first(PORT) };
        }
        // Each proxy appends the address of its client. So read the list from the end, and stop at
        // the first untrusted address, because the entries before it could be forged.
        let values = headers.get_all(&name).into_iter();
        for hop in values.flat_map(|value| value.as_bytes().split(|&byte| byte == b',')).rev() {
            let mut hop = str::from_utf8(hop).unwrap_or_default().trim();
            if name == FORWARDED {
                origin.scheme = forwarded_parameter(hop, "proto").or(origin.scheme);
                origin.host = forwarded_parameter(hop, "host").or(origin.host);
                hop = forwarded_parameter(hop, "for").unwrap_or_default();
            }
            let Some(address) = parse_ip_address(hop) else { break };
            client = address;
            if !self.is_trusted_proxy(client) {
                break;
            }
        }
        (client, origin)
    }

    /// Sets the headers that describe the client to the backend. They replace any such headers that
    /// the client sent.
    pub(super) fn add_forwarding_headers(&self, request: &mut Request, connection: &Connection) {
        let scheme = HeaderValue::from_static(request.scheme());
        let peer = request.peer.address;
        let client = match request.client == peer {
            true => connection.client_header.clone(),
            false => message::header_value_or_empty(request.client.to_string()),
        };
        let port = match request.port {
            80 => HeaderValue::from_static("80"),
            443 => HeaderValue::from_static("443"),
            other => other.into(),
        };
        let headers = &mut request.head.headers;
        let chain = (self.full_chain && self.is_trusted_proxy(peer))
            .then(|| message::joined_header_values(headers, &FOR));
        let chain =
            chain.flatten().map(|chain| message::header_value_or_empty(format!("{chain}, {peer}")));
        self.remove_untrusted_headers(headers);
        let added = [
            (FOR, chain.unwrap_or_else(|| client.clone())),
            (const { HeaderName::from_static("x-real-ip") }, client),
            (HOST, request.forwarded_host.as_ref().unwrap_or(&request.authority).clone()),
            (PORT, port),
            (PROTO, scheme.clone()),
            (const { HeaderName::from_static("x-forwarded-scheme") }, scheme.clone()),
            (const { HeaderName::from_static("x-scheme") }, scheme),
            (REQUEST_ID, request.id.clone()),
        ];
        headers.reserve(added.len());
        for (name, value) in added {
            headers.insert(name, value);
        }
        if self.original_uri {
            headers.insert(
                "x-original-uri",
                message::header_value_or_empty(request.sent_target.to_string()),
            );
        }
    }

    /// Removes the headers in `RESERVED_HEADERS`, which a client must not forge. This includes
    /// their spellings with underscores. The forwarded address and host that the client sent are
    /// kept in `X-Original-Forwarded-*` headers.
    fn remove_untrusted_headers(&self, headers: &mut HeaderMap) {
        let originals = [
            ("x-original-forwarded-for", self.address_header.clone().unwrap_or(FOR)),
            ("x-original-forwarded-host", self.host_header.clone().unwrap_or(HOST)),
        ]
        .map(|(new_name, name)| {
            Some((
                new_name,
                message::header_value_or_empty(
                    message::joined_header_values(headers, &name)?.into(),
                ),
            ))
        });
        remove_where(headers, |name| {
            // The gateway responds to the `Expect` header itself, so the backend must not get it.
            name == "expect"
                || self.drop_underscores && name.contains('_')
                || RESERVED_HEADERS.iter().any(|reserved| {
                    reserved.len() == name.len() && underscores_to_dashes(name).eq(reserved.bytes())
                })
        });
        for (name, value) in originals.into_iter().flatten() {
            headers.insert(name, value);
        }
    }
}

/// Returns the value of a parameter in one element of the `Forwarded` header (RFC 7239). Returns
/// `None` if the parameter is missing or occurs more than once.
fn forwarded_parameter<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    let pairs = element.split(';').filter_map(|pair| pair.trim().split_once('='));
    let mut named = pairs.filter(|(key, _)| key.eq_ignore_ascii_case(name));
    named.next().xor(named.next()).map(|(_, value)| value.trim_matches('"'))
}

/// Parses an IP address. The address may be in brackets, and may be followed by a port.
fn parse_ip_address(text: &str) -> Option<IpAddr> {
    let address = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address,
        Err(_) => text.parse::<SocketAddr>().ok()?.ip(),
    };
    Some(address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trusted_hops_are_believed() {
        let trusted = vec!["10.0.0.0/8".parse().unwrap()];
        let edge =
            Edge { trusted, forwarded_address: true, forwarded_origin: true, ..Edge::default() };
        for (headers, expected) in [
            ("X-for: 192.0.2.1, 192.0.2.2:9|X-for: 10.0.0.2", "192.0.2.2 http://:80"),
            ("X-for: ::ffff:192.0.2.1|X-proto: HTTPS, http", "192.0.2.1 https://:443"),
            ("X-for: 192.0.2.1, unknown, 10.0.0.2|X-host: a/b", "10.0.0.2 http://:80"),
            ("X-proto: https|X-host: a:8443, b", "10.0.0.1 https://a:8443"),
            ("X-proto: other|X-port: 81", "10.0.0.1 http://:81"),
            ("X-for: 192.0.2.1|forwarded: for=192.0.2.2;proto=https", "192.0.2.1 http://:80"),
            ("forwarded: For=\"[::2]:9\";proto=https;host=a, for=10.0.0.2", "::2 https://a:443"),
            ("forwarded: proto=https;for=\"192.0.2.1, for=192.0.2.2", "192.0.2.2 http://:80"),
        ] {
            for (peer, expected) in [("10.0.0.1", expected), ("::9", "::9 http://:80")] {
                let mut head = http::Request::get("/");
                for (name, value) in headers.split('|').map(|line| line.split_once(": ").unwrap()) {
                    head = head.header(name.replace("X-", "x-forwarded-"), value);
                }
                let head = head.body(()).unwrap().into_parts().0;
                let mut request = Request::new(head, peer.parse().unwrap(), false, 80);
                edge.identify_client(&mut request);
                let got = format!(
                    "{} {}://{}:{}",
                    request.client,
                    request.scheme(),
                    request.public_host(),
                    request.port
                );
                assert_eq!(got, expected, "{headers}");
            }
        }
    }
}
