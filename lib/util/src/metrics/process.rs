//! Collects the Prometheus metrics of a master's or an agent's own process. Examples are its memory
//! use, CPU time and version.

use std::time::Duration;

use crate::metrics::Family;

/// Returns the metric that reports the Kubernetes version, such as `v1.35.0`. Prometheus rules use
/// it to compare the versions of components.
pub fn build_info(version: &str) -> Family {
    let mut parts = version.trim_start_matches('v').split('.');
    let major = parts.next().unwrap_or_default();
    let minor = parts.next().unwrap_or_default();
    Family::gauge("kubernetes_build_info", "The version of Kubernetes. Always 1.")
        .with(&[("git_version", version), ("major", major), ("minor", minor)], 1)
}

/// Reads the `process_…` metrics from `/proc`. Metrics that `/proc` does not provide are left out.
pub fn process() -> Vec<Family> {
    let mut families = Vec::new();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    let status_field = |name: &str| -> Option<u64> {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
    };
    if let Some(kib) = status_field("VmRSS:") {
        families.push(
            Family::gauge("process_resident_memory_bytes", "Resident memory.")
                .with(&[], kib * 1024),
        );
    }
    if let Some(threads) = status_field("Threads:") {
        families.push(Family::gauge("process_threads", "Threads.").with(&[], threads));
    }
    // In `/proc/self/stat`, the user time and the system time are the 14th and 15th fields. The
    // second field is the process name, which may contain spaces, so counting starts after that
    // field. The times are in ticks of 1/100 second.
    let stat = read("/proc/self/stat");
    let fields_after_name = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let cpu_times = fields_after_name.split_whitespace().skip(11).take(2);
    let ticks: u64 = cpu_times.filter_map(|field| field.parse::<u64>().ok()).sum();
    if ticks > 0 {
        let seconds = Duration::from_millis(ticks * 10).as_secs_f64();
        families.push(
            Family::counter("process_cpu_seconds_total", "User and system time.")
                .with(&[], seconds),
        );
    }
    // The 22nd field is the process's start time, in ticks since the machine booted.
    let start_ticks =
        fields_after_name.split_whitespace().nth(19).and_then(|field| field.parse::<u64>().ok());
    let machine_stat = read("/proc/stat");
    let boot_time =
        machine_stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    if let Some((start_ticks, boot_time)) = start_ticks.zip(boot_time) {
        let family = Family::gauge("process_start_time_seconds", "Start, as Unix time.");
        families.push(family.with(&[], boot_time + start_ticks / 100));
    }
    if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
        families.push(Family::gauge("process_open_fds", "Open files.").with(&[], entries.count()));
    }
    families
}
