//! Authenticates the server with the pin in the join token. The pin is the hash of the cluster's CA
//! certificate.
//!
//! The server's certificate chain includes its CA. During the TLS handshake, the verifier finds the
//! CA that matches the pin, and then checks the signature, names and dates as usual. A server with
//! another CA fails the handshake, so it never receives the token's secret.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rustls::CertificateError;
use rustls_pki_types::InvalidDnsNameError;
use skiff_http::{HandshakeFailure, Trust};
use tokio::net::TcpStream;

use super::{JoinToken, identity};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a joining node cannot reach or trust the API server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The host in the server's URL is neither a DNS name nor an IP address.
    #[error(transparent)]
    InvalidHost(#[from] InvalidDnsNameError),
    /// The connection or the TLS handshake has failed for a reason that has no variant here.
    #[error("{0}")]
    Connection(io::Error),
    /// The connection and the TLS handshake took too long.
    #[error("no answer before the timeout")]
    Timeout,
    /// The server's certificate was not signed by the CA that the token refers to.
    #[error(
        "it is not of the cluster that the token is for, so the token was not sent; \
         `skiff token create` on that master prints the right token"
    )]
    OtherCluster,
    /// The server's certificate chain lacks the CA that the token refers to.
    #[error("the server did not present the CA certificate that the token refers to")]
    MissingCa,
    /// The node connected to this name or address, which is missing from the server's certificate.
    #[error(
        "its certificate is not for {0}; start that master with `--tls-san {0}`, or connect to \
         the address of one of its network interfaces"
    )]
    WrongName(String),
    /// The server's certificate is not valid at this time of the node's clock.
    #[error(
        "its certificate is not valid at {}, the time of this machine; set the clocks of both \
         machines (`timedatectl set-ntp true`)",
        .0.strftime("%F %T UTC")
    )]
    OutOfDate(Timestamp),
}

/// Connects to `server`, and returns its CA certificate as PEM. This is the certificate in the
/// server's chain that matches the hash in `token`.
pub(super) async fn fetch_ca(server: &http::Uri, token: &JoinToken) -> Result<String, ServerError> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = skiff_http::server_name(host)?;
    let tls = Arc::new(skiff_http::client_config(trust_pinned_ca(token.clone()), None, &[]));
    let dial = async {
        let stream = TcpStream::connect((host, server.port_u16().unwrap_or(443))).await?;
        skiff_http::connect_tls(tls, name, stream).await
    };
    let dialled = tokio::time::timeout(TIMEOUT, dial).await.map_err(|_| ServerError::Timeout)?;
    let stream = dialled.map_err(|error| explain_handshake_error(error, host))?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let authority = chain.iter().find(|certificate| token.matches_ca_hash(certificate));
    Ok(identity::der_to_pem(authority.ok_or(ServerError::MissingCa)?))
}

fn trust_pinned_ca(token: JoinToken) -> Trust {
    Trust::Pinned(Box::new(move |certificate| token.matches_ca_hash(certificate)))
}

/// Finds out why the connection to `host` or its TLS handshake has failed.
fn explain_handshake_error(error: io::Error, host: &str) -> ServerError {
    match HandshakeFailure::of(&error) {
        HandshakeFailure::Certificate(CertificateError::UnknownIssuer) => ServerError::OtherCluster,
        HandshakeFailure::Certificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => ServerError::WrongName(host.to_owned()),
        HandshakeFailure::OutOfDate => ServerError::OutOfDate(Timestamp::now()),
        _ => ServerError::Connection(error),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
    use rustls::Error;
    use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
    use sha2::{Digest, Sha256};

    use super::*;

    fn authority() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap()
    }

    fn verify(
        pinned: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        host: &str,
    ) -> Result<ServerCertVerified, Error> {
        let pin: String = Sha256::digest(pinned).iter().map(|byte| format!("{byte:02x}")).collect();
        let token = format!("skiff1.{pin}.abcdef.0123456789abcdef").parse().unwrap();
        let name = ServerName::try_from(host.to_owned()).unwrap();
        trust_pinned_ca(token).verify_server_cert(
            &chain[0],
            &chain[1..],
            &name,
            &[],
            UnixTime::now(),
        )
    }

    #[test]
    fn errors_of_the_handshake_name_the_way_out() {
        let explanation = |invalid| {
            let error = io::Error::other(Error::InvalidCertificate(invalid));
            explain_handshake_error(error, "a").to_string()
        };
        assert!(explanation(CertificateError::NotValidForName).contains("`--tls-san a`"));
        assert!(explanation(CertificateError::UnknownIssuer).contains("`skiff token create`"));
        assert!(explanation(CertificateError::NotValidYet).contains("timedatectl"));
        assert_eq!(explain_handshake_error(io::Error::other("reset"), "a").to_string(), "reset");
    }

    #[test]
    fn only_servers_of_the_pinned_ca_are_trusted() {
        let ours = authority();
        let foreign = authority();
        let leaf = |ca: &CertifiedIssuer<'_, KeyPair>| {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let params = CertificateParams::new(vec!["api.example".to_owned()]).unwrap();
            params.signed_by(&key, ca).unwrap().der().clone()
        };
        let our_leaf = leaf(&ours);
        let foreign_leaf = leaf(&foreign);
        let ours = ours.der().clone();
        let foreign = foreign.der().clone();
        let chain = [our_leaf.clone(), ours.clone()];
        assert!(verify(&ours, &chain, "api.example").is_ok());
        assert!(verify(&ours, &chain, "other.example").is_err(), "another name");
        assert!(verify(&foreign, &chain, "api.example").is_err(), "wrong pin");
        assert!(verify(&ours, &[our_leaf], "api.example").is_err(), "no authority shown");
        let borrowed = [foreign_leaf.clone(), ours.clone()];
        assert!(verify(&ours, &borrowed, "api.example").is_err(), "our authority shown, not used");
        assert!(verify(&ours, &[foreign_leaf, foreign], "api.example").is_err(), "foreign");
    }
}
