//! Helpers for end-to-end tests. They run the built binaries, the real `kubectl` and the real
//! Docker, and they start clusters that are removed even if a test fails.
//!
//! The tests of one file can share a cluster ([`Shared`]). Each test then creates its objects in
//! its own [`Namespace`]. Tests wait for conditions with a timeout ([`eventually`]) instead of
//! sleeping. Each test ends by reading all objects back ([`read_back()`]).

mod browser;
mod client;
mod cluster;
mod command;
mod csi_driver;
mod disk;
mod dockerd;
mod extension;
mod footprint;
mod helm;
mod load;
mod master;
mod namespace;
mod panics;
mod patience;
mod read_back;
mod registry;
mod sandbox;
mod shared;

pub use browser::{Background, Browser, dashboard};
pub use client::client_of;
pub use cluster::{Cluster, Lab};
pub use command::{Kubectl, Output, docker, kubectl_in, run, skiff, skiffctl, words};
pub use csi_driver::{CsiDriver, Fault};
pub use disk::SmallDisk;
pub use dockerd::{Dockerd, Dockers};
pub use extension::deploy_extension;
pub use footprint::{Footprint, assert_no_sandbox_image, containers_of};
pub use helm::helm;
pub use load::{Load, fetch};
pub use master::Master;
pub use namespace::Namespace;
pub use patience::scaled_words;
pub use read_back::read_back;
pub use registry::Registry;
pub use sandbox::Sandbox;
pub use shared::{InUse, Shared};
pub use skiff_test_needs::scaled;

use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The shortest and the longest pause between two attempts of [`eventually`].
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .expect("the repository exists")
}

/// Repeats `check` until it returns `Ok`, and returns the value. Panics with the last error after
/// `limit`, which is multiplied by `TEST_SLOWDOWN`.
#[track_caller]
pub fn eventually<T>(
    what: &str,
    limit: Duration,
    mut check: impl FnMut() -> Result<T, String>,
) -> T {
    let limit = scaled(limit);
    let begun = Instant::now();
    loop {
        let attempt = Instant::now();
        match check() {
            Ok(value) => return value,
            // Give up only if the attempt began after the deadline. An earlier attempt may have
            // seen an old state and then stalled.
            Err(complaint) if attempt > begun + limit => {
                panic!("{what}: not within {limit:?}: {complaint}")
            }
            Err(_) => {
                // The longer the check takes and the wait lasts, the longer is the pause. This
                // leaves CPU time for the cluster.
                let pause = (3 * attempt.elapsed()).min(begun.elapsed() / 2);
                std::thread::sleep(pause.min(MAX_PAUSE).max(scaled(MIN_PAUSE)));
            }
        }
    }
}

/// Reserves a free TCP port until this process exits, and returns its number.
pub fn free_port() -> u16 {
    std::mem::ManuallyDrop::new(skiff_test_needs::Port::reserve()).number
}

/// Prints the name of a step, so that the output of a failed test shows its progress.
pub fn step(text: &str) {
    println!("--- {text}");
}

/// Panics unless the test runs as root. Root is needed for network namespaces and firewall rules.
pub fn need_root() {
    assert!(nix::unistd::Uid::effective().is_root(), "end-to-end tests run as root");
}
