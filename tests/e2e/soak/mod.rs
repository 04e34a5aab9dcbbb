//! Soak test: three masters and three nodes run everything at once, while seeded operations and
//! faults overlap. After each round the cluster has to settle and pass all checks.
//!
//! `README.md` beside this file lists the steps, checks and bounds. Both long tests are ignored;
//! `make soak` and `make endurance` run them.

mod plan;

mod journal;
mod machines;
mod objects;
mod registry;
mod world;

mod ledger;
mod shop;

mod backups;
mod hardware;
mod membership;
mod operations;

mod bounds;
mod checks;
mod settle;

mod endurance;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use plan::{Kind, Rounds, Step};
use shop::Shop;
use world::World;

use crate::faults::clients::{Clients, LABEL, Location, NAMESPACE};
use crate::faults::{locations, number, seed};

/// A run of at least this length goes on until it has met every kind of step.
const COMPLETE_RUN: Duration = Duration::from_secs(20 * 60);
/// Time without writes after each round, and after the last one.
const QUIET: Duration = Duration::from_secs(10);
const LAST_QUIET: Duration = Duration::from_secs(45);

#[test]
#[ignore = "make soak"]
fn a_year_of_operations_and_faults_loses_nothing() {
    let seed = seed("SKIFF_SOAK_SEED");
    let length = Duration::from_secs(60 * number("SKIFF_SOAK_MINUTES", 60));
    let variable = |name| std::env::var(name).unwrap_or_default();
    let kinds = plan::select(&variable("SKIFF_SOAK_ONLY"), &variable("SKIFF_SOAK_WITHOUT"));
    let world = World::start(seed, kinds.contains(&Kind::Upgrade));
    let shop = Shop::open(&world);

    let begun = Instant::now();
    let mut unmet = BTreeSet::from_iter(kinds.iter().copied());
    for (number, steps) in (1..).zip(Rounds::new(seed, &kinds)) {
        world.journal.begin_round(number, &steps);
        let clients = start_clients(&world, &steps, seed + number);
        perform_all(&world, &shop, &steps);
        unmet.retain(|kind| steps.iter().all(|step| step.kind != *kind));
        let is_last = begun.elapsed() > length && (unmet.is_empty() || length < COMPLETE_RUN);
        check_all(&world, &shop, clients, if is_last { LAST_QUIET } else { QUIET });
        if is_last {
            break;
        }
    }
    world.note(&format!("seed {seed} passed; kinds that did not run: {unmet:?}"));
}

/// Starts the clients of the `faults` test. Their checker knows no restore.
fn start_clients(world: &World, steps: &[Step], seed: u64) -> Option<Clients> {
    if steps.iter().any(|step| step.kind == Kind::Restore) {
        return None;
    }
    world.kubectl(&format!("-n {NAMESPACE} delete configmaps -l {LABEL} --wait=false"));
    // A client that knows only one master would end with that master's removal.
    let roaming = locations(&world.lab, 2).into_iter().filter(|it| it.masters.len() > 1);
    let slowed = |location| Location { longest_pause: Duration::from_millis(200), ..location };
    let from = world.until("the revision", || world.revision());
    Some(Clients::start(&Vec::from_iter(roaming.map(slowed)), from, seed))
}

/// Runs the steps side by side. The first failure ends the waits of the others.
fn perform_all(world: &World, shop: &Shop, steps: &[Step]) {
    std::thread::scope(|scope| {
        for step in steps {
            let work = move || {
                std::thread::sleep(step.after);
                world.note(&format!("{} begins", step.kind));
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| perform(world, shop, step))) {
                    world.journal.fail(step.kind, &*panic);
                    resume_unwind(panic);
                }
                world.note(&format!("{} is over", step.kind));
            };
            let thread = std::thread::Builder::new().name(step.kind.to_string());
            thread.spawn_scoped(scope, work).unwrap();
        }
    });
}

fn perform(world: &World, shop: &Shop, step: &Step) {
    match step.kind {
        Kind::Upgrade => membership::upgrade(world, step),
        Kind::ReplaceMaster => membership::replace_master(world, step),
        Kind::ReplaceNode => membership::replace_node(world, shop, step),
        Kind::Rollout => operations::roll_out(world, shop),
        Kind::Push => operations::push(world, shop),
        Kind::Drain => operations::drain(world, step),
        Kind::MoveDatabase => operations::move_database(world, shop, step),
        Kind::MoveFiles => operations::move_files(world, shop, step),
        Kind::RotateKey => operations::rotate_key(world),
        Kind::RenewStudent => operations::renew_student(world),
        Kind::EditSite => operations::edit_site(world, shop),
        Kind::Backup => backups::back_up_store(world, shop, step),
        Kind::BackupVolumes => backups::back_up_volumes(world, shop, step),
        Kind::Restore => backups::restore(world, shop, step),
        Kind::PowerCut => hardware::cut_power(world, step),
        Kind::Blackout => hardware::black_out(world, step),
        Kind::Partition => hardware::partition(world, step),
        Kind::SlowLeader => hardware::slow_leader(world, shop, step),
        Kind::SlowMasters => hardware::slow_masters(world, shop, step),
        Kind::SlowBoot => hardware::boot_slowly(world, shop, step),
        Kind::Stalls => hardware::stall_beside_dead_node(world),
        Kind::NarrowLink => hardware::narrow_link(world, step),
        Kind::NarrowSnapshot => hardware::narrow_snapshot(world, step),
        Kind::FullMaster => hardware::fill_disk(world, "master", step),
        Kind::FullNode => hardware::fill_disk(world, "node", step),
        Kind::DockerRestart => hardware::restart_docker(world, step),
        Kind::RateLimit => operations::push_at_rate_limit(world, shop, step),
    }
}

/// The checks after a round. All faults are over.
fn check_all(world: &World, shop: &Shop, clients: Option<Clients>, quiet: Duration) {
    world.note("check: the cluster settles");
    settle::wait_for_machines(world);
    if let Some(clients) = clients {
        let summary = clients.finish().unwrap_or_else(|why| panic!("the clients' history: {why}"));
        assert!(summary.acknowledged > 0 && summary.watched > 0, "{summary:?}");
        world.note(&format!("check: the history is linearizable, {summary:?}"));
    }
    checks::cron_job_has_run(world, shop);
    shop.suspend_jobs(world, true);
    settle::wait_for_workloads(world, shop);
    checks::images_are_as_asked(world, shop);
    checks::nothing_is_lost(world, shop);
    checks::policies_have_held(world);
    backups::try_all(world, shop);
    shop.objects.paused(|| settle::wait_for_quiet(world, quiet));
    checks::nothing_has_panicked(world);
    bounds::check(world, shop);
    shop.suspend_jobs(world, false);
}
