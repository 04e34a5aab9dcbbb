//! Chooses a container's limit of open files.
//!
//! Without one it inherits that of containerd's unit: 1,024 on some hosts, too few for a server,
//! and a billion on others, for which some programs allocate a table.
//!
//! runc refuses to start a container whose limit it may not set, and Docker's `info` shows neither
//! that bound nor the user's `default-ulimits`. The pod's sandbox asks for no limit, and so shows
//! both: its process has the inherited limit, and Docker adds the defaults when it is inspected.

use std::fs::read_to_string;
use std::path::Path;

use bollard::models::{ContainerInspectResponse, ResourcesUlimits};

use crate::blocking;
use crate::runtime::{ContainerSpec, daemon};

const NAME: &str = "nofile";
/// The kernel's default for `fs.nr_open`.
const WANTED: i64 = 1 << 20;

/// The limit to ask for; `None` leaves it to Docker.
pub(super) async fn limit(
    client: &bollard::Docker,
    socket: &Path,
    spec: &ContainerSpec,
) -> Option<ResourcesUlimits> {
    let sandbox = spec.network.strip_prefix("container:")?;
    let sandbox = client.inspect_container(sandbox, None).await.ok()?;
    let socket = socket.to_owned();
    let read = |file: &str| read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let files =
        blocking::spawn(move || choose(sandbox, daemon::process(&socket), read)).await.ok()??;
    Some(ResourcesUlimits { name: Some(NAME.into()), soft: Some(files), hard: Some(files) })
}

/// `read` returns a file below `/proc`.
fn choose(
    sandbox: ContainerInspectResponse,
    engine: Option<i32>,
    read: impl Fn(&str) -> String,
) -> Option<i64> {
    if sandbox.host_config?.ulimits.iter().flatten().any(|one| one.name.as_deref() == Some(NAME)) {
        return None;
    }
    let hard_limit = |pid: i64| {
        let limits = read(&format!("{pid}/limits"));
        limits.split_once("Max open files")?.1.split_whitespace().nth(1)?.parse::<i64>().ok()
    };
    let inherited = hard_limit(sandbox.state?.pid?)?;
    // These two may have fallen since the sandbox started.
    let of_kernel = read("sys/fs/nr_open").trim().parse().ok();
    let bound_engine =
        engine.filter(|pid| !daemon::has_sys_resource(&read(&format!("{pid}/status"))));
    let of_engine = bound_engine.and_then(|pid| hard_limit(pid.into()));
    [WANTED, inherited].into_iter().chain(of_kernel).chain(of_engine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_one_that_runc_may_set() {
        const HUGE: i64 = 1_073_741_816;
        for (name, default, [inherited, engine, kernel], expected) in [
            ("a low soft limit", "core", [524_288, HUGE, HUGE], Some(524_288)),
            ("a billion", "core", [HUGE; 3], Some(WANTED)),
            ("a restarted engine", "core", [HUGE, 4096, HUGE], Some(4096)),
            ("a lowered sysctl", "core", [HUGE, HUGE, 9000], Some(9000)),
            ("the user's default", NAME, [HUGE; 3], None),
        ] {
            let sandbox = serde_json::json!({
                "State": {"Pid": 7}, "HostConfig": {"Ulimits": [{"Name": default}]},
            });
            let read = |file: &str| match file {
                "7/limits" => format!("Max open files  1024  {inherited}  files"),
                "2/limits" => format!("Max open files  1024  {engine}  files"),
                _ => format!("{kernel}\n"),
            };
            assert_eq!(
                choose(serde_json::from_value(sandbox).unwrap(), Some(2), read),
                expected,
                "{name}"
            );
        }
    }
}
