//! Certificates of many hosts that change in place, so that their renewal needs no new table.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::CertificateDer;
use skiff_http::x509::{read_certificates, read_key};

use super::{CRYPTO_PROVIDER, Certificate};

/// Certificates by host, in numbered groups with one private key each.
#[derive(Debug, Default)]
pub struct Issued(RwLock<BTreeMap<u8, CertificateGroup>>);

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for Issued {}
impl std::panic::RefUnwindSafe for Issued {}

#[derive(Debug)]
struct CertificateGroup {
    key: Arc<dyn SigningKey>,
    chain: Vec<CertificateDer<'static>>,
    by_host: HashMap<String, Vec<u8>>,
}

impl Issued {
    /// Replaces a group. Takes the key and intermediates in PEM, and certificates in DER by name
    /// or wildcard. Without a usable key the group is removed.
    pub fn set(&self, number: u8, key: &[u8], chain: &[u8], by_host: HashMap<String, Vec<u8>>) {
        let key =
            read_key(key).and_then(|key| CRYPTO_PROVIDER.key_provider.load_private_key(key).ok());
        let group =
            key.map(|key| CertificateGroup { key, chain: read_certificates(chain), by_host });
        let mut groups = self.0.write();
        groups.remove(&number);
        groups.extend(group.map(|group| (number, group)));
    }

    fn find_by_name(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.0.read().values().find_map(|group| {
            let mut chain = vec![CertificateDer::from(group.by_host.get(name)?.clone())];
            chain.extend_from_slice(&group.chain);
            Some(Arc::new(CertifiedKey::new(chain, group.key.clone())))
        })
    }
}

impl Certificate {
    /// Makes a listener serve this certificate only for the hosts that `issued` lacks.
    pub fn unless_issued(self, issued: Arc<Issued>) -> Self {
        Self { issued: Some(issued), ..self }
    }

    /// The chain and key for a client that asks for `host`.
    pub(super) fn certified_key_for(&self, host: &str) -> Arc<CertifiedKey> {
        let issued_key = self.issued.as_ref().and_then(|issued| {
            issued
                .find_by_name(host)
                .or_else(|| issued.find_by_name(&format!("*.{}", host.split_once('.')?.1)))
        });
        issued_key.unwrap_or_else(|| self.key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_goes_before_a_wildcard_of_one_label() {
        let issued = Arc::new(Issued::default());
        let fallback = Certificate::self_signed().unwrap().unless_issued(issued.clone());
        let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
        for (number, host) in [(0, "*.a.test"), (1, "b.a.test")] {
            issued.set(number, key.as_bytes(), b"", [(host.to_owned(), vec![number])].into());
        }
        let served = |host: &str| fallback.certified_key_for(host).cert[0].to_vec();
        assert_eq!(["c.a.test", "b.a.test"].map(served), [vec![0_u8], vec![1]]);
        for host in ["", "a.test", "d.c.a.test"] {
            assert_eq!(served(host), fallback.key.cert[0].to_vec(), "{host}");
        }
        issued.set(1, b"", b"", HashMap::new());
        assert_eq!(served("b.a.test"), [0_u8]);
    }
}
