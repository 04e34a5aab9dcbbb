//! Detects missing cgroup controllers, and words their effect and cure.
//!
//! The kubelet refuses to start without one. Skiff runs pods there without the limits in
//! question, and warns on the Node and on each such pod: Raspberry Pi OS boots without the
//! memory controller.

use std::io;
use std::path::Path;

use super::files::Hierarchies;
use crate::runtime::{Container, Limits, daemon};

/// A cgroup controller that limits pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Controller {
    /// CPU weights and quotas.
    Cpu,
    /// Memory limits and usage.
    Memory,
    /// Numbers of processes.
    Pids,
}

/// The controllers that the engine at `docker_socket` lacks. Asks the machine instead if
/// the engine is down or hidden from this user.
pub fn missing(docker_socket: &Path) -> io::Result<Vec<Controller>> {
    let missing_for_process = |pid| Hierarchies::of_process(pid)?.missing_controllers();
    let docker_or_init_pid = daemon::process(docker_socket).or(Some(1));
    missing_for_process(docker_or_init_pid).or_else(|_| missing_for_process(None))
}

impl Controller {
    pub(super) const ALL: [Self; 3] = [Self::Cpu, Self::Memory, Self::Pids];

    /// The kernel's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Pids => "pids",
        }
    }

    /// The effect of its absence.
    pub fn problem(self) -> String {
        let name = self.name();
        format!("the kernel has no {name} cgroup controller, so {name} limits are not enforced")
    }

    /// The steps that enable it.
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

    /// Problem and cure in one message.
    pub(crate) fn missing_warning(self) -> String {
        format!("{}: {}", self.problem(), self.cure())
    }

    /// Whether one of `limits` needs it. A CPU weight is no limit.
    pub(crate) fn is_needed_for(self, limits: &Limits) -> bool {
        match self {
            Self::Cpu => limits.cpu_quota_us.is_some(),
            Self::Memory => limits.memory_bytes.is_some(),
            Self::Pids => limits.pids.is_some(),
        }
    }

    fn unenforced_label_key(self) -> String {
        format!("skiff.unenforced.{}", self.name())
    }
}

/// The part of `limits` that applies without the `missing` controllers.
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

/// Notes the `missing` controllers in the agent's copy of a container's labels, where the
/// pure plan and status find them.
pub(crate) fn record_missing_in_labels(container: &mut Container, missing: &[Controller]) {
    container.labels.extend(
        missing.iter().map(|controller| (controller.unenforced_label_key(), String::new())),
    );
}

/// The controllers that are noted as missing.
pub(crate) fn missing_from_labels(container: &Container) -> Vec<Controller> {
    Controller::ALL
        .into_iter()
        .filter(|controller| container.labels.contains_key(&controller.unenforced_label_key()))
        .collect()
}
