//! The names and layout of the objects that store the ingress CA's data. The ingress CA signs
//! certificates for hosts that have no certificate of their own. This module does no I/O.
//!
//! A controller keeps the CA's private key in a Secret that the gateway never receives. The
//! controller spreads the hosts' certificates over [`SHARDS`] other Secrets, called shards. So
//! adding a host rewrites only a few other certificates. Each shard has one entry per host, with
//! the certificate in DER format. It also has one private key for all of its hosts.

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::specs::Listener;
use crate::untyped::view;

/// The name of the Secret in kube-system that contains the ingress CA. The ConfigMap that publishes
/// the CA's certificate has the same name.
pub const NAME: &str = "skiff-ingress-ca";
/// The namespace of the ConfigMap that publishes the ingress CA's certificate.
pub const PUBLIC_NAMESPACE: &str = "kube-public";
/// The hosts' certificates are spread over this many Secrets (shards) in kube-system.
pub const SHARDS: u8 = 16;
/// The ingress CA spreads the certificates of hosts over several Secrets. In each Secret, this
/// entry contains the private key for all of that Secret's hosts, in PEM format.
pub const KEY_ENTRY: &str = "KEY";
/// The ingress CA spreads the certificates of hosts over several Secrets. In each Secret, this
/// entry contains the intermediate certificates in PEM format. The entry may be empty.
pub const CHAIN_ENTRY: &str = "CHAIN";
/// A key in a listener's `tls.options`. If its value is `true`, a listener without
/// `certificateRefs` gets its certificates from the ingress CA.
pub const OPTION: &str = "skiff.dev/ingress-ca";
/// A key in the `tls.options` of a listener that uses the ingress CA. Its value is a
/// comma-separated list of the hosts that need certificates in addition to the listener's
/// `hostname`.
pub const HOSTS_OPTION: &str = "skiff.dev/ingress-ca-hosts";

/// The certificates of hosts are spread over several numbered Secrets, called shards. Returns the
/// number of the Secret that stores the certificate of `host`.
pub fn shard_of(host: &str) -> u8 {
    Sha256::digest(host)[0] % SHARDS
}

/// The certificates of hosts are spread over several numbered Secrets, called shards. Returns the
/// name of the Secret with the number `shard`.
pub fn shard_name(shard: u8) -> String {
    format!("skiff-ingress-hosts-{shard}")
}

/// Returns the key of the host's certificate in a Secret's `data`. Such keys cannot contain `*`, so
/// `*` is replaced by `_`.
pub fn entry_of(host: &str) -> String {
    host.replace('*', "_")
}

/// Returns the name of the host whose certificate is stored under the key `entry` in a Secret's
/// `data`. This is the inverse of [`entry_of`].
pub fn host_of(entry: &str) -> String {
    entry.replace('_', "*")
}

/// A Gateway listener may request certificates from the ingress CA. Returns the hosts of those
/// certificates, or `None` if the listener does not use the ingress CA.
pub fn listener_hosts(listener: &Value) -> Option<Vec<&str>> {
    let listener: Listener = view(listener)?;
    let options = listener.tls?.options?;
    let option = |key: &str| options.get(key).copied().flatten();
    if option(OPTION) != Some("true") {
        return None;
    }
    let hosts = option(HOSTS_OPTION).unwrap_or_default().split(',').chain(listener.hostname);
    Some(hosts.map(str::trim).filter(|host| !host.is_empty()).collect())
}
