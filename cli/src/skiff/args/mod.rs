//! Defines the command line of `skiff`. Every flag may also be set in a YAML file (`--config`) or
//! in an environment variable `SKIFF_…`. The flag takes precedence over the variable, and the
//! variable takes precedence over the file.

pub(crate) mod backups;
pub(crate) mod config_file;
pub(crate) mod container;
pub(crate) mod etcd_url;
pub(crate) mod lab;
mod labels;
pub(crate) mod limits;
pub(crate) mod master;
pub(crate) mod resources;
pub(crate) mod restore;
pub(crate) mod shutdown;
pub(crate) mod without;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::{Args, Parser, Subcommand};
use ipnet::IpNet;
use skiff_lab::learn::LearnArgs;
use skiff_util::ip::{Cidrs, Ips};

use super::commands::gateway::GatewayArgs;
use super::commands::key::KeyArgs;
use super::commands::kubeconfig::KubeconfigArgs;
use super::commands::mesh::MeshArgs;
use super::commands::repair::RepairCommand;
use super::commands::user::UserArgs;
use super::node::cluster_identity::MoveArgs;
use backups::ScheduledBackupArgs;
use container::ContainerArgs;
use etcd_url::EtcdUrl;
use lab::LabArgs;
use limits::LimitArgs;
use master::{JoinArgs, RaftGroupArgs};
use resources::ResourceArgs;
use restore::RestoreArgs;
use shutdown::ShutdownArgs;
use without::WithoutArgs;

/// Default data directory.
pub(super) const DATA_DIR: &str = "/var/lib/skiff";
/// Default directory of a lab.
pub(super) const LAB_DIR: &str = "/var/lib/skiff-lab";
/// Default path of Docker's socket.
pub(super) const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// A small Kubernetes in one program.
#[derive(Debug, Parser)]
#[command(name = "skiff", version, args_override_self = true)]
pub(crate) struct Cli {
    /// The subcommand that the user has chosen.
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Checks that the flags can be combined. The error explains how to fix them.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        match &self.command {
            Command::Up(args) => args.node.check(),
            Command::Agent(args) => args.node.check(),
            Command::Install(InstallArgs { service: Some(service), .. }) => match service {
                ServiceCommand::Up(args) => args.daemon.node.check(),
                ServiceCommand::Server(_) => Ok(()),
                ServiceCommand::Agent(args) => args.daemon.node.check(),
            },
            _ => Ok(()),
        }
    }
}

/// The subcommands of `skiff`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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
    Gateway(GatewayArgs),
    /// Print the script for tab completion in a shell
    Completion {
        /// The shell for which to print the script
        shell: clap_complete::Shell,
    },
    /// Manage the keys of Secrets and of backups
    Key(KeyArgs),
    /// Give a user or another machine the administrator's access, or revoke access
    Kubeconfig(KubeconfigArgs),
    /// Run a node's mesh proxy; the cluster runs this in its own pods
    Mesh(MeshArgs),
    /// Add and remove users, each with a namespace, a quota and a kubeconfig
    User(UserArgs),
    // The help of this command is the doc comment of `LearnArgs`.
    Learn(LearnArgs),
    /// Move this node to a new cluster that has the same CA; this removes the node's pods, but
    /// keeps the files of its volumes
    MoveNode(MoveArgs),
    /// Print the version
    Version,
}

/// The flags that `skiff up`, `skiff server` and `skiff agent` have in common.
#[derive(Debug, Clone, Args)]
pub(crate) struct CommonArgs {
    /// YAML file that sets flags, such as `api-port: 7443`
    ///
    /// Write each flag without its leading dashes. The command line and environment variables take
    /// precedence over the file.
    #[arg(long, value_name = "FILE", env = "SKIFF_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// Directory for certificates, the store and the pods' files
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Log level: error, warn, info or debug
    ///
    /// You can also set the level of single components, as in `info,skiff_agent=debug`.
    #[arg(
        long,
        value_name = "FILTER",
        env = "SKIFF_LOG",
        default_value = "info,hickory_server=warn,raft_engine=warn"
    )]
    pub(crate) log: String,
    /// Format of the log: text for people to read, or one JSON object per line
    #[arg(long, value_name = "FORMAT", env = "SKIFF_LOG_FORMAT", default_value = "text",
          value_parser = ["text", "json"])]
    pub(crate) log_format: String,
    /// IP address of this machine, or one address of each IP family [default: detected from the
    /// routes]
    ///
    /// By default, Skiff uses the address from which this machine reaches --server. Without
    /// --server, it uses the address of the interface with the default route. To give an IPv4 and
    /// an IPv6 address, separate them with a comma.
    #[arg(long, value_name = "IP", env = "SKIFF_NODE_IP")]
    pub(crate) node_ip: Option<Ips>,
    /// Number of seconds without a heartbeat after which a node counts as lost
    #[arg(long, value_name = "SECONDS", env = "SKIFF_NODE_LEASE_SECONDS", default_value_t = 40,
          value_parser = clap::value_parser!(u32).range(4..))]
    pub(crate) node_lease_seconds: u32,
    /// IP address on which the API server and the agent listen; it is also the default of --node-ip
    /// [default: all addresses]
    #[arg(long, value_name = "IP", env = "SKIFF_BIND_ADDRESS")]
    pub(crate) bind_address: Option<IpAddr>,
}

impl CommonArgs {
    /// Makes `--bind-address` the default of `--node-ip`, unless that address is a wildcard.
    pub(crate) fn fill_in_node_ip(&mut self) {
        if let Some(bind) = self.bind_address.filter(|bind| !bind.is_unspecified()) {
            self.node_ip.get_or_insert(bind.into());
        }
    }
}

/// The flags that configure a cluster. Only masters take these flags.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterArgs {
    /// Port of the API server
    #[arg(long, value_name = "PORT", env = "SKIFF_API_PORT", default_value_t = 6443)]
    pub(crate) api_port: u16,
    /// The flags that set the address ranges of pods and Services.
    #[command(flatten)]
    pub(crate) ranges: RangeArgs,
    /// Reject new externalIPs in Services, like the admission plug-in DenyServiceExternalIPs
    #[arg(long, env = "SKIFF_DENY_SERVICE_EXTERNAL_IPS")]
    pub(crate) deny_service_external_ips: bool,
    /// Additional host names and IP addresses to include in the API server's certificate
    #[arg(long, value_name = "NAME", env = "SKIFF_TLS_SAN", value_delimiter = ',')]
    pub(crate) tls_san: Vec<String>,
    /// File with an audit policy (audit.k8s.io/v1) that selects which API requests are logged
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_POLICY_FILE", requires = "audit_log_path")]
    pub(crate) audit_policy_file: Option<PathBuf>,
    /// File to which audit events are appended, or - for standard output
    ///
    /// Each audit event is one line of JSON.
    #[arg(long, value_name = "FILE", env = "SKIFF_AUDIT_LOG_PATH", requires = "audit_policy_file")]
    pub(crate) audit_log_path: Option<PathBuf>,
    /// Send traces to this OpenTelemetry collector, such as `http://localhost:4318`
    #[arg(long, value_name = "URL", env = "SKIFF_OTLP_ENDPOINT", value_parser = parse_http_url)]
    pub(crate) otlp_endpoint: Option<http::Uri>,
    /// The flags that choose between the built-in store and an external etcd.
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    /// The flags that configure the scheduled backups.
    #[command(flatten)]
    pub(crate) backups: ScheduledBackupArgs,
    /// The flags that limit the size of the store and the number of watches.
    #[command(flatten)]
    pub(crate) limits: LimitArgs,
    /// The flag that leaves out the scheduler or controllers.
    #[command(flatten)]
    pub(crate) without: WithoutArgs,
    /// Time without a leader after which the masters elect a new leader [default: 1s]
    ///
    /// Skiff increases this time automatically if the disks or the network are slow.
    #[arg(long, value_name = "DURATION", env = "SKIFF_ELECTION_TIMEOUT",
          value_parser = parse_election_timeout)]
    pub(crate) election_timeout: Option<Duration>,
}

/// The flags that set the address ranges of a cluster's pods and Services.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct RangeArgs {
    /// IP address range of pods [default: 10.244.0.0/16 for a new cluster, if that range is free]
    ///
    /// Give an IPv4 range, an IPv6 range, or both separated by a comma. Every node gets a /24 of
    /// the IPv4 range and a /64 of the IPv6 range. Without this flag, an existing cluster keeps its
    /// range, and a new cluster takes another free range if the default is in use.
    #[arg(long, value_name = "CIDR", env = "SKIFF_CLUSTER_CIDR")]
    pub(crate) cluster_cidr: Option<Cidrs>,
    /// IP address range of Services [default: 10.96.0.0/12 for a new cluster, if that range is
    /// free]
    ///
    /// Use the same IP families as in --cluster-cidr. The cluster DNS gets the tenth address of the
    /// range. Without this flag, an existing cluster keeps its range, and a new cluster takes
    /// another free range if the default is in use.
    #[arg(long, value_name = "CIDR", env = "SKIFF_SERVICE_CIDR")]
    pub(crate) service_cidr: Option<Cidrs>,
}

impl RangeArgs {
    pub(crate) fn requested_address_ranges(self) -> skiff_lifecycle::ranges::Wanted {
        let Self { cluster_cidr, service_cidr } = self;
        skiff_lifecycle::ranges::Wanted { cluster_cidr, service_cidr }
    }
}

/// The flags that specify where the cluster's objects are stored.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct StoreArgs {
    /// Keep the objects in an external etcd, given as etcd://HOST:PORT[,HOST:PORT…] [default: the
    /// built-in store in the data directory]
    #[arg(long, value_name = "URL", env = "SKIFF_STORE")]
    pub(crate) store: Option<EtcdUrl>,
    /// CA certificate with which Skiff verifies etcd; this flag enables TLS
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CAFILE", requires = "store")]
    pub(crate) etcd_cafile: Option<PathBuf>,
    /// Client certificate with which Skiff authenticates to etcd
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_CERTFILE",
          requires_all = ["etcd_cafile", "etcd_keyfile"])]
    pub(crate) etcd_certfile: Option<PathBuf>,
    /// Private key of the certificate in --etcd-certfile
    #[arg(long, value_name = "FILE", env = "SKIFF_ETCD_KEYFILE", requires = "etcd_certfile")]
    pub(crate) etcd_keyfile: Option<PathBuf>,
}

/// The flags that configure a node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    /// Name of the node [default: the host name]
    #[arg(long, value_name = "NAME", env = "SKIFF_NODE_NAME")]
    pub(crate) node_name: Option<String>,
    /// Labels to put on the node, as comma-separated key=value pairs
    #[arg(long, value_name = "LABELS", env = "SKIFF_NODE_LABELS", value_delimiter = ',',
          value_parser = parse_key_value)]
    pub(crate) node_labels: Vec<(String, String)>,
    /// Directory with manifests of static pods, which this node runs by itself
    #[arg(long, value_name = "DIR", env = "SKIFF_STATIC_PODS")]
    pub(crate) static_pods: Option<PathBuf>,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub(crate) docker_socket: PathBuf,
    /// Port on which the master reaches this node for logs and exec
    #[arg(long, value_name = "PORT", env = "SKIFF_AGENT_PORT", default_value_t = 10250)]
    pub(crate) agent_port: u16,
    /// Networks whose clients may reach all pods and cluster IPs through this node
    ///
    /// By default, only pods, nodes and the node's own containers can do that. Use this flag on a
    /// node at which a VPN ends, with the address range of the VPN's clients.
    #[arg(long, value_name = "CIDR", env = "SKIFF_TRUSTED_NETWORKS", value_delimiter = ',')]
    pub(crate) trusted_networks: Vec<IpNet>,
    /// The flags for the node's resources, eviction and image garbage collection.
    #[command(flatten)]
    pub(crate) resources: ResourceArgs,
    /// The flags for the graceful shutdown of the node.
    #[command(flatten)]
    pub(crate) shutdown: ShutdownArgs,
    /// The flags that control how the node runs its containers.
    #[command(flatten)]
    pub(crate) containers: ContainerArgs,
}

impl NodeArgs {
    fn check(&self) -> anyhow::Result<()> {
        labels::validate_node_labels(&self.node_labels)?;
        self.shutdown.periods()?;
        self.resources.check()
    }
}

/// The arguments of `skiff up`.
#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// The flags that configure the cluster.
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// The flags that configure the node.
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// The flags with which the master joins an existing cluster.
    #[command(flatten)]
    pub(crate) joining: JoinArgs,
    /// The flags that repair the Raft group of the masters.
    #[command(flatten)]
    pub(crate) raft_group: RaftGroupArgs,
}

impl UpArgs {
    /// Splits the arguments into those of the master and those of the node.
    pub(crate) fn into_master_and_node(self) -> (ServerArgs, NodeArgs) {
        let Self { common, cluster, node, mut joining, raft_group } = self;
        joining.join.take_if(|urls| urls.is_empty());
        // The master has no name of its own, because it uses the name of its node.
        let master =
            ServerArgs { common, cluster, joining, master_name: None, raft_group, api_only: false };
        (master, node)
    }
}

/// The arguments of `skiff server`.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// The flags that configure the cluster.
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// The flags with which the master joins an existing cluster.
    #[command(flatten)]
    pub(crate) joining: JoinArgs,
    /// Name of this master [default: the host name]
    #[arg(long, value_name = "NAME", env = "SKIFF_MASTER_NAME")]
    pub(crate) master_name: Option<String>,
    /// The flags that repair the Raft group of the masters.
    #[command(flatten)]
    pub(crate) raft_group: RaftGroupArgs,
    /// Run only the API server, to test an operator against it
    ///
    /// The server listens on 127.0.0.1 by default, and does not need root. It needs a --data-dir
    /// that no real cluster uses. The scheduler and the controllers do not run, and Skiff's own
    /// objects are not created.
    #[arg(long, env = "SKIFF_API_ONLY")]
    pub(crate) api_only: bool,
}

impl ServerArgs {
    /// Fills in the defaults of `--node-ip` and `--bind-address` that other flags imply.
    pub(crate) fn fill_in_addresses(&mut self) {
        self.common.fill_in_node_ip();
        if self.api_only {
            let loopback = IpAddr::from([127, 0, 0, 1]);
            let node_ip = self.common.node_ip.get_or_insert(loopback.into()).primary();
            self.common.bind_address.get_or_insert(node_ip);
        }
    }
}

/// The flag that selects the master or the lab on which a command acts.
#[derive(Debug, Args)]
pub(crate) struct MasterArgs {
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
    pub(crate) data_dir: PathBuf,
}

/// The arguments of `skiff member`.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// The subcommand of `skiff member` that the user has chosen.
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub(crate) master: MasterArgs,
}

/// The commands of `skiff member`.
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    #[command(flatten)]
    Membership(MembershipCommand),
    #[command(flatten)]
    Repair(RepairCommand),
}

/// The commands of `skiff member` that send a request to a running master.
#[derive(Debug, Subcommand)]
pub(crate) enum MembershipCommand {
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
pub(crate) struct StatusArgs {
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub(crate) master: MasterArgs,
    /// Print the result as JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub(crate) output: Option<String>,
}

/// The arguments of `skiff check`.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Check whether this machine can join the master at this URL (https://HOST:PORT)
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub(crate) server: Option<String>,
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
    pub(crate) token: Option<String>,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub(crate) docker_socket: PathBuf,
    /// The master whose cluster is checked, if there is one.
    #[command(flatten)]
    pub(crate) master: MasterArgs,
    /// Print the result as JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    pub(crate) output: Option<String>,
}

/// The arguments of `skiff agent`.
#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    /// The flags that all daemons have in common.
    #[command(flatten)]
    pub(crate) common: CommonArgs,
    /// The flags that configure the node.
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// URL of the master to join (https://HOST:PORT); separate several URLs with commas
    #[arg(long, value_name = "URL", env = "SKIFF_SERVER")]
    pub(crate) server: String,
    /// Join token from `skiff token create`; it is needed only for the first start
    #[arg(long, value_name = "TOKEN", env = "SKIFF_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
}

/// The arguments of `skiff down`.
#[derive(Debug, Args)]
pub(crate) struct DownArgs {
    /// Data directory of the cluster or node
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Path of Docker's socket
    #[arg(long, value_name = "PATH", env = "SKIFF_DOCKER_SOCKET", default_value = DOCKER_SOCKET)]
    pub(crate) docker_socket: PathBuf,
    /// Also erase the cluster's objects, volumes and backups in the data directory
    #[arg(long)]
    pub(crate) purge: bool,
}

/// The arguments of `skiff install`.
#[derive(Debug, Args)]
pub(crate) struct InstallArgs {
    /// The service to start. If it is `None`, the command only installs the files.
    #[command(subcommand)]
    pub(crate) service: Option<ServiceCommand>,
    /// Directory into which bin/skiff and the other files are installed [default: /usr/local]
    ///
    /// If this `skiff` comes from a package, the files exist already, so none are installed by
    /// default.
    #[arg(long, value_name = "DIR")]
    pub(crate) prefix: Option<PathBuf>,
    /// Only write the files below this directory, in order to build a package
    ///
    /// With this flag, the default of --prefix is /usr.
    #[arg(long, value_name = "DIR")]
    pub(crate) root: Option<PathBuf>,
}

/// The services of `skiff install`, with the flags of the commands that they run.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub(crate) enum ServiceCommand {
    /// Run a whole cluster, master and node, at every boot
    Up(ServiceArgs<UpArgs>),
    /// Run a master at every boot
    Server(ServiceArgs<ServerArgs>),
    /// Run a node at every boot
    Agent(ServiceArgs<AgentArgs>),
}

impl ServiceCommand {
    /// Returns the flags that `--unset` lists.
    pub(crate) fn unset(&self) -> &[String] {
        match self {
            Self::Up(args) => &args.unset,
            Self::Server(args) => &args.unset,
            Self::Agent(args) => &args.unset,
        }
    }
}

/// The arguments of a service of `skiff install`.
#[derive(Debug, Args)]
pub(crate) struct ServiceArgs<Daemon: Args> {
    /// The flags of the command that the service runs.
    #[command(flatten)]
    pub(crate) daemon: Daemon,
    /// Remove a flag from the service, such as node-labels
    #[arg(long, value_name = "FLAG", value_delimiter = ',')]
    pub(crate) unset: Vec<String>,
}

/// The arguments of `skiff uninstall`.
#[derive(Debug, Args)]
pub(crate) struct UninstallArgs {
    /// Also erase the services' data directories, with their objects, volumes and backups
    #[arg(long)]
    pub(crate) purge: bool,
    /// Keep a master in its Raft group, because it will be installed again
    #[arg(long, conflicts_with = "purge")]
    pub(crate) keep_data: bool,
    /// Remove only the installation in this directory
    ///
    /// This removes the files that `skiff install` has put there, and the services that need them.
    #[arg(long, value_name = "DIR")]
    pub(crate) prefix: Option<PathBuf>,
}

/// The arguments of `skiff token`.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// The subcommand of `skiff token` that the user has chosen.
    #[command(subcommand)]
    pub(crate) command: TokenCommand,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub(crate) master: MasterArgs,
}

/// The commands of `skiff token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print it
    Create {
        /// The id and the secret of the new token, such as abcdef.0123456789abcdef [default:
        /// random]
        #[arg(value_name = "ID.SECRET", value_parser = parse_token_secret)]
        secret: Option<(String, String)>,
        /// Time until the token expires, such as 30m, 24h or 7d; 0s means never
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
        ttl: Duration,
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
pub(crate) struct BackupArgs {
    /// The backup file to write; an existing file is replaced only when the backup is complete
    pub(crate) file: PathBuf,
    /// Include the files of the volumes that Skiff stores
    ///
    /// With --volumes=false, the backup contains only the objects.
    #[arg(long, value_name = "BOOL", env = "SKIFF_VOLUMES", action = clap::ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_value = "true",
          default_missing_value = "true", hide_possible_values = true)]
    pub(crate) volumes: bool,
    /// Leave out the files of NAMESPACE/CLAIM or pv/NAME
    #[arg(long, value_name = "NAME", env = "SKIFF_SKIP_VOLUME", value_delimiter = ',')]
    pub(crate) skip_volume: Vec<String>,
    /// The master to which the command sends its requests.
    #[command(flatten)]
    pub(crate) master: MasterArgs,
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

/// Parses a duration such as `90s`, `1h30m` or `7d`. Only whole seconds are accepted, because a
/// token whose `--ttl` is rounded to 0 would never expire.
pub(super) fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    skiff_text::duration::parse(text).filter(|time| time.subsec_nanos() == 0).ok_or_else(|| {
        anyhow!("{text:?} is not a duration such as 30m, 24h or 7d, in whole seconds")
    })
}

fn parse_election_timeout(text: &str) -> anyhow::Result<Duration> {
    let timeout = parse_duration(text).ok().filter(|time| (1..=30).contains(&time.as_secs()));
    timeout.context("expected whole seconds from 1s to 30s")
}

fn parse_http_url(text: &str) -> anyhow::Result<http::Uri> {
    let url = text.parse::<http::Uri>().ok();
    url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")))
        .context("expected http://HOST:PORT or https://HOST:PORT")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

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
    fn the_addresses_of_a_master_follow_from_each_other() {
        for (flags, node_ip, bind) in [
            ("", None, None),
            ("--bind-address 10.0.0.1", Some("10.0.0.1"), Some("10.0.0.1")),
            ("--bind-address 0.0.0.0", None, Some("0.0.0.0")),
            ("--api-only", Some("127.0.0.1"), Some("127.0.0.1")),
            ("--api-only --node-ip 10.0.0.2", Some("10.0.0.2"), Some("10.0.0.2")),
        ] {
            let words = ["skiff", "server"].into_iter().chain(flags.split_whitespace());
            let command = Cli::try_parse_from(words).unwrap().command;
            let Command::Server(mut args) = command else { panic!("{flags}") };
            args.fill_in_addresses();
            let parse = |ip: &str| ip.parse::<IpAddr>().unwrap();
            assert_eq!(args.common.node_ip.map(|ips| ips.primary()), node_ip.map(parse), "{flags}");
            assert_eq!(args.common.bind_address, bind.map(parse), "{flags}");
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
