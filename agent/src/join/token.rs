//! Parses join tokens: `skiff1.<pin>.<id>.<secret>`.

use std::str::FromStr;

use super::identity;

/// A parsed join token.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    pin: String,
    id: String,
    secret: String,
}

/// The reasons why a join token is invalid. The messages never contain a part of the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The join token does not start with `skiff1`, the only format version that this agent
    /// supports.
    #[error("the token has a format version that this agent does not support")]
    Version,
    /// A part of the token is missing, is cut off or is too long.
    #[error("the token is incomplete; copy the whole token that `skiff token create` printed")]
    Shape,
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [version, pin, id, secret] = parts.as_slice() else { return Err(TokenError::Shape) };
        if *version != "skiff1" {
            return Err(TokenError::Version);
        }
        let is_pin_valid = pin.len() == 64 && pin.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_valid_part = |text: &str, length| {
            text.len() == length
                && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        if !is_pin_valid || !is_valid_part(id, 6) || !is_valid_part(secret, 16) {
            return Err(TokenError::Shape);
        }
        Ok(Self {
            pin: pin.to_ascii_lowercase(),
            id: (*id).to_owned(),
            secret: (*secret).to_owned(),
        })
    }
}

impl JoinToken {
    /// A join token contains the SHA-256 hash of the cluster's CA certificate. Returns whether
    /// `certificate`, which is given as DER, has that hash.
    pub(super) fn matches_ca_hash(&self, certificate: &[u8]) -> bool {
        use sha2::{Digest, Sha256};
        let digest = Sha256::digest(certificate);
        let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        hex == self.pin
    }

    /// Returns whether this token is for the cluster that has the CA certificate `ca_pem`.
    pub(super) fn is_for_ca(&self, ca_pem: &str) -> bool {
        identity::pem_to_der(ca_pem).is_ok_and(|der| self.matches_ca_hash(&der))
    }

    /// Returns the bearer token that is sent to the server. It consists of the join token's ID and
    /// secret, without the hash of the CA certificate.
    pub(super) fn bearer_token(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_tokens_are_refused() {
        let pin = "ab".repeat(32);
        let good = format!("skiff1.{pin}.abcdef.0123456789abcdef");
        let token: JoinToken = format!(" {good}\n").parse().unwrap();
        assert_eq!(token.bearer_token(), "abcdef.0123456789abcdef");
        let cases = [
            (String::new(), TokenError::Shape),
            ("abcdef.0123456789abcdef".to_owned(), TokenError::Shape),
            (good.replace("skiff1", "skiff2"), TokenError::Version),
            (good[..good.len() - 1].to_owned(), TokenError::Shape),
            (good.replace(&pin, "xyz"), TokenError::Shape),
            (good.replace("abcdef.", "ABCDEF."), TokenError::Shape),
            (format!("{good}.more"), TokenError::Shape),
        ];
        for (text, error) in cases {
            assert_eq!(text.parse::<JoinToken>().err(), Some(error), "{text}");
        }
    }
}
