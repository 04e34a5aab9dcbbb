//! Requirements of tests beyond Rust.
//!
//! Under `cargo test`, a test whose requirement is missing prints `SKIPPED` and the reason.
//! The Makefile sets `SKIFF_TEST_STRICT`, with which it fails instead, unless the user names
//! the requirement, as in `SKIFF_TEST_SKIP=root,docker`.

mod port;
mod time;

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
pub use port::Port;
pub use time::{bounded, cpu_time, grows_linearly, scaled};

const SKIP_VARIABLE: &str = "SKIFF_TEST_SKIP";

/// A requirement of a test.
#[derive(Clone, Copy)]
pub struct Need {
    /// The word that skips it.
    name: &'static str,
    /// The way to get it.
    advice: &'static str,
    is_met: fn() -> bool,
}

/// Network namespaces with their rules, mounts, and files of other users.
pub const ROOT: Need = Need {
    name: "root",
    advice: "run it as root, with CAP_SYS_ADMIN and the programs of `make deps`",
    is_met: || {
        nix::unistd::geteuid().is_root()
            && can_make_namespaces()
            && ["ip", "nft", "iptables", "sysctl"].into_iter().all(is_installed)
    },
};

/// The machine's Docker.
pub const DOCKER: Need = Need {
    name: "docker",
    advice: "start Docker, as `make deps` does, and get access to its socket",
    is_met: || UnixStream::connect("/var/run/docker.sock").is_ok(),
};

/// The program `etcd`.
pub const ETCD: Need =
    Need { name: "etcd", advice: "install etcd-server", is_met: || is_installed("etcd") };

/// The program `nginx`, which Debian keeps out of a user's `PATH`.
pub const NGINX: Need = Need {
    name: "nginx",
    advice: "install nginx",
    is_met: || is_installed("nginx") || Path::new("/usr/sbin/nginx").is_file(),
};

/// The program `dbus-daemon`.
pub const DBUS: Need =
    Need { name: "dbus", advice: "install dbus-daemon", is_met: || is_installed("dbus-daemon") };

/// The program `python3`.
pub const PYTHON: Need =
    Need { name: "python", advice: "install python3", is_met: || is_installed("python3") };

/// The program `chromium`.
pub const CHROMIUM: Need =
    Need { name: "chromium", advice: "install chromium", is_met: || is_installed("chromium") };

/// A machine on which a test can put its own program in place of NVIDIA's hook.
pub const FAKE_GPUS: Need = Need {
    name: "fake-gpus",
    advice: "run it on a machine with dockerd and without nvidia-container-runtime-hook",
    is_met: || is_installed("dockerd") && !is_installed("nvidia-container-runtime-hook"),
};

/// The oldest supported client, which `make test-deps` unpacks.
pub const OLD_KUBECTL: Need = Need {
    name: "kubectl-1.20",
    advice: "run `make test-deps` on Debian 12, or put that version at target/kubectl-1.20/kubectl",
    is_met: || exists_in_target_dir("kubectl-1.20/kubectl"),
};

/// Kubernetes' Python client, which `make test-deps` installs.
pub const PYTHON_CLIENT: Need = Need {
    name: "python-client",
    advice: "run `make test-deps` with PyPI in reach",
    is_met: || exists_in_target_dir("python-client/installed"),
};

/// Whether a test with this requirement has to be left out. Prints the reason.
///
/// # Panics
/// In a strict run, if the requirement is neither met nor skipped by the user.
#[must_use]
#[track_caller]
pub fn skipped(need: Need) -> bool {
    let skips = std::env::var(SKIP_VARIABLE).unwrap_or_default();
    let Some(reason) = reason_to_skip(need, &skips, is_env_flag_set("SKIFF_TEST_STRICT")) else {
        return false;
    };
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    // The harness would hide `eprintln!` of a test that passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
    true
}

/// The size of a search: `long` with `SKIFF_TEST_LONG=1`, which `make test-all` sets.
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

/// Root in an ordinary container cannot.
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
