//! Checks the PEM certificates and keys in TLS Secrets, and the CA bundles of conversion webhooks.
//! The messages are the same as those of Go's libraries.

use serde_json::Value;
use skiff_api::custom::{ESTABLISHED, conditions};
use skiff_api::untyped::text;
use skiff_http::{PemError, read_identity, read_roots};

use crate::admission::{Attributes, Plugin};
use crate::error::{ApiError, invalid_field};

pub(crate) struct PemFields;

impl Plugin for PemFields {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() {
            return Ok(());
        }
        if request.is_for("", "secrets")
            && object["type"] == "kubernetes.io/tls"
            && let Some(warning) = tls_key_pair_problem(&object["data"])
        {
            request.recorder.warn(warning);
        }
        if request.is_for("apiextensions.k8s.io", "customresourcedefinitions")
            && request.old.is_some_and(|old| update_breaks_ca_bundle(object, old))
        {
            let field = "spec.conversion.webhookClientConfig.caBundle";
            let why = "unable to load root certificates: unable to parse bytes as PEM block";
            return Err(request.invalid(vec![invalid_field(field, Value::Null, why)]));
        }
        Ok(())
    }
}

/// Returns why the certificate and key in a TLS Secret are unusable for any server. Returns `None`
/// if no problem is found. The reason never quotes the secret data.
fn tls_key_pair_problem(data: &Value) -> Option<&'static str> {
    Some(
        match read_identity(
            &decode_base64_or_empty(&data["tls.crt"]),
            &decode_base64_or_empty(&data["tls.key"]),
        )
        .err()?
        {
            PemError::Certificate(_) => "tls: failed to find any PEM data in certificate input",
            PemError::Key(_) => "tls: failed to find any PEM data in key input",
            PemError::Unusable(rustls::Error::InconsistentKeys(_)) => {
                "tls: private key does not match public key"
            }
            PemError::Unusable(rustls::Error::InvalidCertificate(_)) => {
                "x509: malformed certificate"
            }
            // Skiff cannot use this key, but do not warn that the Secret is invalid. Other TLS
            // servers support more key types than Skiff does.
            PemError::Unusable(_) => return None,
        },
    )
}

/// Whether an update replaces the readable `caBundle` of an established CRD with an unreadable one.
/// A new CRD is allowed to have a placeholder there, which a CA injector replaces later.
fn update_breaks_ca_bundle(new: &Value, old: &Value) -> bool {
    let is_readable = |crd: &Value| {
        let pem = decode_base64_or_empty(
            &crd["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"],
        );
        pem.is_empty() || read_roots(&pem).is_ok_and(|roots| !roots.is_empty())
    };
    !is_readable(new) && is_readable(old) && conditions::holds(&old["status"], ESTABLISHED)
}

fn decode_base64_or_empty(value: &Value) -> Vec<u8> {
    skiff_text::json::base64(text(value)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use rcgen::{CertificateParams, KeyPair};
    use serde_json::json;

    use super::*;

    #[test]
    fn certificate_and_key_have_to_match() {
        let [key, other] =
            [(); 2].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let leaf = CertificateParams::default().self_signed(&key).unwrap().pem();
        let key = key.serialize_pem();
        let other = other.serialize_pem();
        let cases: [(&str, &str, &str); 4] = [
            (&leaf, &key, ""),
            (&leaf, &other, "tls: private key does not match public key"),
            ("x", &key, "tls: failed to find any PEM data in certificate input"),
            (&leaf, "", "tls: failed to find any PEM data in key input"),
        ];
        for (leaf, key, expected) in cases {
            let [leaf, key] = [leaf, key].map(|pem| BASE64_STANDARD.encode(pem));
            let data = json!({"tls.crt": leaf, "tls.key": key});
            assert_eq!(tls_key_pair_problem(&data).unwrap_or_default(), expected);
        }
    }

    #[test]
    fn a_placeholder_may_stay_but_not_return() {
        let crd_with_bundle = |bundle: &str| {
            json!({"spec": {"conversion": {"webhook": {"clientConfig": {"caBundle": bundle}}}},
                "status": {"conditions": [{"type": ESTABLISHED, "status": "True"}]}})
        };
        assert!(update_breaks_ca_bundle(&crd_with_bundle("Cg=="), &crd_with_bundle("")));
        assert!(!update_breaks_ca_bundle(&crd_with_bundle("Cg=="), &crd_with_bundle("Cg==")));
    }
}
