//! Starts and stops the Skiff processes of a lab. A process runs detached in a network namespace,
//! and later commands find it through a pid file.
//!
//! The kernel reuses process ids, so the pid file also contains the start time of the process.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setsid};

use crate::netns;

/// The interval between checks whether a stopping process has exited. Processes are polled only
/// while they are being stopped.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates a command that runs in a namespace.
pub fn command(namespace: &str, program: &Path) -> io::Result<Command> {
    let namespace = File::open(netns::path(namespace))?;
    let mut command = Command::new(program);
    // SAFETY: between fork and exec, the closure calls only setns, which is a plain system call.
    unsafe {
        command
            .pre_exec(move || setns(&namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from));
    }
    Ok(command)
}

/// Starts `command` detached from this process and its terminal. Appends its
/// output to the private file `log` and writes `pid_file`.
pub fn start(mut command: Command, log: &Path, pid_file: &Path) -> io::Result<u32> {
    let log = File::options().create(true).append(true).mode(0o600).open(log)?;
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    // SAFETY: between fork and exec, the closure calls only setsid, which is a plain system call.
    unsafe {
        command.pre_exec(|| setsid().map(drop).map_err(io::Error::from));
    }
    let child = command.spawn()?;
    let pid = child.id();
    let started = start_time(pid).unwrap_or_default();
    fs::write(pid_file, format!("{pid} {started}\n"))?;
    Ok(pid)
}

/// Returns the process id in `pid_file`, or `None` if that process is not running.
pub fn running(pid_file: &Path) -> Option<u32> {
    let content = fs::read_to_string(pid_file).ok()?;
    let (pid, started) = content.trim().split_once(' ')?;
    let pid = pid.parse().ok()?;
    (start_time(pid)?.to_string() == started).then_some(pid)
}

/// Returns whether the process `pid` was started without the environment variable `name`. Returns
/// false if the process has exited.
pub(crate) fn lacks_variable(pid: u32, name: &str) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let prefix = format!("{name}=");
    let mut entries = environment.split(|byte| *byte == 0);
    !environment.is_empty() && !entries.any(|entry| entry.starts_with(prefix.as_bytes()))
}

/// Kills the process in `pid_file` with SIGKILL, and waits until it has exited.
pub fn kill_now(pid_file: &Path) -> io::Result<()> {
    signal_and_wait(pid_file, Signal::SIGKILL, Duration::from_secs(10)).map(drop)
}

/// Stops the process in `pid_file` with SIGTERM. Kills the process if it has not exited after
/// `grace`.
pub(crate) fn stop(pid_file: &Path, grace: Duration) -> io::Result<()> {
    let has_exited = signal_and_wait(pid_file, Signal::SIGTERM, grace)?;
    if has_exited { Ok(()) } else { kill_now(pid_file) }
}

/// Pauses the process that `pid_file` refers to with SIGSTOP. Then waits until all its threads have
/// stopped, so that no thread is still writing to a file.
pub(crate) fn suspend_process(pid_file: &Path) -> io::Result<()> {
    send_signal(pid_file, Signal::SIGSTOP)?;
    let is_active = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Some(pid) = running(pid_file)
        && fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().any(is_active)
    {
        if Instant::now() > deadline {
            return Err(io::Error::other(format!(
                "process {pid} did not pause within 30 seconds, because it hangs in a system call"
            )));
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

/// Resumes a suspended process.
pub(crate) fn resume_process(pid_file: &Path) -> io::Result<()> {
    send_signal(pid_file, Signal::SIGCONT)
}

fn send_signal(pid_file: &Path, signal: Signal) -> io::Result<()> {
    let Some(pid) = running(pid_file) else { return Ok(()) };
    match kill(Pid::from_raw(pid.cast_signed()), signal) {
        // `ESRCH` means that the process has just exited.
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Sends a signal, and waits up to `grace` for the process to exit. Returns whether the process has
/// exited. If so, the pid file is removed.
fn signal_and_wait(pid_file: &Path, signal: Signal, grace: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + grace;
    send_signal(pid_file, signal)?;
    while let Some(pid) = running(pid_file) {
        if Instant::now() > deadline {
            return Ok(false);
        }
        reap_child(pid);
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    match fs::remove_file(pid_file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(true),
    }
}

/// Reaps a child of this process, so that the child does not remain a zombie. The call fails if an
/// earlier `skiff` command started the process, and that error is ignored.
fn reap_child(pid: u32) {
    use nix::sys::wait::{WaitPidFlag, waitpid};
    let _ = waitpid(Pid::from_raw(pid.cast_signed()), Some(WaitPidFlag::WNOHANG));
}

/// Returns the start time of a running process, in clock ticks since boot. This is field 22 of
/// `/proc/PID/stat` (see proc(5)). Returns `None` if the process has exited, even if it is still a
/// zombie.
///
/// The kernel shows a killed process as a zombie as soon as its first thread has exited. But the
/// process keeps its files, ports and locks until its last thread has exited. So a zombie that
/// still has more than one thread counts as running.
pub(crate) fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the process's name in parentheses. The name itself may contain spaces and
    // parentheses.
    let after_name = &stat[stat.rfind(')')? + 2..];
    let fields: Vec<&str> = after_name.split(' ').collect();
    let field = |number: usize| fields.get(number - 3).copied();
    let threads: u64 = field(20)?.parse().ok()?;
    let has_exited = matches!(field(3)?, "Z" | "X") && threads <= 1;
    if has_exited {
        return None;
    }
    field(22)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::{PYTHON, scaled, skipped};

    use super::*;

    #[test]
    fn processes_are_found_by_id_and_start_time() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        assert_eq!(running(&pid_file), None);
        let mut sleeper = Command::new("sleep");
        sleeper.arg("60");
        let pid = start(sleeper, &dir.path().join("log"), &pid_file).unwrap();
        assert_eq!(running(&pid_file), Some(pid));

        assert!(!lacks_variable(std::process::id(), "PATH"));
        assert!(lacks_variable(std::process::id(), "PAT"));

        // A process with the same id but another start time must not count as running.
        let original_content = fs::read_to_string(&pid_file).unwrap();
        fs::write(&pid_file, format!("{pid} 1\n")).unwrap();
        assert_eq!(running(&pid_file), None);
        fs::write(&pid_file, original_content).unwrap();

        stop(&pid_file, Duration::from_secs(5)).unwrap();
        assert_eq!(running(&pid_file), None);
        stop(&pid_file, Duration::from_secs(5)).unwrap();
    }

    #[test]
    fn a_process_without_its_first_thread_still_runs() {
        if skipped(PYTHON) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let mut headless = Command::new("python3");
        headless.arg("-c").arg(
            "import ctypes, threading, time\n\
             threading.Thread(target=time.sleep, args=(60,)).start()\n\
             ctypes.CDLL(None).pthread_exit(None)",
        );
        let log = dir.path().join("log");
        let pid = start(headless, &log, &pid_file).unwrap();
        let is_zombie = || {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
            stat.contains(") Z ")
        };
        let deadline = Instant::now() + scaled(Duration::from_secs(30));
        while !is_zombie() {
            assert!(Instant::now() < deadline, "{}", fs::read_to_string(&log).unwrap());
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        assert_eq!(running(&pid_file), Some(pid));
        kill_now(&pid_file).unwrap();
        assert_eq!(running(&pid_file), None);
    }

    #[test]
    fn a_process_that_ignores_sigterm_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("pid");
        let mut stubborn = Command::new("sh");
        stubborn.args(["-c", "trap '' TERM; echo deaf; while :; do sleep 0.1; done"]);
        start(stubborn, &dir.path().join("log"), &pid_file).unwrap();
        let deadline = Instant::now() + scaled(Duration::from_secs(30));
        while !fs::read_to_string(dir.path().join("log")).unwrap().contains("deaf") {
            assert!(Instant::now() < deadline, "the shell does not start");
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        stop(&pid_file, Duration::from_millis(200)).unwrap();
        assert_eq!(running(&pid_file), None);
    }
}
