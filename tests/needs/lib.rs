//! Requirements of tests beyond Rust. A test whose requirement is missing fails; it is
//! left out only if the user names the requirement, as in `SKIFF_TEST_SKIP=root,docker`.

mod port;
mod time;

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

pub use port::Port;
pub use time::{bounded, cpu_time, grows_linearly, scaled};

const VARIABLE: &str = "SKIFF_TEST_SKIP";

/// A requirement of a test.
#[derive(Clone, Copy)]
pub struct Need {
    /// The word that skips it.
    name: &'static str,
    /// The way to get it.
    advice: &'static str,
    is_met: fn() -> bool,
}

/// Network namespaces, mounts and files of other users.
pub const ROOT: Need =
    Need { name: "root", advice: "run it as root", is_met: || nix::unistd::geteuid().is_root() };

/// The machine's Docker.
pub const DOCKER: Need = Need {
    name: "docker",
    advice: "start Docker, as `make test-deps` does",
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
    is_met: || is_built("kubectl-1.20/kubectl"),
};

/// Kubernetes' Python client, which `make test-deps` installs.
pub const PYTHON_CLIENT: Need = Need {
    name: "python-client",
    advice: "run `make test-deps` with PyPI in reach",
    is_met: || is_built("python-client/installed"),
};

/// Whether the user has asked to skip tests with this requirement.
///
/// # Panics
/// If the requirement is neither met nor skipped.
#[must_use]
#[track_caller]
pub fn skipped(need: Need) -> bool {
    let is_skipped = decide(need, &std::env::var(VARIABLE).unwrap_or_default());
    if is_skipped {
        // The harness would hide `eprintln!` of a test that passes.
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {VARIABLE} has {}", need.name);
    }
    is_skipped
}

#[track_caller]
fn decide(Need { name, advice, is_met }: Need, skips: &str) -> bool {
    let is_skipped = skips.split(',').any(|skip| skip.trim() == name);
    assert!(is_skipped || is_met(), "this test needs {name}: {advice}, or set {VARIABLE}={name}");
    is_skipped
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

fn is_built(file: &str) -> bool {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target").join(file).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSING: Need = Need { name: "moon", advice: "wait for the night", is_met: || false };

    #[test]
    fn only_the_user_skips_a_test() {
        assert!(decide(MISSING, "root, moon"));
        assert!(!decide(Need { is_met: || true, ..MISSING }, "root"));
    }

    #[test]
    #[should_panic(expected = "needs moon: wait for the night, or set SKIFF_TEST_SKIP=moon")]
    fn a_missing_requirement_fails_the_test() {
        decide(MISSING, "moonlight");
    }
}
