//! Finds out the namespaces and capabilities of the Docker Engine's process.
//!
//! The peer credentials of Docker's socket identify the process. If systemd opens that socket
//! (socket activation), the credentials identify process 1 instead. Process 1 has the same
//! namespaces and capabilities as Docker.

use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

/// The Linux capability that lets a process lower its out-of-memory score and raise its hard
/// resource limits.
const CAP_SYS_RESOURCE: u32 = 24;

/// Returns the process id (PID) of the Docker daemon, which listens on `socket`. Returns `None` if
/// the PID cannot be found out.
pub(crate) fn process(socket: &Path) -> Option<i32> {
    let stream = UnixStream::connect(socket).ok()?;
    let pid = getsockopt(&stream, PeerCredentials).ok()?.pid();
    (pid > 0).then_some(pid)
}

/// Returns the PID of the program `dockerd` that serves `socket`. Unlike [`process`], this never
/// returns the PID of systemd.
pub(super) fn dockerd_process(socket: &Path) -> Option<u32> {
    let is_dockerd = |pid: &u32| {
        let program = std::fs::read_to_string(format!("/proc/{pid}/comm"));
        program.is_ok_and(|name| name.trim() == "dockerd")
    };
    // Docker normally writes its PID to the file `docker.pid`, beside `docker.sock`.
    let pid_file = std::fs::read_to_string(socket.with_extension("pid")).unwrap_or_default();
    let pid_from_file = pid_file.trim().parse().ok().filter(is_dockerd);
    pid_from_file.or_else(|| u32::try_from(process(socket)?).ok().filter(is_dockerd))
}

/// Returns the path of the agent's network namespace if Docker runs in a different network
/// namespace. Pods with `hostNetwork` must then join the agent's namespace by this path. `engine`
/// is Docker's process id.
pub(crate) fn foreign_netns(engine: Option<i32>) -> Option<PathBuf> {
    let inode = |path: String| std::fs::metadata(path).map(|meta| meta.ino()).ok();
    let agent_netns = inode("/proc/self/ns/net".into())?;
    let engine_netns = inode(format!("/proc/{}/ns/net", engine.unwrap_or(1)))?;
    (engine_netns != agent_netns)
        .then(|| PathBuf::from(format!("/proc/{}/ns/net", std::process::id())))
}

/// Returns the lowest out-of-memory score that Docker may give a container. If Docker itself runs
/// in a container, it often may not set a score below its own score.
pub(crate) fn least_oom_score(engine: Option<i32>) -> i64 {
    let proc_entry = engine.map_or_else(|| "self".to_owned(), |pid| pid.to_string());
    let Ok(status) = std::fs::read_to_string(format!("/proc/{proc_entry}/status")) else {
        return 0;
    };
    if has_cap_sys_resource(&status) {
        return -1000;
    }
    let engine_score = std::fs::read_to_string(format!("/proc/{proc_entry}/oom_score_adj")).ok();
    engine_score.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Returns whether Docker can enforce AppArmor profiles. Docker needs the kernel's AppArmor
/// interface for this, which is not available inside a container.
pub(crate) fn enforces_app_armor() -> bool {
    let switch = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    switch.is_ok_and(|text| text.trim() == "Y")
        && Path::new("/sys/kernel/security/apparmor").exists()
}

/// Returns whether `status`, the text of `/proc/PID/status`, shows the capability
/// `CAP_SYS_RESOURCE`.
pub(super) fn has_cap_sys_resource(status: &str) -> bool {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits =
        effective.and_then(|text| u64::from_str_radix(text.trim(), 16).ok()).unwrap_or_default();
    bits & (1 << CAP_SYS_RESOURCE) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_read_from_proc() {
        assert!(has_cap_sys_resource("Name:\tx\nCapEff:\t000001ffffffffff\n"));
        assert!(!has_cap_sys_resource("Name:\tx\nCapEff:\t000001fffeffffff\n"));
        assert!(!has_cap_sys_resource(""));
    }
}
