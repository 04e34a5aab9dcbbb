//! Measures the CPU time, memory and disk writes of a process. The values come from Linux's `/proc`
//! file system, which proc(5) describes.

use std::process::{Child, Command};
use std::time::Duration;

use anyhow::Context;

/// A child process that is killed when this value is dropped.
pub struct Process(pub Child);

impl Process {
    /// Starts `command` as a child process.
    pub fn start(command: &mut Command) -> anyhow::Result<Self> {
        command
            .spawn()
            .map(Self)
            .with_context(|| format!("cannot start {:?}", command.get_program()))
    }

    /// Returns the CPU time that the running threads of this process have used, in microseconds.
    /// See [`cpu_micros`].
    pub fn cpu_micros(&self) -> anyhow::Result<f64> {
        cpu_micros(self.0.id())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the CPU time of a process in microseconds. Threads that have exited are not counted.
///
/// The value comes from the counters of the kernel's scheduler, so it is precise enough for
/// measurements that last only a few clock ticks.
pub fn cpu_micros(pid: u32) -> anyhow::Result<f64> {
    let mut nanos = 0.0;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let counters = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        nanos += counters.split(' ').next().unwrap_or_default().parse::<f64>()?;
    }
    Ok(nanos / 1e3)
}

/// Returns the CPU time that a process has used so far.
pub fn cpu(pid: u32) -> anyhow::Result<Duration> {
    sum_cpu_time_fields(pid, 2)
}

/// Returns the CPU time that a process has used, including the time of its child processes that
/// have exited.
pub fn cpu_with_children(pid: u32) -> anyhow::Result<Duration> {
    sum_cpu_time_fields(pid, 4)
}

/// Adds up the first `count` CPU times in `/proc/PID/stat`. These fields are `utime`, `stime`,
/// `cutime` and `cstime`, in this order.
fn sum_cpu_time_fields(pid: u32, count: usize) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The second field is the process name in parentheses, which may contain spaces. So only the
    // text after the name is split. The CPU times start at the 14th field, which gets index 11.
    let name_end = stat.rfind(')').context("/proc/PID/stat contains no process name")?;
    let fields: Vec<&str> = stat[name_end + 2..].split(' ').collect();
    let cpu_times = &fields[11..][..count];
    let ticks = cpu_times.iter().map(|field| field.parse::<u64>()).sum::<Result<u64, _>>()?;
    let per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)?
        .context("the system does not report its number of clock ticks per second")?;
    Ok(Duration::from_secs_f64(ticks as f64 / per_second as f64))
}

/// Returns the number of bytes that a process has written to disk.
pub fn written(pid: u32) -> anyhow::Result<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))
        .context("/proc/PID/io has no line `write_bytes`")?;
    Ok(line.trim().parse()?)
}

/// Returns the resident memory (RSS) of a process, in bytes.
pub fn resident(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "Rss")
}

/// Returns one memory statistic of a process, in bytes. `entry` is a name in
/// `/proc/PID/smaps_rollup`, such as `Private_Dirty`.
pub fn memory(pid: u32, entry: &str) -> anyhow::Result<u64> {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = rollup
        .lines()
        .find(|line| line.starts_with(&format!("{entry}:")))
        .context("/proc/PID/smaps_rollup does not contain the requested memory statistic")?;
    let kibibytes: u64 = line
        .split_whitespace()
        .nth(1)
        .context("the memory statistic in /proc/PID/smaps_rollup has no value")?
        .parse()?;
    Ok(kibibytes * 1024)
}
