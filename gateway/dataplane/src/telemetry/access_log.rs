//! Writes the access log, which has one line of JSON for each request, to standard output.
//!
//! A request only appends a record to a buffer. A separate thread formats and writes the records in
//! batches. This costs less, and a slow reader of the log delays no request. Query strings are left
//! out, because they often contain credentials.

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use http::StatusCode;
use http::header::USER_AGENT;
use parking_lot::Mutex;

use crate::message;
use crate::request::Request;
use crate::table::{Address, Endpoint, Source};

const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// The maximum total size of the access log records that wait to be written. Further records are
/// dropped, and a metric counts them.
const MAX_PENDING_BYTES: usize = 8 << 20;
/// The access log collects its records in buffers, and writes them in batches. An emptied buffer
/// keeps this much capacity, so that it rarely has to grow while a request adds its record.
const KEPT_BYTES: usize = 64 << 10;
/// The maximum length of one value in a log line. Longer values are truncated.
const MAX_VALUE_BYTES: usize = 1024;

pub(crate) struct AccessLog {
    pending: Arc<Mutex<AccessLogBatch>>,
    wake_tx: mpsc::SyncSender<()>,
    dropped: AtomicU64,
}

/// The data of a finished request, for its line in the access log.
pub(crate) struct AccessLogEntry<'a> {
    pub(crate) request: &'a Request,
    pub(crate) method: &'a http::Method,
    /// The address that the client connected to, if it is not the gateway's own address.
    pub(crate) destination: Option<SocketAddr>,
    pub(crate) source: Option<&'a Source>,
    pub(crate) endpoint: Option<&'a Endpoint>,
    pub(crate) status: StatusCode,
    pub(crate) reason: Option<&'a str>,
    pub(crate) sent_bytes: u64,
    pub(crate) elapsed: Duration,
}

#[derive(Default)]
struct AccessLogBatch {
    records: Vec<LogRecord>,
    /// The text values, such as host and path, of all access log records in this batch, joined into
    /// one string. The values are copied, because references to the originals would keep read
    /// buffers and old routing tables in memory.
    values: String,
}

struct LogRecord {
    time: SystemTime,
    client: IpAddr,
    destination: Option<SocketAddr>,
    status: StatusCode,
    sent_bytes: u64,
    elapsed: Duration,
    route_kind: Option<&'static str>,
    /// The endpoint's address. It is set only if the endpoint is not a pod.
    address: Option<Address>,
    /// The lengths of this record's text values in `AccessLogBatch::values`. They have the same
    /// order as the values in `AccessLog::record`.
    lengths: [u16; 10],
}

/// The formatted time and client address of the previous log line. Under load, the next line
/// usually has the same values and can reuse these strings.
#[derive(Default)]
struct PreviousLineCache {
    time: Option<(i64, String)>,
    client: Option<(IpAddr, String)>,
}

impl AccessLog {
    pub(crate) fn start() -> io::Result<Self> {
        let (wake_tx, wake_rx) = mpsc::sync_channel(1);
        let log = Self { pending: Arc::default(), wake_tx, dropped: 0.into() };
        let pending = log.pending.clone();
        std::thread::Builder::new().name("access-log".into()).spawn(move || {
            let mut spare = AccessLogBatch::default();
            for () in wake_rx {
                std::thread::sleep(BATCH_PERIOD);
                write_pending_records(&pending, &mut spare);
            }
        })?;
        Ok(log)
    }

    pub(crate) fn record(&self, entry: &AccessLogEntry<'_>) {
        let AccessLogEntry { request, source, endpoint, .. } = *entry;
        let values = [
            request.id.to_str().unwrap_or_default(),
            entry.method.as_str(),
            &request.host,
            request.target.path(),
            source.map_or("", |source| &source.namespace),
            source.map_or("", |source| &source.name),
            endpoint.map_or("", |endpoint| &endpoint.pod),
            request.user.as_deref().unwrap_or_default(),
            message::header_text(&request.head.headers, USER_AGENT).unwrap_or_default(),
            entry.reason.unwrap_or_default(),
        ];
        let mut batch = self.pending.lock();
        if batch.values.len() + size_of_val(&*batch.records) > MAX_PENDING_BYTES {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if batch.records.is_empty() {
            let _ = self.wake_tx.try_send(());
        }
        let record = LogRecord {
            time: SystemTime::now(),
            client: request.client,
            destination: entry.destination,
            status: entry.status,
            sent_bytes: entry.sent_bytes,
            elapsed: entry.elapsed,
            route_kind: source.map(|source| source.kind),
            address: endpoint
                .filter(|endpoint| endpoint.pod.is_empty())
                .map(|endpoint| endpoint.address.clone()),
            lengths: values.map(|value| batch.add_value(value)),
        };
        batch.records.push(record);
    }

    pub(crate) fn dropped_line_count(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub(crate) fn flush(&self) {
        write_pending_records(&self.pending, &mut AccessLogBatch::default());
    }
}

fn write_pending_records(pending: &Mutex<AccessLogBatch>, spare: &mut AccessLogBatch) {
    let mut stdout = io::stdout().lock();
    std::mem::swap(&mut *pending.lock(), spare);
    spare.drain_to(&mut stdout);
}

impl AccessLogBatch {
    /// Appends one text value of a log record to `self.values`, and truncates the value if it is
    /// too long. Returns the number of bytes that were appended.
    fn add_value(&mut self, value: &str) -> u16 {
        let value = &value[..value.floor_char_boundary(MAX_VALUE_BYTES)];
        self.values.push_str(value);
        value.len() as u16
    }

    /// Writes all records to `output`, and empties the batch. Each write contains only whole lines.
    /// If a write fails, its lines are lost.
    fn drain_to(&mut self, output: &mut impl Write) {
        let mut lines = Vec::new();
        let mut values = &self.values[..];
        let mut previous = PreviousLineCache::default();
        for record in self.records.drain(..) {
            record.write_line(&mut lines, &mut values, &mut previous);
            if lines.len() >= KEPT_BYTES {
                let _ = output.write_all(&lines);
                lines.clear();
            }
        }
        let _ = output.write_all(&lines);
        self.values.clear();
        self.values.shrink_to(KEPT_BYTES);
        self.records.shrink_to(KEPT_BYTES / size_of::<LogRecord>());
    }
}

impl LogRecord {
    /// Appends this access log record to `line` as JSON. `values` must start with this record's
    /// text values. It is advanced past them, so that it then starts with those of the next record.
    fn write_line(&self, line: &mut Vec<u8>, values: &mut &str, previous: &mut PreviousLineCache) {
        let [id, method, host, path, namespace, name, pod, user, agent, reason] =
            self.lengths.map(|length| {
                let (value, remaining) = values.split_at(length.into());
                *values = remaining;
                value
            });
        let time = jiff::Timestamp::try_from(self.time).unwrap_or_default();
        let start = cached_text_for_key(&mut previous.time, time.as_millisecond(), || {
            format!("{{\"time\":\"{time:.3}\"")
        });
        line.extend_from_slice(start.as_bytes());
        write_json_string_field(line, "id", id);
        write_json_string_field(
            line,
            "client",
            cached_text_for_key(&mut previous.client, self.client, || self.client.to_string()),
        );
        write_json_string_field(line, "method", method);
        write_json_string_field(line, "host", host);
        write_json_string_field(line, "path", path);
        let numbers = [
            ("status", self.status.as_u16().into()),
            ("bytes", self.sent_bytes),
            ("micros", self.elapsed.as_micros() as u64),
        ];
        for (name, number) in numbers {
            write_json_key(line, name);
            line.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        }
        if let Some(kind) = self.route_kind {
            write_json_string_field(line, "route", &[kind, " ", namespace, "/", name].concat());
        }
        if let Some(address) = &self.address {
            write_json_string_field(line, "endpoint", &address.to_string());
        }
        if let Some(destination) = self.destination {
            write_json_string_field(line, "destination", &destination.to_string());
        }
        write_json_string_field(line, "pod", pod);
        write_json_string_field(line, "user", user);
        write_json_string_field(line, "agent", agent);
        write_json_string_field(line, "reason", reason);
        line.extend_from_slice(b"}\n");
    }
}

fn cached_text_for_key<K: PartialEq>(
    last: &mut Option<(K, String)>,
    key: K,
    format: impl Fn() -> String,
) -> &str {
    last.take_if(|(known, _)| *known != key);
    &last.get_or_insert_with(|| (key, format())).1
}

fn write_json_key(line: &mut Vec<u8>, name: &str) {
    for piece in [",\"", name, "\":"] {
        line.extend_from_slice(piece.as_bytes());
    }
}

fn write_json_string_field(line: &mut Vec<u8>, name: &str, value: &str) {
    if !value.is_empty() {
        write_json_key(line, name);
        let _ = serde_json::to_writer(line, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_record(batch: &mut AccessLogBatch, path: &str, agent: &str) {
        let values =
            ["7", "GET", "shop.test", path, "default", "shop", "shop-0", "", agent, "late"];
        let record = LogRecord {
            time: SystemTime::UNIX_EPOCH + Duration::from_millis(1500),
            client: [10, 0, 0, 1].into(),
            destination: Some(([10, 0, 0, 2], 80).into()),
            status: StatusCode::GATEWAY_TIMEOUT,
            sent_bytes: 9,
            elapsed: Duration::from_micros(80),
            route_kind: Some("Ingress"),
            address: None,
            lengths: values.map(|value| batch.add_value(value)),
        };
        batch.records.push(record);
    }

    fn drain_to_string(batch: &mut AccessLogBatch) -> String {
        let mut output = Vec::new();
        batch.drain_to(&mut output);
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn a_clients_text_stays_within_its_field() {
        let mut batch = AccessLogBatch::default();
        add_record(&mut batch, "/a", "\"}\n");
        let expected = concat!(
            r#"{"time":"1970-01-01T00:00:01.500Z","id":"7","client":"10.0.0.1","method":"GET","#,
            r#""host":"shop.test","path":"/a","status":504,"bytes":9,"micros":80,"#,
            r#""route":"Ingress default/shop","destination":"10.0.0.2:80","#,
            r#""pod":"shop-0","agent":"\"}\n","reason":"late"}"#,
            "\n",
        );
        assert_eq!(drain_to_string(&mut batch), expected);
        assert_eq!(drain_to_string(&mut batch), "");
    }

    #[test]
    fn each_line_of_a_large_batch_has_its_own_values() {
        let mut batch = AccessLogBatch::default();
        let paths = Vec::from_iter((1..1000).map(|length| "€".repeat(length)));
        paths.iter().for_each(|path| add_record(&mut batch, path, "curl"));
        let output = drain_to_string(&mut batch);
        assert_eq!(output.lines().count(), paths.len());
        for (line, path) in output.lines().zip(&paths) {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(line["path"], path[..path.len().min(MAX_VALUE_BYTES / 3 * 3)]);
            assert_eq!(line["agent"], "curl");
        }
        assert!(batch.values.capacity() <= KEPT_BYTES);
    }
}
