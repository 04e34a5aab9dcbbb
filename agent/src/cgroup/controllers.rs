//! Detects missing cgroup controllers, and provides the messages that explain the effect and the
//! fix.
//!
//! The kubelet refuses to start if a controller is missing. Skiff still runs pods, because
//! Raspberry Pi OS boots without the memory controller. The affected limits are then not enforced,
//! and Skiff warns about this on the Node and on each affected pod.

use std::io;
use std::path::Path;

use super::files::Hierarchies;
use crate::runtime::{Container, Limits, daemon};

/// A cgroup controller that limits pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Controller {
    /// The `cpu` controller, which enforces CPU weights and quotas.
    Cpu,
    /// The `memory` controller, which limits and measures memory usage.
    Memory,
    /// The `pids` controller, which limits the number of processes.
    Pids,
}

/// Returns the cgroup controllers that the Docker daemon at `docker_socket` lacks. Checks the
/// machine's cgroups instead if the daemon is not running, or if this user cannot inspect its
/// process.
pub fn missing(docker_socket: &Path) -> io::Result<Vec<Controller>> {
    let missing_for_process = |pid| Hierarchies::of_process(pid)?.missing_controllers();
    let docker_or_init_pid = daemon::process(docker_socket).or(Some(1));
    missing_for_process(docker_or_init_pid).or_else(|_| missing_for_process(None))
}

impl Controller {
    pub(super) const ALL: [Self; 3] = [Self::Cpu, Self::Memory, Self::Pids];

    /// Returns the name that the kernel uses for this controller.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Pids => "pids",
        }
    }

    /// Returns a message that explains what does not work without this controller.
    pub fn problem(self) -> String {
        let name = self.name();
        format!("the kernel has no {name} cgroup controller, so {name} limits are not enforced")
    }

    /// Returns a message that tells the user how to enable this cgroup controller (`cpu`, `memory`
    /// or `pids`) in the kernel.
    pub fn cure(self) -> String {
        let otherwise = match self {
            Self::Cpu => "the kernel needs CONFIG_CFS_BANDWIDTH",
            Self::Memory => {
                "on a Raspberry Pi, add cgroup_enable=memory to the line in \
                 /boot/firmware/cmdline.txt and reboot"
            }
            Self::Pids => "the kernel needs CONFIG_CGROUP_PIDS",
        };
        format!(
            "remove cgroup_disable={} from the kernel's command line (/etc/default/grub and \
             `update-grub`, or `grubby`) and reboot; {otherwise}",
            self.name()
        )
    }

    /// Returns one message that says that this controller is missing, and how to enable it.
    pub(crate) fn warning_about_missing_controller(self) -> String {
        format!("{}: {}", self.problem(), self.cure())
    }

    /// Returns whether this controller is needed to enforce one of `limits`. A CPU weight does not
    /// count as a limit.
    pub(crate) fn is_needed_for(self, limits: &Limits) -> bool {
        match self {
            Self::Cpu => limits.cpu_quota_us.is_some(),
            Self::Memory => limits.memory_bytes.is_some(),
            Self::Pids => limits.pids.is_some(),
        }
    }

    fn label_key_for_missing_controller(self) -> String {
        format!("skiff.unenforced.{}", self.name())
    }
}

/// Returns `limits` without those that the kernel cannot enforce. `missing` lists the cgroup
/// controllers (`cpu`, `memory` or `pids`) that the kernel lacks.
pub(crate) fn enforceable_limits(mut limits: Limits, missing: &[Controller]) -> Limits {
    for controller in missing {
        match controller {
            Controller::Cpu => {
                limits.cpu_shares = None;
                limits.cpu_quota_us = None;
            }
            Controller::Memory => limits.memory_bytes = None,
            Controller::Pids => limits.pids = None,
        }
    }
    limits
}

/// Records each `missing` cgroup controller as a label on the agent's copy of a container. The
/// functions that compute a pod's next actions and status do no I/O. These labels tell them which
/// limits are not enforced.
pub(crate) fn record_missing_in_labels(container: &mut Container, missing: &[Controller]) {
    container.labels.extend(
        missing
            .iter()
            .map(|controller| (controller.label_key_for_missing_controller(), String::new())),
    );
}

/// Returns the cgroup controllers (`cpu`, `memory` or `pids`) that the kernel lacks, according to
/// the container's labels.
pub(crate) fn missing_cgroup_controllers_from_labels(container: &Container) -> Vec<Controller> {
    Controller::ALL
        .into_iter()
        .filter(|controller| {
            container.labels.contains_key(&controller.label_key_for_missing_controller())
        })
        .collect()
}
