//! Operations on mounts whose server may never respond.
//!
//! A system call on such a mount cannot be cancelled. So each call runs on a separate thread or in
//! a child process. The caller abandons the call when the timeout expires. These calls do not use
//! Tokio's pool of blocking threads, because its size is limited and other pods need it.
//!
//! The pending requests of a hanging mount are aborted in only one case: while the node's teardown
//! waits for containers to exit.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use parking_lot::Mutex;
use skiff_util::panics::{Work, catch};
use tokio::time::timeout;

use super::mount_points::{mounts_below, outermost_mount_points};
use super::mounts::{in_host_namespace, make_mounts_private, unmount_and_remove_tree};
use super::run_blocking;

/// The time after which a file system that has not responded is considered to hang.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work` on a separate thread in the host's mount namespace. Fails with `TimedOut` after
/// `limit`. Calls with the same `path` run one at a time. So a hanging mount blocks only one
/// thread, no matter how often it is accessed.
pub(crate) async fn run_with_hang_timeout<T: Send + 'static>(
    path: &Path,
    limit: Duration,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_under_path_lock(path, limit, Box::new(work)).await
}

/// A blocking operation on a path. It is boxed, so that [`run_under_path_lock`] is compiled once
/// for each result type, and not once for each caller.
type PathOperation<T> = Box<dyn FnOnce(&Path) -> io::Result<T> + Send>;

async fn run_under_path_lock<T: Send + 'static>(
    path: &Path,
    limit: Duration,
    work: PathOperation<T>,
) -> io::Result<T> {
    let run = async {
        let path_guard = lock_for_path(path).lock_owned().await;
        let path = path.to_owned();
        let (done_tx, done_rx) = tokio::sync::oneshot::channel();
        std::thread::Builder::new().name("volume".into()).spawn(move || {
            let done = in_host_namespace(|| {
                let caught = catch(Work::Pod, || path.display().to_string(), || work(&path));
                caught.map_err(|bug| io::Error::other(bug.to_string()))?
            });
            drop(path_guard);
            // Sending fails if the caller has timed out or was dropped, which is harmless.
            let _ = done_tx.send(done);
        })?;
        done_rx.await.map_err(io::Error::other)?
    };
    timeout(limit, run).await.unwrap_or_else(|_| Err(timeout_error(path.display(), limit)))
}

fn lock_for_path(path: &Path) -> Arc<tokio::sync::Mutex<()>> {
    type PathLocks = HashMap<PathBuf, Arc<tokio::sync::Mutex<()>>>;
    static PATH_LOCKS: LazyLock<Mutex<PathLocks>> = LazyLock::new(Mutex::default);
    let mut locks = PATH_LOCKS.lock();
    // Forget the locks that no caller uses any more.
    locks.retain(|_, lock| Arc::strong_count(lock) > 1);
    locks.entry(path.to_owned()).or_default().clone()
}

fn timeout_error(who: impl std::fmt::Display, limit: Duration) -> io::Error {
    io::Error::new(
        ErrorKind::TimedOut,
        format!("{who} did not respond within {} s", limit.as_secs()),
    )
}

/// Fails if the mount at `path` hangs, is stale, or has lost its FUSE daemon.
pub(super) async fn check_mount_responds(path: &Path) -> io::Result<()> {
    // Use `statfs`, because a network file system always sends this call to its server instead of
    // answering from a cache.
    let read_stats = |path: &Path| match nix::sys::statvfs::statvfs(path) {
        Err(error @ (Errno::ESTALE | Errno::ENOTCONN)) => Err(io::Error::from(error)),
        _ => Ok(()),
    };
    run_with_hang_timeout(path, RESPONSE_TIMEOUT, read_stats).await
}

/// Runs a command in the host's mount namespace, and returns its standard output. Fails with
/// `NotFound` if the command is not installed. The process and its children are killed after
/// `limit`, or when the future is dropped.
pub(crate) async fn run_on_host(
    program: &str,
    args: &[impl AsRef<OsStr> + Sync],
    limit: Duration,
) -> io::Result<String> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = tokio::process::Command::new(program);
    command.args(args).env("PATH", path).env("LC_ALL", "C").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let runtime = tokio::runtime::Handle::current();
    let child = in_host_namespace(|| {
        let _entered = runtime.enter();
        command.spawn()
    })
    .map_err(|error| io::Error::new(error.kind(), format!("cannot run {program}: {error}")))?;
    let mut group = KillOnDrop(child.id().map(|id| Pid::from_raw(id.cast_signed())));
    let output = timeout(limit, child.wait_with_output()).await;
    let output = output.map_err(|_| timeout_error(program, limit))??;
    group.0.take();
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
    let message = String::from_utf8_lossy(message).split_whitespace().collect::<Vec<_>>().join(" ");
    Err(io::Error::other(format!("{program} failed ({}): {message}", output.status)))
}

/// Kills a process group when this value is dropped, unless the group's ID was taken out before.
struct KillOnDrop(Option<Pid>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore errors, because the processes may have exited already.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Unmounts everything in `dir` and removes the directory. Unlike [`unmount_and_remove_tree`], this
/// function is safe for a directory that contains network mounts, which may hang.
pub(crate) async fn detach_and_remove_tree(dir: &Path) -> io::Result<()> {
    detach_mounts(dir).await?;
    let dir = dir.to_owned();
    run_blocking(move || unmount_and_remove_tree(&dir)).await
}

/// Tries to unmount everything at and below `dir`. Each unmount runs in a child process.
///
/// The last unmount of a network file system waits for its server. This is true even for a lazy
/// unmount, after the mount has disappeared from the directory tree. If a thread waited there, it
/// could keep Skiff from exiting.
pub(super) async fn detach_mounts(dir: &Path) -> io::Result<()> {
    let searched = dir.to_owned();
    let find = move || {
        let points = outermost_mount_points(&searched)?;
        points.iter().try_for_each(|point| make_mounts_private(point))?;
        Ok(points)
    };
    let detach = |point: PathBuf| async move {
        // The flags request a lazy unmount (`-l`) without a helper binary (`-i`) and without
        // resolving the path (`-c`).
        let args = [OsStr::new("-lic"), point.as_os_str()];
        if let Err(error) = run_on_host("umount", &args, RESPONSE_TIMEOUT).await {
            tracing::debug!(%error, ?point, "umount did not confirm that the mount was removed");
        }
    };
    let points = run_blocking(move || in_host_namespace(find)).await?;
    futures::future::join_all(points.into_iter().map(detach)).await;
    Ok(())
}

/// Awaits `work`. Meanwhile, looks for mounts below `dir` whose file server does not respond.
/// Aborts the pending requests to those servers.
///
/// This is needed because a killed process exits only after its writes have finished. Data that the
/// server has not received yet is lost.
pub(crate) async fn run_while_aborting_hung_mounts<T>(
    dir: &Path,
    work: impl Future<Output = T>,
) -> T {
    let abort = |(point, _): (PathBuf, String)| async move {
        if check_mount_responds(&point)
            .await
            .is_err_and(|error| error.kind() == ErrorKind::TimedOut)
        {
            tracing::warn!(
                ?point,
                "the volume's server does not respond, so Skiff aborts the pending requests to it"
            );
            let force = move || {
                // A forced unmount aborts the requests that are waiting for the file server. Keep a
                // file descriptor open on the mount, so that the unmount itself fails. The mount
                // then remains, and new requests can be aborted in the same way.
                let flags = nix::fcntl::OFlag::O_PATH | nix::fcntl::OFlag::O_CLOEXEC;
                let _held = nix::fcntl::open(&point, flags, nix::sys::stat::Mode::empty())?;
                Ok(umount2(&point, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW)?)
            };
            let _busy = run_blocking(move || in_host_namespace(force)).await;
        }
    };
    let mut work = std::pin::pin!(work);
    loop {
        let round = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let points = in_host_namespace(|| mounts_below(dir)).unwrap_or_default();
            futures::future::join_all(points.into_iter().map(abort)).await;
        };
        tokio::select! {
            done = &mut work => return done,
            () = round => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::volume::mounts::{ensure_mount, is_mounted};

    const SHORT: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn a_hanging_path_takes_one_thread_and_delays_no_other() {
        let (go_tx, go_rx) = std::sync::mpsc::channel::<()>();
        let hung = Path::new("/hung");
        let other = Path::new("/other");
        let first = run_with_hang_timeout(hung, SHORT, move |_| Ok(go_rx.recv().is_ok())).await;
        assert_eq!(first.unwrap_err().kind(), ErrorKind::TimedOut);
        assert!(run_with_hang_timeout(hung, SHORT, |_| Ok(())).await.is_err());
        run_with_hang_timeout(other, Duration::MAX, |_| Ok(())).await.unwrap();
        drop(go_tx);
        run_with_hang_timeout(hung, Duration::MAX, |_| Ok(())).await.unwrap();
    }

    #[tokio::test]
    async fn programs_report_output_failure_and_silence() {
        for (script, limit, expected) in [
            ("echo a", Duration::MAX, Ok("a\n")),
            ("echo no >&2; exit 32", Duration::MAX, Err("sh failed (exit status: 32): no")),
            ("sleep 600", SHORT, Err("sh did not respond within 0 s")),
        ] {
            let ran = run_on_host("sh", &["-c", script], limit).await;
            let ran = ran.map_err(|error| error.to_string());
            assert_eq!(ran.as_deref().map_err(String::as_str), expected);
        }
    }

    #[tokio::test]
    async fn a_mount_that_never_answers_is_found_and_removed() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let pod = dir.path().join("pod");
        let point = dir.path().join("pod/volume");
        std::fs::create_dir_all(&point).unwrap();
        let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", fuse.as_raw_fd());
        ensure_mount(&point, "fuse", &options).unwrap();
        let stat_result =
            run_with_hang_timeout(&point, SHORT, |path| Ok(rustix::fs::statvfs(path).is_ok()))
                .await;
        assert_eq!(stat_result.unwrap_err().kind(), ErrorKind::TimedOut);
        assert!(is_mounted(&point).await.unwrap());
        skiff_util::files::tree::walk(&pod, |_| Ok(false), |_, _| Ok(())).unwrap();
        detach_and_remove_tree(&pod).await.unwrap();
        assert!(!pod.exists());
    }
}
