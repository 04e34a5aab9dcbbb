//! The objects of the ingress CA, which signs certificates for hosts without one. Pure.
//!
//! A controller keeps the CA's key in a Secret that the gateway never gets. It spreads the
//! hosts' certificates over [`SHARDS`] further Secrets, so a new host rewrites few others.
//! Such a Secret has an entry in DER for each host, and one private key for all of them.

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::untyped::text;

/// Name of the Secret with the CA in kube-system, and of the ConfigMap with its certificate.
pub const NAME: &str = "skiff-ingress-ca";
/// Namespace of that ConfigMap.
pub const PUBLIC_NAMESPACE: &str = "kube-public";
/// Number of Secrets with the hosts' certificates, in kube-system.
pub const SHARDS: u8 = 16;
/// Entry of a shard with the private key in PEM.
pub const KEY_ENTRY: &str = "KEY";
/// Entry of a shard with intermediate certificates in PEM; it may be empty.
pub const CHAIN_ENTRY: &str = "CHAIN";
/// TLS option. With `true`, a listener without `certificateRefs` uses the ingress CA.
pub const OPTION: &str = "skiff.dev/ingress-ca";
/// TLS option of a listener that uses the ingress CA: the hosts that need certificates besides its
/// `hostname`, separated by commas.
pub const HOSTS_OPTION: &str = "skiff.dev/ingress-ca-hosts";

/// The shard of a host.
pub fn shard_of(host: &str) -> u8 {
    Sha256::digest(host)[0] % SHARDS
}

/// The name of a shard's Secret.
pub fn shard_name(shard: u8) -> String {
    format!("skiff-ingress-hosts-{shard}")
}

/// The name of a host's entry, which cannot have a `*`.
pub fn entry_of(host: &str) -> String {
    host.replace('*', "_")
}

/// The inverse of [`entry_of`].
pub fn host_of(entry: &str) -> String {
    entry.replace('_', "*")
}

/// The hosts for which a listener asks the CA; `None` if it does not ask.
pub fn listener_hosts(listener: &Value) -> Option<Vec<&str>> {
    let options = &listener["tls"]["options"];
    if options[OPTION] != "true" {
        return None;
    }
    let hosts = text(&options[HOSTS_OPTION]).split(',').chain([text(&listener["hostname"])]);
    Some(hosts.map(str::trim).filter(|host| !host.is_empty()).collect())
}
