//! Starts a master on the data directory of each release, and on its restored backup. The master
//! must serve every object that the release has served. `tests/releases/` has the data.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};
use skiff_test_needs::{ROOT, scaled, skipped};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const WAIT_PAUSE: Duration = Duration::from_millis(100);

#[test]
fn every_release_has_recorded_data() {
    for commit in released_commits() {
        let advice = format!("run `tests/releases/record.py PROGRAM {commit}`");
        assert!(archive_of(&commit).exists(), "the data of release {commit} is missing; {advice}");
    }
}

#[test]
fn the_objects_of_every_release_open_and_restore() {
    if skipped(ROOT) {
        return;
    }
    thread::scope(|scope| {
        for commit in released_commits() {
            let builder = thread::Builder::new().name(format!("release {commit}"));
            builder.spawn_scoped(scope, move || check_release(&commit)).unwrap();
        }
    });
}

/// Returns the commits in the table of releases of the upgrade guide.
fn released_commits() -> Vec<String> {
    let guide = include_str!("../../../docs/operate/upgrade.md");
    let lines = guide.lines().skip_while(|line| !line.starts_with("| Version | Commit |"));
    let rows = lines.skip(2).take_while(|line| line.starts_with('|'));
    let commits =
        Vec::from_iter(rows.map(|row| row.split('`').nth(1).expect("a commit").to_owned()));
    assert!(commits.len() >= 6, "the table of versions is found: {commits:?}");
    commits
}

fn archive_of(commit: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/releases/{commit}.tar.xz"))
}

fn check_release(commit: &str) {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    run(Command::new("tar").arg("-xf").arg(archive_of(commit)).arg("-C").arg(dir));
    let manifest = fs::read(dir.join("manifest.json")).expect("a manifest");
    let manifest: Value = serde_json::from_slice(&manifest).expect("JSON");
    let address = manifest["address"].as_str().expect("an address");

    // The processes of this thread get a network in which only the recorded master exists. So the
    // master keeps its address, and cannot reach anything at the recorded address of its node.
    unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
    run(Command::new("ip").args(["link", "set", "lo", "up"]));
    run(Command::new("ip").args(["address", "add", address, "dev", "lo"]));

    // Restore first, because the start of a master may change its keys.
    let restored = dir.join("restored");
    let mut restore = skiff("restore", &restored);
    restore.arg(dir.join("backup"));
    if dir.join("recovery.key").exists() {
        restore.arg("--recovery-key").arg(dir.join("recovery.key"));
    } else {
        restore.arg("--pki").arg(dir.join("master/pki"));
    }
    run(&mut restore);
    if manifest["backupHasVolumes"] == true {
        let staged =
            restored.join("store/volumes.new").join(manifest["volume"].as_str().expect("a name"));
        let is_staged = ["tar.gz", "link"].iter().any(|end| staged.with_extension(end).exists());
        assert!(is_staged, "the restore has not accepted the volume {staged:?}");
    }

    for data_dir in [dir.join("master"), restored] {
        let master = Master::start(data_dir, address);
        master.wait_for_garbage_collector();
        for (collection, objects) in manifest["objects"].as_object().expect("collections") {
            master.assert_serves(collection, objects.as_array().expect("a list"));
        }
    }
}

fn skiff(subcommand: &str, data_dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_skiff"));
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.arg(subcommand).arg("--data-dir").arg(data_dir);
    command
}

#[track_caller]
fn run(command: &mut Command) -> Vec<u8> {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// A `skiff server` process. It renews the recorded certificates if they have expired.
struct Master {
    data_dir: PathBuf,
    process: Child,
}

impl Master {
    fn start(data_dir: PathBuf, address: &str) -> Self {
        let log = File::create(data_dir.with_extension("log")).expect("a log");
        let mut server = skiff("server", &data_dir);
        server.args(["--master-name", "master-1", "--node-ip", address]);
        let process = server.stdout(Stdio::null()).stderr(log).spawn().expect("skiff starts");
        let master = Self { data_dir, process };
        master.wait_for("the start", &["get", "--raw", "/readyz"], |_| true);
        master
    }

    fn skiffctl(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_skiffctl"));
        command.env_clear().env("KUBECONFIG", self.data_dir.join("admin.kubeconfig"));
        command.args(arguments);
        command
    }

    /// Repeats a `skiffctl` command until it succeeds with an output that `is_expected` accepts.
    fn wait_for(&self, what: &str, arguments: &[&str], is_expected: impl Fn(&str) -> bool) {
        let deadline = Instant::now() + scaled(WAIT_TIMEOUT);
        loop {
            let output = self.skiffctl(arguments).output().expect("skiffctl starts");
            if output.status.success() && is_expected(&String::from_utf8_lossy(&output.stdout)) {
                return;
            }
            assert!(Instant::now() < deadline, "{what} takes too long: {output:?}");
            thread::sleep(WAIT_PAUSE);
        }
    }

    /// Creates an object without a living owner, and waits until it is deleted. By then, the
    /// controllers have had their chance to delete recorded objects.
    fn wait_for_garbage_collector(&self) {
        let owner = json!({"apiVersion": "v1", "kind": "configmap", "name": "missing", "uid": "1"});
        let metadata = json!({"name": "garbage", "namespace": "shop", "ownerReferences": [owner]});
        let garbage = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        let file = self.data_dir.with_extension("json");
        fs::write(&file, garbage.to_string()).expect("a writable directory");
        run(self.skiffctl(&["create", "-f"]).arg(file));
        let list = ["get", "configmaps", "-n", "shop", "-o", "name"];
        self.wait_for("the garbage collector", &list, |names| !names.contains("garbage"));
    }

    fn assert_serves(&self, collection: &str, recorded_objects: &[Value]) {
        let list = run(&mut self.skiffctl(&["get", "--raw", collection]));
        let list: Value = serde_json::from_slice(&list).expect("JSON");
        let served_objects = list["items"].as_array().expect("a list");
        for recorded in recorded_objects {
            let uid = &recorded["metadata"]["uid"];
            let served = served_objects.iter().find(|served| served["metadata"]["uid"] == *uid);
            let served = served.unwrap_or_else(|| panic!("{collection} has lost {recorded}"));
            assert!(served["metadata"]["deletionTimestamp"].is_null(), "being deleted: {served}");
            assert!(contains(served, recorded), "recorded: {recorded}\nserved: {served}");
        }
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        // Errors are ignored, because the process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            let log = self.data_dir.with_extension("log");
            eprintln!("{log:?}:\n{}", fs::read_to_string(&log).unwrap_or_default());
        }
    }
}

/// Returns whether `served` has every value of `recorded`. A later version may add fields, and may
/// leave out empty fields.
fn contains(served: &Value, recorded: &Value) -> bool {
    match recorded {
        Value::Object(fields) => fields.iter().all(|(name, value)| contains(&served[name], value)),
        Value::Array(items) => {
            let served_items = served.as_array().map_or(&[][..], Vec::as_slice);
            let mut pairs = served_items.iter().zip(items);
            served_items.len() == items.len() && pairs.all(|(served, item)| contains(served, item))
        }
        Value::Null => true,
        _ => served == recorded || (served.is_null() && recorded == ""),
    }
}
