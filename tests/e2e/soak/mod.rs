//! The soak test: three masters and three nodes run many workloads at once, while random operations
//! and faults overlap. A seed makes the choices repeatable. After each round, the cluster must
//! become stable and pass all checks.
//!
//! `README.md` in this directory lists the steps, checks and resource limits. The two long tests
//! are marked `#[ignore]`; `make soak` and `make endurance` run them.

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

use plan::{Rounds, Step, StepKind};
use shop::Shop;
use world::SoakLab;

use crate::faults::clients::{Clients, LABEL, Location, NAMESPACE};
use crate::faults::{choose_seed, client_locations, number_from_env};

/// A run of at least this length continues until every kind of step has run.
const COMPLETE_RUN_LENGTH: Duration = Duration::from_secs(20 * 60);
/// The time for which the cluster must make no unnecessary writes after each round.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The time for which the cluster must make no unnecessary writes after the last round.
const LAST_QUIET_PERIOD: Duration = Duration::from_secs(45);

#[test]
#[ignore = "make soak"]
fn a_year_of_operations_and_faults_loses_nothing() {
    let seed = choose_seed("SKIFF_SOAK_SEED");
    let length = Duration::from_secs(60 * number_from_env("SKIFF_SOAK_MINUTES", 60));
    let variable = |name| std::env::var(name).unwrap_or_default();
    let kinds = plan::select_kinds(&variable("SKIFF_SOAK_ONLY"), &variable("SKIFF_SOAK_WITHOUT"));
    let world = SoakLab::start(seed, kinds.contains(&StepKind::Upgrade));
    let shop = Shop::deploy(&world);

    let begun = Instant::now();
    let mut kinds_not_run = BTreeSet::from_iter(kinds.iter().copied());
    for (number, steps) in (1..).zip(Rounds::new(seed, &kinds)) {
        world.journal.begin_round(number, &steps);
        let clients = start_clients(&world, &steps, seed + number);
        run_steps_in_parallel(&world, &shop, &steps);
        kinds_not_run.retain(|kind| steps.iter().all(|step| step.kind != *kind));
        let is_last =
            begun.elapsed() > length && (kinds_not_run.is_empty() || length < COMPLETE_RUN_LENGTH);
        check_after_round(
            &world,
            &shop,
            clients,
            if is_last { LAST_QUIET_PERIOD } else { QUIET_PERIOD },
        );
        if is_last {
            break;
        }
    }
    world.note(&format!("seed {seed} passed; kinds that did not run: {kinds_not_run:?}"));
}

/// Starts the clients of the `faults` test. Returns `None` if the round restores a backup, because
/// the clients' checker cannot handle a restore.
fn start_clients(world: &SoakLab, steps: &[Step], seed: u64) -> Option<Clients> {
    if steps.iter().any(|step| step.kind == StepKind::Restore) {
        return None;
    }
    world.kubectl(&format!("-n {NAMESPACE} delete configmaps -l {LABEL} --wait=false"));
    // Use only clients that know several masters. A client with only one master would stop working
    // if that master were removed.
    let roaming =
        client_locations(&world.lab, 2).into_iter().filter(|location| location.masters.len() > 1);
    let slowed = |location| Location { longest_pause: Duration::from_millis(200), ..location };
    let from = world.wait_for("the revision", || world.revision());
    Some(Clients::start(&Vec::from_iter(roaming.map(slowed)), from, seed))
}

/// Runs the steps in parallel. When one step fails, the other steps stop waiting.
fn run_steps_in_parallel(world: &SoakLab, shop: &Shop, steps: &[Step]) {
    std::thread::scope(|scope| {
        for step in steps {
            let work = move || {
                std::thread::sleep(step.start_delay);
                world.note(&format!("{} begins", step.kind));
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run_step(world, shop, step))) {
                    world.journal.record_failure(step.kind, &*panic);
                    resume_unwind(panic);
                }
                world.note(&format!("{} is over", step.kind));
            };
            let thread = std::thread::Builder::new().name(step.kind.to_string());
            thread.spawn_scoped(scope, work).unwrap();
        }
    });
}

fn run_step(world: &SoakLab, shop: &Shop, step: &Step) {
    match step.kind {
        StepKind::Upgrade => membership::upgrade(world, step),
        StepKind::ReplaceMaster => membership::replace_master(world, step),
        StepKind::ReplaceNode => membership::replace_node(world, shop, step),
        StepKind::Rollout => operations::roll_out(world, shop),
        StepKind::Push => operations::push_latest_image(world, shop),
        StepKind::Drain => operations::drain(world, step),
        StepKind::MoveDatabase => operations::move_database(world, shop, step),
        StepKind::MoveFiles => operations::move_files(world, shop, step),
        StepKind::RotateKey => operations::rotate_key(world),
        StepKind::RenewStudent => operations::renew_student(world),
        StepKind::EditSite => operations::edit_site(world, shop),
        StepKind::Backup => backups::back_up_store(world, shop, step),
        StepKind::BackupVolumes => backups::back_up_volumes(world, shop, step),
        StepKind::Restore => backups::lose_data_and_restore(world, shop, step),
        StepKind::PowerCut => hardware::cut_power(world, step),
        StepKind::Blackout => hardware::cut_all_power(world, step),
        StepKind::Partition => hardware::partition(world, step),
        StepKind::SlowLeader => hardware::slow_leader(world, shop, step),
        StepKind::SlowMasters => hardware::slow_masters(world, shop, step),
        StepKind::SlowBoot => hardware::reboot_masters_on_slow_disks(world, shop, step),
        StepKind::Stalls => hardware::kill_node_and_stall_leader(world),
        StepKind::NarrowLink => hardware::throttle_one_machine(world, step),
        StepKind::NarrowSnapshot => hardware::force_snapshot_over_slow_link(world, step),
        StepKind::FullMaster => hardware::fill_disk(world, "master", step),
        StepKind::FullNode => hardware::fill_disk(world, "node", step),
        StepKind::DockerRestart => hardware::restart_docker(world, step),
        StepKind::RateLimit => operations::push_at_rate_limit(world, shop, step),
    }
}

/// Runs all checks at the end of a round, when all faults are over.
fn check_after_round(world: &SoakLab, shop: &Shop, clients: Option<Clients>, quiet: Duration) {
    world.note("check: the cluster settles");
    settle::wait_for_machines(world);
    if let Some(clients) = clients {
        let summary = clients.finish().unwrap_or_else(|why| panic!("the clients' history: {why}"));
        assert!(summary.acknowledged > 0 && summary.watched > 0, "{summary:?}");
        world.note(&format!("check: the history is linearizable, {summary:?}"));
    }
    checks::wait_for_cron_job_run(world, shop);
    shop.suspend_jobs(world, true);
    settle::wait_for_workloads(world, shop);
    checks::assert_requested_versions_run(world, shop);
    checks::assert_nothing_is_lost(world, shop);
    checks::assert_policies_were_enforced(world);
    backups::verify_new_backups(world, shop);
    shop.objects.while_paused(|| settle::wait_for_quiet(world, quiet));
    checks::assert_nothing_has_panicked(world);
    bounds::check_resource_limits(world, shop);
    shop.suspend_jobs(world, false);
}
