//! Writes the kubeconfig file that `skiff user add` creates for a user.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::Value;
use skiff_api::kubeconfig::{CLUSTERS, CONTEXTS};
use skiff_apiserver::pki::kubeconfig;
use skiff_apiserver::pki::merge::{Entries, Login};

use crate::skiff::commands::kubeconfig::SERVER_NAME;

/// The kubeconfig file for one user of one cluster.
pub(super) struct UserKubeconfig<'a> {
    pub(super) path: PathBuf,
    user: &'a str,
    ca_pem: &'a str,
}

impl<'a> UserKubeconfig<'a> {
    /// Chooses the path `USER.kubeconfig` in `dir`. Fails if the path contains anything other than
    /// an earlier kubeconfig of the same user, because the file will be given to that user.
    pub(super) fn choose_path(dir: &Path, user: &'a str, ca_pem: &'a str) -> anyhow::Result<Self> {
        let path = dir.join(format!("{user}.kubeconfig"));
        let is_earlier = |file: Value| match CONTEXTS.entries(&file) {
            [only] => only["name"] == format!("skiff-user-{user}"),
            _ => false,
        };
        ensure!(
            !path.exists() || kubeconfig::read(&path).is_ok_and(is_earlier),
            "{} holds something other than this user's kubeconfig; move it, or give --output DIR",
            path.display()
        );
        Ok(Self { path, user, ca_pem })
    }

    /// If a kubeconfig for another cluster already exists at `self.path`, renames that file.
    /// Otherwise the token in it would be lost, or would be handed to the user together with the
    /// new kubeconfig.
    fn rename_file_of_other_cluster(&self) -> io::Result<()> {
        let file = kubeconfig::read(&self.path)?;
        let cluster = CLUSTERS.get(&file, &format!("skiff-user-{}", self.user));
        let is_ours = cluster.is_some_and(|cluster| kubeconfig::trusts(cluster, self.ca_pem));
        if is_ours || self.path.symlink_metadata().is_err() {
            return Ok(());
        }
        let now = skiff_util::clock::now().as_millisecond();
        let new_path = self.path.with_extension(format!("kubeconfig.kept-{now}"));
        skiff_util::files::rename(&self.path, &new_path)?;
        eprintln!(
            "skiff: a kubeconfig with this name already existed; the earlier file is not for \
             this cluster, and is now {}",
            new_path.display()
        );
        Ok(())
    }

    pub(super) fn write(&self, server: &str, token: &str) -> anyhow::Result<()> {
        let login = Login::Account(self.user, token);
        let entries =
            Entries { server, server_name: Some(SERVER_NAME), ca_pem: self.ca_pem, login };
        let error_context = || format!("cannot write {}; give --output DIR", self.path.display());
        self.rename_file_of_other_cluster().with_context(error_context)?;
        let real = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        entries.merge_into(&real).with_context(error_context)?;
        // Make the user who ran `sudo` the file's owner, because that user will distribute the
        // file. Ignore errors, because not every file system supports owners.
        let id = |variable: &str| std::env::var(variable).ok()?.parse().ok();
        let _ = std::os::unix::fs::lchown(real, id("SUDO_UID"), id("SUDO_GID"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_another_cluster_is_kept_beside_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        for (ca, token) in [("one", "first"), ("one", "renewed"), ("two", "other")] {
            UserKubeconfig::choose_path(dir.path(), "ann", ca)
                .unwrap()
                .write("https://a.test", token)
                .unwrap();
        }
        let mut paths =
            Vec::from_iter(dir.path().read_dir().unwrap().map(|entry| entry.unwrap().path()));
        paths.sort();
        let tokens = paths.iter().map(|path| {
            let file = kubeconfig::read(path).unwrap();
            assert_eq!(skiff_api::kubeconfig::USERS.entries(&file).len(), 1);
            file["users"][0]["user"]["token"].clone()
        });
        assert_eq!(Vec::from_iter(tokens), ["other", "renewed"]);
    }
}
