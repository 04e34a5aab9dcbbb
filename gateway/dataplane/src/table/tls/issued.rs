//! The issued certificates of many hosts. They are updated in place, so that a renewal does not
//! need a new routing table.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::CertificateDer;
use skiff_http::x509::{read_certificates, read_key};

use super::{CRYPTO_PROVIDER, Certificate};

/// Certificates by host name. They are stored in numbered groups, and all certificates of a group
/// share one private key.
#[derive(Debug, Default)]
pub struct Issued(RwLock<BTreeMap<u8, CertificatesWithSharedKey>>);

#[derive(Debug)]
struct CertificatesWithSharedKey {
    key: Arc<dyn SigningKey>,
    chain: Vec<CertificateDer<'static>>,
    by_host: HashMap<String, Vec<u8>>,
}

impl Issued {
    /// Stores a group of certificates that share one private key, and replaces any earlier group
    /// with the same `number`. If the key is not usable, only removes the earlier group.
    ///
    /// `key` and the intermediate certificates in `chain` are in PEM format. `by_host` maps each
    /// host name or wildcard to a certificate in DER format.
    pub fn set(&self, number: u8, key: &[u8], chain: &[u8], by_host: HashMap<String, Vec<u8>>) {
        let key =
            read_key(key).and_then(|key| CRYPTO_PROVIDER.key_provider.load_private_key(key).ok());
        let group = key.map(|key| CertificatesWithSharedKey {
            key,
            chain: read_certificates(chain),
            by_host,
        });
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
    /// Makes this certificate a fallback, which a listener serves only for hosts that have no
    /// certificate in `issued`.
    pub fn unless_issued(self, issued: Arc<Issued>) -> Self {
        Self { issued: Some(issued), ..self }
    }

    /// Returns the certificate chain and the private key to present to a client that requests
    /// `host`.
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
        let key =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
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
