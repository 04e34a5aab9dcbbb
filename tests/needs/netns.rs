//! Temporary network namespaces for tests, with small servers and clients.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};

use crate::scaled;

static NEXT_NAMESPACE_NUMBER: AtomicU32 = AtomicU32::new(0);

/// The timeout with which test clients connect and read.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// A temporary network namespace, which is removed when this value is dropped.
pub struct Namespace {
    /// The namespace's name for `ip netns`. The name begins with `skifft-`.
    pub name: String,
}

impl Namespace {
    /// Creates a network namespace, and brings up its loopback interface.
    #[expect(clippy::new_without_default, reason = "it changes the machine")]
    pub fn new() -> Self {
        let number = NEXT_NAMESPACE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("skifft-{}-{number}", std::process::id());
        run("ip", &["netns", "add", &name]);
        let namespace = Self { name };
        namespace.ip("link set lo up");
        namespace
    }

    /// Runs `ip ARGS` in this namespace.
    pub fn ip(&self, args: &str) -> String {
        let args: Vec<_> = ["-n", &self.name].into_iter().chain(args.split(' ')).collect();
        run("ip", &args)
    }

    /// Runs a command line in this namespace.
    pub fn exec(&self, line: &str) -> String {
        let args = ["netns", "exec", &self.name].into_iter();
        run("ip", &args.chain(line.split(' ')).collect::<Vec<_>>())
    }

    /// Loads an nftables script in this namespace.
    pub fn nft(&self, script: &str) {
        let mut nft = Command::new("ip")
            .args(["netns", "exec", &self.name, "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        nft.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        assert!(nft.wait().unwrap().success(), "{script}");
    }

    /// Connects two namespaces with a veth pair. Each end is given as an interface name and an
    /// address. An empty address is not assigned.
    pub fn join(&self, end: (&str, &str), other: &Namespace, other_end: (&str, &str)) {
        self.ip(&format!(
            "link add {} type veth peer name {} netns {}",
            end.0, other_end.0, other.name
        ));
        for (namespace, (name, address)) in [(self, end), (other, other_end)] {
            if !address.is_empty() {
                namespace.ip(&format!("address add {address} dev {name}"));
            }
            namespace.ip(&format!("link set {name} up"));
        }
    }

    /// Runs `work` on a thread in this namespace.
    pub fn enter<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        run_in(&File::open(format!("/run/netns/{}", self.name)).unwrap(), work)
    }

    /// Runs the future that `make` returns in this namespace, just as the agent runs in its node's
    /// namespace.
    pub fn block_on<T, F>(&self, make: impl FnOnce() -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T>,
    {
        self.enter(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(make())
        })
    }

    /// Starts a TCP and a UDP server on `port`. Both respond with a line that contains `name` and
    /// the client's IP address. The TCP server then echoes all data that it receives.
    pub fn serve(&self, name: &'static str, port: u16) {
        let bind = move || {
            let any = (Ipv4Addr::UNSPECIFIED, port);
            (TcpListener::bind(any).unwrap(), UdpSocket::bind(any).unwrap())
        };
        let (tcp, udp) = self.enter(bind);
        thread::spawn(move || {
            for stream in tcp.incoming() {
                let mut stream = stream.unwrap();
                let caller = stream.peer_addr().unwrap().ip();
                writeln!(stream, "{name} {caller}").unwrap();
                thread::spawn(move || std::io::copy(&mut stream.try_clone().unwrap(), &mut stream));
            }
        });
        thread::spawn(move || {
            let mut buffer = [0; 512];
            loop {
                let (_, caller) = udp.recv_from(&mut buffer).unwrap();
                udp.send_to(format!("{name} {}\n", caller.ip()).as_bytes(), caller).unwrap();
            }
        });
    }

    /// Opens a TCP connection from this namespace. Returns the server's first line and the
    /// connection.
    pub fn connect(&self, to: &str) -> Result<(String, TcpStream), ErrorKind> {
        let to: SocketAddr = to.parse().unwrap();
        self.enter(move || {
            let mut stream = TcpStream::connect_timeout(&to, scaled(CLIENT_TIMEOUT))
                .map_err(|err| err.kind())?;
            stream.set_read_timeout(Some(scaled(CLIENT_TIMEOUT))).unwrap();
            let greeting = read_line(&mut stream).map_err(|err| err.kind())?;
            Ok((greeting, stream))
        })
    }

    /// Connects to a TCP server from this namespace, and returns the server's first line.
    pub fn call(&self, to: &str) -> Result<String, ErrorKind> {
        self.connect(to).map(|(greeting, _)| greeting)
    }

    /// Opens a UDP socket in this namespace. All datagrams from the socket have the same source
    /// port.
    pub fn udp_client(&self) -> UdpSocket {
        self.enter(|| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            socket.set_read_timeout(Some(scaled(CLIENT_TIMEOUT))).unwrap();
            socket
        })
    }
}

impl Drop for Namespace {
    /// Removes the namespace. Before that, checks that a saved copy of Skiff's nftables tables can
    /// be loaded when no interface exists, as happens at boot.
    fn drop(&mut self) {
        let boot = "nft list ruleset | sed -n '/^table .* skiff-/,/^}/p' | unshare --net nft -f -";
        let loaded =
            Command::new("ip").args(["netns", "exec", &self.name, "sh", "-c", boot]).status();
        run("ip", &["netns", "delete", &self.name]);
        assert!(thread::panicking() || loaded.unwrap().success(), "the saved rules do not load");
    }
}

/// Runs `work` on a thread in the network namespace that the open file `namespace` refers to.
/// Sockets that `work` returns still belong to that namespace.
pub fn run_in<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> T {
    let inside = || {
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("the namespace is entered");
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join().expect("the work ends"))
}

/// Sends a UDP datagram to `to`, and returns the response or the kind of error.
pub fn ask(socket: &UdpSocket, to: &str) -> Result<String, ErrorKind> {
    let to: SocketAddrV4 = to.parse().unwrap();
    socket.connect(to).map_err(|err| err.kind())?;
    socket.send(b"hello").map_err(|err| err.kind())?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).map_err(|err| err.kind())?;
    Ok(String::from_utf8_lossy(&buffer[..length]).trim().to_owned())
}

/// Sends a line over an open connection, and returns the line that the server sends back.
pub fn echo(stream: &mut TcpStream, line: &str) -> String {
    writeln!(stream, "{line}").unwrap();
    read_line(stream).unwrap()
}

fn read_line(stream: &mut TcpStream) -> std::io::Result<String> {
    let mut line = Vec::new();
    let mut byte = [0];
    while stream.read(&mut byte)? == 1 && byte[0] != b'\n' {
        line.push(byte[0]);
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
