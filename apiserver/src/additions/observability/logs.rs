//! Limits the size of the container logs that traces read. Also limits how often a watched trace
//! reads these logs.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use skiff_diagnosis::cluster::{Cluster, Key};
use skiff_diagnosis::kind::Kind;
use tokio::time::Instant;

use super::PACKET_POLL_PERIOD;

/// The URL query that selects the part of a log that an agent sends. `limitBytes` would cut off the
/// end of the log, which matters most. So this limit is high, and [`LogTail`] drops the excess
/// instead.
pub(super) const LOG_QUERY: &str = "tailLines=200&limitBytes=4194304";
/// The maximum number of bytes that are kept of one log line.
const MAX_LINE_BYTES: usize = 1000;
/// The maximum number of bytes that are kept of a whole log.
const MAX_TAIL_BYTES: usize = 32 << 10;
/// The longest pause between the first two reads of a log.
const MAX_FIRST_PAUSE: Duration = Duration::from_secs(60);

/// The last part of a container's log, in which long lines are truncated.
#[derive(Default)]
pub(super) struct LogTail {
    bytes: Vec<u8>,
    column: usize,
}

impl LogTail {
    pub(super) fn push(&mut self, chunk: &[u8]) {
        for &byte in chunk {
            self.column = if byte == b'\n' { 0 } else { self.column + 1 };
            if self.column <= MAX_LINE_BYTES {
                self.bytes.push(byte);
            }
        }
        self.bytes.drain(..self.bytes.len().saturating_sub(MAX_TAIL_BYTES));
    }

    pub(super) fn to_text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

/// Identifies a log by the pod's name, the container's name and a flag. The flag says whether the
/// log is from the container's previous run.
pub(super) type LogId = (String, String, bool);
/// The last part of each log, by pod name and container name.
type LogTails = BTreeMap<(String, String), String>;

/// Decides when to read each container log for a trace that a client is watching. Such a trace
/// polls the nodes repeatedly, and each poll reads only some of the logs.
///
/// A log is read when its pod changes. However, no object changes when a waiting container prints
/// more output. So a log is read again if it may still grow or did not arrive. Each read costs
/// a request to Docker, and programs report most mistakes when they start. So the first pause is as
/// long as the container has run, and each further pause is three times as long.
#[derive(Default)]
pub(super) struct LogReadSchedule(HashMap<(String, String), LastLogRead>);

/// What the schedule must know about the container of a log.
#[derive(Clone, Copy)]
pub(super) struct LogWriter {
    pod_revision: Option<u64>,
    /// Zero if the container is not running.
    uptime: Duration,
}

impl LogWriter {
    pub(super) fn find(cluster: &Cluster, namespace: &str, (pod, container, _): &LogId) -> Self {
        let pod = Key::new(Kind::Pod, namespace, pod);
        let started_at = cluster.running_since(&pod, container);
        let uptime = started_at.map(|time| jiff::Timestamp::now().duration_since(time));
        let uptime = uptime.and_then(|uptime| uptime.try_into().ok()).unwrap_or_default();
        Self { pod_revision: cluster.revision(&pod), uptime }
    }
}

struct LastLogRead {
    /// The pod's revision when its log was last read.
    revision: Option<u64>,
    time: Instant,
    pause: Duration,
    is_in_this_round: bool,
}

impl LastLogRead {
    /// Whether it is time to read this log again. Logs are read only when the nodes are polled. The
    /// pause therefore counts as over if less than half of a polling interval remains.
    fn is_pause_over(&self) -> bool {
        self.time.elapsed().saturating_add(PACKET_POLL_PERIOD / 2) >= self.pause
    }
}

impl LogReadSchedule {
    /// Chooses which of the `wanted` container logs the next poll of the nodes must read. Records
    /// these logs as read.
    pub(super) fn choose_logs_to_read(
        &mut self,
        wanted: &[LogId],
        find_writer: &dyn Fn(&LogId) -> LogWriter,
        known: &LogTails,
    ) -> Vec<LogId> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut chosen = Vec::new();
        for log @ (pod, container, previous) in wanted {
            let name = (pod.clone(), container.clone());
            let LogWriter { pod_revision: revision, uptime } = find_writer(log);
            let is_final = *previous && known.contains_key(&name);
            let read_now = |pause| LastLogRead {
                revision,
                time: Instant::now(),
                pause,
                is_in_this_round: true,
            };
            let read = match earlier.remove(&name).filter(|last| last.revision == revision) {
                None => read_now(uptime.clamp(PACKET_POLL_PERIOD, MAX_FIRST_PAUSE)),
                Some(last) if !is_final && last.is_pause_over() => {
                    read_now(last.pause.saturating_mul(3))
                }
                Some(last) => LastLogRead { is_in_this_round: false, ..last },
            };
            if read.is_in_this_round {
                chosen.push(log.clone());
            }
            self.0.insert(name, read);
        }
        chosen
    }

    /// Returns the logs in `known` that are still wanted. Leaves out a log if the current poll has
    /// tried to read it again. `known` contains the container logs from earlier polls of the nodes.
    pub(super) fn logs_to_carry_over(&self, mut known: LogTails) -> LogTails {
        known.retain(|name, _| self.0.get(name).is_some_and(|last| !last.is_in_this_round));
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_hides_no_other() {
        let mut tail = LogTail::default();
        for chunk in
            ["old\n".repeat(MAX_TAIL_BYTES), "error\n".into(), "x".repeat(1 << 20), "\nend".into()]
        {
            tail.push(chunk.as_bytes());
        }
        let text = tail.to_text();
        assert_eq!(text.len(), MAX_TAIL_BYTES);
        assert!(text.ends_with(&format!("old\nerror\n{}\nend", "x".repeat(MAX_LINE_BYTES))));
    }

    fn wanted_and_known_logs(pods: &[&str], previous: bool) -> (Vec<LogId>, LogTails) {
        let names = pods.iter().map(|pod| ((*pod).to_owned(), "c".to_owned()));
        let wanted = names.clone().map(|(pod, container)| (pod, container, previous)).collect();
        (wanted, names.map(|name| (name, String::new())).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_log_that_may_grow_is_read_again_and_ever_more_rarely() {
        for (previous, uptime_seconds, expected) in [
            (true, 0, vec![0]),
            (false, 0, vec![0, 3, 12, 39]),
            (false, 12, vec![0, 12, 48]),
            (false, 9000, vec![0, 60]),
        ] {
            let uptime = Duration::from_secs(uptime_seconds);
            let writer = LogWriter { pod_revision: Some(1), uptime };
            let (wanted, known) = wanted_and_known_logs(&["a"], previous);
            let mut schedule = LogReadSchedule::default();
            let mut reads = Vec::new();
            for second in (0..100).step_by(3) {
                if !schedule.choose_logs_to_read(&wanted, &|_| writer, &known).is_empty() {
                    reads.push(second);
                }
                tokio::time::advance(PACKET_POLL_PERIOD).await;
            }
            assert_eq!(reads, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_one_pod_leaves_the_logs_of_the_others() {
        let (wanted, known) = wanted_and_known_logs(&["a", "b", "c"], false);
        let mut schedule = LogReadSchedule::default();
        let writer = |revision| LogWriter { pod_revision: Some(revision), uptime: Duration::ZERO };
        assert_eq!(schedule.choose_logs_to_read(&wanted, &|_| writer(1), &LogTails::new()), wanted);
        let changed = |(pod, ..): &LogId| writer(if pod == "a" { 2 } else { 1 });
        assert_eq!(schedule.choose_logs_to_read(&wanted[..2], &changed, &known), wanted[..1]);
        assert_eq!(schedule.logs_to_carry_over(known), wanted_and_known_logs(&["b"], false).1);
    }
}
