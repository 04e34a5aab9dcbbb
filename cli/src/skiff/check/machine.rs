//! Checks of a machine: kernel, Docker, ports, firewall, time, DNS, addresses.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::Value;

use super::finding::Finding;

/// Address of every VirtualBox machine on its NAT network.
const NAT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15));

/// Oldest Docker that works.
const DOCKER: (u32, u32) = (20, 10);

/// Memory in MiB below which pods find no room beside Docker and Skiff.
const MEMORY_MIB: u64 = 400;

/// Part of the disk, in percent, at which nodes evict pods.
const DISK_PERCENT: u64 = 10;

#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub(super) is_root: bool,
    /// Whether a Skiff runs here, which then uses the ports.
    pub(super) is_in_use: bool,
    pub(super) kernel: String,
    /// Kernel modules that are missing. Empty if the kernel does not tell.
    pub(super) missing_modules: Vec<&'static str>,
    /// Answer of `nft`, or its error.
    pub(super) nft: Result<(), String>,
    /// Docker's version, or its error.
    pub(super) docker: Result<String, String>,
    /// Whether the kernel has AppArmor on, and the program that Docker needs for it is missing.
    pub(super) lacks_apparmor_parser: bool,
    /// Ports with their purpose that other programs use.
    pub(super) taken_ports: Vec<(String, &'static str)>,
    /// Chains for incoming packets that drop what no rule accepts.
    pub(super) closed_chains: Vec<String>,
    /// Ports for other machines that no rule of the firewall names.
    pub(super) unnamed_ports: Vec<&'static str>,
    /// Whether the clock is synchronized; `None` if unknown.
    pub(super) is_synchronized: Option<bool>,
    pub(super) name_servers: usize,
    /// Whether the host name can be a node's name.
    pub(super) host_name: Result<String, String>,
    /// Address for other machines.
    pub(super) address: Result<IpAddr, String>,
    pub(super) memory_mib: u64,
    /// Free part of the disk with the data directory, in percent.
    pub(super) disk_percent: u64,
}

/// Judges a machine.
pub(super) fn findings(machine: &Machine) -> Vec<Finding> {
    let mut found = vec![kernel(machine), docker(&machine.docker)];
    if machine.lacks_apparmor_parser && machine.docker.is_ok() {
        found.push(Finding::error(
            "apparmor",
            "on in the kernel, but apparmor_parser is missing: Docker starts no container",
            "apt-get install apparmor",
        ));
    }
    if !machine.is_root {
        found.push(Finding::warning(
            "user",
            "not root: rules and ports are checked in part",
            "run `sudo skiff check`",
        ));
    }
    found.extend(ports(machine));
    found.extend(firewall(machine));
    found.push(match machine.is_synchronized {
        Some(false) => Finding::warning(
            "clock",
            "not synchronized; certificates and tokens need the right time",
            "timedatectl set-ntp true",
        ),
        Some(true) => Finding::ok("clock", "synchronized"),
        None => Finding::ok("clock", "the kernel does not tell whether it is synchronized"),
    });
    found.push(match machine.name_servers {
        0 => Finding::warning(
            "dns",
            "/etc/resolv.conf names no server: pods resolve only names of the cluster",
            "add a line such as `nameserver 192.168.1.1`",
        ),
        count => Finding::ok("dns", format!("{count} name servers")),
    });
    found.push(match &machine.host_name {
        Ok(name) => Finding::ok("name", format!("the node will be called {name}")),
        Err(why) => Finding::error("name", why, "choose one with --node-name"),
    });
    found.push(address(machine));
    found.extend(room(machine));
    found
}

fn kernel(machine: &Machine) -> Finding {
    let version = &machine.kernel;
    if !machine.missing_modules.is_empty() {
        let missing = machine.missing_modules.join(", ");
        return Finding::error(
            "kernel",
            format!("Linux {version} without {missing}"),
            "boot the distribution's standard kernel, not one for minimal or cloud machines",
        );
    }
    match &machine.nft {
        Ok(()) => Finding::ok("kernel", format!("Linux {version} with nftables")),
        Err(why) => {
            Finding::error("kernel", format!("nft fails: {why}"), "apt-get install nftables")
        }
    }
}

fn docker(docker: &Result<String, String>) -> Finding {
    let version = match docker {
        Ok(version) => version,
        Err(why) => {
            let cure = "systemctl start docker, or apt-get install docker.io";
            return Finding::error("docker", why, cure);
        }
    };
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let number = (numbers.next().flatten(), numbers.next().flatten());
    match number {
        (Some(major), Some(minor)) if (major, minor) < DOCKER => Finding::error(
            "docker",
            format!("version {version} is too old"),
            format!("install {}.{} or newer", DOCKER.0, DOCKER.1),
        ),
        _ => Finding::ok("docker", format!("version {version}")),
    }
}

fn ports(machine: &Machine) -> Vec<Finding> {
    if machine.is_in_use {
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

fn firewall(machine: &Machine) -> Option<Finding> {
    let [first, ..] = machine.closed_chains.as_slice() else {
        return machine.is_root.then(|| Finding::ok("firewall", "lets packets in"));
    };
    if machine.unnamed_ports.is_empty() {
        return Some(Finding::ok("firewall", format!("{first} drops packets, but not Skiff's")));
    }
    let ports = machine.unnamed_ports.join(", ");
    let allow = machine.unnamed_ports.iter().map(|port| format!("ufw allow {port}"));
    Some(Finding::warning(
        "firewall",
        format!("{first} drops packets by default, and no rule names {ports}"),
        format!("with ufw: {}", allow.collect::<Vec<_>>().join(" && ")),
    ))
}

fn address(machine: &Machine) -> Finding {
    match &machine.address {
        Ok(NAT) => Finding::warning(
            "address",
            format!("{NAT}, which every VirtualBox machine has"),
            "give the address that other machines reach with --node-ip",
        ),
        Ok(address) if address.is_loopback() => Finding::warning(
            "address",
            "there is no network: no other machine can join",
            "connect the machine, or give its address with --node-ip",
        ),
        Ok(address) => Finding::ok("address", address.to_string()),
        Err(why) => Finding::error("address", why, "give the machine's address with --node-ip"),
    }
}

fn room(machine: &Machine) -> [Finding; 2] {
    let memory = match machine.memory_mib {
        mib if mib < MEMORY_MIB => Finding::warning(
            "memory",
            format!("{mib} MiB leave no room for pods"),
            "give the machine 512 MB or more",
        ),
        mib => Finding::ok("memory", format!("{mib} MiB")),
    };
    let disk = match machine.disk_percent {
        free if free <= DISK_PERCENT => Finding::warning(
            "disk",
            format!("{free}% free; below {DISK_PERCENT}% pods are evicted"),
            "free some space, such as with `docker system prune`",
        ),
        free => Finding::ok("disk", format!("{free}% free")),
    };
    [memory, disk]
}

/// Chains in the output of `nft -j list chains` that drop incoming packets by
/// default.
pub(super) fn closed_chains(ruleset: &Value) -> Vec<String> {
    let entries = ruleset["nftables"].as_array().map(Vec::as_slice).unwrap_or_default();
    let chains = entries.iter().map(|entry| &entry["chain"]);
    let closed = chains.filter(|chain| chain["hook"] == "input" && chain["policy"] == "drop");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    closed
        .map(|chain| format!("chain {} of table {}", text(&chain["name"]), text(&chain["table"])))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::finding::Level;
    use super::*;

    fn machine() -> Machine {
        Machine {
            is_root: true,
            is_in_use: false,
            kernel: "6.1.0".into(),
            missing_modules: Vec::new(),
            nft: Ok(()),
            docker: Ok("20.10.24+dfsg1".into()),
            lacks_apparmor_parser: false,
            taken_ports: Vec::new(),
            closed_chains: Vec::new(),
            unnamed_ports: Vec::new(),
            is_synchronized: Some(true),
            name_servers: 1,
            host_name: Ok("web".into()),
            address: Ok([192, 0, 2, 7].into()),
            memory_mib: 480,
            disk_percent: 40,
        }
    }

    #[test]
    fn each_problem_is_found_with_its_cure() {
        type Change = fn(&mut Machine);
        let cases: [(Change, &str, Level, &str); 14] = [
            (|m| m.missing_modules = vec!["veth"], "kernel", Level::Error, "standard kernel"),
            (|m| m.nft = Err("not found".into()), "kernel", Level::Error, "install nftables"),
            (|m| m.docker = Err("refused".into()), "docker", Level::Error, "start docker"),
            (|m| m.docker = Ok("19.03.1".into()), "docker", Level::Error, "20.10 or newer"),
            (|m| m.lacks_apparmor_parser = true, "apparmor", Level::Error, "install apparmor"),
            (
                |m| m.taken_ports = vec![("6443/tcp".into(), "the API server")],
                "port 6443/tcp",
                Level::Error,
                "sport = :6443",
            ),
            (
                |m| {
                    m.closed_chains = vec!["chain INPUT of table filter".into()];
                    m.unnamed_ports = vec!["10250/tcp"];
                },
                "firewall",
                Level::Warning,
                "ufw allow 10250/tcp",
            ),
            (|m| m.is_synchronized = Some(false), "clock", Level::Warning, "set-ntp"),
            (|m| m.name_servers = 0, "dns", Level::Warning, "nameserver"),
            (|m| m.host_name = Err("my_box".into()), "name", Level::Error, "--node-name"),
            (|m| m.address = Ok(NAT), "address", Level::Warning, "--node-ip"),
            (|m| m.address = Ok([127, 0, 0, 1].into()), "address", Level::Warning, "--node-ip"),
            (|m| m.memory_mib = 256, "memory", Level::Warning, "512 MB"),
            (|m| m.disk_percent = 3, "disk", Level::Warning, "docker system prune"),
        ];
        assert!(findings(&machine()).iter().all(|finding| finding.level == Level::Ok));
        for (change, subject, level, cure) in cases {
            let mut broken = machine();
            change(&mut broken);
            let found = findings(&broken);
            let problems: Vec<_> = found.iter().filter(|one| one.level != Level::Ok).collect();
            let [problem] = problems.as_slice() else { panic!("{subject}: {problems:?}") };
            assert_eq!((problem.subject.as_str(), problem.level), (subject, level));
            assert!(problem.cure.as_ref().unwrap().contains(cure), "{problem:?}");
        }
    }

    #[test]
    fn a_running_skiff_uses_its_ports() {
        let mut used = machine();
        used.is_in_use = true;
        used.taken_ports = vec![("6443/tcp".into(), "the API server")];
        assert!(findings(&used).iter().all(|finding| finding.level == Level::Ok));
    }

    #[test]
    fn only_input_chains_that_drop_are_closed() {
        let chain = |hook: &str, policy: &str| {
            serde_json::json!({"chain": {"family": "ip", "table": "filter", "name": hook, "hook": hook,
                "policy": policy}})
        };
        let ruleset = serde_json::json!({"nftables": [{"metainfo": {}}, chain("input", "drop"),
            chain("forward", "drop"), chain("input", "accept")]});
        assert_eq!(closed_chains(&ruleset), ["chain input of table filter"]);
        assert_eq!(closed_chains(&Value::Null), [""; 0]);
    }
}
