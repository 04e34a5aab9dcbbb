//! Additional commands and flags of `skiff lab`.

use clap::{Arg, Args, Command, Subcommand};
use skiff_diagnosis::slow::PARTS;

use super::Machines;

/// The name of the flag `lab up --outside`.
pub(crate) const OUTSIDE: &str = "outside";

pub(crate) fn outside_network_access_flag() -> Arg {
    let flag = Arg::new(OUTSIDE).long(OUTSIDE).value_name("BOOL").env("SKIFF_OUTSIDE");
    flag.num_args(0..=1).default_missing_value("true").value_parser(clap::value_parser!(bool)).help(
        "Let machines and pods use the host's network access and DNS servers [default: \
         unchanged; false for a new lab]",
    )
}

/// The name of the flag `lab up --api-port`.
pub(crate) const API_PORT: &str = "api-port";

/// Defines the flag `lab up --api-port`. The flag has no environment variable, because
/// `SKIFF_API_PORT` sets the port of this machine's own master.
pub(crate) fn api_port_flag() -> Arg {
    let flag = Arg::new(API_PORT).long(API_PORT).value_name("PORT");
    flag.value_parser(clap::value_parser!(u16).range(1..)).help(
        "Port on 127.0.0.1 at which the lab serves its API [default: unchanged; a free port \
         for a new lab]",
    )
}

/// The name of the flag `lab up --master-nodes`.
pub(crate) const MASTER_NODES: &str = "master-nodes";

pub(crate) fn master_nodes_flag() -> Arg {
    let flag = Arg::new(MASTER_NODES).long(MASTER_NODES).env("SKIFF_MASTER_NODES");
    flag.action(clap::ArgAction::SetTrue).help(
        "Also register the masters as Nodes, with the control-plane taint; the lab keeps \
         this setting",
    )
}

/// The name of the flag `lab up --share`.
pub(crate) const SHARE: &str = "share";

pub(crate) fn share_flag() -> Arg {
    let flag = Arg::new(SHARE).long(SHARE).value_name("PATH").env("SKIFF_SHARE");
    let flag = flag.action(clap::ArgAction::Append).value_delimiter(',');
    flag.value_parser(clap::value_parser!(std::path::PathBuf)).help(
        "Let hostPath and local volumes use this real directory or file of the host; the lab keeps \
         the list, and `none` clears it [default: each node has its own files]",
    )
}

/// Additional subcommands of `skiff lab`, which act on an existing lab.
#[derive(Debug, Subcommand)]
pub(crate) enum AdditionalLabCommand {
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

/// Returns the subcommands in `AdditionalLabCommand`. The man page lists them after the subcommands in
/// `LabCommand`.
pub(crate) fn additional_commands() -> Vec<Command> {
    let lab = AdditionalLabCommand::augment_subcommands(Command::new("lab"));
    let subcommands = lab.get_subcommands().zip(100..);
    subcommands.map(|(command, position)| command.clone().display_order(position)).collect()
}
