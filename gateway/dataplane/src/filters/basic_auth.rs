//! HTTP basic authentication against htpasswd hashes.
//!
//! Password hashes are slow to compute by design. They are therefore computed outside the async
//! worker threads, at most two at a time, and correct passwords are cached. So a client that
//! guesses passwords cannot stall other requests.

use std::time::Duration;

use base64::prelude::*;
use http::{HeaderMap, StatusCode};
use sha_crypt::{PasswordVerifier as _, ShaCrypt};
use skiff_util::panics::{Work, spawn_blocking};
use tokio::sync::Semaphore;

use super::truncated_sha256;
use crate::message::{self, RequestRefusal};
use crate::request::ResultCache;
use crate::table::BasicAuth;

const MAX_CREDENTIAL_BYTES: usize = 1024;

/// A cache of successful password checks, so that the slow password hash is not computed for every
/// request. Each key is a digest of three values: a stored htpasswd hash, and the matching user
/// name and password.
#[derive(Default)]
pub(super) struct VerifiedPasswords(ResultCache<()>);

impl VerifiedPasswords {
    pub(super) async fn authenticate(
        &self,
        auth: &BasicAuth,
        headers: &HeaderMap,
    ) -> Result<String, RequestRefusal> {
        self.authenticated_user(auth, headers).await.ok_or_else(|| {
            let challenge = format!("Basic realm={:?}", auth.realm);
            RequestRefusal::new(StatusCode::UNAUTHORIZED, "missing or wrong password")
                .with_header(http::header::WWW_AUTHENTICATE, challenge)
        })
    }

    /// Returns the user's name if the `Authorization` header contains a known user and the correct
    /// password.
    async fn authenticated_user(&self, auth: &BasicAuth, headers: &HeaderMap) -> Option<String> {
        static HASHING: Semaphore = Semaphore::const_new(2);
        let encoded = message::authorization_credentials(headers, "Basic")
            .filter(|text| text.len() <= MAX_CREDENTIAL_BYTES)?;
        let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
        let (user, password) = decoded.split_once(':')?;
        // For an unknown user, check the password against the first user's hash. An unknown user
        // then takes as long as a wrong password, so timing does not reveal which users exist.
        let (name, hash) =
            auth.users.iter().find(|(name, _)| name == user).or(auth.users.first())?;
        let key = truncated_sha256(format!("{hash}:{decoded}").as_bytes());
        if self.0.get(key).is_none() {
            let permit = HASHING.acquire().await;
            let password = password.to_owned();
            let hash = hash.clone();
            let (is_correct, _permit) =
                spawn_blocking(Work::Connection, "a password check", move || {
                    (password_matches_hash(&password, &hash), permit)
                })
                .await
                .ok()?;
            if !is_correct || name != user {
                return None;
            }
            self.0.insert(key, (), Duration::MAX, 0);
        }
        (name == user).then(|| name.clone())
    }
}

fn password_matches_hash(password: &str, hash: &str) -> bool {
    let computed = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", scheme @ ("apr1" | "1"), salt, _] => {
            md5_crypt(password.as_bytes(), &format!("${scheme}$"), salt)
        }
        ["", "5" | "6", ..] => {
            return ShaCrypt::default().verify_password(password.as_bytes(), hash).is_ok();
        }
        ["", ..] => return bcrypt::verify(password, hash).unwrap_or(false),
        _ if hash.starts_with("{SHA}") => format!("{{SHA}}{}", salted_sha1(password, &[])),
        _ if hash.starts_with("{SSHA}") => {
            let stored = BASE64_STANDARD.decode(&hash["{SSHA}".len()..]).unwrap_or_default();
            format!("{{SSHA}}{}", salted_sha1(password, stored.get(20..).unwrap_or_default()))
        }
        _ => format!("{{PLAIN}}{password}"),
    };
    truncated_sha256(computed.as_bytes()) == truncated_sha256(hash.as_bytes())
}

fn salted_sha1(password: &str, salt: &[u8]) -> String {
    let input = [password.as_bytes(), salt].concat();
    let sum = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &input);
    BASE64_STANDARD.encode([sum.as_ref(), salt].concat())
}

/// Hashes a password with MD5-crypt, which is the default algorithm of `htpasswd`.
fn md5_crypt(password: &[u8], prefix: &str, salt: &str) -> String {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const BYTE_ORDER: [usize; 16] = [11, 4, 10, 5, 3, 9, 15, 2, 8, 14, 1, 7, 13, 0, 6, 12];
    let salt = &salt[..salt.floor_char_boundary(8)];
    let mut input = [password, prefix.as_bytes(), salt.as_bytes()].concat();
    input.extend(
        md5::compute([password, salt.as_bytes(), password].concat())
            .iter()
            .cycle()
            .take(password.len()),
    );
    let bits = 0..usize::BITS - password.len().leading_zeros();
    input.extend(bits.map(|bit| if password.len() >> bit & 1 == 1 { 0 } else { password[0] }));
    let sum = (0..1000).fold(md5::compute(input), |sum, round| {
        let (first, last) =
            if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 == 0 { &[] } else { salt.as_bytes() };
        md5::compute([first, salt, if round % 7 == 0 { &[] } else { password }, last].concat())
    });
    let number = u128::from_be_bytes(BYTE_ORDER.map(|index| sum[index]));
    let digits: String =
        (0..22).map(|place| char::from(ALPHABET[(number >> (6 * place)) as usize & 63])).collect();
    format!("{prefix}{salt}${digits}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_other_tools_verify() {
        for hash in [
            "$apr1$aG89kgHg$ijl9Fgx0D1kICF8Y3/Mpf0",
            "$1$PPz5qFKQ$M/rBpvBavjKc8FSurPus30",
            "$2y$04$abcdefghijklmnopqrstuuM1Z/5URVJ9Seo8HuT67iNcFSrTRnXZG",
            "{SHA}WQQHjYmY5R2rBSW8usNN+ohT70g=",
            "$5$8R8G/VOpK9Y9gYKZ$hevG3lOaRKcHeBEAPYPeoKSQBMK2zLQFWtJCURXWBlC",
            "$6$1kuzaWg6pFERhGWO$gM/kaOwzPPEBFXNcJHmpFxGCZ4MQE7Ui/390DKfJ2UsCrL1rczz5cd94kgccYS6CUP4IWP6E/O77qAbyRah5t1",
            "$5$rounds=1000$pepper$ITgMBMEKDgCMm0BS0m9vHOm6lSVlyexg9jY11ZqyGyC",
            "{SSHA}Gg84+yaSu1DDy81DklryEagDefZzYWx0",
            "{PLAIN}open sesame, at length",
        ] {
            assert!(password_matches_hash("open sesame, at length", hash), "{hash}");
            assert!(
                !password_matches_hash("", hash) && !password_matches_hash(hash, hash),
                "{hash}"
            );
        }
    }
}
