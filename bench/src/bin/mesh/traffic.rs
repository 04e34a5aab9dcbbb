//! The server and the client that generate the traffic for the mesh benchmark. They use blocking
//! sockets, which add little overhead to the measured times.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use skiff_tests::Sandbox;

pub(crate) const HTTP_PORT: u16 = 8080;
pub(crate) const STREAM_PORT: u16 = 9000;
const PAGE: [u8; 1024] = [b'x'; 1024];
const CHUNK_BYTES: usize = 250_000;
const STREAM_BYTES: usize = 1_000_000_000;

/// Starts threads that serve an HTTP page and a large TCP stream in the pod's network namespace.
/// The threads run until the benchmark exits.
pub(crate) fn start_servers_in_pod(pod: &Sandbox) -> Result<()> {
    for (port, handle_connection) in
        [(HTTP_PORT, send_pages as fn(_) -> _), (STREAM_PORT, send_stream)]
    {
        let listener = pod.run(|| TcpListener::bind(("0.0.0.0", port)))?;
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || handle_connection(stream));
            }
        });
    }
    Ok(())
}

/// An HTTP client that keeps one connection open for all its requests.
pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    /// Connects from `pod` to the HTTP server, and fetches the test page once.
    pub(crate) fn connect(pod: &Sandbox, server: IpAddr) -> Result<Self> {
        let mut client = Self(BufReader::new(connect_from_pod(pod, server, HTTP_PORT)?));
        client.time_page_request().map(|_| client)
    }

    /// Fetches the test page, and returns the duration of the request in microseconds.
    pub(crate) fn time_page_request(&mut self) -> Result<f64> {
        let request =
            b"GET /page HTTP/1.1\r\nHost: server\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n";
        let mut page = [0; PAGE.len()];
        let sent = Instant::now();
        self.0.get_mut().write_all(request)?;
        let head = read_http_head(&mut self.0)?;
        ensure!(
            head.starts_with("HTTP/1.1 200"),
            "the server did not respond with status 200; the response starts with {head:?}"
        );
        self.0.read_exact(&mut page)?;
        ensure!(page == PAGE, "the received page differs from the page that the server sends");
        Ok(sent.elapsed().as_secs_f64() * 1e6)
    }
}

/// Downloads the server's TCP stream of 1 GB, and returns the throughput in megabytes per second.
pub(crate) fn measure_download_rate(pod: &Sandbox, server: IpAddr) -> Result<f64> {
    let mut stream = connect_from_pod(pod, server, STREAM_PORT)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let began = Instant::now();
    (0..STREAM_BYTES / CHUNK_BYTES).try_for_each(|_| stream.read_exact(&mut chunk))?;
    Ok(STREAM_BYTES as f64 / 1e6 / began.elapsed().as_secs_f64())
}

fn connect_from_pod(pod: &Sandbox, server: IpAddr, port: u16) -> io::Result<TcpStream> {
    let stream = pod.run(|| TcpStream::connect((server, port)))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    Ok(stream)
}

fn send_pages(stream: TcpStream) -> io::Result<()> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", PAGE.len());
    let response = [head.as_bytes(), &PAGE].concat();
    let mut stream = BufReader::new(stream);
    loop {
        read_http_head(&mut stream)?;
        stream.get_mut().write_all(&response)?;
    }
}

fn send_stream(mut stream: TcpStream) -> io::Result<()> {
    let chunk = vec![b'x'; CHUNK_BYTES];
    (0..STREAM_BYTES / CHUNK_BYTES).try_for_each(|_| stream.write_all(&chunk))
}

/// Reads the first line and the headers of an HTTP message, including the empty line that ends
/// them.
fn read_http_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}
