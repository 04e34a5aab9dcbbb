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
//! own. The sandbox's process has the inherited limit. And when the agent inspects a sandbox,
//! Docker's response lists the user's `default-ulimits`.

use std::fs::read_to_string;

use bollard::models::ResourcesUlimits;

use super::Docker;
use crate::runtime::{ContainerSpec, State, daemon};

const ULIMIT_NAME: &str = "nofile";
/// The limit on open files that Skiff requests if it is permitted. It equals the kernel's default
/// for `fs.nr_open`.
const PREFERRED_OPEN_FILES: i64 = 1 << 20;

impl Docker {
    /// Returns the limit on open files to request for a new container. `None` means that Docker's
    /// default applies.
    pub(super) async fn open_files_ulimit(&self, spec: &ContainerSpec) -> Option<ResourcesUlimits> {
        let sandbox_id = spec.network.strip_prefix("container:")?;
        if self.has_default_open_files(sandbox_id).await? {
            return None;
        }
        let sandbox = self.cached_or_inspected(sandbox_id).await.ok()?;
        let State::Running { pid, .. } = sandbox.state else { return None };

        let socket = self.socket.clone();
        let read = |file: &str| read_to_string(format!("/proc/{file}")).unwrap_or_default();
        let choose = move || choose_open_files_limit(pid, daemon::process(&socket), read);
        let limit = tokio::task::spawn_blocking(choose).await.ok()??;
        Some(ResourcesUlimits {
            name: Some(ULIMIT_NAME.into()),
            soft: Some(limit),
            hard: Some(limit),
        })
    }

    /// Whether the user has configured a default limit in Docker. Returns `None` if Docker does not
    /// answer. The setting cannot change while Docker runs, so Docker is asked only once.
    async fn has_default_open_files(&self, sandbox_id: &str) -> Option<bool> {
        let known = *self.has_default_open_files.lock();
        if known.is_some() {
            return known;
        }
        let sandbox = self.client().await.ok()?.inspect_container(sandbox_id, None).await.ok()?;
        let ulimits = sandbox.host_config?.ulimits.unwrap_or_default();
        let has_default = ulimits.iter().any(|ulimit| ulimit.name.as_deref() == Some(ULIMIT_NAME));
        *self.has_default_open_files.lock() = Some(has_default);
        Some(has_default)
    }
}

/// Chooses a container's limit on open files. This is the highest limit that runc may set, but at
/// most `PREFERRED_OPEN_FILES`.
///
/// The process of the pod's sandbox shows which limit containers inherit. `read` returns the text
/// of a file below `/proc`. Returns `None` if the sandbox's limit cannot be read.
fn choose_open_files_limit(
    sandbox_pid: i32,
    engine: Option<i32>,
    read: impl Fn(&str) -> String,
) -> Option<i64> {
    let hard_limit = |pid: i32| {
        let limits = read(&format!("{pid}/limits"));
        limits.split_once("Max open files")?.1.split_whitespace().nth(1)?.parse::<i64>().ok()
    };
    let inherited = hard_limit(sandbox_pid)?;
    // The kernel and Docker's process each have their own limit on open files. These limits may
    // have been lowered since the pod's sandbox started, so check them too.
    let kernel_limit = read("sys/fs/nr_open").trim().parse().ok();
    let restricted_engine =
        engine.filter(|pid| !daemon::has_cap_sys_resource(&read(&format!("{pid}/status"))));
    let engine_limit = restricted_engine.and_then(hard_limit);
    [PREFERRED_OPEN_FILES, inherited].into_iter().chain(kernel_limit).chain(engine_limit).min()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runtime::docker::mock_server;

    #[tokio::test]
    async fn a_default_that_the_user_has_configured_in_docker_stays() {
        for (configured_ulimit, skiff_sets_limit) in [("core", true), (ULIMIT_NAME, false)] {
            // This test's own process plays the sandbox.
            let sandbox = json!({
                "State": {"Running": true, "Pid": std::process::id()},
                "HostConfig": {"Ulimits": [{"Name": configured_ulimit}]},
            });
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("docker.sock");
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            let mut tasks = tokio::task::JoinSet::new();
            tasks.spawn(mock_server::serve(listener, move |_uri| (200, sandbox.clone())));

            // The second container gets the answer that the client has remembered.
            let docker = Docker::new(socket);
            let spec = ContainerSpec { network: "container:sandbox".into(), ..Default::default() };
            for _container in 0..2 {
                let limit = docker.open_files_ulimit(&spec).await;
                assert_eq!(limit.is_some(), skiff_sets_limit, "{configured_ulimit}");
            }
        }
    }

    #[test]
    fn the_limit_is_one_that_runc_may_set() {
        const HUGE: i64 = 1_073_741_816;
        for (name, [inherited, engine, kernel], expected) in [
            ("a low soft limit", [524_288, HUGE, HUGE], Some(524_288)),
            ("a billion", [HUGE; 3], Some(PREFERRED_OPEN_FILES)),
            ("a restarted engine", [HUGE, 4096, HUGE], Some(4096)),
            ("a lowered sysctl", [HUGE, HUGE, 9000], Some(9000)),
        ] {
            let read = |file: &str| match file {
                "7/limits" => format!("Max open files  1024  {inherited}  files"),
                "2/limits" => format!("Max open files  1024  {engine}  files"),
                _ => format!("{kernel}\n"),
            };
            assert_eq!(choose_open_files_limit(7, Some(2), read), expected, "{name}");
        }
    }
}
