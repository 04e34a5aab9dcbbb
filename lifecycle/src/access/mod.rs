//! Keeps revoked access revoked when a cluster goes back to an earlier state.
//!
//! `skiff user` and `skiff token` add each revocation to a [`Record`] in the cluster. A restore,
//! and the reset of a lab, compare the later record with the earlier state. [`Plan`] then changes
//! that state before it reaches the disk, so no master ever serves the revoked access.
//!
//! Left out: objects that somebody has deleted through the API. They come back.

mod plan;
mod record;
mod report;
pub mod subjects;
#[cfg(test)]
mod tests;

pub use plan::{Later, Plan};
pub use record::{Action, Record, Revocation};

/// The namespace of the users' ServiceAccounts. In their own namespace, users could keep their
/// account alive with a finalizer.
pub const ACCOUNTS: &str = "skiff-users";
/// The label of a user's namespace. Its value is the user's name.
pub const USER_LABEL: &str = "skiff.dev/user";
/// The name of the RoleBinding that makes a user the administrator of the user's namespace.
pub const USER_BINDING: &str = "skiff-user";
/// The name of a join token's Secret is this prefix and the token's id.
pub const TOKEN_PREFIX: &str = "bootstrap-token-";
