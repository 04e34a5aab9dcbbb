//! Checks before the first change. Each error explains how to fix it.

pub(crate) mod overlaps;
pub(crate) mod reachability;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::Pid;
use skiff_agent::NamespaceLock;
use skiff_agent::runtime::engine;
use skiff_files::data_dir::LOCK_FILE;

use super::args::NodeArgs;

/// Requires root, for interfaces, rules and containers.
pub(super) fn need_root(command: &str) -> anyhow::Result<()> {
    if skiff_advice::is_root() {
        return Ok(());
    }
    let again = skiff_advice::repeat_with_sudo(&[]);
    bail!("{command} changes network interfaces and rules, which needs root; run `{again}`")
}

/// Requires `nft`, for the rules of services.
pub(super) fn need_nft() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join("nft").is_file()) {
        return Ok(());
    }
    bail!("the program nft is missing; install it with `apt-get install nftables`")
}

/// Requires a running Docker of a kind that runs pods.
pub(super) fn need_docker(socket: &Path, data_dir: &Path) -> anyhow::Result<()> {
    if let Some(warning) = engine::examine(socket, data_dir)?.warning {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

/// Checks all requirements of a node, and reserves the network namespace for
/// it.
pub(super) async fn lock_namespace(
    args: &NodeArgs,
    bind: Option<IpAddr>,
    data_dir: &Path,
) -> anyhow::Result<NamespaceLock> {
    need_nft()?;
    // Each waits for another program.
    let kernel = tokio::spawn(super::commands::check::need_modules());
    need_docker(&args.docker_socket, data_dir)?;
    kernel.await??;
    if let Some(dir) = &args.static_pods
        && !dir.is_dir()
    {
        bail!("{}, the directory of --static-pods, does not exist", dir.display());
    }
    let lock = NamespaceLock::take()?;
    need_free(bind, args.agent_port, "--agent-port")?;
    Ok(lock)
}

/// Requires that the API server's port is free at `bind`, or else on all addresses.
pub(super) fn need_free_port(bind: Option<IpAddr>, port: u16) -> anyhow::Result<()> {
    need_free(bind, port, "--api-port")
}

fn need_free(bind: Option<IpAddr>, port: u16, flag: &str) -> anyhow::Result<()> {
    let ip = bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    match TcpListener::bind((ip, port)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            bail!("{ip} is no address of this machine; correct --bind-address")
        }
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            bail!(
                "port {port} is used by another program; stop it, or choose another port with {flag}"
            )
        }
        Err(error) => {
            Err(error).with_context(|| format!("cannot listen on port {port}; see {flag}"))
        }
    }
}

/// A data directory locked for this process. The kernel releases the lock when
/// the process ends in any way.
#[derive(Debug)]
pub(super) struct DataDir {
    /// The directory, absolute.
    pub(super) path: PathBuf,
    _lock: File,
}

/// Process that has locked a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    /// A process of this machine.
    Process(Pid),
    /// A process without an id here: it is in another PID namespace, or on
    /// another machine that shares the directory.
    Unseen,
}

/// Requires that no other process uses a data directory. Changes nothing.
pub(super) fn need_unused(path: &Path) -> anyhow::Result<()> {
    let by = match holder(path) {
        None => return Ok(()),
        Some(Holder::Process(pid)) => format!(" by process {pid}"),
        Some(Holder::Unseen) => " by a process that cannot be seen from here".to_owned(),
    };
    bail!(
        "the data directory {} is in use{by}; stop that skiff, or choose another with --data-dir",
        path.display()
    )
}

impl DataDir {
    /// Creates the directory if it is missing (mode 0700) and locks it.
    pub(super) fn take(path: &Path) -> anyhow::Result<Self> {
        let path = std::path::absolute(path)?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)
            .with_context(|| format!("cannot make the data directory {}", path.display()))?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .read(true)
            .open(path.join(LOCK_FILE))
            .with_context(|| format!("cannot open {}", path.join(LOCK_FILE).display()))?;
        match fcntl(&lock, FcntlArg::F_SETLK(&whole_file())) {
            Ok(_) => {
                // A full disk must not prevent a start or a purge.
                if let Err(error) = record_program(&lock) {
                    tracing::warn!(%error, "cannot record this program in {LOCK_FILE}");
                }
                Ok(Self { path, _lock: lock })
            }
            Err(Errno::EAGAIN | Errno::EACCES) => {
                need_unused(&path)?;
                bail!("the data directory {} was in use just now; try again", path.display())
            }
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
        }
    }
}

/// Adds this program's path to the lines of the lock file, unless it is there. `make down`
/// erases only a cluster that no program but the demo's has run.
fn record_program(mut lock: &File) -> io::Result<()> {
    let own = std::env::current_exe()?.display().to_string();
    let mut known = Vec::new();
    lock.read_to_end(&mut known)?;
    if String::from_utf8_lossy(&known).lines().any(|program| program == own) {
        return Ok(());
    }
    lock.write_all(format!("{own}\n").as_bytes())?;
    lock.sync_data()
}

/// Returns the other process that has locked a data directory. A holder that asks loses its lock.
pub(super) fn holder(path: &Path) -> Option<Holder> {
    let lock = File::options().read(true).write(true).open(path.join(LOCK_FILE)).ok()?;
    let mut query = whole_file();
    fcntl(&lock, FcntlArg::F_GETLK(&mut query)).ok()?;
    (query.l_type != libc::F_UNLCK as libc::c_short).then(|| holder_of(query.l_pid))
}

/// Converts the lock's process id. For `kill`, 0 and negative numbers mean
/// process groups, never the holder.
fn holder_of(pid: i32) -> Holder {
    if pid > 0 { Holder::Process(Pid::from_raw(pid)) } else { Holder::Unseen }
}

/// Whether Skiff has used this directory.
pub(super) fn is_data_dir(path: &Path) -> bool {
    path.join(LOCK_FILE).is_file()
}

fn whole_file() -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

/// Host name of this machine, in lower case.
pub(super) fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname()?.to_string_lossy().to_lowercase();
    if name.is_empty() {
        bail!("this machine has no host name; give the node one with --node-name");
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_docker_is_explained() {
        let error = need_docker(Path::new("/nonexistent/docker.sock"), Path::new("/d"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("/nonexistent/docker.sock")
                && error.contains("apt-get install docker.io"),
            "{error}"
        );
    }

    #[test]
    fn a_used_port_is_named() {
        let taken = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = need_free_port(None, port).unwrap_err().to_string();
        assert!(error.contains(&port.to_string()) && error.contains("--api-port"), "{error}");
        let unused = skiff_test_needs::Port::reserve();
        need_free_port(None, unused.number).unwrap();
    }

    #[test]
    fn an_unused_directory_has_no_holder() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(holder(dir.path()), None);
        let taken = DataDir::take(&dir.path().join("data")).unwrap();
        assert!(taken.path.join(LOCK_FILE).exists());
        // A lock does not conflict with its own process, so there is no holder.
        need_unused(&taken.path).unwrap();
    }

    #[test]
    fn the_lock_names_each_program_once() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join(LOCK_FILE);
        fs::write(&lock, "/usr/bin/skiff\n").unwrap();
        let both = format!("/usr/bin/skiff\n{}\n", std::env::current_exe().unwrap().display());
        for _ in 0..2 {
            DataDir::take(dir.path()).unwrap();
            assert_eq!(fs::read_to_string(&lock).unwrap(), both);
        }
    }

    #[test]
    fn only_visible_processes_can_be_stopped() {
        assert_eq!(holder_of(7), Holder::Process(Pid::from_raw(7)));
        assert_eq!([holder_of(0), holder_of(-1)], [Holder::Unseen; 2]);
    }
}
