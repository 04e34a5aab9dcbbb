//! Passes TLS certificates from the ingress CA to the proxy as soon as they arrive. The ingress CA
//! is the cluster's certificate authority for Ingress hosts. The routing table does not have to be
//! rebuilt for a new certificate.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use skiff_api::gateway::NAMESPACE;
use skiff_api::gateway::authority::{CHAIN_ENTRY, KEY_ENTRY, SHARDS, host_of, shard_name};
use skiff_gateway_dataplane::table::{Certificate, ConfigResult, Issued};

use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};

/// The certificates that the ingress CA has issued for hosts without a configured certificate.
#[derive(Default)]
pub(crate) struct HostCertificates {
    issued: Arc<Issued>,
    certificate: OnceLock<ConfigResult<Certificate>>,
}

impl HostCertificates {
    /// Returns the `Certificate` value for a TLS listener. For each host, this value serves the
    /// certificate that the ingress CA has issued. If the CA has issued none, it serves a
    /// self-signed certificate.
    pub(crate) fn listener_certificate(&self) -> ConfigResult<Certificate> {
        let make = || Ok(Certificate::self_signed()?.unless_issued(self.issued.clone()));
        self.certificate.get_or_init(make).clone()
    }

    /// The issued certificates are split over several Secrets, called shards. If `key` identifies
    /// such a Secret, this function removes the certificates from `object`. It stores them in the
    /// set that the proxy uses for TLS handshakes. `object` is `None` if the Secret was deleted.
    pub(crate) fn move_certificates_out_of_secret(
        &self,
        key: &ObjectKey,
        object: Option<&mut Value>,
    ) {
        if !key.has_kind_and_namespace(Kind::Secret, NAMESPACE) {
            return;
        }
        let Some(shard) = (0..SHARDS).find(|shard| shard_name(*shard) == *key.name) else { return };
        let data =
            object.and_then(|secret| secret.get_mut("data")).map(Value::take).unwrap_or_default();
        let decode = |value: &Value| BASE64_STANDARD.decode(value.text()).unwrap_or_default();
        let entries = data.entries();
        let mut by_host: HashMap<String, Vec<u8>> =
            entries.map(|(name, value)| (host_of(name), decode(value))).collect();
        let [private_key, chain] =
            [KEY_ENTRY, CHAIN_ENTRY].map(|name| by_host.remove(name).unwrap_or_default());
        self.issued.set(shard, &private_key, &chain, by_host);
    }
}
