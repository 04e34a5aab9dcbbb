//! The credentials that a policy accepts: passwords, API keys and JSON Web Tokens.

use std::collections::{HashMap, HashSet};

use http::HeaderName;

use super::JwksSource;
use super::jwt_keys::VerificationKey;
use crate::table::{ConfigError, ConfigResult, invalid};

/// Users for HTTP basic authentication.
#[derive(Clone, Debug)]
pub struct BasicAuth {
    /// The realm, which is the text that the browser shows in its password prompt.
    pub realm: String,
    /// The name and the password hash of each user.
    pub users: Vec<(String, String)>,
}

/// The accepted API keys, and the places in a request where a key may be.
pub struct ApiKeyAuthSettings {
    pub(crate) header: HeaderName,
    pub(crate) parameter: Option<String>,
    /// The name of each API key, by the digest of the key. Digests are looked up instead of keys,
    /// so that the time of a lookup reveals nothing about a key.
    pub(crate) names_by_digest: HashMap<u128, String>,
    pub(crate) names: HashSet<String>,
}

/// The keys that may sign a token, and the claims that the token must have.
pub struct JwtSettings {
    pub(crate) keys: JwtKeys,
    pub(crate) issuer: Option<String>,
    pub(crate) audiences: Vec<String>,
    pub(crate) cookie: Option<String>,
    pub(crate) required: Vec<ClaimRequirement>,
}

pub(crate) enum JwtKeys {
    Fixed(Vec<VerificationKey>),
    Url(JwksSource),
}

/// Requires that a claim of the token has one of the listed values.
pub(crate) struct ClaimRequirement {
    pub(crate) claim: String,
    pub(crate) values: Vec<String>,
    /// The token's claim is checked only for requests with one of these HTTP methods. An empty list
    /// means all methods.
    pub(crate) methods: Vec<String>,
}

impl BasicAuth {
    /// Parses the `user:hash` lines of an htpasswd file, and skips unusable lines. Returns the
    /// users, and the reason why the first unusable line was skipped. Returns an error if lines
    /// were skipped and no user is left.
    pub fn from_htpasswd(realm: &str, file: &str) -> ConfigResult<(Self, Option<ConfigError>)> {
        let mut users = Vec::new();
        let mut seen = HashSet::new();
        let mut skipped = None;
        for line in
            file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let problem = match line.split(':').collect::<Vec<_>>()[..] {
                // If the htpasswd file has several lines for one user, ignore all but the first.
                // This also applies if the first line's hash is unusable, so that the user cannot
                // log in.
                [user, _, ..] if !seen.insert(user) => None,
                [user, hash, ..] => match check_password_hash(user, hash) {
                    Ok(()) => {
                        users.push((user.to_owned(), hash.to_owned()));
                        None
                    }
                    Err(error) => Some(error),
                },
                _ => Some(invalid!("a line of the htpasswd file does not have the form user:hash")),
            };
            skipped = skipped.or(problem);
        }
        match skipped {
            Some(problem) if users.is_empty() => Err(problem),
            _ => Ok((Self { realm: realm.to_owned(), users }, skipped)),
        }
    }
}

/// Rejects a password hash if its algorithm is unknown. Also rejects a hash that is so slow to
/// compute that users of other routes would have to wait.
fn check_password_hash(user: &str, hash: &str) -> ConfigResult<()> {
    let rounds = |field: &str| field.strip_prefix("rounds=")?.parse::<u32>().ok();
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, ..] if cost.len() != 2 || cost > "14" => {
            Err(invalid!("the bcrypt cost of {user:?} is above 14; lower it with htpasswd -C"))
        }
        ["", "5" | "6", field, ..] if rounds(field) > Some(1_000_000) => Err(invalid!(
            "the hash of {user:?} has over a million rounds; lower them with htpasswd -r"
        )),
        ["", "apr1" | "1" | "2a" | "2b" | "2y" | "5" | "6", _, ..] => Ok(()),
        _ if ["{SHA}", "{SSHA}", "{PLAIN}"].iter().any(|scheme| hash.starts_with(scheme)) => Ok(()),
        _ => Err(invalid!(
            "the password hash of {user:?} is not supported; create it with htpasswd -B"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_line_locks_out_only_its_user() {
        for bad in ["bob", "bob:!\nbob:{PLAIN}b", "bob:$2y$31$x", "bob:$6$rounds=9000000$s$x"] {
            assert!(BasicAuth::from_htpasswd("", bad).is_err(), "{bad}");
            let (auth, skipped) =
                BasicAuth::from_htpasswd("", &format!("{bad}\nann:$5$s$x")).unwrap();
            assert_eq!((auth.users.len(), skipped.is_some()), (1, true), "{bad}");
        }
    }
}
