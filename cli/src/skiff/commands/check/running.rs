//! Flags of the Skiff that runs here, so that the check judges its address and ports.

use std::path::Path;
use std::str::FromStr;

use crate::skiff::args::config_file;
use crate::skiff::preflight::{self, Holder};

/// Command line and environment of the process that uses a data directory; empty without one.
#[derive(Default)]
pub(super) struct Flags {
    process: String,
    arguments: String,
    variables: String,
}

impl Flags {
    pub(super) fn of(data_dir: &Path) -> Self {
        let Some(Holder::Process(pid)) = preflight::holder(data_dir) else {
            return Self::default();
        };
        Self::read(format!("/proc/{pid}"))
    }

    /// The flags of this process. It must not ask for the holder of its own directory: closing
    /// the lock file would release its lock.
    pub(super) fn own() -> Self {
        Self::read("/proc/self".to_owned())
    }

    fn read(process: String) -> Self {
        let read = |file| std::fs::read_to_string(format!("{process}/{file}")).unwrap_or_default();
        Self { arguments: read("cmdline"), variables: read("environ"), process }
    }

    /// The value of a flag, from the command line, its variable or the config file.
    pub(super) fn get<T: FromStr>(&self, flag: &str) -> Option<T> {
        let in_file = || {
            let file = Path::new(&self.process).join("cwd").join(self.given("config")?);
            config_file::value_of(&file, flag).ok()?
        };
        self.given(flag).map(str::to_owned).or_else(in_file)?.parse().ok()
    }

    /// Whether the process is `skiff server`, which runs no pods.
    pub(super) fn is_server(&self) -> bool {
        self.arguments.split('\0').nth(1) == Some("server")
    }

    fn given(&self, flag: &str) -> Option<&str> {
        let argument = |between| self.arguments.rsplit_once(&format!("\0--{flag}{between}"));
        if let Some((_, rest)) = argument('\0').or(argument('=')) {
            return rest.split('\0').next();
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
        let flags =
            Flags { arguments, variables: "SKIFF_A=9\0SKIFF_C_D=3\0".into(), ..Flags::default() };
        assert_eq!(
            ["a", "b", "c-d", "e"].map(|flag| flags.get::<u8>(flag)),
            [Some(1), Some(2), Some(3), None]
        );
    }
}
