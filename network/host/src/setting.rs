//! Changes kernel settings below `/proc/sys/net` and restores their earlier values.
//!
//! The earlier values are stored in the data directory. They are valid only until the machine
//! reboots, and only in their original network namespace. After a reboot or in another namespace,
//! the settings start with the kernel's defaults.

use std::fs;
use std::io;
use std::path::Path;

/// A kernel setting (sysctl) and its value. It is displayed as in `net.ipv4.ip_forward=0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The name of the setting as `sysctl` shows it, such as `net.ipv4.ip_forward`.
    pub name: String,
    /// The value of the kernel setting (sysctl), such as `0`.
    pub value: String,
}

/// A setting could not be read or changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot read or set {path}")]
pub struct SettingError {
    /// The path of the setting's file under `/proc/sys`.
    pub path: String,
    /// The kernel's error.
    pub source: io::Error,
}

impl Setting {
    /// Describes a setting with its desired value. This does not change the kernel's setting yet.
    pub fn new(name: &str, value: &str) -> Self {
        Self { name: name.to_owned(), value: value.to_owned() }
    }

    /// Parses `net.ipv4.ip_forward=0`. Rejects names outside `net.`, because the text
    /// may come from nftables rules, which other programs can write.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, value) = text.split_once('=')?;
        let is_allowed_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
        let is_word = |word: &str| !word.is_empty() && word.chars().all(is_allowed_char);
        let is_safe = name.starts_with("net.") && name.split(['.', '/']).all(is_word);
        is_safe.then(|| Self::new(name, value))
    }

    /// Reads the current value of the setting `name` from the kernel.
    pub fn observe(name: &str) -> Result<Self, SettingError> {
        let path = proc_path_of_setting(name);
        match fs::read_to_string(&path) {
            Ok(value) => Ok(Self::new(name, value.trim())),
            Err(source) => Err(SettingError { path, source }),
        }
    }

    /// Writes the setting unless the kernel already has this value. Returns whether it was changed.
    pub fn apply(&self) -> Result<bool, SettingError> {
        if Self::observe(&self.name)?.value == self.value {
            return Ok(false);
        }
        self.write().map(|()| true)
    }

    /// Writes the setting even if the kernel already has this value. This matters for a setting
    /// under `conf.all`, because writing it updates every interface.
    pub fn write(&self) -> Result<(), SettingError> {
        let path = proc_path_of_setting(&self.name);
        fs::write(&path, &self.value).map_err(|source| SettingError { path, source })
    }
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}={}", self.name, self.value)
    }
}

/// Returns the file under `/proc/sys` for the setting `name`. As in `sysctl`, a slash in `name`
/// stands for a dot in an interface's name.
fn proc_path_of_setting(name: &str) -> String {
    let parts: Vec<_> = name.split('.').map(|part| part.replace('/', ".")).collect();
    format!("/proc/sys/{}", parts.join("/"))
}

/// Saves the values that settings had before Skiff changed them. `file` also records the current
/// boot ID and network namespace.
///
/// A full disk only causes a warning, for two reasons. First, the values are also stored in Skiff's
/// nftables table. Second, the node must be able to start, because only a running node frees disk
/// space.
pub fn note_former(file: &Path, former: &[Setting]) -> io::Result<()> {
    let mut text = format!("{}\n", boot_and_namespace_id()?);
    text.extend(former.iter().map(|setting| format!("{setting}\n")));
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir)?;
    }
    let temporary_file = file.with_extension("new");
    match fs::write(&temporary_file, text).and_then(|()| fs::rename(&temporary_file, file)) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ) =>
        {
            tracing::warn!(
                %error,
                file = %file.display(),
                "cannot save the earlier kernel settings, because the disk is full; these are \
                 the sysctl values from before Skiff changed them"
            );
            Ok(())
        }
        written => written,
    }
}

/// Reads from `file` the values that kernel settings (sysctls) had before Skiff changed them.
/// [`note_former`] writes that file. Returns `None` if the file cannot be read, or if it was
/// written before a reboot or in another network namespace.
pub fn noted_former(file: &Path) -> Option<Vec<Setting>> {
    let text = fs::read_to_string(file).ok()?;
    let mut lines = text.lines();
    if lines.next()? != boot_and_namespace_id().ok()? {
        return None;
    }
    Some(lines.filter_map(Setting::parse).collect())
}

fn boot_and_namespace_id() -> io::Result<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let namespace = fs::read_link("/proc/thread-self/ns/net")?;
    Ok(format!("{} {}", boot.trim(), namespace.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_settings_are_parsed() {
        let cases = [
            ("net.ipv4.ip_forward=0", true),
            ("net.ipv6.conf.eth0/100.accept_ra=1", true),
            ("net.//.kernel.panic=1", false),
            ("kernel.panic=1", false),
            ("net.ipv4.ip_forward", false),
            ("net...kernel.panic=1", false),
            ("net./etc/passwd=1", false),
        ];
        for (text, valid) in cases {
            assert_eq!(Setting::parse(text).is_some(), valid, "{text}");
        }
        assert_eq!(Setting::parse("net.a=0").map(|s| s.to_string()).as_deref(), Some("net.a=0"));
    }

    #[test]
    fn earlier_settings_are_valid_for_one_boot() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("network").join("pods");
        assert_eq!(noted_former(&file), None);
        let former = [Setting::new("net.ipv4.ip_forward", "0")];
        note_former(&file, &former).unwrap();
        assert_eq!(noted_former(&file).as_deref(), Some(&former[..]));
        let other_boot = fs::read_to_string(&file).unwrap().replacen(' ', "0 ", 1);
        fs::write(&file, other_boot).unwrap();
        assert_eq!(noted_former(&file), None);
    }
}
