//! Bounds on what the machines of a settled cluster use: memory, disk, descriptors, mounts,
//! nftables rules, interfaces and containers.
//!
//! The bounds do not grow with the length of a run. Whatever belongs to a pod or a volume has to
//! belong to one that exists.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use skiff_tests::{run, words};

use super::objects::{array_items, has_finished, require, string_or_empty};
use super::shop::Shop;
use super::world::SoakLab;

/// Time for the clean-up after the last pod has ended.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// Resident memory in MiB. A master's includes up to 64 MiB of history.
const MASTER_MEMORY: u64 = 300;
const NODE_MEMORY: u64 = 100;
/// Data directories in MiB, without volumes. `docs/reference/control-plane.md#data-directory` has a master's bound.
const MASTER_DISK: u64 = 160;
const NODE_DISK: u64 = 16;
/// One master may have the watches of all clients.
const MASTER_DESCRIPTORS: u64 = 300;
/// Amounts for a node, and further ones for each of its pods.
const DESCRIPTORS: (u64, u64) = (130, 12);
const MOUNTS: (u64, u64) = (4, 3);
const RULES: (u64, u64) = (350, 10);
/// A sandbox and a container, each with its last attempt.
const CONTAINERS_PER_POD: u64 = 4;

/// Measured amounts of one machine.
struct UsageReport(Vec<String>);

impl UsageReport {
    /// Notes an amount. None is zero unless the measurement is broken.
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
    // The machine's own network card is a veth pair, too.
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
        // The processes of the gateway and the mesh, and their sandboxes.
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

/// Fails unless each of `things` names one of the owners.
fn require_owners(what: &str, things: &[String], owners: &[String]) -> Result<(), String> {
    let stray = things.iter().find(|thing| !owners.iter().any(|owner| thing.contains(owner)));
    stray.map_or(Ok(()), |thing| Err(format!("the {what} {thing} belongs to nothing")))
}

fn file_names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Counts chains, rules and the elements of sets and maps, except those that packets add.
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

/// The size of a data directory on its disk, without volumes and their mounts in pods.
pub(super) fn disk_kib(dir: &Path) -> Result<u64, String> {
    let mut du = Command::new("du");
    du.args(["-skx", "--exclude=volumes"]).arg(dir);
    // It also prints a sum when files vanish meanwhile.
    let output = run(du, None);
    output.stdout.split('\t').next().and_then(|sum| sum.parse().ok()).ok_or(output.stderr)
}

fn count_open_descriptors(pid: u32) -> u64 {
    file_names_in(Path::new(&format!("/proc/{pid}/fd"))).len() as u64
}
