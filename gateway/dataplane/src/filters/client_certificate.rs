//! Authenticates clients by their TLS certificates. The status codes and headers are those of
//! ingress-nginx.
//!
//! The TLS handshake only requests a certificate, and proves that the client has the private key.
//! The certificate is verified for each request, against the certificate authorities of that
//! request's route. A client therefore gains nothing by sending another server name (SNI). A
//! revocation also affects connections that are already open.

use std::sync::Arc;

use http::{HeaderName, StatusCode};
use rustls::{CertificateError, Error};

use crate::message::{self, RequestRefusal, headers};
use crate::request::Request;
use crate::request::certificate::{CertificateVerdict, certificate_checks, verify_chain_cached};
use crate::table::Route;
use crate::table::policy::ClientCertificate;

/// The gateway sends some responses before it authenticates the client, such as redirects and CORS
/// preflight responses. This function returns such an `early_response` only if the client passes
/// the route's TLS certificate checks. Otherwise it returns a rejection.
pub(super) fn reject_unless_client_certificate_accepted(
    route: &Route,
    request: &Request,
    early_response: RequestRefusal,
) -> RequestRefusal {
    // A client can send its certificate only over TLS. So skip the certificate check for redirects
    // of plain HTTP requests, or the client could never be redirected to HTTPS.
    if !request.tls && early_response.status.is_redirection() {
        return early_response;
    }
    certificate_refusal(route, request).unwrap_or(early_response)
}

/// Returns the response that rejects the client, or `None` if the client passes all of the route's
/// certificate checks.
pub(super) fn certificate_refusal(route: &Route, request: &Request) -> Option<RequestRefusal> {
    certificate_checks(route).find_map(|(policy, check)| {
        policy
            .check_client_address(request.client)
            .and_then(|()| check.check_certificate(request))
            .err()
    })
}

impl ClientCertificate {
    pub(super) fn authenticate(&self, request: &mut Request) -> Result<(), RequestRefusal> {
        let verdict = self.check_certificate(request)?;
        let chain = &request.peer.certificates;
        request.auth_results.remember_auth_result(self.authorities.id, verdict.clone());
        for (name, variable) in [
            ("ssl-client-verify", Some("verify")),
            ("ssl-client-subject-dn", Some("s_dn")),
            ("ssl-client-issuer-dn", Some("i_dn")),
            ("ssl-client-cert", self.is_forwarded.then_some("escaped_cert")),
        ] {
            let name = HeaderName::from_static(name);
            headers::remove_header_and_underscore_variants(&mut request.head.headers, &name);
            if let Some(value) =
                variable.and_then(|variable| verdict.variable_value(chain, variable))
            {
                request.head.headers.insert(name, message::header_value_or_empty(value));
            }
        }
        if verdict.verified.is_ok() {
            request.user = Some(verdict.subject.clone());
        } else if !chain.is_empty() {
            // The client's certificate could not be verified, but the backend may still use it to
            // return data for this client only. Mark the request as authenticated with an empty
            // user name, so that the response is treated as private.
            request.user.get_or_insert_default();
        }
        Ok(())
    }

    fn check_certificate(
        &self,
        request: &Request,
    ) -> Result<Arc<CertificateVerdict>, RequestRefusal> {
        let peer = &request.peer;
        if !peer.server_name.is_empty() && peer.server_name != request.host {
            // Browsers reuse one connection for all hosts in the server's certificate. Status 421
            // makes the browser open a separate connection for this host.
            let reason = "client certificates need a connection whose server name (SNI) is the request's \
                 host";
            return Err(RequestRefusal::new(StatusCode::MISDIRECTED_REQUEST, reason));
        }
        let earlier_verdict = request.auth_results.previous_auth_result(self.authorities.id);
        let verdict = earlier_verdict
            .unwrap_or_else(|| verify_chain_cached(&self.authorities, &peer.certificates));
        match &verdict.verified {
            Ok(()) => {}
            Err(Error::NoCertificatesPresented) if self.is_optional => {}
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if self.admits_unknown_issuers => {}
            Err(err) => return Err(self.invalid_certificate_refusal(err, request)),
        }
        if self.subject.as_ref().is_some_and(|pattern| !pattern.is_match(&verdict.subject)) {
            let reason =
                "the subject of the client's certificate does not match the required pattern";
            return Err(RequestRefusal::new(StatusCode::FORBIDDEN, reason));
        }
        Ok(verdict)
    }

    fn invalid_certificate_refusal(&self, err: &Error, request: &Request) -> RequestRefusal {
        let refusal = RequestRefusal::bad_request(format!("client certificate: {err}"));
        let Some(page) = &self.error_page else { return refusal };
        RequestRefusal { status: StatusCode::FOUND, ..refusal }
            .with_header(http::header::LOCATION, request.render_url(page))
    }
}
