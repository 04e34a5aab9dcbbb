//! Tests that the store stays consistent under faults. The tests kill, pause and partition real
//! masters and fill a master's disk, while clients write, read and watch.
//!
//! No acknowledged write may be lost, no read may be stale, and no watch may miss or repeat a
//! change. The checker from the store's simulation verifies the recorded history. After the last
//! fault, every client must be served again.
//!
//! `SKIFF_FAULT_SECONDS` and `SKIFF_KILL_ROUNDS` set the length of the tests. `SKIFF_FAULT_SEED`
//! repeats the faults of another run, but not the exact moments at which the faults hit.

pub(crate) mod clients;
mod fault;
mod record;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clients::{Clients, Location, NAMESPACE};
use fault::Round;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use skiff_lab::Plan;
use skiff_tests::{Lab, SmallDisk, eventually, step};

const LIMIT: Duration = Duration::from_secs(60);
const SEED: &str = "SKIFF_FAULT_SEED";
/// The port of the API server on each master of a lab.
const PORT: u16 = 6443;
/// The size of the disk that the test fills. A store with so little data never needs this much
/// space (`docs/reference/control-plane.md#data-directory`), so the disk is full only when the test
/// fills it.
const SMALL_DISK_MEGABYTES: u32 = 160;

pub(crate) fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Reads the random seed from an environment variable, or else takes it from the clock. Prints the
/// seed, so that the run can be repeated.
pub(crate) fn choose_seed(variable: &str) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let seed = number_from_env(variable, now.as_millis() as u64 % 1_000_000);
    step(&format!("seed {seed}"));
    seed
}

pub(crate) fn read_lab_plan(lab: &Lab) -> Plan {
    serde_json::from_slice(&std::fs::read(lab.path().join("lab.json")).unwrap()).unwrap()
}

/// Returns the places from which clients connect. There is one location in each master's network
/// namespace, which uses only that master. There are also `roaming` locations at the lab's switch,
/// which use all masters.
pub(crate) fn client_locations(lab: &Lab, roaming: usize) -> Vec<Location> {
    let plan = read_lab_plan(lab);
    let url = |master: &skiff_lab::Machine| format!("https://{}:{PORT}", master.address);
    let all: Vec<String> = plan.masters().map(url).collect();
    let is_single_master = all.len() == 1;
    let location = |namespace: &str, masters: Vec<String>| Location {
        namespace: namespace.to_owned(),
        kubeconfig: lab.kubeconfig(),
        // A client that uses all masters never needs to list again, because one of the masters has
        // the history that a watch needs.
        may_list_again: masters.len() == 1 && !is_single_master,
        masters,
        longest_pause: Duration::from_millis(10),
    };
    let on_masters = plan.masters().map(|master| location(&master.namespace, vec![url(master)]));
    let roaming = std::iter::repeat_n(location(&plan.switch, all.clone()), roaming);
    on_masters.chain(roaming).collect()
}

/// Creates the namespace and returns the revision at which watches begin.
fn create_test_namespace(lab: &Lab) -> u64 {
    let query = ["create", "namespace", NAMESPACE, "-o", "jsonpath={.metadata.resourceVersion}"];
    lab.kubectl(&query).ok().parse().unwrap()
}

/// Waits until all masters serve requests.
fn wait_for_all_masters(lab: &Lab) {
    lab.wait_for_machines(LIMIT);
}

#[test]
fn three_masters_stay_consistent_under_faults() {
    let seed = choose_seed(SEED);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut lab = Lab::planned();
    // The disk is declared after the lab, so that the disk is unmounted before the lab removes its
    // directory.
    let disk = SmallDisk::mount(&lab.path().join("master-3"), SMALL_DISK_MEGABYTES);
    lab.begin(3, 0);
    let machines: Vec<String> =
        read_lab_plan(&lab).masters().map(|master| master.name.clone()).collect();
    let clients = Clients::start(&client_locations(&lab, 2), create_test_namespace(&lab), seed);

    let end = Instant::now() + Duration::from_secs(number_from_env("SKIFF_FAULT_SECONDS", 30));
    let mut rounds: usize = 0;
    while Instant::now() < end {
        let round = Round::choose(&mut rng, &machines, "master-3");
        println!("{:>6} acknowledged, {round:?}", clients.acknowledged());
        round.run(&lab, &machines, &disk);
        rounds += 1;
        // Wait for more than ten writes per round on average. A slow machine needs extra time for
        // them.
        wait_for_more_writes(&clients, (10 * rounds + 1).saturating_sub(clients.acknowledged()));
    }
    step("repaired");
    wait_for_all_masters(&lab);
    let summary = clients.finish().unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    println!("{rounds} rounds, {summary:?}");
    for machine in &machines {
        // Every fault must lead to an orderly exit, never to a panic.
        let log = fault::read_machine_log(&lab, machine);
        assert!(!log.contains("panicked at"), "{machine}: {log}");
    }
    // A cluster that serves no requests would also be consistent, so check that it made progress.
    assert!(summary.acknowledged > 10 * rounds && summary.watched > 10 * rounds);
}

/// Waits until `count` more writes have been acknowledged.
fn wait_for_more_writes(clients: &Clients, count: usize) {
    let enough = clients.acknowledged() + count;
    eventually("writes", LIMIT, || {
        let now = clients.acknowledged();
        if now >= enough { Ok(()) } else { Err(format!("{now} of {enough}")) }
    });
}

#[test]
fn the_checker_detects_stale_reads() {
    let lab = Lab::up_with(3, 0);
    let locations = client_locations(&lab, 1);
    let mut clients = Clients::start(&locations, create_test_namespace(&lab), choose_seed(SEED));
    clients.start_stale_reader(&locations[2]);
    wait_for_more_writes(&clients, 20);
    lab.lab(&["partition", "master-3"]).ok();
    // The state of master-3 becomes stale while the other masters accept more writes.
    wait_for_more_writes(&clients, 50);
    lab.lab(&["heal"]).ok();
    wait_for_all_masters(&lab);
    let verdict = clients.finish();
    assert!(
        verdict.as_ref().is_err_and(|why| why.contains("was known before it began")),
        "{verdict:?}"
    );
}

#[test]
fn repeated_kills_of_a_single_master_lose_nothing() {
    let seed = choose_seed(SEED);
    let mut rng = StdRng::seed_from_u64(seed);
    let lab = Lab::up_with(1, 0);
    let clients = Clients::start(&client_locations(&lab, 3), create_test_namespace(&lab), seed);
    let rounds = number_from_env("SKIFF_KILL_ROUNDS", 10);
    for _ in 0..rounds {
        wait_for_more_writes(&clients, rng.random_range(1..80));
        lab.lab(&["kill", "master-1"]).ok();
        lab.lab(&["start", "master-1"]).ok();
    }
    wait_for_all_masters(&lab);
    let summary = clients.finish().unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    println!("{rounds} rounds, {summary:?}");
}
