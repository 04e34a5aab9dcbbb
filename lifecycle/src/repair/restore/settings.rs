//! Adapts the master's settings from a backup to the machine that restores the backup.

use std::path::Path;

use super::Restore;
use crate::disk;

/// The flags of a master that uses etcd. A restore drops these flags, because it creates a built-in
/// store.
pub const ETCD_FLAGS: [&str; 4] = ["store", "etcd-cafile", "etcd-certfile", "etcd-keyfile"];

/// A restore writes the backup's audit policy to this file in the data directory.
const AUDIT_POLICY: &str = "audit-policy.yaml.restored";

impl Restore {
    /// Returns the subcommand that started the backed-up master: `server` or `up`. The result is
    /// `up` if the subcommand is unknown.
    pub fn command(&self) -> &'static str {
        if self.source.settings.as_ref().is_some_and(|settings| settings.command == "server") {
            "server"
        } else {
            "up"
        }
    }

    /// Returns the flags of the backed-up master as pairs of name and value. Most flags are known
    /// only if the backup was opened with a recovery key.
    ///
    /// This also creates the files and directories that a start with these flags needs.
    pub fn flags(&self, data_dir: &Path) -> anyhow::Result<Vec<(String, String)>> {
        let Some(settings) = &self.source.settings else { return Ok(Vec::new()) };
        let mut flags = Vec::new();
        for (variable, value) in &settings.variables {
            let name = variable.trim_start_matches("SKIFF_").to_lowercase().replace('_', "-");
            let mut value = value.clone();
            match (name.as_str(), &settings.audit_policy) {
                // Do not take over the backup's etcd flags, because a restore creates a built-in
                // store. Do not take over its `--node-name` either. The node's name is saved in the
                // data directory, and remains there even after `skiff down`.
                (name, _) if name == "node-name" || ETCD_FLAGS.contains(&name) => continue,
                ("audit-policy-file", Some(policy)) if !Path::new(&value).exists() => {
                    disk::write_atomically(&data_dir.join(AUDIT_POLICY), policy.as_bytes())?;
                    value = data_dir.join(AUDIT_POLICY).display().to_string();
                }
                ("audit-log-path", _) if self.starts => {
                    Path::new(&value).parent().map_or(Ok(()), std::fs::create_dir_all)?;
                }
                ("static-pods", _) if self.starts => std::fs::create_dir_all(&value)?,
                _ => {}
            }
            flags.push((name, value));
        }
        Ok(flags)
    }
}
