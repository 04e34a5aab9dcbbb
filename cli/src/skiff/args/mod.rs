//! Defines the command line of `skiff`. Every flag may also be set in a YAML file (`--config`) or
//! in an environment variable `SKIFF_…`. The flag takes precedence over the variable, and the
//! variable takes precedence over the file.

pub(crate) mod api_only;
pub mod backups;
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
use ipnet::IpNet;
use skiff_util::ip::{Cidrs, Ips};

use backups::ScheduledBackupArgs;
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
#[command(subcommands = [skiff_lab::learn::LearnArgs::command(), super::node::cluster_identity::MoveArgs::command()])]
#[command(subcommands = [clap::Command::new("version").about("Print the version")])]
pub struct Cli {
    /// The subcommand that the user has chosen.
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
    /// Write a backup of the cluster's objects and volumes to a file
    Backup(BackupArgs),
    /// Restore a cluster or a single volume from a backup
    Restore(RestoreArgs),
    /// Simulate a cluster of many machines on this computer
    Lab(LabArgs),
    /// Check this machine and its cluster, and suggest fixes
    Check(CheckArgs),
    /// Install Skiff, and optionally start a cluster or node at every boot
    Install(InstallArgs),
    /// Remove Skiff and its services, but keep their clusters and volumes
    Uninstall(UninstallArgs),
    /// Serve Ingresses and Gateways; the cluster itself runs this command in pods
    Gateway(super::commands::gateway::GatewayArgs),
    /// Print the script for tab completion in a shell
    Completion {
        /// The shell for which to print the script
        shell: clap_complete::Shell,
    },
}

/// The flags that `skiff up`, `skiff server` and `skiff agent` have in common.
#[derive(Debug, Clone, Args)]
#[command(arg = master::bind_flag())]
pub struct CommonArgs {
    /// YAML file that sets flags, such as `api-port: 7443`
    ///
    /// Write each flag without its leading dashes. The command line and environment variables take
    /// precedence over the file.
    #[arg(long, value_name = "FILE", env = "SKIFF_CONFIG")]
    pub config: Option<PathBuf>,
    /// Directory for certificates, the store and the pods' files
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Log level: error, warn, info or debug
    ///
    /// You can also set the level of single components, as in `info,skiff_agent=debug`.
    #[arg(
        long,
        value_name = "FILTER",
        env = "SKIFF_LOG",
        default_value = "info,hickory_server=warn,raft_engine=warn"
    )]
    pub log: String,
    /// Format of the log: text for people to read, or one JSON object per line
    #[arg(long, value_name = "FORMAT", env = "SKIFF_LOG_FORMAT", default_value = "text",
          value_parser = ["text", "json"])]
    pub log_format: String,
    /// IP address of this machine, or one address of each IP family [default: detected from the
    /// routes]
    ///
    /// By default, Skiff uses the address from which this machine reaches --server. Without
    /// --server, it uses the address of the interface with the default route. To give an IPv4 and
    /// an IPv6 address, separate them with a comma.
    #[arg(long, value_name = "IP", env = "SKIFF_NODE_IP")]
    pub node_ip: Option<Ips>,
    /// Number of seconds without a heartbeat after which a node counts as lost
    #[arg(long, value_name = "SECONDS", env = "SKIFF_NODE_LEASE_SECONDS", default_value_t = 40,
          value_parser = clap::value_parser!(u32).range(4..))]
    pub node_lease_seconds: u32,
}

/// The flags that configure a cluster. Only masters take these flags.
#[derive(Debug, Clone, Args)]
#[command(args = limits::flags(), arg = without::flag())]
#[command(arg = master::election_flag())]
pub struct ClusterArgs {
    /// Port of the API server
    #[arg(long, value_name = "PORT", env = "SKIFF_API_PORT", default_value_t = 6443)]
    pub api_port: u16,
    /// The flags that set the address ranges of pods and Services.
    #[command(flatten)]
    pub ranges: RangeArgs,
    /// Reject new externalIPs in Services, like the admission plug-in DenyServiceExternalIPs
    #[arg(long, env = "SKIFF_DENY_SERVICE_EXTERNAL_IPS")]
    pub deny_service_external_ips: bool,
    /// Additional host names and IP addresses to include in the API server's certificate
    #[arg(long, value_name = "NAME", env = "SKIFF_TLS_SAN", value_delimiter = ',')]
    pub tls_san: Vec<String>,
    /// File with an audit policy (audit.k8s.io/v1) that selects which API requests are logged
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_POLICY_FILE", requires = "audit_log_path")]
    pub audit_policy_file: Option<PathBuf>,
    /// File to which audit events are appended, or - for standard output
    ///
    /// Each audit event is one line of JSON.
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_LOG_PATH", requires = "audit_policy_file")]
    pub audit_log_path: Option<PathBuf>,
    /// Send traces to this OpenTelemetry collector, such as `http://localhost:4318`
    #[arg(long, value_name = "URL", env = "SKIFF_OTLP_ENDPOINT", value_parser = parse_http_url)]
    pub otlp_endpoint: Option<http::Uri>,
    /// The flags that choose between the built-in store and an external etcd.
    #[command(flatten)]
    pub store: StoreArgs,
    /// The flags that configure the scheduled backups.
    #[command(flatten)]
    pub backups: ScheduledBackupArgs,
}

/// The flags that set the address ranges of a cluster's pods and Services.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct RangeArgs {
    /// IP address range of pods [default: 10.244.0.0/16 for a new cluster, if that range is free]
    ///
    /// Give an IPv4 range, an IPv6 range, or both separated by a comma. Every node gets a /24 of
    /// the IPv4 range and a /64 of the IPv6 range. Without this flag, an existing cluster keeps its
    /// range, and a new cluster takes another free range if the default is in use.
    #[arg(long, value_name = "CIDR", env = "SKIFF_CLUSTER_CIDR")]
    pub cluster_cidr: Option<Cidrs>,
    /// IP address range of Services [default: 10.96.0.0/12 for a new cluster, if that range is
    /// free]
    ///
    /// Use the same IP families as in --cluster-cidr. The cluster DNS gets the tenth address of the
    /// range. Without this flag, an existing cluster keeps its range, and a new cluster takes
    /// another free range if the default is in use.
    #[arg(long, value_name = "CIDR", env = "SKIFF_SERVICE_CIDR")]
    pub service_cidr: Option<Cidrs>,
}

impl RangeArgs {
    pub(crate) fn requested_address_ranges(self) -> skiff_lifecycle::ranges::Wanted {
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
    /// CA certificate with which Skiff verifies etcd; this flag enables TLS
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CAFILE", requires = "store")]
    pub etcd_cafile: Option<PathBuf>,
    /// Client certificate with which Skiff authenticates to etcd
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CERTFILE",
          requires_all = ["etcd_cafile", "etcd_keyfile"])]
    pub etcd_certfile: Option<PathBuf>,
    /// Private key of the certificate in --etcd-certfile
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
    /// Labels to put on the node, as comma-separated key=value pairs
    #[arg(long, value_name = "LABELS", env = "SKIFF_NODE_LABELS", value_delimiter = ',',
          value_parser = parse_key_value)]
    pub node_labels: Vec<(String, String)>,
    /// Directory with manifests of static pods, which this node runs by itself
    #[arg(long, value_name = "DIR", env = "SKIFF_STATIC_PODS")]
    pub static_pods: Option<PathBuf>,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// Port on which the master reaches this node for logs and exec
    #[arg(long, value_name = "PORT", env = "SKIFF_AGENT_PORT", default_value_t = 10250)]
    pub agent_port: u16,
    /// Networks whose clients may reach all pods and cluster IPs through this node
    ///
    /// By default, only pods, nodes and the node's own containers can do that. Use this flag on a
    /// node at which a VPN ends, with the address range of the VPN's clients.
    #[arg(long, value_name = "CIDR", env = "SKIFF_TRUSTED_NETWORKS", value_delimiter = ',')]
    pub trusted_networks: Vec<IpNet>,
    /// The flags for the node's resources, eviction and image garbage collection.
    #[command(flatten)]
    pub resources: ResourceArgs,
    /// The flags for the graceful shutdown of the node.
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
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The flags that configure the cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// The flags that configure the node.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `skiff server`.
#[derive(Debug, Args)]
#[command(arg = api_only::api_only_flag())]
pub struct ServerArgs {
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The flags that configure the cluster.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Join an existing cluster through the master at this URL (https://HOST:PORT)
    ///
    /// This machine becomes an additional master of that cluster. Its first start also needs
    /// --token.
    #[arg(long, value_name = "URL", env = "SKIFF_JOIN")]
    pub join: Option<String>,
    /// Join token from `skiff token create --master`; it is needed only for the first start
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Name of this master [default: the host name]
    #[arg(long, value_name = "NAME", env = "SKIFF_MASTER_NAME")]
    pub master_name: Option<String>,
    /// New address of another master, given as ID=HOST:PORT
    ///
    /// If the address of another master has changed, use this flag to tell this master where to
    /// reach it. The flag has the same purpose as `skiff member set-address`.
    #[arg(long, value_name = "PEER", env = "SKIFF_PEER", value_delimiter = ',',
          value_parser = parse_peer)]
    pub peer: Vec<(u64, String)>,
    /// Continue with this master alone, like `skiff member recover`
    ///
    /// The flag takes effect only once. Later starts ignore it, unless you first start the master
    /// once without it.
    #[arg(long)]
    pub force_new_group: bool,
}

/// The flag that selects the master or the lab on which a command acts.
#[derive(Debug, Args)]
pub struct MasterArgs {
    /// Data directory of the master, or directory of the lab [default: found automatically]
    ///
    /// By default, Skiff uses the master on this machine. If there is none, it uses the directory
    /// of the admin.kubeconfig that KUBECONFIG refers to. Otherwise, it uses the lab.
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
    /// The subcommand of `skiff member` that the user has chosen.
    #[command(subcommand)]
    pub command: MemberCommand,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The commands of `skiff member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the masters
    List,
    /// Create a join token for a new master, and print how to join with it
    Add,
    /// Remove a master from the cluster, whether it is running or not
    Remove {
        /// The master's id, as `skiff member list` shows it
        id: u64,
    },
    /// Make a non-voting master a voting member
    Promote {
        /// The master's id, as `skiff member list` shows it
        id: u64,
    },
}

/// The arguments of `skiff status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub master: MasterArgs,
    /// Print the result as JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub output: Option<String>,
}

/// The arguments of `skiff check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Check whether this machine can join the master at this URL (https://HOST:PORT)
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub server: Option<String>,
    /// Also check this join token
    ///
    /// The token is never sent to a server that belongs to another cluster.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "SKIFF_TOKEN",
        hide_env_values = true,
        requires = "server"
    )]
    pub token: Option<String>,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// The master whose cluster is checked, if there is one.
    #[command(flatten)]
    pub master: MasterArgs,
    /// Print the result as JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub output: Option<String>,
}

/// The arguments of `skiff agent`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The flags that configure the node.
    #[command(flatten)]
    pub node: NodeArgs,
    /// URL of the master to join (https://HOST:PORT); separate several URLs with commas
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub server: String,
    /// Join token from `skiff token create`; it is needed only for the first start
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
}

/// The arguments of `skiff down`.
#[derive(Debug, Args)]
pub struct DownArgs {
    /// Data directory of the cluster or node
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub docker_socket: PathBuf,
    /// Also erase the cluster's objects, volumes and backups in the data directory
    #[arg(long)]
    pub purge: bool,
}

/// The arguments of `skiff install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The service to start. If it is `None`, the command only installs the files.
    #[command(subcommand)]
    pub service: Option<ServiceCommand>,
    /// Directory into which bin/skiff and the other files are installed [default: /usr/local]
    ///
    /// If this `skiff` comes from a package, the files exist already, so none are installed by
    /// default.
    #[arg(long, value_name = "DIR")]
    pub prefix: Option<PathBuf>,
    /// Only write the files below this directory, in order to build a package
    ///
    /// With this flag, the default of --prefix is /usr.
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
    /// Also erase the services' data directories, with their objects, volumes and backups
    #[arg(long)]
    pub purge: bool,
    /// Keep a master in its Raft group, because it will be installed again
    #[arg(long, conflicts_with = "purge")]
    pub keep_data: bool,
    /// Remove only the installation in this directory
    ///
    /// This removes the files that `skiff install` has put there, and the services that need them.
    #[arg(long, value_name = "DIR")]
    pub prefix: Option<PathBuf>,
}

/// The arguments of `skiff token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// The subcommand of `skiff token` that the user has chosen.
    #[command(subcommand)]
    pub command: TokenCommand,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The commands of `skiff token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token and print it
    Create {
        /// The id and the secret of the new token, such as abcdef.0123456789abcdef [default:
        /// random]
        #[arg(value_name = "ID.SECRET", value_parser = parse_token_secret)]
        secret: Option<(String, String)>,
        /// Time until the token expires, such as 30m, 24h or 7d; 0s means never
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
        ttl: std::time::Duration,
        /// Create a token for a new master, which receives the cluster's keys when it joins
        #[arg(long)]
        master: bool,
    },
    /// List the join tokens, without their secrets
    List,
    /// Delete a join token
    Delete {
        /// The token's id, as `skiff token list` shows it
        ///
        /// The id is the part of the token before its secret.
        id: String,
    },
}

/// The arguments of `skiff backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The backup file to write; an existing file is replaced only when the backup is complete
    pub file: PathBuf,
    /// Include the files of the volumes that Skiff stores
    ///
    /// With --volumes=false, the backup contains only the objects.
    #[arg(long, value_name = "BOOL", env = "SKIFF_VOLUMES", action = clap::ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_value = "true",
          default_missing_value = "true", hide_possible_values = true)]
    pub volumes: bool,
    /// Leave out the files of NAMESPACE/CLAIM or pv/NAME
    #[arg(long, value_name = "NAME", env = "SKIFF_SKIP_VOLUME", value_delimiter = ',')]
    pub skip_volume: Vec<String>,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub master: MasterArgs,
}

/// The arguments of `skiff restore`.
#[derive(Debug, Args)]
#[command(args = super::commands::restore_volume::flags())]
#[command(args = super::commands::restore::extra_flags())]
pub struct RestoreArgs {
    /// The backup file; with --volume, the default is the newest backup
    ///
    /// You can also give a directory former/TIME, in which a repair has set an earlier state aside.
    #[arg(required = false, required_unless_present = "volume")]
    pub file: PathBuf,
    /// Data directory of the master to restore
    ///
    /// With --replace or --install, the default is the data directory of the installed service, if
    /// there is one.
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Directory with the old master's keys: its DIR/pki, or a copy [default: the keys in the data
    /// directory]
    ///
    /// A master stores its keys in the subdirectory `pki` of its data directory. Give that
    /// subdirectory of the master that made the backup, or a copy of it.
    #[arg(long, value_name = "DIR")]
    pub pki: Option<PathBuf>,
}

/// The arguments of `skiff lab`.
#[derive(Debug, Args)]
#[command(subcommands = lab::additional_commands())]
pub struct LabArgs {
    /// The subcommand of `skiff lab` that the user has chosen.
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
    /// Start a cluster in which each machine is a network namespace
    #[command(arg = without::flag(), arg = lab::outside_network_access_flag(), arg = lab::api_port_flag())]
    #[command(arg = lab::master_nodes_flag(), arg = lab::share_flag())]
    Up {
        /// Number of masters
        ///
        /// For an existing lab, you can only increase the number. To remove a master, use
        /// `skiff lab remove`.
        #[arg(long, default_value_t = 1)]
        masters: u32,
        /// Number of nodes [default: 3, or 0 with --hollow]
        #[arg(long)]
        nodes: Option<u32>,
        /// Number of hollow nodes, which report their pods as running but run nothing
        #[arg(long, default_value_t = 0)]
        hollow: u32,
        /// Path of Docker's socket [default: the lab's current setting, or the host's socket]
        ///
        /// Skiff replaces {node} in the path with each node's name, so that each node can use a
        /// separate Docker daemon.
        #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET")]
        docker_socket: Option<String>,
        /// The flags that set the address ranges of pods and Services.
        #[command(flatten)]
        ranges: RangeArgs,
        /// The flags that configure the masters' scheduled backups. The lab keeps these settings.
        #[command(flatten)]
        backups: ScheduledBackupArgs,
    },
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
    #[command(arg = clap::arg!(--power "Simulate a power cut: also kill the containers, and answer no packets"))]
    Kill(Machines),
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
        bail!("the key is empty; expected key=value, with a name before the equals sign");
    }
    Ok((key.into(), value.into()))
}

/// Parses a token in the form `ID.SECRET`.
fn parse_token_secret(text: &str) -> anyhow::Result<(String, String)> {
    skiff_apiserver::join::parse_secret(text).context(
        "expected 6 and 16 lower-case letters or digits with a dot between them, such as \
         abcdef.0123456789abcdef",
    )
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
    skiff_text::duration::parse(text).filter(|time| time.subsec_nanos() == 0).ok_or_else(|| {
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
    fn a_backup_includes_the_volumes_unless_it_is_told_not_to() {
        for (line, has_volumes, skipped) in [
            ("skiff backup file", true, 0),
            ("skiff backup --volumes file", true, 0),
            ("skiff backup file --volumes", true, 0),
            ("skiff backup --volumes=false file", false, 0),
            ("skiff backup --skip-volume a/b --skip-volume pv/c file", true, 2),
        ] {
            let command = Cli::try_parse_from(line.split(' ')).unwrap().command;
            let Command::Backup(args) = command else { panic!("{line}") };
            assert_eq!(args.file, PathBuf::from("file"), "{line}");
            assert_eq!((args.volumes, args.skip_volume.len()), (has_volumes, skipped), "{line}");
        }
    }

    #[test]
    fn only_the_restore_of_a_claim_needs_no_file() {
        for (line, is_valid) in [
            ("skiff restore --volume shop/data --overwrite", true),
            ("skiff restore file --volume shop/data", true),
            ("skiff restore --list", false),
            ("skiff restore --replace", false),
            ("skiff restore", false),
        ] {
            let matches = Cli::command().try_get_matches_from(line.split(' '));
            assert_eq!(matches.is_ok(), is_valid, "{line}");
        }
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
