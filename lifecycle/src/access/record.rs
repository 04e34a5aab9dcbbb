//! Stores the list of revoked users and join tokens in the cluster.
//!
//! The list is the Secret `kube-system/skiff-revocations`, so every master and every backup has it.
//! Anybody who may write that Secret can also create join tokens. An entry in the list never grants
//! access.
//!
//! Each line has the form `TIME UID NAME ACTION`, and the oldest line is first. Labs of earlier
//! releases keep the list in a file, whose lines have no time.

use std::collections::HashSet;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use kube::Client;
use kube::api::PostParams;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_api::validation::names::dns1123_label;
use skiff_client::Api;

pub(super) const NAMESPACE: &str = "kube-system";
pub(super) const NAME: &str = "skiff-revocations";
const DATA_KEY: &str = "revocations";

/// A placeholder for the UID in a revocation. It is used if the user's ServiceAccount or the
/// token's Secret was already gone at that time.
const NO_UID: &str = "-";

/// The maximum number of revocations that the record keeps. Users and join tokens are counted
/// separately, so a script that deletes many tokens cannot displace the revocations of users. A
/// full record fits into a Secret's limit of 1 MiB.
pub(super) const MAX_ENTRIES: usize = 3000;

/// The maximum number of attempts to update the Secret that lists the revoked users and tokens. An
/// attempt is repeated if other commands update the Secret at the same time.
const WRITE_ATTEMPTS: usize = 20;

/// The command with which a user or a join token was revoked. The order of the three variants for
/// users matters: each does everything that the variants before it do, and more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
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
    /// The time when the user or token was revoked. `None` if an older version of Skiff recorded
    /// the revocation, because those versions saved no time.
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
            time: Some(skiff_clock::now()),
            uid: uid.unwrap_or_else(|| NO_UID.to_owned()),
            name: name.to_owned(),
            action,
        }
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
    /// If the list is full, its oldest entries are dropped.
    pub fn add(&mut self, revocations: &[Revocation]) {
        let known: HashSet<&Revocation> = self.entries.iter().collect();
        let missing = revocations.iter().filter(|revocation| !known.contains(revocation));
        let missing = Vec::from_iter(missing.cloned());
        self.entries.extend(missing);

        let mut tokens = self.entries.iter().filter(|entry| entry.revokes_token()).count();
        let mut users = self.entries.len() - tokens;
        self.entries.retain(|entry| {
            let remaining = if entry.revokes_token() { &mut tokens } else { &mut users };
            *remaining -= 1;
            *remaining < MAX_ENTRIES
        });
    }

    /// Records revocations of users or join tokens in a running cluster. It adds them to the list
    /// in the Secret `kube-system/skiff-revocations`.
    pub async fn add_in_cluster(client: &Client, revocations: &[Revocation]) -> kube::Result<()> {
        let secrets = Api::<Value>::of_resource(client.clone(), "", "v1", "secrets", NAMESPACE);
        let params = PostParams::default();
        let mut attempts_left = WRITE_ATTEMPTS;
        loop {
            let observed = secrets.get_opt(NAME).await?;
            let mut record = observed.as_ref().map(Self::from_secret).unwrap_or_default();
            record.add(revocations);
            let written = match observed {
                Some(secret) => {
                    secrets.replace(NAME, &params, &record.write_into_secret(secret)).await
                }
                None => secrets.create(&params, &record.write_into_secret(empty_secret())).await,
            };
            attempts_left -= 1;
            match written {
                // Another command has changed the Secret since it was read, so read it again and
                // retry.
                Err(kube::Error::Api(status)) if status.code == 409 && attempts_left > 0 => {}
                written => return written.map(drop),
            }
        }
    }

    pub(super) fn from_secret(secret: &Value) -> Self {
        Self::parse(&secret_field(secret, DATA_KEY))
    }

    /// Returns `secret` with this list of revoked users and join tokens as its data.
    pub(super) fn write_into_secret(&self, mut secret: Value) -> Value {
        secret.put(&["data"], json!({DATA_KEY: BASE64_STANDARD.encode(self.to_string())}));
        secret
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Revocation { time, uid, name, action } in &self.entries {
            if let Some(time) = time {
                write!(f, "{time} ")?;
            }
            writeln!(f, "{uid} {name} {}", action.keyword())?;
        }
        Ok(())
    }
}

/// Returns the Secret for the list of revoked users and join tokens, without any data.
pub(super) fn empty_secret() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": NAME, "namespace": NAMESPACE},
        "type": "Opaque",
    })
}

/// Returns the decoded value of `key` in a Secret's data. The result is empty if the Secret has no
/// such key.
pub(super) fn secret_field(secret: &Value, key: &str) -> String {
    let encoded = secret.get("data").and_then(|data| data.get(key)?.as_str());
    let bytes = BASE64_STANDARD.decode(encoded.unwrap_or_default()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}
