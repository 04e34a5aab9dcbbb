//! The front-proxy certificate authority (CA). When the API server forwards a request to an
//! aggregated API server, it passes on the user's name. The aggregated API server trusts this name
//! only if the sender has a certificate from this CA.
//!
//! The key of this CA is derived from the key of the cluster's CA. So all masters have the same
//! front-proxy CA, with the same certificate, and they need not share another file.

use rcgen::CertificateParams;
use rustls_pki_types::{CertificateDer, pem::PemObject as _};

use super::{CertificateAuthority, Leaf, PkiError, ca};

/// The common name in the client certificate that the API server presents to aggregated API
/// servers. They accept no other name.
pub(crate) const FRONT_PROXY_CLIENT: &str = "front-proxy-client";

/// Derives the front-proxy CA from the cluster's CA. It has the same validity period as the newest
/// certificate of the cluster's CA.
pub(super) fn derive_front_proxy_ca(
    cluster: &CertificateAuthority,
) -> Result<CertificateAuthority, PkiError> {
    let newest = CertificateDer::from_pem_slice(ca::newest(cluster.certificate_pem()).as_bytes())
        .map_err(|error| PkiError::Certificate(error.to_string()))?;
    let validity = ca::parse(&newest)?.validity().clone();
    let mut params = CertificateParams::default();
    params.not_before = validity.not_before.to_datetime();
    params.not_after = validity.not_after.to_datetime();
    super::derived::derive_certificate_authority(cluster, "front-proxy", params)
}

/// Returns the contents of the client certificate that the API server presents to aggregated API
/// servers.
pub(super) fn client_certificate_spec() -> Leaf {
    Leaf::client(FRONT_PROXY_CLIENT, &[])
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn masters_derive_the_same_authority() {
        let cluster = || {
            let made = CertificateAuthority::generate(Timestamp::now()).unwrap();
            move || CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap()
        };
        let ours = cluster();
        let other = cluster();
        let first = derive_front_proxy_ca(&ours()).unwrap();
        assert_eq!(
            first.certificate_pem(),
            derive_front_proxy_ca(&ours()).unwrap().certificate_pem()
        );
        assert_ne!(
            first.certificate_pem(),
            derive_front_proxy_ca(&other()).unwrap().certificate_pem()
        );

        let now = Timestamp::now();
        let issued = first.issue(&client_certificate_spec(), now).unwrap();
        assert_eq!(
            first.renewal_reason(&issued.certificate_pem, &client_certificate_spec(), now),
            None
        );
        assert!(
            ours()
                .renewal_reason(&issued.certificate_pem, &client_certificate_spec(), now)
                .is_some()
        );
    }
}
