//! The commands and flags of `skiff lab`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use skiff_diagnosis::slow::PARTS;

use super::backups::ScheduledBackupArgs;
use super::without::WithoutArgs;
use super::{LAB_DIR, RangeArgs};

/// The arguments of `skiff lab`.
#[derive(Debug, Args)]
pub(crate) struct LabArgs {
    /// The subcommand of `skiff lab` that the user has chosen.
    #[command(subcommand)]
    pub(crate) command: LabCommand,
    /// The lab's directory
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "SKIFF_LAB_DIR",
        default_value = LAB_DIR
    )]
    pub(crate) dir: PathBuf,
}

/// The commands of `skiff lab`.
#[derive(Debug, Subcommand)]
pub(crate) enum LabCommand {
    /// Start a cluster in which each machine is a network namespace
    Up(Box<LabUpArgs>),
    /// Show the lab's machines and their state
    Status {
        /// Print JSON instead of a table
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Run a command in a machine's network namespace
    ///
    /// The command gets the environment variables SKIFF_LAB_MACHINE, SKIFF_LAB_ADDRESS,
    /// SKIFF_LAB_KUBECONFIG, SKIFF_LAB_DOCKER_SOCKET and SKIFF_LAB_CONTAINER_LABEL. KUBECONFIG also
    /// names a kubeconfig that works on the machine, unless you have set it to a file of your own.
    Exec {
        /// Name of a machine, such as node-1
        name: String,
        /// The command to run and its arguments, given after `--`
        #[arg(required = true, last = true)]
        command: Vec<std::ffi::OsString>,
    },
    /// Kill the Skiff processes of machines, or cut the machines' power
    Kill {
        #[command(flatten)]
        machines: Machines,
        /// Simulate a power cut: also kill the containers, and answer no packets
        #[arg(long)]
        power: bool,
    },
    /// Stop the Skiff processes of machines cleanly
    Stop(Machines),
    /// Start stopped, killed or vacant machines again, with the data that they had
    ///
    /// On a vacant machine, this first ends the programs that `skiff lab exec` has started, and
    /// removes their containers, routes and nftables rules.
    Start(Machines),
    /// Cut machines off from the rest of the lab; they can still reach each other
    Partition(Machines),
    /// Reconnect all machines after a partition
    Heal,
    /// Write a Vagrant project with the lab's machines, labels and objects
    Export {
        /// The format of the exported project
        #[arg(value_parser = ["vagrant"])]
        format: String,
        /// The folder to create for the project
        #[arg(default_value = "skiff-vagrant")]
        folder: PathBuf,
    },
    /// Remove the lab, and erase its volumes and saved states
    Down,
    /// Forward the lab's loopback port to the masters (started by `up`)
    ///
    /// This is an internal command, which `skiff lab up` runs as a background process.
    #[command(hide = true)]
    Front,
    /// Run the hollow nodes (started by `up`)
    ///
    /// Hollow nodes are simulated nodes that run no containers. `skiff lab up` runs this internal
    /// command as a background process.
    #[command(hide = true)]
    Hollow,
    /// Pause the scheduler, controllers or agents, to follow them step by step
    Pause {
        /// The components to pause [default: all]
        #[arg(value_name = "PART", value_delimiter = ',', value_parser = PARTS)]
        parts: Vec<String>,
    },
    /// Run the next action of a paused lab, and explain it
    ///
    /// After `skiff lab pause`, the scheduler, controllers and agents wait before each action, such
    /// as creating a pod. This command lets the next action happen.
    Step {
        /// Number of actions to run
        ///
        /// An action is one thing that a paused component waits to do, such as creating a pod.
        #[arg(default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        /// Print each step as one line of JSON
        ///
        /// A step is one action of a paused component, such as creating a pod.
        #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
        output: Option<String>,
        /// Show complete diffs, and also explain the steps that only report a status
        ///
        /// A step is one action of a paused component. Some steps only update the status of an
        /// object.
        #[arg(long)]
        full: bool,
    },
    /// Let paused components run again
    Resume {
        /// The components to resume [default: all]
        ///
        /// These are the parts of the cluster that `skiff lab pause` has paused, such as the
        /// scheduler.
        #[arg(value_name = "PART", value_delimiter = ',', value_parser = PARTS)]
        parts: Vec<String>,
    },
    /// Open a Service, Ingress, Gateway or the dashboard on a local port
    Open(OpenArgs),
    /// Close the local ports that `open` has opened
    Close,
    /// Add nodes or masters to the running lab
    Add {
        /// Role of the new machines
        #[arg(default_value = "node", value_parser = ["node", "master"])]
        role: String,
        /// Number of machines to add
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
    },
    /// Take machines out of the cluster, and delete them with their data
    Remove {
        #[command(flatten)]
        machines: Machines,
        /// Skip draining the nodes, and remove them even if this deletes the files of volumes
        #[arg(long)]
        force: bool,
    },
    /// Save the lab's machines, objects and volumes; the lab is frozen while it is saved
    Save(SaveArgs),
    /// Return the lab to a saved state; all later changes are lost
    Reset(SavedStateNameArg),
    /// Stop Skiff on machines and clean them, so that your own programs can run there
    ///
    /// A vacant machine keeps its address, its data and its Node object, but loses Skiff's
    /// containers, routes and nftables rules. `skiff lab exec` runs your own node agent or API
    /// server there. The machine stays vacant until `skiff lab start`.
    Vacate(Machines),
    /// Resume the frozen machines after an interrupted save (started by `save`)
    #[command(hide = true)]
    Thaw,
    /// Run `skiff down`, but keep Skiff's images (started by `reset` and `down`)
    #[command(hide = true)]
    Clean {
        /// The name of the node to clean up
        node: String,
    },
    /// Remove the containers of the user's own programs (started by `start`, `down` and others)
    #[command(hide = true)]
    CleanGuests {
        /// The name of the machine whose label the containers have
        machine: String,
    },
}

/// The arguments of `skiff lab up`.
#[derive(Debug, Args)]
pub(crate) struct LabUpArgs {
    /// Number of masters
    ///
    /// For an existing lab, you can only increase the number. To remove a master, use
    /// `skiff lab remove`.
    #[arg(long, default_value_t = 1)]
    pub(crate) masters: u32,
    /// Number of nodes [default: 3, or 0 with --hollow]
    #[arg(long)]
    pub(crate) nodes: Option<u32>,
    /// Number of hollow nodes, which report their pods as running but run nothing
    #[arg(long, default_value_t = 0)]
    pub(crate) hollow: u32,
    /// Path of Docker's socket [default: the lab's current setting, or the host's socket]
    ///
    /// Skiff replaces {node} in the path with each node's name, so that each node can use a
    /// separate Docker daemon.
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET")]
    pub(crate) docker_socket: Option<String>,
    /// The flags that set the address ranges of pods and Services.
    #[command(flatten)]
    pub(crate) ranges: RangeArgs,
    /// The flags that configure the masters' scheduled backups. The lab keeps these settings.
    #[command(flatten)]
    pub(crate) backups: ScheduledBackupArgs,
    /// The flag that leaves out the scheduler or controllers. The lab keeps this setting.
    #[command(flatten)]
    pub(crate) without: WithoutArgs,
    /// Let machines and pods use the host's network access and DNS servers [default: unchanged;
    /// false for a new lab]
    #[arg(long, value_name = "BOOL", env = "SKIFF_OUTSIDE", num_args = 0..=1,
          default_missing_value = "true")]
    pub(crate) outside: Option<bool>,
    /// Port on 127.0.0.1 at which the lab serves its API [default: unchanged; a free port for a new
    /// lab]
    // This flag has no variable, because `SKIFF_API_PORT` sets the port of the host's own master.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) api_port: Option<u16>,
    /// Also register the masters as Nodes, with the control-plane taint; the lab keeps this setting
    #[arg(long, env = "SKIFF_MASTER_NODES")]
    pub(crate) master_nodes: bool,
    /// Let hostPath and local volumes use this real directory or file of the host; the lab keeps
    /// the list, and `none` clears it [default: each node has its own files]
    #[arg(long, value_name = "PATH", env = "SKIFF_SHARE", value_delimiter = ',')]
    pub(crate) share: Vec<PathBuf>,
}

/// The machines on which a command of `skiff lab` acts.
#[derive(Debug, Args)]
pub(crate) struct Machines {
    /// Names of machines, as `skiff lab status` shows them
    #[arg(required = true)]
    pub(crate) names: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct OpenArgs {
    /// What to open: NAME, service/NAME, ingress/NAME, gateway/NAME or `dashboard` [default: open
    /// all]
    #[arg(num_args = 1..=2)]
    pub(crate) name: Vec<String>,
    /// Look only in this namespace [default: any]
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// The port on 127.0.0.1 to use for the first address [default: any free port]
    ///
    /// The command may open several local addresses, for example one for each port of a Service.
    /// This flag sets the port of the first one.
    #[arg(short, long, requires = "name", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Print only the addresses, without a table
    #[arg(long)]
    pub(crate) url: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    #[command(flatten)]
    pub(crate) state: SavedStateNameArg,
    /// List the saved states instead of saving the lab
    #[arg(long, conflicts_with_all = ["name", "delete"])]
    pub(crate) list: bool,
    /// Delete the saved state NAME instead of saving the lab
    #[arg(long, requires = "name")]
    pub(crate) delete: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SavedStateNameArg {
    /// The name of the saved state
    ///
    /// A saved state is a copy of the lab that `skiff lab save` makes and `skiff lab reset`
    /// restores.
    #[arg(default_value = "default", value_parser = skiff_lab::saved::check_name)]
    pub(crate) name: String,
}
