//! Options of a store on etcd, and its TLS configuration.

use std::sync::Arc;
use std::time::Duration;

use rustls::sign::SingleCertAndKey;
use skiff_http::{PemError, Trust};

use crate::types::StoreError;

/// Options for opening a store on etcd.
#[derive(Clone)]
pub struct EtcdConfig {
    /// The `HOST:PORT` of each member of the etcd cluster. The store tries them one after another.
    pub endpoints: Vec<String>,
    /// TLS settings. Default: no TLS.
    pub tls: Option<EtcdTls>,
    /// The prefix of all keys that Skiff writes to etcd. The default is `/skiff`.
    pub prefix: String,
    /// The key that encrypts the values marked `encrypted`. All masters must use the same key.
    pub encryption_key: [u8; 32],
    /// Further encryption keys, which the store uses only to decrypt values. They are needed until
    /// a key rotation has finished. Default: none.
    pub decryption_keys: Vec<[u8; 32]>,
    /// Whether the id of the encryption key is written to an empty etcd, which then refuses masters
    /// with another key. The default is true. Turn it off if you expect etcd to contain data, and
    /// will close the store if etcd is empty.
    pub reserves_empty_etcd: bool,
    /// The store and etcd keep past changes for this long, so that watches can resume. The default
    /// is five minutes.
    pub history_window: Duration,
    /// The memory limit for old values in the watch history. The default is 64 MiB.
    pub history_bytes: usize,
    /// Maximum size of a transaction, keys and values together. Default: 1.5
    /// MB, the limit of etcd.
    pub max_txn_bytes: usize,
    /// The timeout for commits and linearizable reads. The default is 10 s.
    pub request_timeout: Duration,
}

/// Certificates for connections to etcd, in PEM.
#[derive(Clone, Default)]
pub struct EtcdTls {
    /// CA that must have issued etcd's certificate.
    pub ca: Vec<u8>,
    /// Client certificate and its key, if etcd requires one.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl EtcdConfig {
    /// Returns the default options for the etcd cluster at `endpoints`.
    pub fn new(endpoints: Vec<String>, encryption_key: [u8; 32]) -> Self {
        Self {
            endpoints,
            tls: None,
            prefix: "/skiff".into(),
            encryption_key,
            decryption_keys: Vec::new(),
            reserves_empty_etcd: true,
            history_window: Duration::from_secs(300),
            history_bytes: 64 << 20,
            max_txn_bytes: 1_500_000,
            request_timeout: Duration::from_secs(10),
        }
    }
}

impl std::fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the encryption keys and the TLS key, so that they never appear in logs.
        f.debug_struct("EtcdConfig")
            .field("endpoints", &self.endpoints)
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

/// Creates the TLS configuration for connections to etcd.
pub(super) fn tls_client_config(tls: &EtcdTls) -> Result<Arc<rustls::ClientConfig>, StoreError> {
    let invalid = |what: &str, error: &dyn std::fmt::Display| {
        StoreError::Invalid(format!("{what} for etcd cannot be used: {error}"))
    };
    let roots =
        skiff_http::read_roots(&tls.ca).map_err(|error| invalid("the CA certificate", &error))?;
    if roots.is_empty() {
        return Err(invalid("the CA file", &"it contains no certificate"));
    }
    let identity = tls.identity.as_ref().map(|(chain, key)| skiff_http::read_identity(chain, key));
    let identity = identity.transpose().map_err(|error| match error {
        PemError::Key(_) => invalid("the client key", &error),
        PemError::Certificate(_) | PemError::Unusable(_) => {
            invalid("the client certificate", &error)
        }
    })?;
    let identity = identity.map(|identity| Arc::new(SingleCertAndKey::from(identity)) as _);
    Ok(Arc::new(skiff_http::client_config(Trust::Roots(Arc::new(roots)), identity, &[b"h2"])))
}
