//! Tests that scheduled backups to a small disk continue, even if one volume is emptied or does not
//! fit on the disk.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use skiff_tests::{Lab, SmallDisk, eventually, run, skiff, skiffctl, step, words};

const LIMIT: Duration = Duration::from_secs(60);
const DISK_MEGABYTES: u32 = 16;

/// A claim whose volume is stored on the lab's only node.
struct LocalClaim {
    volume: String,
    dir: PathBuf,
}

impl LocalClaim {
    fn create(lab: &Lab, name: &str) -> Self {
        lab.apply(&[json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        })]);
        let scratch = tempfile::tempdir().unwrap();
        run_shell_in_dir(scratch.path(), "mkdir in; echo first > in/note; tar -C in -cf in.tar .");
        let mut import = skiffctl(&lab.kubeconfig(), &["volume", "import", name]);
        import.arg(scratch.path().join("in.tar"));
        run(import, None).ok();

        let volume = lab.kubectl(&["get", "pvc", name, "-o=jsonpath={.spec.volumeName}"]).ok();
        let dir = lab.path().join("node-1/volumes").join(&volume);
        Self { volume, dir }
    }

    /// Returns the content of the file `note` from each backup that contains this volume, starting
    /// with the oldest backup.
    fn saved_notes(&self, backups: &Path) -> String {
        let member = format!("volumes/{}.tar.gz", self.volume);
        let read_note = format!("tar -xOf $file {member} | tar -xzO ./note || true");
        run_shell_in_dir(
            backups,
            &format!("for file in *.volumes.tar*; do {read_note}; done 2>/dev/null"),
        )
    }

    /// Writes `note` into the volume's file `note`, and waits until the backups contain only this
    /// new version of the file.
    fn write_and_await_backup(&self, note: &str, backups: &Path) {
        std::fs::write(self.dir.join("note"), note).unwrap();
        eventually(note, LIMIT, || {
            let notes = self.saved_notes(backups);
            if notes == note { Ok(()) } else { Err(notes) }
        });
    }
}

fn run_shell_in_dir(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    run(command, None).ok()
}

/// Repeats `skiff status` until `check` returns true for the output, and returns that output.
fn await_status(lab: &Lab, what: &str, check: impl Fn(&str) -> bool) -> String {
    eventually(what, LIMIT, || {
        let mut command = skiff(&["status", "--data-dir"]);
        command.arg(lab.path());
        let status = run(command, None).ok();
        if check(&status) { Ok(status) } else { Err(status) }
    })
}

#[test]
fn one_volume_does_not_stop_the_backups_of_the_others() {
    let scratch = tempfile::tempdir().unwrap();
    let backups = scratch.path().join("disk");
    let _disk = SmallDisk::mount(&backups, DISK_MEGABYTES);
    let mut lab = Lab::planned();
    lab.set("SKIFF_BACKUP_DIR", backups.to_str().unwrap());
    lab.set("SKIFF_BACKUP_SCHEDULE", "@every 2s");
    lab.set("SKIFF_BACKUP_KEEP", "1");
    lab.set("SKIFF_BACKUP_VOLUMES", "1");
    lab.begin(1, 1);
    let db = LocalClaim::create(&lab, "db");
    let inbox = LocalClaim::create(&lab, "inbox");
    let media = LocalClaim::create(&lab, "media");
    db.write_and_await_backup("monday", &backups);
    await_status(&lab, "the copy of each claim", |status| {
        let mut lines = status.lines().filter(|line| line.starts_with("volumes   copy "));
        lines.any(|line| line.ends_with("default/db, default/inbox, default/media"))
    });

    step("an emptied volume keeps its last copy, but the old copies of other volumes are deleted");
    inbox.write_and_await_backup("letter", &backups);
    std::fs::remove_file(inbox.dir.join("note")).unwrap();
    await_status(&lab, "the kept copy", |status| status.contains("last copy of default/inbox"));
    db.write_and_await_backup("tuesday", &backups);

    step("a volume that fits only once is left out, and keeps its last copy");
    run_shell_in_dir(scratch.path(), "head -c 9M /dev/urandom > film");
    std::fs::write(media.dir.join("note"), "film").unwrap();
    std::fs::rename(scratch.path().join("film"), media.dir.join("film")).unwrap();
    let status = await_status(&lab, "the failure", |status| {
        status.contains("default/media does not fit") && status.contains("copy of default/media")
    });
    db.write_and_await_backup("wednesday", &backups);

    step("the advice excludes that volume, and the backups are complete again");
    let advice = status.split('`').find_map(|part| part.strip_prefix("skiffctl "));
    run(skiffctl(&lab.kubeconfig(), &words(advice.unwrap())), None).ok();
    await_status(&lab, "a complete backup", |status| !status.contains("has failed"));
    db.write_and_await_backup("thursday", &backups);
    assert_eq!(media.saved_notes(&backups), "film");

    step("the kept copy can be restored");
    let has_letter = format!("tar -xOf $file volumes/{}.tar.gz | tar -tz ./note", inbox.volume);
    let find = format!("for file in *.incomplete; do ! {has_letter} >&2 || echo $file; done");
    let kept_backup = backups.join(run_shell_in_dir(&backups, &find));
    let mut restore = skiff(&["restore", "--volume", "default/inbox", "--data-dir"]);
    restore.arg(lab.path().join("master-1")).arg(kept_backup);
    run(restore, None).ok();
    assert_eq!(std::fs::read_to_string(inbox.dir.join("note")).unwrap(), "letter");

    step("without a file, the restore finds the newest backup that has the claim");
    std::fs::write(media.dir.join("note"), "mistake").unwrap();
    let mut restore = skiff(&["restore", "--volume", "default/media", "--overwrite", "--data-dir"]);
    restore.arg(lab.path());
    run(restore, None).ok();
    assert_eq!(std::fs::read_to_string(media.dir.join("note")).unwrap(), "film");
}
