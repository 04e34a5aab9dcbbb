//! The mesh's authority, which signs SPIFFE certificates (X.509-SVIDs).
//!
//! Its key is derived from the cluster authority's. So all masters have it, and no API object
//! does. The API server and the agents do not trust it: a mesh certificate names no user.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, CertificateSigningRequestParams, DistinguishedName, IsCa, SanType};

use super::{CertificateAuthority, Leaf, PkiError, ca};

/// The mesh's authority of a cluster. Like the cluster's key, it has no practical expiry.
pub(crate) fn authority(cluster: &CertificateAuthority) -> Result<CertificateAuthority, PkiError> {
    super::derived::authority(cluster, "mesh", CertificateParams::default())
}

/// Issues a certificate for both ends of a connection. Only the key comes from the request.
pub(crate) fn sign(
    authority: &CertificateAuthority,
    mut request: CertificateSigningRequestParams,
    spiffe_id: &str,
    lifetime: Duration,
    now: Timestamp,
) -> Result<String, PkiError> {
    // Backdated by a day like a long-lived certificate, for nodes whose clocks lag.
    let mut params = ca::params(&Leaf::client("", &[]), now)?;
    params.not_after = SystemTime::from(skiff_clock::later(now, lifetime)).into();
    params.distinguished_name = DistinguishedName::new();
    params.subject_alt_names = vec![SanType::URI(spiffe_id.try_into()?)];
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    params.is_ca = IsCa::ExplicitNoCa;
    request.params = params;
    Ok(request.signed_by(&authority.issuer)?.pem())
}
