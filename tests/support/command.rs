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

/// Longest time for one program. `kubectl delete`, for one, would wait for a week.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(360);

/// Output and exit code of a program.
#[derive(Debug, Clone)]
pub struct Output {
    /// Its exit code; -1 when a signal ended it.
    pub code: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
    command: String,
}

impl Output {
    /// The standard output without the last line break. Panics if the program failed.
    #[track_caller]
    pub fn ok(&self) -> String {
        assert_eq!(
            self.code, 0,
            "{} failed\nstdout: {}\nstderr: {}",
            self.command, self.stdout, self.stderr
        );
        self.stdout.trim_end().to_owned()
    }

    /// The standard output, or the error of a program that failed, for
    /// [`crate::eventually`].
    pub fn result(&self) -> Result<String, String> {
        if self.code == 0 {
            Ok(self.stdout.trim_end().to_owned())
        } else {
            Err(format!("{}: {}", self.command, self.stderr.trim()))
        }
    }

    /// The standard error of a program that refused its input. Panics if the program
    /// succeeded, panicked or was ended by a signal.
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

/// Runs `command` to its end, with `input` on its standard input. Kills one that hangs.
pub fn run(mut command: Command, input: Option<&str>) -> Output {
    let shown = format!("{command:?}");
    // `kubectl`, `docker` and `helm` end too soon to gain from frequent garbage collection.
    command.env("GOGC", "400");
    command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{shown}: {error}"));
    if let Some(input) = input {
        let mut stdin = child.stdin.take().expect("it is piped");
        // A program that fails early may not read everything.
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

/// Runs the machine's `docker`.
pub fn docker(arguments: &[&str]) -> Output {
    let mut command = Command::new("docker");
    command.args(arguments);
    run(command, None)
}

/// The words of a command line without quotes.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Path of a release binary, or of one in the directory `TEST_BINARIES`
/// (`target/debug`).
fn binary_path(name: &str) -> PathBuf {
    let directory = std::env::var_os("TEST_BINARIES").filter(|path| !path.is_empty());
    let directory = directory.unwrap_or("target/release".into());
    let path = repository().join(directory).join(name);
    assert!(path.exists(), "{} is missing; run `make build`", path.display());
    path
}

/// `skiff` with arguments, from the release build.
pub fn skiff(arguments: &[&str]) -> Command {
    skiff_at(&binary_path("skiff"), arguments)
}

/// Another `skiff`, such as that of a release, with arguments.
pub(crate) fn skiff_at(program: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    // The caller's environment must not change the tested program.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SKIFF_"))
    {
        command.env_remove(name);
    }
    command.args(arguments);
    command
}

/// `skiffctl` with arguments, from the release build.
pub fn skiffctl(kubeconfig: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary_path("skiffctl"));
    command.env("KUBECONFIG", kubeconfig).args(scaled_words(arguments));
    command
}

/// The machine's `kubectl` with arguments.
pub fn kubectl_in(kubeconfig: &Path, arguments: &[&str]) -> Command {
    kubectl_at(Path::new("kubectl"), kubeconfig, arguments)
}

/// A `kubectl` with arguments. Each cluster has its own discovery cache, since later
/// clusters reuse the port.
fn kubectl_at(program: &Path, kubeconfig: &Path, arguments: &[&str]) -> Command {
    // A purge keeps a data directory that has foreign files, so the cache is beside it.
    let data_dir = kubeconfig.parent().filter(|_| kubeconfig.ends_with("admin.kubeconfig"));
    let cache = data_dir.unwrap_or(kubeconfig).with_extension("cache");
    let mut command = Command::new(program);
    command.env("KUBECONFIG", kubeconfig).arg("--cache-dir").arg(cache);
    command.args(scaled_words(arguments));
    command
}

/// A `kubectl` of one version, for tests that run with several.
#[derive(Debug, Clone)]
pub struct Kubectl {
    program: PathBuf,
    minor: u32,
}

impl Kubectl {
    /// The machine's own.
    pub fn machines() -> Self {
        Self::from_binary("kubectl".into())
    }

    /// The machine's own, and the oldest supported one.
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
        // Some builds report `20+`.
        let minor = minor.trim_end_matches('+').parse().expect("the minor version is a number");
        Self { program, minor }
    }

    /// Its version: 20 for 1.20.
    pub fn minor(&self) -> u32 {
        self.minor
    }

    /// Itself with arguments.
    pub fn command(&self, kubeconfig: &Path, arguments: &[&str]) -> Command {
        kubectl_at(&self.program, kubeconfig, arguments)
    }
}
