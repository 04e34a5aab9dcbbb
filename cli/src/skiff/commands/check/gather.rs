//! Collects facts about this machine for `skiff check`. This changes nothing, except that the
//! kernel may load modules.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;
use nix::unistd::{AccessFlags, access};
use skiff_agent::cgroup::controllers;
use skiff_agent::cluster_settings;
use skiff_agent::config::thresholds::{Bounds, Thresholds, read_thresholds};
use skiff_agent::runtime::engine::{self, Engine};
use skiff_agent::runtime::program_image;
use skiff_agent::runtime::shims::Sharing;
use skiff_agent::{address, selinux};
use skiff_network_host::local;
use skiff_network_pods::{PROBE_PORT, TUNNEL_PORT, features};
use skiff_util::ip::{Cidrs, Ips};

use super::disk::{measure_disks, nearest_existing_dir};
use super::machine::ObservedMachineState;
use super::running::ProcessFlags;
use crate::skiff::args::CheckArgs;
use crate::skiff::node::name;
use crate::skiff::preflight;

/// The commands that install a package on different distributions. The first word of each is the
/// name of the package manager's binary.
const INSTALL_COMMANDS: [&str; 5] =
    ["apt-get install", "dnf install", "zypper install", "pacman -S", "apk add"];

/// Reads everything that `skiff check` needs to know about this machine, such as its kernel
/// version, Docker, ports and free disk space. `server` is the master that the machine joins, if
/// any.
pub(super) fn inspect_this_machine(
    args: &CheckArgs,
    flags: &ProcessFlags,
    server: Option<SocketAddr>,
    cluster: Cidrs,
) -> ObservedMachineState {
    let data_dir = args.master.data_dir.as_path();
    let address = match flags.get::<Ips>("node-ip") {
        Some(given) => Ok(given.primary()),
        None => server.map_or_else(address::own, address::for_node),
    };
    let docker = engine::examine(&args.docker_socket, data_dir);
    let image_dir = docker.as_ref().ok().and_then(Engine::image_dir);
    let disks = measure_disks(data_dir, image_dir.as_deref(), &eviction_thresholds(flags));
    let written_paths =
        [nearest_existing_dir(data_dir), Path::new("/proc/sys/net/ipv4/ip_forward")];
    let is_read_only = |path: &&Path| access(*path, AccessFlags::W_OK) == Err(Errno::EROFS);
    let host_name = || preflight::host_name().and_then(name::validate_host_name);
    ObservedMachineState {
        is_root: nix::unistd::Uid::effective().is_root(),
        is_skiff_running: preflight::find_lock_holder(data_dir).is_some(),
        is_node: cluster_settings::remembered(data_dir).is_some()
            && !crate::skiff::access::is_master_dir(data_dir),
        installer: install_command(),
        kernel: read_or_empty("/proc/sys/kernel/osrelease").trim().to_owned(),
        has_nft: preflight::require_nft().is_ok(),
        has_nfs_client: is_in_sbin("mount.nfs"),
        has_nfs_server: is_in_sbin("exportfs"),
        has_ca_bundle: program_image::find_ca_bundle().is_some(),
        missing_modules: features::missing_modules(cluster),
        missing_controllers: controllers::missing(&args.docker_socket),
        shim_sharing: docker.as_ref().ok().map(Sharing::of),
        pods_per_shim: flags.get("pods-per-shim").unwrap_or(1),
        docker: docker.map(|engine| (engine.version, engine.warning)),
        lacks_apparmor_parser: lacks_apparmor_parser(),
        selinux: matches!(selinux::mode(), selinux::Mode::Enforcing)
            .then(|| selinux::can_label(data_dir)),
        read_only_path: written_paths.into_iter().find(is_read_only).map(Path::to_owned),
        taken_ports: taken_ports(),
        is_tunnel_port_taken: is_tunnel_port_taken(),
        is_synchronized: is_clock_synchronized(),
        name_servers: count_name_servers(&read_or_empty("/etc/resolv.conf")),
        host_name: flags.get("node-name").map_or_else(host_name, Ok),
        is_address_shared: address.as_ref().is_ok_and(|ip| address::is_shared(*ip)),
        address,
        memory_mib: total_memory_mib(&read_or_empty("/proc/meminfo")),
        disks,
    }
}

/// Returns the hard eviction thresholds of the running Skiff, or the defaults if no Skiff runs.
fn eviction_thresholds(flags: &ProcessFlags) -> Bounds {
    let flag = flags.get::<String>("eviction-hard");
    let given = flag.and_then(|text| read_thresholds(&text).ok());
    given.unwrap_or_else(|| Thresholds::default().hard)
}

/// Returns the text of a file, or an empty string if the file cannot be read.
pub(super) fn read_or_empty(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the command that installs packages on this distribution.
pub(super) fn install_command() -> &'static str {
    let exists = |command: &&str| {
        let program = command.split(' ').next().unwrap_or_default();
        ["/usr/bin", "/sbin"].iter().any(|dir| Path::new(dir).join(program).exists())
    };
    INSTALL_COMMANDS.into_iter().find(exists).unwrap_or(INSTALL_COMMANDS[0])
}

/// Returns whether another process already listens on this TCP port.
pub(super) fn is_tcp_port_taken(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

fn lacks_apparmor_parser() -> bool {
    // Docker uses AppArmor only if this directory exists. In a container, for example, it does not
    // exist.
    Path::new("/sys/kernel/security/apparmor").exists()
        && read_or_empty("/sys/module/apparmor/parameters/enabled").starts_with('Y')
        && !is_in_sbin("apparmor_parser")
}

fn is_in_sbin(program: &str) -> bool {
    ["/sbin", "/usr/sbin"].iter().any(|dir| Path::new(dir).join(program).exists())
}

fn taken_ports() -> Vec<(String, &'static str)> {
    let mut taken = Vec::new();
    for (port, purpose) in [(6443, "the API server"), (10250, "logs and exec")] {
        if is_tcp_port_taken(port) {
            taken.push((format!("{port}/tcp"), purpose));
        }
    }
    if UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PROBE_PORT)).is_err() {
        taken.push((format!("{PROBE_PORT}/udp"), "probes between nodes"));
    }
    taken
}

fn is_tunnel_port_taken() -> bool {
    // Skiff's VXLAN interface remains after the agent stops. The interface gets its address only
    // after it has bound the port, so an address shows that Skiff itself uses the port.
    let addresses = local::addresses().unwrap_or_default();
    let is_ours = addresses.iter().any(|(interface, _)| interface == "skiffvx0");
    !is_ours
        && UdpSocket::bind((Ipv4Addr::UNSPECIFIED, TUNNEL_PORT))
            .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns whether a time service synchronizes the kernel's clock, or `None` if the kernel does not
/// report this.
fn is_clock_synchronized() -> Option<bool> {
    // SAFETY: all-zero bytes are a valid `timex`, and mode 0 only reads (adjtimex(2)).
    let mut time: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for the call.
    let state = unsafe { libc::adjtimex(&mut time) };
    (state >= 0).then_some(time.status & libc::STA_UNSYNC == 0)
}

fn count_name_servers(resolv_conf: &str) -> usize {
    let is_server = |line: &&str| line.split_whitespace().next() == Some("nameserver");
    resolv_conf.lines().filter(is_server).count()
}

fn total_memory_mib(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_system_are_read() {
        assert_eq!(count_name_servers("# nameserver x\nnameserver 1.1.1.1\nsearch a\n"), 1);
        assert_eq!(total_memory_mib("MemTotal:        2048000 kB\nMemFree: 1 kB\n"), 2000);
        assert_eq!(total_memory_mib(""), 0);
    }
}
