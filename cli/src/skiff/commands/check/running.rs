//! Reads the flags of the Skiff process on this machine. With them, `skiff check` tests the address
//! and ports that this process really uses.

use std::path::Path;
use std::str::FromStr;

use crate::skiff::args::config_file;
use crate::skiff::preflight::{self, LockHolder};

/// The command line and environment of the Skiff process that uses a data directory. All fields are
/// empty if no process uses the directory.
#[derive(Default)]
pub(super) struct ProcessFlags {
    proc_dir: String,
    arguments: String,
    variables: String,
}

impl ProcessFlags {
    pub(super) fn for_data_dir(data_dir: &Path) -> Self {
        let Some(LockHolder::Process(pid)) = preflight::find_lock_holder(data_dir) else {
            return Self::default();
        };
        Self::from_proc_dir(format!("/proc/{pid}"))
    }

    /// Reads the flags of the current process.
    ///
    /// A process must not look itself up through the lock of its own data directory. That lookup
    /// closes the lock file, which would release the process's lock.
    pub(super) fn for_current_process() -> Self {
        Self::from_proc_dir("/proc/self".to_owned())
    }

    fn from_proc_dir(proc_dir: String) -> Self {
        let read = |file| std::fs::read_to_string(format!("{proc_dir}/{file}")).unwrap_or_default();
        Self { arguments: read("cmdline"), variables: read("environ"), proc_dir }
    }

    /// Returns the value of a flag. Looks first at the command line, then at the flag's environment
    /// variable, and then in the config file.
    pub(super) fn get<T: FromStr>(&self, flag: &str) -> Option<T> {
        let in_file = || {
            let file =
                Path::new(&self.proc_dir).join("cwd").join(self.argument_or_variable("config")?);
            config_file::read_flag_value(&file, flag).ok()?
        };
        self.argument_or_variable(flag).map(str::to_owned).or_else(in_file)?.parse().ok()
    }

    /// Returns whether the process is `skiff server`, which runs no pods.
    pub(super) fn is_server(&self) -> bool {
        self.arguments.split('\0').nth(1) == Some("server")
    }

    fn argument_or_variable(&self, flag: &str) -> Option<&str> {
        let argument = |separator| self.arguments.rsplit_once(&format!("\0--{flag}{separator}"));
        if let Some((_, from_value)) = argument('\0').or(argument('=')) {
            return from_value.split('\0').next();
        }
        let variable = format!("SKIFF_{}=", flag.to_uppercase().replace('-', "_"));
        self.variables.split('\0').find_map(|entry| entry.strip_prefix(&variable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_precede_variables() {
        let arguments = "skiff up --a 1 --b=2 ".replace(' ', "\0");
        let flags = ProcessFlags {
            arguments,
            variables: "SKIFF_A=9\0SKIFF_C_D=3\0".into(),
            ..ProcessFlags::default()
        };
        assert_eq!(
            ["a", "b", "c-d", "e"].map(|flag| flags.get::<u8>(flag)),
            [Some(1), Some(2), Some(3), None]
        );
    }
}
