//! Checks that the machines of a stable cluster stay within limits for memory, disk space, file
//! descriptors, mounts, nftables rules, network interfaces and containers.
//!
//! The limits do not grow with the length of a run. Every directory, mount and container of a pod
//! or volume must belong to a pod or volume that still exists.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use skiff_tests::{run, words};

use super::objects::{array_items, has_finished, require, string_or_empty};
use super::shop::Shop;
use super::world::SoakLab;

/// The time that a machine may take to clean up after its last pod has exited.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// The limit for a master's resident memory, in MiB. It includes up to 64 MiB for the store's
/// history.
const MASTER_MEMORY: u64 = 300;
/// The limit for the resident memory of an agent or a proxy, in MiB.
const NODE_MEMORY: u64 = 100;
/// The limit for a master's data directory, in MiB. It comes from
/// `docs/reference/control-plane.md#data-directory`.
const MASTER_DISK: u64 = 160;
/// The limit for a node's data directory without volumes, in MiB.
const NODE_DISK: u64 = 16;
/// The limit for a master's file descriptors. One master may serve the watches of all clients.
const MASTER_DESCRIPTORS: u64 = 300;
/// Each of these three limits has two parts: a fixed amount for the node, and an extra amount for
/// each pod on the node.
const DESCRIPTORS: (u64, u64) = (130, 12);
const MOUNTS: (u64, u64) = (4, 3);
const RULES: (u64, u64) = (350, 10);
/// A pod has a sandbox and a container, and the previous attempt of each may also be kept.
const CONTAINERS_PER_POD: u64 = 4;

/// The measured resource usage of one machine, as one text for each resource.
struct UsageReport(Vec<String>);

impl UsageReport {
    /// Records a measured amount, and fails if the amount exceeds `bound`. Zero also fails, because
    /// it means that the measurement is broken.
    fn check_at_most(&mut self, what: &str, amount: u64, bound: u64) -> Result<(), String> {
        self.0.push(format!("{what} {amount}/{bound}"));
        require((1..=bound).contains(&amount), || format!("{what}: {amount}, bound {bound}"))
    }
}

pub(super) fn check_resource_limits(world: &SoakLab, shop: &Shop) {
    for machine in world.machines.members("") {
        let usage =
            world.wait_with_timeout(&format!("the bounds of {machine}"), CLEAN_UP_TIMEOUT, || {
                let mut usage = UsageReport(Vec::new());
                let pid = world.pid(&machine).ok_or("it has ended")?;
                if machine.starts_with("master") {
                    usage.check_at_most("memory", resident_kib(pid) >> 10, MASTER_MEMORY)?;
                    let disk = disk_kib(&world.lab.path().join(&machine))?;
                    usage.check_at_most("disk", disk.div_ceil(1024), MASTER_DISK)?;
                    usage.check_at_most(
                        "descriptors",
                        count_open_descriptors(pid),
                        MASTER_DESCRIPTORS,
                    )?;
                } else {
                    check_node(world, shop, &machine, pid, &mut usage)?;
                }
                Ok(usage)
            });
        world.note(&format!("check: {machine} has {}", usage.0.join(", ")));
    }
}

fn check_node(
    world: &SoakLab,
    shop: &Shop,
    node: &str,
    pid: u32,
    usage: &mut UsageReport,
) -> Result<(), String> {
    let all = world.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}"))?;
    let uids = Vec::from_iter(all.iter().map(|pod| string_or_empty(&pod["metadata"]["uid"])));
    let pods = Vec::from_iter(all.iter().filter(|pod| !has_finished(pod)));
    let count = pods.len() as u64;
    let with_pods = |(base, per_pod): (u64, u64)| base + per_pod * count;
    let dir = world.lab.path().join(node);
    usage.check_at_most("memory", resident_kib(pid) >> 10, NODE_MEMORY)?;
    usage.check_at_most("disk", disk_kib(&dir)?.div_ceil(1024), NODE_DISK)?;
    usage.check_at_most("descriptors", count_open_descriptors(pid), with_pods(DESCRIPTORS))?;

    let volumes = [shop.database_volume.clone(), shop.files_volume.clone()];
    require_owners("directory", &file_names_in(&dir.join("pods")), &uids)?;
    require_owners("volume", &file_names_in(&dir.join("volumes")), &volumes)?;
    let table = std::fs::read_to_string("/proc/self/mounts").unwrap();
    let points = table.lines().filter_map(|line| line.split(' ').nth(1));
    let mut mounts =
        Vec::from_iter(points.filter(|point| Path::new(point).starts_with(&dir)).map(Into::into));
    usage.check_at_most("mounts", mounts.len() as u64, with_pods(MOUNTS))?;
    mounts.retain(|point: &String| point.contains("/pods/"));
    require_owners("mount", &mounts, &uids)?;

    let run_json_command = |line: &str| -> Result<Value, String> {
        let output = world.lab.exec(node, &words(line)).result()?;
        serde_json::from_str(&output).map_err(|error| format!("{line}: {error}"))
    };
    usage.check_at_most(
        "rules",
        count_ruleset_entries(&run_json_command("nft -j list ruleset")?),
        with_pods(RULES),
    )?;
    // Allow one extra veth pair, because the machine's own network interface is also a veth pair.
    let with_network = pods.iter().filter(|pod| pod["spec"]["hostNetwork"] != true).count() as u64;
    let pairs = array_items(&run_json_command("ip -j link show type veth")?).len() as u64;
    usage.check_at_most("veth pairs", pairs, 1 + with_network)?;

    world.machines.with_docker(node, |docker| {
        let containers = docker.containers(r#"{{.State}} {{.Label "skiff.pod.uid"}} {{.Names}}"#);
        require_owners("container", &containers, &uids)?;
        usage.check_at_most(
            "containers",
            containers.len() as u64,
            CONTAINERS_PER_POD * all.len() as u64,
        )?;
        let running = containers.iter().filter(|line| line.starts_with("running")).count();
        usage.check_at_most("running", running as u64, 2 * count)?;
        // Measure the processes of the gateway and the mesh proxy, and of their sandboxes.
        let system =
            docker.docker(&words("ps -q -f label=skiff.pod.namespace=kube-system")).result()?;
        let inspect = ["inspect", "-f", "{{.State.Pid}}"].into_iter().chain(system.lines());
        let pids = docker.docker(&Vec::from_iter(inspect)).result()?;
        let most = |measure: fn(u32) -> u64| {
            pids.lines().flat_map(str::parse).map(measure).max().unwrap_or(0)
        };
        usage.check_at_most("proxies' memory", most(resident_kib) >> 10, NODE_MEMORY)?;
        usage.check_at_most(
            "proxies' descriptors",
            most(count_open_descriptors),
            with_pods(DESCRIPTORS),
        )
    })
}

/// Fails unless each name in `things` contains the name of one of the owners.
fn require_owners(what: &str, things: &[String], owners: &[String]) -> Result<(), String> {
    let stray = things.iter().find(|thing| !owners.iter().any(|owner| thing.contains(owner)));
    stray.map_or(Ok(()), |thing| Err(format!("the {what} {thing} belongs to nothing")))
}

fn file_names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Counts the chains, rules, sets and maps of an nftables ruleset, and the elements of the sets and
/// maps. Elements that packets add dynamically are not counted.
fn count_ruleset_entries(ruleset: &Value) -> u64 {
    let size = |entry: &Value| {
        let set = if entry["map"].is_null() { &entry["set"] } else { &entry["map"] };
        let flags = set["flags"].to_string();
        let is_cache = flags.contains("dynamic") || flags.contains("timeout");
        1 + if is_cache { 0 } else { array_items(&set["elem"]).len() as u64 }
    };
    array_items(&ruleset["nftables"]).iter().map(size).sum()
}

pub(super) fn resident_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim_end_matches("kB").trim().parse().unwrap_or_default()
}

/// Returns the size of a data directory in KiB, without volumes and their mounts in pods.
pub(super) fn disk_kib(dir: &Path) -> Result<u64, String> {
    let mut du = Command::new("du");
    du.args(["-skx", "--exclude=volumes"]).arg(dir);
    // The exit code is ignored, because `du` prints a sum even if files are deleted while it runs.
    let output = run(du, None);
    output.stdout.split('\t').next().and_then(|sum| sum.parse().ok()).ok_or(output.stderr)
}

fn count_open_descriptors(pid: u32) -> u64 {
    file_names_in(Path::new(&format!("/proc/{pid}/fd"))).len() as u64
}
