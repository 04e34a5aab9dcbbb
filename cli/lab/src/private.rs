//! Closes a lab's data, logs and credentials to the other accounts of the computer.
//!
//! The lab's directory itself stays as it is. It may contain the user's files, and commands that
//! run without root look there to tell the user how to get access.

use skiff_util::files::lab_paths::SHARED_PATHS_FILE;
use skiff_util::files::private::{close_data_dir, close_unless_link};

use crate::lab::{Lab, LabError, SAVED_STATES_DIR, with_io_context};
use crate::removal::LAB_WIDE_FILES;

const ACTION: &str = "make the lab's files private";

impl Lab {
    /// Closes all files of the lab. This includes the data of machines that are stopped, and of
    /// machines that still run Skiff 0.1.6.
    pub(crate) fn close_to_other_accounts(&self) -> Result<(), LabError> {
        for machine in &self.plan.machines {
            let data_dir = self.plan.data_dir(machine);
            if data_dir.is_dir() {
                // The machine itself reports a directory that has to stay open.
                with_io_context(ACTION, close_data_dir(&data_dir))?;
            }
        }
        self.close_logs_and_credentials()
    }

    /// Closes the files that are outside the data directories of the machines.
    pub(crate) fn close_logs_and_credentials(&self) -> Result<(), LabError> {
        let names = LAB_WIDE_FILES.iter().chain(&[SAVED_STATES_DIR, SHARED_PATHS_FILE]);
        let mut files = Vec::from_iter(names.map(|name| self.plan.dir.join(name)));
        for machine in &self.plan.machines {
            files.extend([self.log(machine), self.guest_kubeconfig(machine)]);
        }
        with_io_context(ACTION, files.iter().try_for_each(|file| close_unless_link(file)))
    }
}
