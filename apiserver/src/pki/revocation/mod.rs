//! Decides whether a certificate or a token has been revoked.
//!
//! Skiff keeps no list of the credentials that it has issued. So a revocation either names one
//! credential, or covers all credentials that a user got until a certain time. Each credential
//! says when it was issued (`credential.rs`).
//!
//! The list of revocations only grows. Two copies of it can therefore be merged in any order, and
//! no copy can undo a revocation. [`storage`] describes the two places that have a copy.
//!
//! A wrong clock must not lock anybody out. So a new credential is always dated after the newest
//! revocation, even if that revocation lies in the future ([`Revocations::next_time`]).

mod credential;
pub mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

pub use credential::ClientCertificate;
pub(crate) use credential::{
    IRREVOCABLE, ISSUED_KEY, dated_serial_number, dated_token_id, time_in_token_id,
};

use crate::pki::{AGENT_CLIENT_USER, PEER_USER};
use crate::request::user::MASTERS;

/// The credentials that a revocation applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Target {
    /// The certificate with this [`ClientCertificate::id`].
    Certificate(String),
    /// The token with this id; see [`Target::token`].
    Token(String),
    /// All certificates and tokens that the user with this name got before the revocation. If the
    /// user is a node, this includes the tokens of the node's pods.
    User(String),
    /// All certificates for the group `system:masters` that were issued before the revocation.
    Administrators,
    /// An account or a join token that a command has deleted, described by a line of text. A master
    /// only keeps this entry. A restore reads it, and deletes the object from the backup's data.
    Removal(String),
}

/// One entry of the list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// When the target was revoked.
    pub time: Timestamp,
    /// What was revoked.
    pub target: Target,
}

/// The newest revocation of each target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations {
    times: BTreeMap<Target, Timestamp>,
    newest: Timestamp,
}

impl Revocations {
    /// Whether `certificate` has been revoked.
    pub fn cover_certificate(&self, certificate: &ClientCertificate) -> bool {
        let user = &certificate.user;
        if self.is_empty() || !certificate.is_revocable() {
            return false;
        }
        self.times.contains_key(&Target::Certificate(certificate.id.clone()))
            || self.cover(&Target::User(user.name.clone()), certificate.issued)
            || (user.in_group(MASTERS) && self.cover(&Target::Administrators, certificate.issued))
    }

    /// Whether `target` was revoked after a credential was `issued`.
    pub fn cover(&self, target: &Target, issued: Timestamp) -> bool {
        self.times.get(target).is_some_and(|revoked| issued <= *revoked)
    }

    /// Whether `target` has ever been revoked.
    pub fn contains(&self, target: &Target) -> bool {
        self.times.contains_key(target)
    }

    /// Whether nothing has been revoked.
    pub fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// The time of the newest revocation. It is the year 1970 if nothing has been revoked.
    pub fn newest(&self) -> Timestamp {
        self.newest
    }

    /// Returns the time for a new credential or a new revocation. This is `now`, unless `now` is
    /// not after the newest revocation.
    pub fn next_time(&self, now: Timestamp) -> Timestamp {
        let after_newest = self.newest.checked_add(SignedDuration::from_millis(1));
        now.max(after_newest.unwrap_or(Timestamp::MAX))
    }

    /// Returns the newest revocation of each target.
    pub fn iter(&self) -> impl Iterator<Item = Revocation> {
        self.times.iter().map(|(target, time)| Revocation { time: *time, target: target.clone() })
    }
}

impl Extend<Revocation> for Revocations {
    fn extend<I: IntoIterator<Item = Revocation>>(&mut self, revocations: I) {
        for Revocation { time, target } in revocations {
            let known = self.times.entry(target).or_insert(time);
            *known = time.max(*known);
            self.newest = time.max(self.newest);
        }
    }
}

impl FromIterator<Revocation> for Revocations {
    fn from_iter<I: IntoIterator<Item = Revocation>>(revocations: I) -> Self {
        let mut list = Self::default();
        list.extend(revocations);
        list
    }
}

/// Whether masters use this user name for their own connections. The keys of such certificates
/// never leave a master, and the cluster would stop working without them.
pub fn is_used_by_masters(user: &str) -> bool {
    [AGENT_CLIENT_USER, PEER_USER].contains(&user)
}
