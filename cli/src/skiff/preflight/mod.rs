//! Checks the machine before a daemon changes anything on it. Each error explains how to fix the
//! problem.

pub(crate) mod overlaps;
pub(crate) mod reachability;

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::Pid;
use skiff_agent::NamespaceLock;
use skiff_agent::runtime::engine::{self, Engine};
use skiff_agent::runtime::shims::Sharing;
use skiff_client::machine_problems;
use skiff_util::files::data_dir::LOCK_FILE;
use skiff_util::files::{private, trusted};
use skiff_util::ip::Family;

use super::args::{CommonArgs, NodeArgs};

/// Fails unless this process runs as root, which it needs to manage network interfaces, firewall
/// rules and containers.
pub(super) fn require_root(command: &str) -> anyhow::Result<()> {
    if skiff_util::advice::is_root() {
        return Ok(());
    }
    let again = skiff_util::advice::repeat_with_sudo(&[]);
    bail!("{command} changes network interfaces and rules, which needs root; run `{again}`")
}

/// Fails unless the program `nft` is installed. This program loads the firewall rules for Services.
pub(super) fn require_nft() -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join("nft").is_file()) {
        return Ok(());
    }
    bail!("the program nft is missing; install it with `apt-get install nftables`")
}

/// Fails unless Docker is running and is a kind of Docker that can run pods.
pub(super) fn require_docker(socket: &Path, data_dir: &Path) -> anyhow::Result<Engine> {
    let docker = engine::examine(socket, data_dir)?;
    if let Some(warning) = &docker.warning {
        eprintln!("warning: {warning}");
        machine_problems::report("DockerLimitation", warning.to_string());
    }
    Ok(docker)
}

/// Checks all requirements of a node, and reserves the network namespace for the node.
pub(super) async fn check_node_and_lock_namespace(
    args: &NodeArgs,
    common: &CommonArgs,
) -> anyhow::Result<NamespaceLock> {
    let data_dir = &common.data_dir;
    require_nft()?;
    // Check the kernel modules and Docker in parallel, because each check waits for another
    // process.
    let kernel = tokio::spawn(super::commands::check::fail_if_kernel_modules_missing());
    let docker = require_docker(&args.docker_socket, data_dir)?;
    if args.containers.pods_per_shim() > 1
        && let Some(warning) = Sharing::of(&docker).warning()
    {
        eprintln!("warning: {warning}");
        machine_problems::report("ShimSharing", warning.to_string());
    }
    kernel.await??;
    if let Some(dir) = &args.static_pods {
        require_static_pod_dir(dir)?;
    }
    let lock = NamespaceLock::take()?;
    require_free_port(common.bind_address, args.agent_port, "--agent-port")?;
    // No other agent runs here. Do not keep its pods paused while the node waits for a master.
    skiff_agent::pause::resume_interrupted_pauses(data_dir, &args.docker_socket).await;
    Ok(lock)
}

/// Fails if the directory of static pods is missing, or if another account could put pods into it.
fn require_static_pod_dir(dir: &Path) -> anyhow::Result<()> {
    if !dir.is_dir() {
        bail!("{}, the directory of --static-pods, does not exist", dir.display());
    }
    trusted::check_dir(dir)
        .with_context(|| format!("cannot use {} for --static-pods", dir.display()))
}

/// Fails unless the API server's port is free on the address `bind`, or on all addresses if `bind`
/// is `None`.
pub(super) fn require_free_api_port(bind: Option<IpAddr>, port: u16) -> anyhow::Result<()> {
    require_free_port(bind, port, "--api-port")
}

fn require_free_port(bind: Option<IpAddr>, port: u16, flag: &str) -> anyhow::Result<()> {
    let ip = bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    match TcpListener::bind((ip, port)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            bail!("{ip} is not an address of this machine; correct --bind-address")
        }
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            bail!(
                "port {port} is used by another program; stop it, or choose another port with \
                 {flag}"
            )
        }
        Err(error) => Err(error)
            .with_context(|| format!("cannot listen on port {port}, which is set by {flag}")),
    }
}

/// Warns if this machine advertises an address to other machines, but does not listen on that
/// address.
pub(super) fn warn_if_not_listening_on(bind: Option<IpAddr>, advertised: IpAddr) {
    let reachable_binds =
        [advertised, Family::of(advertised).unspecified(), Family::V6.unspecified()];
    if let Some(bind) = bind.filter(|bind| !reachable_binds.contains(bind)) {
        tracing::warn!(
            "pods and other machines will try to reach this machine at {advertised}, but it \
             listens only on {bind}; give --node-ip and --bind-address the same address"
        );
    }
}

/// A data directory that this process has locked. The kernel releases the lock when the process
/// exits, even after a crash.
#[derive(Debug)]
pub(super) struct LockedDataDir {
    /// The absolute path of the data directory.
    pub(super) path: PathBuf,
    _lock: File,
}

/// The process that has locked a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockHolder {
    /// A process on this machine, with its process id.
    Process(Pid),
    /// A process whose id is not visible here. It runs in another PID namespace, or on another
    /// machine that shares the directory.
    Unseen,
}

/// Fails if another process uses the data directory. This function does not take the lock.
pub(super) fn require_unused_data_dir(path: &Path) -> anyhow::Result<()> {
    let by = match find_lock_holder(path) {
        None => return Ok(()),
        Some(LockHolder::Process(pid)) => format!(" by process {pid}"),
        Some(LockHolder::Unseen) => " by a process that cannot be seen from here".to_owned(),
    };
    bail!(
        "the data directory {} is in use{by}; stop that skiff process, or choose another \
         directory with --data-dir",
        path.display()
    )
}

impl LockedDataDir {
    /// Creates the directory if it is missing, closes it to other accounts, and locks it.
    pub(super) fn create_and_lock(path: &Path) -> anyhow::Result<Self> {
        let path = std::path::absolute(path)?;
        private::create_dir(&path)
            .with_context(|| format!("cannot make the data directory {}", path.display()))?;
        close_data_dir(&path)?;
        let lock = File::options()
            .create(true)
            .mode(0o600)
            .truncate(false)
            .write(true)
            .read(true)
            .open(path.join(LOCK_FILE))
            .with_context(|| format!("cannot open {}", path.join(LOCK_FILE).display()))?;
        match fcntl(&lock, FcntlArg::F_SETLK(&write_lock_on_whole_file())) {
            Ok(_) => {
                // If this binary's path cannot be written to the lock file, log a warning and
                // continue. A full disk must not prevent Skiff from starting, or from erasing its
                // data.
                if let Err(error) = record_binary_path(&lock) {
                    tracing::warn!(%error, "cannot record the path of this binary in {LOCK_FILE}");
                }
                Ok(Self { path, _lock: lock })
            }
            Err(Errno::EAGAIN | Errno::EACCES) => {
                require_unused_data_dir(&path)?;
                bail!("the data directory {} was in use just now; try again", path.display())
            }
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
        }
    }
}

/// Closes Skiff's data to other accounts, and reports each directory that only the user can close.
fn close_data_dir(data_dir: &Path) -> io::Result<()> {
    for dir in private::close_data_dir(data_dir)? {
        let dir = dir.display();
        let warning = format!(
            "other accounts of this machine can reach the data in {dir}, because that directory \
             also contains your files, or its disk refuses to change permissions; move those files \
             elsewhere or mount the disk only for root, and then restart Skiff"
        );
        machine_problems::warn("DataDirectoryOpen", warning);
    }
    Ok(())
}

/// Adds the path of the running binary to the lock file, unless the file already lists it.
///
/// The Makefile's `make down` reads this list so that it does not erase a real cluster. The
/// Makefile builds a binary for its demo cluster. `make down` erases a cluster only if no other
/// binary has run it.
fn record_binary_path(mut lock: &File) -> io::Result<()> {
    let binary_path = std::env::current_exe()?.display().to_string();
    let mut content = Vec::new();
    lock.read_to_end(&mut content)?;
    if String::from_utf8_lossy(&content).lines().any(|program| program == binary_path) {
        return Ok(());
    }
    lock.write_all(format!("{binary_path}\n").as_bytes())?;
    lock.sync_data()
}

/// Returns the other process that has locked a data directory, if there is one. The lock's owner
/// must not call this function, because closing the lock file here would release its lock.
pub(super) fn find_lock_holder(path: &Path) -> Option<LockHolder> {
    let lock = File::options().read(true).write(true).open(path.join(LOCK_FILE)).ok()?;
    let mut query = write_lock_on_whole_file();
    fcntl(&lock, FcntlArg::F_GETLK(&mut query)).ok()?;
    (query.l_type != libc::F_UNLCK as libc::c_short).then(|| holder_from_pid(query.l_pid))
}

/// Converts the process id that the kernel reports for a lock. An id of 0 or less does not identify
/// the holder, and `kill` would interpret it as a process group.
fn holder_from_pid(pid: i32) -> LockHolder {
    if pid > 0 { LockHolder::Process(Pid::from_raw(pid)) } else { LockHolder::Unseen }
}

/// Whether Skiff has ever used this directory as a data directory.
pub(super) fn is_data_dir(path: &Path) -> bool {
    path.join(LOCK_FILE).is_file()
}

fn write_lock_on_whole_file() -> libc::flock {
    libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

/// Returns the host name of this machine, in lower case.
pub(super) fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname()?.to_string_lossy().to_lowercase();
    if name.is_empty() {
        bail!("this machine has no host name; give the node a name with --node-name");
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_missing_docker_is_explained() {
        let error = require_docker(Path::new("/nonexistent/docker.sock"), Path::new("/d"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("/nonexistent/docker.sock")
                && error.contains("apt-get install docker.io"),
            "{error}"
        );
    }

    #[test]
    fn static_pods_need_a_directory_that_others_cannot_write_to() {
        let dir = tempfile::tempdir().unwrap();
        require_static_pod_dir(dir.path()).unwrap();
        assert!(require_static_pod_dir(&dir.path().join("missing")).is_err());
        let error = format!("{:#}", require_static_pod_dir(Path::new("/tmp")).unwrap_err());
        assert!(error.contains("--static-pods: every account can write to /tmp"), "{error}");
    }

    #[test]
    fn a_used_port_is_named() {
        let taken = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = require_free_api_port(None, port).unwrap_err().to_string();
        assert!(error.contains(&port.to_string()) && error.contains("--api-port"), "{error}");
        let unused = skiff_test_needs::Port::reserve();
        require_free_api_port(None, unused.number).unwrap();
    }

    #[test]
    fn an_unused_directory_has_no_holder() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(find_lock_holder(dir.path()), None);
        let taken = LockedDataDir::create_and_lock(&dir.path().join("data")).unwrap();
        assert!(taken.path.join(LOCK_FILE).exists());
        // A process never conflicts with its own lock, so no other holder is reported.
        require_unused_data_dir(&taken.path).unwrap();
    }

    #[test]
    fn the_lock_names_each_program_once() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join(LOCK_FILE);
        fs::write(&lock, "/usr/bin/skiff\n").unwrap();
        let both = format!("/usr/bin/skiff\n{}\n", std::env::current_exe().unwrap().display());
        for _ in 0..2 {
            LockedDataDir::create_and_lock(dir.path()).unwrap();
            assert_eq!(fs::read_to_string(&lock).unwrap(), both);
        }
    }

    #[test]
    fn only_visible_processes_can_be_stopped() {
        assert_eq!(holder_from_pid(7), LockHolder::Process(Pid::from_raw(7)));
        assert_eq!([holder_from_pid(0), holder_from_pid(-1)], [LockHolder::Unseen; 2]);
    }
}
