//! Records the users and join tokens that have been revoked.
//!
//! Each entry is a line of the form `TIME UID NAME ACTION`. It is saved like the revocation of a
//! certificate ([`stored`]), so every master and every backup has it, and the list has no limit. An
//! entry never grants access.
//!
//! A cluster can also have a Secret with many such lines, `kube-system/skiff-revocations`, which
//! Skiff only reads. A lab may have a file whose lines have no time.

use std::collections::HashSet;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use kube::Client;
use serde_json::Value;
use skiff_api::validation::names::dns1123_label;
use skiff_apiserver::pki::revocation::storage::LIST_KEY;
use skiff_apiserver::pki::revocation::{self as stored, Target};

/// A placeholder for the UID in a revocation. It is used if the user's ServiceAccount or the
/// token's Secret was already gone at that time.
const NO_UID: &str = "-";

/// The command with which a user or a join token was revoked. The order of the three variants for
/// users matters: each does everything that the variants before it do, and more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Action {
    /// `skiff user add --revoke` has made the user's kubeconfigs invalid.
    RevokeKubeconfigs,
    /// `skiff user remove` has removed the user.
    RemoveUser,
    /// `skiff user remove --purge` has removed the user and the user's namespace.
    PurgeUser,
    /// `skiff token delete` has deleted a join token, or `skiff token create` has replaced the
    /// token.
    DeleteToken,
}

impl Action {
    const ALL: [Self; 4] =
        [Self::RevokeKubeconfigs, Self::RemoveUser, Self::PurgeUser, Self::DeleteToken];

    fn keyword(self) -> &'static str {
        match self {
            Self::RevokeKubeconfigs => "revoked",
            Self::RemoveUser => "removed",
            Self::PurgeUser => "purged",
            Self::DeleteToken => "token-deleted",
        }
    }
}

/// One revocation of a user's access or of a join token.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Revocation {
    /// The time when the user or token was revoked. `None` if the stored line has no time.
    pub(super) time: Option<Timestamp>,
    /// The UID of the revoked object. For a user, this object is the user's ServiceAccount. For a
    /// join token, it is the token's Secret.
    pub(super) uid: String,
    /// The user's name, or the token's id.
    pub(super) name: String,
    pub(super) action: Action,
}

impl Revocation {
    /// Creates a revocation with the current time. `name` is the user's name or the token's id.
    /// `uid` is the UID of the ServiceAccount or Secret, if that object exists.
    pub fn new(action: Action, name: &str, uid: Option<String>) -> Self {
        Self {
            time: Some(skiff_util::clock::now()),
            uid: uid.unwrap_or_else(|| NO_UID.to_owned()),
            name: name.to_owned(),
            action,
        }
    }

    /// Records this revocation in a running cluster. The call is safe to repeat.
    pub async fn publish(&self, client: &Client) -> kube::Result<()> {
        self.to_stored().publish(client).await
    }

    pub(super) fn to_stored(&self) -> stored::Revocation {
        let time = self.time.unwrap_or_default();
        stored::Revocation { time, target: Target::Removal(self.to_string()) }
    }

    pub(super) fn revokes_token(&self) -> bool {
        self.action == Action::DeleteToken
    }

    fn parse(line: &str) -> Option<Self> {
        let words = Vec::from_iter(line.split_whitespace());
        let (time, uid, name, action) = match words[..] {
            [time, uid, name, action] => (Some(time.parse().ok()?), uid, name, action),
            [uid, name, action] => (None, uid, name, action),
            [name, action] => (None, NO_UID, name, action),
            _ => return None,
        };
        let action = Action::ALL.into_iter().find(|known| known.keyword() == action)?;
        // Validate the name, because it will appear in commands that the user copies.
        let is_valid = dns1123_label(name).is_empty() && uid.len() <= 36;
        is_valid.then(|| Self { time, uid: uid.to_owned(), name: name.to_owned(), action })
    }
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(time) = self.time {
            write!(f, "{time} ")?;
        }
        write!(f, "{} {} {}", self.uid, self.name, self.action.keyword())
    }
}

/// The list of all known revocations of users and join tokens, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    pub(super) entries: Vec<Revocation>,
}

impl Record {
    /// Parses the list of revoked users and join tokens from its text form. Invalid lines are
    /// skipped, because a damaged list must not prevent a restore.
    pub fn parse(text: &str) -> Self {
        Self { entries: text.lines().filter_map(Revocation::parse).collect() }
    }

    /// Appends revocations of users or join tokens to this list, unless it already contains them.
    pub fn add(&mut self, revocations: &[Revocation]) {
        let known: HashSet<&Revocation> = self.entries.iter().collect();
        let missing = revocations.iter().filter(|revocation| !known.contains(revocation));
        let missing = Vec::from_iter(missing.cloned());
        self.entries.extend(missing);
    }

    /// Appends the users and join tokens among the `revocations` that a master has saved.
    pub(super) fn add_stored(&mut self, revocations: &stored::Revocations) {
        let removals = revocations.iter().filter_map(|revocation| match revocation.target {
            Target::Removal(line) => Revocation::parse(&line),
            _ => None,
        });
        let mut removals = Vec::from_iter(removals);
        removals.sort_by_key(|removal| removal.time);
        self.add(&removals);
    }

    pub(super) fn from_list_secret(secret: &Value) -> Self {
        Self::parse(&secret_field(secret, LIST_KEY))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entries.iter().try_for_each(|revocation| writeln!(f, "{revocation}"))
    }
}

/// Returns the decoded value of `key` in a Secret's data. The result is empty if the Secret has no
/// such key.
pub(super) fn secret_field(secret: &Value, key: &str) -> String {
    let encoded = secret.get("data").and_then(|data| data.get(key)?.as_str());
    let bytes = BASE64_STANDARD.decode(encoded.unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}
