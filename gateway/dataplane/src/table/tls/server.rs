//! The TLS settings of a listener. They select a certificate by the server name (SNI), and can
//! validate client certificates.

use std::collections::HashMap;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use skiff_http::{AnyClient, KnownClient};

use super::nistp521::WithP521;
use super::{Authorities, CRYPTO_PROVIDER, Certificate, parse_root_store};
use crate::table::{ConfigResult, host_patterns};

/// A listener's settings for terminating TLS.
pub struct ServerTls {
    /// The configuration for HTTP routes. It offers HTTP/2 and HTTP/1 through ALPN.
    pub http: Arc<ServerConfig>,
    /// The configuration for TLS routes without HTTP. It negotiates no application protocol.
    pub stream: Arc<ServerConfig>,
    /// The listener's check of client certificates, if it has one.
    pub validation: Option<ClientValidation>,
}

/// A listener's settings for validating client certificates.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientValidation {
    /// The trusted CA certificates in PEM format.
    pub ca_pem: Vec<u8>,
    /// Whether clients with an invalid certificate, or without a certificate, are accepted too.
    pub optional: bool,
}

impl ServerTls {
    /// Creates the settings from pairs of host and certificate. A host is an exact name, a wildcard
    /// such as `*.shop.test`, or empty for every host.
    pub fn new(
        certificates: Vec<(String, Certificate)>,
        validation: Option<ClientValidation>,
    ) -> ConfigResult<Arc<Self>> {
        let mut by_host = CertificatesByHost::default();
        for (host, certificate) in certificates {
            by_host.0.entry(host.trim_start_matches('*').to_owned()).or_default().push(certificate);
        }
        let verifier = match &validation {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(ClientValidation { ca_pem, optional: true }) => {
                Arc::new(WithP521(AnyClient(parse_root_store(ca_pem)?.subjects())))
            }
            Some(ClientValidation { ca_pem, optional: false }) => Arc::new(WithP521(
                KnownClient::new(parse_root_store(ca_pem)?).map_err(|err| err.to_string())?,
            )),
        };
        let stream = server_config(verifier, Arc::new(by_host));
        let mut http = stream.clone();
        http.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Ok(Arc::new(Self { http: Arc::new(http), stream: Arc::new(stream), validation }))
    }

    /// Returns an HTTP configuration whose handshake requests a client certificate, which the
    /// routes verify later. The normal configuration is returned if `issuers` is empty, or if the
    /// listener validates client certificates itself.
    pub(crate) fn config_requesting_client_cert(
        &self,
        issuers: &[Arc<Authorities>],
    ) -> Arc<ServerConfig> {
        if issuers.is_empty() || self.validation.is_some() {
            return self.http.clone();
        }
        let mut subjects =
            Vec::from_iter(issuers.iter().flat_map(|authorities| &authorities.subjects).cloned());
        // The CA names only help the client to choose a certificate. Leave them out if they would
        // not fit into one handshake message.
        if subjects.iter().map(|name| name.as_ref().len() + 2).sum::<usize>() > 16 << 10 {
            subjects.clear();
        }
        let verifier = Arc::new(WithP521(AnyClient(subjects)));
        let mut config = server_config(verifier, self.http.cert_resolver.clone());
        config.alpn_protocols.clone_from(&self.http.alpn_protocols);
        // This configuration is used for only one connection, so a stored session could never be
        // resumed.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Arc::new(config)
    }
}

fn server_config(
    verifier: Arc<dyn ClientCertVerifier>,
    resolver: Arc<dyn ResolvesServerCert>,
) -> ServerConfig {
    ServerConfig::builder_with_provider(CRYPTO_PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver)
}

#[derive(Debug, Default)]
struct CertificatesByHost(HashMap<String, Vec<Certificate>>);

impl ResolvesServerCert for CertificatesByHost {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default();
        let now = jiff::Timestamp::now().as_second();
        let candidates = host_patterns(host).find_map(|pattern| self.0.get(pattern))?;
        let usable = candidates.iter().filter(|certificate| {
            certificate.key.key.choose_scheme(hello.signature_schemes()).is_some()
        });
        // Prefer a certificate that is issued for the host, and then one that has not expired.
        let best = usable
            .min_by_key(|certificate| (!certificate.covers(host), certificate.not_after < now))?;
        Some(best.certified_key_for(host))
    }
}
