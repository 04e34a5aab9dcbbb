//! Removes a lab or one of its machines. Every removal can be repeated after a failure.

use std::fs;
use std::io;
use std::path::Path;

use skiff_files::{data_dir, remove_tree};

use crate::lab::{Lab, LabError, RESETTING, SAVED, SETTINGS, STATE, doing, refuse};
use crate::plan::{Machine, Role};
use crate::{netns, outside, switch};

/// Files of the lab as a whole.
const FILES: [&str; 10] = [
    "revoked-accounts",
    "admin.kubeconfig",
    "internal.kubeconfig",
    "front.log",
    "dashboard.log",
    "outside.log",
    outside::NAME,
    "ports.json",
    "frozen",
    RESETTING,
];
/// Number of machines that are cleaned at a time.
const AT_ONCE: usize = 8;

impl Lab {
    /// Removes everything that the lab created, and continues after failures.
    /// The directory stays if something is left, so that the removal can be
    /// repeated.
    pub fn remove(&self) -> Result<(), LabError> {
        let failures = self.stop_and_disconnect();
        let failures = if failures.is_empty() { self.remove_files() } else { failures };
        if failures.is_empty() { Ok(()) } else { Err(LabError::Remains(failures.join("; "))) }
    }

    /// Removes a machine with its containers and data, and last from the plan.
    pub fn remove_machine(&mut self, machine: &Machine) -> Result<(), LabError> {
        self.kill(machine)?;
        // The other nodes of its Docker would take seconds to build Skiff's images again.
        let docker = |node| self.plan.docker_socket(node);
        let is_shared = self.nodes().any(|it| it != machine && docker(it) == docker(machine));
        self.clean(machine, is_shared)?;
        doing(format!("disconnect {}", machine.name), switch::remove_machine(&self.plan, machine))?;
        remove(&self.plan.data_dir(machine), data_dir::purge)?;
        remove(&self.log(machine), remove_tree)?;
        self.plan.machines.retain(|other| other != machine);
        if machine.role == Role::Hollow {
            self.plan.hollow = 0;
        }
        self.save()
    }

    fn stop_and_disconnect(&self) -> Vec<String> {
        // Nodes first: their clean-up may need the masters.
        let mut results = self.on_nodes(|node| self.stop(node));
        // Nodes share images, which only the last one can remove. So a second round follows.
        drop(self.on_nodes(|node| self.clean(node, true)));
        for machine in self.plan.machines.iter().rev() {
            results.push(self.stop(machine));
            results.push(self.clean(machine, false));
        }
        results.extend(["dashboard", "front", outside::NAME].map(|name| self.stop_on_host(name)));
        results.extend(
            switch::remove(&self.plan)
                .into_iter()
                .map(|error| doing("remove the network", Err(error))),
        );
        failures_of(results)
    }

    fn remove_files(&self) -> Vec<String> {
        let dir = &self.plan.dir;
        let mut results = Vec::new();
        for machine in &self.plan.machines {
            results.push(remove(&self.plan.data_dir(machine), data_dir::purge));
            results.push(remove(&self.log(machine), remove_tree));
        }
        for entry in fs::read_dir(dir.join(SAVED)).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().ends_with(STATE) {
                results.push(remove(&entry.path(), remove_tree));
            }
        }
        results.push(remove(&dir.join(SAVED), data_dir::remove_if_empty));
        results
            .extend(FILES.iter().chain(&SETTINGS).map(|file| remove(&dir.join(file), remove_tree)));
        // Last, because this file tells that there is something to remove.
        if results.iter().all(Result::is_ok) {
            results.push(remove(&dir.join("lab.json"), remove_tree));
            results.push(remove(dir, data_dir::remove_if_empty));
        }
        failures_of(results)
    }

    /// Does `work` for several nodes at a time.
    pub(crate) fn on_nodes<T: Send>(&self, work: impl Fn(&Machine) -> T + Sync) -> Vec<T> {
        let mut results = Vec::new();
        for nodes in Vec::from_iter(self.nodes()).chunks(AT_ONCE) {
            std::thread::scope(|scope| {
                for thread in Vec::from_iter(nodes.iter().map(|node| scope.spawn(|| work(node)))) {
                    results
                        .push(thread.join().unwrap_or_else(|bug| std::panic::resume_unwind(bug)));
                }
            });
        }
        results
    }

    /// Removes a machine's containers and mounts with its own `skiff down`.
    pub(crate) fn clean(&self, machine: &Machine, keep_images: bool) -> Result<(), LabError> {
        let traces = [netns::path(&machine.namespace), self.plan.data_dir(machine)];
        if !self.is_node(machine) || !traces.iter().any(|path| path.exists()) {
            return Ok(());
        }
        let what = format!("clean up after {}", machine.name);
        // A reboot or a failed removal takes the namespace, but leaves containers.
        doing(&what, netns::ensure(&machine.namespace))?;
        let mut command = self.command(machine, &self.program)?;
        if keep_images {
            command.args(["lab", "clean", &machine.name, "--dir"]).arg(&self.plan.dir);
        } else {
            command.args(["down", "--data-dir"]).arg(self.plan.data_dir(machine));
            command.arg("--docker-socket").arg(self.plan.docker_socket(machine));
        }
        // The clean-up of a command that was killed may still run, and holds this lock.
        if let Ok(log) = fs::File::open(self.log(machine)) {
            doing(&what, log.lock())?;
            command.stdin(log);
        }
        let output = doing(&what, command.output())?;
        if output.status.success() {
            return Ok(());
        }
        refuse(what, String::from_utf8_lossy(&output.stderr).trim())
    }
}

fn failures_of(results: Vec<Result<(), LabError>>) -> Vec<String> {
    results.into_iter().filter_map(Result::err).map(|error| chain(&error)).collect()
}

/// An error with its causes, on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(&format!(": {cause}"));
        source = cause.source();
    }
    text
}

pub(crate) fn remove(path: &Path, by: fn(&Path) -> io::Result<()>) -> Result<(), LabError> {
    doing(format!("remove {}", path.display()), by(path))
}
