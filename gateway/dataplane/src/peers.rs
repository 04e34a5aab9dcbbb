//! Keeps the list of peers, and sends requests to their admin ports. The peers are the other
//! gateways or mesh proxies of the cluster.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use http::{HeaderValue, Method};
use parking_lot::RwLock;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::message::truncated_sha256;
use crate::table::{Address, Dialler, Endpoints, Upstream};
use crate::upstream::{self, pool};

/// The request header that carries the admin token. The token cannot be sent in `Authorization`,
/// because the API server removes that header when it proxies a request to a pod.
pub const TOKEN_HEADER: &str = "x-skiff-gateway-token";

const CALL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Peers(RwLock<PeerSettings>);

#[derive(Default)]
struct PeerSettings {
    own_address: Option<SocketAddr>,
    other_addresses: Vec<SocketAddr>,
    token: Option<HeaderValue>,
    dialler: Dialler,
}

impl Peers {
    pub(crate) fn set_addresses(&self, own_address: SocketAddr, mut all: Vec<SocketAddr>) {
        // Pods on the same node have the same address, so the list can contain duplicates.
        all.retain(|peer| *peer != own_address);
        all.sort();
        all.dedup();
        let mut settings = self.0.write();
        settings.own_address = Some(own_address);
        settings.other_addresses = all;
    }

    pub(crate) fn set_token(&self, token: &str) -> io::Result<()> {
        let token = HeaderValue::from_bytes(token.as_bytes()).map_err(io::Error::other)?;
        self.0.write().token = Some(token).filter(|token| !token.is_empty());
        Ok(())
    }

    pub(crate) fn set_dialler(&self, dialler: Dialler) {
        self.0.write().dialler = dialler;
    }

    pub(crate) fn accepts_token(&self, given: Option<&HeaderValue>) -> bool {
        self.0.read().token.as_ref().zip(given).is_some_and(|(expected, given)| {
            truncated_sha256(expected.as_bytes()) == truncated_sha256(given.as_bytes())
        })
    }

    pub(crate) fn other_addresses(&self) -> Vec<SocketAddr> {
        self.0.read().other_addresses.clone()
    }

    /// The gateways divide shared state, such as the counters of rate limits, among themselves.
    /// `key` identifies one piece of that state. Returns the address of the reachable gateway that
    /// keeps this piece, or `None` if this gateway keeps it.
    ///
    /// The gateway is chosen by rendezvous hashing. So when a gateway joins or leaves, only the
    /// pieces of that gateway move.
    pub(crate) fn remote_owner_of_key(&self, key: u128) -> Option<SocketAddr> {
        let settings = self.0.read();
        let reachable = settings
            .other_addresses
            .iter()
            .filter(|peer| !pool::is_down(&settings.dialler, &Address::Ip(**peer)))
            .chain(&settings.own_address);
        let owner = reachable
            .max_by_key(|peer| BuildHasherDefault::<DefaultHasher>::new().hash_one((key, peer)));
        owner.copied().filter(|owner| Some(*owner) != settings.own_address)
    }

    /// Sends `request` as JSON to the admin port of another gateway or mesh proxy, and returns the
    /// parsed response.
    ///
    /// Returns `None` if the call fails. The peer is then marked as down for a few seconds. During
    /// that time, it is not chosen to keep shared state, such as the counters of rate limits.
    pub(crate) async fn call_peer<T: DeserializeOwned>(
        &self,
        peer: SocketAddr,
        path: &str,
        request: &impl Serialize,
    ) -> Option<T> {
        let response_body = self.post_to_peer(peer, path, serde_json::to_vec(request).ok()?).await;
        let response = response_body.and_then(|body| serde_json::from_slice(&body).ok());
        if response.is_none() {
            pool::mark_down(&self.0.read().dialler, &Address::Ip(peer));
        }
        response
    }

    async fn post_to_peer(
        &self,
        peer: SocketAddr,
        path: &str,
        body: Vec<u8>,
    ) -> Option<bytes::Bytes> {
        let endpoints = Endpoints::single(Address::Ip(peer));
        let upstream = Upstream { name: peer.to_string(), endpoints, http2: true, tls: None };
        let mut head = upstream::build_get_request(&upstream, path).ok()?;
        head.method = Method::POST;
        if let Some(token) = &self.0.read().token {
            head.headers.insert(TOKEN_HEADER, token.clone());
        }
        let dialler = self.0.read().dialler.clone();
        let response =
            upstream::fetch_whole_response(&upstream, &dialler, &head, body.into(), CALL_TIMEOUT)
                .await
                .ok()?;
        response.status().is_success().then(|| response.into_body())
    }
}
