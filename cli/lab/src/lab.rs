//! Creates a lab, and starts, stops and partitions its machines.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use skiff_files::Access;

use crate::plan::{Machine, Plan, PlanError, Role, Size};
use crate::{process, switch};

/// Time-out for a clean stop, before the process is killed.
const STOP_GRACE: Duration = Duration::from_secs(20);
/// Port of the masters, each at its own address.
const API_PORT: u16 = 6443;
/// Loopback ports for the API. They lie below those that the kernel gives to connections, so
/// that they are still free after a reboot.
const HOST_API_PORTS: Range<u16> = 20_000..28_000;
/// A short lease, so that a killed node is detected in seconds instead of
/// Kubernetes' forty.
const NODE_LEASE_SECONDS: &str = "8";

/// Files in the lab's directory that belong to its state, beside `lab.json` and the machines' data.
pub(crate) const SETTINGS_FILES: [&str; 2] = ["without", MASTER_NODES_FILE];
/// File that exists if the masters are also nodes.
const MASTER_NODES_FILE: &str = "master-nodes";
/// File that exists while the machines' data is partly replaced, and names the state.
pub(crate) const RESET_MARKER_FILE: &str = "resetting";
/// Directory of the saved states.
pub(crate) const SAVED_STATES_DIR: &str = "saved";
/// Ending of the lab's own directories in [`SAVED`].
pub(crate) const STATE_DIR_SUFFIX: &str = ".state";

/// Errors of a lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The requested size is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The directory has no lab.
    #[error("there is no lab in {dir}; start one with `skiff lab up --dir {quoted}`", dir = .0.display(), quoted = skiff_advice::quote(.0))]
    Missing(PathBuf),
    /// The directory has a lab of another size.
    #[error("{} holds a lab of {size}; use that size, take machines out with `skiff lab remove NAME`, or erase it and its volumes with `skiff lab down`", .dir.display())]
    OtherSize {
        /// Directory of the lab.
        dir: PathBuf,
        /// Its size.
        size: Size,
    },
    /// No machine has this name.
    #[error("the lab has no machine {name}, only {known}")]
    NoMachine {
        /// The requested name.
        name: String,
        /// Existing names.
        known: String,
    },
    /// A master without data would start a second cluster beside that of the
    /// others.
    #[error(
        "{name} has no data any more, and the cluster lives on {founder}; `skiff lab up` lets it join again"
    )]
    Wiped {
        /// The master.
        name: String,
        /// Master that has the cluster's data.
        founder: String,
    },
    /// An operation failed.
    #[error("cannot {what}")]
    Io {
        /// The operation.
        what: String,
        /// The cause.
        source: io::Error,
    },
    /// Parts of the lab could not be removed.
    #[error("the lab is not removed completely: {0}")]
    Remains(String),
}

pub(crate) fn with_io_context<T>(
    what: impl Into<String>,
    result: io::Result<T>,
) -> Result<T, LabError> {
    result.map_err(|source| LabError::Io { what: what.into(), source })
}

pub(crate) fn refuse_with_reason<T>(
    what: impl Into<String>,
    why: impl Into<String>,
) -> Result<T, LabError> {
    with_io_context(what, Err(io::Error::other(why.into())))
}

/// A lab on this machine.
#[derive(Debug, Clone)]
pub struct Lab {
    /// Its machines and addresses.
    pub plan: Plan,
    /// The `skiff` program that its machines run.
    pub(crate) program: PathBuf,
}

impl Lab {
    /// Opens the lab in `dir`, or plans a new one there. Without
    /// `docker_socket` an existing lab keeps its own.
    pub fn create(
        dir: &Path,
        size: Size,
        docker_socket: Option<&str>,
        program: &Path,
    ) -> Result<Self, LabError> {
        with_io_context(format!("make the directory {}", dir.display()), fs::create_dir_all(dir))?;
        let dir =
            with_io_context(format!("find the directory {}", dir.display()), dir.canonicalize())?;
        let mut lab = match Self::open(&dir, program) {
            Err(LabError::Missing(_)) => {
                let port = with_io_context("find a free loopback port", free_port(&dir))?;
                Self { plan: Plan::new(&dir, size, port)?, program: program.to_owned() }
            }
            Ok(lab) if lab.plan.size() != size => {
                return Err(LabError::OtherSize { dir, size: lab.plan.size() });
            }
            opened => opened?,
        };
        if let Some(socket) = docker_socket {
            lab.plan.docker_socket = socket.to_owned();
        }
        lab.save()?;
        Ok(lab)
    }

    /// Writes the plan to `lab.json`.
    pub fn save(&self) -> Result<(), LabError> {
        let text = serde_json::to_vec_pretty(&self.plan).map_err(io::Error::from);
        let file = self.plan.dir.join("lab.json");
        with_io_context(
            "write lab.json",
            text.and_then(|text| skiff_files::ensure(&file, &text, Access::Public)),
        )
    }

    /// Opens the lab in `dir`.
    pub fn open(dir: &Path, program: &Path) -> Result<Self, LabError> {
        let text = match fs::read(dir.join("lab.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(LabError::Missing(dir.to_owned()));
            }
            read => with_io_context("read lab.json", read)?,
        };
        let plan = serde_json::from_slice(&text).map_err(io::Error::from);
        let plan: Plan = with_io_context("read lab.json", plan)?;
        // A copy would act on the original's processes, namespaces and volumes. It works once
        // `lab down` has removed the original, and the copy has moved to its place.
        if !skiff_files::is_same_place(dir, &plan.dir) {
            let original_dir = plan.dir.display();
            let why = format!(
                "it was made in {original_dir}, and works only there; move it back, or use --dir {original_dir}"
            );
            return refuse_with_reason(format!("use the lab in {}", dir.display()), why);
        }
        Ok(Self { plan, program: program.to_owned() })
    }

    /// The machine called `name`.
    pub fn machine(&self, name: &str) -> Result<&Machine, LabError> {
        self.plan.machine(name).ok_or_else(|| {
            let names = self.plan.machines.iter().map(|machine| machine.name.as_str());
            LabError::NoMachine { name: name.into(), known: Vec::from_iter(names).join(", ") }
        })
    }

    /// Creates the namespaces, the switch and the veth pairs.
    pub fn ensure_network(&self) -> Result<(), LabError> {
        with_io_context("create the lab's network", switch::ensure(&self.plan))?;
        self.ensure_outside(&self.plan.machines)
    }

    /// Like [`Lab::ensure_network`], but other machines stay without power.
    pub fn connect(&self, machines: &[Machine]) -> Result<(), LabError> {
        with_io_context("create the lab's switch", switch::ensure_bridge(&self.plan))?;
        machines.iter().try_for_each(|machine| {
            with_io_context(
                format!("connect {}", machine.name),
                switch::ensure_machine(&self.plan, machine),
            )
        })?;
        self.ensure_outside(machines)
    }

    /// Stops a process that serves the lab on the host: `front`, `dashboard` or `outside`.
    pub fn stop_on_host(&self, name: &str) -> Result<(), LabError> {
        let pid_file = self.plan.dir.join(format!("{name}.pid"));
        with_io_context(
            format!("stop the lab's {name} process"),
            process::stop(&pid_file, STOP_GRACE),
        )
    }

    /// Starts the front proxy unless it runs.
    pub fn ensure_front(&self) -> Result<(), LabError> {
        let pid_file = self.plan.dir.join("front.pid");
        if process::running(&pid_file).is_some() {
            return Ok(());
        }
        let mut command = Command::new(&self.program);
        command.args(["lab", "front", "--dir"]).arg(&self.plan.dir);
        let log = self.plan.dir.join("front.log");
        with_io_context("start the lab's front proxy", process::start(command, &log, &pid_file))
            .map(drop)
    }

    /// Whether a machine has joined the cluster earlier, and needs no token.
    pub fn has_joined(&self, machine: &Machine) -> bool {
        let data_dir = self.plan.data_dir(machine);
        match machine.role {
            Role::Master => {
                ["master.json", "store"].iter().any(|file| data_dir.join(file).exists())
            }
            Role::Node => data_dir.join("agent").join("pki").exists(),
            Role::Hollow => true,
        }
    }

    /// The master that the others join: the first one with data of the cluster.
    /// In a new lab the first master starts the cluster.
    pub fn founder(&self) -> Option<&Machine> {
        let joined = self.plan.masters().find(|master| self.has_joined(master));
        joined.or_else(|| self.plan.masters().next())
    }

    /// Starts a machine's process unless it runs. To join for the first time,
    /// nodes and all masters except the [founder](Lab::founder) need a token.
    pub fn start(&self, machine: &Machine, token: Option<&str>) -> Result<(), LabError> {
        if self.pid(machine).is_some() {
            return Ok(());
        }
        self.check_can_start(machine, token.is_some())?;
        let what = format!("start {}", machine.name);
        let mut command =
            with_io_context(&what, process::command(&machine.namespace, &self.program))?;
        let data_dir = self.plan.data_dir(machine);
        // No agent may see its pods before a reset has made them pending.
        let waits_for_reset =
            machine.role == Role::Master && self.plan.dir.join(RESET_MARKER_FILE).exists();
        let has_agent = self.is_node(machine) && !waits_for_reset;
        match machine.role {
            Role::Hollow => {
                command.args(["lab", "hollow", "--dir"]).arg(&self.plan.dir);
                let started = process::start(command, &self.log(machine), &self.pid_file(machine));
                return with_io_context(what, started).map(drop);
            }
            Role::Master => {
                match has_agent {
                    true => command.arg("up"),
                    false => command.args(["server", "--master-name", &machine.name]),
                };
                command.args(["--api-port", &API_PORT.to_string()]);
                command.args(self.plan.cluster_cidr.map(|cidr| format!("--cluster-cidr={cidr}")));
                command.args(self.plan.service_cidr.map(|cidr| format!("--service-cidr={cidr}")));
                command.env("SKIFF_WITHOUT", self.without()?);
                if token.is_some() {
                    command.args(["--join", &self.join_url()]);
                }
            }
            Role::Node => {
                command.args(["agent", "--server", &self.join_url()]);
            }
        }
        if has_agent {
            command.args(["--node-name", &machine.name]);
            command.arg("--docker-socket").arg(self.plan.docker_socket(machine));
        }
        with_io_context(format!("make {}", data_dir.display()), fs::create_dir_all(&data_dir))?;
        command.args(["--node-ip", &machine.ips().to_string(), "--data-dir"]).arg(&data_dir);
        command.args(["--node-lease-seconds", NODE_LEASE_SECONDS]);
        command.env(crate::MACHINE_VARIABLE, &machine.name).env_remove("SKIFF_API_ONLY");
        // As a variable, because every user can see arguments.
        command.env_remove("SKIFF_TOKEN").envs(token.map(|token| ("SKIFF_TOKEN", token)));
        with_io_context(what, process::start(command, &self.log(machine), &self.pid_file(machine)))
            .map(drop)
    }

    /// Whether a machine runs containers: a node, or a master that is also one.
    pub fn is_node(&self, machine: &Machine) -> bool {
        machine.role == Role::Node
            || (machine.role == Role::Master && self.plan.dir.join(MASTER_NODES_FILE).exists())
    }

    /// The machines that run containers.
    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.plan.machines.iter().filter(|machine| self.is_node(machine))
    }

    /// Makes the masters nodes as well. Stops those that run without being one.
    pub fn ensure_master_nodes(&self) -> Result<(), LabError> {
        for master in self.plan.masters().filter(|master| !self.is_node(master)) {
            self.stop(master)?;
        }
        let written =
            skiff_files::ensure(&self.plan.dir.join(MASTER_NODES_FILE), b"", Access::Public);
        with_io_context(format!("write the lab's file `{MASTER_NODES_FILE}`"), written)
    }

    /// The masters' `--without`.
    pub fn without(&self) -> Result<String, LabError> {
        match fs::read_to_string(self.plan.dir.join("without")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok("none".into()),
            read => with_io_context("read the lab's file `without`", read),
        }
    }

    /// Sets `--without` for the masters' next start.
    pub fn set_without(&self, parts: &str) -> Result<(), LabError> {
        let file = self.plan.dir.join("without");
        let written = skiff_files::replace(&file, parts.as_bytes(), skiff_files::Access::Public);
        with_io_context("write the lab's file `without`", written)
    }

    fn check_can_start(&self, machine: &Machine, has_token: bool) -> Result<(), LabError> {
        match self.founder() {
            Some(founder)
                if machine.role == Role::Master
                    && !has_token
                    && machine != founder
                    && !self.has_joined(machine) =>
            {
                let name = machine.name.clone();
                let founder = founder.name.clone();
                Err(LabError::Wiped { name, founder })
            }
            _ => Ok(()),
        }
    }

    /// URL of the master that machines join.
    fn join_url(&self) -> String {
        let is_running_member =
            |master: &&Machine| self.has_joined(master) && self.pid(master).is_some();
        let founder = self.plan.masters().find(is_running_member).or_else(|| self.founder());
        founder.map(|master| self.url(master)).unwrap_or_default()
    }

    /// Stops a machine's process cleanly.
    pub fn stop(&self, machine: &Machine) -> Result<(), LabError> {
        with_io_context(
            format!("stop {}", machine.name),
            process::stop(&self.pid_file(machine), STOP_GRACE),
        )
    }

    /// Kills a machine's process.
    pub fn kill(&self, machine: &Machine) -> Result<(), LabError> {
        with_io_context(
            format!("kill {}", machine.name),
            process::kill_now(&self.pid_file(machine)),
        )
    }

    /// Turns a machine's network card on or off.
    pub fn set_power(&self, machine: &Machine, on: bool) -> Result<(), LabError> {
        with_io_context(
            format!("switch {}", machine.name),
            switch::set_power(&self.plan, machine, on),
        )
    }

    /// Drops the volumes that a node's pods have in memory, as the loss of power does.
    pub fn clear_memory(&self, node: &Machine) -> Result<(), LabError> {
        let mounts = with_io_context("list the mounts", fs::read("/proc/self/mounts"))?;
        let pods = self.plan.data_dir(node).join("pods");
        for row in String::from_utf8_lossy(&mounts).lines().rev() {
            let [_, point, "tmpfs", ..] = Vec::from_iter(row.split(' '))[..] else { continue };
            let point = point.replace("\\040", " ");
            if Path::new(&point).starts_with(&pods) {
                let unmounted = umount2(&*point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
                with_io_context(format!("unmount {point}"), unmounted.map_err(io::Error::from))?;
            }
        }
        Ok(())
    }

    /// Suspends a machine's process, or lets it go on.
    pub fn set_frozen(&self, machine: &Machine, frozen: bool) -> Result<(), LabError> {
        let signal = if frozen { process::suspend } else { process::resume };
        with_io_context(format!("signal {}", machine.name), signal(&self.pid_file(machine)))
    }

    /// Cuts `machines` off from all others.
    pub fn partition(&self, machines: &[&Machine]) -> Result<(), LabError> {
        with_io_context("partition the machines", switch::partition(&self.plan, machines))
    }

    /// Reconnects all machines.
    pub fn heal(&self) -> Result<(), LabError> {
        with_io_context("reconnect the machines", switch::heal(&self.plan))
    }

    /// Creates a command that runs in a machine's namespace.
    pub fn command(&self, machine: &Machine, program: &Path) -> Result<Command, LabError> {
        with_io_context(
            format!("enter {}", machine.name),
            process::command(&machine.namespace, program),
        )
    }

    /// Id of a machine's process, if it runs.
    pub fn pid(&self, machine: &Machine) -> Option<u32> {
        process::running(&self.pid_file(machine))
    }

    /// URL of a master, in the lab's network.
    pub fn url(&self, master: &Machine) -> String {
        format!("https://{}", SocketAddr::new(master.address, API_PORT))
    }

    /// The administrator's kubeconfig, for use on the host.
    pub fn kubeconfig(&self) -> PathBuf {
        self.plan.dir.join("admin.kubeconfig")
    }

    /// Log file of a machine's process.
    pub fn log(&self, machine: &Machine) -> PathBuf {
        self.plan.dir.join(format!("{}.log", machine.name))
    }

    /// Addresses of the masters, in the lab's network.
    pub fn servers(&self) -> Vec<SocketAddr> {
        self.plan.masters().map(|master| (master.address, API_PORT).into()).collect()
    }

    /// Runs `forward` as the front proxy, with the listening port and the
    /// addresses of the masters.
    pub fn serve_front<F: Future<Output = io::Result<()>>>(
        &self,
        forward: impl FnOnce(tokio::net::TcpListener, Vec<SocketAddr>) -> F,
    ) -> Result<(), LabError> {
        let masters = self.servers();
        with_io_context(
            "serve the lab's front proxy",
            crate::front::serve(&self.plan.switch, self.plan.port, |port| forward(port, masters)),
        )
    }

    fn pid_file(&self, machine: &Machine) -> PathBuf {
        self.plan.dir.join(format!("{}.pid", machine.name))
    }
}

/// Finds a loopback port for the API of the lab in `dir`. The search starts at a hash of `dir`,
/// so that labs which are down rarely lose their ports to others.
pub fn free_port(dir: &Path) -> io::Result<u16> {
    let bytes = dir.as_os_str().as_encoded_bytes().iter();
    let hash = bytes.fold(0_usize, |hash, byte| hash.wrapping_mul(31) ^ usize::from(*byte));
    let mut ports =
        HOST_API_PORTS.cycle().skip(hash % HOST_API_PORTS.len()).take(HOST_API_PORTS.len());
    let free = ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.ok_or_else(|| io::ErrorKind::AddrInUse.into())
}

#[cfg(test)]
mod tests {
    use skiff_files::remove_tree;

    use super::*;
    use crate::removal::format_error_chain;

    #[test]
    fn only_masters_with_data_start_without_a_token() {
        let dir = std::env::temp_dir().join(format!("skiff-lab-test-{}", std::process::id()));
        let plan = Plan::new(&dir, Size { masters: 3, nodes: 1, hollow: 0 }, 1).unwrap();
        let lab = Lab { plan, program: PathBuf::from("skiff") };
        let data = |name: &str| lab.plan.data_dir(lab.machine(name).unwrap());
        // Step, changed file, expected founder, and masters that may start
        // without a token.
        let steps = [
            ("a new lab", None, "master-1", &["master-1"][..]),
            (
                "the first one started the cluster",
                Some(("master-1", "store")),
                "master-1",
                &["master-1"],
            ),
            (
                "another one joined it",
                Some(("master-3", "master.json")),
                "master-1",
                &["master-1", "master-3"],
            ),
            // A new master-1 would start a second cluster.
            ("the first one was wiped", Some(("master-1", "")), "master-3", &["master-3"]),
            (
                "it joined again",
                Some(("master-1", "master.json")),
                "master-1",
                &["master-1", "master-3"],
            ),
        ];
        for (name, change, founder, start) in steps {
            match change {
                Some((machine, "")) => remove_tree(&data(machine)).unwrap(),
                Some((machine, file)) => fs::create_dir_all(data(machine).join(file)).unwrap(),
                None => {}
            }
            assert_eq!(lab.founder().unwrap().name, founder, "{name}");
            let address = lab.machine(founder).unwrap().address;
            assert_eq!(lab.join_url(), format!("https://{address}:6443"), "{name}");
            let masters = || lab.plan.masters();
            let by_itself: Vec<_> = masters()
                .filter(|master| lab.check_can_start(master, false).is_ok())
                .map(|master| master.name.as_str())
                .collect();
            assert_eq!(by_itself, start, "{name}");
            assert!(
                masters().all(|master| lab.check_can_start(master, true).is_ok()),
                "{name}: joining"
            );
        }
        assert!(lab.check_can_start(lab.machine("node-1").unwrap(), false).is_ok());
        remove_tree(&dir).unwrap();
    }

    #[test]
    fn the_api_gets_a_free_port_below_the_ephemeral_ones() {
        let dir = tempfile::tempdir().unwrap();
        let first = free_port(dir.path()).unwrap();
        let _taken = TcpListener::bind(("127.0.0.1", first));
        let second = free_port(dir.path()).unwrap();
        assert!(
            first != second && HOST_API_PORTS.contains(&first) && HOST_API_PORTS.contains(&second)
        );
    }

    #[test]
    fn a_copy_is_refused_and_a_link_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let [original, copy, link] = ["own", "copy", "link"].map(|name| dir.path().join(name));
        let size = Size { masters: 1, nodes: 0, hollow: 0 };
        let program = Path::new("skiff");
        Lab::create(&original, size, None, program).unwrap();
        fs::create_dir(&copy).unwrap();
        fs::copy(original.join("lab.json"), copy.join("lab.json")).unwrap();
        for refused in [Lab::open(&copy, program), Lab::create(&copy, size, None, program)] {
            let message = format_error_chain(&refused.unwrap_err());
            assert!(message.contains("/own") && message.contains("/copy"), "{message}");
        }
        std::os::unix::fs::symlink(&original, &link).unwrap();
        Lab::open(&link, program).unwrap();
    }
}
