//! Generates the same load for Skiff's store and for etcd. Each client sends its next call as soon
//! as the previous response arrives. Watchers count the events that the clients' writes cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use skiff_bench::process;
use skiff_bench::report::mebibytes;
use tokio::task::JoinSet;

/// The length of each value that the clients write, in bytes.
const VALUE_BYTES: usize = 256;

/// The number of different keys that the clients write and read.
const KEYS: usize = 10_000;

/// The number of concurrent clients that write all keys once, before reads are measured.
const PREFILL_CLIENTS: usize = 200;

/// The time within which each watcher must report the last write after the clients have stopped.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The prefix of all keys that the benchmark uses.
pub(crate) const PREFIX: &str = "/registry/bench/";

/// The type of calls that the clients send to the store.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, clap::ValueEnum,
)]
pub(crate) enum Work {
    /// Each call is a write that is synced to disk
    Writes,
    /// Each call is a linearizable read of one key.
    Reads,
    /// A quarter of the calls are writes and the rest are reads, while watchers follow the writes
    Mixed,
}

/// The settings of one measurement, which produces one row of the result table.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(crate) struct Row {
    pub(crate) work: Work,
    /// The number of members in the Raft group. The clients send all calls to the leader.
    pub(crate) members: usize,
    pub(crate) clients: usize,
    pub(crate) watchers: usize,
    pub(crate) seconds: u64,
}

/// The call rate, the latencies, the memory use and the disk writes of a store in one measurement.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Measured {
    pub(crate) per_second: f64,
    pub(crate) p50_micros: f64,
    pub(crate) p99_micros: f64,
    /// The mean resident memory of the followers, in MiB. If the Raft group has only one member,
    /// this is the memory of that member.
    pub(crate) rss_mib: f64,
    /// The bytes that a member wrote to disk for each client write, as the mean of all members. The
    /// value is `None` if the clients wrote nothing.
    pub(crate) disk_bytes_per_write: Option<f64>,
}

impl Measured {
    /// Combines the results of several rounds by taking the median of each field.
    pub(crate) fn median(rounds: &[Self]) -> Self {
        let median_of = |mut values: Vec<f64>| {
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied()
        };
        let median_of_field = |field: fn(&Self) -> f64| {
            median_of(rounds.iter().map(field).collect()).unwrap_or(f64::NAN)
        };
        Self {
            per_second: median_of_field(|round| round.per_second),
            p50_micros: median_of_field(|round| round.p50_micros),
            p99_micros: median_of_field(|round| round.p99_micros),
            rss_mib: median_of_field(|round| round.rss_mib),
            disk_bytes_per_write: median_of(
                rounds.iter().filter_map(|round| round.disk_bytes_per_write).collect(),
            ),
        }
    }
}

/// A client of the measured store, which is either Skiff's store or etcd.
pub(crate) trait Client: Clone + Send + 'static {
    /// The type of the watches that this client opens.
    type Watch: Watch;

    /// Writes `value` under `key`, and returns when the store has saved the write on disk.
    fn write(
        &mut self,
        key: String,
        value: Vec<u8>,
    ) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Reads `key`, which must exist. The read is linearizable, which means that it sees all
    /// completed writes.
    fn read(&mut self, key: String) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Opens a watch that reports all future changes of the benchmark's keys.
    fn watch(&mut self) -> impl Future<Output = anyhow::Result<Self::Watch>> + Send;
}

/// An open watch that reports the changes of all keys that the benchmark uses.
pub(crate) trait Watch: Send + 'static {
    /// Waits for the next batch of events, and returns the number of events in the batch.
    fn next(&mut self) -> impl Future<Output = anyhow::Result<u64>> + Send;
}

/// Measures the workload that `row` describes. `pids` contains the process IDs of the Raft group's
/// members, and the leader must be first.
pub(crate) async fn measure_workload<C: Client>(
    clients: Vec<C>,
    row: Row,
    pids: &[u32],
) -> anyhow::Result<Measured> {
    if row.work != Work::Writes {
        write_all_keys(&clients).await?;
    }
    let mut watches = Vec::new();
    for client in clients.iter().cycle().take(row.watchers) {
        watches.push(client.clone().watch().await?);
    }
    let written = Arc::new(AtomicU64::new(0));
    // The watchers learn how many events to expect only after the clients have stopped.
    let (expected_events_tx, expected_events_rx) = tokio::sync::watch::channel(u64::MAX);
    let mut watchers = JoinSet::new();
    for watch in watches {
        watchers.spawn(verify_event_count(watch, expected_events_rx.clone()));
    }
    let before = mean_bytes_written(pids)?;
    let mut measured = run_clients(clients, row, &written).await?;
    let written = written.load(Ordering::Relaxed);
    // Measure the memory of the followers. A group of one has no followers, so use its leader.
    let memory_pids = if pids.len() > 1 { &pids[1..] } else { pids };
    measured.rss_mib =
        mean_over_processes(memory_pids, |pid| process::resident(pid).map(mebibytes))?;
    if written > 0 {
        measured.disk_bytes_per_write = Some((mean_bytes_written(pids)? - before) / written as f64);
    }
    expected_events_tx.send_replace(written);
    let all_watchers = async {
        while let Some(watcher) = watchers.join_next().await {
            watcher??;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(WATCH_TIMEOUT, all_watchers)
        .await
        .context("a watch did not report all writes before the timeout")??;
    Ok(measured)
}

fn mean_over_processes(pids: &[u32], value: fn(u32) -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    let values = pids.iter().map(|pid| value(*pid)).collect::<anyhow::Result<Vec<_>>>()?;
    Ok(values.iter().sum::<f64>() / values.len() as f64)
}

fn mean_bytes_written(pids: &[u32]) -> anyhow::Result<f64> {
    mean_over_processes(pids, |pid| process::written(pid).map(|bytes| bytes as f64))
}

fn key_for_number(number: usize) -> String {
    format!("{PREFIX}{:08}", number % KEYS)
}

fn filler_value() -> Vec<u8> {
    vec![b'v'; VALUE_BYTES]
}

/// Writes every key once, so that the clients can read the keys afterwards.
async fn write_all_keys<C: Client>(clients: &[C]) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    for (number, mut client) in clients.iter().cycle().take(PREFILL_CLIENTS).cloned().enumerate() {
        tasks.spawn(async move {
            for key_number in (number..KEYS).step_by(PREFILL_CLIENTS) {
                client.write(key_for_number(key_number), filler_value()).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(task) = tasks.join_next().await {
        task??;
    }
    Ok(())
}

/// Counts the events of a watch until their number reaches the number of writes, which
/// `expected_events_rx` delivers. Fails if the watch reports too many events.
async fn verify_event_count(
    mut watch: impl Watch,
    mut expected_events_rx: tokio::sync::watch::Receiver<u64>,
) -> anyhow::Result<()> {
    let mut seen = 0;
    while seen < *expected_events_rx.borrow_and_update() {
        tokio::select! {
            events = watch.next() => seen += events?,
            changed = expected_events_rx.changed() => changed?,
        }
    }
    let expected = *expected_events_rx.borrow();
    anyhow::ensure!(
        seen == expected,
        "a watch reported {seen} events, but the clients made {expected} writes"
    );
    Ok(())
}

/// Lets all clients send calls for `row.seconds`, and returns the call rate and the latencies. A
/// warm-up comes first, which lasts a tenth of that time and is not measured.
async fn run_clients<C: Client>(
    clients: Vec<C>,
    row: Row,
    written: &Arc<AtomicU64>,
) -> anyhow::Result<Measured> {
    let duration = Duration::from_secs(row.seconds);
    let begin = Instant::now() + duration / 10;
    let end = begin + duration;
    let count = clients.len();
    let mut tasks = JoinSet::new();
    for (number, mut client) in clients.into_iter().enumerate() {
        let written = written.clone();
        tasks.spawn(async move {
            let mut micros: Vec<u32> = Vec::new();
            for call_number in 0.. {
                let sent = Instant::now();
                if sent >= end {
                    break;
                }
                let key = key_for_number(call_number * count + number);
                let is_write = match row.work {
                    Work::Writes => true,
                    Work::Reads => false,
                    Work::Mixed => (call_number + number) % 4 == 0,
                };
                if is_write {
                    client.write(key, filler_value()).await?;
                    written.fetch_add(1, Ordering::Relaxed);
                } else {
                    client.read(key).await?;
                }
                if sent >= begin {
                    micros.push(sent.elapsed().as_micros().min(u128::from(u32::MAX)) as u32);
                }
            }
            anyhow::Ok(micros)
        });
    }
    let mut micros = Vec::new();
    while let Some(task) = tasks.join_next().await {
        micros.extend(task??);
    }
    micros.sort_unstable();
    let percentile = |fraction: f64| {
        let index = (micros.len() as f64 * fraction) as usize;
        let last_index = micros.len().saturating_sub(1);
        micros.get(index.min(last_index)).copied().map_or(f64::NAN, f64::from)
    };
    Ok(Measured {
        per_second: micros.len() as f64 / duration.as_secs_f64(),
        p50_micros: percentile(0.5),
        p99_micros: percentile(0.99),
        ..Measured::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake watch that reports batches with the given numbers of events, and then waits forever.
    struct ScriptedWatch(Vec<u64>);

    impl Watch for ScriptedWatch {
        async fn next(&mut self) -> anyhow::Result<u64> {
            match self.0.pop() {
                Some(events) => Ok(events),
                None => std::future::pending().await,
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watchers_count_each_write_once() {
        for (batch_sizes, expected) in
            [(vec![2, 3], true), (vec![2, 2], false), (vec![3, 3], false)]
        {
            let (_expected_events_tx, expected_events_rx) = tokio::sync::watch::channel(5);
            let verification =
                verify_event_count(ScriptedWatch(batch_sizes.clone()), expected_events_rx);
            let result = tokio::time::timeout(WATCH_TIMEOUT, verification).await;
            assert_eq!(result.is_ok_and(|counted| counted.is_ok()), expected, "{batch_sizes:?}");
        }
    }

    #[test]
    fn the_median_ignores_missing_values() {
        let measured = |per_second, disk_bytes_per_write| Measured {
            per_second,
            disk_bytes_per_write,
            ..Measured::default()
        };
        let rounds = [measured(3.0, None), measured(1.0, None), measured(2.0, None)];
        let median = Measured::median(&rounds);
        assert_eq!((median.per_second, median.disk_bytes_per_write), (2.0, None));
        assert_eq!(Measured::median(&[measured(1.0, Some(4.0))]).disk_bytes_per_write, Some(4.0));
    }
}
