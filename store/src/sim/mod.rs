//! Deterministic simulation of whole groups, with a simulated clock, network
//! and disks, and all kinds of faults.
//!
//! One seed is one run. It determines the size of the group and its faults
//! ([`plan`]): messages lost, late, duplicated and reordered, partitions in one
//! direction or both, processes killed at any step of any disk operation, with
//! or without a power cut, paused for longer than an election, disks full or
//! damaged, syncs that take seconds, members added and removed under load, members
//! that move to another address, return with a lost store, or remain when others
//! are lost for good ([`world`], [`disk`]). In some runs all disks or all links are slow
//! until the end.
//! Meanwhile clients write, read and watch ([`callers`]). Two kinds of checks
//! follow: what clients saw ([`checker`](crate::checker): linearizable, watches
//! complete and in order), and invariants inside the group ([`oracle`]: one
//! leader per term, one vote per term, terms that never decrease, equal states
//! at equal entries). At the end the faults stop, and the group must elect a
//! leader, take writes and agree.
//!
//! `make sim SEEDS=N` runs many seeds. A failure names its seed, and `make sim
//! FROM=SEED SEEDS=1` repeats it. [`planted`] holds bugs that the checks must
//! find.

mod callers;
mod disk;
mod oracle;
mod plan;
pub(crate) mod planted;
mod world;

use std::sync::atomic::{AtomicU64, Ordering};

use plan::SimulationPlan;
use planted::{PlantedBug, set_planted_bug};
use skiff_test_needs::search_size;
use world::{RunSummary, SimulatedWorld};

/// Number of seeds in a plain test run. `make test-all` and `make sim` run more.
const DEFAULT_SEED_COUNT: u64 = 50;

fn simulate_seed(seed: u64, planted: Option<PlantedBug>) -> Result<RunSummary, String> {
    set_planted_bug(planted);
    // A panic is a failed assertion inside a member.
    let result =
        std::panic::catch_unwind(|| SimulatedWorld::new(SimulationPlan::from_seed(seed)).run());
    set_planted_bug(None);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(format!("a member panics: {}", text.unwrap_or("without a message")))
    })
}

/// Runs a range of seeds on all CPUs and returns the first failure.
fn find_first_failing_seed(
    seeds: std::ops::Range<u64>,
    planted: Option<PlantedBug>,
    on_success: &(dyn Fn(&RunSummary) + Sync),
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
                        match simulate_seed(seed, planted) {
                            Ok(summary) => on_success(&summary),
                            Err(why) => {
                                next_seed.store(seeds.end, Ordering::Relaxed);
                                return Some((seed, why));
                            }
                        }
                    }
                })
            })
            .collect();
        workers.into_iter().filter_map(|worker| worker.join().expect("a run panicked")).min()
    })
}

fn number_from_env(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn all_seeds_pass_the_checks() {
    let from = number_from_env("SKIFF_SIM_FROM", 0);
    let count = number_from_env("SKIFF_SIM_SEEDS", search_size(DEFAULT_SEED_COUNT, 500));
    let [writes, watched, events] = [const { AtomicU64::new(0) }; 3];
    let add_to_totals = |summary: &RunSummary| {
        writes.fetch_add(summary.acknowledged as u64, Ordering::Relaxed);
        watched.fetch_add(summary.watched as u64, Ordering::Relaxed);
        events.fetch_add(summary.events, Ordering::Relaxed);
    };
    if let Some((seed, why)) = find_first_failing_seed(from..from + count, None, &add_to_totals) {
        panic!("seed {seed}: {why}\nagain: make sim FROM={seed} SEEDS=1");
    }
    let [writes, watched, events] = [writes, watched, events].map(AtomicU64::into_inner);
    println!(
        "{count} seeds: {writes} writes acknowledged, {watched} events watched, {events} simulated events"
    );
    // A group in which nothing works would pass as well. A few single seeds may
    // be quiet ones.
    let has_enough_activity = writes > 20 * count && watched > 10 * count;
    assert!(has_enough_activity || count < DEFAULT_SEED_COUNT, "too little happened");
}

#[test]
fn planted_bugs_are_found() {
    let max_seeds = search_size(DEFAULT_SEED_COUNT, u64::MAX);
    for (bug, within) in PlantedBug::ALL.into_iter().filter(|(_, within)| *within <= max_seeds) {
        let failure = find_first_failing_seed(0..within, Some(bug), &|_| {});
        let (seed, why) = failure.unwrap_or_else(|| panic!("{bug:?} was not found"));
        println!("{bug:?} is found by seed {seed}: {why}");
    }
}

#[test]
fn runs_are_deterministic() {
    for seed in 0..20 {
        assert_eq!(simulate_seed(seed, None), simulate_seed(seed, None), "seed {seed}");
    }
}
