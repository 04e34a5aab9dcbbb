//! Keys and signatures of JSON Web Tokens.
//!
//! A key's type limits the algorithms that it verifies. A token therefore cannot
//! choose `none`, or have a public key used as an HMAC secret.

use base64::prelude::*;
use ring::{hmac, signature as sig};
use rustls_pki_types::SubjectPublicKeyInfoDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use crate::table::ConfigResult;

/// Bounds the work for a token that names no key.
const MAX_KEYS_TRIED: usize = 16;

pub(crate) struct Key {
    id: Option<String>,
    algorithm: Option<String>,
    material: Material,
}

enum Material {
    Rsa(sig::RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point.
    Ec(Vec<u8>),
    Ed25519(Vec<u8>),
    Hmac(Vec<u8>),
}

/// Returns the claims of a token that one of the keys has signed.
pub(crate) fn verify(keys: &[Key], token: &str) -> Option<Value> {
    let json = |part| serde_json::from_slice(&decode(part)?).ok().filter(Value::is_object);
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let header = json(header).filter(|header| header.get("crit").is_none())?;
    let signature = decode(signature)?;
    let algorithm = header["alg"].as_str()?;
    let fits = |key: &&Key| {
        key.id.as_deref().zip(header["kid"].as_str()).is_none_or(|(own, named)| own == named)
            && key.algorithm.as_ref().is_none_or(|own| own == algorithm)
    };
    keys.iter()
        .filter(fits)
        .take(MAX_KEYS_TRIED)
        .find(|key| key.verifies(algorithm, signed.as_bytes(), &signature))?;
    json(claims)
}

impl Key {
    pub(crate) fn from_jwks(json: &[u8]) -> ConfigResult<Vec<Self>> {
        let set: Value = serde_json::from_slice(json).map_err(|_| "the key set is not JSON")?;
        let keys = set["keys"].as_array().ok_or("the key set has no field keys")?;
        Ok(keys.iter().filter_map(Self::from_jwk).collect())
    }

    pub(crate) fn from_pem(pem: &[u8]) -> Option<Self> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
        let material = match info.parsed().ok()? {
            PublicKey::RSA(key) => rsa(key.modulus, key.exponent),
            PublicKey::EC(point) => Material::Ec(point.data().into()),
            _ if info.algorithm.algorithm == OID_SIG_ED25519 => {
                Material::Ed25519(info.subject_public_key.data.to_vec())
            }
            _ => return None,
        };
        Some(Self { id: None, algorithm: None, material })
    }

    pub(crate) fn from_secret(secret: Vec<u8>) -> Self {
        Self { id: None, algorithm: None, material: Material::Hmac(secret) }
    }

    fn from_jwk(jwk: &Value) -> Option<Self> {
        let bytes = |name| decode(jwk[name].as_str()?);
        let text = |name| jwk[name].as_str().map(str::to_owned);
        let material = match jwk["kty"].as_str().filter(|_| jwk["use"] != "enc")? {
            "RSA" => rsa(&bytes("n")?, &bytes("e")?),
            "EC" => Material::Ec([vec![4], bytes("x")?, bytes("y")?].concat()),
            "OKP" if jwk["crv"] == "Ed25519" => Material::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(Self { id: text("kid"), algorithm: text("alg"), material })
    }

    fn verifies(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> bool {
        let curve = |scheme: &'static dyn sig::VerificationAlgorithm, key| {
            sig::UnparsedPublicKey::new(scheme, key).verify(signed, signature)
        };
        let mac = |hash, secret| hmac::verify(&hmac::Key::new(hash, secret), signed, signature);
        let verified = match (&self.material, algorithm) {
            (Material::Rsa(key), "RS256") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA256, signed, signature)
            }
            (Material::Rsa(key), "RS384") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA384, signed, signature)
            }
            (Material::Rsa(key), "RS512") => {
                key.verify(&sig::RSA_PKCS1_2048_8192_SHA512, signed, signature)
            }
            (Material::Rsa(key), "PS256") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA256, signed, signature)
            }
            (Material::Rsa(key), "PS384") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA384, signed, signature)
            }
            (Material::Rsa(key), "PS512") => {
                key.verify(&sig::RSA_PSS_2048_8192_SHA512, signed, signature)
            }
            (Material::Ec(key), "ES256") => curve(&sig::ECDSA_P256_SHA256_FIXED, key),
            (Material::Ec(key), "ES384") => curve(&sig::ECDSA_P384_SHA384_FIXED, key),
            (Material::Ec(key), "ES512") => return es512(key, signed, signature).is_ok(),
            (Material::Ed25519(key), "EdDSA" | "Ed25519") => curve(&sig::ED25519, key),
            (Material::Hmac(secret), "HS256") => mac(hmac::HMAC_SHA256, secret),
            (Material::Hmac(secret), "HS384") => mac(hmac::HMAC_SHA384, secret),
            (Material::Hmac(secret), "HS512") => mac(hmac::HMAC_SHA512, secret),
            _ => return false,
        };
        verified.is_ok()
    }
}

fn es512(key: &[u8], signed: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
    use p521::ecdsa::signature::Verifier as _;
    let signature = p521::ecdsa::Signature::from_slice(signature)?;
    p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify(signed, &signature)
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Material {
    let trim = |number: &[u8]| number.iter().copied().skip_while(|&byte| byte == 0).collect();
    Material::Rsa(sig::RsaPublicKeyComponents { n: trim(modulus), e: trim(exponent) })
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}
