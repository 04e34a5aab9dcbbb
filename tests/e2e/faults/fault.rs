//! Injects faults into the masters of a lab and repairs them.
//!
//! A seed decides the kind, target and duration of each fault, but not the exact moment
//! at which it hits. Most faults leave a majority, some do not.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use skiff_tests::{Lab, SmallDisk};

/// Time after which a full disk is freed even if the master still runs: it may need no
/// new space for a while.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, repaired by SIGCONT.
    Pause,
    /// No packets to or from other machines.
    Cut,
    /// A full disk, only for the machine that has a small one.
    FullDisk,
}

/// Simultaneous faults and their duration.
#[derive(Debug, PartialEq)]
pub(crate) struct Round {
    pub(crate) faults: Vec<(Fault, String)>,
    pub(crate) fault_duration: Duration,
    /// Time without faults afterwards.
    pub(crate) rest_duration: Duration,
}

impl Round {
    /// Chooses the next faults.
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
            // A second fault of the same machine or of another.
            0..2 => faults.push(random_fault(rng)),
            // A power cut.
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

    /// Injects the faults and repairs them. Panics if a master without a fault ends.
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
                // It may be about to end, which must not look like a new failure.
                lab.lab(&["kill", name]).ok();
            } else if !self.has_fault(name, &[Fault::Kill]) {
                assert!(running_pid(lab, name).is_some(), "{name} has ended by itself in {self:?}");
            }
            // This does not affect running masters.
            lab.lab(&["start", name]).ok();
        }
        std::thread::sleep(self.rest_duration);
    }

    fn machines_with_fault(&self, kind: Fault) -> Vec<&str> {
        let of_kind = self.faults.iter().filter(|(fault, _)| *fault == kind);
        of_kind.map(|(_, name)| name.as_str()).collect()
    }

    /// Keeps the disk full until the master has ended, or for the time `FULL`.
    fn keep_disk_full(&self, lab: &Lab, name: &str, disk: &SmallDisk) {
        let begin = Instant::now();
        // A master that another fault keeps from writing needs no space.
        let is_writing = !self.has_fault(name, &[Fault::Kill, Fault::Pause]);
        while is_writing && begin.elapsed() < FULL_DISK_TIMEOUT && running_pid(lab, name).is_some()
        {
            // The master deletes old files, which frees space.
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

/// The log of a machine's processes.
pub(crate) fn read_machine_log(lab: &Lab, machine: &str) -> String {
    std::fs::read_to_string(lab.path().join(format!("{machine}.log"))).expect("a log")
}

/// The process of a machine, if it runs.
fn running_pid(lab: &Lab, machine: &str) -> Option<u32> {
    skiff_lab::process::running(&lab.path().join(format!("{machine}.pid")))
}

fn send_signal(lab: &Lab, machine: &str, signal: Signal) {
    // Another fault may have ended it.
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
