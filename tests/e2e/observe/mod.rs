//! Tests traces, the dashboard, metrics and logs on a lab of two nodes.

mod add_ons;
mod broken;
mod calls;
mod export;
mod metrics;
mod page;
mod trace;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use skiff_tests::{Lab, Shared};

const LIMIT: Duration = Duration::from_secs(90);
/// The manifests of a Deployment and a Service that have no mistakes.
const WEB_MANIFESTS: &str = include_str!("web.yaml");
/// A secret value in `WEB_MANIFESTS` that no trace may contain.
const PASSWORD: &str = "swordfish";
/// The address of the fake OpenTelemetry collector, in the master's network namespace.
const COLLECTOR: &str = "127.0.0.1:4318";

static LAB: Shared<Lab> = Shared::new(|| {
    let mut lab = Lab::planned();
    lab.set("SKIFF_LOG_FORMAT", "json");
    lab.set("SKIFF_LOG", "info,skiff_apiserver::server::handler=debug,skiff_agent::server=debug");
    lab.set("SKIFF_OTLP_ENDPOINT", format!("http://{COLLECTOR}"));
    // The test of the monitoring example runs the host's Prometheus in a pod.
    lab.set("SKIFF_SHARE", "/usr");
    lab.begin(1, 2);
    lab
});

/// Starts an HTTP server that responds to all requests with `status`. The returned channel receives
/// the request line and the body of each POST request.
pub(crate) fn fake_server(
    listener: TcpListener,
    status: &'static str,
) -> Receiver<(String, Vec<u8>)> {
    let (requests_tx, requests_rx) = mpsc::channel();
    let answer = move |mut stream: TcpStream| -> std::io::Result<()> {
        let mut reader = BufReader::new(&stream);
        if reader.fill_buf()?.starts_with(b"P") {
            let head: Vec<String> = (&mut reader)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.unwrap().parse().unwrap()];
            reader.read_exact(&mut body)?;
            // Sending fails if the test has already ended, which does no harm.
            let _ = requests_tx.send((head[0].clone(), body));
        }
        stream.write_all(
            format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                .as_bytes(),
        )
    };
    std::thread::spawn(move || listener.incoming().flatten().map(answer).for_each(drop));
    requests_rx
}
