//! Runs `skiff`, `skiffctl`, `kubectl` and other programs, and captures their output.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skiff_test_needs::{OLD_KUBECTL, skipped};

use crate::{repository, scaled, scaled_words};

/// The time after which a command is killed. Without this limit, `kubectl delete` could wait for a
/// week, for example.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(360);

/// The output and the exit code of a finished command.
#[derive(Debug, Clone)]
pub struct Output {
    /// The command's exit code, or -1 if a signal killed the process.
    pub code: i32,
    /// The command's standard output.
    pub stdout: String,
    /// The command's standard error output.
    pub stderr: String,
    command: String,
}

impl Output {
    /// Returns the standard output without trailing white space. Panics if the command failed.
    #[track_caller]
    pub fn ok(&self) -> String {
        assert_eq!(
            self.code, 0,
            "{} failed\nstdout: {}\nstderr: {}",
            self.command, self.stdout, self.stderr
        );
        self.stdout.trim_end().to_owned()
    }

    /// Returns the standard output if the command succeeded, and otherwise its error output. This
    /// form suits [`crate::eventually`].
    pub fn result(&self) -> Result<String, String> {
        if self.code == 0 {
            Ok(self.stdout.trim_end().to_owned())
        } else {
            Err(format!("{}: {}", self.command, self.stderr.trim()))
        }
    }

    /// Asserts that the command failed with an ordinary error, and returns its error output. Panics
    /// if the command succeeded, panicked or was killed by a signal.
    #[track_caller]
    pub fn refused(&self) -> String {
        assert!(
            self.code > 0,
            "{} was expected to be refused, but ended with {}\n{}",
            self.command,
            self.code,
            self.stdout
        );
        assert!(!self.stderr.contains("panicked"), "{}: {}", self.command, self.stderr);
        self.stderr.trim_end().to_owned()
    }
}

/// Runs `command` with `input` on its standard input, and waits until it exits. If the command
/// hangs, kills it and panics.
pub fn run(mut command: Command, input: Option<&str>) -> Output {
    let shown = format!("{command:?}");
    // Make Go's garbage collector run less often. `kubectl`, `docker` and `helm` exit too soon to
    // benefit from it.
    command.env("GOGC", "400");
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{shown}: {error}"));
    if let Some(input) = input {
        let mut stdin = child.stdin.take().expect("it is piped");
        // A write error is ignored, because a command that fails early may not read all of its
        // input.
        let _ = stdin.write_all(input.as_bytes());
    }
    let pid = Pid::from_raw(child.id().cast_signed());
    let (output_tx, output_rx) = mpsc::channel();
    std::thread::spawn(move || output_tx.send(child.wait_with_output()));
    let limit = scaled(COMMAND_TIMEOUT);
    let Ok(output) = output_rx.recv_timeout(limit) else {
        let _ = kill(pid, Signal::SIGKILL);
        panic!("{shown} has not ended after {limit:?}");
    };
    let output = output.unwrap_or_else(|error| panic!("{shown}: {error}"));
    Output {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        command: shown,
    }
}

/// Runs the `docker` command against the host's Docker daemon.
pub fn docker(arguments: &[&str]) -> Output {
    let mut command = Command::new("docker");
    command.args(arguments);
    run(command, None)
}

/// Splits a command line at spaces. Quotes have no special meaning.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the path of a built binary. Its directory is `target/release`, unless `TEST_BINARIES`
/// specifies another directory, such as `target/debug`.
fn binary_path(name: &str) -> PathBuf {
    let directory = std::env::var_os("TEST_BINARIES").filter(|path| !path.is_empty());
    let directory = directory.unwrap_or("target/release".into());
    let path = repository().join(directory).join(name);
    assert!(path.exists(), "{} is missing; run `make build`", path.display());
    path
}

/// Returns a command that runs the built `skiff` with these arguments.
pub fn skiff(arguments: &[&str]) -> Command {
    skiff_at(&binary_path("skiff"), arguments)
}

/// Returns a command that runs the `skiff` binary at `program`, such as that of an older release.
pub(crate) fn skiff_at(program: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    // Remove the `SKIFF_*` variables, so that the user's environment does not change the tested
    // binary's behaviour.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SKIFF_"))
    {
        command.env_remove(name);
    }
    command.args(arguments);
    command
}

/// Returns a command that runs the built `skiffctl` with this kubeconfig and these arguments.
pub fn skiffctl(kubeconfig: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary_path("skiffctl"));
    command.env("KUBECONFIG", kubeconfig).args(scaled_words(arguments));
    command
}

/// Returns a command that runs the host's `kubectl` with this kubeconfig and these arguments.
pub fn kubectl_in(kubeconfig: &Path, arguments: &[&str]) -> Command {
    kubectl_at(Path::new("kubectl"), kubeconfig, arguments)
}

/// Returns a command that runs the `kubectl` binary at `program`. Each cluster gets its own
/// discovery cache, because later clusters reuse the same port.
fn kubectl_at(program: &Path, kubeconfig: &Path, arguments: &[&str]) -> Command {
    // Put the cache beside the data directory, because `skiff down --purge` keeps a data directory
    // that contains unknown files.
    let data_dir = kubeconfig.parent().filter(|_| kubeconfig.ends_with("admin.kubeconfig"));
    let cache = data_dir.unwrap_or(kubeconfig).with_extension("cache");
    let mut command = Command::new(program);
    command.env("KUBECONFIG", kubeconfig).arg("--cache-dir").arg(cache);
    command.args(scaled_words(arguments));
    command
}

/// A specific version of `kubectl`, for tests that run with several versions.
#[derive(Debug, Clone)]
pub struct Kubectl {
    program: PathBuf,
    minor: u32,
}

impl Kubectl {
    /// Returns the `kubectl` that is installed on the host.
    pub fn machines() -> Self {
        Self::from_binary("kubectl".into())
    }

    /// Returns the host's `kubectl`, and the oldest supported `kubectl` unless that version is
    /// skipped.
    pub fn all() -> Vec<Self> {
        let oldest = repository().join("target/kubectl-1.20/kubectl");
        let oldest = (!skipped(OLD_KUBECTL)).then(|| Self::from_binary(oldest));
        [Self::machines()].into_iter().chain(oldest).collect()
    }

    fn from_binary(program: PathBuf) -> Self {
        let mut command = Command::new(&program);
        command.args(["version", "--client", "-o", "json"]);
        let version: serde_json::Value =
            serde_json::from_str(&run(command, None).ok()).expect("the version is JSON");
        let minor = version["clientVersion"]["minor"].as_str().unwrap_or_default();
        // Some builds of kubectl report a minor version such as `20+`.
        let minor = minor.trim_end_matches('+').parse().expect("the minor version is a number");
        Self { program, minor }
    }

    /// Returns the minor version, such as 20 for kubectl 1.20.
    pub fn minor(&self) -> u32 {
        self.minor
    }

    /// Returns a command that runs this `kubectl` with this kubeconfig and these arguments.
    pub fn command(&self, kubeconfig: &Path, arguments: &[&str]) -> Command {
        kubectl_at(&self.program, kubeconfig, arguments)
    }
}
