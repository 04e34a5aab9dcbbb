//! The service mesh's certificate authority (CA), which signs SPIFFE certificates (X.509-SVIDs).
//!
//! The key of this CA is derived from the key of the cluster's CA. So every master has the key,
//! although no API object contains it. The API server and the agents do not trust this CA, so a
//! mesh certificate cannot authenticate a user.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, DistinguishedName, IsCa, KeyPair, PublicKeyData, SanType};
use rustls::{ClientConfig, RootCertStore};
use skiff_api::mesh;
use skiff_http::Trust;
use x509_parser::extensions::GeneralName;

use super::tls::CurrentCertificate;
use super::{CertificateAuthority, Issued, Leaf, Pki, PkiError, ca};

/// Derives the mesh's CA from the cluster's CA. Like the key of the cluster's CA, the mesh's CA
/// never expires in practice.
pub(crate) fn derive_mesh_ca(
    cluster: &CertificateAuthority,
) -> Result<CertificateAuthority, PkiError> {
    super::derived::derive_certificate_authority(cluster, "mesh", CertificateParams::default())
}

/// Issues a certificate for `spiffe_id` that is valid for both TLS clients and TLS servers. Returns
/// the certificate as PEM.
pub(crate) fn issue_spiffe_certificate(
    authority: &CertificateAuthority,
    key: &impl PublicKeyData,
    spiffe_id: &str,
    lifetime: Duration,
    now: Timestamp,
) -> Result<String, PkiError> {
    // Start from the parameters of a long-lived certificate, which is backdated by a day. So the
    // certificate is also valid on nodes whose clocks are behind.
    let mut params = ca::leaf_certificate_params(&Leaf::client("", &[]), now)?;
    params.not_after = SystemTime::from(skiff_util::clock::later(now, lifetime)).into();
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = vec![SanType::URI(spiffe_id.try_into()?)];
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    params.is_ca = IsCa::ExplicitNoCa;
    Ok(params.signed_by(key, &authority.issuer)?.pem())
}

impl Pki {
    /// Returns a TLS client configuration for connections to the admin ports of the mesh proxies.
    /// Its client certificate is valid for one day.
    pub(crate) fn mesh_client_config(&self) -> Result<Arc<ClientConfig>, PkiError> {
        let authority = derive_mesh_ca(self.ca())?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate_pem = issue_spiffe_certificate(
            &authority,
            &key,
            skiff_api::mesh::MASTER,
            ca::DAY,
            skiff_util::clock::now(),
        )?;
        let client_certificate =
            CurrentCertificate::new(&Issued { certificate_pem, key_pem: key.serialize_pem() })?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate().clone())?;
        let trust = Trust::RootsAndNames(Arc::new(roots), Box::new(is_mesh_proxy_certificate));
        Ok(Arc::new(skiff_http::client_config(
            trust,
            Some(Arc::new(client_certificate)),
            &[b"http/1.1"],
        )))
    }
}

/// Returns whether the certificate's only alternative name is the SPIFFE ID of the mesh proxy.
fn is_mesh_proxy_certificate(der: &[u8]) -> bool {
    let id = mesh::spiffe_id(mesh::NAMESPACE, mesh::NAME);
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, leaf)| {
        let names = leaf.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| names.value.general_names == [GeneralName::URI(&id)])
    })
}
