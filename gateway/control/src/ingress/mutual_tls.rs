//! Translates the Ingress annotations for mutual TLS: the verification of client certificates
//! (`auth-tls-*`), and TLS connections to backends (`proxy-ssl-*`).

use std::sync::Arc;

use skiff_gateway_dataplane::table::policy::ClientCertificate;
use skiff_gateway_dataplane::table::{
    AltName, Authorities, ClientTls, ConfigResult, Pattern, Policy, Route, Template, Trust,
    Within as _, invalid,
};

use super::access::secret_in_same_namespace;
use super::annotations::Annotations;
use crate::problem::Effect;
use crate::references::certificate_in_secret;
use crate::settings::means_no;

/// Builds the policy that verifies client certificates on all paths of the Ingress's hosts. Returns
/// `None` if no verification is configured. If the configuration is invalid, the policy rejects all
/// clients.
pub(super) fn client_certificate_policy(annotations: &mut Annotations<'_>) -> Option<Arc<Policy>> {
    let check = read_client_certificate_check(annotations).transpose()?;
    let name = format!("auth-tls of {}", annotations.scope.key);
    let mut policy = Policy { name, ..Policy::default() };
    let check = check.unwrap_or_else(|error| {
        policy.deny = vec![ipnet::Ipv4Net::default().into(), ipnet::Ipv6Net::default().into()];
        policy.name = format!("{} ({error})", policy.name);
        annotations.warn_invalid(
            Effect::Closed,
            error.followed_by("requests for all hosts of this Ingress get a 403"),
        );
        ClientCertificate::new(Authorities::default())
    });
    policy.access.client_certificate = Some(check);
    Some(Arc::new(policy))
}

/// Removes the check of client certificates from `route` if `path` is for ACME challenges, because
/// those requests use plain HTTP.
pub(super) fn exempt_acme_challenge(path: &str, route: &mut Arc<Route>) {
    // Remove every policy that checks client certificates. This cannot remove an unrelated policy,
    // because only the `auth-tls-*` annotations create such policies.
    let checks_certificate = |policy: &Arc<Policy>| policy.access.client_certificate.is_some();
    if path.starts_with("/.well-known/acme-challenge")
        && route.policies.iter().any(checks_certificate)
    {
        Arc::make_mut(route).policies.retain(|policy| !checks_certificate(policy));
    }
}

fn read_client_certificate_check(
    annotations: &mut Annotations<'_>,
) -> ConfigResult<Option<ClientCertificate>> {
    let scope = annotations.scope;
    let Some(secret) = annotations.text("auth-tls-secret") else { return Ok(None) };
    let mode = annotations.with("auth-tls-verify-client", |text| match text {
        "on" | "off" | "optional" | "optional_no_ca" => Ok(text),
        _ => Err(invalid!("{text:?} is not on, off, optional or optional_no_ca")),
    });
    let depth = annotations.parsed::<usize>("auth-tls-verify-depth").unwrap_or(1).max(1);
    let error_page = annotations.with("auth-tls-error-page", |url| match url.contains("://") {
        true => Template::parse(url),
        false => Err(invalid!("{url:?} is not an absolute URL with a scheme such as https://")),
    });
    let is_forwarded = annotations.flag("auth-tls-pass-certificate-to-upstream") == Some(true);
    let subject = annotations.checked("auth-tls-match-cn", Pattern::anywhere)?;
    if mode == Some("off") && subject.is_none() {
        return Ok(None);
    }
    let authorities = secret_in_same_namespace(scope, secret).and_then(|secret| {
        let revocation_lists =
            scope.reader.decoded_data(&secret)?.remove("ca.crl").unwrap_or_default();
        Authorities::new(&scope.reader.decoded_entry(&secret, "ca.crt")?, &revocation_lists, depth)
            .within(secret)
    });
    Ok(Some(ClientCertificate {
        authorities: Arc::new(authorities.within("annotation auth-tls-secret")?),
        is_optional: matches!(mode, Some("optional" | "optional_no_ca")),
        admits_unknown_issuers: mode == Some("optional_no_ca"),
        subject: subject.map(Box::new),
        error_page,
        is_forwarded,
    }))
}

/// Reads the TLS settings for connections to backends. As in nginx, a backend's certificate is
/// verified only if `proxy-ssl-verify` is turned on.
pub(super) fn read_backend_tls(annotations: &mut Annotations<'_>) -> ConfigResult<Arc<ClientTls>> {
    let scope = annotations.scope;
    let secret =
        annotations.checked("proxy-ssl-secret", |name| secret_in_same_namespace(scope, name))?;
    let name = annotations.text("proxy-ssl-name");
    let sends_name = annotations.flag("proxy-ssl-server-name").unwrap_or(true);
    // Accept the annotation for the maximum length of a backend's certificate chain, but ignore its
    // value. The chain may be as long as its certificate authorities allow.
    annotations.parsed::<u32>("proxy-ssl-verify-depth");
    annotations.with("proxy-ssl-protocols", |text| {
        text.find("TLSv1.2").ok_or_else(|| {
            "the gateway always offers TLS 1.2 and 1.3 to backends, so the list must include \
             TLSv1.2"
                .into()
        })
    });
    // ingress-nginx verifies the certificate only for the value `on`. Skiff also verifies it for
    // `true` and for unknown values.
    let verifies = annotations.text("proxy-ssl-verify").is_some_and(|value| !means_no(value));
    let trust = match (verifies, &secret, name) {
        (false, ..) => Trust::Any,
        (true, Some(secret), Some(_)) => Trust::Pem(scope.reader.decoded_entry(secret, "ca.crt")?),
        _ => {
            return Err(
                "annotation proxy-ssl-verify needs proxy-ssl-secret and proxy-ssl-name".into()
            );
        }
    };
    let client = match secret {
        Some(secret) if scope.reader.decoded_data(&secret)?.contains_key("tls.crt") => {
            Some(certificate_in_secret(scope.reader, &secret)?)
        }
        _ => None,
    };
    // To send no server name (SNI), use an IP address as the name, because TLS sends no SNI for
    // addresses.
    let sni = name.filter(|_| sends_name).unwrap_or("0.0.0.0");
    let verified_name =
        name.filter(|_| !sends_name).map(|name| AltName::Dns(name.to_ascii_lowercase()));
    ClientTls::new(sni, trust, Vec::from_iter(verified_name), client)
}
