//! A user's kubeconfig.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use skiff_api::untyped::items;
use skiff_apiserver::pki::kubeconfig;
use skiff_apiserver::pki::merge::{Entries, Login};

use crate::skiff::kubeconfig::SERVER_NAME;

/// The file for a user of one cluster.
pub(super) struct File<'a> {
    pub(super) path: PathBuf,
    user: &'a str,
    ca_pem: &'a str,
}

impl<'a> File<'a> {
    /// Chooses the file in `dir`. It is handed out, so only an earlier one of this user and this
    /// cluster may be there.
    pub(super) fn choose(dir: &Path, user: &'a str, ca_pem: &'a str) -> anyhow::Result<Self> {
        let path = dir.join(format!("{user}.kubeconfig"));
        let path = if path.is_symlink() { path.canonicalize().unwrap_or(path) } else { path };
        if path.symlink_metadata().is_ok() {
            let (file, shown) = (kubeconfig::read(&path).unwrap_or_default(), path.display());
            let own = format!("skiff-user-{user}");
            ensure!(
                matches!(items(&file["contexts"]), [only] if only["name"] == own),
                "{shown} holds something else; move it, or give --output DIR"
            );
            let cluster = kubeconfig::entry(&file, "cluster", &own);
            ensure!(
                cluster.is_some_and(|cluster| kubeconfig::trusts(cluster, ca_pem)),
                "{shown} is for another cluster; move it, or give --output DIR"
            );
        }
        Ok(Self { path, user, ca_pem })
    }

    pub(super) fn write(&self, server: &str, token: &str) -> anyhow::Result<()> {
        let login = Login::Account(self.user, token);
        Entries { server, server_name: Some(SERVER_NAME), ca_pem: self.ca_pem, login }
            .merge_into(&self.path)
            .with_context(|| format!("cannot write {}; give --output DIR", self.path.display()))?;
        // The caller of `sudo` hands the file out. Not every file system has owners.
        let id = |variable: &str| std::env::var(variable).ok()?.parse().ok();
        let _ = std::os::unix::fs::lchown(&self.path, id("SUDO_UID"), id("SUDO_GID"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_another_cluster_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for token in ["first", "renewed"] {
            let file = File::choose(dir.path(), "ann", "one").unwrap();
            file.write("https://a.test", token).unwrap();
            assert_eq!(kubeconfig::read(&file.path).unwrap()["users"][0]["user"]["token"], token);
        }
        let refused = File::choose(dir.path(), "ann", "two").err().unwrap();
        assert!(refused.to_string().contains("another cluster"));
    }
}
