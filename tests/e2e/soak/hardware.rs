//! Injects hardware faults into the soak test's machines: power cuts, bad network links, slow or
//! full disks, and restarts of Docker.
//!
//! Each fault ends with the repair that an administrator or systemd would make. If Skiff promises
//! to keep working during a fault, the fault continues until that has been checked.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::RngExt as _;
use serde_json::json;
use skiff_tests::{run, words};

use super::objects::{is_ready, name_of, require, string_or_empty};
use super::plan::Step;
use super::shop::Shop;
use super::world::SoakLab;

/// The time within which Skiff must do the work that it promises during a fault. This is longer
/// than the other faults of the round.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(180);
/// The time for which the leader is paused in each stall.
const STALL_DURATION: Duration = Duration::from_secs(2);
/// The time between two stalls of the leader.
const BETWEEN_STALLS: Duration = Duration::from_secs(8);
/// The number of large ConfigMaps (the "ballast") that make a snapshot of the store big.
const BALLAST_CONFIG_MAPS: usize = 10;
/// The size of the data in each ballast ConfigMap.
const BALLAST_BYTES: usize = 800_000;

pub(super) fn cut_power(world: &SoakLab, step: &Step) {
    let reservation = world.reserve_machines(|| vec![step.choose(&world.machines.members(""))]);
    without_power(world, &reservation.names, || sleep(step.duration));
}

pub(super) fn cut_all_power(world: &SoakLab, step: &Step) {
    let reservation = world.reserve_machines(|| world.machines.members(""));
    without_power(world, &reservation.names, || sleep(step.duration / 3));
}

fn without_power(world: &SoakLab, machines: &[String], meanwhile: impl FnOnce()) {
    let line = format!("kill --power {}", machines.join(" "));
    world.note(&format!("    {line}"));
    world.retry_until_success(&line, || world.lab.lab(&words(&line)).result());
    meanwhile();
    machines.iter().for_each(|machine| world.start_machine(machine));
}

/// Partitions the network: one or two machines cannot reach the other machines.
pub(super) fn partition(world: &SoakLab, step: &Step) {
    let reservation = world.reserve_machines(|| {
        let all = world.machines.members("");
        let mut two = vec![step.choose(&all), all[step.pick / all.len() % all.len()].clone()];
        two.dedup();
        two
    });
    let line = format!("partition {}", reservation.names.join(" "));
    world.note(&format!("    {line}"));
    world.lab.lab(&words(&line)).ok();
    sleep(step.duration);
    // Retry `heal`, because it fails while the switch port of a leaving machine is being removed.
    world.retry_until_success("heal", || world.lab.lab(&["heal"]).result());
}

pub(super) fn slow_leader(world: &SoakLab, shop: &Shop, step: &Step) {
    let leader = world.wait_for("a leader", || world.leader());
    with_slow_syncs(world, &[leader], || wait_for_writes_during_fault(world, shop, step));
}

pub(super) fn slow_masters(world: &SoakLab, shop: &Shop, step: &Step) {
    with_slow_syncs(world, &world.machines.members("master"), || {
        wait_for_writes_during_fault(world, shop, step)
    });
}

/// Cuts the power of all masters, so that they must elect a leader while their disks are slow.
pub(super) fn reboot_masters_on_slow_disks(world: &SoakLab, shop: &Shop, step: &Step) {
    let reservation = world.reserve_machines(|| world.machines.members("master"));
    with_slow_syncs(world, &reservation.names.clone(), || {
        without_power(world, &reservation.names, || sleep(STALL_DURATION));
        drop(reservation);
        wait_for_writes_during_fault(world, shop, step);
    });
}

fn wait_for_writes_during_fault(world: &SoakLab, shop: &Shop, step: &Step) {
    sleep(step.duration);
    shop.objects.wait_for_more(world, 3, PROGRESS_TIMEOUT);
}

/// Makes each `fdatasync` call of these masters take 1.5 seconds while `meanwhile` runs. See
/// `slow_sync.c`.
fn with_slow_syncs(world: &SoakLab, masters: &[String], meanwhile: impl FnOnce()) {
    world.note(&format!("    slow syncs on {}", masters.join(" ")));
    let flags =
        Vec::from_iter(masters.iter().map(|master| world.scratch_path("slow").join(master)));
    flags.iter().for_each(|flag| std::fs::write(flag, "").unwrap());
    meanwhile();
    world.wait_with_timeout("a slow sync", PROGRESS_TIMEOUT, || {
        let has_hit = flags.iter().any(|flag| flag.metadata().unwrap().len() > 0);
        // A master that has left the cluster makes no `fdatasync` calls.
        let are_gone =
            !world.machines.members("master").iter().any(|member| masters.contains(member));
        require(has_hit || are_gone, || "the preloaded library has no effect".into())
    });
    flags.iter().for_each(|flag| std::fs::remove_file(flag).unwrap());
}

/// Cuts the power of the node that runs the pod `student`, and pauses the leader again and again.
/// The pod must still be replaced.
pub(super) fn kill_node_and_stall_leader(world: &SoakLab) {
    let ready_pod = |not_on: &str| {
        let mut pods = world.active_pods("student")?.into_iter();
        let pod = pods.find(|pod| is_ready(pod) && pod["spec"]["nodeName"] != not_on);
        pod.ok_or_else(|| format!("the student has no ready pod beside {not_on:?}"))
    };
    let (pod, reservation) = world.wait_for("the student's node", || {
        let pod = ready_pod("")?;
        let reservation =
            world.machines.try_reserve(vec![string_or_empty(&pod["spec"]["nodeName"])])?;
        Ok((pod, reservation))
    });
    without_power(world, &reservation.names, || {
        let mut stalls = 0;
        world.wait_with_timeout(
            &format!("a replacement for {}", name_of(&pod)),
            PROGRESS_TIMEOUT,
            || {
                sleep(BETWEEN_STALLS);
                let replacement = ready_pod(&reservation.names[0]);
                let pid = world.pid(&world.leader()?).ok_or("the leader has ended")?;
                // The signal may fail, because another fault may have killed the process.
                let signal = |signal| kill(Pid::from_raw(pid.cast_signed()), signal).is_ok();
                stalls += u32::from(signal(Signal::SIGSTOP));
                sleep(STALL_DURATION);
                signal(Signal::SIGCONT);
                replacement.map_err(|error| format!("{error} after {stalls} stalls"))
            },
        );
        world.note(&format!("    the pod is replaced after {stalls} stalls"));
    });
}

pub(super) fn throttle_one_machine(world: &SoakLab, step: &Step) {
    let reservation = world.reserve_machines(|| vec![step.choose(&world.machines.members(""))]);
    with_limited_bandwidth(world, &reservation.names[0], "1mbit", || sleep(step.duration));
}

/// Stops a master until it has missed more writes than the other masters' Raft logs keep. The
/// master must then receive a snapshot over a slow network link.
pub(super) fn force_snapshot_over_slow_link(world: &SoakLab, step: &Step) {
    let reservation =
        world.reserve_machines(|| vec![step.choose(&world.machines.members("master"))]);
    let master = &reservation.names[0];
    let snapshots = || world.log(master).matches("installed a snapshot").count();
    with_limited_bandwidth(world, master, "8mbit", || {
        let mut before = 0;
        without_power(world, &reservation.names, || {
            (0..4).for_each(|_| write_ballast(world));
            before = snapshots();
        });
        world.wait_with_timeout(&format!("a snapshot on {master}"), PROGRESS_TIMEOUT, || {
            require(snapshots() > before, || "its log names none".into())
        });
    });
    drop(reservation);
    world.kubectl("delete configmaps -l ballast --wait=false");
}

/// Writes new random content into the ballast ConfigMaps.
fn write_ballast(world: &SoakLab) {
    let letters = rand::rng().sample_iter(rand::distr::Alphanumeric).take(BALLAST_BYTES);
    let content = String::from_utf8(letters.collect()).unwrap();
    for number in 0..BALLAST_CONFIG_MAPS {
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "data": {"content": content},
            "metadata": {"name": format!("ballast-{number}"), "labels": {"ballast": "yes"}},
        });
        let line = words("apply --server-side --request-timeout=30s -f -");
        let map = map.to_string();
        world.retry_until_success("write ballast", || world.skiffctl(&line, Some(&map)).result());
    }
}

/// Limits the bandwidth of a machine's network link in both directions while `meanwhile` runs.
fn with_limited_bandwidth(world: &SoakLab, machine: &str, rate: &str, meanwhile: impl FnOnce()) {
    world.note(&format!("    {rate} for {machine}"));
    let tool = |program: &str, line: String| {
        let mut command = Command::new(program);
        command.args(words(&line));
        serde_json::from_str(&run(command, None).ok()).unwrap_or(serde_json::Value::Null)
    };
    let plan = world.plan();
    let machine_namespace = &plan.machine(machine).unwrap().namespace;
    let switch = &plan.switch;
    let peer = &tool("ip", format!("-n {machine_namespace} -j link show eth0"))[0]["link_index"];
    let ports = tool("ip", format!("-n {switch} -j link show"));
    let port = ports.as_array().unwrap().iter().find(|port| port["ifindex"] == *peer).unwrap();
    let ends = [(machine_namespace, "eth0".to_owned()), (switch, string_or_empty(&port["ifname"]))];
    for (namespace, device) in &ends {
        let limit = format!("tbf rate {rate} burst 128kb latency 100ms");
        tool("tc", format!("-n {namespace} qdisc add dev {device} root {limit}"));
    }
    meanwhile();
    for (namespace, device) in &ends {
        tool("tc", format!("-n {namespace} qdisc del dev {device} root"));
    }
}

/// Keeps the disk of a master or node full for the step's duration. Afterwards, restarts the
/// machine's process if it has exited.
pub(super) fn fill_disk(world: &SoakLab, role: &str, step: &Step) {
    let reservation = world.reserve_machines(|| vec![step.choose(&world.machines.members(role))]);
    let machine = &reservation.names[0];
    let begun = Instant::now();
    world.note(&format!("    a full disk on {machine}"));
    let disk = world.machines.disk(machine);
    while begun.elapsed() < step.duration {
        // Fill the disk again and again, because Skiff frees space by deleting files.
        disk.fill();
        sleep(Duration::from_millis(200));
    }
    disk.free();
    world.start_machine(machine);
}

pub(super) fn restart_docker(world: &SoakLab, step: &Step) {
    let reservation = world.reserve_machines(|| vec![step.choose(&world.machines.members("node"))]);
    world.note(&format!("    a restart of Docker on {}", reservation.names[0]));
    world.machines.with_docker(&reservation.names[0], |docker| {
        docker.stop();
        sleep(step.duration / 3);
        docker.start();
    });
}
