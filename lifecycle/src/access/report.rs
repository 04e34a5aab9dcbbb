//! Tells the user which accounts and tokens stay revoked after a restore, and which may be valid
//! again.
//!
//! Every suggested command includes `--data-dir`. Without that flag, `skiff user` acts on the
//! cluster in `KUBECONFIG`, which may be another cluster.

use std::path::Path;

use skiff_util::advice::quote;

use super::plan::{Credential, Plan, RemovedSubject, RevokedCredential};

impl Plan {
    /// A restore does not bring back the accounts, tokens and roles that were revoked after the
    /// backup was made. This returns lines that list them for the user, each with the command that
    /// grants the access again.
    pub fn report_revoked(&self, dir: &Path) -> Vec<String> {
        let flag = data_dir_flag(dir);
        let mut lines = Vec::from_iter(self.revoked.iter().map(|entry| revoked_line(entry, &flag)));
        for RemovedSubject { subject, binding, edit_command } in &self.unbound {
            let how = edit_command.as_ref().map(|command| format!(" with `{command}`"));
            lines.push(format!(
                "{subject} stays out of {binding}, because it was taken out when a user was \
                 removed; to grant that role again, add the subject to the binding{}",
                how.unwrap_or_default()
            ));
        }
        for name in &self.locked_out_nodes {
            lines.push(format!(
                "node {name} was locked out after the backup, so its Node is not restored"
            ));
        }
        lines
    }

    /// Returns lines that list the accounts and tokens that the restore brings back. They had been
    /// deleted from the cluster without a recorded revocation, so they now work again.
    pub(crate) fn report_credentials_valid_again(&self, dir: &Path) -> Vec<String> {
        let returned = self.valid.iter().filter(|valid| !valid.exists_later);
        let heading = "the following access is valid again, because no revocation is recorded for \
                       it; you can revoke it once the master runs";
        list_credentials_with_revoke_commands(heading, returned.map(|valid| &valid.access), dir)
    }

    /// Returns lines that list all working accounts and tokens after the restore. They are shown if
    /// Skiff cannot know what was revoked since the backup. The user can then check the list.
    /// `reason` explains why Skiff cannot know it.
    pub(crate) fn report_all_valid_credentials(&self, dir: &Path, reason: &str) -> Vec<String> {
        let heading = format!(
            "Skiff cannot know what was revoked since the backup, because {reason}. The following \
             access is valid; if you had revoked it, revoke it again once the master runs"
        );
        list_credentials_with_revoke_commands(
            &heading,
            self.valid.iter().map(|valid| &valid.access),
            dir,
        )
    }
}

fn revoked_line(revoked: &RevokedCredential, flag: &str) -> String {
    match (&revoked.access, revoked.has_successor) {
        (Credential::User(name), false) => format!(
            "user {name} stays revoked; to grant access again with a new kubeconfig, run \
             `skiff user add {name} {flag}` while the master runs"
        ),
        (Credential::User(name), true) => format!(
            "the revoked kubeconfigs of user {name} stay revoked, and the newer ones still work; \
             for another kubeconfig, run `skiff user add {name} {flag}` while the master runs"
        ),
        (Credential::Token(id), false) => {
            let purpose = if revoked.is_for_masters { " --master" } else { "" };
            format!(
                "join token {id} stays revoked; for a new token, run \
                 `skiff token create{purpose} {flag}` while the master runs"
            )
        }
        (Credential::Token(id), true) => {
            format!(
                "join token {id} was created again after its revocation; the newer token is kept"
            )
        }
    }
}

/// Returns the heading, followed by one line for each account or token with the command that
/// revokes it. Returns no lines if there are no accounts or tokens.
fn list_credentials_with_revoke_commands<'a>(
    heading: &str,
    valid: impl Iterator<Item = &'a Credential>,
    dir: &Path,
) -> Vec<String> {
    let flag = data_dir_flag(dir);
    let mut lines = Vec::new();
    for access in valid {
        lines.push(match access {
            Credential::User(name) => format!(
                "  user {name}: `skiff user add {name} --revoke {flag}` replaces the kubeconfigs, \
                 and `skiff user remove {name} {flag}` removes the user"
            ),
            Credential::Token(id) => format!("  join token {id}: `skiff token delete {id} {flag}`"),
        });
    }
    if !lines.is_empty() {
        lines.insert(0, format!("{heading}:"));
    }
    lines
}

fn data_dir_flag(dir: &Path) -> String {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    format!("--data-dir {}", quote(dir))
}
