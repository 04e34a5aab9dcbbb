//! Keeps revoked users and join tokens revoked when a cluster is restored from a backup.
//!
//! A backup still contains the credentials that were revoked after it was made. So `skiff user` and
//! `skiff token` record each revocation in the cluster. A restore collects them in a [`Record`],
//! and [`Plan`] removes the revoked credentials from the backup's data. This happens before the
//! data is written to disk, so no master ever accepts these credentials. The reset of a lab works
//! in the same way.
//!
//! This module does not cover objects that somebody has deleted through the API. A restore brings
//! those objects back.

mod plan;
mod record;
mod report;
pub mod subjects;
#[cfg(test)]
mod tests;

pub use plan::{Later, Plan};
pub use record::{Action, Record, Revocation};

/// The namespace of the users' ServiceAccounts. An account is not in its user's own namespace,
/// because there the user could prevent the account's deletion with a finalizer.
pub const ACCOUNTS: &str = "skiff-users";
/// The label that marks a namespace as belonging to a user. The label's value is the user's name.
pub const USER_LABEL: &str = "skiff.dev/user";
/// The name of the RoleBinding that makes a user the administrator of the user's namespace.
pub const USER_BINDING: &str = "skiff-user";
/// The name of a join token's Secret is this prefix and the token's id.
pub const TOKEN_PREFIX: &str = "bootstrap-token-";
