//! Reads and installs the keys of a cluster. The keys come from a `pki` directory or from a backup.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use skiff_apiserver::pki::{self, CertificateAuthority};
use skiff_store::{Store, StoreConfig, StoreError};
use skiff_util::files::Access;

/// The secret key files. If they are lost, a cluster or its backups can no longer be used.
const SECRET_FILES: [&str; 4] = ["sealing.key", "sealing.history", "ca.key", "sa.key"];

pub(crate) type KeyFiles = BTreeMap<String, Vec<u8>>;

#[derive(Clone)]
pub(crate) struct ClusterKeys {
    pub(crate) files: KeyFiles,
    /// The key that encrypts Secrets.
    pub(crate) current: [u8; 32],
    /// The other encryption keys, from the history of key rotations.
    pub(crate) others: Vec<[u8; 32]>,
}

/// The Raft group in which a store is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaftGroup {
    /// The store stays a member of its group.
    Keep,
    /// The store becomes the only member of a new group. See [`StoreConfig::force_new_group`].
    ForceNew,
}

impl ClusterKeys {
    /// Reads the keys from a `pki` directory. Returns `None` if the directory lacks the key that
    /// encrypts Secrets.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let Some(current) = pki::read_encryption_key(dir)? else { return Ok(None) };
        Ok(Some(Self { files: read_files(dir)?, current, others: pki::read_key_history(dir)? }))
    }

    /// Returns all keys that Secrets may be encrypted with. The current key is first.
    pub(crate) fn all_encryption_keys(&self) -> Vec<[u8; 32]> {
        [&[self.current], &self.others[..]].concat()
    }

    pub(crate) fn certificate_authority(&self) -> Option<CertificateAuthority> {
        let text = |name: &str| std::str::from_utf8(self.files.get(name)?).ok();
        CertificateAuthority::from_pem(text("ca.crt")?, text("ca.key")?).ok()
    }

    /// Opens the store in `dir` with these keys, without connecting to the other masters.
    pub(crate) async fn open_store(
        &self,
        dir: &Path,
        group: RaftGroup,
    ) -> Result<Store, StoreError> {
        let config = StoreConfig {
            decryption_keys: self.others.clone(),
            force_new_group: group == RaftGroup::ForceNew,
            ..StoreConfig::new(dir, self.current)
        };
        Store::open(config).await
    }
}

/// Whether installing `files` would replace or remove a secret key in `dir`.
pub(crate) fn would_replace_secrets(dir: &Path, files: &KeyFiles) -> bool {
    SECRET_FILES.iter().any(|name| {
        let path = dir.join(name);
        super::may_exist(&path) && std::fs::read(path).ok().as_ref() != files.get(*name)
    })
}

/// Whether installing `files` would replace another CA in `dir`. If the key of the CA in `dir` is
/// lost, the certificates are compared.
pub(crate) fn would_replace_ca(dir: &Path, files: &KeyFiles) -> bool {
    let differs = |name: &str| {
        let present = std::fs::read(dir.join(name)).ok()?;
        Some(Some(&present) != files.get(name))
    };
    differs("ca.key").or_else(|| differs("ca.crt")).unwrap_or(false)
}

/// Writes the key files into `dir`. The directory itself is kept, because it may be a symbolic link
/// or a mount point. The caller must prevent masters from starting in the meantime.
pub(crate) fn install_keys(dir: &Path, files: &KeyFiles) -> anyhow::Result<()> {
    pki::files::ensure_dir(dir)?;
    // Skiff treats a `pki` directory as complete only if it has the file `sealing.key`. So write
    // that file last. If the new key files belong to another cluster, also remove that file first.
    // If they belong to the same cluster, the existing files stay, so that an interrupted command
    // can be repeated.
    let is_other_cluster = std::fs::read(dir.join("ca.key")).ok().as_ref() != files.get("ca.key");
    let mut stale =
        SECRET_FILES.iter().filter(|name| is_other_cluster || !files.contains_key(**name));
    stale.try_for_each(|name| super::remove_durably(&dir.join(name)))?;
    let (last, first): (Vec<_>, Vec<_>) =
        files.iter().partition(|(name, _)| *name == "sealing.key");
    for (name, content) in first.into_iter().chain(last) {
        let access = if name.ends_with(".crt") { Access::Public } else { Access::Private };
        pki::files::write(&dir.join(name), content, access)?;
    }
    Ok(())
}

/// Reads all files in a `pki` directory. This follows symbolic links, because a key may be a link,
/// as in a mounted Secret.
fn read_files(dir: &Path) -> anyhow::Result<KeyFiles> {
    let mut files = KeyFiles::new();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        if let Some(name) = path.file_name().filter(|_| path.is_file()) {
            let content = std::fs::read(&path);
            if content.is_err()
                && !skiff_util::files::data_dir::is_ours(&format!("pki/{}", name.display()))
            {
                continue;
            }
            let content = content.with_context(|| format!("cannot read {}", path.display()))?;
            files.insert(name.display().to_string(), content);
        }
    }
    Ok(files)
}
