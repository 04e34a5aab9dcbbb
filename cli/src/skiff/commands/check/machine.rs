//! Checks whether a machine can run Skiff: its kernel, cgroups, Docker, security modules, ports,
//! clock, DNS and addresses.
//!
//! If a fact could not be read, the finding is a warning. It is never reported as ok.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use skiff_agent::cgroup::controllers::Controller;
use skiff_agent::runtime::engine::Unfit;
use skiff_agent::runtime::program_image::NO_CA_BUNDLE;
use skiff_agent::runtime::shims::Sharing;
use skiff_network_pods::TUNNEL_PORT;
use skiff_network_pods::features::OPTIONAL_MODULES;

use super::disk::{Disk, check_disks};
use super::finding::{Finding, Level};
use super::shims::check_shims;

/// The first Linux version with `openat2`, which Skiff uses to keep paths inside their volumes.
const OLDEST_LINUX: [u32; 2] = [5, 6];

/// With less memory than this, in MiB, Docker and Skiff leave no room for pods.
const MIN_MEMORY_MIB: u64 = 400;

#[derive(Debug)]
pub(super) struct ObservedMachineState {
    pub(super) is_root: bool,
    /// Whether Skiff is running on this machine. If it is, Skiff itself occupies its ports.
    pub(super) is_skiff_running: bool,
    /// Whether this machine has joined a cluster, and is not a master.
    pub(super) is_node: bool,
    /// The command that installs a package on this distribution, such as `apt-get install`.
    pub(super) installer: &'static str,
    pub(super) kernel: String,
    pub(super) has_nft: bool,
    pub(super) has_nfs_client: bool,
    pub(super) has_nfs_server: bool,
    pub(super) has_ca_bundle: bool,
    pub(super) missing_modules: io::Result<Vec<&'static str>>,
    pub(super) missing_controllers: io::Result<Vec<Controller>>,
    /// Docker's version, with a warning if some pods cannot run on it. An error means that Docker
    /// cannot be used at all.
    pub(super) docker: Result<(String, Option<Unfit>), Unfit>,
    /// How well Docker can share a shim among pods. This is `None` if Docker cannot be used.
    pub(super) shim_sharing: Option<Sharing>,
    /// The value of `--pods-per-shim` in the running Skiff, or 1 if no Skiff runs.
    pub(super) pods_per_shim: usize,
    /// The result of testing whether the pods' files can get SELinux labels. This is `None` unless
    /// SELinux is enforcing.
    pub(super) selinux: Option<io::Result<()>>,
    /// A path that Skiff must write to, but that is on a read-only file system.
    pub(super) read_only_path: Option<PathBuf>,
    /// Whether AppArmor is enabled in the kernel, but `apparmor_parser`, which Docker needs, is
    /// missing.
    pub(super) lacks_apparmor_parser: bool,
    /// The ports that Skiff needs but that are already in use. Each comes with its purpose in
    /// Skiff.
    pub(super) taken_ports: Vec<(String, &'static str)>,
    /// Whether something other than Skiff uses the port of the VXLAN tunnel. The agent starts even
    /// then.
    pub(super) is_tunnel_port_taken: bool,
    /// Whether the clock is synchronized; `None` if unknown.
    pub(super) is_synchronized: Option<bool>,
    pub(super) name_servers: usize,
    /// The name that the node will get, or the reason why the host name is not a valid node name.
    pub(super) host_name: anyhow::Result<String>,
    /// The address at which other machines reach this machine.
    pub(super) address: anyhow::Result<IpAddr>,
    /// Whether a hypervisor's NAT gives the same address to other virtual machines.
    pub(super) is_address_shared: bool,
    pub(super) memory_mib: u64,
    /// The disks of the data directory and of Docker's images.
    pub(super) disks: Vec<Disk>,
}

/// Decides whether `machine` can run Skiff. Checks the kernel, Docker, the clock and more, and
/// returns one result for each check: ok, warning or error.
pub(super) fn check_machine_requirements(machine: &ObservedMachineState) -> Vec<Finding> {
    let mut findings = vec![check_kernel(machine), check_docker(machine)];
    if let Some(sharing) = machine.shim_sharing {
        findings.push(check_shims(sharing, machine.pods_per_shim, machine.memory_mib));
    }
    findings.extend(check_cgroups(machine));
    findings.extend(check_security_modules(machine));
    findings.push(check_nfs_tools(machine));
    if !machine.has_ca_bundle {
        let fix = format!("{} ca-certificates", machine.installer);
        findings.push(Finding::warning("ca-bundle", NO_CA_BUNDLE, fix));
    }
    if !machine.is_root {
        findings.push(Finding::warning(
            "user",
            "not root: the firewall is not checked",
            skiff_util::advice::repeat_with_sudo(&[]),
        ));
    }
    if machine.is_node && !machine.is_skiff_running {
        let message = "this machine has joined a cluster, but its agent does not run";
        findings.push(Finding::warning("agent", message, "systemctl start skiff-agent"));
    }
    findings.extend(check_ports(machine));
    findings.extend(check_tunnel_port(machine));
    findings.push(match machine.is_synchronized {
        Some(false) => Finding::warning(
            "clock",
            "not synchronized; certificates and tokens need the right time",
            format!("timedatectl set-ntp true || {} chrony", machine.installer),
        ),
        Some(true) => Finding::ok("clock", "synchronized"),
        None => Finding::warning(
            "clock",
            "the kernel does not report whether the clock is synchronized",
            "compare `date` on all machines",
        ),
    });
    findings.push(match machine.name_servers {
        0 => Finding::warning(
            "dns",
            "/etc/resolv.conf lists no name server, so pods can resolve only names inside the \
             cluster",
            "add a line such as `nameserver 192.168.1.1`",
        ),
        1 => Finding::ok("dns", "1 name server"),
        count => Finding::ok("dns", format!("{count} name servers")),
    });
    findings.push(match &machine.host_name {
        Ok(name) => Finding::ok("name", format!("the node will be called {name}")),
        Err(why) => Finding::error("name", why.to_string(), "choose a name with --node-name"),
    });
    findings.push(check_address(machine));
    findings.extend(check_memory_and_disk(machine));
    findings
}

fn check_kernel(machine: &ObservedMachineState) -> Finding {
    let version = &machine.kernel;
    let numbers = version
        .split(|character: char| !character.is_ascii_digit())
        .map_while(|part| part.parse::<u32>().ok());
    match &machine.missing_modules {
        _ if !machine.is_root => {
            let message = format!("Linux {version}; only root can test the kernel's features");
            Finding::warning("kernel", message, skiff_util::advice::repeat_with_sudo(&[]))
        }
        _ if !machine.has_nft => {
            let fix = format!("{} nftables", machine.installer);
            Finding::error("kernel", "the program nft is missing", fix)
        }
        Err(why) => {
            let message = format!("cannot set up a network namespace: {why}");
            Finding::error("kernel", message, "use a virtual machine or a privileged container")
        }
        Ok(missing) if missing.is_empty() && !version.is_empty() && numbers.lt(OLDEST_LINUX) => {
            let message =
                format!("Linux {version} is too old for pods with subPath or nested mounts");
            let [major, minor] = OLDEST_LINUX;
            let fix = format!("boot Linux {major}.{minor} or newer");
            Finding::warning("kernel", message, fix)
        }
        Ok(missing) if missing.is_empty() => {
            Finding::ok("kernel", format!("Linux {version} with nftables, veth and VXLAN"))
        }
        Ok(missing) => missing_modules_finding(version, machine.installer, missing),
    }
}

/// Builds the finding for a kernel that lacks the `missing` modules. The suggested fix depends on
/// the kernel's `version`.
pub(super) fn missing_modules_finding(version: &str, installer: &str, missing: &[&str]) -> Finding {
    let fix = if missing == ["nft_socket"] {
        "the mesh works without this module; give servers a readiness probe, and let clients \
         wait for the servers' Service"
            .to_owned()
    } else if version.contains("microsoft") {
        "in Windows: `wsl --update`, then `wsl --shutdown`".to_owned()
    } else if version.contains("linuxkit") {
        "update Docker Desktop".to_owned()
    } else if version.ends_with("-raspi") {
        format!("{installer} linux-modules-extra-raspi && reboot")
    } else {
        "reboot if the kernel was upgraded, or else boot the distribution's standard kernel"
            .to_owned()
    };
    let feature = |module: &&str| {
        let (_, feature) = OPTIONAL_MODULES.iter().find(|(optional, _)| optional == module)?;
        Some(*feature)
    };
    let (level, affected) = match missing.iter().map(feature).collect::<Option<Vec<_>>>() {
        Some(features) => (Level::Warning, features.join(" and ")),
        None => (Level::Error, "pods and Services".to_owned()),
    };
    let message = format!("Linux {version} lacks {}, which {affected} need", missing.join(", "));
    Finding { level, ..Finding::warning("kernel", message, fix) }
}

fn check_docker(machine: &ObservedMachineState) -> Finding {
    match &machine.docker {
        Ok((version, None)) => Finding::ok("docker", format!("version {version}")),
        Ok((_, Some(unfit))) => Finding::warning("docker", &unfit.message, &unfit.cure),
        Err(unfit) => Finding::error("docker", &unfit.message, &unfit.cure),
    }
}

fn check_cgroups(machine: &ObservedMachineState) -> Vec<Finding> {
    match &machine.missing_controllers {
        Ok(missing) if missing.is_empty() => {
            vec![Finding::ok("cgroups", "can limit CPU, memory and processes")]
        }
        Ok(missing) => missing
            .iter()
            .map(|controller| Finding::error("cgroups", controller.problem(), controller.cure()))
            .collect(),
        Err(why) => {
            let fix =
                "mount -t cgroup2 none /sys/fs/cgroup, unless `findmnt /sys/fs/cgroup` shows one";
            vec![Finding::warning("cgroups", format!("cannot be read: {why}"), fix)]
        }
    }
}

fn check_security_modules(machine: &ObservedMachineState) -> impl Iterator<Item = Finding> {
    let apparmor = machine.lacks_apparmor_parser.then(|| {
        let package =
            if machine.installer.starts_with("zypper") { "apparmor-parser" } else { "apparmor" };
        Finding::error(
            "apparmor",
            "enabled in the kernel, but apparmor_parser is missing, so Docker cannot start any \
             container",
            format!("{} {package} && systemctl try-restart docker", machine.installer),
        )
    });
    let selinux = machine.selinux.as_ref().map(|labels| match labels {
        Ok(()) => Finding::ok("selinux", "enforcing, and the pods' files can be labelled"),
        Err(why) => Finding::error(
            "selinux",
            why.to_string(),
            "until this is fixed, `setenforce 0` lets pods run",
        ),
    });
    apparmor.into_iter().chain(selinux)
}

/// Checks that the NFS tools are installed. A missing tool is only a warning, because other kinds
/// of volumes work without NFS.
fn check_nfs_tools(machine: &ObservedMachineState) -> Finding {
    let message = match (machine.has_nfs_client, machine.has_nfs_server) {
        (true, true) => return Finding::ok("nfs", "client and server are installed"),
        (true, false) => {
            "exportfs is missing: other nodes cannot use the shared volumes of this node"
        }
        (false, _) => {
            "mount.nfs is missing: pods cannot use nfs volumes, or volumes that are shared \
             between nodes"
        }
    };
    let packages = match machine.installer.split(' ').next() {
        Some("apt-get") => "nfs-common nfs-kernel-server",
        Some("zypper") => "nfs-client nfs-kernel-server",
        _ => "nfs-utils",
    };
    // The packages start servers on all addresses. A node starts them itself when it shares a
    // volume. The user may need the servers that were installed before, so these keep running.
    let stop_new_servers = match (machine.has_nfs_client, machine.has_nfs_server) {
        (_, true) => "",
        (true, false) => " && systemctl disable --now nfs-server",
        (false, false) => " && systemctl disable --now nfs-server rpcbind.socket rpcbind",
    };
    Finding::warning("nfs", message, format!("{} {packages}{stop_new_servers}", machine.installer))
}

fn check_ports(machine: &ObservedMachineState) -> Vec<Finding> {
    if machine.is_skiff_running {
        return vec![Finding::ok("ports", "in use by the Skiff that runs here")];
    }
    if machine.taken_ports.is_empty() {
        return vec![Finding::ok("ports", "free")];
    }
    let taken = machine.taken_ports.iter().map(|(port, purpose)| {
        let number = port.split('/').next().unwrap_or_default();
        Finding::error(
            format!("port {port}"),
            format!("used by another program; Skiff needs it for {purpose}"),
            format!("`ss -lntup 'sport = :{number}'` shows the program"),
        )
    });
    taken.collect()
}

/// Reports if the port of the VXLAN tunnel is in use. This is only a warning, because direct routes
/// need no tunnel, and several VXLAN interfaces can share a port.
fn check_tunnel_port(machine: &ObservedMachineState) -> Option<Finding> {
    let message = format!("{TUNNEL_PORT}/udp is in use: pods in other networks may be unreachable");
    let fix = format!(
        "`ss -lnup 'sport = :{TUNNEL_PORT}'` or `ip link show type vxlan` shows what uses \
         the port"
    );
    machine.is_tunnel_port_taken.then(|| Finding::warning("tunnel", message, fix))
}

fn check_address(machine: &ObservedMachineState) -> Finding {
    match &machine.address {
        Ok(address) if machine.is_address_shared => Finding::warning(
            "address",
            format!(
                "{address} is not unique: every virtual machine behind this NAT has the same \
                 address"
            ),
            "use --node-ip to give the address at which other machines reach this machine",
        ),
        Ok(address) if address.is_loopback() => Finding::warning(
            "address",
            "there is no network: no other machine can join",
            "connect the machine, or give its address with --node-ip",
        ),
        Ok(address) => Finding::ok("address", address.to_string()),
        Err(why) => Finding::error(
            "address",
            format!("{why:#}"),
            "give the machine's address with --node-ip",
        ),
    }
}

fn check_memory_and_disk(machine: &ObservedMachineState) -> [Finding; 2] {
    let memory = match machine.memory_mib {
        mib if mib < MIN_MEMORY_MIB => Finding::warning(
            "memory",
            format!("{mib} MiB leave no room for pods"),
            "give the machine 512 MB or more",
        ),
        mib => Finding::ok("memory", format!("{mib} MiB")),
    };
    let disk = match &machine.read_only_path {
        Some(path) => Finding::error(
            "disk",
            format!("{} is on a read-only file system", path.display()),
            "`findmnt -T PATH` shows the file system, and `mount -o remount,rw` makes it writable",
        ),
        None => check_disks(&machine.disks),
    };
    [memory, disk]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_machine() -> ObservedMachineState {
        ObservedMachineState {
            is_root: true,
            is_skiff_running: false,
            kernel: "5.15.0-91-generic".into(),
            is_node: false,
            installer: "dnf install",
            has_nft: true,
            has_nfs_client: true,
            has_nfs_server: true,
            has_ca_bundle: true,
            missing_modules: Ok(Vec::new()),
            missing_controllers: Ok(Vec::new()),
            docker: Ok(("20.10.24".into(), None)),
            shim_sharing: Some(Sharing::Impossible),
            pods_per_shim: 1,
            selinux: Some(Ok(())),
            read_only_path: None,
            lacks_apparmor_parser: false,
            taken_ports: Vec::new(),
            is_tunnel_port_taken: false,
            is_synchronized: Some(true),
            name_servers: 1,
            host_name: Ok("web".into()),
            address: Ok([192, 0, 2, 7].into()),
            memory_mib: 480,
            is_address_shared: false,
            disks: vec![Disk {
                path: "/var/lib".into(),
                free_bytes: 40,
                required_bytes: 10,
                free_inodes: 40,
                required_inodes: 5,
            }],
        }
    }

    #[test]
    fn each_problem_is_found_with_its_cure() {
        type Change = fn(&mut ObservedMachineState);
        fn busy() -> Unfit {
            Unfit { message: "busy".into(), cure: "try again".into() }
        }
        let cases: &[(Change, &str, Level, &str)] = &[
            (|m| m.missing_modules = Ok(vec!["veth"]), "kernel", Level::Error, "standard kernel"),
            (|m| m.missing_modules = Ok(vec!["vxlan"]), "kernel", Level::Warning, "reboot"),
            (
                |m| m.missing_modules = Err(io::Error::other("EPERM")),
                "kernel",
                Level::Error,
                "privileged",
            ),
            (|m| m.kernel = "5.4.0-216-generic".into(), "kernel", Level::Warning, "5.6 or newer"),
            (|m| m.has_nft = false, "kernel", Level::Error, "dnf install nftables"),
            (|m| m.has_nfs_client = false, "nfs", Level::Warning, "dnf install nfs-utils"),
            (|m| m.has_nfs_server = false, "nfs", Level::Warning, "disable --now nfs-server"),
            (|m| m.docker = Err(busy()), "docker", Level::Error, "try again"),
            (
                |m| m.missing_controllers = Ok(vec![Controller::Memory]),
                "cgroups",
                Level::Error,
                "cgroup_enable=memory",
            ),
            (
                |m| m.missing_controllers = Err(io::Error::other("none")),
                "cgroups",
                Level::Warning,
                "mount",
            ),
            (
                |m| m.selinux = Some(Err(io::Error::other("no labels"))),
                "selinux",
                Level::Error,
                "setenforce",
            ),
            (|m| m.is_node = true, "agent", Level::Warning, "start skiff-agent"),
            (|m| m.read_only_path = Some("/var".into()), "disk", Level::Error, "remount"),
            (|m| m.lacks_apparmor_parser = true, "apparmor", Level::Error, "install apparmor"),
            (
                |m| m.taken_ports = vec![("6443/tcp".into(), "the API server")],
                "port 6443/tcp",
                Level::Error,
                "sport = :6443",
            ),
            (|m| m.is_tunnel_port_taken = true, "tunnel", Level::Warning, "sport = :8472"),
            (|m| m.is_synchronized = Some(false), "clock", Level::Warning, "set-ntp"),
            (|m| m.name_servers = 0, "dns", Level::Warning, "nameserver"),
            (|m| m.host_name = Err(anyhow::anyhow!("my_box")), "name", Level::Error, "--node-name"),
            (|m| m.is_address_shared = true, "address", Level::Warning, "--node-ip"),
            (|m| m.address = Ok([127, 0, 0, 1].into()), "address", Level::Warning, "--node-ip"),
            (|m| m.memory_mib = 256, "memory", Level::Warning, "512 MB"),
            (|m| m.disks[0].free_bytes = 3, "disk", Level::Warning, "docker system df"),
            (|m| m.has_ca_bundle = false, "ca-bundle", Level::Warning, "install ca-certificates"),
        ];
        assert!(
            check_machine_requirements(&healthy_machine())
                .iter()
                .all(|finding| finding.level == Level::Ok)
        );
        for &(change, subject, level, cure) in cases {
            let mut broken = healthy_machine();
            change(&mut broken);
            let found = check_machine_requirements(&broken);
            let problems: Vec<_> =
                found.iter().filter(|finding| finding.level != Level::Ok).collect();
            let [problem] = problems.as_slice() else { panic!("{subject}: {problems:?}") };
            assert_eq!((problem.subject.as_str(), problem.level), (subject, level));
            assert!(problem.cure.as_ref().unwrap().contains(cure), "{problem:?}");
        }
    }

    #[test]
    fn a_running_skiff_uses_its_ports() {
        let mut used = healthy_machine();
        used.is_skiff_running = true;
        used.taken_ports = vec![("6443/tcp".into(), "the API server")];
        assert!(check_machine_requirements(&used).iter().all(|finding| finding.level == Level::Ok));
    }
}
