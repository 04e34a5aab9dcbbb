//! Raises the daemon's soft limit of open files.
//!
//! A shell usually sets that limit to 1,024, which is too low for a node. Each connection, log
//! stream and DNS query takes an open file. Each pod in the mesh takes up to nine.
//!
//! Child processes such as `nft` and `mount` inherit the limit. Some programs do work for every
//! possible file descriptor, and a hard limit can be a billion. So the soft limit is raised only to
//! the value that the installed service has. Containers are children of Docker and are not
//! affected. Neither are the programs that `lab exec` and `learn` start for the user, because those
//! commands are not daemons.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The desired soft limit. It equals `LimitNOFILE` in the systemd unit of the installed service.
const DESIRED_SOFT_LIMIT: u64 = 1 << 20;

/// Raises the soft limit of open files. Call this before any component starts, because some
/// components read the limit.
pub(super) fn raise_open_files_limit() -> rustix::io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    // `None` stands for no limit.
    let Some(soft) = limit.current else { return Ok(()) };
    let raised = plan_soft_limit(soft, limit.maximum.unwrap_or(u64::MAX));
    setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit })
}

fn plan_soft_limit(soft: u64, hard: u64) -> u64 {
    DESIRED_SOFT_LIMIT.min(hard).max(soft)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_rises_to_that_of_the_service_and_never_falls() {
        assert_eq!(plan_soft_limit(1024, 4096), 4096);
        assert_eq!(plan_soft_limit(1024, 1 << 30), DESIRED_SOFT_LIMIT);
        assert_eq!(plan_soft_limit(1 << 22, 1 << 30), 1 << 22);
    }
}
