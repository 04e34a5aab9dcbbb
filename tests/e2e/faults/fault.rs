//! Injects faults into the masters of a lab and repairs them.
//!
//! A seed decides the kind, target and duration of each fault, but not the exact moment at which
//! the fault hits. Most faults leave a quorum of masters working, but some do not.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use skiff_tests::{Lab, SmallDisk};

/// The longest time for which the test keeps filling a disk while it waits for the master to exit.
/// A master may need no new space for a while, and then keeps running.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The master is killed with SIGKILL.
    Kill,
    /// The master is paused with SIGSTOP, and later resumed with SIGCONT.
    Pause,
    /// The master is partitioned: it cannot exchange packets with other machines.
    Cut,
    /// The master's disk is filled. This fault hits only the machine that has a small disk.
    FullDisk,
}

/// A set of faults that are injected at the same time, and their duration.
#[derive(Debug, PartialEq)]
pub(crate) struct Round {
    pub(crate) faults: Vec<(Fault, String)>,
    pub(crate) fault_duration: Duration,
    /// The time without faults after this round.
    pub(crate) rest_duration: Duration,
}

impl Round {
    /// Chooses the faults of the next round at random. `small_disk_machine` is the only machine
    /// whose disk can be filled.
    pub(crate) fn choose(rng: &mut StdRng, machines: &[String], small_disk_machine: &str) -> Self {
        let random_fault = |rng: &mut StdRng| {
            let machine = machines.choose(rng).cloned().unwrap_or_default();
            match rng.random_range(0..10) {
                0..4 => (Fault::Kill, machine),
                4..6 => (Fault::Pause, machine),
                6..8 => (Fault::Cut, machine),
                _ => (Fault::FullDisk, small_disk_machine.to_owned()),
            }
        };
        let mut faults = vec![random_fault(rng)];
        match rng.random_range(0..10) {
            // Add a second fault, which may hit the same machine or another machine.
            0..2 => faults.push(random_fault(rng)),
            // Simulate a power cut, which kills all masters.
            2 => faults = machines.iter().map(|name| (Fault::Kill, name.clone())).collect(),
            _ => {}
        }
        Self {
            faults,
            fault_duration: Duration::from_millis(rng.random_range(200..3500)),
            rest_duration: Duration::from_millis(rng.random_range(200..2500)),
        }
    }

    fn has_fault(&self, machine: &str, kinds: &[Fault]) -> bool {
        self.faults.iter().any(|(kind, name)| name == machine && kinds.contains(kind))
    }

    /// Injects the faults and then repairs them. Panics if a master exits although it was not
    /// killed and its disk was not filled.
    pub(crate) fn run(&self, lab: &Lab, machines: &[String], disk: &SmallDisk) {
        let cut: Vec<&str> = self.machines_with_fault(Fault::Cut);
        if !cut.is_empty() {
            lab.lab(&[&["partition"], &cut[..]].concat()).ok();
        }
        for name in self.machines_with_fault(Fault::Pause) {
            send_signal(lab, name, Signal::SIGSTOP);
        }
        for name in self.machines_with_fault(Fault::Kill) {
            lab.lab(&["kill", name]).ok();
        }
        if let Some(name) = self.machines_with_fault(Fault::FullDisk).first() {
            self.keep_disk_full(lab, name, disk);
        }
        std::thread::sleep(self.fault_duration);
        disk.free();
        for name in self.machines_with_fault(Fault::Pause) {
            send_signal(lab, name, Signal::SIGCONT);
        }
        lab.lab(&["heal"]).ok();
        for name in machines {
            if self.has_fault(name, &[Fault::FullDisk]) {
                // The master may be about to exit because its disk was full. Kill it now, so that
                // the exit does not look like a new failure later.
                lab.lab(&["kill", name]).ok();
            } else if !self.has_fault(name, &[Fault::Kill]) {
                assert!(running_pid(lab, name).is_some(), "{name} has ended by itself in {self:?}");
            }
            // Starting a master that already runs has no effect.
            lab.lab(&["start", name]).ok();
        }
        std::thread::sleep(self.rest_duration);
    }

    fn machines_with_fault(&self, kind: Fault) -> Vec<&str> {
        let of_kind = self.faults.iter().filter(|(fault, _)| *fault == kind);
        of_kind.map(|(_, name)| name.as_str()).collect()
    }

    /// Keeps the disk full until the master has exited, but for at most `FULL_DISK_TIMEOUT`.
    fn keep_disk_full(&self, lab: &Lab, name: &str, disk: &SmallDisk) {
        let begin = Instant::now();
        // A master that is also killed or paused does not write, so it would not notice a full
        // disk.
        let is_writing = !self.has_fault(name, &[Fault::Kill, Fault::Pause]);
        while is_writing && begin.elapsed() < FULL_DISK_TIMEOUT && running_pid(lab, name).is_some()
        {
            // Fill the disk again and again, because the master frees space by deleting old files.
            disk.fill();
            std::thread::sleep(Duration::from_millis(50));
        }
        if is_writing && running_pid(lab, name).is_none() {
            let log = read_machine_log(lab, name);
            let last = log.lines().last().unwrap_or_default();
            println!("        {name} ended after {:.1?}: {last}", begin.elapsed());
        }
    }
}

/// Reads the log file of a machine's processes.
pub(crate) fn read_machine_log(lab: &Lab, machine: &str) -> String {
    std::fs::read_to_string(lab.path().join(format!("{machine}.log"))).expect("a log")
}

/// Returns the process ID of a machine's `skiff`, or `None` if the process does not run.
fn running_pid(lab: &Lab, machine: &str) -> Option<u32> {
    skiff_lab::process::running(&lab.path().join(format!("{machine}.pid")))
}

fn send_signal(lab: &Lab, machine: &str, signal: Signal) {
    // Another fault may have killed the process already.
    if let Some(pid) = running_pid(lab, machine) {
        kill(Pid::from_raw(pid.cast_signed()), signal).expect("it can be signalled");
    }
}

#[test]
fn a_seed_decides_about_the_faults() {
    use rand::SeedableRng as _;
    let machines = ["m1", "m2", "m3"].map(String::from);
    let rounds = |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let rounds = std::iter::repeat_with(|| Round::choose(&mut rng, &machines, "m3"));
        rounds.take(200).collect::<Vec<_>>()
    };
    assert_eq!(rounds(1), rounds(1));
    assert_ne!(rounds(1), rounds(2));
    let mut kinds: Vec<_> =
        rounds(1).iter().flat_map(|round| round.faults.clone()).map(|(kind, _)| kind).collect();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds, [Fault::Kill, Fault::Pause, Fault::Cut, Fault::FullDisk]);
    assert!(rounds(1).iter().any(|round| round.faults.len() == 3), "power cuts happen");
}
