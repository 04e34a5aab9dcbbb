//! Support for end-to-end tests: the built programs, real `kubectl`, real Docker,
//! and clusters that are removed even when a test fails.
//!
//! Tests of one file can share a cluster ([`Shared`]); each creates its objects in a
//! [`Namespace`] of its own. Tests wait for conditions with a time-out
//! ([`eventually`]) instead of sleeping. Each ends by reading all objects back ([`read_back()`]).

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

/// Bounds of the pause between two attempts of [`eventually`].
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The repository's directory.
pub fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .canonicalize()
        .expect("the repository exists")
}

/// Repeats `check` until it returns a value. Panics with its last error after the scaled `limit`.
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
            // An attempt that began in time may have seen an old state, and then stalled.
            Err(complaint) if attempt > begun + limit => {
                panic!("{what}: not within {limit:?}: {complaint}")
            }
            Err(_) => {
                // In a long wait, a costly check leaves the processors to the cluster.
                let pause = (3 * attempt.elapsed()).min(begun.elapsed() / 2);
                std::thread::sleep(pause.min(MAX_PAUSE).max(scaled(MIN_PAUSE)));
            }
        }
    }
}

/// A TCP port that stays reserved for the caller until this process ends.
pub fn free_port() -> u16 {
    std::mem::ManuallyDrop::new(skiff_test_needs::Port::reserve()).number
}

/// Prints the name of a step, so that the output of a failed test shows its progress.
pub fn step(text: &str) {
    println!("--- {text}");
}

/// Panics unless the test runs as root, which network namespaces and rules need.
pub fn need_root() {
    assert!(nix::unistd::Uid::effective().is_root(), "end-to-end tests run as root");
}
