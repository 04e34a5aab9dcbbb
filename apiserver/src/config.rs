//! Configuration of the API server, validated before any port is bound.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use skiff_util::ip::Cidrs;

/// Configuration of one API server.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory that contains the certificates, the keys and the admin kubeconfig.
    pub data_dir: PathBuf,
    /// The address on which the server listens. With port 0, the operating system chooses a free
    /// port.
    pub bind: SocketAddr,
    /// The address at which pods and nodes reach this server.
    pub advertise: IpAddr,
    /// Additional host names and addresses in the server's certificate.
    pub names: Vec<String>,
    /// The address ranges for pods. The default is 10.244.0.0/16.
    pub cluster_cidr: Cidrs,
    /// The address ranges for Services. The default is 10.96.0.0/12. In the range of the primary IP
    /// family, the API server has the first address, and the cluster DNS has the tenth.
    pub service_cidr: Cidrs,
    /// DNS domain of the cluster. Default `cluster.local`.
    pub cluster_domain: String,
    /// Range of node ports for Services. Default 30000–32767.
    pub node_port_range: RangeInclusive<u16>,
    /// Whether the server rejects new `externalIPs` in Services. The default is false.
    pub deny_service_external_ips: bool,
    /// The server serves at most this many read requests at the same time. Further requests get a
    /// 429 response. Watches and streams do not count. The default is 400, as in Kubernetes.
    ///
    /// One user can use up to half of the limit. Nodes and the control plane have a separate limit
    /// of the same size.
    pub max_reading: usize,
    /// The maximum number of write requests that are served at the same time. The default is 200,
    /// as in Kubernetes.
    ///
    /// A request counts only after its body has arrived. In all other respects, this limit works
    /// like `max_reading`, the limit for read requests.
    pub max_writing: usize,
    /// An unfinished request gets a 504 response after this time. Watches and streams have no
    /// timeout. The default is 60 s.
    pub request_timeout: Duration,
    /// The timeout for receiving the headers of an HTTP/1 request, and for idle connections.
    ///
    /// The default is 120 s, because clients keep idle connections open for 90 s. A client can lose
    /// a request if the server closes the connection first.
    pub header_timeout: Duration,
    /// The server disconnects a client that reads nothing of its response for this long. The limit
    /// does not apply to tunnels. The default is 60 s.
    pub write_timeout: Duration,
    /// The file with the audit policy (`audit.k8s.io/v1`). The default is `None`, which disables
    /// the audit log.
    pub audit_policy_file: Option<PathBuf>,
    /// The path of the audit log, or `-` for the standard output. This path and `audit_policy_file`
    /// must be set together.
    pub audit_log_path: Option<PathBuf>,
    /// A function that returns additional cluster-scoped objects for the cluster to start with. It
    /// returns them as batches of JSON texts. A CRD must be in an earlier batch than its custom
    /// resources. By default, there are no such objects.
    pub bundled: fn() -> Vec<Vec<String>>,
    /// The base URL of an OpenTelemetry collector that receives traces. The default is `None`.
    pub otlp_endpoint: Option<http::Uri>,
    /// Limits on the size of the store and on the number of watches.
    pub limits: Limits,
    /// Whether the server is part of a cluster, which is the default, or runs alone.
    pub mode: ServerMode,
}

/// Limits on the storage and the number of watches that users can consume on a master.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The quota for the total size of the store's current keys and values. The default is `None`,
    /// which means 2 GiB, or more if the store is already large.
    pub store_bytes: Option<u64>,
    /// The maximum number of open watches for each user. Further watches get a 429 response. The
    /// default is 10,000.
    pub watches_per_user: usize,
    /// The size of the machine's memory. If the machine has little memory, a new cluster gets a
    /// lower default quota for its store. The default is `None`.
    pub memory_bytes: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { store_bytes: None, watches_per_user: 10_000, memory_bytes: None }
    }
}

/// Whether an API server is part of a cluster, or runs alone for tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerMode {
    /// The normal mode: the API server is part of a real cluster, and does not run alone for tests.
    Cluster,
    /// The API server runs alone for a test suite, as kube-apiserver does in envtest. Pods need no
    /// ServiceAccount, certificate signing requests are not signed, and Skiff's own objects are not
    /// created.
    Standalone,
}

/// An invalid configuration.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    /// The service CIDR and the cluster CIDR have different IP families.
    #[error(
        "service CIDR {service} and cluster CIDR {cluster} must have the same IP families in the \
         same order"
    )]
    FamiliesDiffer {
        /// The address ranges for Services.
        service: Cidrs,
        /// The address ranges for pods.
        cluster: Cidrs,
    },
    /// The service CIDR and the cluster CIDR of one IP family overlap.
    #[error("service CIDR {service} and cluster CIDR {cluster} overlap")]
    CidrsOverlap {
        /// The address range for Services.
        service: IpNet,
        /// The address range for pods.
        cluster: IpNet,
    },
    /// A service CIDR contains too few addresses.
    #[error("service CIDR {0} is too small: it needs at least 16 addresses")]
    ServiceCidrTooSmall(IpNet),
    /// An IPv6 cluster CIDR contains too few addresses.
    #[error("cluster CIDR {0} is too small: IPv6 needs at least a /112")]
    ClusterCidrTooSmall(IpNet),
    /// The range of node ports is empty, or starts at a privileged port (below 1024).
    #[error(
        "node ports {0}-{1} are not a usable range: the first port must be at least 1024, and \
         not greater than the last port"
    )]
    NodePorts(u16, u16),
    /// Only one of `audit_policy_file` and `audit_log_path` is set.
    #[error("an audit log needs both a policy file and a log path, but only one of them is set")]
    Audit,
}

impl Config {
    /// Creates a configuration with the given data directory and addresses. All other settings have
    /// their default values.
    pub fn new(data_dir: impl Into<PathBuf>, bind: SocketAddr, advertise: IpAddr) -> Self {
        Self {
            data_dir: data_dir.into(),
            bind,
            advertise,
            names: Vec::new(),
            cluster_cidr: IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            service_cidr: IpNet::new_assert([10, 96, 0, 0].into(), 12).into(),
            cluster_domain: "cluster.local".to_owned(),
            node_port_range: 30000..=32767,
            deny_service_external_ips: false,
            max_reading: 400,
            max_writing: 200,
            request_timeout: Duration::from_secs(60),
            header_timeout: Duration::from_secs(120),
            write_timeout: Duration::from_secs(60),
            audit_policy_file: None,
            audit_log_path: None,
            bundled: Vec::new,
            otlp_endpoint: None,
            limits: Limits::default(),
            mode: ServerMode::Cluster,
        }
    }

    /// Checks the address ranges, the range of node ports, and the settings that depend on each
    /// other.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let service = self.service_cidr;
        let cluster = self.cluster_cidr;
        if !service.families().eq(cluster.families()) {
            return Err(ConfigError::FamiliesDiffer { service, cluster });
        }
        service.iter().zip(cluster.iter()).try_for_each(validate_cidr_pair)?;
        let first = *self.node_port_range.start();
        let last = *self.node_port_range.end();
        if first < 1024 || first > last {
            return Err(ConfigError::NodePorts(first, last));
        }
        if self.audit_policy_file.is_some() != self.audit_log_path.is_some() {
            return Err(ConfigError::Audit);
        }
        Ok(())
    }

    /// Returns the cluster IP of the Service `default/kubernetes`.
    pub fn api_service_ip(&self) -> IpAddr {
        nth_address(&self.service_cidr.primary(), 1)
    }

    /// Returns the cluster IP of the Service `kube-system/kube-dns`.
    pub fn dns_service_ip(&self) -> IpAddr {
        nth_address(&self.service_cidr.primary(), 10)
    }
}

/// Checks that the service CIDR and the cluster CIDR of one IP family are large enough and do not
/// overlap.
fn validate_cidr_pair((service, cluster): (IpNet, IpNet)) -> Result<(), ConfigError> {
    if service.max_prefix_len() - service.prefix_len() < 4 {
        return Err(ConfigError::ServiceCidrTooSmall(service));
    }
    if service.contains(&cluster) || cluster.contains(&service) {
        return Err(ConfigError::CidrsOverlap { service, cluster });
    }
    if cluster.prefix_len() > 112 {
        return Err(ConfigError::ClusterCidrTooSmall(cluster));
    }
    Ok(())
}

/// Returns the network address of `net` plus `n`. For 10.96.0.0/12 and `n` = 10, the result is
/// 10.96.0.10.
pub(crate) fn nth_address(net: &IpNet, n: u32) -> IpAddr {
    match net.network() {
        IpAddr::V4(address) => IpAddr::V4(Ipv4Addr::from(u32::from(address).wrapping_add(n))),
        IpAddr::V6(address) => IpAddr::V6((u128::from(address).wrapping_add(u128::from(n))).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_configurations_are_refused() {
        let good = Config::new("/x", ([127, 0, 0, 1], 0).into(), [10, 0, 0, 1].into());
        assert_eq!(good.validate(), Ok(()));
        assert!(
            good.header_timeout > Duration::from_secs(90),
            "Go's clients keep idle connections for 90 s"
        );
        assert_eq!(good.api_service_ip().to_string(), "10.96.0.1");
        assert_eq!(good.dns_service_ip().to_string(), "10.96.0.10");
        let small = Config { service_cidr: "10.96.0.0/29".parse().unwrap(), ..good.clone() };
        assert!(small.validate().is_err());
        let overlap = Config { service_cidr: "10.244.8.0/24".parse().unwrap(), ..good.clone() };
        assert!(overlap.validate().is_err());
        let mixed = Config { service_cidr: "fd00::/112".parse().unwrap(), ..good.clone() };
        assert!(mixed.validate().is_err());
        let half = Config { audit_log_path: Some("-".into()), ..good.clone() };
        assert_eq!(half.validate(), Err(ConfigError::Audit));
        let ports = Config { node_port_range: 80..=90, ..good };
        assert_eq!(ports.validate(), Err(ConfigError::NodePorts(80, 90)));
    }
}
