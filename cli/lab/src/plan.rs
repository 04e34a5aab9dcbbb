//! The plan of a lab contains the names and addresses of its machines. The plan is derived from the
//! lab's directory and size, and is saved in `DIR/lab.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skiff_util::ip::{Cidrs, Family, Ips};

/// The first two bytes of the lab's IPv4 network, which exists only in the lab's namespaces. This
/// network differs from the networks of Docker, Vagrant and home routers.
const IPV4_PREFIX: [u8; 2] = [172, 29];
/// The first three groups of the lab's IPv6 network.
const IPV6_PREFIX: [u16; 3] = [0xfd00, 0x172, 0x29];

/// The maximum number of masters. A larger Raft group would only add latency.
pub(crate) const MAX_MASTERS: u32 = 5;
/// The maximum number of nodes. It is limited by the IP addresses that are available for nodes.
pub(crate) const MAX_NODES: u32 = 250;
/// The maximum number of hollow nodes, which are simulated nodes that run no containers. It is
/// limited by the IP addresses available for their pods.
pub(crate) const MAX_HOLLOW: u32 = 16_384;

/// Docker socket of the host, which nodes share by default.
const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Role of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The machine runs `skiff server`, or `skiff up` if it is also a node.
    Master,
    /// The machine runs `skiff agent`.
    Node,
    /// The machine simulates all hollow nodes. A hollow node reports its pods as running, but runs
    /// no containers.
    Hollow,
}

/// Numbers of machines in a lab.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of masters.
    pub masters: u32,
    /// The number of nodes that run containers.
    pub nodes: u32,
    /// The number of hollow nodes, which are simulated nodes that run no containers. One machine of
    /// the lab simulates all of them.
    pub hollow: u32,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} masters and {} nodes", self.masters, self.nodes)?;
        if self.hollow > 0 { write!(f, " and {} hollow nodes", self.hollow) } else { Ok(()) }
    }
}

/// One machine of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The machine's name, such as `master-1`, `node-2` or `hollow`.
    pub name: String,
    /// Whether the machine is a master, a node, or the machine of the hollow nodes.
    pub role: Role,
    /// The machine's address in the lab's network, in the primary IP family.
    pub address: IpAddr,
    /// The machine's address in the second IP family, if the lab is dual-stack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_address: Option<IpAddr>,
    /// The name of the machine's network namespace, as `ip netns` lists it.
    pub namespace: String,
}

impl Machine {
    /// Returns the machine's addresses, one for each IP family of the lab.
    pub fn ips(&self) -> Ips {
        Ips::from(self.address).with(self.second_address)
    }

    /// Returns the two numbers at the end of the machine's addresses. The first stands for the
    /// machine's role, and the second is the machine's number.
    pub(crate) fn address_suffix(&self) -> [u8; 2] {
        match self.address {
            IpAddr::V4(ip) => [ip.octets()[2], ip.octets()[3]],
            IpAddr::V6(ip) => [ip.octets()[13], ip.octets()[15]],
        }
    }
}

/// The machines, addresses and settings of a lab, as they are saved in `DIR/lab.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The absolute path of the lab's directory.
    pub dir: PathBuf,
    /// A short hash that distinguishes this lab's network namespaces from the namespaces of other
    /// labs.
    pub id: String,
    /// Loopback port of the host that is forwarded to the masters.
    pub port: u16,
    /// The name of the network namespace that contains the lab's switch.
    pub switch: String,
    /// The path of Docker's socket. `{node}` in the path is replaced by a node's name, so that each
    /// node can have a separate Docker daemon.
    #[serde(default = "default_docker_socket")]
    pub docker_socket: String,
    /// The number of hollow nodes, which are simulated nodes that run no containers.
    #[serde(default)]
    pub hollow: u32,
    /// The address ranges of pods, which the masters receive as `--cluster-cidr`.
    pub cluster_cidr: Option<Cidrs>,
    /// The address ranges of Services, which the masters receive as `--service-cidr`.
    pub service_cidr: Option<Cidrs>,
    /// The masters' flags for scheduled backups, as environment variables with their values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backup_variables: BTreeMap<String, String>,
    /// The lab's machines, in this order: the masters, the nodes, and the machine of the hollow
    /// nodes.
    pub machines: Vec<Machine>,
}

fn default_docker_socket() -> String {
    DOCKER_SOCKET.to_owned()
}

/// The reasons why the requested size of a lab is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The number of masters is not one, three or five, which are the usual sizes of a Raft group.
    #[error("a lab must have 1, 3 or {MAX_MASTERS} masters, not {0}")]
    Masters(u32),
    /// There are not enough IP addresses for this number of nodes.
    #[error("a lab has at most {MAX_NODES} nodes, not {0}")]
    Nodes(u32),
    /// Too many hollow nodes (simulated nodes that run no containers) were requested. There are not
    /// enough IP addresses for their pods.
    #[error("a lab has at most {MAX_HOLLOW} hollow nodes, not {0}")]
    Hollow(u32),
}

impl Plan {
    /// Plans a lab in `dir`, which must be absolute.
    pub fn new(dir: &Path, size: Size, port: u16) -> Result<Self, PlanError> {
        if size.masters == 0 {
            return Err(PlanError::Masters(0));
        }
        let id = short_hash(&dir.to_string_lossy());
        let mut plan = Self {
            dir: dir.to_owned(),
            switch: format!("skiff-{id}-switch"),
            id,
            port,
            docker_socket: default_docker_socket(),
            hollow: 0,
            cluster_cidr: None,
            service_cidr: None,
            backup_variables: BTreeMap::new(),
            machines: Vec::new(),
        };
        plan.grow(size)?;
        Ok(plan)
    }

    /// Adds the machines that the lab lacks for `size`.
    pub fn grow(&mut self, size: Size) -> Result<(), PlanError> {
        let current = self.size();
        if size.masters > current.masters && size.masters.is_multiple_of(2) {
            return Err(PlanError::Masters(size.masters));
        }
        self.add(Role::Master, size.masters.saturating_sub(current.masters))?;
        self.add(Role::Node, size.nodes.saturating_sub(current.nodes))?;
        self.add(Role::Hollow, size.hollow.saturating_sub(current.hollow)).map(drop)
    }

    /// Adds masters, nodes or hollow nodes, and returns the new machines.
    pub fn add(&mut self, role: Role, mut count: u32) -> Result<Vec<Machine>, PlanError> {
        let size = self.size();
        let (current, maximum, error): (_, _, fn(u32) -> PlanError) = match role {
            Role::Master => (size.masters, MAX_MASTERS, PlanError::Masters),
            Role::Node => (size.nodes, MAX_NODES, PlanError::Nodes),
            Role::Hollow => (size.hollow, MAX_HOLLOW, PlanError::Hollow),
        };
        let total = current.saturating_add(count);
        if total > maximum {
            return Err(error(total));
        }
        if role == Role::Hollow {
            self.hollow = total;
            // Add at most one machine, because a single machine simulates all hollow nodes (nodes
            // that run no containers).
            count = count.min(1);
        }
        // New machines get the numbers after the highest number in use. The numbers of removed
        // machines are reused only when no higher number is left.
        let mut candidates =
            Vec::from_iter((1..u8::MAX).map(|number| self.machine_with_number(role, number)));
        let is_taken = |machine: &Machine| self.machine(&machine.name).is_some();
        let next = candidates.iter().rposition(is_taken).map_or(0, |highest| highest + 1);
        candidates.rotate_left(next);
        candidates.retain(|machine| !is_taken(machine));
        candidates.truncate(count as usize);
        self.machines.extend(candidates.clone());
        self.machines.sort_by_key(|machine| machine.role as u8);
        Ok(candidates)
    }

    fn machine_with_number(&self, role: Role, number: u8) -> Machine {
        let (name, suffix) = match role {
            Role::Master => (format!("master-{number}"), [0, number]),
            Role::Node => (format!("node-{number}"), [1, number]),
            Role::Hollow => ("hollow".to_owned(), [2, 1]),
        };
        let second = self.cluster_cidr.and_then(|cidrs| cidrs.secondary());
        Machine {
            namespace: format!("skiff-{}-{name}", self.id),
            name,
            role,
            address: lab_address(
                self.cluster_cidr.map_or(Family::V4, |cidrs| cidrs.family()),
                suffix,
            ),
            second_address: second.map(|net| lab_address(Family::of(net), suffix)),
        }
    }

    /// Sets the cluster's address ranges, and gives each machine an address in each IP family of
    /// `cluster_cidr`.
    pub fn set_ranges(&mut self, cluster_cidr: Cidrs, service_cidr: Cidrs) {
        self.cluster_cidr = Some(cluster_cidr);
        self.service_cidr = Some(service_cidr);
        for machine in &mut self.machines {
            let suffix = machine.address_suffix();
            machine.address = lab_address(cluster_cidr.family(), suffix);
            machine.second_address =
                cluster_cidr.secondary().map(|net| lab_address(Family::of(net), suffix));
        }
    }

    /// Returns the IP addresses of the bridge that connects the lab's machines. A proxy forwards
    /// API connections from the host to the masters, and uses these addresses as its source
    /// addresses.
    pub(crate) fn switch_ips(&self) -> Vec<IpAddr> {
        let families = self.machines.iter().take(1).flat_map(|first| first.ips().families());
        families.map(|family| lab_address(family, [255, 1])).collect()
    }

    /// The machine called `name`.
    pub fn machine(&self, name: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.name == name)
    }

    /// All masters.
    pub fn masters(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.role == Role::Master)
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Machine> {
        self.machines.iter().filter(|machine| machine.role == Role::Node)
    }

    /// Counts the lab's masters, its nodes, and its hollow nodes (simulated nodes that run no
    /// containers).
    pub fn size(&self) -> Size {
        let count = |role| {
            let machines = self.machines.iter().filter(|machine| machine.role == role);
            // The count always fits, because the maximum is checked when the lab is planned.
            u32::try_from(machines.count()).unwrap_or(u32::MAX)
        };
        Size { masters: count(Role::Master), nodes: count(Role::Node), hollow: self.hollow }
    }

    /// A machine's data directory.
    pub fn data_dir(&self, machine: &Machine) -> PathBuf {
        self.dir.join(&machine.name)
    }

    /// Returns the socket of the Docker daemon that runs a node's pods.
    pub fn docker_socket(&self, node: &Machine) -> PathBuf {
        self.docker_socket.replace("{node}", &node.name).into()
    }

    /// Returns the name of the interface that connects a machine to the lab's network bridge. The
    /// name contains the machine's index in `self.machines`. Existing interfaces are not renamed,
    /// so the result may be wrong after machines were added or removed.
    pub fn port_name(&self, machine: &Machine) -> String {
        let position = self.machines.iter().position(|other| other == machine).unwrap_or_default();
        format!("skiffp{position}")
    }
}

/// Returns the prefix length of the lab's network in an IP family.
pub(crate) fn prefix_len(family: Family) -> u8 {
    family.pick(16, 64)
}

/// Builds the address 172.29.GROUP.NUMBER for IPv4, or fd00:172:29::GROUP:NUMBER for IPv6.
fn lab_address(family: Family, [group, number]: [u8; 2]) -> IpAddr {
    let [a, b, c] = IPV6_PREFIX;
    let v6 = Ipv6Addr::new(a, b, c, 0, 0, 0, group.into(), number.into());
    family.pick(Ipv4Addr::new(IPV4_PREFIX[0], IPV4_PREFIX[1], group, number).into(), v6.into())
}

/// Hashes `text` to six hex digits, so that labs in different directories get different ids. The
/// hash is FNV-1a, which is not suitable for secrets.
fn short_hash(text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{:06x}", (hash ^ (hash >> 24)) & 0xff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(masters: u32, nodes: u32, hollow: u32) -> Size {
        Size { masters, nodes, hollow }
    }

    #[test]
    fn names_and_addresses() {
        let plan = Plan::new(Path::new("/tmp/lab"), size(3, 2, 5000), 7443).unwrap();
        let shown: Vec<String> = plan
            .machines
            .iter()
            .map(|machine| format!("{} {}", machine.name, machine.address))
            .collect();
        assert_eq!(
            shown,
            [
                "master-1 172.29.0.1",
                "master-2 172.29.0.2",
                "master-3 172.29.0.3",
                "node-1 172.29.1.1",
                "node-2 172.29.1.2",
                "hollow 172.29.2.1"
            ]
        );
        assert_eq!(plan.size(), size(3, 2, 5000));
        let namespace = &plan.machine("node-2").unwrap().namespace;
        assert_eq!(*namespace, format!("skiff-{}-node-2", plan.id));
        assert_eq!(plan.port_name(plan.machine("node-1").unwrap()), "skiffp3");
    }

    #[test]
    fn nodes_share_a_docker_or_have_their_own() {
        let mut plan = Plan::new(Path::new("/tmp/lab"), size(1, 2, 0), 1).unwrap();
        let socket = |plan: &Plan, name: &str| plan.docker_socket(plan.machine(name).unwrap());
        assert_eq!(socket(&plan, "node-1"), socket(&plan, "node-2"));
        plan.docker_socket = "/run/{node}/docker.sock".into();
        assert_eq!(socket(&plan, "node-2"), Path::new("/run/node-2/docker.sock"));

        // A saved plan may lack these two fields.
        let mut old = serde_json::to_value(&plan).unwrap();
        old.as_object_mut().unwrap().retain(|key, _| key != "docker_socket" && key != "hollow");
        let old: Plan = serde_json::from_value(old).unwrap();
        assert_eq!(socket(&old, "node-1"), Path::new("/var/run/docker.sock"));
    }

    #[test]
    fn labs_in_two_directories_have_different_ids() {
        let id = |dir: &str| Plan::new(Path::new(dir), size(1, 1, 0), 1).unwrap().id;
        assert_ne!(id("/tmp/a"), id("/tmp/b"));
        assert_eq!(id("/tmp/a"), id("/tmp/a"));
    }

    #[test]
    fn added_machines_get_the_next_numbers_and_the_families_of_the_lab() {
        let mut plan = Plan::new(Path::new("/tmp/lab"), size(1, 2, 5), 1).unwrap();
        let ranges = ["fd00:1::/56,10.1.0.0/16", "fd00:2::/112,10.2.0.0/16"];
        plan.set_ranges(ranges[0].parse().unwrap(), ranges[1].parse().unwrap());
        plan.machines.retain(|machine| machine.name != "node-1");
        let added = plan.add(Role::Node, 1).unwrap();
        assert_eq!(added[0].ips().to_string(), "fd00:172:29::1:3,172.29.1.3");
        plan.add(Role::Master, 1).unwrap();
        plan.grow(size(2, 2, 9)).unwrap();
        let names = Vec::from_iter(plan.machines.iter().map(|machine| machine.name.as_str()));
        assert_eq!(names, ["master-1", "master-2", "node-2", "node-3", "hollow"]);
        assert_eq!(plan.add(Role::Node, u32::MAX), Err(PlanError::Nodes(u32::MAX)));
        assert_eq!(plan.size(), size(2, 2, 9));
    }

    #[test]
    fn refuses_invalid_sizes() {
        let plan = |masters, nodes, hollow| {
            Plan::new(Path::new("/tmp/lab"), size(masters, nodes, hollow), 1).map(|_| ())
        };
        assert_eq!(plan(2, 1, 0), Err(PlanError::Masters(2)));
        assert_eq!(plan(0, 1, 0), Err(PlanError::Masters(0)));
        assert_eq!(plan(7, 1, 0), Err(PlanError::Masters(7)));
        assert_eq!(plan(1, 251, 0), Err(PlanError::Nodes(251)));
        assert_eq!(plan(1, 0, 16_385), Err(PlanError::Hollow(16_385)));
        assert_eq!(plan(1, 0, 0), Ok(()));
    }
}
