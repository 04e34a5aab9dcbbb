//! Generates load for the mesh tests: 1,000 requests per second from the pod `client` to the pod
//! `server`, mostly on reused connections.
//!
//! The clients never retry a request, so a connection that closes without notice counts as a
//! failure.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use skiff_tests::{Sandbox, eventually};

use super::world::{LIMIT, MeshLab, connect};

/// For each client, the number of requests that the client sends on one connection.
const REQUESTS_PER_CONNECTION: [u64; 10] = [1, 7, 20, 23, 26, 29, 32, 35, 38, 41];
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const BODY_BYTES: usize = 1024;

#[derive(Default)]
pub(super) struct Load {
    is_over: AtomicBool,
    finished_connections: [AtomicU64; REQUESTS_PER_CONNECTION.len()],
    answers: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Load {
    /// Creates a Service, and sends requests to it while `work` runs. Asserts that no request
    /// failed.
    pub(super) fn run_during(world: &MeshLab, service: &str, work: impl FnOnce(&Self)) {
        let (listener, addresses) = &world.listen_behind_service(service);
        let client = &world.pod_network("client");
        let load = &Self::default();
        let began = Instant::now();
        let outcome = std::thread::scope(|scope| {
            scope.spawn(|| {
                while let Ok((stream, _)) = listener.accept() {
                    std::thread::spawn(move || serve_connection(stream));
                }
            });
            let clients: [_; REQUESTS_PER_CONNECTION.len()] = std::array::from_fn(|number| {
                scope.spawn(move || load.run_client(number, client, addresses[number % 2]))
            });
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(load)));
            load.is_over.store(true, Relaxed);
            clients.into_iter().for_each(|client| client.join().unwrap());
            socket2::SockRef::from(listener).shutdown(Shutdown::Both).unwrap();
            outcome
        });
        println!("{:?} answers in {:?}", load.answers, began.elapsed());
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        load.assert_no_failure();
    }

    /// Waits until each client has replaced its current connection with a new connection.
    #[track_caller]
    pub(super) fn wait_for_new_connections(&self) {
        let counts = || self.finished_connections.each_ref().map(|count| count.load(Relaxed));
        let before = counts();
        eventually("new connections", LIMIT, || {
            let are_new = counts().iter().zip(&before).all(|(now, before)| now > before);
            if are_new { Ok(()) } else { Err(format!("{before:?} to {:?}", counts())) }
        });
        self.assert_no_failure();
    }

    #[track_caller]
    fn assert_no_failure(&self) {
        let failures = self.failures.lock().unwrap().clone();
        let first = &failures[..failures.len().min(10)];
        assert!(failures.is_empty(), "{} requests failed: {first:#?}", failures.len());
    }

    fn run_client(&self, number: usize, from: &Sandbox, to: SocketAddr) {
        let mut due = Instant::now();
        while !self.is_over.load(Relaxed) {
            if let Err(error) =
                self.send_on_one_connection(from, to, REQUESTS_PER_CONNECTION[number], &mut due)
            {
                self.failures.lock().unwrap().push(format!("client {number}, {to}: {error}"));
                std::thread::sleep(REQUEST_INTERVAL);
            }
            self.finished_connections[number].fetch_add(1, Relaxed);
        }
    }

    fn send_on_one_connection(
        &self,
        from: &Sandbox,
        to: SocketAddr,
        requests: u64,
        due: &mut Instant,
    ) -> io::Result<()> {
        let mut stream = BufReader::new(connect(from, to)?);
        for number in 0..requests {
            // Requests follow a fixed schedule, so a client that falls behind catches up.
            *due += REQUEST_INTERVAL;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: server\r\n\r\n")?;
            let head = match read_head(&mut stream) {
                Ok(head) if head.starts_with("HTTP/1.1 200") => head,
                other => return Err(io::Error::other(format!("request {number}: {other:?}"))),
            };
            stream.read_exact(&mut [0; BODY_BYTES])?;
            self.answers.fetch_add(1, Relaxed);
            if head.to_lowercase().contains("connection: close") {
                break;
            }
        }
        Ok(())
    }
}

fn serve_connection(stream: TcpStream) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {BODY_BYTES}\r\n\r\n{}",
        "x".repeat(BODY_BYTES)
    );
    let mut stream = BufReader::new(stream);
    loop {
        read_head(&mut stream)?;
        stream.get_mut().write_all(response.as_bytes())?;
    }
}

fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}
