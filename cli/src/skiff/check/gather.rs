//! Reads the state of this machine. Changes nothing.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;

use nix::libc;
use serde_json::Value;
use skiff_agent::address;

use super::super::args::CheckArgs;
use super::super::{node_name, preflight};
use super::machine::{Machine, closed_chains};

/// Kernel modules for rules, pods and networks between nodes.
const MODULES: [&str; 3] = ["nf_tables", "veth", "vxlan"];

/// Ports that other machines connect to.
const OPEN_PORTS: [&str; 4] = ["6443/tcp", "10250/tcp", "8472/udp", "8473/udp"];

/// Reads the state of this machine, which may join the master at `server`.
pub(super) fn machine(args: &CheckArgs, server: Option<SocketAddr>) -> Machine {
    let address = server.map_or_else(address::own, address::towards);
    let address = address.map_err(|error| format!("{error:#}"));
    let rules = run("nft", &["list", "ruleset"]);
    let chains = run("nft", &["-j", "list", "chains"]).unwrap_or_default();
    let named = rules.as_deref().unwrap_or_default();
    let unnamed = OPEN_PORTS.into_iter().filter(|port| {
        let number = port.split('/').next().unwrap_or_default();
        !named.split(|c: char| !c.is_ascii_digit()).any(|word| word == number)
    });
    Machine {
        is_root: nix::unistd::Uid::effective().is_root(),
        is_in_use: preflight::holder(&args.master.data_dir).is_some(),
        kernel: kernel(),
        missing_modules: missing_modules(&kernel()),
        closed_chains: closed_chains(&serde_json::from_str(&chains).unwrap_or(Value::Null)),
        unnamed_ports: unnamed.collect(),
        // Only root may list rules; `check` says so.
        nft: match (rules, nix::unistd::Uid::effective().is_root()) {
            (Err(why), true) => Err(why),
            _ => preflight::need_nft().map_err(|error| error.to_string()),
        },
        docker: docker_version(&args.docker_socket),
        lacks_apparmor_parser: lacks_apparmor_parser(),
        taken_ports: taken_ports(),
        is_synchronized: is_synchronized(),
        name_servers: name_servers(&read("/etc/resolv.conf")),
        host_name: preflight::host_name()
            .and_then(node_name::checked)
            .map_err(|error| error.to_string()),
        address,
        memory_mib: memory_mib(&read("/proc/meminfo")),
        disk_percent: disk_percent(&args.master.data_dir),
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Output of a program, or the first line of its error.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(error.lines().next().unwrap_or("failed").to_owned())
}

fn kernel() -> String {
    read("/proc/sys/kernel/osrelease").trim().to_owned()
}

/// Modules that this kernel neither has built in nor can load. Without a list of
/// modules none counts as missing.
fn missing_modules(release: &str) -> Vec<&'static str> {
    let dir = Path::new("/lib/modules").join(release);
    let list = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    let known = list("modules.dep") + &list("modules.builtin");
    let is_missing = |module: &&str| {
        let loaded = Path::new("/sys/module").join(module).exists();
        !known.is_empty() && !loaded && !known.contains(&format!("/{module}.ko"))
    };
    MODULES.into_iter().filter(is_missing).collect()
}

fn docker_version(socket: &Path) -> Result<String, String> {
    let engine = skiff_agent::runtime::engine::examine(socket);
    engine.map(|engine| engine.version).map_err(|error| error.to_string())
}

fn lacks_apparmor_parser() -> bool {
    // Without the first directory, as in a container, Docker does not use AppArmor.
    Path::new("/sys/kernel/security/apparmor").exists()
        && read("/sys/module/apparmor/parameters/enabled").starts_with('Y')
        && !["/sbin", "/usr/sbin"].iter().any(|dir| Path::new(dir).join("apparmor_parser").exists())
}

fn taken_ports() -> Vec<(String, &'static str)> {
    let all = Ipv4Addr::UNSPECIFIED;
    let tcp = |address: Ipv4Addr, port: u16| TcpListener::bind((address, port)).is_err();
    let mut taken = Vec::new();
    for (port, purpose) in [(6443, "the API server"), (10250, "logs and exec")] {
        if tcp(all, port) {
            taken.push((format!("{port}/tcp"), purpose));
        }
    }
    if UdpSocket::bind((Ipv4Addr::LOCALHOST, 10053)).is_err() || tcp(Ipv4Addr::LOCALHOST, 10053) {
        taken.push(("10053/udp".to_owned(), "cluster DNS"));
    }
    taken
}

/// Whether a time service keeps the kernel's clock right.
fn is_synchronized() -> Option<bool> {
    // SAFETY: all-zero bytes are a valid `timex`, and mode 0 only reads (adjtimex(2)).
    let mut time: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for the call.
    let state = unsafe { libc::adjtimex(&mut time) };
    (state >= 0).then_some(time.status & libc::STA_UNSYNC == 0)
}

fn name_servers(resolv_conf: &str) -> usize {
    let is_server = |line: &&str| line.split_whitespace().next() == Some("nameserver");
    resolv_conf.lines().filter(is_server).count()
}

fn memory_mib(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) >> 10
}

/// Free part of the disk that holds `dir`, or will.
fn disk_percent(dir: &Path) -> u64 {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
    let Ok(disk) = nix::sys::statvfs::statvfs(existing) else { return 100 };
    (disk.blocks_available() * 100).checked_div(disk.blocks()).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_system_are_read() {
        assert_eq!(name_servers("# nameserver x\nnameserver 1.1.1.1\nsearch a\n"), 1);
        assert_eq!(memory_mib("MemTotal:        2048000 kB\nMemFree: 1 kB\n"), 2000);
        assert_eq!(memory_mib(""), 0);
    }

    #[test]
    fn the_own_kernel_is_not_mistaken() {
        assert!(!kernel().is_empty());
        assert_eq!(missing_modules("no-such-release"), [""; 0]);
    }
}
