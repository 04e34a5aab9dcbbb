//! Generates HTTP load. Each request uses a new connection, and failed requests are recorded.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;

use crate::scaled;

/// The timeout of a single request that `fetch` sends.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request under load. It is long, so that a brief stall of the machine causes no
/// failure.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A group of threads that send HTTP requests at a steady rate.
pub struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<(u64, Vec<String>)>>,
}

impl Load {
    /// Starts `clients` threads that fetch `/` from `target`. Together they send `rate` requests
    /// per second. A client that falls behind this schedule catches up.
    pub fn start(target: SocketAddr, clients: u32, rate: u32) -> Self {
        Self::start_with(target, clients, rate, LOAD_TIMEOUT)
    }

    /// Works like [`Self::start`], but uses `timeout` for each request.
    pub fn start_with(target: SocketAddr, clients: u32, rate: u32, timeout: Duration) -> Self {
        let period = Duration::from_secs(1) * clients / rate;
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..clients)
            .map(|_| {
                let stop = stop.clone();
                std::thread::spawn(move || {
                    let mut successes = 0;
                    let mut failures = Vec::new();
                    let mut due = Instant::now();
                    while !stop.load(Ordering::Relaxed) {
                        match fetch_within(target, "/", timeout) {
                            Ok(_) => successes += 1,
                            // Record the time, so that the failure can be found in the machines'
                            // logs.
                            Err(error) => {
                                failures.push(format!("{} {target}: {error}", Timestamp::now()));
                            }
                        }
                        due += period;
                        std::thread::sleep(due.saturating_duration_since(Instant::now()));
                    }
                    (successes, failures)
                })
            })
            .collect();
        Self { stop, threads }
    }

    /// Stops the threads. Returns the number of successful requests, and the error of each failed
    /// request.
    pub fn stop(self) -> (u64, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        let mut total = (0, Vec::new());
        for thread in self.threads {
            let (successes, failures) = thread.join().expect("the load's thread ends");
            total.0 += successes;
            total.1.extend(failures);
        }
        total
    }
}

/// Fetches a page over HTTP, and returns its body. Fails unless the response has status 200 and a
/// body.
pub fn fetch(target: SocketAddr, path: &str) -> Result<String, String> {
    fetch_within(target, path, FETCH_TIMEOUT)
}

fn fetch_within(target: SocketAddr, path: &str, timeout: Duration) -> Result<String, String> {
    let timeout = scaled(timeout);
    let describe_error = |what: &str, error: std::io::Error| format!("{what}: {error}");
    let mut stream = TcpStream::connect_timeout(&target, timeout)
        .map_err(|error| describe_error("connect", error))?;
    stream.set_read_timeout(Some(timeout)).map_err(|error| describe_error("socket", error))?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: test\r\n\r\n");
    stream.write_all(request.as_bytes()).map_err(|error| describe_error("send", error))?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).map_err(|error| describe_error("receive", error))?;
    let (head, body) =
        answer.split_once("\r\n\r\n").ok_or_else(|| format!("broken off: {answer:?}"))?;
    let status = head.lines().next().unwrap_or_default();
    if status.split(' ').nth(1) == Some("200") && !body.is_empty() {
        Ok(body.to_owned())
    } else {
        Err(format!("answered {status:?}"))
    }
}
