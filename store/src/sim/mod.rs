//! Simulates whole Raft groups under many kinds of faults. The clock, the network and the disks are
//! simulated too, so every run can be repeated exactly.
//!
//! Each run starts from one random seed. The seed determines the size of the group and its faults
//! ([`plan`]). These faults are possible ([`world`], [`disk`]):
//!
//! - Messages are lost, delayed, duplicated and reordered.
//! - The network is partitioned, in one direction or in both.
//! - Processes are killed at any step of any disk operation, with or without a power cut.
//! - Processes are paused for longer than an election takes.
//! - Disks are full or damaged, and syncs take seconds.
//! - Members are added and removed under load.
//! - Members move to another address, return without their store, or survive while other members
//!   are lost permanently.
//! - In some runs, all disks or all network links are slow until the end.
//!
//! Meanwhile, clients write, read and watch ([`callers`]). There are two kinds of checks:
//!
//! - The [`checker`](crate::checker) examines what the clients saw. Their operations must be
//!   linearizable, and their watches must be complete and in order.
//! - The [`oracle`] examines invariants inside the group. Each term has at most one leader. A
//!   member votes at most once in each term, and its term never decreases. Members that have
//!   applied the same entries have the same state.
//!
//! At the end, the faults stop. The group must then elect a leader and accept writes, and all
//! members must reach the same state.
//!
//! `make sim SEEDS=N` runs many seeds. A failure reports its seed, and `make sim FROM=SEED SEEDS=1`
//! repeats that run. [`planted`] lists deliberate bugs that the checks must find.

mod callers;
mod disk;
mod oracle;
mod plan;
pub(crate) mod planted;
mod world;

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::anyhow;
use plan::SimulationPlan;
use planted::{PlantedBug, set_injected_bug};
use skiff_test_needs::search_size;
use world::{SimulatedWorld, SimulationStatistics};

/// The number of seeds that an ordinary test run simulates. `make test-all` and `make sim` simulate
/// more seeds.
const DEFAULT_SEED_COUNT: u64 = 50;

/// Runs one simulation of a Raft group, in which all random choices come from `seed`. `planted`
/// optionally enables a deliberate bug. The error describes the check that failed.
fn run_simulation_with_seed(
    seed: u64,
    planted: Option<PlantedBug>,
) -> anyhow::Result<SimulationStatistics> {
    set_injected_bug(planted);
    // A panic means that an assertion inside a member has failed. Report the panic as a failure of
    // this seed.
    let result =
        std::panic::catch_unwind(|| SimulatedWorld::new(SimulationPlan::from_seed(seed)).run());
    set_injected_bug(None);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(anyhow!("a simulated member panicked: {}", text.unwrap_or("without a message")))
    })
}

/// Simulates a range of seeds on all CPUs. Returns the first seed that fails, with the reason, or
/// `None` if all seeds pass. Calls `on_success` after each successful run.
fn find_first_failing_seed(
    seeds: std::ops::Range<u64>,
    planted: Option<PlantedBug>,
    on_success: &(dyn Fn(&SimulationStatistics) + Sync),
) -> Option<(u64, String)> {
    let next_seed = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| {
                scope.spawn(|| {
                    loop {
                        let seed = next_seed.fetch_add(1, Ordering::Relaxed);
                        if seed >= seeds.end {
                            return None;
                        }
                        match run_simulation_with_seed(seed, planted) {
                            Ok(summary) => on_success(&summary),
                            Err(why) => {
                                next_seed.store(seeds.end, Ordering::Relaxed);
                                return Some((seed, why.to_string()));
                            }
                        }
                    }
                })
            })
            .collect();
        workers
            .into_iter()
            .filter_map(|worker| worker.join().expect("a worker thread of the simulation panicked"))
            .min()
    })
}

fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| {
        text.parse().expect("the environment variable must contain a number")
    })
}

#[test]
fn all_seeds_pass_the_checks() {
    let from = number_from_env("SKIFF_SIM_FROM", 0);
    let count = number_from_env("SKIFF_SIM_SEEDS", search_size(DEFAULT_SEED_COUNT, 500));
    let [writes, watched, events] = [const { AtomicU64::new(0) }; 3];
    let add_to_totals = |summary: &SimulationStatistics| {
        writes.fetch_add(summary.acknowledged as u64, Ordering::Relaxed);
        watched.fetch_add(summary.watched as u64, Ordering::Relaxed);
        events.fetch_add(summary.events, Ordering::Relaxed);
    };
    if let Some((seed, why)) = find_first_failing_seed(from..from + count, None, &add_to_totals) {
        panic!(
            "the simulation of seed {seed} failed: {why}\nto repeat it, run: make sim \
             FROM={seed} SEEDS=1"
        );
    }
    let [writes, watched, events] = [writes, watched, events].map(AtomicU64::into_inner);
    println!(
        "{count} seeds: {writes} writes acknowledged, {watched} events watched, {events} \
         simulated events"
    );
    // A simulated cluster that does nothing would also pass all checks, so require some writes and
    // watch events. A single random run may have little activity, so require this only if there
    // were enough runs.
    let has_enough_activity = writes > 20 * count && watched > 10 * count;
    assert!(
        has_enough_activity || count < DEFAULT_SEED_COUNT,
        "the simulation acknowledged too few writes or delivered too few watch events"
    );
}

#[test]
fn planted_bugs_are_found() {
    let max_seeds = search_size(DEFAULT_SEED_COUNT, u64::MAX);
    for (bug, within) in PlantedBug::ALL.into_iter().filter(|(_, within)| *within <= max_seeds) {
        let failure = find_first_failing_seed(0..within, Some(bug), &|_| {});
        let (seed, why) = failure
            .unwrap_or_else(|| panic!("the simulation did not detect the deliberate bug {bug:?}"));
        println!("{bug:?} is found by seed {seed}: {why}");
    }
}

#[test]
fn runs_are_deterministic() {
    let run = |seed| run_simulation_with_seed(seed, None).map_err(|error| error.to_string());
    for seed in 0..20 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}
