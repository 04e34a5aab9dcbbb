//! Parses the keys for JSON Web Tokens, and verifies the signatures of tokens.
//!
//! The type of a key limits the algorithms that the key can verify. So a token cannot choose the
//! algorithm `none`, and cannot make the gateway use a public key as an HMAC secret.

use base64::prelude::*;
use ring::{hmac, signature as sig};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use crate::table::ConfigResult;

/// The maximum number of keys that are tried for one token. It limits the work for a token that has
/// no key id (`kid`).
const MAX_KEYS_TRIED: usize = 16;

pub(crate) struct VerificationKey {
    id: Option<String>,
    algorithm: Option<String>,
    material: KeyMaterial,
}

enum KeyMaterial {
    Rsa(sig::RsaPublicKeyComponents<Vec<u8>>),
    /// An elliptic-curve public key, encoded as an uncompressed point.
    Ec(Vec<u8>),
    Ed25519(Vec<u8>),
    Hmac(Vec<u8>),
}

/// Returns the claims of a token if one of `keys` has signed it, and otherwise `None`.
pub(crate) fn verify_signed_token(keys: &[VerificationKey], token: &str) -> Option<Value> {
    let decode_json =
        |part| serde_json::from_slice(&decode_base64url(part)?).ok().filter(Value::is_object);
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let header = decode_json(header).filter(|header| header.get("crit").is_none())?;
    let signature = decode_base64url(signature)?;
    let algorithm = header["alg"].as_str()?;
    // A key is a candidate unless its id or its algorithm contradicts the token's header.
    let is_candidate = |key: &&VerificationKey| {
        let ids = key.id.as_deref().zip(header["kid"].as_str());
        ids.is_none_or(|(key_id, token_key_id)| key_id == token_key_id)
            && key.algorithm.as_ref().is_none_or(|key_algorithm| key_algorithm == algorithm)
    };
    let mut candidates = keys.iter().filter(is_candidate).take(MAX_KEYS_TRIED);
    if !candidates.any(|key| key.verifies_signature(algorithm, signed.as_bytes(), &signature)) {
        return None;
    }
    decode_json(claims)
}

impl VerificationKey {
    pub(crate) fn from_jwks(json: &[u8]) -> ConfigResult<Vec<Self>> {
        let set: Value = serde_json::from_slice(json).map_err(|_| "the key set is not JSON")?;
        let keys = set["keys"].as_array().ok_or("the key set has no list in the field keys")?;
        Ok(keys.iter().filter_map(Self::from_jwk).collect())
    }

    pub(crate) fn from_pem(pem: &[u8]) -> Option<Self> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
        let material = match info.parsed().ok()? {
            PublicKey::RSA(key) => rsa_key_material(key.modulus, key.exponent),
            PublicKey::EC(point) => KeyMaterial::Ec(point.data().into()),
            _ if info.algorithm.algorithm == OID_SIG_ED25519 => {
                KeyMaterial::Ed25519(info.subject_public_key.data.to_vec())
            }
            _ => return None,
        };
        Some(Self { id: None, algorithm: None, material })
    }

    pub(crate) fn from_secret(secret: Vec<u8>) -> Self {
        Self { id: None, algorithm: None, material: KeyMaterial::Hmac(secret) }
    }

    fn from_jwk(jwk: &Value) -> Option<Self> {
        let bytes = |name| decode_base64url(jwk[name].as_str()?);
        let text = |name| jwk[name].as_str().map(str::to_owned);
        let material = match jwk["kty"].as_str().filter(|_| jwk["use"] != "enc")? {
            "RSA" => rsa_key_material(&bytes("n")?, &bytes("e")?),
            "EC" => KeyMaterial::Ec([vec![4], bytes("x")?, bytes("y")?].concat()),
            "OKP" if jwk["crv"] == "Ed25519" => KeyMaterial::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(Self { id: text("kid"), algorithm: text("alg"), material })
    }

    fn verifies_signature(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> bool {
        let curve = |scheme: &'static dyn sig::VerificationAlgorithm, key| {
            sig::UnparsedPublicKey::new(scheme, key).verify(signed, signature)
        };
        let mac = |hash, secret| hmac::verify(&hmac::Key::new(hash, secret), signed, signature);
        let verified = match (&self.material, algorithm) {
            (KeyMaterial::Rsa(key), "RS256") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA256, signed, signature)
            }
            (KeyMaterial::Rsa(key), "RS384") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA384, signed, signature)
            }
            (KeyMaterial::Rsa(key), "RS512") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA512, signed, signature)
            }
            (KeyMaterial::Rsa(key), "PS256") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA256, signed, signature)
            }
            (KeyMaterial::Rsa(key), "PS384") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA384, signed, signature)
            }
            (KeyMaterial::Rsa(key), "PS512") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA512, signed, signature)
            }
            (KeyMaterial::Ec(key), "ES256") => curve(&sig::ECDSA_P256_SHA256_FIXED, key),
            (KeyMaterial::Ec(key), "ES384") => curve(&sig::ECDSA_P384_SHA384_FIXED, key),
            (KeyMaterial::Ec(key), "ES512") => return verify_es512(key, signed, signature).is_ok(),
            (KeyMaterial::Ed25519(key), "EdDSA" | "Ed25519") => curve(&sig::ED25519, key),
            (KeyMaterial::Hmac(secret), "HS256") => mac(hmac::HMAC_SHA256, secret),
            (KeyMaterial::Hmac(secret), "HS384") => mac(hmac::HMAC_SHA384, secret),
            (KeyMaterial::Hmac(secret), "HS512") => mac(hmac::HMAC_SHA512, secret),
            _ => return false,
        };
        verified.is_ok()
    }
}

fn verify_es512(key: &[u8], signed: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
    use p521::ecdsa::signature::Verifier as _;
    let signature = p521::ecdsa::Signature::from_slice(signature)?;
    p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify(signed, &signature)
}

fn rsa_key_material(modulus: &[u8], exponent: &[u8]) -> KeyMaterial {
    let trim = |number: &[u8]| number.iter().copied().skip_while(|&byte| byte == 0).collect();
    KeyMaterial::Rsa(sig::RsaPublicKeyComponents { n: trim(modulus), e: trim(exponent) })
}

fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}
