//! Chooses a container's limit on open files (the ulimit `nofile`).
//!
//! Without an explicit limit, a container inherits the limit of containerd's systemd unit. On some
//! hosts that limit is 1,024, which is too low for a server. On other hosts it is a billion, and
//! some applications then allocate a table of that size.
//!
//! runc refuses to start a container if it may not set the requested limit. So the agent needs to
//! know the highest permitted limit, and whether the user has set `default-ulimits` in Docker.
//! Docker's `info` shows neither.
//!
//! The agent learns both from the pod's sandbox container, which is created without a limit of its
//! own. The sandbox's process has the inherited limit. And when the agent inspects the sandbox,
//! Docker's response lists the user's `default-ulimits`.

use std::fs::read_to_string;
use std::path::Path;

use bollard::models::{ContainerInspectResponse, ResourcesUlimits};

use crate::blocking;
use crate::runtime::{ContainerSpec, daemon};

const ULIMIT_NAME: &str = "nofile";
/// The limit on open files that Skiff requests if it is permitted. It equals the kernel's default
/// for `fs.nr_open`.
const PREFERRED_OPEN_FILES: i64 = 1 << 20;

/// Returns the limit on open files to request for a new container. `None` means that Docker's
/// default applies.
pub(super) async fn open_files_ulimit(
    client: &bollard::Docker,
    socket: &Path,
    spec: &ContainerSpec,
) -> Option<ResourcesUlimits> {
    let sandbox = spec.network.strip_prefix("container:")?;
    let sandbox = client.inspect_container(sandbox, None).await.ok()?;
    let socket = socket.to_owned();
    let read = |file: &str| read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let files =
        blocking::spawn(move || choose_open_files_limit(sandbox, daemon::process(&socket), read))
            .await
            .ok()??;
    Some(ResourcesUlimits { name: Some(ULIMIT_NAME.into()), soft: Some(files), hard: Some(files) })
}

/// Chooses a container's limit on open files. This is the highest limit that runc may set, but at
/// most `PREFERRED_OPEN_FILES`.
///
/// `sandbox` describes the pod's sandbox container, whose process shows which limit containers
/// inherit. `read` returns the text of a file below `/proc`. Returns `None` if the user has
/// configured a default limit in Docker. Also returns `None` if the sandbox's limit cannot be read.
fn choose_open_files_limit(
    sandbox: ContainerInspectResponse,
    engine: Option<i32>,
    read: impl Fn(&str) -> String,
) -> Option<i64> {
    let sandbox_ulimits = sandbox.host_config?.ulimits;
    let has_user_default =
        sandbox_ulimits.iter().flatten().any(|ulimit| ulimit.name.as_deref() == Some(ULIMIT_NAME));
    if has_user_default {
        return None;
    }
    let hard_limit = |pid: i64| {
        let limits = read(&format!("{pid}/limits"));
        limits.split_once("Max open files")?.1.split_whitespace().nth(1)?.parse::<i64>().ok()
    };
    let inherited = hard_limit(sandbox.state?.pid?)?;
    // The kernel and Docker's process each have their own limit on open files. These limits may
    // have been lowered since the pod's sandbox started, so check them too.
    let kernel_limit = read("sys/fs/nr_open").trim().parse().ok();
    let restricted_engine =
        engine.filter(|pid| !daemon::has_cap_sys_resource(&read(&format!("{pid}/status"))));
    let engine_limit = restricted_engine.and_then(|pid| hard_limit(pid.into()));
    [PREFERRED_OPEN_FILES, inherited].into_iter().chain(kernel_limit).chain(engine_limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_one_that_runc_may_set() {
        const HUGE: i64 = 1_073_741_816;
        for (name, default, [inherited, engine, kernel], expected) in [
            ("a low soft limit", "core", [524_288, HUGE, HUGE], Some(524_288)),
            ("a billion", "core", [HUGE; 3], Some(PREFERRED_OPEN_FILES)),
            ("a restarted engine", "core", [HUGE, 4096, HUGE], Some(4096)),
            ("a lowered sysctl", "core", [HUGE, HUGE, 9000], Some(9000)),
            ("the user's default", ULIMIT_NAME, [HUGE; 3], None),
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
                choose_open_files_limit(serde_json::from_value(sandbox).unwrap(), Some(2), read),
                expected,
                "{name}"
            );
        }
    }
}
