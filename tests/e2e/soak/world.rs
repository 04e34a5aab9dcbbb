//! Sets up the lab of the soak test, and provides the commands that the steps and checks run
//! against it.
//!
//! Any command may fail during a fault. A step repeats the command, as a person would, and the
//! command must succeed within [`LIMIT`]. If the test fails, the logs and objects are saved.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;
use skiff_lab::{Plan, Size};
use skiff_tests::{Lab, Output, eventually, repository, run, skiff, skiffctl, words};
use tempfile::TempDir;

use super::journal::Journal;
use super::machines::{Machines, Reservation, lock_ignoring_poison};
use super::objects::{array_items, has_finished, revision_of, string_or_empty};
use super::registry::Registry;

/// The default timeout of a wait. It is longer than the faults of a round and than a container's
/// longest back-off.
pub(super) const LIMIT: Duration = Duration::from_secs(360);
/// The interval at which a long wait prints what it is still waiting for.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(45);
/// The pause after a failed attempt. It leaves CPU time for the cluster.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct SoakLab {
    // `lab` must be dropped before `machines`, because the lab's clean-up needs the disks and the
    // Docker daemons.
    pub(super) lab: Lab,
    pub(super) machines: Machines,
    pub(super) registry: Arc<Registry>,
    pub(super) journal: Journal,
    /// The machines that are not upgraded yet, and so still run the released binary.
    pub(super) outdated: Mutex<BTreeSet<String>>,
    scratch: TempDir,
}

impl SoakLab {
    /// Starts three masters and three nodes. If `is_outdated` is true, they run the binary that
    /// `TEST_OLD_PROGRAM` specifies, if that variable is set.
    pub(super) fn start(seed: u64, is_outdated: bool) -> Self {
        let mut lab = Lab::planned();
        let scratch = tempfile::Builder::new().prefix("skiff-soak-").tempdir().unwrap();
        let dir = |name: &str| scratch.path().join(name);
        for name in ["docker", "slow", "record", "backups", "removed"] {
            std::fs::create_dir(dir(name)).unwrap();
        }
        lab.set("LD_PRELOAD", compile_slow_sync(&dir("slow")).to_str().unwrap());
        lab.set("SKIFF_EVICTION_PRESSURE_TRANSITION_PERIOD", "10s");
        let socket = format!("{}/{{node}}/docker.sock", dir("docker").display());
        let size = Size { masters: 3, nodes: 3, hollow: 0 };
        let planned = skiff_lab::Lab::create(&lab.path(), size, Some(&socket), &new_binary());
        let planned = planned.unwrap();
        planned.share(&[dir("record")]).unwrap();
        planned.ensure_network().unwrap();
        // Start the lab's front proxy with the new binary. The proxy is not part of the cluster, so
        // no upgrade replaces it.
        planned.ensure_front().unwrap();
        let names = planned.plan.machines.iter().map(|machine| machine.name.clone());
        let world = Self {
            machines: Machines::new(&lab.path(), &dir("docker")),
            registry: Registry::start(&planned.plan.switch),
            journal: Journal::new(seed),
            outdated: Mutex::new(names.filter(|_| is_outdated).collect()),
            lab,
            scratch,
        };
        for machine in &planned.plan.machines {
            world.machines.add_disk_and_docker(machine);
            world.machines.add_member(&machine.name);
        }
        let program = world.binary_of("master-1");
        world.note(&format!(
            "{} starts a lab in {}",
            program.display(),
            planned.plan.dir.display()
        ));
        world.lab.lab_of(&program, &["up"]).ok();
        world
    }

    pub(super) fn note(&self, text: &str) {
        self.journal.note(text);
    }

    /// Returns a path in the test's temporary directory.
    pub(super) fn scratch_path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    pub(super) fn plan(&self) -> Plan {
        crate::faults::read_lab_plan(&self.lab)
    }

    pub(super) fn pid(&self, machine: &str) -> Option<u32> {
        skiff_lab::process::running(&self.lab.path().join(format!("{machine}.pid")))
    }

    pub(super) fn log(&self, machine: &str) -> String {
        let log = std::fs::read(self.lab.path().join(format!("{machine}.log"))).unwrap();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Returns the path of the `skiff` binary that a machine runs, which depends on whether the
    /// machine is upgraded yet.
    pub(super) fn binary_of(&self, machine: &str) -> PathBuf {
        let old = std::env::var_os("TEST_OLD_PROGRAM").map(PathBuf::from);
        old.filter(|_| lock_ignoring_poison(&self.outdated).contains(machine))
            .unwrap_or_else(new_binary)
    }

    /// Switches a machine on and starts its process, unless the process already runs.
    pub(super) fn start_machine(&self, machine: &str) {
        self.lab.lab_of(&self.binary_of(machine), &["start", machine]).ok();
    }

    /// Waits until no other step has reserved the machines that `choose` returns, and then reserves
    /// them.
    pub(super) fn reserve_machines(&self, choose: impl Fn() -> Vec<String>) -> Reservation<'_> {
        self.wait_for("machines for a step", || self.machines.try_reserve(choose()))
    }

    /// Repeats `check` until it returns `Ok`. Panics after the default timeout.
    #[track_caller]
    pub(super) fn wait_for<T>(&self, what: &str, check: impl FnMut() -> Result<T, String>) -> T {
        self.wait_with_timeout(what, LIMIT, check)
    }

    /// Repeats `check` until it returns `Ok`. Panics after `limit`, or as soon as another step has
    /// failed.
    #[track_caller]
    pub(super) fn wait_with_timeout<T>(
        &self,
        what: &str,
        limit: Duration,
        mut check: impl FnMut() -> Result<T, String>,
    ) -> T {
        let mut last_report = Instant::now();
        eventually(what, limit, || {
            assert!(!self.journal.has_failed(), "{what}: given up, because another step failed");
            check().inspect_err(|complaint| {
                if last_report.elapsed() > WAIT_REPORT_INTERVAL {
                    last_report = Instant::now();
                    self.note(&format!(
                        "    still waiting for {what}: {:.300}",
                        last_error_line(complaint)
                    ));
                }
                std::thread::sleep(RETRY_DELAY);
            })
        })
    }

    /// Repeats a command until it succeeds, and writes its first failure to the journal.
    #[track_caller]
    pub(super) fn retry_until_success<T>(
        &self,
        what: &str,
        mut act: impl FnMut() -> Result<T, String>,
    ) -> T {
        let mut has_failed = false;
        self.wait_for(what, || {
            act().inspect_err(|error| {
                if !std::mem::replace(&mut has_failed, true) {
                    self.note(&format!(
                        "    `{what}` is repeated: {:.300}",
                        last_error_line(error)
                    ));
                }
            })
        })
    }

    /// Repeats `kubectl` until it succeeds.
    #[track_caller]
    pub(super) fn kubectl(&self, line: &str) -> String {
        self.retry_until_success(line, || self.try_kubectl(line))
    }

    pub(super) fn try_kubectl(&self, line: &str) -> Result<String, String> {
        self.lab.kubectl_line(&format!("--request-timeout=60s {line}")).result()
    }

    /// Runs `skiffctl`, which starts faster than `kubectl`.
    pub(super) fn skiffctl(&self, arguments: &[&str], input: Option<&str>) -> Output {
        run(skiffctl(&self.lab.kubeconfig(), arguments), input)
    }

    /// Runs a shell script in a pod of the shop.
    pub(super) fn shell(&self, pod: &str, script: &str) -> Result<String, String> {
        self.skiffctl(&["-n", "shop", "exec", pod, "--", "sh", "-ec", script], None).result()
    }

    /// Runs a `skiff` command with this cluster's data directory.
    pub(super) fn skiff(&self, line: &str) -> Result<String, String> {
        let mut command = skiff(&words(line));
        command.arg("--data-dir").arg(self.lab.path());
        run(command, None).result()
    }

    /// Sends a GET request for an API path, and returns the response body.
    pub(super) fn get_raw(&self, path: &str) -> Result<String, String> {
        self.skiffctl(&["get", "--request-timeout=20s", "--raw", path], None).result()
    }

    pub(super) fn get(&self, path: &str) -> Result<Value, String> {
        serde_json::from_str(&self.get_raw(path)?).map_err(|error| format!("{path}: {error}"))
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        Ok(array_items(&self.get(path)?["items"]).to_vec())
    }

    /// Returns the pods with this `app` label, except pods that have succeeded or failed.
    pub(super) fn active_pods(&self, app: &str) -> Result<Vec<Value>, String> {
        let mut pods = self.list(&format!("/api/v1/pods?labelSelector=app%3D{app}"))?;
        pods.retain(|pod| !has_finished(pod));
        Ok(pods)
    }

    /// Returns the store's newest revision.
    pub(super) fn revision(&self) -> Result<u64, String> {
        self.get("/api/v1/namespaces").map(|list| revision_of(&list))
    }

    pub(super) fn leader(&self) -> Result<String, String> {
        let group = self.get("/skiff/v1/members")?;
        let leader = array_items(&group["members"]).iter().find(|member| member["leader"] == true);
        leader
            .map(|member| string_or_empty(&member["name"]))
            .ok_or_else(|| format!("no leader: {group}"))
    }

    /// Copies the logs and the objects to a directory that is kept after the test, and returns that
    /// directory.
    fn save_logs_and_objects(&self) -> std::io::Result<PathBuf> {
        let directory = repository().join(format!("target/test-logs/soak/{}", self.journal.seed));
        skiff_util::files::remove_tree(&directory)?;
        std::fs::create_dir_all(&directory)?;
        std::fs::write(
            directory.join("steps"),
            self.journal.printed_text() + &self.journal.summary(),
        )?;
        for log in self.log_files() {
            std::fs::copy(&log, directory.join(log.file_name().unwrap()))?;
        }
        for node in self.machines.members("node") {
            let log = self.scratch_path("docker").join(&node).join("log");
            std::fs::copy(log, directory.join(format!("{node}.docker.log")))?;
        }
        for (file, line) in [
            ("objects.yaml", "get nodes,all,pv,pvc,endpointslices -A -o yaml"),
            ("events", "get events -A -o wide --sort-by=.metadata.creationTimestamp"),
            ("mesh.log", "-n kube-system logs -l app.kubernetes.io/name --prefix --tail=2000"),
        ] {
            let output = self.lab.kubeconfig().exists().then(|| self.try_kubectl(line));
            std::fs::write(directory.join(file), output.into_iter().flatten().collect::<String>())?;
        }
        Ok(directory)
    }

    /// Returns the log files of all machines, including machines that have left the cluster.
    pub(super) fn log_files(&self) -> Vec<PathBuf> {
        let dirs = [self.lab.path(), self.scratch_path("removed")];
        let files = dirs.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
        let paths = files.map(|file| file.path());
        paths.filter(|path| path.extension().is_some_and(|end| end == "log")).collect()
    }
}

impl Drop for SoakLab {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        // Repair the disks here, because a step that has failed does not repair its fault.
        self.machines.free_disks();
        for master in self.machines.members("master") {
            let _ = std::fs::remove_file(self.scratch_path("slow").join(master));
        }
        match self.save_logs_and_objects() {
            Ok(dir) => eprintln!("{}\nThe logs are in {}.", self.journal.summary(), dir.display()),
            Err(error) => eprintln!("{}\nThe logs are lost: {error}", self.journal.summary()),
        }
        // Remove the lab now. Otherwise its `Drop` would print its logs and objects after the
        // summary.
        self.lab.lab(&["down"]);
    }
}

/// Returns the last line of an error, without the quoted command that `Output::result` puts at the
/// start of the error.
fn last_error_line(error: &str) -> &str {
    error.rsplit_once("\": ").map_or(error, |(_, rest)| rest).lines().last().unwrap_or_default()
}

fn new_binary() -> PathBuf {
    skiff(&[]).get_program().into()
}

/// Compiles the library that slows down `fdatasync`, and returns its path. The library affects each
/// machine for which `dir` contains a file.
fn compile_slow_sync(dir: &Path) -> PathBuf {
    let library = dir.with_extension("so");
    let mut cc = Command::new("cc");
    cc.args(["-std=gnu23", "-shared", "-fPIC", "-xc", "-", "-o"]).arg(&library);
    cc.arg(format!("-DSLOW_DIR=\"{}\"", dir.display()));
    run(cc, Some(include_str!("slow_sync.c"))).ok();
    library
}
