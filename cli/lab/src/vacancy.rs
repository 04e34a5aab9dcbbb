//! Vacates machines, and gives them back to Skiff. A vacant machine has its network namespace, its
//! address and its data, but no Skiff process. The user can run another node agent or API server
//! there.
//!
//! The file `DIR/MACHINE.vacant` marks a vacant machine. The file is written before Skiff is
//! stopped, so that no command starts Skiff there again. Its content says whether the clean-up has
//! finished, so that the next command can complete an interrupted clean-up.
//!
//! Left out: a saved state does not record which machines are vacant.

use std::fs;
use std::path::PathBuf;

use skiff_util::files::{Access, remove_tree};

use crate::lab::{Lab, LabError, refuse_with_reason, with_io_context};
use crate::plan::{Machine, Role};
use crate::removal::{Images, remove_with_error_context};
use crate::switch;

/// The content of the marker file while Skiff's process, containers or rules may still exist.
const CLEANING: &str = "cleaning\n";
/// The content of the marker file when nothing of Skiff is left on the machine.
const CLEAN: &str = "clean\n";

impl Lab {
    /// Whether the user has vacated a machine. The lab does not start Skiff on a vacant machine.
    pub fn is_vacant(&self, machine: &Machine) -> bool {
        self.vacancy_marker(machine).exists()
    }

    /// Whether a machine is vacant, but its clean-up has not finished.
    pub fn is_partly_vacated(&self, machine: &Machine) -> bool {
        let marker = fs::read_to_string(self.vacancy_marker(machine));
        marker.is_ok_and(|content| content != CLEAN)
    }

    /// The machines that the user has vacated.
    pub fn vacant_machines(&self) -> impl Iterator<Item = &Machine> {
        self.plan.machines.iter().filter(|machine| self.is_vacant(machine))
    }

    /// Stops Skiff on `machines`, and removes its containers and its network configuration. The
    /// machines' data is kept.
    ///
    /// A machine that is already vacant only gets its power back, so the user's programs on that
    /// machine are not disturbed.
    pub fn vacate(&self, machines: &[Machine]) -> Result<(), LabError> {
        for machine in machines {
            if !self.is_vacant(machine) {
                self.write_vacancy_marker(machine, CLEANING)?;
            }
        }

        // Clean the masters last, because a node's clean-up may need them.
        let mut masters_last = Vec::from_iter(machines);
        masters_last.sort_by_key(|machine| machine.role == Role::Master);
        for machine in masters_last {
            self.finish_vacating(machine)?;
        }
        self.connect(machines)
    }

    /// Removes everything that the user's programs have left on the vacant ones of `machines`.
    /// These machines are then no longer vacant, so [`Lab::start`] can start Skiff there.
    pub fn end_vacancy(&self, machines: &[Machine]) -> Result<(), LabError> {
        let vacant = Vec::from_iter(machines.iter().filter(|machine| self.is_vacant(machine)));

        // Kill the programs on all machines first, so that none of them reacts to the clean-up of
        // another machine.
        for machine in &vacant {
            self.kill_guest_processes(machine)?;
        }
        for machine in vacant {
            self.clear_vacant_machine(machine)?;
            remove_with_error_context(&self.vacancy_marker(machine), remove_tree)?;
        }
        Ok(())
    }

    /// Fails if so many masters are vacant that the other masters have no quorum.
    pub fn need_quorum_without_vacant_masters(&self) -> Result<(), LabError> {
        // A master that has not joined the cluster yet has no vote.
        let has_vote =
            |master: &&Machine| self.has_joined(master) || self.founder() == Some(master);
        let voters = Vec::from_iter(self.plan.masters().filter(has_vote));
        self.need_quorum_among(&voters)
    }

    /// Fails unless a majority of the masters in `voters` is not vacant.
    pub(crate) fn need_quorum_among(&self, voters: &[&Machine]) -> Result<(), LabError> {
        let vacant = voters.iter().filter(|master| self.is_vacant(master));
        let vacant_names = Vec::from_iter(vacant.map(|master| master.name.as_str()));
        let remaining = voters.len() - vacant_names.len();
        if vacant_names.is_empty() || remaining > voters.len() / 2 {
            return Ok(());
        }
        let why = format!(
            "too many masters are vacant; `skiff lab start {}` ends your programs there, and \
             starts Skiff again",
            vacant_names.join(" ")
        );
        refuse_with_reason("use Skiff's API server", why)
    }

    /// Removes the user's processes, containers and network configuration from a vacant machine.
    /// The machine stays vacant.
    pub(crate) fn clear_vacant_machine(&self, machine: &Machine) -> Result<(), LabError> {
        self.kill_guest_processes(machine)?;
        self.finish_vacating(machine)?;
        self.remove_guest_containers(machine)?;

        // The lab cannot know which tables, routes, addresses and kernel settings the user's
        // programs have changed. A new network namespace has none of these changes.
        with_io_context(
            format!("replace the network namespace of {}", machine.name),
            switch::replace_namespace(&self.plan, machine),
        )?;
        self.ensure_outside(std::slice::from_ref(machine))
    }

    pub(crate) fn vacancy_marker(&self, machine: &Machine) -> PathBuf {
        self.plan.dir.join(format!("{}.vacant", machine.name))
    }

    /// Stops Skiff on a vacant machine and cleans the machine, unless that is already done.
    fn finish_vacating(&self, machine: &Machine) -> Result<(), LabError> {
        if !self.is_partly_vacated(machine) {
            return Ok(());
        }
        self.write_vacancy_marker(machine, CLEANING)?;
        self.stop(machine)?;

        // Keep Skiff's images, because other nodes use them, and this node needs them again later.
        self.remove_containers_and_mounts(machine, Images::Keep)?;
        self.remove_guest_containers(machine)?;
        self.write_vacancy_marker(machine, CLEAN)
    }

    fn write_vacancy_marker(&self, machine: &Machine, content: &str) -> Result<(), LabError> {
        let marker = self.vacancy_marker(machine);
        let written = skiff_util::files::replace(&marker, content.as_bytes(), Access::Public);
        with_io_context(format!("write {}", marker.display()), written)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::plan::Size;
    use crate::removal::format_error_chain;

    fn lab_with_masters(dir: &Path, masters: u32) -> Lab {
        let size = Size { masters, nodes: 0, hollow: 0 };
        Lab::create(dir, size, None, Path::new("/no/such/skiff")).unwrap()
    }

    #[test]
    fn skiff_is_not_started_on_a_machine_even_if_its_clean_up_was_interrupted() {
        let dir = tempfile::tempdir().unwrap();
        let lab = lab_with_masters(dir.path(), 1);
        let master = lab.machine("master-1").unwrap();
        assert!(!lab.is_vacant(master) && !lab.is_partly_vacated(master));

        lab.write_vacancy_marker(master, CLEANING).unwrap();
        assert!(lab.is_vacant(master) && lab.is_partly_vacated(master));
        lab.start(master, None).unwrap();
        assert_eq!(lab.pid(master), None);

        lab.write_vacancy_marker(master, CLEAN).unwrap();
        assert!(lab.is_vacant(master) && !lab.is_partly_vacated(master));
    }

    #[test]
    fn vacant_masters_do_not_count_for_the_quorum() {
        // Each case has the number of masters that have joined, and the number of vacant masters.
        let cases = [
            ("a new lab", 0, 0, None),
            ("the founder of a new lab", 0, 1, Some("master-1`")),
            ("the only master that has joined", 1, 1, Some("master-1`")),
            ("one of three", 3, 1, None),
            ("two of three", 3, 2, Some("master-1 master-2`")),
        ];
        for (case, joined, vacant, expected_advice) in cases {
            let dir = tempfile::tempdir().unwrap();
            let lab = lab_with_masters(dir.path(), 3);
            for master in lab.plan.masters().take(joined) {
                fs::create_dir_all(lab.plan.data_dir(master).join("store")).unwrap();
            }
            for master in lab.plan.masters().take(vacant) {
                lab.write_vacancy_marker(master, CLEAN).unwrap();
            }
            let result = lab.need_quorum_without_vacant_masters();
            match expected_advice {
                None => assert!(result.is_ok(), "{case}"),
                Some(names) => {
                    let message = format_error_chain(&result.unwrap_err());
                    assert!(message.contains(&format!("lab start {names}")), "{case}: {message}");
                }
            }
        }
    }
}
