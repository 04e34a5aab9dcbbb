//! Decides which pods may use an image that was pulled with an image pull secret.
//!
//! A private registry authorizes only the credentials that it has checked. So the pull records keep
//! hashes of the Secrets that were used to pull an image. A pod without any of these Secrets must
//! authenticate to the registry before it may use the local image. All pods may use an image that
//! was pulled without credentials, or that Skiff did not pull.
//!
//! This follows the section "Ensure image pull credential verification" in Kubernetes' page on
//! images, with its default policy `NeverVerifyPreloadedImages`.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::runtime::Credentials;

/// A Secret's credentials for the registry of an image.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PullSecret {
    /// The `metadata.uid` of the Secret that contains these registry credentials.
    pub uid: String,
    /// The user name and password for the registry.
    pub credentials: Credentials,
}

impl PullSecret {
    /// Returns two values that identify the Secret: its UID, and a hash of its credentials. The UID
    /// still matches after the password has changed. The hash also matches another Secret with the
    /// same credentials.
    fn fingerprints(&self) -> [String; 2] {
        let Credentials { username, password, registry } = &self.credentials;
        let mut hasher = Sha256::new();
        for part in [registry, username, password] {
            hasher.update((part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        [self.uid.clone(), format!("sha256:{}", URL_SAFE_NO_PAD.encode(hasher.finalize()))]
    }
}

/// The rule that says which pods may use a container image: all pods, or only pods with certain
/// image pull secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Access {
    /// Every pod.
    #[default]
    Everybody,
    /// A pod may use the image only if it has a matching image pull secret. A Secret matches if its
    /// UID, or the hash of its credentials, is in this set.
    Bearers(BTreeSet<String>),
}

impl Access {
    /// Creates a rule for an image. The rule allows only pods with at least one of these image pull
    /// secrets.
    pub(crate) fn of<'a>(secrets: impl IntoIterator<Item = &'a PullSecret>) -> Self {
        Self::Bearers(secrets.into_iter().flat_map(PullSecret::fingerprints).collect())
    }

    /// Returns whether this rule lets a pod use the image. `pod` is the set of the pod's image pull
    /// secrets. [`Self::of`] builds that set as a value of this same type.
    pub(crate) fn permits(&self, pod: &Self) -> bool {
        match (self, pod) {
            (Self::Everybody, _) => true,
            (Self::Bearers(_), Self::Everybody) => false,
            (Self::Bearers(accepted), Self::Bearers(presented)) => !accepted.is_disjoint(presented),
        }
    }

    /// Extends this rule to also allow the pods that `other` allows. Returns `true` if the rule has
    /// changed.
    pub(crate) fn extend(&mut self, other: Self) -> bool {
        match (&mut *self, other) {
            (Self::Everybody, _) => false,
            (Self::Bearers(_), Self::Everybody) => {
                *self = Self::Everybody;
                true
            }
            (Self::Bearers(current), Self::Bearers(added)) => {
                let before = current.len();
                current.extend(added);
                current.len() > before
            }
        }
    }
}

const EVERYBODY: &str = "everybody";

/// Writes the format that nodes send to each other: either `everybody`, or a comma-separated list
/// of Secret UIDs and credentials hashes.
impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Everybody => f.write_str(EVERYBODY),
            Self::Bearers(fingerprints) => {
                let fingerprints: Vec<&str> = fingerprints.iter().map(String::as_str).collect();
                f.write_str(&fingerprints.join(","))
            }
        }
    }
}

impl FromStr for Access {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        if text == EVERYBODY {
            return Ok(Self::Everybody);
        }
        let fingerprints =
            text.split(',').map(str::trim).filter(|fingerprint| !fingerprint.is_empty());
        Ok(Self::Bearers(fingerprints.map(str::to_owned).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pull_secret(uid: &str, password: &str) -> PullSecret {
        let username = "u".into();
        let registry = "reg.example".into();
        let credentials = Credentials { username, password: password.into(), registry };
        PullSecret { uid: uid.into(), credentials }
    }

    #[test]
    fn secrets_match_by_uid_or_by_credentials() {
        let given = Access::of([&pull_secret("a", "old")]);
        let cases = [
            ("the same", vec![pull_secret("a", "old")], true),
            ("its password has changed", vec![pull_secret("a", "new")], true),
            ("another that says the same", vec![pull_secret("b", "old")], true),
            ("one of several", vec![pull_secret("b", "x"), pull_secret("c", "old")], true),
            ("another", vec![pull_secret("b", "x")], false),
            ("none", vec![], false),
        ];
        for (name, secrets, expected) in cases {
            assert_eq!(given.permits(&Access::of(&secrets)), expected, "{name}");
            assert!(Access::Everybody.permits(&Access::of(&secrets)), "{name}");
        }
        assert!(!given.to_string().contains("old"), "no password is kept");
    }

    #[test]
    fn access_is_extended_and_serialized() {
        let mut access = Access::of([&pull_secret("a", "1")]);
        assert!(!access.extend(Access::of([&pull_secret("a", "1")])));
        assert!(access.extend(Access::of([&pull_secret("b", "2")])));
        for uid in ["a", "b"] {
            assert!(access.permits(&Access::of(&[pull_secret(uid, "3")])), "{uid}");
        }
        assert_eq!(access.to_string().parse(), Ok(access.clone()));
        assert_eq!("".parse(), Ok(Access::of(&[])), "nobody stays nobody");
        assert!(access.extend(Access::Everybody));
        assert!(!access.extend(Access::of(&[pull_secret("a", "1")])));
        assert_eq!(access.to_string().parse(), Ok(Access::Everybody));
    }
}
