//! Removes a lab or one of its machines. Every removal can be repeated after a failure.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use skiff_util::files::lab_paths::SHARED_PATHS_FILE;
use skiff_util::files::{data_dir, remove_tree};

use crate::lab::{
    Lab, LabError, RESET_MARKER_FILE, SAVED_STATES_DIR, SETTINGS_FILES, STATE_DIR_SUFFIX,
    refuse_with_reason, with_io_context,
};
use crate::plan::{Machine, Role};
use crate::{netns, outside, switch};

/// The files in the lab's directory that do not belong to a single machine.
pub(crate) const LAB_WIDE_FILES: [&str; 10] = [
    "revoked-accounts",
    "admin.kubeconfig",
    "internal.kubeconfig",
    "front.log",
    "dashboard.log",
    "outside.log",
    outside::ROUTER_NAME,
    "ports.json",
    "frozen",
    RESET_MARKER_FILE,
];
/// The maximum number of nodes that are stopped or cleaned in parallel.
const MAX_PARALLEL_NODES: usize = 8;

/// Says what happens to Skiff's container images when a node is cleaned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Images {
    Keep,
    Remove,
}

impl Lab {
    /// Removes everything that the lab created, and continues after failures. If something cannot
    /// be removed, the lab's directory is kept, so that the removal can be repeated.
    pub fn remove(&self) -> Result<(), LabError> {
        let mut failures = self.stop_and_disconnect();
        if failures.is_empty() {
            failures = self.remove_files();
        }
        if failures.is_empty() { Ok(()) } else { Err(LabError::Remains { failures }) }
    }

    /// Removes a machine together with its containers and data. The last step removes the machine
    /// from the lab's list of machines in `lab.json`.
    pub fn remove_machine(&mut self, machine: &Machine) -> Result<(), LabError> {
        self.kill(machine)?;
        self.remove_guests(machine)?;
        // Keep Skiff's images if other nodes use the same Docker daemon, because those nodes would
        // need seconds to build the images again.
        let docker = |node| self.plan.docker_socket(node);
        let is_shared = self.nodes().any(|node| node != machine && docker(node) == docker(machine));
        let images = if is_shared { Images::Keep } else { Images::Remove };
        self.remove_containers_and_mounts(machine, images)?;
        with_io_context(
            format!("disconnect {}", machine.name),
            switch::remove_machine(&self.plan, machine),
        )?;
        remove_with_error_context(&self.plan.data_dir(machine), data_dir::purge)?;
        for file in self.files_of_machine(machine) {
            remove_with_error_context(&file, remove_tree)?;
        }
        self.plan.machines.retain(|other| other != machine);
        if machine.role == Role::Hollow {
            self.plan.hollow = 0;
        }
        self.save()
    }

    /// Stops all processes, and removes the containers and the network. Returns a message for each
    /// failure.
    fn stop_and_disconnect(&self) -> Vec<String> {
        let mut results = Vec::new();
        for machine in &self.plan.machines {
            results.push(self.remove_guests(machine));
        }
        // Stop the nodes before the masters, because their clean-up may need the masters.
        results.extend(self.map_nodes_in_parallel(|node| self.stop(node)));
        // The nodes share Docker images, which can be removed only when no other node uses them any
        // more. So first remove the containers of all nodes in parallel, and keep the images. The
        // loop below then removes the images.
        drop(
            self.map_nodes_in_parallel(|node| {
                self.remove_containers_and_mounts(node, Images::Keep)
            }),
        );
        for machine in self.plan.machines.iter().rev() {
            results.push(self.stop(machine));
            results.push(self.remove_containers_and_mounts(machine, Images::Remove));
        }
        results.extend(
            ["dashboard", "front", outside::ROUTER_NAME].map(|name| self.stop_on_host(name)),
        );
        results.extend(
            switch::remove(&self.plan)
                .into_iter()
                .map(|error| with_io_context("remove the network", Err(error))),
        );
        failure_messages(results)
    }

    /// Removes the lab's files and its directory. Returns a message for each failure.
    fn remove_files(&self) -> Vec<String> {
        let dir = &self.plan.dir;
        let mut results = Vec::new();
        for machine in &self.plan.machines {
            results.push(remove_with_error_context(&self.plan.data_dir(machine), data_dir::purge));
            for file in self.files_of_machine(machine) {
                results.push(remove_with_error_context(&file, remove_tree));
            }
        }
        for entry in fs::read_dir(dir.join(SAVED_STATES_DIR)).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().ends_with(STATE_DIR_SUFFIX) {
                results.push(remove_with_error_context(&entry.path(), remove_tree));
            }
        }
        results.push(remove_with_error_context(
            &dir.join(SAVED_STATES_DIR),
            data_dir::remove_if_empty,
        ));
        results.extend(
            LAB_WIDE_FILES
                .iter()
                .chain(&SETTINGS_FILES)
                .map(|file| remove_with_error_context(&dir.join(file), remove_tree)),
        );
        // The lab's copy of the revocations has the same name as a master's copy.
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("revoked-") && data_dir::is_ours(&name) {
                results.push(remove_with_error_context(&entry.path(), remove_tree));
            }
        }
        // Remove `lab.json` last, because this file tells a later attempt that there is still a lab
        // to remove. Only the list of shared paths stays longer, because a lab without that list
        // shares all of the computer's files.
        if results.iter().all(Result::is_ok) {
            results.push(remove_with_error_context(&dir.join("lab.json"), remove_tree));
            results.push(remove_with_error_context(&dir.join(SHARED_PATHS_FILE), remove_tree));
            results.push(remove_with_error_context(dir, data_dir::remove_if_empty));
        }
        failure_messages(results)
    }

    /// Returns the files that the lab keeps about a machine, outside the machine's data directory.
    fn files_of_machine(&self, machine: &Machine) -> [PathBuf; 4] {
        [
            self.log(machine),
            self.guest_kubeconfig(machine),
            self.guest_records_dir(machine),
            self.vacancy_marker(machine),
        ]
    }

    /// Runs `work` for every node, for several nodes in parallel, and returns the results.
    pub(crate) fn map_nodes_in_parallel<T: Send>(
        &self,
        work: impl Fn(&Machine) -> T + Sync,
    ) -> Vec<T> {
        let mut results = Vec::new();
        for nodes in Vec::from_iter(self.nodes()).chunks(MAX_PARALLEL_NODES) {
            std::thread::scope(|scope| {
                let threads = Vec::from_iter(nodes.iter().map(|node| scope.spawn(|| work(node))));
                for thread in threads {
                    let result =
                        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                    results.push(result);
                }
            });
        }
        results
    }

    /// Removes a machine's containers and mounts, by running `skiff down` in the machine's network
    /// namespace.
    pub(crate) fn remove_containers_and_mounts(
        &self,
        machine: &Machine,
        images: Images,
    ) -> Result<(), LabError> {
        let leftovers = [netns::path(&machine.namespace), self.plan.data_dir(machine)];
        if !self.is_node(machine) || !leftovers.iter().any(|path| path.exists()) {
            return Ok(());
        }
        let what = format!("remove the containers and mounts of {}", machine.name);
        // The clean-up command must run in the machine's network namespace. After a reboot or a
        // failed removal, that namespace may be gone although the containers still exist. So create
        // the namespace again if it is missing.
        with_io_context(&what, netns::ensure(&machine.namespace))?;
        let mut command = self.command(machine, &self.program)?;
        if images == Images::Keep {
            command.args(["lab", "clean", &machine.name, "--dir"]).arg(&self.plan.dir);
        } else {
            command.args(["down", "--data-dir"]).arg(self.plan.data_dir(machine));
            command.arg("--docker-socket").arg(self.plan.docker_socket(machine));
        }
        // An earlier command may have been killed while its clean-up process still runs. That
        // process holds the lock on the machine's log file, so wait for the lock.
        if let Ok(log) = fs::File::open(self.log(machine)) {
            with_io_context(&what, log.lock())?;
            command.stdin(log);
        }
        let output = with_io_context(&what, command.output())?;
        if output.status.success() {
            return Ok(());
        }
        refuse_with_reason(what, String::from_utf8_lossy(&output.stderr).trim())
    }
}

fn failure_messages(results: Vec<Result<(), LabError>>) -> Vec<String> {
    results.into_iter().filter_map(Result::err).map(|error| format_error_chain(&error)).collect()
}

/// Formats an error and all its causes on one line.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(&format!(": {cause}"));
        source = cause.source();
    }
    text
}

/// Calls `remove` on `path`. If that fails, returns an error that reads "cannot remove PATH".
pub(crate) fn remove_with_error_context(
    path: &Path,
    remove: fn(&Path) -> io::Result<()>,
) -> Result<(), LabError> {
    with_io_context(format!("remove {}", path.display()), remove(path))
}
