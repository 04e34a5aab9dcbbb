//! Configuration of the API server, validated before any port is bound.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use skiff_ip::Cidrs;

/// Configuration of one API server.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of certificates, keys and the admin kubeconfig.
    pub data_dir: PathBuf,
    /// Address the server listens on; port 0 takes a free one.
    pub bind: SocketAddr,
    /// Address under which pods and nodes reach this server.
    pub advertise: IpAddr,
    /// Additional host names and addresses in the server's certificate.
    pub names: Vec<String>,
    /// Pod addresses. Default 10.244.0.0/16.
    pub cluster_cidr: Cidrs,
    /// Service addresses. Default 10.96.0.0/12; the first address is the API
    /// server's, the tenth the cluster DNS's, both in the primary family.
    pub service_cidr: Cidrs,
    /// DNS domain of the cluster. Default `cluster.local`.
    pub cluster_domain: String,
    /// Range of node ports for Services. Default 30000–32767.
    pub node_port_range: RangeInclusive<u16>,
    /// Whether Services are refused new `externalIPs`. Default false.
    pub deny_service_external_ips: bool,
    /// Read requests in flight, without watches and streams; more get a 429. One
    /// user can have half of them. Nodes and the control plane have a second limit
    /// of the same size. Default 400, as upstream.
    pub max_reading: usize,
    /// Write requests in flight, counted from the end of their bodies, with the
    /// same rules. Default 200, as upstream.
    pub max_writing: usize,
    /// Time-out of requests, answered with 504. Watches and streams have none.
    /// Default 60 s.
    pub request_timeout: Duration,
    /// Time-out for the headers of an HTTP/1 request, and for idle connections.
    /// Default 120 s: clients keep idle connections for 90 s, and can lose a request
    /// if the server closes first.
    pub header_timeout: Duration,
    /// Time after which a client that reads nothing of its response is
    /// disconnected. Tunnels have no such limit. Default 60 s.
    pub write_timeout: Duration,
    /// The audit policy (`audit.k8s.io/v1`). Default none: no audit log.
    pub audit_policy_file: Option<PathBuf>,
    /// The audit log; `-` is the standard output. Required with a policy, and only
    /// then.
    pub audit_log_path: Option<PathBuf>,
    /// Returns further cluster-scoped objects that the cluster starts with, as batches of
    /// JSON texts. A definition comes a batch before its objects. Default none.
    pub bundled: fn() -> Vec<Vec<String>>,
    /// Base URL of an OpenTelemetry collector for traces. Default none.
    pub otlp_endpoint: Option<http::Uri>,
}

/// Limits on what users can make a master hold.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Limits {
    /// Quota for the store's live keys and values. Default none: 2 GiB, or more for a store
    /// that is large already.
    pub store_bytes: Option<u64>,
    /// Open watches of one user; more get a 429. Default 10,000.
    pub watches_per_user: usize,
    /// The machine's memory, from which a new cluster gets a lower default quota. Default none.
    pub memory_bytes: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self { store_bytes: None, watches_per_user: 10_000, memory_bytes: None }
    }
}

/// The purpose of an API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerMode {
    /// It is part of a cluster.
    Cluster,
    /// It runs alone for a test suite, as kube-apiserver does in envtest: pods need no
    /// ServiceAccount, nothing signs certificates, and Skiff's own objects are left out.
    Standalone,
}

/// An invalid configuration.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    /// A CIDR holds too few addresses, or the two overlap or differ in their families.
    #[error("{0}")]
    Cidr(String),
    /// The node-port range is empty or starts in the privileged ports.
    #[error("node ports {0}-{1} are not a usable range")]
    NodePorts(u16, u16),
    /// Only one of the two settings of the audit log.
    #[error("an audit log takes both a policy file and a log path")]
    Audit,
}

impl Config {
    /// A configuration with every default, for a data directory and the two
    /// addresses.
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
        }
    }

    /// Checks ranges, and settings that depend on each other.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let service = self.service_cidr;
        let cluster = self.cluster_cidr;
        if !service.families().eq(cluster.families()) {
            return Err(ConfigError::Cidr(format!(
                "service CIDR {service} and cluster CIDR {cluster} must have the same IP families in the same order"
            )));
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

    /// The address of service default/kubernetes.
    pub fn api_service_ip(&self) -> IpAddr {
        nth_address(&self.service_cidr.primary(), 1)
    }

    /// The address of service kube-system/kube-dns.
    pub fn dns_service_ip(&self) -> IpAddr {
        nth_address(&self.service_cidr.primary(), 10)
    }
}

/// Checks the ranges of one family.
fn validate_cidr_pair((service, cluster): (IpNet, IpNet)) -> Result<(), ConfigError> {
    if service.max_prefix_len() - service.prefix_len() < 4 {
        return Err(ConfigError::Cidr(format!(
            "service CIDR {service} is too small: it needs at least 16 addresses"
        )));
    }
    if service.contains(&cluster) || cluster.contains(&service) {
        return Err(ConfigError::Cidr(format!(
            "service CIDR {service} and cluster CIDR {cluster} overlap"
        )));
    }
    if cluster.prefix_len() > 112 {
        return Err(ConfigError::Cidr(format!(
            "cluster CIDR {cluster} is too small: IPv6 needs at least a /112"
        )));
    }
    Ok(())
}

/// The `n`th address after a network's own.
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
