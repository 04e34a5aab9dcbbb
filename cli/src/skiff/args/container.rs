//! Flags that control how a node runs its containers: seccomp, the OOM killer, sysctls and shims.

use clap::{Arg, ArgMatches, value_parser};
use skiff_agent::pod::admit::sysctl_pattern;

const SECCOMP_FLAG: &str = "seccomp-default";
const SINGLE_OOM_KILL_FLAG: &str = "single-process-oom-kill";
const SYSCTLS_FLAG: &str = "allowed-unsafe-sysctls";
pub(crate) const PODS_PER_SHIM_FLAG: &str = "pods-per-shim";

/// Larger groups would save almost no further memory, but a crash would stop even more pods.
const MAX_PODS_PER_SHIM: i64 = 32;

/// Defines the flags for containers. They are not fields of `NodeArgs`, because other crates build
/// that struct with a literal.
pub(crate) fn flags() -> [Arg; 4] {
    let flag = |name| {
        let flag = Arg::new(name).long(name).value_name("BOOL").value_parser(value_parser!(bool));
        flag.num_args(0..=1).default_missing_value("true")
    };
    [
        flag(SECCOMP_FLAG).env("SKIFF_SECCOMP_DEFAULT").help(
            "Use the seccomp profile RuntimeDefault for containers that specify none; if false, \
             they are Unconfined, as in Kubernetes [default: true]",
        ),
        flag(SINGLE_OOM_KILL_FLAG).env("SKIFF_SINGLE_PROCESS_OOM_KILL").help(
            "Let the OOM killer kill only one process, as on cgroup v1, instead of the whole \
             container [default: false]",
        ),
        Arg::new(SYSCTLS_FLAG)
            .long(SYSCTLS_FLAG)
            .value_name("NAME,…")
            .env("SKIFF_ALLOWED_UNSAFE_SYSCTLS")
            .value_delimiter(',')
            .value_parser(sysctl_pattern)
            .help(
                "Unsafe sysctls that pods on this node may set, such as \
                 net.core.somaxconn,kernel.msg*",
            ),
        Arg::new(PODS_PER_SHIM_FLAG)
            .long(PODS_PER_SHIM_FLAG)
            .value_name("NUMBER")
            .env("SKIFF_PODS_PER_SHIM")
            .value_parser(value_parser!(u8).range(1..=MAX_PODS_PER_SHIM))
            .help(
                "Save memory by letting up to this many pods share one containerd shim, such as 8; \
                 a crashed shim stops all of its pods [default: 1]",
            ),
    ]
}

/// The values of the flags for containers.
pub(crate) struct ContainerOptions {
    pub(crate) seccomp_default: bool,
    pub(crate) single_process_oom_kill: bool,
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    pub(crate) pods_per_shim: usize,
}

/// Reads the options for containers from the command line of `skiff up` or `skiff agent`.
pub(crate) fn read_container_options(skiff: &ArgMatches) -> ContainerOptions {
    let flags = skiff.subcommand().map(|(_, flags)| flags);
    let given = |name| flags?.get_one::<bool>(name).copied();
    let sysctls = flags.and_then(|flags| flags.get_many::<String>(SYSCTLS_FLAG));
    let pods_per_shim = flags.and_then(|flags| flags.get_one::<u8>(PODS_PER_SHIM_FLAG).copied());
    ContainerOptions {
        seccomp_default: given(SECCOMP_FLAG).unwrap_or(true),
        single_process_oom_kill: given(SINGLE_OOM_KILL_FLAG).unwrap_or(false),
        allowed_unsafe_sysctls: sysctls.into_iter().flatten().cloned().collect(),
        pods_per_shim: pods_per_shim.map_or(1, usize::from),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::{Cli, config_file};
    use super::*;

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
            let parsed =
                read_container_options(&Cli::command().try_get_matches_from(line).unwrap());
            assert_eq!(
                (parsed.seccomp_default, parsed.single_process_oom_kill),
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
            let matches = Cli::command().try_get_matches_from(line).ok();
            let parsed = matches.map(|matches| read_container_options(&matches).pods_per_shim);
            assert_eq!(parsed, expected, "{flags}");
        }
    }

    #[test]
    fn repeated_lists_add_up_and_replace_that_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "allowed-unsafe-sysctls: [kernel.sem]").unwrap();
        let line = format!(
            "skiff up --config {} --{SYSCTLS_FLAG}=net.a,net.b --kube-reserved cpu=1,memory=1 \
             --{SYSCTLS_FLAG} net.c --kube-reserved=cpu=2",
            file.path().display()
        );
        let line = config_file::expand(line.split(' ').map(Into::into).collect()).unwrap();
        assert_eq!(line.last().unwrap(), "--kube-reserved=memory=1,cpu=2");
        let parsed = read_container_options(&Cli::command().try_get_matches_from(line).unwrap());
        assert_eq!(parsed.allowed_unsafe_sysctls, ["net.a", "net.b", "net.c"]);
    }
}
