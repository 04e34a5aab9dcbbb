//! Gives certificates and tokens an identity and a time of issue, to which a revocation can refer.
//!
//! The standard fields cannot tell when a credential was issued. A certificate's validity begins a
//! day earlier, and a token's `iat` has only whole seconds. So Skiff writes the time in
//! milliseconds into the certificate's serial number, and into the token's id.
//!
//! A credential may lack this time, for example because somebody has signed it with `openssl`. It
//! then counts as issued when its validity begins, so that it cannot escape a revocation.
//!
//! A node can renew its certificate at any time, even while it is being revoked. So a renewed
//! certificate keeps the time of the certificate with which it was requested.

use jiff::Timestamp;
use rcgen::SerialNumber;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use uuid::{Uuid, Version};

use super::{Target, is_used_by_masters};
use crate::pki::{PkiError, ca, pin};
use crate::request::user::UserInfo;

/// The time of issue that marks a certificate as irrevocable: the year 9999. Skiff's commands issue
/// such a certificate with the CA's key, and never save it. So root cannot be locked out.
pub(crate) const IRREVOCABLE: Timestamp = Timestamp::constant(253_370_764_800, 0);

/// A serial number that contains a time begins with these bytes. Eight bytes with the time and
/// eight random bytes follow.
const SERIAL_NUMBER_PREFIX: &[u8] = b"SKIF";

/// A signing request has this key in `spec.extra` if a node has sent it. The value is the time of
/// issue of the node's certificate.
pub(crate) const ISSUED_KEY: &str = "skiff.dev/certificate-issued";

/// The facts of a client certificate that authentication needs.
#[derive(Debug, Clone)]
pub struct ClientCertificate {
    /// The common name is the user's name, and the organizations are the user's groups.
    pub user: UserInfo,
    /// The SHA-256 hash of the certificate without its signature. The signature is left out,
    /// because anybody can turn an ECDSA signature into a second valid signature.
    pub id: String,
    /// When the certificate was issued.
    pub issued: Timestamp,
    /// When the certificate expires.
    pub not_after: Timestamp,
}

impl ClientCertificate {
    /// Reads a certificate without verifying it.
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, PkiError> {
        let certificate = ca::parse(der)?;
        let subject = ca::subject(&certificate)?;
        if subject.common_name.is_empty() {
            return Err(PkiError::Certificate(
                "the subject has no common name, which is needed as the user name".to_owned(),
            ));
        }
        let validity = certificate.validity();
        let [not_before, not_after] = [validity.not_before, validity.not_after]
            .map(|time| Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MIN));
        Ok(Self {
            user: UserInfo {
                name: subject.common_name,
                groups: subject.organizations,
                ..UserInfo::default()
            },
            id: pin(certificate.tbs_certificate.as_ref()),
            issued: time_in_serial_number(certificate.raw_serial()).unwrap_or(not_before),
            not_after,
        })
    }

    /// Reads the first certificate in `pem` without verifying it.
    pub fn from_pem(pem: &[u8]) -> Result<Self, PkiError> {
        let der = CertificateDer::from_pem_slice(pem)
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        Self::read(&der)
    }

    pub(crate) fn is_revocable(&self) -> bool {
        self.issued != IRREVOCABLE && !is_used_by_masters(&self.user.name)
    }
}

impl Target {
    /// Returns the target that revokes one token. `id` is the token's claim `jti`, or is empty if
    /// the token has no such claim.
    ///
    /// A token without an id is identified by its hash. This is safe, because such a token is valid
    /// only if it equals the text in a Secret.
    pub fn token(token: &str, id: &str) -> Self {
        Self::Token(if id.is_empty() { pin(token.as_bytes()) } else { id.to_owned() })
    }
}

/// Returns a unique serial number that contains the time `issued`.
pub(crate) fn dated_serial_number(issued: Timestamp) -> SerialNumber {
    let time = issued.as_millisecond().to_be_bytes();
    let random: [u8; 8] = rand::random();
    SerialNumber::from([SERIAL_NUMBER_PREFIX, &time, &random].concat())
}

fn time_in_serial_number(serial_number: &[u8]) -> Option<Timestamp> {
    let (time, random) = serial_number.strip_prefix(SERIAL_NUMBER_PREFIX)?.split_first_chunk()?;
    Timestamp::from_millisecond(i64::from_be_bytes(*time)).ok().filter(|_| random.len() == 8)
}

/// Returns a unique id for a token. It is a UUID of version 7, which contains the time `issued`.
pub(crate) fn dated_token_id(issued: Timestamp) -> String {
    let milliseconds = u64::try_from(issued.as_millisecond()).unwrap_or_default();
    uuid::Builder::from_unix_timestamp_millis(milliseconds, &rand::random()).into_uuid().to_string()
}

pub(crate) fn time_in_token_id(id: &str) -> Option<Timestamp> {
    let id = Uuid::try_parse(id).ok().filter(|id| id.get_version() == Some(Version::SortRand))?;
    let (seconds, nanoseconds) = id.get_timestamp()?.to_unix();
    Timestamp::new(seconds.try_into().ok()?, nanoseconds.try_into().ok()?).ok()
}
