//! Checks the requirements that tests have beyond Rust, such as root privileges or Docker.
//!
//! Under `cargo test`, a test whose requirement is missing prints `SKIPPED` and the reason. The
//! Makefile sets `SKIFF_TEST_STRICT`, which makes such a test fail instead. To skip the test even
//! then, list the requirement in `SKIFF_TEST_SKIP`, as in `SKIFF_TEST_SKIP=root,docker`.

pub mod netns;
mod port;
mod time;

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
pub use port::Port;
pub use time::{bounded, cpu_time, grows_linearly, scaled};

const SKIP_VARIABLE: &str = "SKIFF_TEST_SKIP";

/// Something that a test requires from the machine, such as root privileges or an installed tool.
#[derive(Clone, Copy)]
pub struct Need {
    /// The word in `SKIFF_TEST_SKIP` that skips the tests with this requirement.
    name: &'static str,
    /// The text that tells the user how to meet the requirement.
    advice: &'static str,
    is_met: fn() -> bool,
}

/// Requires root privileges and networking tools. Tests need them for network namespaces, firewall
/// rules, mounts, and the files of other users.
pub const ROOT: Need = Need {
    name: "root",
    advice: "run it as root, with CAP_SYS_ADMIN and the programs of `make deps`",
    is_met: || {
        nix::unistd::geteuid().is_root()
            && can_make_namespaces()
            && ["ip", "nft", "iptables", "sysctl"].into_iter().all(is_installed)
    },
};

/// Requires access to the host's Docker daemon.
pub const DOCKER: Need = Need {
    name: "docker",
    advice: "start Docker, as `make deps` does, and get access to its socket",
    is_met: || UnixStream::connect("/var/run/docker.sock").is_ok(),
};

/// Requires that `etcd` is installed.
pub const ETCD: Need =
    Need { name: "etcd", advice: "install etcd-server", is_met: || is_installed("etcd") };

/// Requires that `nginx` is installed. Debian installs it outside an ordinary user's `PATH`.
pub const NGINX: Need = Need {
    name: "nginx",
    advice: "install nginx",
    is_met: || is_installed("nginx") || Path::new("/usr/sbin/nginx").is_file(),
};

/// Requires that `dbus-daemon` is installed.
pub const DBUS: Need =
    Need { name: "dbus", advice: "install dbus-daemon", is_met: || is_installed("dbus-daemon") };

/// Requires that `python3` is installed.
pub const PYTHON: Need =
    Need { name: "python", advice: "install python3", is_met: || is_installed("python3") };

/// Requires that `chromium` is installed.
pub const CHROMIUM: Need =
    Need { name: "chromium", advice: "install chromium", is_met: || is_installed("chromium") };

/// Requires a machine with `dockerd` but without NVIDIA's container runtime hook, so that a test
/// can install a fake hook.
pub const FAKE_GPUS: Need = Need {
    name: "fake-gpus",
    advice: "run it on a machine with dockerd and without nvidia-container-runtime-hook",
    is_met: || is_installed("dockerd") && !is_installed("nvidia-container-runtime-hook"),
};

/// Requires the oldest supported `kubectl`, which `make test-deps` unpacks.
pub const OLD_KUBECTL: Need = Need {
    name: "kubectl-1.20",
    advice: "run `make test-deps` on Debian 12, or put that version at target/kubectl-1.20/kubectl",
    is_met: || exists_in_target_dir("kubectl-1.20/kubectl"),
};

/// Requires Kubernetes' Python client, which `make test-deps` installs.
pub const PYTHON_CLIENT: Need = Need {
    name: "python-client",
    advice: "run `make test-deps` with PyPI in reach",
    is_met: || exists_in_target_dir("python-client/installed"),
};

/// Returns whether a test with this requirement must be skipped, and prints the reason if so.
///
/// # Panics
///
/// Panics if `SKIFF_TEST_STRICT` is set, and the requirement is neither met nor listed in
/// `SKIFF_TEST_SKIP`.
#[must_use]
#[track_caller]
pub fn skipped(need: Need) -> bool {
    let skips = std::env::var(SKIP_VARIABLE).unwrap_or_default();
    let Some(reason) = reason_to_skip(need, &skips, is_env_flag_set("SKIFF_TEST_STRICT")) else {
        return false;
    };
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    // Write directly to stderr, because the test harness hides the `eprintln!` output of a test
    // that passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
    true
}

/// Chooses how many cases a test searches. Returns `long` if `SKIFF_TEST_LONG=1`, which
/// `make test-all` sets, and otherwise `short`.
pub fn search_size<T>(short: T, long: T) -> T {
    if is_env_flag_set("SKIFF_TEST_LONG") { long } else { short }
}

#[track_caller]
fn reason_to_skip(need: Need, skips: &str, is_strict: bool) -> Option<String> {
    let Need { name, advice, is_met } = need;
    if skips.split(',').any(|skip| skip.trim() == name) {
        return Some(format!("{SKIP_VARIABLE} has {name}"));
    }
    if is_met() {
        return None;
    }
    assert!(!is_strict, "this test needs {name}: {advice}, or set {SKIP_VARIABLE}={name}");
    Some(format!("it needs {name}; {advice}"))
}

fn is_env_flag_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns whether this process can create network namespaces. In an ordinary container, even root
/// cannot create them.
fn can_make_namespaces() -> bool {
    let attempt = std::thread::spawn(|| unshare(CloneFlags::CLONE_NEWNET));
    attempt.join().is_ok_and(|made| made.is_ok())
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

fn exists_in_target_dir(file: &str) -> bool {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target").join(file).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSING: Need = Need { name: "moon", advice: "wait for the night", is_met: || false };

    #[test]
    fn a_skip_names_its_reason() {
        let met = Need { is_met: || true, ..MISSING };
        for (need, skips, is_strict, reason) in [
            (MISSING, "root, moon", true, Some("SKIFF_TEST_SKIP has moon")),
            (met, "moon", false, Some("SKIFF_TEST_SKIP has moon")),
            (MISSING, "", false, Some("it needs moon; wait for the night")),
            (met, "root", true, None),
            (met, "", false, None),
        ] {
            assert_eq!(reason_to_skip(need, skips, is_strict).as_deref(), reason);
        }
    }

    #[test]
    #[should_panic(expected = "needs moon: wait for the night, or set SKIFF_TEST_SKIP=moon")]
    fn a_missing_requirement_fails_a_strict_run() {
        reason_to_skip(MISSING, "moonlight", true);
    }
}
