//! Adapts the settings in a backup to the machine that restores it.

use std::path::Path;

use super::Restore;
use crate::disk;

/// The flags of a master on etcd. A restore creates a built-in store.
pub const ETCD_FLAGS: [&str; 4] = ["store", "etcd-cafile", "etcd-certfile", "etcd-keyfile"];

/// The file in the data directory that gets the old master's audit policy.
const AUDIT_POLICY: &str = "audit-policy.yaml.restored";

impl Restore {
    /// The command of the master that has made the backup; `up` if that is unknown.
    pub fn command(&self) -> &'static str {
        if self.source.settings.as_ref().is_some_and(|settings| settings.command == "server") {
            "server"
        } else {
            "up"
        }
    }

    /// That master's flags by name, if a recovery key has opened them. Creates the files and
    /// directories without which a start with them would fail.
    pub fn flags(&self, data_dir: &Path) -> anyhow::Result<Vec<(String, String)>> {
        let Some(settings) = &self.source.settings else { return Ok(Vec::new()) };
        let mut flags = Vec::new();
        for (variable, value) in &settings.variables {
            let name = variable.trim_start_matches("SKIFF_").to_lowercase().replace('_', "-");
            let mut value = value.clone();
            match (name.as_str(), &settings.audit_policy) {
                // The data directory keeps the node's name, also through `skiff down`.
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
