//! Tests that volumes keep their data during `skiffctl volume` commands, faults, backups and
//! restores. The tests use a lab of two nodes.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use skiff_tests::{Lab, Output, Shared, SmallDisk, eventually, run, skiff, skiffctl, step, words};

const LIMIT: Duration = Duration::from_secs(60);
const NODES: [&str; 2] = ["node-1", "node-2"];
/// A shell command that prints one checksum of the names, metadata and content of all files in a
/// directory.
const CHECKSUM_FILES: &str =
    "find . -printf '%p %y %m %U %n %T@\\n' -type f -exec cksum {} + | sort | cksum";

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

fn run_shell_in_dir(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    run(command, None).ok()
}

/// A claim and its volume, into which test files were imported. A new volume is stored on node-1.
struct TestVolume<'a> {
    lab: &'a Lab,
    claim: &'static str,
    name: String,
    /// The working directory of `skiffctl volume` commands. It contains `in.tgz`, the archive of
    /// the imported files.
    scratch: tempfile::TempDir,
    expected_checksum: String,
}

impl<'a> TestVolume<'a> {
    fn new(lab: &'a Lab, claim: &'static str, class: &str) -> Self {
        lab.apply(&[json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
                     "resources": {"requests": {"storage": "1Gi"}}},
        })]);
        let scratch = tempfile::tempdir().unwrap();
        let make = "mkdir in; cd in; seq 200000 | split -l 400; echo kept > file; chown 7 file";
        let expected_checksum = run_shell_in_dir(
            scratch.path(),
            &format!("{make}; tar -H posix -czf ../in.tgz .; {CHECKSUM_FILES}"),
        );
        let mut volume = Self { lab, claim, name: String::new(), scratch, expected_checksum };
        volume.run_volume_command("import", "in.tgz").ok();
        volume.run_volume_command("move", "--to node-1").ok();
        volume.name = lab.kubectl(&["get", "pvc", claim, "-o=jsonpath={.spec.volumeName}"]).ok();
        volume.assert_only_on("node-1");
        volume
    }

    fn volume_command(&self, action: &str, arguments: &str) -> Command {
        let line = format!("volume {action} {} {arguments}", self.claim);
        let mut command = skiffctl(&self.lab.kubeconfig(), &words(line.trim()));
        command.current_dir(self.scratch.path());
        command
    }

    fn run_volume_command(&self, action: &str, arguments: &str) -> Output {
        run(self.volume_command(action, arguments), None)
    }

    fn dir_on_node(&self, node: &str) -> PathBuf {
        self.lab.path().join(node).join("volumes").join(&self.name)
    }

    #[track_caller]
    fn assert_only_on(&self, node: &str) {
        assert_eq!(
            run_shell_in_dir(&self.dir_on_node(node), CHECKSUM_FILES),
            self.expected_checksum
        );
        let directories =
            run_shell_in_dir(&self.lab.path(), &format!("echo */volumes/{}*", self.name));
        assert_eq!(directories, format!("{node}/volumes/{}", self.name));
        let rows =
            run(skiffctl(&self.lab.kubeconfig(), &["volume", "ls", "--node", node]), None).ok();
        assert!(
            rows.lines().any(|row| row.contains(&self.name) && row.ends_with("Bound")),
            "{rows}"
        );
    }

    /// Creates a pod that mounts the claim and prints the file `/data/file`. The pod fails if that
    /// file is missing.
    fn add_pod(&self, node: Option<&str>) {
        self.lab.apply(&[json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": self.claim},
            "spec": {
                "nodeName": node, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
                "containers": [{
                    "name": "c", "image": "skiff-example/busybox", "imagePullPolicy": "Never",
                    "command": ["sh", "-c", "trap exit TERM; cat /data/file || exit; sleep 3600 & wait"],
                    "volumeMounts": [{"name": "v", "mountPath": "/data"}],
                }],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": self.claim}}],
            },
        })]);
    }

    fn wait_for_pod_output(&self, verb: &str, text: &str) {
        let pod = format!("pod/{}", self.claim);
        self.lab.wait(text, LIMIT, &[verb, &pod], |output| output.contains(text));
    }
}

#[test]
fn faults_during_a_move_lose_nothing() {
    let lab = LAB.get();
    let volume = TestVolume::new(&lab, "faults", "local");

    step("a full disk");
    let disk = SmallDisk::mount(&lab.path().join("node-2/volumes"), 1);
    let refused = volume.run_volume_command("move", "--to node-2").refused();
    assert!(refused.contains("No space left"), "{refused}");
    volume.assert_only_on("node-1");
    // The unpacked size of a compressed archive is unknown in advance, so this import runs out of
    // space while it unpacks the archive.
    let other = TestVolume::new(&lab, "roomy", "local");
    run_shell_in_dir(other.scratch.path(), "tar -C in -cf one.tar file");
    other.run_volume_command("import", "one.tar --overwrite").ok();
    other.run_volume_command("move", "--to node-2").ok();
    assert!(
        other.run_volume_command("import", "in.tgz --overwrite").refused().contains("does not fit")
    );
    assert_eq!(run_shell_in_dir(&other.dir_on_node("node-2"), "cat ../pvc-*/*"), "kept");
    other.run_volume_command("move", "--to node-1").ok();
    drop(disk);

    let [mut old, mut new] = NODES;
    let all_victims = "skiffctl old new master-1";
    let during_copy = all_victims.split(' ').map(|victim| ("copy", victim));
    let at_other_moments = ["mark", "switch", "removal"].map(|moment| (moment, all_victims));
    for (moment, victims) in during_copy.chain(at_other_moments) {
        step(&format!("kill -9 of {victims} at the {moment}"));
        let victims = victims.replace("old", old).replace("new", new);
        let machines: Vec<&str> =
            victims.split(' ').filter(|victim| *victim != "skiffctl").collect();
        let to = format!("--to {new}");
        let mut command = volume.volume_command("move", &to);
        let mut moving = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        // Wait for the first output of `skiffctl`, which comes before it annotates the volume for
        // the move. The kill may come later than the intended moment, and must do no harm then
        // either.
        moving.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let is_reached = || match moment {
            "copy" => volume.dir_on_node(new).with_extension("new").join("xaa").exists(),
            "switch" => volume.dir_on_node(new).exists(),
            "removal" => !volume.dir_on_node(old).join("xaa").exists(),
            _ => lab.kubectl(&["describe", "pv", &volume.name]).ok().contains("skiff.dev/copies"),
        };
        while !is_reached() && moving.try_wait().unwrap().is_none() {
            std::thread::sleep(Duration::from_micros(200));
        }
        if victims.contains("skiffctl") {
            moving.kill().unwrap();
        }
        for machine in &machines {
            let pid = std::fs::read_to_string(lab.path().join(format!("{machine}.pid"))).unwrap();
            let pid = pid.split_whitespace().next().unwrap().parse().unwrap();
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        }
        moving.wait().unwrap();
        for action in ["kill", "start"].into_iter().filter(|_| !machines.is_empty()) {
            lab.lab(&[&[action], machines.as_slice()].concat()).ok();
        }
        eventually("the second run", LIMIT, || volume.run_volume_command("move", &to).result());
        volume.assert_only_on(new);
        (old, new) = (new, old);
    }

    step("moves at the same time");
    let moves =
        [new, new, old].map(|to| volume.volume_command("move", &format!("--to {to}")).spawn());
    for moving in moves {
        moving.unwrap().wait().unwrap();
    }
    volume.run_volume_command("move", "--to node-1").ok();
    volume.assert_only_on("node-1");
}

#[test]
fn an_outdated_object_destroys_and_hides_no_files() {
    let lab = LAB.get();
    let volume = TestVolume::new(&lab, "outdated", "shared");
    volume.run_volume_command("move", "--to node-2").ok();
    // Set the annotations that the PersistentVolume would have after restoring a backup from the
    // middle of that move.
    let old = format!("{}=node-1 skiff.dev/copies=node-2", skiff_api::volume::HOME);
    lab.kubectl_line(&format!("annotate --overwrite pv {} {old}", volume.name)).ok();
    for (action, arguments) in [("move", "--to node-2"), ("cancel", ""), ("export", "out.tar")] {
        let refused = volume.run_volume_command(action, arguments).refused();
        assert!(refused.contains("--to node-2 --adopt"), "{action}: {refused}");
    }
    volume.run_volume_command("move", "--to node-2 --adopt").ok();
    volume.assert_only_on("node-2");
}

#[test]
fn pods_wait_for_a_move_and_follow_it() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    let volume = TestVolume::new(&lab, "drained", "local");
    let annotate_as_moving =
        format!("annotate pv {} skiff.dev/transfer=move:node-2:killed", volume.name);
    ctl(&annotate_as_moving).ok();
    volume.add_pod(Some("node-1"));
    volume.wait_for_pod_output("describe", "is being moved to node node-2");
    volume.run_volume_command("cancel", "").ok();
    volume.wait_for_pod_output("logs", "kept");
    assert!(
        volume
            .run_volume_command("move", "--to node-2")
            .refused()
            .contains("pod drained on node node-1")
    );

    assert!(ctl("drain node-1 --force").stderr.contains("volume move --from node-1"));
    ctl(&annotate_as_moving).ok();
    ctl("uncordon node-1").ok();
    volume.add_pod(None);
    volume.wait_for_pod_output("describe", "FailedScheduling");
    ctl("volume move --from node-1").ok();
    volume.wait_for_pod_output("logs", "kept");
    volume.assert_only_on("node-2");
    ctl("delete pod drained").ok();
}

#[test]
fn a_lost_volume_is_not_an_empty_one() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    for (claim, class) in [("gone-local", "local"), ("gone-shared", "shared")] {
        let volume = TestVolume::new(&lab, claim, class);
        let lose_files = || {
            let describe = ["describe", "pv", &volume.name];
            lab.wait("the record", LIMIT, &describe, |description| {
                description.contains("skiff.dev/created")
            });
            run_shell_in_dir(&lab.path(), &format!("rm -r node-1/volumes/{}", volume.name));
        };
        lose_files();
        run_shell_in_dir(
            volume.scratch.path(),
            "tar -cf none.tar -T /dev/null; tar -C in -cf one.tar file",
        );
        for (action, arguments) in
            [("export", "out"), ("move", "--to node-2"), ("import", "none.tar")]
        {
            let refused = volume.run_volume_command(action, arguments).refused();
            assert!(refused.contains("files are missing"), "{action}: {refused}");
        }
        assert!(ctl("volume ls").ok().contains("Missing"));
        volume.add_pod(Some("node-1"));
        volume.wait_for_pod_output("describe", "files are missing");
        volume.run_volume_command("import", "in.tgz").ok();
        volume.wait_for_pod_output("logs", "kept");
        ctl(&format!("delete pod {claim}")).ok();

        step("an archive without ./ leaves the directory's owner and mode");
        run_shell_in_dir(&volume.dir_on_node("node-1"), "chown 7 .; chmod 700 .");
        volume.run_volume_command("import", "one.tar --overwrite").ok();
        assert_eq!(run_shell_in_dir(&volume.dir_on_node("node-1"), "stat -c %u:%a ."), "7:700");

        step("start empty, and delete a lost volume");
        lose_files();
        ctl(&format!("annotate pv {} skiff.dev/created-", volume.name)).ok();
        volume.add_pod(Some("node-1"));
        volume.wait_for_pod_output("logs", "No such file");
        lose_files();
        ctl(&format!("delete pod/{claim} pvc/{claim}")).ok();
        lab.wait("the deletion", LIMIT, &["get", "pv"], |rows| !rows.contains(&volume.name));
    }
}

#[test]
fn saved_objects_find_their_files_again() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    let volume = TestVolume::new(&lab, "saved", "local");
    let name = &volume.name;
    let file = volume.scratch.path().join("saved.json");
    std::fs::write(&file, ctl(&format!("get pv/{name} pvc/saved -o json")).ok()).unwrap();
    run_shell_in_dir(&lab.path(), &format!("mv node-1/volumes/{name} ."));
    ctl(&format!("delete pvc/saved pv/{name} --ignore-not-found")).ok();
    run_shell_in_dir(&lab.path(), &format!("mv {name} node-1/volumes"));
    assert!(ctl("volume ls -A").stderr.contains(&format!("{name}, which no volume uses")));

    lab.kubectl(&["create", "-f", file.to_str().unwrap()]).ok();
    let patch = r#"{"spec":{"claimRef":{"uid":null}}}"#;
    lab.wait("the advice", LIMIT, &["describe", "pvc", "saved"], |description| {
        description.contains(patch)
    });
    run(skiffctl(&lab.kubeconfig(), &["patch", "pv", name, "-p", patch]), None).ok();
    lab.wait("the binding", LIMIT, &["get", "pvc", "saved"], |row| row.contains("Bound"));
    volume.assert_only_on("node-1");
}

/// Runs `skiff` with the data directory of the lab's master.
fn skiff_for_master(lab: &Lab, line: &str) -> Output {
    let mut command = skiff(&words(line));
    command.arg("--data-dir").arg(lab.path().join("master-1"));
    run(command, None)
}

/// Writes a backup that contains only these volumes, and returns the command's output. The other
/// volumes are skipped, because other tests leave volumes behind that cannot be saved.
fn back_up_only(lab: &Lab, volumes: &[&TestVolume<'_>], file: &str) -> String {
    let mut line = format!("backup {file}");
    for name in lab.kubectl_line("get pv -o jsonpath={..metadata.name}").ok().split(' ') {
        if volumes.iter().all(|volume| volume.name != name) {
            line += &format!(" --skip-volume pv/{name}");
        }
    }
    skiff_for_master(lab, &line).ok()
}

/// Creates a backup that contains only this volume, and returns the backup's path.
fn back_up_single_volume(volume: &TestVolume<'_>) -> String {
    let file = volume.scratch.path().join("backup").display().to_string();
    back_up_only(volume.lab, &[volume], &file);
    file
}

/// Asserts that files show one instant of a writer that appends a line to each of them in turn.
/// `line_counts` is in the writer's order, and each file had `oldest` lines before the copy began.
#[track_caller]
fn assert_one_instant(line_counts: &[u64], oldest: u64) {
    let most = line_counts[0];
    let fewest = line_counts[line_counts.len() - 1];
    assert!(line_counts.iter().rev().is_sorted() && most - fewest <= 1, "{line_counts:?}");
    assert!(fewest >= oldest, "{line_counts:?} is older than {oldest}");
}

#[test]
fn copies_of_busy_claims_show_one_instant() {
    let lab = LAB.get();
    let tables = TestVolume::new(&lab, "tables", "local");
    let journal = TestVolume::new(&lab, "journal", "local");
    let script = "trap exit TERM; while sleep 0.005; do \
                  echo >>/tables/first; echo >>/journal/second; echo >>/tables/third; done";
    let claims = [tables.claim, journal.claim];
    let mounts = claims.map(|claim| json!({"name": claim, "mountPath": format!("/{claim}")}));
    let volumes =
        claims.map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
    lab.apply(&[json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "busy"},
        "spec": {
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "volumes": volumes,
            "containers": [{
                "name": "c", "image": "skiff-example/busybox", "imagePullPolicy": "Never",
                "command": ["sh", "-c", script], "volumeMounts": mounts,
            }],
        },
    })]);
    lab.wait("the writer", LIMIT, &["get", "pod", "busy"], |row| row.contains("Running"));

    // Each line is one byte long.
    let last_file = tables.dir_on_node("node-1").join("third");
    let count_written_lines = || last_file.metadata().map_or(0, |metadata| metadata.len());
    let wait_for_new_lines = || {
        let known = count_written_lines();
        eventually("new lines", LIMIT, || match count_written_lines() {
            count if count > known => Ok(count),
            count => Err(format!("still {count} lines")),
        })
    };
    let scratch = tables.scratch.path();
    let count_lines = |command: &str| -> u64 {
        run_shell_in_dir(scratch, &format!("{command} | wc -l")).parse().unwrap()
    };

    step("a backup pauses the pod once for both claims");
    let oldest = wait_for_new_lines();
    let backup = scratch.join("backup").display().to_string();
    let output = back_up_only(&lab, &[&tables, &journal], &backup);
    assert_eq!(output.matches("paused pod default/busy for ").count(), 1, "{output}");
    let files = [(&tables, "first"), (&journal, "second"), (&tables, "third")];
    let saved = files.map(|(volume, file)| {
        count_lines(&format!("tar -xOf backup volumes/{}.tar.gz | tar -xzO ./{file}", volume.name))
    });
    assert_one_instant(&saved, oldest);

    step("an export");
    let oldest = wait_for_new_lines();
    let export = tables.run_volume_command("export", "out.tar");
    assert!(export.stderr.contains("paused pod default/busy for "), "{}", export.stderr);
    export.ok();
    let exported =
        ["first", "third"].map(|file| count_lines(&format!("tar -xOf out.tar ./{file}")));
    assert_one_instant(&exported, oldest);

    wait_for_new_lines();
    lab.kubectl_line("delete pod/busy pvc/tables pvc/journal").ok();
    lab.wait("the deletion", LIMIT, &["get", "pv"], |rows| {
        !rows.contains(&tables.name) && !rows.contains(&journal.name)
    });

    step("one command restores both deleted claims");
    let both = "--volume default/tables --volume default/journal";
    skiff_for_master(&lab, &format!("restore {backup} {both}")).ok();
    let restored = files.map(|(volume, file)| {
        count_lines(&format!("cat {}", volume.dir_on_node("node-1").join(file).display()))
    });
    assert_eq!(restored, saved);
    let single = skiff_for_master(&lab, &format!("restore {backup} --volume default/tables"));
    assert!(single.stderr.contains(both), "{}", single.stderr);
    single.refused();
    lab.kubectl_line("delete pvc/tables pvc/journal").ok();
    lab.wait("the second deletion", LIMIT, &["get", "pv"], |rows| {
        !rows.contains(&tables.name) && !rows.contains(&journal.name)
    });
}

#[test]
fn a_claim_that_is_being_deleted_keeps_its_newest_files() {
    let lab = LAB.get();
    // While a claim is being deleted, Skiff must also warn against stopping the pods of other
    // claims. Such a pod may belong to the same workload, which must not be scaled to 0.
    let neighbour = TestVolume::new(&lab, "neighbour", "local");
    neighbour.add_pod(None);
    neighbour.wait_for_pod_output("logs", "kept");

    for claim in ["by-restore", "by-import", "created-again"] {
        step(claim);
        let volume = TestVolume::new(&lab, claim, "local");
        let backup = back_up_single_volume(&volume);
        let restore =
            || skiff_for_master(&lab, &format!("restore {backup} --volume default/{claim}"));
        volume.add_pod(None);
        volume.wait_for_pod_output("logs", "kept");
        run_shell_in_dir(&volume.dir_on_node("node-1"), "echo today > photo");
        lab.kubectl_line(&format!("delete pvc {claim} --wait=false")).ok();

        for used in [&volume, &neighbour] {
            assert!(
                used.run_volume_command("move", "--to node-2")
                    .refused()
                    .contains("do not stop that pod yet")
            );
        }
        let first = if claim == "by-import" {
            volume.run_volume_command("import", "in.tgz")
        } else {
            restore()
        };
        assert!(first.refused().contains("The files are safe now"));
        assert!(restore().refused().contains("is being deleted"));
        lab.kubectl_line(&format!("delete pod {claim}")).ok();
        lab.wait("the release", LIMIT, &["get", "pv", &volume.name], |row| {
            row.contains("Released")
        });

        if claim == "created-again" {
            let successor = TestVolume::new(&lab, claim, "local");
            let refused = restore().refused();
            assert!(refused.contains(&format!("volume export pv/{} ", volume.name)), "{refused}");
            lab.kubectl_line(&format!("delete pvc {claim}")).ok();
            lab.wait("the deletion", LIMIT, &["get", "pv"], |rows| !rows.contains(&successor.name));
        }
        assert!(restore().ok().contains("is back with the files"));
        let bound = lab.kubectl(&["get", "pvc", claim, "-o=jsonpath={.spec.volumeName}"]).ok();
        assert_eq!(bound, volume.name);
        assert_eq!(run_shell_in_dir(&volume.dir_on_node("node-1"), "cat photo"), "today");
    }
    lab.kubectl_line("delete pod neighbour").ok();
}

#[test]
fn the_advice_for_a_deleted_claim_spares_the_claims_of_other_replicas() {
    let lab = LAB.get();
    let volumes = ["data-db-0", "data-db-1"].map(|claim| TestVolume::new(&lab, claim, "local"));
    let container = json!({
        "name": "c", "image": "skiff-example/busybox", "imagePullPolicy": "Never",
        "command": ["sleep", "3600"], "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    lab.apply(&[json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {
            "replicas": 2, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": "db"}},
            "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
            "template": {
                "metadata": {"labels": {"app": "db"}},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
            },
            "volumeClaimTemplates": [{
                "metadata": {"name": "data"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            }],
        },
    })]);
    lab.wait("the replicas", LIMIT, &["get", "statefulset", "db"], |row| row.contains("2/2"));
    assert!(
        volumes[1]
            .run_volume_command("move", "--to node-2")
            .refused()
            .contains("do not stop that pod yet")
    );

    step("a restore rescues the files even if the backup does not contain them");
    let backup = volumes[0].scratch.path().join("plain").display().to_string();
    skiff_for_master(&lab, &format!("backup --volumes=false {backup}")).ok();
    lab.kubectl_line("delete pvc data-db-0 --wait=false").ok();
    let advice =
        skiff_for_master(&lab, &format!("restore {backup} --volume default/data-db-0")).refused();
    lab.kubectl_line("scale statefulset db --replicas 0").ok();
    for volume in &volumes {
        lab.wait("the release", LIMIT, &["get", "pv", &volume.name], |row| {
            row.contains("Released")
        });
    }

    step("the advice for a user without a backup brings both claims back");
    let patch = advice.split('`').find(|part| part.contains("skiffctl patch")).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", patch]);
    run(shell, None).ok();
    lab.kubectl_line("scale statefulset db --replicas 2").ok();
    for pod in ["db-0", "db-1"] {
        lab.wait("the files", LIMIT, &["exec", pod, "--", "cat", "/data/file"], |text| {
            text == "kept"
        });
    }
    lab.kubectl_line("delete statefulset db --cascade=foreground").ok();
}

#[test]
fn an_empty_copy_erases_files_only_after_a_warning() {
    let lab = LAB.get();
    let volume = TestVolume::new(&lab, "emptied", "local");
    let dir = volume.dir_on_node("node-1");
    run_shell_in_dir(&dir, "rm ./*; mkdir inbox");
    let backup = back_up_single_volume(&volume);
    volume.run_volume_command("export", "empty.tgz").ok();

    let restore = |flags: &str| {
        skiff_for_master(&lab, format!("restore {backup} --volume default/emptied {flags}").trim())
    };
    let import = |flags: &str| volume.run_volume_command("import", &format!("empty.tgz {flags}"));
    for replace in [&restore as &dyn Fn(&str) -> Output, &import] {
        run_shell_in_dir(&dir, "echo today > photo");
        let refused = replace("").refused();
        assert!(refused.contains("is empty") && !refused.contains("--overwrite"), "{refused}");
        assert!(dir.join("photo").exists());

        let erased = replace("--overwrite");
        assert!(erased.stderr.contains("erases all files"), "{}", erased.stderr);
        erased.ok();
        assert!(!dir.join("photo").exists());
    }
}

#[test]
fn archives_and_backups_bring_data_back() {
    let lab = LAB.get();
    let lost_volume = TestVolume::new(&lab, "lost", "local");
    let kept_volume = TestVolume::new(&lab, "kept", "shared");
    kept_volume.run_volume_command("move", "--to node-2").ok();
    kept_volume.run_volume_command("export", "out.tar").ok();
    run_shell_in_dir(
        kept_volume.scratch.path(),
        "head -c -1024 out.tar > cut.tar; tar -cf none.tar -T /dev/null",
    );
    assert!(kept_volume.run_volume_command("import", "out.tar").refused().contains("--overwrite"));
    assert!(
        kept_volume
            .run_volume_command("import", "cut.tar --overwrite")
            .refused()
            .contains("truncated")
    );
    assert!(
        kept_volume
            .run_volume_command("import", "none.tar --overwrite")
            .refused()
            .contains("keeps its files")
    );
    kept_volume.assert_only_on("node-2");
    run_shell_in_dir(&kept_volume.dir_on_node("node-2"), "rm file; touch other");
    kept_volume.run_volume_command("import", "out.tar --overwrite").ok();
    kept_volume.assert_only_on("node-2");

    step("back up");
    let empty_volume = TestVolume::new(&lab, "empty", "local");
    empty_volume.run_volume_command("move", "--to node-2").ok();
    // This pod runs throughout the restore.
    empty_volume.add_pod(None);
    empty_volume.wait_for_pod_output("logs", "kept");
    run_shell_in_dir(&empty_volume.dir_on_node("node-2"), "rm ./*");
    lost_volume.add_pod(None);
    lost_volume.wait_for_pod_output("logs", "kept");
    let master = lab.path().join("master-1");
    let file = lost_volume.scratch.path().join("backup");
    let master = master.to_str().unwrap();
    let file = file.to_str().unwrap();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let backup = |arguments: &str| {
        let line = format!("{program} backup --volumes --data-dir {master} {arguments}");
        lab.exec("master-1", &["bash", "-o", "pipefail", "-c", &line])
    };
    let moved_volume = TestVolume::new(&lab, "moved-since", "local");
    backup(file).ok();
    let refused =
        kept_volume.run_volume_command("import", &format!("{file} --overwrite")).refused();
    assert!(refused.contains("restore BACKUP --volume default/kept --overwrite"), "{refused}");
    moved_volume.run_volume_command("move", "--to node-2").ok();
    run_shell_in_dir(&moved_volume.dir_on_node("node-2"), "echo newer > file");
    lab.kubectl_line("delete pod lost").ok();

    step("a backup that lacks a volume does not replace the last complete backup");
    let complete_backup = std::fs::read(file).unwrap();
    let away = lost_volume.dir_on_node("node-1").with_file_name("away");
    std::fs::rename(lost_volume.dir_on_node("node-1"), &away).unwrap();
    assert!(backup(file).refused().contains("cannot save claim default/lost"));
    assert!(std::fs::read(file).unwrap() == complete_backup);
    let archive_entries = run_shell_in_dir(lost_volume.scratch.path(), "tar -tf backup.incomplete");
    assert!(
        archive_entries.contains(&kept_volume.name)
            && !archive_entries.contains(&lost_volume.name)
            && archive_entries.ends_with("objects")
    );
    assert_eq!(backup("--skip-volume default/lost /dev/fd/1 | tar -ti").ok(), archive_entries);
    backup(&format!("--skip-volume default/lost {file}")).ok();
    run_shell_in_dir(lost_volume.scratch.path(), "mv backup.*Z backup");
    assert!(std::fs::read(file).unwrap() == complete_backup, "the last copy of the volume stays");
    std::fs::rename(away, lost_volume.dir_on_node("node-1")).unwrap();

    step("a backup stops above the eviction threshold");
    let small = kept_volume.scratch.path().join("small");
    std::fs::create_dir(&small).unwrap();
    let disk = SmallDisk::mount(&small, 12);
    run_shell_in_dir(&small, &format!("cp -a {master}/pki {master}/api-url ."));
    run_shell_in_dir(&kept_volume.dir_on_node("node-2"), "head -c 12M /dev/urandom > photos");
    let line = format!("{program} backup --volumes --data-dir {0} {0}/backup", small.display());
    assert!(lab.exec("master-1", &words(&line)).refused().contains("no pod is evicted"));
    assert_eq!(run_shell_in_dir(&small, "find . -name '*backup*' -o -name '*.part'"), "");
    drop(disk);

    step("lose the store and a volume");
    lab.lab(&["stop", "master-1", "node-1"]).ok();
    run_shell_in_dir(&kept_volume.dir_on_node("node-2"), "echo newer > file");
    // Simulate the loss of node-1's disk, which also loses the node's record that this volume was
    // moved away.
    run_shell_in_dir(&lab.path(), &format!("rm -f node-1/volumes/.{}", moved_volume.name));
    run_shell_in_dir(
        &lab.path(),
        &format!("mv master-1/store node-1/volumes/{} .", lost_volume.name),
    );
    run_shell_in_dir(lost_volume.scratch.path(), "head -c 100000 backup > backup.cut");
    let restore = |file: &str| run(skiff(&["restore", file, "--data-dir", master]), None);
    assert!(restore(&format!("{file}.cut")).refused().contains("use another backup"));
    restore(file).ok();

    step("the volume waits for its node");
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the report", LIMIT, &["describe", "pvc", "kept"], |description| {
        description.contains("VolumeKept")
    });
    assert_eq!(run_shell_in_dir(&kept_volume.dir_on_node("node-2"), "cat file"), "newer");
    lab.kubectl_line("delete pod lost --force --grace-period=0").ok();
    lost_volume.add_pod(Some("node-1"));
    lab.lab(&["start", "node-1"]).ok();
    lost_volume.wait_for_pod_output("logs", "kept");
    lost_volume.assert_only_on("node-1");
    lab.wait("the report", LIMIT, &["describe", "pvc", "empty"], |description| {
        description.contains("Restored")
    });

    step("a volume that was moved after the backup waits for a decision");
    let describe = ["describe", "pvc", moved_volume.claim];
    lab.wait("the advice", LIMIT, &describe, |description| {
        description.contains("--to node-2 --adopt")
    });
    assert!(!moved_volume.dir_on_node("node-1").exists());
    let move_all =
        run(skiffctl(&lab.kubeconfig(), &words("volume move --from node-1 --to node-1")), None);
    assert!(move_all.refused().contains("may be newer than the backup"));
    moved_volume.run_volume_command("move", "--to node-2 --adopt").ok();
    lab.wait("the report", LIMIT, &describe, |description| description.contains("VolumeKept"));
    assert_eq!(run_shell_in_dir(&moved_volume.dir_on_node("node-2"), "cat file"), "newer");

    step("a single claim is restored");
    let restore_with = |arguments: &str| {
        run(skiff(&words(&format!("restore {file} --data-dir {master} {arguments}"))), None)
    };
    let rows = restore_with("--list").ok();
    assert!(
        rows.lines().any(|row| row.starts_with("default/lost ") && row.contains(&lost_volume.name))
    );
    assert!(
        restore_with("--volume default/lost --overwrite").refused().contains("delete pod lost")
    );
    lab.kubectl_line("delete pod lost empty").ok();
    assert!(restore_with("--volume default/kept --node node-1").refused().contains("--overwrite"));
    restore_with("--volume default/kept --node node-1 --overwrite").ok();
    kept_volume.assert_only_on("node-1");

    step("a deleted claim has its files before its pod starts");
    lab.kubectl_line("delete pvc lost").ok();
    lab.wait("the deletion", LIMIT, &["get", "pv"], |rows| !rows.contains(&lost_volume.name));
    lost_volume.add_pod(None);
    restore_with("--volume default/lost").ok();
    lost_volume.wait_for_pod_output("logs", "kept");

    step("a claim and its pod leave a dead node");
    lab.lab(&["stop", "node-1"]).ok();
    let dead = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    let patch = ["patch", "node", "node-1", "--subresource=status", "-p", dead];
    run(skiffctl(&lab.kubeconfig(), &patch), None).ok();
    assert!(
        restore_with("--volume default/lost")
            .refused()
            .contains("default/lost --node node-2 --data-dir")
    );
    for target in ["pod/lost", "pvc/lost", "node/node-1"] {
        let answer = run(skiffctl(&lab.kubeconfig(), &["why", target]), None).ok();
        assert!(answer.contains("holds the only copy of claim default/lost"), "{answer}");
    }
    // The checks of Docker do not matter here, so they get a socket that does not exist.
    let check = format!("{program} check --data-dir {master} --docker-socket {file}.sock -o json");
    let findings = lab.exec("master-1", &words(&check)).stdout;
    let printed =
        findings.split('`').find(|part| part.contains("--volume default/lost --node node-2"));
    let arguments = printed.and_then(|command| command.strip_prefix("skiff ")).expect(&findings);
    run(skiff(&words(arguments)), None).ok();
    lost_volume.wait_for_pod_output("logs", "kept");
    lab.lab(&["start", "node-1"]).ok();
    assert_eq!(
        NODES.map(|node| run_shell_in_dir(&lost_volume.dir_on_node(node), CHECKSUM_FILES)
            == lost_volume.expected_checksum),
        [true; 2]
    );
    lab.kubectl_line("delete pod lost").ok();
    lab.kubectl_line("wait node/node-1 --for=condition=Ready").ok();
}
