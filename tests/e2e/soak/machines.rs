//! Disks and Docker daemons of the soak test's machines, and the steps that hold them.
//!
//! Each machine has its data directory on a small disk, and each node has a Docker daemon in its
//! own network namespace. A step holds the machines that it stops or cuts off, so that no other
//! step starts or removes them meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::json;
use skiff_lab::{Machine, Role};
use skiff_tests::{Dockerd, SmallDisk};

use super::registry;

/// Sizes of the disks in MiB. A node's has room for the database's volume and a spare copy.
const MASTER_DISK: u32 = 320;
const NODE_DISK: u32 = 800;
/// Images that every node has from the start. The others come from the registry.
const PRELOADED_IMAGES: [&str; 3] =
    ["skiff-example/busybox:latest", "skiff-example/postgres:v1", "skiff-example/site-operator:v1"];

pub(super) struct Machines {
    // Dropped in this order: containers use the disks.
    dockers: Mutex<BTreeMap<String, Arc<Mutex<Dockerd>>>>,
    disks: Mutex<BTreeMap<String, Arc<SmallDisk>>>,
    state: Mutex<Membership>,
    lab_dir: PathBuf,
    docker_dir: PathBuf,
}

#[derive(Default)]
struct Membership {
    /// Machines that have joined and are not leaving. Only these meet faults.
    members: BTreeSet<String>,
    reserved: BTreeSet<String>,
}

/// Machines that one step has for itself, until this is dropped.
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

    /// Gives a new machine its disk, and a node its Docker.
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

    /// Removes the Docker and the disk of a machine that has left the lab.
    pub(super) fn remove_disk_and_docker(&self, name: &str) {
        let docker = lock_ignoring_poison(&self.dockers).remove(name);
        drop(docker);
        lock_ignoring_poison(&self.disks).remove(name);
        for dir in [&self.docker_dir, &self.lab_dir] {
            skiff_files::remove_tree(&dir.join(name)).unwrap();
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

    /// The members whose names begin with `master`, `node` or nothing.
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

    /// Holds all of these members, or none.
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
        // The mount points have kept the lab from removing its temporary directory.
        if let Err(error) = skiff_files::remove_tree(self.lab_dir.parent().unwrap()) {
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

/// Locks also after a failure, because the clean-up needs the content.
pub(super) fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
