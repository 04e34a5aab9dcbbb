//! Reads certificate signing requests (PKCS #10). All extensions except the subject alternative
//! names are ignored.

use std::collections::HashSet;
use std::net::IpAddr;

use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::{
    FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest, X509Error,
};
use x509_parser::public_key::PublicKey;

use super::Subject;
use super::pem::read_blocks;

/// The content of a certificate signing request whose signature has been verified.
#[derive(Debug, Clone)]
pub struct SigningRequest {
    /// The requested subject, which contains the user name, the groups and other attributes.
    pub subject: Subject,
    /// The requested subject alternative names.
    pub names: Vec<AltName>,
    /// The public key together with its algorithm, in DER format.
    pub public_key: Vec<u8>,
}

/// A subject alternative name. Only the types that Kubernetes puts into certificates are included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AltName {
    /// A host name.
    Dns(String),
    /// An IP address.
    Address(IpAddr),
    /// An e-mail address.
    Email(String),
    /// A URI.
    Uri(String),
}

/// An error that occurs when a certificate signing request is read.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The text contains no PEM block, or the first block is not a `CERTIFICATE REQUEST`.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NotARequest,
    /// The request's content or signature is invalid.
    #[error("x509: {0}")]
    Invalid(#[from] X509Error),
    /// Skiff does not support the request's algorithm. The request may still be valid, and another
    /// signer may be able to sign it.
    #[error(
        "the request's algorithm is not supported; create a new certificate signing request, \
         and use RSA with 2048 to 8192 bits, Ed25519, or P-256 or P-384 with SHA-256"
    )]
    Unsupported,
}

impl SigningRequest {
    /// Parses the first block of `pem` as a certificate signing request, and verifies its
    /// signature.
    pub fn from_pem(pem: &[u8]) -> Result<Self, RequestError> {
        let blocks = read_blocks(pem);
        let block = blocks.first().filter(|block| block.label == "CERTIFICATE REQUEST");
        let der = &block.ok_or(RequestError::NotARequest)?.der;
        let ([], request) = X509CertificationRequest::from_der(der).map_err(X509Error::from)?
        else {
            return Err(X509Error::InvalidCertificate.into());
        };
        let info = &request.certification_request_info;
        let subject = Subject::read(&info.subject).ok_or(X509Error::InvalidX509Name)?;
        let names = requested_alt_names(&request)?;
        match (request.verify_signature(), info.subject_pki.parsed()?) {
            (Ok(()), _) => Ok(Self { subject, names, public_key: info.subject_pki.raw.to_vec() }),
            (Err(X509Error::SignatureUnsupportedAlgorithm), PublicKey::EC(_)) => {
                Err(RequestError::Unsupported)
            }
            (_, PublicKey::RSA(key)) if matches!(key.key_size(), 1024..2048 | 8193..) => {
                Err(RequestError::Unsupported)
            }
            (Err(error), _) => Err(error.into()),
        }
    }
}

impl AltName {
    /// Converts a parsed subject alternative name. Returns `Ok(None)` if Kubernetes does not use
    /// names of this type.
    pub(super) fn from_general_name(name: &GeneralName<'_>) -> Result<Option<Self>, X509Error> {
        let ascii = |text: &str| text.is_ascii().then(|| text.to_owned());
        let alt_name = match *name {
            GeneralName::DNSName(name) => ascii(name).map(Self::Dns),
            GeneralName::RFC822Name(name) => ascii(name).map(Self::Email),
            GeneralName::URI(name) => ascii(name).map(Self::Uri),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let v4_or_v6 = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                v4_or_v6.ok().map(|address| Self::Address(address.to_canonical()))
            }
            GeneralName::Invalid(..) => None,
            _ => return Ok(None),
        };
        alt_name.map(Some).ok_or(X509Error::InvalidExtensions)
    }
}

fn requested_alt_names(request: &X509CertificationRequest<'_>) -> Result<Vec<AltName>, X509Error> {
    let mut names = Vec::new();
    let mut seen = HashSet::new();
    for attribute in request.certification_request_info.attributes() {
        let ParsedCriAttribute::ExtensionRequest(requested) = attribute.parsed_attribute() else {
            continue;
        };
        for extension in &requested.extensions {
            if !seen.insert(extension.oid.as_bytes()) {
                return Err(X509Error::DuplicateExtensions);
            }
            if let ParsedExtension::SubjectAlternativeName(alt_names) = extension.parsed_extension()
            {
                for name in &alt_names.general_names {
                    names.extend(AltName::from_general_name(name)?);
                }
            } else if extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME {
                return Err(X509Error::InvalidExtensions);
            }
        }
    }
    Ok(names)
}
