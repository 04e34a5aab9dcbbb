//! The data of volumes through `skiffctl volume`, faults, and a backup, on a lab of two nodes.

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
const LIST: &str = "find . -printf '%p %y %m %U %n %T@\\n' -type f -exec cksum {} + | sort | cksum";

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

fn shell(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    run(command, None).ok()
}

/// A claim with imported files, at first on node-1.
struct Volume<'a> {
    lab: &'a Lab,
    claim: &'static str,
    name: String,
    /// Has `in.tgz`; commands run here.
    scratch: tempfile::TempDir,
    listed: String,
}

impl<'a> Volume<'a> {
    fn new(lab: &'a Lab, claim: &'static str, class: &str) -> Self {
        lab.apply(&[json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
                     "resources": {"requests": {"storage": "1Gi"}}},
        })]);
        let scratch = tempfile::tempdir().unwrap();
        let make = "mkdir in; cd in; seq 200000 | split -l 400; echo kept > file; chown 7 file";
        let listed =
            shell(scratch.path(), &format!("{make}; tar -H posix -czf ../in.tgz .; {LIST}"));
        let mut volume = Self { lab, claim, name: String::new(), scratch, listed };
        volume.ctl("import", "in.tgz").ok();
        volume.ctl("move", "--to node-1").ok();
        volume.name = lab.kubectl(&["get", "pvc", claim, "-o=jsonpath={.spec.volumeName}"]).ok();
        volume.assert_only_on("node-1");
        volume
    }

    fn command(&self, action: &str, rest: &str) -> Command {
        let line = format!("volume {action} {} {rest}", self.claim);
        let mut command = skiffctl(&self.lab.kubeconfig(), &words(line.trim()));
        command.current_dir(self.scratch.path());
        command
    }

    fn ctl(&self, action: &str, rest: &str) -> Output {
        run(self.command(action, rest), None)
    }

    fn dir(&self, node: &str) -> PathBuf {
        self.lab.path().join(node).join("volumes").join(&self.name)
    }

    #[track_caller]
    fn assert_only_on(&self, node: &str) {
        assert_eq!(shell(&self.dir(node), LIST), self.listed);
        let found = shell(&self.lab.path(), &format!("echo */volumes/{}*", self.name));
        assert_eq!(found, format!("{node}/volumes/{}", self.name));
        let rows =
            run(skiffctl(&self.lab.kubeconfig(), &["volume", "ls", "--node", node]), None).ok();
        assert!(
            rows.lines().any(|row| row.contains(&self.name) && row.ends_with("Bound")),
            "{rows}"
        );
    }

    /// Creates a pod that fails without the data.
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

    fn wait_for_pod(&self, verb: &str, text: &str) {
        let pod = format!("pod/{}", self.claim);
        self.lab.wait(text, LIMIT, &[verb, &pod], |said| said.contains(text));
    }
}

#[test]
fn faults_during_a_move_lose_nothing() {
    let lab = LAB.get();
    let volume = Volume::new(&lab, "faults", "local");

    step("a full disk");
    let disk = SmallDisk::mount(&lab.path().join("node-2/volumes"), 1);
    let refused = volume.ctl("move", "--to node-2").refused();
    assert!(refused.contains("No space left"), "{refused}");
    volume.assert_only_on("node-1");
    // The size of a compressed archive shows only while it is unpacked.
    let other = Volume::new(&lab, "roomy", "local");
    shell(other.scratch.path(), "tar -C in -cf one.tar file");
    other.ctl("import", "one.tar --overwrite").ok();
    other.ctl("move", "--to node-2").ok();
    assert!(other.ctl("import", "in.tgz --overwrite").refused().contains("does not fit"));
    assert_eq!(shell(&other.dir("node-2"), "cat ../pvc-*/*"), "kept");
    other.ctl("move", "--to node-1").ok();
    drop(disk);

    let [mut old, mut new] = NODES;
    let all = "skiffctl old new master-1";
    let in_copy = all.split(' ').map(|victim| ("copy", victim));
    for (moment, victims) in in_copy.chain(["mark", "switch", "removal"].map(|one| (one, all))) {
        step(&format!("kill -9 of {victims} at the {moment}"));
        let victims = victims.replace("old", old).replace("new", new);
        let machines: Vec<&str> = victims.split(' ').filter(|one| *one != "skiffctl").collect();
        let to = format!("--to {new}");
        let mut command = volume.command("move", &to);
        let mut moving = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        // Its first line precedes the mark. A kill that comes late must do no harm either.
        moving.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let is_reached = || match moment {
            "copy" => volume.dir(new).with_extension("new").join("xaa").exists(),
            "switch" => volume.dir(new).exists(),
            "removal" => !volume.dir(old).join("xaa").exists(),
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
        eventually("the second run", LIMIT, || volume.ctl("move", &to).result());
        volume.assert_only_on(new);
        (old, new) = (new, old);
    }

    step("moves at the same time");
    let moves = [new, new, old].map(|to| volume.command("move", &format!("--to {to}")).spawn());
    for moving in moves {
        moving.unwrap().wait().unwrap();
    }
    volume.ctl("move", "--to node-1").ok();
    volume.assert_only_on("node-1");
}

#[test]
fn an_outdated_object_destroys_and_hides_no_files() {
    let lab = LAB.get();
    let volume = Volume::new(&lab, "outdated", "shared");
    volume.ctl("move", "--to node-2").ok();
    // The object as a backup during that move has it.
    let old = format!("{}=node-1 skiff.dev/copies=node-2", skiff_api::volume::HOME);
    lab.kubectl_line(&format!("annotate --overwrite pv {} {old}", volume.name)).ok();
    for (action, rest) in [("move", "--to node-2"), ("cancel", ""), ("export", "out.tar")] {
        let refused = volume.ctl(action, rest).refused();
        assert!(refused.contains("--to node-2 --adopt"), "{action}: {refused}");
    }
    volume.ctl("move", "--to node-2 --adopt").ok();
    volume.assert_only_on("node-2");
}

#[test]
fn pods_wait_for_a_move_and_follow_it() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    let volume = Volume::new(&lab, "drained", "local");
    let mark = format!("annotate pv {} skiff.dev/transfer=move:node-2:killed", volume.name);
    ctl(&mark).ok();
    volume.add_pod(Some("node-1"));
    volume.wait_for_pod("describe", "is being moved to node node-2");
    volume.ctl("cancel", "").ok();
    volume.wait_for_pod("logs", "kept");
    assert!(volume.ctl("move", "--to node-2").refused().contains("pod drained on node node-1"));

    assert!(ctl("drain node-1 --force").stderr.contains("volume move --from node-1"));
    ctl(&mark).ok();
    ctl("uncordon node-1").ok();
    volume.add_pod(None);
    volume.wait_for_pod("describe", "FailedScheduling");
    ctl("volume move --from node-1").ok();
    volume.wait_for_pod("logs", "kept");
    volume.assert_only_on("node-2");
    ctl("delete pod drained").ok();
}

#[test]
fn a_lost_volume_is_not_an_empty_one() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    for (claim, class) in [("gone-local", "local"), ("gone-shared", "shared")] {
        let volume = Volume::new(&lab, claim, class);
        let lose = || {
            let describe = ["describe", "pv", &volume.name];
            lab.wait("the record", LIMIT, &describe, |said| said.contains("skiff.dev/created"));
            shell(&lab.path(), &format!("rm -r node-1/volumes/{}", volume.name));
        };
        lose();
        shell(volume.scratch.path(), "tar -cf none.tar -T /dev/null; tar -C in -cf one.tar file");
        for (action, rest) in [("export", "out"), ("move", "--to node-2"), ("import", "none.tar")] {
            let refused = volume.ctl(action, rest).refused();
            assert!(refused.contains("files are missing"), "{action}: {refused}");
        }
        assert!(ctl("volume ls").ok().contains("Missing"));
        volume.add_pod(Some("node-1"));
        volume.wait_for_pod("describe", "files are missing");
        volume.ctl("import", "in.tgz").ok();
        volume.wait_for_pod("logs", "kept");
        ctl(&format!("delete pod {claim}")).ok();

        step("an archive without ./ leaves the directory's owner and mode");
        shell(&volume.dir("node-1"), "chown 7 .; chmod 700 .");
        volume.ctl("import", "one.tar --overwrite").ok();
        assert_eq!(shell(&volume.dir("node-1"), "stat -c %u:%a ."), "7:700");

        step("start empty, and delete a lost volume");
        lose();
        ctl(&format!("annotate pv {} skiff.dev/created-", volume.name)).ok();
        volume.add_pod(Some("node-1"));
        volume.wait_for_pod("logs", "No such file");
        lose();
        ctl(&format!("delete pod/{claim} pvc/{claim}")).ok();
        lab.wait("the deletion", LIMIT, &["get", "pv"], |said| !said.contains(&volume.name));
    }
}

#[test]
fn saved_objects_find_their_files_again() {
    let lab = LAB.get();
    let ctl = |line: &str| run(skiffctl(&lab.kubeconfig(), &words(line)), None);
    let volume = Volume::new(&lab, "saved", "local");
    let name = &volume.name;
    let file = volume.scratch.path().join("saved.json");
    std::fs::write(&file, ctl(&format!("get pv/{name} pvc/saved -o json")).ok()).unwrap();
    shell(&lab.path(), &format!("mv node-1/volumes/{name} ."));
    ctl(&format!("delete pvc/saved pv/{name} --ignore-not-found")).ok();
    shell(&lab.path(), &format!("mv {name} node-1/volumes"));
    assert!(ctl("volume ls -A").stderr.contains(&format!("{name}, which no volume uses")));

    lab.kubectl(&["create", "-f", file.to_str().unwrap()]).ok();
    let patch = r#"{"spec":{"claimRef":{"uid":null}}}"#;
    lab.wait("the advice", LIMIT, &["describe", "pvc", "saved"], |said| said.contains(patch));
    run(skiffctl(&lab.kubeconfig(), &["patch", "pv", name, "-p", patch]), None).ok();
    lab.wait("the binding", LIMIT, &["get", "pvc", "saved"], |said| said.contains("Bound"));
    volume.assert_only_on("node-1");
}

/// Runs `skiff` for the lab's master.
fn on_master(lab: &Lab, line: &str) -> Output {
    let mut command = skiff(&words(line));
    command.arg("--data-dir").arg(lab.path().join("master-1"));
    run(command, None)
}

/// Backs up one volume. Other tests leave volumes behind that cannot be saved.
fn back_up_alone(volume: &Volume<'_>) -> String {
    let file = volume.scratch.path().join("backup").display().to_string();
    let mut line = format!("backup --volumes {file}");
    for name in volume.lab.kubectl_line("get pv -o jsonpath={..metadata.name}").ok().split(' ') {
        if name != volume.name {
            line += &format!(" --skip-volume pv/{name}");
        }
    }
    on_master(volume.lab, &line).ok();
    file
}

#[test]
fn a_claim_that_is_being_deleted_keeps_its_newest_files() {
    let lab = LAB.get();
    // Its pod may belong to the same workload, so it must not be scaled to 0 either.
    let neighbour = Volume::new(&lab, "neighbour", "local");
    neighbour.add_pod(None);
    neighbour.wait_for_pod("logs", "kept");

    for claim in ["by-restore", "by-import", "created-again"] {
        step(claim);
        let volume = Volume::new(&lab, claim, "local");
        let backup = back_up_alone(&volume);
        let restore = || on_master(&lab, &format!("restore {backup} --volume default/{claim}"));
        volume.add_pod(None);
        volume.wait_for_pod("logs", "kept");
        shell(&volume.dir("node-1"), "echo today > photo");
        lab.kubectl_line(&format!("delete pvc {claim} --wait=false")).ok();

        for used in [&volume, &neighbour] {
            assert!(used.ctl("move", "--to node-2").refused().contains("do not stop that pod yet"));
        }
        let first = if claim == "by-import" { volume.ctl("import", "in.tgz") } else { restore() };
        assert!(first.refused().contains("The files are safe now"));
        assert!(restore().refused().contains("is being deleted"));
        lab.kubectl_line(&format!("delete pod {claim}")).ok();
        lab.wait("the release", LIMIT, &["get", "pv", &volume.name], |row| {
            row.contains("Released")
        });

        if claim == "created-again" {
            let successor = Volume::new(&lab, claim, "local");
            let refused = restore().refused();
            assert!(refused.contains(&format!("volume export pv/{} ", volume.name)), "{refused}");
            lab.kubectl_line(&format!("delete pvc {claim}")).ok();
            lab.wait("the deletion", LIMIT, &["get", "pv"], |rows| !rows.contains(&successor.name));
        }
        assert!(restore().ok().contains("is back with the files"));
        let bound = lab.kubectl(&["get", "pvc", claim, "-o=jsonpath={.spec.volumeName}"]).ok();
        assert_eq!(bound, volume.name);
        assert_eq!(shell(&volume.dir("node-1"), "cat photo"), "today");
    }
    lab.kubectl_line("delete pod neighbour").ok();
}

#[test]
fn the_advice_for_a_deleted_claim_spares_the_claims_of_other_replicas() {
    let lab = LAB.get();
    let volumes = ["data-db-0", "data-db-1"].map(|claim| Volume::new(&lab, claim, "local"));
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
    assert!(volumes[1].ctl("move", "--to node-2").refused().contains("do not stop that pod yet"));

    step("a backup without files still rescues them");
    let backup = volumes[0].scratch.path().join("plain").display().to_string();
    on_master(&lab, &format!("backup {backup}")).ok();
    lab.kubectl_line("delete pvc data-db-0 --wait=false").ok();
    let advice = on_master(&lab, &format!("restore {backup} --volume default/data-db-0")).refused();
    lab.kubectl_line("scale statefulset db --replicas 0").ok();
    for volume in &volumes {
        lab.wait("the release", LIMIT, &["get", "pv", &volume.name], |row| {
            row.contains("Released")
        });
    }

    step("the advice for a user without a backup brings both claims back");
    let patch = advice.split('`').find(|part| part.contains("skiffctl patch")).unwrap();
    lab.exec("master-1", &["sh", "-ec", patch]).ok();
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
    let volume = Volume::new(&lab, "emptied", "local");
    let dir = volume.dir("node-1");
    shell(&dir, "rm ./*; mkdir inbox");
    let backup = back_up_alone(&volume);
    volume.ctl("export", "empty.tgz").ok();

    let restore = |flags: &str| {
        on_master(&lab, format!("restore {backup} --volume default/emptied {flags}").trim())
    };
    let import = |flags: &str| volume.ctl("import", &format!("empty.tgz {flags}"));
    for replace in [&restore as &dyn Fn(&str) -> Output, &import] {
        shell(&dir, "echo today > photo");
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
    let lost = Volume::new(&lab, "lost", "local");
    let kept = Volume::new(&lab, "kept", "shared");
    kept.ctl("move", "--to node-2").ok();
    kept.ctl("export", "out.tar").ok();
    shell(kept.scratch.path(), "head -c -1024 out.tar > cut.tar; tar -cf none.tar -T /dev/null");
    assert!(kept.ctl("import", "out.tar").refused().contains("--overwrite"));
    assert!(kept.ctl("import", "cut.tar --overwrite").refused().contains("truncated"));
    assert!(kept.ctl("import", "none.tar --overwrite").refused().contains("keeps its files"));
    kept.assert_only_on("node-2");
    shell(&kept.dir("node-2"), "rm file; touch other");
    kept.ctl("import", "out.tar --overwrite").ok();
    kept.assert_only_on("node-2");

    step("back up");
    let empty = Volume::new(&lab, "empty", "local");
    empty.ctl("move", "--to node-2").ok();
    // This pod runs throughout the restore.
    empty.add_pod(None);
    empty.wait_for_pod("logs", "kept");
    shell(&empty.dir("node-2"), "rm ./*");
    lost.add_pod(None);
    lost.wait_for_pod("logs", "kept");
    let master = lab.path().join("master-1");
    let file = lost.scratch.path().join("backup");
    let master = master.to_str().unwrap();
    let file = file.to_str().unwrap();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let backup = |rest: &str| {
        let line = format!("{program} backup --volumes --data-dir {master} {rest}");
        lab.exec("master-1", &["bash", "-o", "pipefail", "-c", &line])
    };
    let moved = Volume::new(&lab, "moved-since", "local");
    backup(file).ok();
    let refused = kept.ctl("import", &format!("{file} --overwrite")).refused();
    assert!(refused.contains("restore BACKUP --volume default/kept --overwrite"), "{refused}");
    moved.ctl("move", "--to node-2").ok();
    shell(&moved.dir("node-2"), "echo newer > file");
    lab.kubectl_line("delete pod lost").ok();

    step("a backup that lacks a volume leaves the good one alone");
    let good = std::fs::read(file).unwrap();
    let away = lost.dir("node-1").with_file_name("away");
    std::fs::rename(lost.dir("node-1"), &away).unwrap();
    assert!(backup(file).refused().contains("cannot save claim default/lost"));
    assert!(std::fs::read(file).unwrap() == good);
    let rest = shell(lost.scratch.path(), "tar -tf backup.incomplete");
    assert!(rest.contains(&kept.name) && !rest.contains(&lost.name) && rest.ends_with("objects"));
    assert_eq!(backup("--skip-volume default/lost /dev/fd/1 | tar -ti").ok(), rest);
    backup(&format!("--skip-volume default/lost {file}")).ok();
    shell(lost.scratch.path(), "mv backup.*Z backup");
    assert!(std::fs::read(file).unwrap() == good, "the last copy of the volume stays");
    std::fs::rename(away, lost.dir("node-1")).unwrap();

    step("a backup stops above the eviction threshold");
    let small = kept.scratch.path().join("small");
    std::fs::create_dir(&small).unwrap();
    let disk = SmallDisk::mount(&small, 12);
    shell(&small, &format!("cp -a {master}/pki {master}/api-url ."));
    shell(&kept.dir("node-2"), "head -c 12M /dev/urandom > photos");
    let line = format!("{program} backup --volumes --data-dir {0} {0}/backup", small.display());
    assert!(lab.exec("master-1", &words(&line)).refused().contains("no pod is evicted"));
    assert_eq!(shell(&small, "find . -name '*backup*' -o -name '*.part'"), "");
    drop(disk);

    step("lose the store and a volume");
    lab.lab(&["stop", "master-1", "node-1"]).ok();
    shell(&kept.dir("node-2"), "echo newer > file");
    // The note of the move goes with the disk.
    shell(&lab.path(), &format!("rm -f node-1/volumes/.{}", moved.name));
    shell(&lab.path(), &format!("mv master-1/store node-1/volumes/{} .", lost.name));
    shell(lost.scratch.path(), "head -c 100000 backup > backup.cut");
    let restore = |file: &str| run(skiff(&["restore", file, "--data-dir", master]), None);
    assert!(restore(&format!("{file}.cut")).refused().contains("use another one"));
    restore(file).ok();

    step("the volume waits for its node");
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("the report", LIMIT, &["describe", "pvc", "kept"], |said| said.contains("VolumeKept"));
    assert_eq!(shell(&kept.dir("node-2"), "cat file"), "newer");
    lab.kubectl_line("delete pod lost --force --grace-period=0").ok();
    lost.add_pod(Some("node-1"));
    lab.lab(&["start", "node-1"]).ok();
    lost.wait_for_pod("logs", "kept");
    lost.assert_only_on("node-1");
    lab.wait("the report", LIMIT, &["describe", "pvc", "empty"], |said| said.contains("Restored"));

    step("a volume that was moved after the backup waits for a decision");
    let describe = ["describe", "pvc", moved.claim];
    lab.wait("the advice", LIMIT, &describe, |said| said.contains("--to node-2 --adopt"));
    assert!(!moved.dir("node-1").exists());
    let all =
        run(skiffctl(&lab.kubeconfig(), &words("volume move --from node-1 --to node-1")), None);
    assert!(all.refused().contains("may be newer than the backup"));
    moved.ctl("move", "--to node-2 --adopt").ok();
    lab.wait("the report", LIMIT, &describe, |said| said.contains("VolumeKept"));
    assert_eq!(shell(&moved.dir("node-2"), "cat file"), "newer");

    step("one claim comes back");
    let one = |rest: &str| {
        run(skiff(&words(&format!("restore {file} --data-dir {master} {rest}"))), None)
    };
    let rows = one("--list").ok();
    assert!(rows.lines().any(|row| row.starts_with("default/lost ") && row.contains(&lost.name)));
    assert!(one("--volume default/lost --overwrite").refused().contains("delete pod lost"));
    lab.kubectl_line("delete pod lost empty").ok();
    assert!(one("--volume default/kept --node node-1").refused().contains("--overwrite"));
    one("--volume default/kept --node node-1 --overwrite").ok();
    kept.assert_only_on("node-1");

    step("a deleted claim has its files before its pod starts");
    lab.kubectl_line("delete pvc lost").ok();
    lab.wait("the deletion", LIMIT, &["get", "pv"], |said| !said.contains(&lost.name));
    lost.add_pod(None);
    one("--volume default/lost").ok();
    lost.wait_for_pod("logs", "kept");

    step("a claim and its pod leave a dead node");
    lab.lab(&["stop", "node-1"]).ok();
    let dead = r#"{"status":{"conditions":[{"type":"Ready","status":"Unknown"}]}}"#;
    let patch = ["patch", "node", "node-1", "--subresource=status", "-p", dead];
    run(skiffctl(&lab.kubeconfig(), &patch), None).ok();
    assert!(
        one("--volume default/lost").refused().contains("default/lost --node node-2 --data-dir")
    );
    one("--volume default/lost --node node-2").ok();
    lost.wait_for_pod("logs", "kept");
    lab.lab(&["start", "node-1"]).ok();
    assert_eq!(NODES.map(|node| shell(&lost.dir(node), LIST) == lost.listed), [true; 2]);
    lab.kubectl_line("delete pod lost").ok();
    lab.kubectl_line("wait node/node-1 --for=condition=Ready").ok();
}
