//! The soak test's steps that change the set of machines: upgrading machines, adding machines and
//! removing machines.

use skiff_lab::Role;
use skiff_tests::words;

use super::machines::lock_ignoring_poison;
use super::objects::require;
use super::operations::drain_node;
use super::plan::Step;
use super::shop::{Shop, home_node_of, scale};
use super::world::SoakLab;

/// Upgrades the next `step.pick` machines. Masters are upgraded first, as `docs/operate/upgrade.md`
/// describes.
pub(super) fn upgrade(world: &SoakLab, step: &Step) {
    let next =
        Vec::from_iter(lock_ignoring_poison(&world.outdated).iter().take(step.pick).cloned());
    assert_eq!(next.len(), step.pick);
    for name in next {
        let reservation = world.reserve_machines(|| vec![name.clone()]);
        world.lab.lab(&["stop", &name]).ok();
        lock_ignoring_poison(&world.outdated).remove(&name);
        world.start_machine(&name);
        drop(reservation);
        world.wait_for(&format!("{name} after its upgrade"), || {
            let row = world.lab.machines().into_iter().find(|row| row["name"] == name).unwrap();
            require(row["ready"] == true, || row.to_string())
        });
        world.note(&format!("    {name} is upgraded"));
    }
}

pub(super) fn replace_master(world: &SoakLab, step: &Step) {
    let old = step.choose(&world.machines.members("master"));
    add_machine(world, Role::Master);
    remove_machine(world, &old, || ());
}

/// Adds a node, moves the pods and volumes away from an old node, and removes the old node.
pub(super) fn replace_node(world: &SoakLab, shop: &Shop, step: &Step) {
    let old = step.choose(&world.machines.members("node"));
    let has_files = home_node_of(world, &shop.files_volume) == old;
    let new = add_machine(world, Role::Node);
    drain_node(world, &old, "");
    if has_files {
        scale(world, "deployment/web", 0);
    }
    let line = format!("volume move --from {old} --to {new}");
    let move_volumes = || world.skiffctl(&words(&line), None).result();
    world.retry_until_success(&line, move_volumes);
    if has_files {
        scale(world, "deployment/web", 2);
    }
    // If the removal is refused, move the volumes again. The CronJob may have had a claim on the
    // old node that was not bound yet during the first move.
    remove_machine(world, &old, || drop(move_volumes()));
}

/// Adds a machine and returns its name.
fn add_machine(world: &SoakLab, role: Role) -> String {
    let machine = world.plan().add(role, 1).unwrap().remove(0);
    world.machines.add_disk_and_docker(&machine);
    let line = ["add", if role == Role::Master { "master" } else { "node" }];
    world.retry_until_success(&format!("lab add {}", machine.name), || {
        // If a failed `lab add` has already recorded the machine, it advises running `lab up`.
        if world.plan().machine(&machine.name).is_some() {
            return lab_up(world);
        }
        world.lab.lab(&line).result().map(drop)
    });
    world.machines.add_member(&machine.name);
    world.note(&format!("    {} has joined", machine.name));
    machine.name
}

/// Runs `skiff lab up`, which lets machines without data join the cluster. The command switches all
/// machines on, so this function first waits until the faults of all machines are over.
fn lab_up(world: &SoakLab) -> Result<(), String> {
    let _all = world.reserve_machines(|| world.machines.members(""));
    world.lab.lab(&["up"]).result().map(drop)
}

/// Removes a machine from the cluster. Each time the removal fails, calls `after_refusal` and tries
/// again.
fn remove_machine(world: &SoakLab, name: &str, after_refusal: impl Fn()) {
    let reservation = world.reserve_machines(|| vec![name.to_owned()]);
    world.machines.remove_member(name);
    drop(reservation);
    // Keep a link to the machine's log. The removal deletes the log, but the search for panics
    // still needs it.
    let log = format!("{name}.log");
    std::fs::hard_link(world.lab.path().join(&log), world.scratch_path("removed").join(&log))
        .unwrap();
    world.retry_until_success(&format!("lab remove {name}"), || {
        // An earlier attempt may have removed the machine, and then failed while it waited for a
        // leader.
        if world.plan().machine(name).is_none() {
            return Ok(());
        }
        world.lab.lab(&["remove", name]).result().map(drop).inspect_err(|_| after_refusal())
    });
    world.machines.remove_disk_and_docker(name);
    world.note(&format!("    {name} has left"));
}
