//! Runs the user's programs on a lab's machines, and ends them. A *guest* is a program that
//! `skiff lab exec` has started, together with the processes and containers that it has created.
//!
//! `lab exec` replaces itself with the guest, so no process of Skiff watches the guest. Later
//! commands find the guest's parts in these ways:
//!
//! - The first process has a record in the directory `DIR/MACHINE.guests`.
//! - Further processes descend from that process, or have inherited its environment.
//! - Containers have the label that the guest was given in its environment.
//!
//! Left out: a process that has left the machine's network namespace is not found. Neither is a
//! process that has both cleared its environment and lost its parent.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::libc::{STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::lab::{Lab, LabError, refuse_with_reason, with_io_context};
use crate::plan::Machine;
use crate::{
    ADDRESS_VARIABLE, DOCKER_SOCKET_VARIABLE, LABEL_VARIABLE, MACHINE_VARIABLE, netns, process,
};

/// The key of the label on a guest's containers. Skiff's agent selects its own containers by other
/// labels, so it never sees these containers.
const LABEL_KEY: &str = "skiff.lab.machine";
/// How long to wait for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

impl Lab {
    /// Creates a command that runs as a guest on `machine`. The caller must replace its own process
    /// with this command, because the current process is recorded as the guest.
    pub fn guest_command(&self, machine: &Machine, program: &Path) -> Result<Command, LabError> {
        let mut command = self.command(machine, program)?;
        command.env(MACHINE_VARIABLE, &machine.name);
        command.env(ADDRESS_VARIABLE, machine.address.to_string());
        command.env(LABEL_VARIABLE, self.guest_label_text(machine));
        command.env(DOCKER_SOCKET_VARIABLE, self.plan.docker_socket(machine));

        // Ignore an error, because the user may need `lab exec` to examine a full disk. The guest
        // can then still be found by its environment.
        let _ = self.record_guest(machine, std::process::id());
        Ok(command)
    }

    /// Returns the key and the value of the label for the containers of a machine's guests.
    pub fn guest_label(&self, machine: &Machine) -> (String, String) {
        (LABEL_KEY.to_owned(), format!("{}-{}", self.plan.id, machine.name))
    }

    /// Returns the path of the administrator's kubeconfig for use on `machine`.
    pub fn guest_kubeconfig(&self, machine: &Machine) -> PathBuf {
        // Avoid the obvious name `MACHINE.kubeconfig`, because the user may have such a file.
        self.plan.dir.join(format!("{}.lab-exec.kubeconfig", machine.name))
    }

    /// Whether a machine may have guests. If not, no command needs to ask Docker for their
    /// containers, so a lab without nodes works without Docker.
    pub fn may_have_guests(&self, machine: &Machine) -> bool {
        self.guest_records_dir(machine).exists()
    }

    /// Kills the processes of a machine's guests, and waits until they have exited. The current
    /// process and its ancestors are spared, because the user may have typed the current command
    /// in a shell on that machine. The rest of that command's pipeline is spared too.
    pub fn kill_guest_processes(&self, machine: &Machine) -> Result<(), LabError> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        let mut killed = BTreeSet::new();
        loop {
            // Search again in each round, because a guest may have just started another process.
            for pid in self.find_guest_processes(machine) {
                killed.extend(process_identity(pid).map(|identity| (pid, identity)));
                // The only possible error is that the process has just exited.
                let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
            }
            killed.retain(|(pid, identity)| process_identity(*pid).as_ref() == Some(identity));
            let Some((pid, _)) = killed.first() else { return Ok(()) };
            if Instant::now() > deadline {
                let what = format!("end the programs that `lab exec` started on {}", machine.name);
                let why = format!("process {pid} does not exit; try again when it has exited");
                return refuse_with_reason(what, why);
            }
            std::thread::sleep(process::STOP_POLL_INTERVAL);
        }
    }

    /// Removes the containers of a machine's guests. This crate has no Docker client, so it runs
    /// `skiff lab clean-guests`.
    pub(crate) fn remove_guest_containers(&self, machine: &Machine) -> Result<(), LabError> {
        if !self.may_have_guests(machine) {
            return Ok(());
        }
        let label = self.guest_label_text(machine);
        let what = format!("remove the containers of {} that have the label {label}", machine.name);
        let mut command = Command::new(&self.program);
        command.args(["lab", "clean-guests", &machine.name, "--dir"]).arg(&self.plan.dir);
        let output = with_io_context(&what, command.output())?;
        if output.status.success() {
            return Ok(());
        }
        refuse_with_reason(what, String::from_utf8_lossy(&output.stderr).trim())
    }

    /// Removes the processes and the containers of a machine's guests.
    pub(crate) fn remove_guests(&self, machine: &Machine) -> Result<(), LabError> {
        self.kill_guest_processes(machine)?;
        self.remove_guest_containers(machine)
    }

    pub(crate) fn guest_records_dir(&self, machine: &Machine) -> PathBuf {
        self.plan.dir.join(format!("{}.guests", machine.name))
    }

    fn guest_label_text(&self, machine: &Machine) -> String {
        let (key, value) = self.guest_label(machine);
        format!("{key}={value}")
    }

    /// Records that the process `pid` is a guest, and deletes the records of guests that have
    /// exited. A record is an empty file whose name identifies the process.
    fn record_guest(&self, machine: &Machine, pid: u32) -> io::Result<()> {
        let dir = self.guest_records_dir(machine);
        fs::create_dir_all(&dir)?;
        let identity = process_identity(pid).ok_or(io::ErrorKind::NotFound)?;
        fs::write(dir.join(identity), "")?;

        for record in fs::read_dir(&dir)?.flatten() {
            let name = record.file_name().to_string_lossy().into_owned();
            let recorded_pid = name.split('-').next().and_then(|number| number.parse().ok());
            if recorded_pid.and_then(process_identity) != Some(name) {
                skiff_util::files::remove_tree(&record.path())?;
            }
        }
        Ok(())
    }

    fn find_guest_processes(&self, machine: &Machine) -> Vec<u32> {
        let namespace = netns::path(&machine.namespace);
        let spared = BTreeSet::from_iter(process_and_ancestors(std::process::id()));
        let mut guests = Vec::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
            let is_on_machine =
                skiff_util::files::is_same_place(&entry.path().join("ns/net"), &namespace);
            if is_on_machine && !spared.contains(&pid) && self.descends_from_guest(machine, pid) {
                guests.push(pid);
            }
        }
        without_own_pipeline(guests)
    }

    /// Whether the process `pid` or one of its ancestors has a guest's record or environment.
    fn descends_from_guest(&self, machine: &Machine, pid: u32) -> bool {
        let records = self.guest_records_dir(machine);
        let variable = format!("{LABEL_VARIABLE}={}", self.guest_label_text(machine));
        process_and_ancestors(pid).any(|candidate| {
            let is_recorded =
                process_identity(candidate).is_some_and(|identity| records.join(identity).exists());
            let environment = fs::read(format!("/proc/{candidate}/environ")).unwrap_or_default();
            let mut entries = environment.split(|byte| *byte == 0);
            is_recorded || entries.any(|entry| entry == variable.as_bytes())
        })
    }
}

/// Returns `pids` without the processes that read the current process's output, such as `tee` in
/// `skiff lab down | tee log`.
fn without_own_pipeline(mut pids: Vec<u32>) -> Vec<u32> {
    let mut writers = vec![std::process::id()];
    while let Some(writer) = writers.pop() {
        let outputs = [pipe_of(writer, STDOUT_FILENO), pipe_of(writer, STDERR_FILENO)];
        let is_reader = |pid: &mut u32| {
            let input = pipe_of(*pid, STDIN_FILENO);
            input.is_some() && outputs.contains(&input)
        };
        writers.extend(pids.extract_if(.., is_reader));
    }
    pids
}

/// Returns the kernel's name for the pipe behind a file descriptor, such as `pipe:[4711]`. Returns
/// `None` if the file descriptor is not a pipe.
fn pipe_of(pid: u32, descriptor: i32) -> Option<PathBuf> {
    let target = fs::read_link(format!("/proc/{pid}/fd/{descriptor}")).ok()?;
    target.to_string_lossy().starts_with("pipe:").then_some(target)
}

/// Returns `PID-START_TIME` for a running process. The id alone is not enough, because the kernel
/// reuses process ids.
fn process_identity(pid: u32) -> Option<String> {
    let start_time = process::start_time(pid)?;
    Some(format!("{pid}-{start_time}"))
}

fn process_and_ancestors(pid: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(Some(pid), |child| {
        let status = fs::read_to_string(format!("/proc/{child}/status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        parent.trim().parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Size;

    fn lab_in(dir: &Path) -> Lab {
        let size = Size { masters: 1, nodes: 1, hollow: 0 };
        Lab::create(dir, size, None, Path::new("skiff")).unwrap()
    }

    #[test]
    fn each_machine_of_each_lab_has_its_own_label() {
        let dir = tempfile::tempdir().unwrap();
        let mut labels = BTreeSet::new();
        for name in ["first", "second"] {
            let lab = lab_in(&dir.path().join(name));
            labels.extend(lab.plan.machines.iter().map(|machine| lab.guest_label(machine)));
        }
        assert_eq!(labels.len(), 4);
    }

    #[test]
    fn the_children_of_a_recorded_process_are_guests_of_that_machine_only() {
        let dir = tempfile::tempdir().unwrap();
        let lab = lab_in(dir.path());
        let node = lab.machine("node-1").unwrap();
        let master = lab.machine("master-1").unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let was_guest_before = lab.descends_from_guest(node, child.id());

        lab.record_guest(node, std::process::id()).unwrap();
        let is_guest_of_node = lab.descends_from_guest(node, child.id());
        let is_guest_of_master = lab.descends_from_guest(master, child.id());
        lab.record_guest(node, child.id()).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!was_guest_before && is_guest_of_node && !is_guest_of_master);

        // The next record replaces the record of the child, which has exited.
        lab.record_guest(node, std::process::id()).unwrap();
        assert_eq!(fs::read_dir(lab.guest_records_dir(node)).unwrap().count(), 1);
    }
}
