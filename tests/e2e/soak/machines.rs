//! Manages the disks and Docker daemons of the soak test's machines, and lets a step reserve
//! machines.
//!
//! Each machine has its data directory on a small disk, and each node has a Docker daemon in the
//! node's network namespace. A step reserves the machines that it stops or partitions, so that no
//! other step starts or removes them meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::json;
use skiff_lab::{Machine, Role};
use skiff_tests::{Dockerd, SmallDisk};

use super::registry;

/// The size of a master's disk, in MiB.
const MASTER_DISK: u32 = 320;
/// The size of a node's disk, in MiB. It has room for the database's volume and a spare copy.
const NODE_DISK: u32 = 800;
/// The images that every node has from the start. All other images are pulled from the test's
/// registry.
const PRELOADED_IMAGES: [&str; 3] =
    ["skiff-example/busybox:latest", "skiff-example/postgres:v1", "skiff-example/site-operator:v1"];

pub(super) struct Machines {
    // The Docker daemons must be dropped before the disks, because containers use the disks.
    dockers: Mutex<BTreeMap<String, Arc<Mutex<Dockerd>>>>,
    disks: Mutex<BTreeMap<String, Arc<SmallDisk>>>,
    state: Mutex<Membership>,
    lab_dir: PathBuf,
    docker_dir: PathBuf,
}

#[derive(Default)]
struct Membership {
    /// The machines that have joined the cluster and are not leaving. Faults hit only these
    /// machines.
    members: BTreeSet<String>,
    reserved: BTreeSet<String>,
}

/// Machines that one step has reserved for itself. Dropping this value releases them.
pub(super) struct Reservation<'a> {
    machines: &'a Machines,
    pub(super) names: Vec<String>,
}

impl Machines {
    pub(super) fn new(lab_dir: &Path, docker_dir: &Path) -> Self {
        Self {
            dockers: Mutex::default(),
            disks: Mutex::default(),
            state: Mutex::default(),
            lab_dir: lab_dir.to_owned(),
            docker_dir: docker_dir.to_owned(),
        }
    }

    /// Mounts a disk for a new machine. If the machine is a node, also starts its Docker daemon.
    pub(super) fn add_disk_and_docker(&self, machine: &Machine) {
        let size = if machine.role == Role::Node { NODE_DISK } else { MASTER_DISK };
        let disk = SmallDisk::mount(&self.lab_dir.join(&machine.name), size);
        lock_ignoring_poison(&self.disks).insert(machine.name.clone(), Arc::new(disk));
        if machine.role != Role::Node {
            return;
        }
        skiff_lab::netns::ensure(&machine.namespace).unwrap();
        let config = json!({
            "live-restore": machine.name.ends_with(['0', '2', '4', '6', '8']),
            "insecure-registries": [registry::HOST],
        });
        let mut docker = Dockerd::new(&self.docker_dir, machine, &config);
        docker.start();
        PRELOADED_IMAGES.iter().for_each(|image| docker.give(image));
        lock_ignoring_poison(&self.dockers)
            .insert(machine.name.clone(), Arc::new(Mutex::new(docker)));
    }

    /// Removes the Docker daemon and the disk of a machine that has left the lab.
    pub(super) fn remove_disk_and_docker(&self, name: &str) {
        let docker = lock_ignoring_poison(&self.dockers).remove(name);
        drop(docker);
        lock_ignoring_poison(&self.disks).remove(name);
        for dir in [&self.docker_dir, &self.lab_dir] {
            skiff_util::files::remove_tree(&dir.join(name)).unwrap();
        }
    }

    pub(super) fn with_docker<T>(&self, node: &str, work: impl FnOnce(&mut Dockerd) -> T) -> T {
        let docker = lock_ignoring_poison(&self.dockers)[node].clone();
        work(&mut lock_ignoring_poison(&docker))
    }

    pub(super) fn disk(&self, name: &str) -> Arc<SmallDisk> {
        lock_ignoring_poison(&self.disks)[name].clone()
    }

    pub(super) fn free_disks(&self) {
        lock_ignoring_poison(&self.disks).values().for_each(|disk| disk.free());
    }

    /// Returns the members whose names begin with `role`, which is `master` or `node`. An empty
    /// `role` selects all members.
    pub(super) fn members(&self, role: &str) -> Vec<String> {
        lock_ignoring_poison(&self.state)
            .members
            .iter()
            .filter(|name| name.starts_with(role))
            .cloned()
            .collect()
    }

    pub(super) fn add_member(&self, name: &str) {
        lock_ignoring_poison(&self.state).members.insert(name.to_owned());
    }

    pub(super) fn remove_member(&self, name: &str) {
        lock_ignoring_poison(&self.state).members.remove(name);
    }

    /// Reserves all of these machines. Fails and reserves nothing if a machine is already reserved
    /// or is not a member.
    pub(super) fn try_reserve(&self, names: Vec<String>) -> Result<Reservation<'_>, String> {
        let mut state = lock_ignoring_poison(&self.state);
        let is_taken =
            |name: &&String| state.reserved.contains(*name) || !state.members.contains(*name);
        if let Some(name) = names.iter().find(is_taken) {
            return Err(format!("another step has {name}"));
        }
        state.reserved.extend(names.clone());
        Ok(Reservation { machines: self, names })
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.dockers).clear();
        lock_ignoring_poison(&self.disks).clear();
        // The lab could not remove its temporary directory while the disks were mounted in it.
        if let Err(error) = skiff_util::files::remove_tree(self.lab_dir.parent().unwrap()) {
            eprintln!("{} stays: {error}", self.lab_dir.display());
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.machines.state)
            .reserved
            .retain(|name| !self.names.contains(name));
    }
}

/// Locks a mutex even if a panic has poisoned it, because the clean-up after a failure needs the
/// data.
pub(super) fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
