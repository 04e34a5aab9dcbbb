//! Defines the command line of `skiff`. Every flag may also be set in a YAML file (`--config`) or
//! in an environment variable `SKIFF_…`. The flag takes precedence over the variable, and the
//! variable takes precedence over the file.

pub(crate) mod api_only;
pub(crate) mod backups;
pub mod config_file;
pub(crate) mod container;
pub mod etcd_url;
pub(crate) mod lab;
mod labels;
pub(crate) mod limits;
pub(crate) mod master;
pub mod resources;
pub mod shutdown;
pub(crate) mod without;

use std::path::PathBuf;

use anyhow::{Context, anyhow, bail};
use clap::{Args, CommandFactory, Parser, Subcommand};
use skiff_ip::{Cidrs, Ips};

use etcd_url::EtcdUrl;
use resources::ResourceArgs;
use shutdown::ShutdownArgs;

/// Default data directory.
pub(super) const DATA_DIR: &str = "/var/lib/skiff";
/// Default directory of a lab.
pub(super) const LAB_DIR: &str = "/var/lib/skiff-lab";
/// Default path of Docker's socket.
pub(super) const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// A small Kubernetes in one program.
#[derive(Debug, Parser)]
#[command(name = "skiff", version, args_override_self = true)]
#[command(subcommands = [super::commands::key::KeyArgs::command(), super::commands::kubeconfig::KubeconfigArgs::command()])]
#[command(subcommands = [super::commands::mesh::MeshArgs::command(), super::commands::user::UserArgs::command()])]
#[command(subcommands = [skiff_learn::LearnArgs::command(), super::node::cluster_identity::MoveArgs::command()])]
#[command(subcommands = [clap::Command::new("version").about("Print the version")])]
pub struct Cli {
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Checks that the flags can be combined. The error explains how to fix them.
    pub fn check(&self) -> Result<(), String> {
        match &self.command {
            Command::Up(args) => args.node.validate_flags(),
            Command::Agent(args) => args.node.validate_flags(),
            Command::Install(InstallArgs { service: Some(service), .. }) => match service {
                ServiceCommand::Up(args) => args.node.validate_flags(),
                ServiceCommand::Server(_) => Ok(()),
                ServiceCommand::Agent(args) => args.node.validate_flags(),
            },
            _ => Ok(()),
        }
    }
}

/// The subcommands of `skiff`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a whole cluster, master and node, in the foreground
    Up(UpArgs),
    /// Remove a cluster's containers and network from this machine
    Down(DownArgs),
    /// Run a master: the API server, scheduler and controllers
    Server(ServerArgs),
    /// Run a node that joins a master
    Agent(AgentArgs),
    /// Create, list and delete join tokens for nodes and masters
    Token(TokenArgs),
    /// List, add, remove and repair masters
    Member(MemberArgs),
    /// Show the masters, the cluster's age and the state of its certificates
    Status(StatusArgs),
    /// Write the cluster's state to a file
    Backup(BackupArgs),
    /// Restore a cluster or a single volume from a backup
    Restore(RestoreArgs),
    /// Simulate a cluster of many machines on this one
    Lab(LabArgs),
    /// Check this machine and its cluster, and suggest fixes
    Check(CheckArgs),
    /// Install the program, and start a cluster or node at every boot
    Install(InstallArgs),
    /// Remove the program and its services, and erase their clusters and volumes
    Uninstall(UninstallArgs),
    /// Serve Ingresses and Gateways; the cluster runs this in its own pods
    Gateway(super::commands::gateway::GatewayArgs),
    /// Print completions for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// The flags that `skiff up`, `skiff server` and `skiff agent` have in common.
#[derive(Debug, Clone, Args)]
#[command(arg = master::bind_flag())]
pub struct CommonArgs {
    /// YAML file with flags, such as `api-port: 7443`
    #[arg(long, value_name = "FILE", env = "SKIFF_CONFIG")]
    pub config: Option<PathBuf>,
    /// Directory for certificates, the store and the pods' files
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Log level (error, warn, info, debug), also by component: info,skiff_agent=debug
    #[arg(
        long,
        value_name = "FILTER",
        env = "SKIFF_LOG",
        default_value = "info,hickory_server=warn,raft_engine=warn"
    )]
    pub log: String,
    /// Format of the log: lines for people, or one JSON object per line
    #[arg(long, value_name = "FORMAT", env = "SKIFF_LOG_FORMAT", default_value = "text",
          value_parser = ["text", "json"])]
    pub log_format: String,
    /// Address of this machine, or one of each IP family [default: that of the route to
    /// --server, or of the default route]
    #[arg(long, value_name = "IP", env = "SKIFF_NODE_IP")]
    pub node_ip: Option<Ips>,
    /// Seconds that a node may be silent before it counts as lost
    #[arg(long, value_name = "SECONDS", env = "SKIFF_NODE_LEASE_SECONDS", default_value_t = 40,
          value_parser = clap::value_parser!(u32).range(4..))]
    pub node_lease_seconds: u32,
}

/// The flags that configure a cluster. Only masters take these flags.
#[derive(Debug, Clone, Args)]
#[command(args = limits::flags(), arg = without::flag())]
#[command(args = backups::flags(), arg = master::election_flag())]
pub struct ClusterArgs {
    /// Port of the API server
    #[arg(long, value_name = "PORT", env = "SKIFF_API_PORT", default_value_t = 6443)]
    pub api_port: u16,
    /// The ranges' flags.
    #[command(flatten)]
    pub ranges: RangeArgs,
    /// Refuse new externalIPs in Services (the admission plug-in DenyServiceExternalIPs)
    #[arg(long, env = "SKIFF_DENY_SERVICE_EXTERNAL_IPS")]
    pub deny_service_external_ips: bool,
    /// Further names and addresses that the server's certificate carries
    #[arg(long, value_name = "NAME", env = "SKIFF_TLS_SAN", value_delimiter = ',')]
    pub tls_san: Vec<String>,
    /// Audit policy (audit.k8s.io/v1) that selects the requests to log
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_POLICY_FILE", requires = "audit_log_path")]
    pub audit_policy_file: Option<PathBuf>,
    /// File that audit events are appended to, one line of JSON each; - for stdout
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_LOG_PATH", requires = "audit_policy_file")]
    pub audit_log_path: Option<PathBuf>,
    /// Send traces to this OpenTelemetry collector, such as `http://localhost:4318`
    #[arg(long, value_name = "URL", env = "SKIFF_OTLP_ENDPOINT", value_parser = parse_http_url)]
    pub otlp_endpoint: Option<http::Uri>,
    /// The store's flags.
    #[command(flatten)]
    pub store: StoreArgs,
}

/// The flags that set the address ranges of a cluster's pods and Services.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct RangeArgs {
    /// Addresses of pods: IPv4, IPv6, or both with a comma; every node gets a /24 or /64 of them
    /// [default: the cluster's own, 10.244.0.0/16 or another free range for a new one]
    #[arg(long, value_name = "CIDR", env = "SKIFF_CLUSTER_CIDR")]
    pub cluster_cidr: Option<Cidrs>,
    /// Addresses of services, in the same families; the tenth is the cluster DNS [default: the
    /// cluster's own, 10.96.0.0/12 or another free range for a new one]
    #[arg(long, value_name = "CIDR", env = "SKIFF_SERVICE_CIDR")]
    pub service_cidr: Option<Cidrs>,
}

impl RangeArgs {
    pub(crate) fn wanted(self) -> skiff_lifecycle::ranges::Wanted {
        let Self { cluster_cidr, service_cidr } = self;
        skiff_lifecycle::ranges::Wanted { cluster_cidr, service_cidr }
    }
}

/// The flags that specify where the cluster's objects are stored.
#[derive(Debug, Clone, Default, Args)]
pub struct StoreArgs {
    /// Keep the objects in an external etcd, given as etcd://HOST:PORT[,HOST:PORT…] [default: the
    /// built-in store in the data directory]
    #[arg(long, value_name = "URL", env = "SKIFF_STORE")]
    pub store: Option<EtcdUrl>,
    /// CA of etcd's certificate; enables TLS
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CAFILE", requires = "store")]
    pub etcd_cafile: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CERTFILE",
          requires_all = ["etcd_cafile", "etcd_keyfile"])]
    pub etcd_certfile: Option<PathBuf>,
    /// Private key of --etcd-certfile
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_KEYFILE", requires = "etcd_certfile")]
    pub etcd_keyfile: Option<PathBuf>,
}

/// The flags that configure a node.
#[derive(Debug, Clone, Args)]
#[command(args = container::flags())]
pub struct NodeArgs {
    /// Name of the node [default: the host name]
    #[arg(long, value_name = "NAME", env = "SKIFF_NODE_NAME")]
    pub node_name: Option<String>,
    /// Labels of the node, as key=value
    #[arg(long, value_name = "LABELS", env = "SKIFF_NODE_LABELS", value_delimiter = ',',
          value_parser = parse_key_value)]
    pub node_labels: Vec<(String, String)>,
    /// Directory of pod manifests that this node runs by itself (static pods)
    #[arg(long, value_name = "DIR", env = "SKIFF_STATIC_PODS")]
    pub static_pods: Option<PathBuf>,
    /// Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// Port on which the master reaches this node for logs and exec
    #[arg(long, value_name = "PORT", env = "SKIFF_AGENT_PORT", default_value_t = 10250)]
    pub agent_port: u16,
    /// The flags about resources.
    #[command(flatten)]
    pub resources: ResourceArgs,
    /// The flags about shutdowns.
    #[command(flatten)]
    pub shutdown: ShutdownArgs,
}

impl NodeArgs {
    fn validate_flags(&self) -> Result<(), String> {
        labels::validate_node_labels(&self.node_labels).map_err(|error| error.to_string())?;
        self.shutdown.periods().map_err(|error| error.to_string())?;
        self.resources.check()
    }
}

/// The arguments of `skiff up`.
#[derive(Debug, Args)]
#[command(args = master::raft_group_flags())]
pub struct UpArgs {
    /// Every daemon's flags.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The cluster's flags.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The node's flags.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `skiff server`.
#[derive(Debug, Args)]
#[command(arg = api_only::flag())]
pub struct ServerArgs {
    /// Every daemon's flags.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The cluster's flags.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Join the cluster of this master (https://HOST:PORT) as a further master
    #[arg(long, value_name = "URL", env = "SKIFF_JOIN")]
    pub join: Option<String>,
    /// Token from `skiff token create --master`; only the first start needs it
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Name of this master [default: the host name]
    #[arg(long, value_name = "NAME", env = "SKIFF_MASTER_NAME")]
    pub master_name: Option<String>,
    /// New address of another master, as ID=HOST:PORT, like `skiff member set-address`
    #[arg(long, value_name = "PEER", env = "SKIFF_PEER", value_delimiter = ',',
          value_parser = parse_peer)]
    pub peer: Vec<(u64, String)>,
    /// Continue alone, like `skiff member recover`; takes effect once, until a start without it
    #[arg(long)]
    pub force_new_group: bool,
}

/// The flag that selects the master or the lab on which a command acts.
#[derive(Debug, Args)]
pub struct MasterArgs {
    /// Directory of the master or the lab [default: this machine's master, else that of the
    /// admin.kubeconfig in KUBECONFIG, else the lab]
    #[arg(
        hide_default_value = true,
        long,
        global = true,
        value_name = "DIR",
        env = "SKIFF_DATA_DIR",
        default_value = DATA_DIR
    )]
    pub data_dir: PathBuf,
}

impl MasterArgs {
    /// Returns the path of the administrator's kubeconfig in the selected directory.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir.join("admin.kubeconfig")
    }
}

/// The arguments of `skiff member`.
#[derive(Debug, Args)]
#[command(subcommands = super::commands::repair::repair_subcommands())]
pub struct MemberArgs {
    /// The command.
    #[command(subcommand)]
    pub command: MemberCommand,
    /// The master to ask.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The commands of `skiff member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the masters
    List,
    /// Create a token for a new master, and print how to join
    Add,
    /// Remove a master from the cluster, whether it runs or not
    Remove {
        /// The master's id
        id: u64,
    },
    /// Make a non-voting master a voting member
    Promote {
        /// The master's id
        id: u64,
    },
}

/// The arguments of `skiff status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The master to ask.
    #[command(flatten)]
    pub master: MasterArgs,
    /// Print JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub output: Option<String>,
}

/// The arguments of `skiff check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Check whether this machine can join this master, given as https://HOST:PORT
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub server: Option<String>,
    /// Join token to check; it is never sent to a server of another cluster
    #[arg(
        long,
        value_name = "TOKEN",
        env = "SKIFF_TOKEN",
        hide_env_values = true,
        requires = "server"
    )]
    pub token: Option<String>,
    /// Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// The master whose cluster is checked, if there is one.
    #[command(flatten)]
    pub master: MasterArgs,
    /// Print JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub output: Option<String>,
}

/// The arguments of `skiff agent`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// Every daemon's flags.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The node's flags.
    #[command(flatten)]
    pub node: NodeArgs,
    /// Master to join, as https://HOST:PORT; separate several with commas
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub server: String,
    /// Token from `skiff token create`; only the first start needs it
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
}

/// The arguments of `skiff down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Data directory of the cluster or node
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// Also erase the cluster's objects and volumes in the data directory
    #[arg(long)]
    pub purge: bool,
}

/// The arguments of `skiff install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The service to start; without one nothing is started.
    #[command(subcommand)]
    pub service: Option<ServiceCommand>,
    /// Directory that gets bin/skiff and the other files [default: /usr/local; none for a program
    /// from a package]
    #[arg(long, value_name = "DIR")]
    pub prefix: Option<PathBuf>,
    /// Only write the files below this directory, for a package; --prefix defaults to /usr
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
}

/// The services of `skiff install`, with the flags of the commands that they run.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum ServiceCommand {
    /// Run a whole cluster, master and node, at every boot
    #[command(arg = super::commands::install::settings::unset_flag())]
    Up(UpArgs),
    /// Run a master at every boot
    #[command(arg = super::commands::install::settings::unset_flag())]
    Server(ServerArgs),
    /// Run a node at every boot
    #[command(arg = super::commands::install::settings::unset_flag())]
    Agent(AgentArgs),
}

/// The arguments of `skiff uninstall`.
#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// Keep the data directories of the services
    #[arg(long)]
    pub keep_data: bool,
    /// Remove only the copy that `skiff install` put there, with the services that need it
    #[arg(long, value_name = "DIR")]
    pub prefix: Option<PathBuf>,
}

/// The arguments of `skiff token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// The command.
    #[command(subcommand)]
    pub command: TokenCommand,
    /// The master to ask.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The commands of `skiff token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it
    Create {
        /// ID.SECRET of the token, such as abcdef.0123456789abcdef [default: random]
        #[arg(value_name = "ID.SECRET", value_parser = parse_token_secret)]
        secret: Option<(String, String)>,
        /// Time until it expires, such as 30m, 24h, 7d; 0s for never
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
        ttl: std::time::Duration,
        /// Create a token for a master, which gets the cluster's keys
        #[arg(long)]
        master: bool,
    },
    /// List the tokens, without their secrets
    List,
    /// Delete a token
    Delete {
        /// The token's id, the part before its secret
        id: String,
    },
}

/// The arguments of `skiff backup`.
#[derive(Debug, Args)]
#[command(arg = super::commands::backup::volumes_flag(), arg = super::commands::backup::skip_volume_flag())]
pub struct BackupArgs {
    /// The file to write; an existing one is replaced only by a complete backup
    pub file: PathBuf,
    /// The master to ask.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The arguments of `skiff restore`.
#[derive(Debug, Args)]
#[command(args = super::commands::restore_volume::flags())]
#[command(args = super::commands::restore::extra_flags())]
pub struct RestoreArgs {
    /// The file that `skiff backup` wrote, or a state former/TIME that a repair has set aside
    pub file: PathBuf,
    /// Data directory of the master; with --replace or --install, the installed one's comes first
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// The old master's keys, DIR/pki or a copy [default: those in the data directory]
    #[arg(long, value_name = "DIR")]
    pub pki: Option<PathBuf>,
}

/// The arguments of `skiff lab`.
#[derive(Debug, Args)]
#[command(subcommands = lab::additional_commands())]
pub struct LabArgs {
    /// The command.
    #[command(subcommand)]
    pub command: LabCommand,
    /// The lab's directory
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "SKIFF_LAB_DIR",
        default_value = LAB_DIR
    )]
    pub dir: PathBuf,
}

/// The commands of `skiff lab`.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Start a cluster of machines, each a network namespace
    #[command(arg = without::flag(), arg = lab::outside_flag(), arg = lab::api_port_flag())]
    #[command(arg = lab::master_nodes_flag())]
    Up {
        /// Number of masters; an existing lab only grows
        #[arg(long, default_value_t = 1)]
        masters: u32,
        /// Number of nodes [default: 3, or none with --hollow]
        #[arg(long)]
        nodes: Option<u32>,
        /// Number of hollow nodes, which report their pods as running but run nothing
        #[arg(long, default_value_t = 0)]
        hollow: u32,
        /// Docker's socket; {node} in it is each node's name [default: as before, else the host's]
        #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET")]
        docker_socket: Option<String>,
        /// The ranges' flags.
        #[command(flatten)]
        ranges: RangeArgs,
    },
    /// Show the lab's machines and their state
    Status {
        /// Print JSON instead of a table
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Run a command in a machine's network namespace
    Exec {
        /// Name of a machine, such as node-1
        name: String,
        /// The command and its arguments, after `--`
        #[arg(required = true, last = true)]
        command: Vec<std::ffi::OsString>,
    },
    /// Kill machines' Skiff processes, or cut their power
    #[command(arg = clap::arg!(--power "Cut the power: containers die too, and no packet is answered"))]
    Kill(Machines),
    /// Stop machines' Skiff processes cleanly
    Stop(Machines),
    /// Start machines' Skiff processes with the data they had
    Start(Machines),
    /// Cut machines off from all others; they still reach each other
    Partition(Machines),
    /// Reconnect all machines
    Heal,
    /// Write a Vagrant project with the lab's machines, labels and objects
    Export {
        /// The format
        #[arg(value_parser = ["vagrant"])]
        format: String,
        /// The folder to create
        #[arg(default_value = "skiff-vagrant")]
        folder: PathBuf,
    },
    /// Remove the lab, and erase its volumes and saved states
    Down,
    /// Forward the lab's loopback port to the masters (started by `up`)
    #[command(hide = true)]
    Front,
    /// Run the hollow nodes (started by `up`)
    #[command(hide = true)]
    Hollow,
}

/// The machines on which a command of `skiff lab` acts.
#[derive(Debug, Args)]
pub struct Machines {
    /// Names of machines, as `skiff lab status` shows them
    #[arg(required = true)]
    pub names: Vec<String>,
}

fn parse_key_value(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected key=value")?;
    if key.is_empty() {
        bail!("the key is empty");
    }
    Ok((key.into(), value.into()))
}

/// Parses a token in the form `ID.SECRET`.
fn parse_token_secret(text: &str) -> anyhow::Result<(String, String)> {
    skiff_apiserver::join::parse_secret(text)
        .context("expected 6 and 16 lower-case letters or digits: abcdef.0123456789abcdef")
}

/// Parses a master's id and address, such as `3=10.0.0.3:6443`.
fn parse_peer(text: &str) -> anyhow::Result<(u64, String)> {
    let wrong = || anyhow!("{text:?} is not ID=HOST:PORT, such as 3=10.0.0.3:6443");
    let (id, address) = text.split_once('=').ok_or_else(wrong)?;
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    let id = id.parse().map_err(|_| wrong())?;
    if host.is_empty() || port.parse::<u16>().is_err() {
        return Err(wrong());
    }
    Ok((id, address.to_owned()))
}

/// Parses a duration such as `90s`, `1h30m` or `7d`. Only whole seconds are accepted, because a
/// token whose `--ttl` is rounded to 0 would never expire.
pub(super) fn parse_duration(text: &str) -> anyhow::Result<std::time::Duration> {
    skiff_duration::parse(text).filter(|time| time.subsec_nanos() == 0).ok_or_else(|| {
        anyhow!("{text:?} is not a duration such as 30m, 24h or 7d, in whole seconds")
    })
}

fn parse_http_url(text: &str) -> anyhow::Result<http::Uri> {
    let url = text.parse::<http::Uri>().ok();
    url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")))
        .context("expected http://HOST:PORT or https://HOST:PORT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn durations() {
        let cases = [
            ("90s", Some(90)),
            ("30m", Some(1800)),
            ("7d", Some(604_800)),
            ("1h30m", Some(5400)),
            ("500ms", None),
            ("5", None),
            ("", None),
            ("-1h", None),
        ];
        for (text, expected) in cases {
            assert_eq!(
                parse_duration(text).ok().map(|duration| duration.as_secs()),
                expected,
                "{text}"
            );
        }
    }
}
