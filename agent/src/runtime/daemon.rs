//! Properties of the engine's process: its namespaces and capabilities.
//!
//! The peer credentials of its socket identify the process. With socket activation that
//! is process 1, whose namespaces and capabilities equal the engine's.

use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

/// The capability to lower a process's out-of-memory score, and to raise its hard limits.
const CAP_SYS_RESOURCE: u32 = 24;

/// The process behind the engine's socket; `None` if unknown.
pub fn process(socket: &Path) -> Option<i32> {
    let stream = UnixStream::connect(socket).ok()?;
    let pid = getsockopt(&stream, PeerCredentials).ok()?.pid();
    (pid > 0).then_some(pid)
}

/// The agent's network namespace, if the engine runs in another one. Pods with
/// `hostNetwork` then join it by this path.
pub fn foreign_netns(engine: Option<i32>) -> Option<PathBuf> {
    let inode = |path: String| std::fs::metadata(path).map(|meta| meta.ino()).ok();
    let agent_netns = inode("/proc/self/ns/net".into())?;
    let engine_netns = inode(format!("/proc/{}/ns/net", engine.unwrap_or(1)))?;
    (engine_netns != agent_netns)
        .then(|| PathBuf::from(format!("/proc/{}/ns/net", std::process::id())))
}

/// The lowest out-of-memory score that the engine may set. An engine in a container
/// often may not go below its own.
pub fn least_oom_score(engine: Option<i32>) -> i64 {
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

/// Whether Docker can enforce AppArmor profiles. It needs the kernel's interface for them, which
/// a container lacks.
pub fn enforces_app_armor() -> bool {
    let switch = std::fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    switch.is_ok_and(|text| text.trim() == "Y")
        && Path::new("/sys/kernel/security/apparmor").exists()
}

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
