//! Defines `Request`, the gateway's view of one HTTP request. A `Request` validates its head (the
//! request line and headers), finds its route, and provides the variables for templates.

pub(crate) mod certificate;
mod hop;
mod peer;
mod proofs;
mod remembered;
mod routing;
mod snippet;
mod variables;

use std::net::IpAddr;
use std::sync::Arc;

use http::header::HOST;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, Version};
pub use peer::Peer;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
pub(crate) use remembered::ResultCache;
use serde_json::Value;
pub(crate) use variables::NginxVariables;

use crate::message::{self, InterimResponseQueue, MalformedMessage, RequestRefusal, headers, path};
use crate::table::Dialler;
use crate::upstream::ProxiedClientState;

const MAX_TARGET_BYTES: usize = 16 << 10;

#[derive(Clone)]
pub(crate) struct Request {
    /// The request line and headers that are sent to the backend. Filters edit them.
    pub(crate) head: Parts,
    /// The normalized path and query that are used for routing. A `rewrite` directive in an nginx
    /// snippet changes them. The rewrites that happen after routing change only `head`.
    pub(crate) target: Uri,
    /// The path and query as the client sent them. An unusual path such as `/a/../admin` could mean
    /// one thing to the access rules and another to the backend. If that is a risk, this field
    /// contains the normalized path and query instead.
    pub(crate) sent_target: Uri,
    /// The host as the client sent it.
    pub(crate) authority: HeaderValue,
    /// The host name in lower case, without the port and without a trailing dot.
    pub(crate) host: String,
    /// The host that the client requested from a trusted proxy in front of the gateway. This host
    /// is not used for routing.
    pub(crate) forwarded_host: Option<HeaderValue>,
    pub(crate) peer: Arc<Peer>,
    /// The object that opens this request's connections to backends. It is taken from the client's
    /// connection, unless a policy specifies another one.
    pub(crate) dialler: Dialler,
    /// The queue for interim (1xx) responses, or `None` if the client cannot receive such
    /// responses.
    pub(crate) interim: Option<Arc<InterimResponseQueue>>,
    /// The state that this request shares with the client's connection in the mesh proxy. It is
    /// `None` in the gateway.
    pub(crate) origin: Option<Arc<ProxiedClientState>>,
    /// The client's address. It comes from the connection, or from the headers of a trusted proxy.
    /// The same is true for the fields `tls` and `port`.
    pub(crate) client: IpAddr,
    pub(crate) tls: bool,
    pub(crate) port: u16,
    pub(crate) id: HeaderValue,
    /// The name of the authenticated user, or `None` before authentication. The name is empty if
    /// the authentication method provides no name.
    pub(crate) user: Option<String>,
    pub(crate) claims: Value,
    pub(crate) auth_results: proofs::AuthResults,
    captures: Vec<String>,
    pub(crate) snippets: Option<Box<snippet::NginxSnippetState>>,
}

impl Request {
    pub(crate) fn new(head: Parts, client: IpAddr, tls: bool, port: u16) -> Self {
        Self::from_peer(head, Arc::new(Peer { tls, ..Peer::new(client) }), port)
    }

    pub(crate) fn from_peer(head: Parts, peer: Arc<Peer>, port: u16) -> Self {
        let target = head.uri.clone();
        let id = headers::request_id(&head.headers);
        let authority = HeaderValue::from_static("");
        Self {
            head,
            sent_target: target.clone(),
            target,
            authority,
            host: String::new(),
            forwarded_host: None,
            client: peer.address,
            tls: peer.tls,
            peer,
            dialler: Dialler::default(),
            interim: None,
            origin: None,
            port,
            id,
            user: None,
            claims: Value::Null,
            auth_results: proofs::AuthResults::default(),
            captures: Vec::new(),
            snippets: None,
        }
    }

    /// Normalizes the request so that its host, path and body framing are unambiguous. Rejects the
    /// request if that is not possible.
    pub(crate) fn normalize(&mut self) -> Result<(), RequestRefusal> {
        self.normalize_head()?;
        self.normalize_path()
    }

    pub(crate) fn normalize_head(&mut self) -> Result<(), RequestRefusal> {
        if self.head.method == Method::CONNECT {
            return Err(RequestRefusal::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "CONNECT is not supported",
            ));
        }
        self.normalize_host()?;
        headers::sanitize_request_headers(&mut self.head.headers)?;
        self.strip_authority()
    }

    fn strip_authority(&mut self) -> Result<(), RequestRefusal> {
        if self.sent_target.authority().is_some() {
            // Only the path and query are forwarded. A URL such as `http://a?b` has no explicit
            // path, so `/` is added.
            self.sent_target = match self.sent_target.path_and_query() {
                Some(target) if target.as_str().starts_with('/') => target.clone().into(),
                _ => self.target_with_path(self.sent_target.path())?,
            };
            self.head.uri = self.sent_target.clone();
            self.target = self.sent_target.clone();
        }
        Ok(())
    }

    pub(crate) fn normalize_path(&mut self) -> Result<(), RequestRefusal> {
        if message::request_target(&self.sent_target).len() > MAX_TARGET_BYTES {
            return Err(RequestRefusal::new(
                StatusCode::URI_TOO_LONG,
                "the URL is longer than 16 KiB",
            ));
        }
        let path = path::normalize(self.sent_target.path())?;
        if path != self.sent_target.path() {
            self.target = self.target_with_path(&path)?;
        }
        Ok(())
    }

    fn target_with_path(&self, path: &str) -> Result<Uri, RequestRefusal> {
        let query = self.sent_target.query().map(|query| format!("?{query}")).unwrap_or_default();
        format!("{path}{query}").parse::<Uri>().map_err(RequestRefusal::bad_request)
    }

    fn normalize_host(&mut self) -> Result<(), MalformedMessage> {
        let mut host_headers = self.head.headers.get_all(HOST).iter();
        self.authority = match (self.head.uri.authority(), host_headers.next(), host_headers.next())
        {
            (_, _, Some(_)) => return Err("the request has several Host headers".into()),
            (Some(authority), ..) => {
                let authority = HeaderValue::from_str(authority.as_str())
                    .map_err(|_| "the request has an invalid host")?;
                self.head.headers.insert(HOST, authority.clone());
                authority
            }
            (None, Some(host), _) => host.clone(),
            (None, None, _) if self.head.version == Version::HTTP_10 => {
                self.head.headers.insert(HOST, HeaderValue::from_static("_"));
                HeaderValue::from_static("_")
            }
            (None, None, _) => return Err("the request has no Host header".into()),
        };
        let host = self.authority.to_str().ok().and_then(host_of_authority);
        self.host = host.ok_or("the request has an invalid host")?.to_ascii_lowercase();
        Ok(())
    }

    /// Replaces the path that is sent to the backend, and keeps the query. If `path` contains query
    /// parameters itself, the request's query is appended to them.
    pub(crate) fn set_path(&mut self, mut path: String) -> Result<(), RequestRefusal> {
        if !path.starts_with('/') {
            path.insert(0, '/');
        }
        if path.ends_with('?') {
            // As in nginx, a question mark at the end of the new path removes the request's query.
            path.pop();
        } else if let Some(query) = self.head.uri.query() {
            path.extend([if path.contains('?') { "&" } else { "?" }, query]);
        }
        let uri = Uri::try_from(path).ok().filter(|uri| !path::has_dot_dot_segment(uri.path()));
        self.head.uri =
            uri.ok_or_else(|| RequestRefusal::bad_request("the rewritten path is invalid"))?;
        Ok(())
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls { "https" } else { "http" }
    }

    /// Returns the host for redirects, without a port.
    pub(crate) fn public_host(&self) -> &str {
        let forwarded =
            self.forwarded_host.as_ref().and_then(|host| host_of_authority(host.to_str().ok()?));
        forwarded.unwrap_or(&self.host)
    }

    /// Returns the normalized path and query that the client requested, before any rewrite.
    pub(crate) fn original_target(&self) -> &Uri {
        self.snippets.as_ref().map_or(&self.target, |run| &run.variables.original_target)
    }

    /// Returns the complete URL that the client requested, before any rewrite.
    pub(crate) fn original_url(&self) -> String {
        format!(
            "{}://{}{}",
            self.scheme(),
            self.authority.to_str().unwrap_or_default(),
            self.original_target()
        )
    }
}

/// Percent-encodes every character except ASCII letters, digits and `-._~`.
pub(crate) fn percent_encode_all(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Returns the host part of `host[:port]` without a trailing dot, or `None` if the host is invalid.
pub(crate) fn host_of_authority(authority: &str) -> Option<&str> {
    let with_port = authority
        .rsplit_once(':')
        .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let host = with_port.map_or(authority, |(host, _)| host);
    if let Some(address) = host.strip_prefix('[') {
        return address.strip_suffix(']')?.parse::<std::net::Ipv6Addr>().ok().map(|_| host);
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_label = |label: &[u8]| {
        !label.is_empty()
            && label.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
    };
    (host.len() <= 253 && host.as_bytes().split(|&byte| byte == b'.').all(is_label)).then_some(host)
}
