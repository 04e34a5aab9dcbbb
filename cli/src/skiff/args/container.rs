//! Flags that control how a node runs its containers: seccomp, the OOM killer, sysctls and shims.

use clap::{ArgAction, Args, value_parser};
use skiff_agent::pod::admit::sysctl_pattern;

/// Larger groups would save almost no further memory, but a crash would stop even more pods.
const MAX_PODS_PER_SHIM: i64 = 32;

/// The flags that control how a node runs its containers.
#[derive(Debug, Clone, Args)]
pub(crate) struct ContainerArgs {
    /// Use the seccomp profile RuntimeDefault for containers that specify none; if false, they are
    /// Unconfined, as in Kubernetes [default: true]
    #[arg(long, value_name = "BOOL", env = "SKIFF_SECCOMP_DEFAULT", num_args = 0..=1,
          default_missing_value = "true")]
    seccomp_default: Option<bool>,
    /// Let the OOM killer kill only one process, as on cgroup v1, instead of the whole container
    /// [default: false]
    #[arg(long, value_name = "BOOL", env = "SKIFF_SINGLE_PROCESS_OOM_KILL", num_args = 0..=1,
          default_missing_value = "true")]
    single_process_oom_kill: Option<bool>,
    /// Unsafe sysctls that pods on this node may set, such as net.core.somaxconn,kernel.msg*
    // With `ArgAction::Set`, the command line replaces the list of the config file.
    #[arg(long, value_name = "NAME,…", env = "SKIFF_ALLOWED_UNSAFE_SYSCTLS", value_delimiter = ',',
          action = ArgAction::Set, value_parser = sysctl_pattern)]
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    /// Save memory by letting up to this many pods share one containerd shim, such as 8; a crashed
    /// shim stops all of its pods [default: 1]
    #[arg(long, value_name = "NUMBER", env = "SKIFF_PODS_PER_SHIM",
          value_parser = value_parser!(u8).range(1..=MAX_PODS_PER_SHIM))]
    pods_per_shim: Option<u8>,
}

impl ContainerArgs {
    pub(crate) fn seccomp_default(&self) -> bool {
        self.seccomp_default.unwrap_or(true)
    }

    pub(crate) fn single_process_oom_kill(&self) -> bool {
        self.single_process_oom_kill.unwrap_or(false)
    }

    pub(crate) fn pods_per_shim(&self) -> usize {
        self.pods_per_shim.map_or(1, usize::from)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::Parser;

    use super::super::{Cli, Command, config_file};
    use super::*;

    fn parse_up(line: Vec<OsString>) -> Result<ContainerArgs, clap::Error> {
        let command = Cli::try_parse_from(line)?.command;
        let Command::Up(args) = command else { panic!("{command:?}") };
        Ok(args.node.containers)
    }

    #[test]
    fn switches_are_turned_on_and_off_by_flag_and_file() {
        for (flags, text, expected) in [
            ("", "", (true, false)),
            ("--seccomp-default=false --single-process-oom-kill", "", (false, true)),
            ("", "{seccomp-default: false, single-process-oom-kill: true}", (false, true)),
            ("--seccomp-default", "seccomp-default: false", (true, false)),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, text).unwrap();
            let line = ["skiff", "up", "--config", file.path().to_str().unwrap()];
            let line = line.into_iter().chain(flags.split_whitespace()).map(Into::into);
            let line = config_file::expand(line.collect()).unwrap();
            let parsed = parse_up(line).unwrap();
            assert_eq!(
                (parsed.seccomp_default(), parsed.single_process_oom_kill()),
                expected,
                "{flags} {text}"
            );
        }
    }

    #[test]
    fn pods_per_shim_is_a_small_number() {
        for (flags, expected) in [
            ("", Some(1)),
            ("--pods-per-shim=8", Some(8)),
            ("--pods-per-shim=0", None),
            ("--pods-per-shim=33", None),
            ("--pods-per-shim=all", None),
        ] {
            let line = ["skiff", "up"].into_iter().chain(flags.split_whitespace());
            let parsed = parse_up(line.map(OsString::from).collect()).ok();
            let parsed = parsed.map(|args| args.pods_per_shim());
            assert_eq!(parsed, expected, "{flags}");
        }
    }

    #[test]
    fn repeated_lists_add_up_and_replace_that_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "allowed-unsafe-sysctls: [kernel.sem]").unwrap();
        let line = format!(
            "skiff up --config {} --allowed-unsafe-sysctls=net.a,net.b \
             --kube-reserved cpu=1,memory=1 --allowed-unsafe-sysctls net.c --kube-reserved=cpu=2",
            file.path().display()
        );
        let line = config_file::expand(line.split(' ').map(Into::into).collect()).unwrap();
        assert_eq!(line.last().unwrap(), "--kube-reserved=memory=1,cpu=2");
        let parsed = parse_up(line).unwrap();
        assert_eq!(parsed.allowed_unsafe_sysctls, ["net.a", "net.b", "net.c"]);
    }
}
