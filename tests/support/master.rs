//! A single API server for tests that need no node, no network namespace and no root.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::read_back::{read_back, register_started_cluster};
use crate::{Kubectl, Output, run, skiff};

/// A master without nodes: one `skiff server` process that listens on the loopback address.
pub struct Master {
    dir: TempDir,
    process: Child,
    client: Kubectl,
}

impl Master {
    /// Starts a master in a new temporary directory, and waits until it serves requests.
    pub fn up() -> Self {
        Self::up_for(Kubectl::machines())
    }

    /// Starts a master whose `kubectl` methods use `client` instead of the host's `kubectl`.
    pub fn up_for(client: Kubectl) -> Self {
        let dir = tempfile::Builder::new().prefix("skiff-api-").tempdir().expect("a directory");
        let port = crate::free_port();
        let log = std::fs::File::create(dir.path().join("skiff.log")).expect("the log");
        let mut command =
            skiff(&["server", "--node-ip", "127.0.0.1", "--api-port", &port.to_string()]);
        command.arg("--data-dir").arg(dir.path().join("data"));
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().expect("skiff starts");
        let mut first_line = String::new();
        let stdout = process.stdout.take().expect("it is piped");
        // This cannot hang after a crash, because the read returns when the process exits.
        BufReader::new(stdout).read_line(&mut first_line).expect("a line");
        let master = Self { dir, process, client };
        assert!(first_line.starts_with("skiff: serving on"), "{first_line:?}\n{}", master.log());
        register_started_cluster(master.kubeconfig(), None);
        master
    }

    /// Returns the path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("data/admin.kubeconfig")
    }

    /// Returns a temporary directory in which a test can keep its own files.
    pub fn directory(&self) -> PathBuf {
        self.dir.path().to_path_buf()
    }

    /// Returns the version of `kubectl` that is used with this master.
    pub fn client(&self) -> &Kubectl {
        &self.client
    }

    /// Returns a command that runs `kubectl` against this master with these arguments.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        self.client.command(&self.kubeconfig(), arguments)
    }

    /// Runs `kubectl` against this master. `line` contains the arguments, separated by spaces.
    pub fn kubectl(&self, line: &str) -> Output {
        run(self.kubectl_command(&line.split(' ').collect::<Vec<_>>()), None)
    }

    /// Runs `kubectl` with `input` on its standard input.
    pub fn kubectl_with(&self, line: &str, input: &str) -> Output {
        run(self.kubectl_command(&line.split(' ').collect::<Vec<_>>()), Some(input))
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("skiff.log")).unwrap_or_default()
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("skiff's log:\n{}", self.log());
        }
        let read = read_back(&self.kubeconfig(), None);
        // Errors are ignored, because the process may have exited already.
        let _ = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGTERM);
        let _ = self.process.wait();
        read.expect("no panics, no damaged objects");
    }
}
