//! `skiff lab kill`, `stop`, `start`, `partition` and `heal`: simulate faults of a lab's machines,
//! and undo them. Each command prints what it has done.

use skiff_lab::saved::need_whole;
use skiff_lab::{Lab, Machine};

use super::power;

/// The ways in which a lab's machine can be taken down.
pub(super) enum ShutdownKind {
    Stop,
    Kill,
    Power,
}

pub(super) fn take_down_machines(
    lab: &Lab,
    machines: &[Machine],
    kind: ShutdownKind,
) -> anyhow::Result<()> {
    let running = Vec::from_iter(machines.iter().filter(|machine| lab.pid(machine).is_some()));
    let done = match kind {
        ShutdownKind::Stop => {
            machines.iter().try_for_each(|machine| lab.stop(machine))?;
            describe_changed_machines("stopped", machines, &running, "already down")
        }
        ShutdownKind::Kill => {
            machines.iter().try_for_each(|machine| lab.kill(machine))?;
            describe_changed_machines("killed", machines, &running, "already down")
        }
        ShutdownKind::Power => {
            crate::skiff::run_with_text_log("warn", power::cut_power(lab, machines))?;
            format!("cut the power of {}", join_machine_names(machines, ", "))
        }
    };
    eprintln!("skiff: {done}; `skiff lab start {}` undoes this", join_machine_names(machines, " "));
    Ok(())
}

pub(super) fn start(lab: &Lab, machines: &[Machine]) -> anyhow::Result<()> {
    need_whole(lab)?;
    let down = Vec::from_iter(machines.iter().filter(|machine| lab.pid(machine).is_none()));
    for machine in machines {
        lab.set_power(machine, true)?;
        lab.start(machine, None)?;
    }
    let done = describe_changed_machines("started", machines, &down, "already running");
    eprintln!("skiff: {done}; `skiff lab status` shows which machines are ready");
    Ok(())
}

pub(super) fn partition(lab: &Lab, machines: &[Machine]) -> anyhow::Result<()> {
    lab.partition(&Vec::from_iter(machines))?;
    let names = join_machine_names(machines, ", ");
    eprintln!("skiff: cut {names} off from the others; `skiff lab heal` undoes this");
    Ok(())
}

pub(super) fn reconnect_partitioned_machines(lab: &Lab) -> anyhow::Result<()> {
    lab.heal()?;
    eprintln!("skiff: reconnected all machines of the lab in {}", lab.plan.dir.display());
    Ok(())
}

/// Describes which machines were `changed`, and which were already in the desired `state`.
fn describe_changed_machines(
    verb: &str,
    all: &[Machine],
    changed: &[&Machine],
    state: &str,
) -> String {
    let others = Vec::from_iter(all.iter().filter(|machine| !changed.contains(machine)));
    let done = (!changed.is_empty())
        .then(|| format!("{verb} {}", join_machine_names(changed.iter().copied(), ", ")));
    let was = if others.len() == 1 { "was" } else { "were" };
    let unchanged =
        (!others.is_empty()).then(|| format!("{} {was} {state}", join_machine_names(others, ", ")));
    Vec::from_iter(done.into_iter().chain(unchanged)).join(", and ")
}

fn join_machine_names<'a>(
    machines: impl IntoIterator<Item = &'a Machine>,
    separator: &str,
) -> String {
    Vec::from_iter(machines.into_iter().map(|machine| machine.name.as_str())).join(separator)
}

#[cfg(test)]
mod tests {
    use skiff_lab::{Plan, Size};

    use super::*;

    #[test]
    fn machines_that_did_not_change_are_told_apart() {
        let plan = Plan::new("/lab".as_ref(), Size { masters: 1, nodes: 1, hollow: 0 }, 1).unwrap();
        let describe = |changed| {
            let changed = Vec::from_iter(plan.machines.iter().take(changed));
            describe_changed_machines("killed", &plan.machines, &changed, "down")
        };
        assert_eq!(describe(0), "master-1, node-1 were down");
        assert_eq!(describe(1), "killed master-1, and node-1 was down");
        assert_eq!(describe(2), "killed master-1, node-1");
    }
}
