//! The services that `skiff install` can start, and their systemd units.

use std::path::{Path, PathBuf};

use crate::skiff::EXIT_NEEDS_REPAIR;
use crate::skiff::args::{DATA_DIR, ServiceCommand};

/// The directory that contains the settings files of the services.
const SETTINGS_DIR: &str = "/etc/skiff";

/// A subcommand of `skiff` that can run as a systemd service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    /// Runs `skiff up`, which is both a master and a node.
    Up,
    /// Runs `skiff server`, which is a master without a node.
    Server,
    /// Runs `skiff agent`, which is only a node.
    Agent,
}

impl From<&ServiceCommand> for Service {
    fn from(command: &ServiceCommand) -> Self {
        match command {
            ServiceCommand::Up(_) => Self::Up,
            ServiceCommand::Server(_) => Self::Server,
            ServiceCommand::Agent(_) => Self::Agent,
        }
    }
}

impl Service {
    pub(super) const ALL: [Self; 3] = [Self::Up, Self::Server, Self::Agent];

    /// Returns the subcommand of `skiff` that this service runs.
    pub(super) fn command(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }

    pub(super) fn unit_name(self) -> &'static str {
        match self {
            Self::Up => "skiff.service",
            Self::Server => "skiff-server.service",
            Self::Agent => "skiff-agent.service",
        }
    }

    /// Returns the path of the file that stores the service's flags as environment variables. The
    /// file exists exactly while the service is installed.
    pub(super) fn settings_path(self) -> PathBuf {
        Path::new(SETTINGS_DIR).join(format!("{}.env", self.command()))
    }

    /// Returns whether this service and `other` cannot run on the same machine. `skiff up` runs
    /// both a node and an API server, so it conflicts with each of the other two services. A
    /// machine can be only one node, and two API servers cannot listen on the same port.
    pub(super) fn excludes(self, other: Self) -> bool {
        self != other && (self == Self::Up || other == Self::Up)
    }

    /// Explains why this service cannot be added to the `installed` services, and suggests a fix.
    /// Returns `None` if there is no conflict.
    ///
    /// `skiff up` may replace an installed agent if `has_cluster` is true. This means that there is
    /// a cluster to join or to resume.
    pub(super) fn conflict_with_installed_services(
        self,
        installed: &[Self],
        has_cluster: bool,
    ) -> Option<String> {
        let other = *installed.iter().find(|other| self.excludes(**other))?;
        let text = format!(
            "{} is installed on this machine; `skiff uninstall --keep-data` removes it and the \
             program, and keeps the cluster and its volumes",
            other.unit_name()
        );
        match other {
            Self::Agent if has_cluster => None,
            Self::Agent => Some(format!(
                "`skiff install up --join URL --token TOKEN` makes this node a master of its \
                 cluster. For a new cluster, note that {text}"
            )),
            _ => Some(text),
        }
    }

    /// Returns the text of the service's unit file. `program` is the path of the `skiff` binary.
    pub(super) fn unit_text(self, program: &Path) -> String {
        let command = self.command();
        let (description, docker, order_comment) = match self {
            Self::Up => ("master and node", " docker.service", STOP_ORDER_COMMENT),
            Self::Server => ("master", "", ""),
            Self::Agent => ("node", " docker.service", STOP_ORDER_COMMENT),
        };
        format!(
            "# Written by Skiff. `skiff install {command}` starts this service at every boot; its
# flags are in {settings}. Change it with `systemctl edit {unit}`.

[Unit]
Description=Skiff, a small Kubernetes: {description}
Documentation=man:skiff-{command}(1)
Wants=network-online.target{docker}
{order_comment}After=network-online.target{docker}
RequiresMountsFor={DATA_DIR} {DATA_DIR}/store {DATA_DIR}/volumes
# Docker and other machines may start later.
StartLimitIntervalSec=0

[Service]
Type=notify
EnvironmentFile=-{settings}
ExecStart={program} {command}
Restart=on-failure
RestartSec=1
# A master that was removed, or whose store is damaged or outdated, waits for its administrator.
RestartPreventExitStatus={EXIT_NEEDS_REPAIR}
# Without a quorum a master waits for the others.
TimeoutStartSec=infinity
# Only Skiff gets SIGTERM, because it still runs programs such as nft while it stops.
KillMode=mixed
# Pods are processes of Docker and keep running when this stops.
LimitNOFILE=1048576
TasksMax=infinity
# Without memory the kernel kills pods first.
OOMScoreAdjust=-999

[Install]
WantedBy=multi-user.target
",
            settings = self.settings_path().display(),
            unit = self.unit_name(),
            program = program.display(),
        )
    }
}

const STOP_ORDER_COMMENT: &str =
    "# Stops before Docker, so that Docker's stop is not mistaken for failures of containers.\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_joins_the_masters_changes_its_service() {
        use Service::{Agent, Server, Up};
        assert_eq!(Server.conflict_with_installed_services(&[Server, Agent], false), None);
        for (wanted, installed, joins, keeps) in [
            (Up, &[Agent][..], true, true),
            (Up, &[Agent], false, false),
            (Up, &[Server, Agent], true, false),
            (Server, &[Up], true, false),
            (Agent, &[Up], false, false),
        ] {
            let text = wanted.conflict_with_installed_services(installed, joins);
            assert_eq!(text.is_none(), keeps, "{wanted:?} beside {installed:?}: {text:?}");
        }
    }

    #[test]
    fn only_a_master_and_a_node_run_beside_each_other() {
        use Service::{Agent, Server, Up};
        for (service, other, excluded) in [
            (Up, Up, false),
            (Up, Server, true),
            (Agent, Up, true),
            (Server, Agent, false),
            (Agent, Server, false),
        ] {
            assert_eq!(service.excludes(other), excluded, "{service:?} {other:?}");
        }
    }

    #[test]
    fn only_nodes_need_docker() {
        use Service::{Agent, Server, Up};
        for (service, is_node) in [(Up, true), (Server, false), (Agent, true)] {
            let text = service.unit_text(Path::new("/usr/bin/skiff"));
            assert_eq!(text.contains("docker.service"), is_node, "{text}");
            let start = format!("ExecStart=/usr/bin/skiff {}\n", service.command());
            assert!(text.contains(&start), "{text}");
        }
    }
}
