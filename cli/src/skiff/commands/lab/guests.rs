//! `skiff lab vacate` and `exec`: let the user run other programs, such as a self-written node
//! agent, on a lab's machines. Such a program is called a *guest*.
//!
//! This module does the parts that need the cluster's keys or a Docker client. The crate
//! `skiff_lab` does the rest.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use skiff_agent::runtime::Runtime;
use skiff_agent::runtime::docker::Docker;
use skiff_lab::{KUBECONFIG_VARIABLE, Lab, Machine};

use super::faults::join_machine_names;
use super::masters;

/// How long to wait for Docker to remove the containers of a machine's guests.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn vacate(lab: &Lab, machines: &[Machine]) -> anyhow::Result<()> {
    skiff_lab::saved::need_whole(lab)?;
    let names = join_machine_names(machines, " ");
    lab.vacate(machines).with_context(|| {
        format!("`skiff lab vacate {names}` did not finish, and can be repeated")
    })?;
    eprintln!(
        "skiff: {}; `skiff lab start {names}` brings Skiff back",
        describe_as_vacant(&Vec::from_iter(machines))
    );
    Ok(())
}

/// Returns a phrase such as "node-1, node-2 are vacant".
pub(super) fn describe_as_vacant(machines: &[&Machine]) -> String {
    let names = join_machine_names(machines.iter().copied(), ", ");
    let verb = if machines.len() == 1 { "is" } else { "are" };
    format!("{names} {verb} vacant")
}

/// Runs `words` as a command on the machine `name`. The command replaces this process, so it gets
/// the terminal and the signals, and determines the exit code.
pub(super) fn exec_on_machine(
    lab: &Lab,
    name: &str,
    words: &[OsString],
) -> anyhow::Result<ExitCode> {
    let machine = lab.machine(name)?;
    let Some((program, arguments)) = words.split_first() else { bail!("no command given") };
    if lab.is_partly_vacated(machine) {
        eprintln!(
            "warning: parts of Skiff may still run on {name}, because `skiff lab vacate {name}` \
             has not finished; run that command again"
        );
    }

    let mut command = lab.guest_command(machine, Path::new(program))?;
    match ensure_kubeconfig(lab, machine) {
        Ok(kubeconfig) => {
            command.env(KUBECONFIG_VARIABLE, &kubeconfig);
            if should_set_kubeconfig(lab) {
                command.env("KUBECONFIG", &kubeconfig);
            }
        }
        // Run the command anyway, because the user may need it to examine a damaged lab.
        Err(error) => {
            command.env_remove(KUBECONFIG_VARIABLE);
            eprintln!("warning: {KUBECONFIG_VARIABLE} is not set on {name}: {error:#}");
        }
    }
    let error = command.args(arguments).exec();
    bail!("cannot run {} on {name}: {error}", program.display())
}

/// Whether `lab exec` sets `KUBECONFIG`. It does so unless the user has chosen another kubeconfig.
fn should_set_kubeconfig(lab: &Lab) -> bool {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let Some(current) = variable("KUBECONFIG") else {
        let default_file = env::home_dir().map(|home| home.join(".kube/config"));
        return !default_file.is_some_and(|file| names_server_in_lab(lab, &file));
    };

    // An outer `lab exec` has chosen its value for another machine, or even for another lab.
    let is_from_outer_exec = variable(KUBECONFIG_VARIABLE).as_ref() == Some(&current);
    is_from_outer_exec || is_admin_kubeconfig(lab, &current)
}

/// Whether a `value` of `KUBECONFIG` names the lab's `admin.kubeconfig`. That file names a loopback
/// port of the host, which a machine cannot reach.
fn is_admin_kubeconfig(lab: &Lab, value: &OsStr) -> bool {
    let admin_kubeconfig = lab.kubeconfig();
    value == admin_kubeconfig
        || skiff_util::files::is_same_place(Path::new(value), &admin_kubeconfig)
}

/// Whether a kubeconfig has the address of one of the lab's machines as a server. The user has
/// written such a file for `lab exec`, perhaps with fewer permissions than an administrator has.
fn names_server_in_lab(lab: &Lab, kubeconfig: &Path) -> bool {
    let Ok(text) = std::fs::read_to_string(kubeconfig) else { return false };
    let mut addresses = lab.plan.machines.iter().map(|machine| machine.address);
    addresses.any(|address| match address {
        IpAddr::V4(address) => text.contains(&format!("://{address}:")),
        IpAddr::V6(address) => text.contains(&format!("://[{address}]:")),
    })
}

/// Writes an administrator's kubeconfig that works on `machine`, and returns its path.
fn ensure_kubeconfig(lab: &Lab, machine: &Machine) -> anyhow::Result<PathBuf> {
    // A kubeconfig can name only one server. Prefer a master that runs. Among those, prefer the
    // machine itself, because no partition can cut a machine off from itself.
    let master = lab.plan.masters().min_by_key(|master| {
        let is_down = lab.pid(master).is_none();
        (is_down, lab.is_vacant(master), *master != machine)
    });
    let master = master.context("the lab has no master")?;
    let path = lab.guest_kubeconfig(machine);
    masters::write_admin_kubeconfig(lab, &path, Some(&lab.url(master)))?;
    Ok(path)
}

/// Kills the running containers of a machine's guests.
pub(super) async fn kill_containers(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let Some(docker) = docker_of_guests(lab, machine) else { return Ok(()) };
    let labels = BTreeMap::from([lab.guest_label(machine)]);
    let error_context = || docker_error_message(lab, machine);

    // Kill all containers, and not only those that are listed as running. Docker may still be
    // starting a container for a guest that was just killed.
    let ids = docker.ids(&labels).await.with_context(error_context)?;
    let results = join_all(ids.iter().map(|id| docker.kill(id, "SIGKILL"))).await;
    results.into_iter().collect::<Result<(), _>>().with_context(error_context)
}

/// Removes the containers of a machine's guests, and waits until they are gone.
pub(super) async fn remove_containers(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let Some(docker) = docker_of_guests(lab, machine) else { return Ok(()) };
    let labels = BTreeMap::from([lab.guest_label(machine)]);
    let error_context = || docker_error_message(lab, machine);
    let began = Instant::now();

    // List the containers again after each round. Docker may still be creating or removing a
    // container for a guest that was just killed.
    loop {
        let ids = docker.ids(&labels).await.with_context(error_context)?;
        let Some(first_id) = ids.first() else { return Ok(()) };
        ensure!(
            began.elapsed() < REMOVAL_TIMEOUT,
            "the container {first_id} still exists; stop the program that creates containers with \
             this label, and try again"
        );
        let results = join_all(ids.iter().map(|id| docker.remove(id))).await;
        results.into_iter().collect::<Result<(), _>>().with_context(error_context)?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a client for a machine's Docker, or `None` if the machine cannot have containers of
/// guests. A master, for example, may have no Docker at all.
fn docker_of_guests(lab: &Lab, machine: &Machine) -> Option<Docker> {
    let socket = lab.plan.docker_socket(machine);
    if !lab.may_have_guests(machine) {
        return None;
    }
    // A stopped Docker may leave its socket behind. Only a node needs Docker, so that socket must
    // not make the commands for other machines fail.
    let has_docker =
        if lab.is_node(machine) { socket.exists() } else { UnixStream::connect(&socket).is_ok() };
    has_docker.then(|| Docker::new(socket))
}

fn docker_error_message(lab: &Lab, machine: &Machine) -> String {
    format!(
        "a Docker request for your containers on {} failed; check that Docker runs at {}",
        machine.name,
        lab.plan.docker_socket(machine).display()
    )
}

#[cfg(test)]
mod tests {
    use skiff_lab::Size;

    use super::*;

    #[test]
    fn only_the_labs_own_kubeconfig_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let size = Size { masters: 1, nodes: 0, hollow: 0 };
        let lab = Lab::create(dir.path(), size, None, Path::new("skiff")).unwrap();
        std::fs::write(lab.kubeconfig(), "").unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(lab.kubeconfig(), &link).unwrap();
        let list = std::env::join_paths([lab.kubeconfig(), "/own".into()]).unwrap();

        let cases = [
            ("the lab's file", lab.kubeconfig(), true),
            ("a link to the lab's file", link, true),
            ("another lab's file", "/other/admin.kubeconfig".into(), false),
            ("a list of files", list.into(), false),
        ];
        for (case, value, expected) in cases {
            assert_eq!(is_admin_kubeconfig(&lab, value.as_os_str()), expected, "{case}");
        }
    }
}
