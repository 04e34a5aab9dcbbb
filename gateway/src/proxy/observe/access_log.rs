//! The access log: one JSON line for each request, on standard output.
//!
//! A thread writes the lines in batches, so that a slow reader delays no
//! request. Queries are left out, because they often hold credentials.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;

use crate::message;
use crate::proxy::exchange::Exchange;

const BATCH_PERIOD: Duration = Duration::from_millis(100);
/// Further lines are dropped and counted.
const MAX_PENDING_BYTES: usize = 8 << 20;

pub(crate) struct AccessLog {
    pending: Arc<Mutex<Vec<u8>>>,
    wake_tx: mpsc::SyncSender<()>,
    pub(super) dropped: AtomicU64,
}

impl AccessLog {
    pub(crate) fn start() -> io::Result<Self> {
        let (wake_tx, wake_rx) = mpsc::sync_channel(1);
        let log = Self { pending: Arc::default(), wake_tx, dropped: 0.into() };
        let pending = log.pending.clone();
        std::thread::Builder::new().name("access-log".into()).spawn(move || {
            for () in wake_rx {
                std::thread::sleep(BATCH_PERIOD);
                flush(&pending);
            }
        })?;
        Ok(log)
    }

    pub(in crate::proxy) fn record(
        &self,
        exchange: &Exchange,
        client: &HeaderValue,
        elapsed: Duration,
    ) {
        let mut pending = self.pending.lock();
        if pending.len() > MAX_PENDING_BYTES {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if pending.is_empty() {
            let _ = self.wake_tx.try_send(());
        }
        write_line(&mut pending, exchange, client, elapsed);
    }

    pub(crate) fn flush(&self) {
        flush(&self.pending);
    }
}

fn flush(pending: &Mutex<Vec<u8>>) {
    let mut stdout = io::stdout().lock();
    let lines = std::mem::take(&mut *pending.lock());
    let _ = stdout.write_all(&lines);
}

fn write_line(line: &mut Vec<u8>, exchange: &Exchange, client: &HeaderValue, elapsed: Duration) {
    let request = &exchange.request;
    let _ = write!(line, "{{\"time\":\"{:.3}\"", jiff::Timestamp::now());
    text(line, "id", request.id.to_str().unwrap_or_default());
    text(line, "client", client.to_str().unwrap_or_default());
    text(line, "method", exchange.method.as_str());
    text(line, "host", &request.host);
    text(line, "path", request.target.path());
    let numbers = [
        ("status", exchange.status.as_u16().into()),
        ("bytes", exchange.sent_bytes),
        ("micros", elapsed.as_micros() as u64),
    ];
    for (name, number) in numbers {
        key(line, name);
        line.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    }
    if let Some(source) = exchange.route.as_ref().map(|route| &route.source) {
        text(line, "route", &[source.kind, " ", &source.namespace, "/", &source.name].concat());
    }
    match &exchange.endpoint {
        Some(endpoint) if endpoint.pod.is_empty() => {
            text(line, "endpoint", &endpoint.address.to_string())
        }
        Some(endpoint) => text(line, "pod", &endpoint.pod),
        None => {}
    }
    text(line, "user", request.user.as_deref().unwrap_or_default());
    text(
        line,
        "agent",
        message::text(&request.head.headers, http::header::USER_AGENT).unwrap_or_default(),
    );
    text(line, "reason", exchange.reason.as_deref().unwrap_or_default());
    line.extend_from_slice(b"}\n");
}

fn key(line: &mut Vec<u8>, name: &str) {
    for piece in [",\"", name, "\":"] {
        line.extend_from_slice(piece.as_bytes());
    }
}

fn text(line: &mut Vec<u8>, name: &str, value: &str) {
    if !value.is_empty() {
        key(line, name);
        let _ = serde_json::to_writer(line, &value[..value.floor_char_boundary(1024)]);
    }
}
