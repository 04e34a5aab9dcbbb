//! Creates a lab, and starts, stops and partitions its machines.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use skiff_util::files::lab_paths::{LAB_DIR_VARIABLE, LabPaths};
use skiff_util::files::{Access, trusted};

use crate::plan::{Machine, Plan, PlanError, Role, Size};
use crate::{process, switch};

/// The time that a process gets to stop cleanly before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(20);
/// The API port of every master. Each master listens on its own address.
const API_PORT: u16 = 6443;
/// A lab takes the host's loopback port for its API from this range. The range is below the
/// kernel's ephemeral ports, so that the chosen port is still free after a reboot.
const HOST_API_PORTS: Range<u16> = 20_000..28_000;
/// The duration of a node's Lease in a lab. It is short, so that a killed node is detected in a few
/// seconds instead of Kubernetes' forty.
const NODE_LEASE_SECONDS: &str = "8";

/// The names of the files that store a lab's settings: which components are disabled, and whether
/// the masters are also nodes. `skiff lab save` copies these files, in addition to `lab.json` and
/// the machines' data.
pub(crate) const SETTINGS_FILES: [&str; 2] = ["without", MASTER_NODES_FILE];
/// The marker file that exists if the masters are also nodes.
const MASTER_NODES_FILE: &str = "master-nodes";
/// The marker file that exists while a reset replaces the machines' data. The file contains the
/// name of the saved state that is being restored.
pub(crate) const RESET_MARKER_FILE: &str = "resetting";
/// The subdirectory of a lab that contains the saved states.
pub(crate) const SAVED_STATES_DIR: &str = "saved";
/// The suffix of the directories that the lab creates in [`SAVED_STATES_DIR`].
pub(crate) const STATE_DIR_SUFFIX: &str = ".state";

/// Errors of a lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The requested size is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The directory has no lab.
    #[error("there is no lab in {dir}; start one with `skiff lab up --dir {quoted}`", dir = .0.display(), quoted = skiff_util::advice::quote(.0))]
    Missing(PathBuf),
    /// The directory already contains a lab, and its numbers of machines differ from the numbers
    /// that the user requested.
    #[error("{} already contains a lab of {size}; use that size, remove machines with \
         `skiff lab remove NAME`, or erase the lab and its volumes with `skiff lab down`", .dir.display())]
    OtherSize {
        /// Directory of the lab.
        dir: PathBuf,
        /// The size of the existing lab.
        size: Size,
    },
    /// No machine has this name.
    #[error("the lab has no machine {name}, only {known}")]
    NoMachine {
        /// The requested name.
        name: String,
        /// The names of the lab's machines, separated by commas.
        known: String,
    },
    /// A master has lost its data. If it started without a join token, it would create a second
    /// cluster beside the cluster of the other masters.
    #[error(
        "cannot start {name}: it has no data any more, and the cluster lives on {founder}; run \
         `skiff lab up` to let it join the cluster again"
    )]
    Wiped {
        /// The name of the master that cannot start because it has lost its copy of the cluster's
        /// data.
        name: String,
        /// The name of a master that still has the cluster's data.
        founder: String,
    },
    /// An operation failed.
    #[error("cannot {what}")]
    Io {
        /// The action that failed, such as "write lab.json". The error message puts "cannot" before
        /// this text.
        what: String,
        /// The cause.
        source: io::Error,
    },
    /// Parts of the lab could not be removed.
    #[error("cannot remove the lab completely: {}", failures.join("; "))]
    Remains {
        /// One error message for each part that could not be removed.
        failures: Vec<String>,
    },
}

/// Converts an I/O error into a `LabError` that reads "cannot `what`".
pub(crate) fn with_io_context<T>(
    what: impl Into<String>,
    result: io::Result<T>,
) -> Result<T, LabError> {
    result.map_err(|source| LabError::Io { what: what.into(), source })
}

/// Returns a `LabError` that reads "cannot `what`", with `why` as its cause.
pub(crate) fn refuse_with_reason<T>(
    what: impl Into<String>,
    why: impl Into<String>,
) -> Result<T, LabError> {
    with_io_context(what, Err(io::Error::other(why.into())))
}

/// A lab on this machine.
#[derive(Debug, Clone)]
pub struct Lab {
    /// The names and addresses of the lab's machines.
    pub plan: Plan,
    /// The path of the `skiff` binary that the lab's machines run.
    pub(crate) program: PathBuf,
}

impl Lab {
    /// Opens the lab in `dir`, or plans a new lab there if none exists. If `docker_socket` is
    /// `None`, an existing lab keeps its current Docker socket.
    pub fn create(
        dir: &Path,
        size: Size,
        docker_socket: Option<&str>,
        program: &Path,
    ) -> Result<Self, LabError> {
        with_io_context(format!("use the directory {}", dir.display()), trusted::create_dir(dir))?;
        let dir =
            with_io_context(format!("find the directory {}", dir.display()), dir.canonicalize())?;
        let mut lab = match Self::open(&dir, program) {
            Err(LabError::Missing(_)) => {
                let port = with_io_context("find a free loopback port", free_port(&dir))?;
                let plan = Plan::new(&dir, size, port)?;
                with_io_context("write the lab's shared paths", LabPaths::new(&dir).save())?;
                Self { plan, program: program.to_owned() }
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
        lab.close_to_other_accounts()?;
        Ok(lab)
    }

    /// Writes the plan to `lab.json`.
    pub fn save(&self) -> Result<(), LabError> {
        let text = serde_json::to_vec_pretty(&self.plan).map_err(io::Error::from);
        let file = self.plan.dir.join("lab.json");
        with_io_context(
            "write lab.json",
            text.and_then(|text| skiff_util::files::ensure(&file, &text, Access::Public)),
        )
    }

    /// Loads an existing lab (a test cluster on this computer) from the file `lab.json` in `dir`.
    pub fn open(dir: &Path, program: &Path) -> Result<Self, LabError> {
        let text = match fs::read(dir.join("lab.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(LabError::Missing(dir.to_owned()));
            }
            read => with_io_context("read lab.json", read)?,
        };
        with_io_context(format!("use the lab in {}", dir.display()), trusted::check_dir(dir))?;
        let plan = serde_json::from_slice(&text).map_err(io::Error::from);
        let plan: Plan = with_io_context("read lab.json", plan)?;
        // Refuse a copy of a lab's directory, because it would act on the processes, namespaces and
        // volumes of the original. To make the copy work, remove the original with `lab down`, and
        // move the copy to the original's path.
        if !skiff_util::files::is_same_place(dir, &plan.dir) {
            let original_dir = plan.dir.display();
            let why = format!(
                "this lab was made in {original_dir}, and works only there; move it back, or \
                 use --dir {original_dir}"
            );
            return refuse_with_reason(format!("use the lab in {}", dir.display()), why);
        }
        Ok(Self { plan, program: program.to_owned() })
    }

    /// Returns the machine called `name`, or an error that lists the existing machines.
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

    /// Like [`Lab::ensure_network`], but connects only `machines`. Other machines that are powered
    /// off remain off.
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

    /// Stops one of the lab's helper processes on the host. `name` is `front`, `dashboard` or
    /// `outside`.
    pub fn stop_on_host(&self, name: &str) -> Result<(), LabError> {
        let pid_file = self.plan.dir.join(format!("{name}.pid"));
        with_io_context(
            format!("stop the lab's {name} process"),
            process::stop(&pid_file, STOP_GRACE),
        )
    }

    /// Starts the front proxy unless it is already running.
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

    /// Whether a machine has already joined the cluster, and so needs no join token.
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

    /// Returns the master that other machines join. This is the first master that has the cluster's
    /// data. In a new lab it is the first master, which bootstraps the cluster.
    pub fn founder(&self) -> Option<&Machine> {
        let joined = self.plan.masters().find(|master| self.has_joined(master));
        joined.or_else(|| self.plan.masters().next())
    }

    /// Starts a machine's process, unless the process is already running or the machine is vacant.
    /// A node or master needs a join token when it joins the cluster for the first time. The only
    /// exception is the master that creates the cluster (see [`Lab::founder`]).
    pub fn start(&self, machine: &Machine, token: Option<&str>) -> Result<(), LabError> {
        if self.pid(machine).is_some() || self.is_vacant(machine) {
            return Ok(());
        }
        self.check_can_start(machine, token.is_some())?;
        self.close_logs_and_credentials()?;
        let what = format!("start {}", machine.name);
        let mut command =
            with_io_context(&what, process::command(&machine.namespace, &self.program))?;
        // The user may have typed the current command in a shell that `lab exec` has started.
        for variable in crate::GUEST_VARIABLES {
            command.env_remove(variable);
        }
        let data_dir = self.plan.data_dir(machine);
        // While `skiff lab reset` restores a saved state, a master starts without its agent. The
        // reset must first set the restored pods back to Pending, because their containers no
        // longer exist. Only then may an agent see these pods.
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
                command.envs(&self.plan.backup_variables);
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
        with_io_context(
            format!("make {}", data_dir.display()),
            skiff_util::files::private::create_dir(&data_dir),
        )?;
        command.args(["--node-ip", &machine.ips().to_string(), "--data-dir"]).arg(&data_dir);
        command.args(["--node-lease-seconds", NODE_LEASE_SECONDS]);
        command.env(crate::MACHINE_VARIABLE, &machine.name).env_remove("SKIFF_API_ONLY");
        command.env(LAB_DIR_VARIABLE, &self.plan.dir);
        // Pass the token in an environment variable, because every user can see a process's
        // arguments.
        command.env_remove("SKIFF_TOKEN").envs(token.map(|token| ("SKIFF_TOKEN", token)));
        with_io_context(what, process::start(command, &self.log(machine), &self.pid_file(machine)))
            .map(drop)
    }

    /// Whether a machine runs containers. This is true for a node, and for a master that is also a
    /// node.
    pub fn is_node(&self, machine: &Machine) -> bool {
        machine.role == Role::Node
            || (machine.role == Role::Master && self.plan.dir.join(MASTER_NODES_FILE).exists())
    }

    /// The machines that run containers.
    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.plan.machines.iter().filter(|machine| self.is_node(machine))
    }

    /// Configures every master to also run pods, as a node does. Masters that do not run pods yet
    /// are stopped, so that their next start includes an agent.
    pub fn ensure_master_nodes(&self) -> Result<(), LabError> {
        for master in self.plan.masters().filter(|master| !self.is_node(master)) {
            self.stop(master)?;
        }
        let written =
            skiff_util::files::ensure(&self.plan.dir.join(MASTER_NODES_FILE), b"", Access::Public);
        with_io_context(format!("write the lab's file `{MASTER_NODES_FILE}`"), written)
    }

    /// Returns the list of Skiff's optional components that the lab's masters do not run. The list
    /// has the format of the flag `--without`. The default is `none`.
    pub fn without(&self) -> Result<String, LabError> {
        match fs::read_to_string(self.plan.dir.join("without")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok("none".into()),
            read => with_io_context("read the lab's file `without`", read),
        }
    }

    /// Saves the list of Skiff's optional components that the masters must not run. The list has
    /// the format of the flag `--without`. It takes effect at the masters' next start.
    pub fn set_without(&self, parts: &str) -> Result<(), LabError> {
        let file = self.plan.dir.join("without");
        let written =
            skiff_util::files::replace(&file, parts.as_bytes(), skiff_util::files::Access::Public);
        with_io_context("write the lab's file `without`", written)
    }

    /// Shares real paths of the computer with all nodes, in addition to the paths that are already
    /// shared. The word `none` ends the sharing of all earlier paths.
    pub fn share(&self, paths: &[PathBuf]) -> Result<(), LabError> {
        let mut lab_paths =
            with_io_context("read the lab's shared paths", LabPaths::read(&self.plan.dir))?;
        for path in paths {
            if path == Path::new("none") {
                lab_paths.shared.clear();
                continue;
            }
            let what = format!("share {}", path.display());
            let path = with_io_context(&what, std::path::absolute(path))?;
            // Pods cannot name a path with `..`, and the list has one path on each line.
            let is_plain = path.to_str().is_some_and(|text| !text.contains('\n'))
                && path.iter().all(|name| name != "..");
            if !is_plain {
                return refuse_with_reason(what, "give the path as pods name it, without `..`");
            }
            if !lab_paths.shared.contains(&path) {
                lab_paths.shared.push(path);
            }
        }
        if !lab_paths.shares_everything() {
            self.refuse_nodes_that_share_everything()?;
        }
        with_io_context("write the lab's shared paths", lab_paths.save())
    }

    /// Fails while nodes run that Skiff 0.1.6 has started. Such nodes ignore the list of shared
    /// paths, so their pods still change the computer's files.
    fn refuse_nodes_that_share_everything(&self) -> Result<(), LabError> {
        let ignores_list = |node: &&Machine| {
            self.pid(node).is_some_and(|pid| process::lacks_variable(pid, LAB_DIR_VARIABLE))
        };
        let names = Vec::from_iter(self.nodes().filter(ignores_list).map(|node| &*node.name));
        if names.is_empty() {
            return Ok(());
        }
        let names = names.join(" ");
        let why = format!(
            "an earlier release of Skiff has started some nodes, and their pods use the \
             computer's real files at all paths; run `skiff lab stop {names}`, and then repeat \
             this command"
        );
        refuse_with_reason("change the lab's shared paths", why)
    }

    /// Refuses to start a master that would bootstrap a second cluster, because it has neither data
    /// nor a join token.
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

    /// Returns the URL of the master that machines join. A running master is preferred.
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

    /// Turns a machine's network link on or off, to simulate its power state.
    pub fn set_power(&self, machine: &Machine, on: bool) -> Result<(), LabError> {
        with_io_context(
            format!("change the power state of {}", machine.name),
            switch::set_power(&self.plan, machine, on),
        )
    }

    /// Unmounts the memory-backed (tmpfs) volumes of a node's pods. Their contents are lost, as in
    /// a power cut.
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

    /// Suspends a machine's process if `frozen` is true, and resumes the process otherwise.
    pub fn set_frozen(&self, machine: &Machine, frozen: bool) -> Result<(), LabError> {
        let signal = if frozen { process::suspend_process } else { process::resume_process };
        with_io_context(
            format!("suspend or resume the process of {}", machine.name),
            signal(&self.pid_file(machine)),
        )
    }

    /// Creates a network partition that separates `machines` from all other machines.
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
            format!("enter the network namespace of {}", machine.name),
            process::command(&machine.namespace, program),
        )
    }

    /// Returns the id of a machine's process, or `None` if the process is not running.
    pub fn pid(&self, machine: &Machine) -> Option<u32> {
        process::running(&self.pid_file(machine))
    }

    /// Returns a master's URL inside the lab's network.
    pub fn url(&self, master: &Machine) -> String {
        format!("https://{}", SocketAddr::new(master.address, API_PORT))
    }

    /// Returns the path of the administrator's kubeconfig, which is for use on the host.
    pub fn kubeconfig(&self) -> PathBuf {
        self.plan.dir.join("admin.kubeconfig")
    }

    /// Log file of a machine's process.
    pub fn log(&self, machine: &Machine) -> PathBuf {
        self.plan.dir.join(format!("{}.log", machine.name))
    }

    /// Returns the addresses of the masters' API servers inside the lab's network.
    pub fn servers(&self) -> Vec<SocketAddr> {
        self.plan.masters().map(|master| (master.address, API_PORT).into()).collect()
    }

    /// Runs the proxy that forwards a loopback port of the host to the API servers of the lab's
    /// masters. `forward` does the forwarding. It receives the port's listener and the masters'
    /// addresses.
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

/// Finds a free loopback port for the API of the lab in `dir`. The search starts at a port that
/// depends on a hash of `dir`. Labs therefore prefer different ports, and a lab rarely takes the
/// port of another lab that is stopped.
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
    use std::os::unix::fs::PermissionsExt;

    use skiff_util::files::remove_tree;

    use super::*;
    use crate::removal::format_error_chain;

    #[test]
    fn only_masters_with_data_start_without_a_token() {
        let dir = std::env::temp_dir().join(format!("skiff-lab-test-{}", std::process::id()));
        let plan = Plan::new(&dir, Size { masters: 3, nodes: 1, hollow: 0 }, 1).unwrap();
        let lab = Lab { plan, program: PathBuf::from("skiff") };
        let data = |name: &str| lab.plan.data_dir(lab.machine(name).unwrap());
        // Each step has a name, a change to a master's data, the expected founder, and the masters
        // that may start without a token.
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
            // Without its data, master-1 would bootstrap a second cluster.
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
    fn a_lab_keeps_its_shared_paths_until_they_are_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let size = Size { masters: 1, nodes: 0, hollow: 0 };
        let share = |paths: &[&str]| {
            let lab = Lab::create(dir.path(), size, None, Path::new("skiff")).unwrap();
            lab.share(&Vec::from_iter(paths.iter().map(PathBuf::from)))?;
            Ok::<_, LabError>(LabPaths::read(dir.path()).unwrap().shared)
        };
        assert_eq!(share(&["/a"]).unwrap(), ["/a"].map(PathBuf::from));
        assert_eq!(share(&["/b", "/a/"]).unwrap(), ["/a", "/b"].map(PathBuf::from));
        assert!(share(&["/a/../etc"]).is_err() && share(&["/a\n/"]).is_err());

        // A lab without the list shares everything.
        fs::remove_file(dir.path().join(skiff_util::files::lab_paths::SHARED_PATHS_FILE)).unwrap();
        assert_eq!(share(&[]).unwrap(), ["/"].map(PathBuf::from));
        assert_eq!(share(&["none", "/c"]).unwrap(), ["/c"].map(PathBuf::from));
    }

    #[test]
    fn a_directory_that_everybody_can_write_to_is_refused_until_a_start_repairs_it() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let size = Size { masters: 1, nodes: 0, hollow: 0 };
        let program = Path::new("skiff");
        Lab::create(dir.path(), size, None, program).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).unwrap();
        let message = format_error_chain(&Lab::open(dir.path(), program).unwrap_err());
        assert!(message.contains("every account can write"), "{message}");

        Lab::create(dir.path(), size, None, program).unwrap();
        assert_eq!(dir.path().metadata().unwrap().permissions().mode() & 0o002, 0);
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
