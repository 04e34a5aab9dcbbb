//! Connects a lab to outside networks, if the user asks for it. The router is the program
//! `slirp4netns`, which is attached to one more port of the lab's switch.
//!
//! `slirp4netns` turns the machines' packets into ordinary connections of the host. The host
//! therefore gets no new interface, route or firewall rule, and labs with the same addresses do not
//! conflict.
//!
//! An outside address cannot be reached if it lies in the lab's own address range. Machines that a
//! partition separates from the lab also lose their connection to the router.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use skiff_util::files::{Access, remove_tree};

use crate::lab::{Lab, LabError, refuse_with_reason, with_io_context};
use crate::plan::Machine;
use crate::{netns, process, switch};

/// The lab's name for its `slirp4netns` process, which routes the machines' traffic to outside
/// networks. A file with this name in the lab's directory enables that process.
pub(crate) const ROUTER_NAME: &str = "outside";
const ROUTER_PROGRAM: &str = "slirp4netns";
/// The name of the network interface that connects `slirp4netns` to the bridge between the lab's
/// machines. `slirp4netns` is the lab's router to outside networks.
const ROUTER_PORT: &str = "skiffout";
/// The router's subnet, which is a part of the lab's network that no machine uses. `slirp4netns`
/// takes the addresses `.2` and `.3` in it.
const ROUTER_SUBNET: &str = "172.29.254.0/24";
const ROUTER_IP: Ipv4Addr = Ipv4Addr::new(172, 29, 254, 2);
const NAME_SERVER_IP: Ipv4Addr = Ipv4Addr::new(172, 29, 254, 3);
/// How long to wait for `slirp4netns`, the lab's router to outside networks, to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The nftables commands that delete the router's table. The `add` comes first, because `delete`
/// fails if the table does not exist.
const DELETE_TABLE: &str = "add table ip skiff-outside; delete table ip skiff-outside";

impl Lab {
    /// Records whether the lab can reach outside networks. Enabling takes effect at the next
    /// [`Lab::connect`]. Disabling takes effect immediately.
    pub fn set_outside(&self, is_wanted: bool) -> Result<(), LabError> {
        if !is_wanted {
            self.stop_on_host(ROUTER_NAME)?;
            self.plan
                .machines
                .iter()
                .try_for_each(|machine| self.set_default_route_and_dns_redirect(machine, false))?;
            return with_io_context(
                "turn off the lab's outside access",
                remove_tree(&self.internet_access_marker_path()),
            );
        }
        let what = "connect the lab to outside networks";
        if !self.plan.switch_ips().iter().any(|ip| ip.is_ipv4()) {
            return refuse_with_reason(
                what,
                "the router supports only IPv4; add IPv4 ranges to the lab",
            );
        }
        if Command::new(ROUTER_PROGRAM).arg("--version").output().is_err() {
            return refuse_with_reason(
                what,
                format!("the program {ROUTER_PROGRAM} is missing; install its package"),
            );
        }
        with_io_context(
            what,
            skiff_util::files::ensure(&self.internet_access_marker_path(), b"", Access::Public),
        )
    }

    /// Lets `machines` reach networks outside the lab, if the user has enabled this. Starts
    /// `slirp4netns` as a router, and makes it the default gateway of these machines.
    pub(crate) fn ensure_outside(&self, machines: &[Machine]) -> Result<(), LabError> {
        if !self.internet_access_marker_path().exists() {
            return Ok(());
        }
        let pid_file = self.internet_access_marker_path().with_extension("pid");
        let is_serving = process::running(&pid_file).is_some()
            && self.attach_router_to_bridge().unwrap_or(false);
        if !is_serving {
            self.stop_on_host(ROUTER_NAME)?;
            let what = format!(
                "start the router {ROUTER_PROGRAM} (`skiff lab up --outside=false` runs the \
                 lab without it)"
            );
            with_io_context(what, self.start_router(&pid_file))?;
        }
        machines
            .iter()
            .try_for_each(|machine| self.set_default_route_and_dns_redirect(machine, true))
    }

    fn start_router(&self, pid_file: &Path) -> io::Result<()> {
        let mut router = Command::new(ROUTER_PROGRAM);
        let log = pid_file.with_extension("log");
        router.args(["--cidr", ROUTER_SUBNET, "--disable-host-loopback", "--enable-seccomp"]);
        router.arg("--netns-type=path").arg(netns::path(&self.plan.switch)).arg(ROUTER_PORT);
        let pid = process::start(router, &log, pid_file)?;
        // Raise the router's limit of open files. Every connection uses a file descriptor, and a
        // DNS query keeps its descriptor for ten seconds.
        let open_files_limit = getrlimit(Resource::Nofile);
        let raised_limit = Rlimit { current: open_files_limit.maximum, ..open_files_limit };
        prlimit(Pid::from_raw(pid.cast_signed()), Resource::Nofile, raised_limit)?;
        let started_at = Instant::now();
        while !self.attach_router_to_bridge()? {
            if process::running(pid_file).is_none() || started_at.elapsed() > START_TIMEOUT {
                return Err(io::Error::other(format!(
                    "the router has exited or did not start in time; see {}",
                    log.display()
                )));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Attaches the router's interface to the lab's bridge. Returns false if the interface does not
    /// exist.
    fn attach_router_to_bridge(&self) -> io::Result<bool> {
        // Compute the MAC address that `slirp4netns` uses for an IP address: the bytes `52:55`,
        // followed by the four bytes of the IP address.
        let mac = |[a, b, c, d]: [u8; 4]| [0x52, 0x55, a, b, c, d];
        switch::attach_router_to_lab_bridge(
            &self.plan,
            ROUTER_PORT,
            [ROUTER_IP, NAME_SERVER_IP].map(|ip| mac(ip.octets())),
        )
    }

    /// Adds or removes a machine's default route, together with the nftables rules that redirect
    /// its DNS queries.
    fn set_default_route_and_dns_redirect(
        &self,
        machine: &Machine,
        is_wanted: bool,
    ) -> Result<(), LabError> {
        if !netns::path(&machine.namespace).exists() {
            return Ok(());
        }
        let what = format!("change the default route of {}", machine.name);
        with_io_context(&what, switch::set_default_route(machine, ROUTER_IP, is_wanted))?;
        // The machines use the host's resolv.conf. It may name a DNS server on the host's loopback
        // address, which the machines cannot reach. So redirect such DNS queries to the DNS server
        // of `slirp4netns`.
        //
        // The rule has the priority -99, so that the rules for the host ports of pods run first.
        let redirect = format!(
            "add table ip skiff-outside {{
                chain output {{ type nat hook output priority -99
                    ip daddr 127.0.0.0/8 meta l4proto {{ tcp, udp }} th dport 53 dnat to {NAME_SERVER_IP}; }}
                chain postrouting {{ type nat hook postrouting priority 100
                    ip saddr 127.0.0.0/8 ip daddr {NAME_SERVER_IP} masquerade; }}
            }}"
        );
        let script = format!("{DELETE_TABLE}; {}", if is_wanted { &redirect } else { "" });
        let output =
            with_io_context(&what, self.command(machine, "nft".as_ref())?.arg(script).output())?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        with_io_context(
            what,
            output.status.success().then_some(()).ok_or(io::Error::other(stderr.trim())),
        )
    }

    fn internet_access_marker_path(&self) -> PathBuf {
        self.plan.dir.join(ROUTER_NAME)
    }
}
