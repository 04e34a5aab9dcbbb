//! Tests of snapshots of a directory tree that changes between the rounds.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use tempfile::{TempDir, tempdir_in};

use super::super::tests::{CREATE_TREE_SCRIPT, run_shell, unpack_to_temp_dir};
use super::*;

const PLENTY: u64 = 1 << 30;

struct Scene {
    tree: TempDir,
    snapshot: TreeSnapshot,
}

impl Scene {
    fn new(parent: &str, script: &str, max_bytes: u64) -> Self {
        let tree = tempdir_in(parent).unwrap();
        run_shell(tree.path(), script);
        Self { tree, snapshot: TreeSnapshot::new(Path::new(parent), max_bytes).unwrap() }
    }

    fn run(&self, script: &str) {
        run_shell(self.tree.path(), script);
    }

    /// Returns whether the round has found a change.
    fn copy(&mut self, mut round: Round<'_>) -> io::Result<bool> {
        self.snapshot.copy_changes(File::open(self.tree.path())?, &mut round)?;
        Ok(round.has_changes)
    }

    fn copy_live(&mut self) -> bool {
        self.copy(Round::live(&|| Ok(()))).unwrap()
    }

    fn unpack(&self) -> io::Result<TempDir> {
        let mut bytes = Vec::new();
        let mut send = |piece: bytes::Bytes| bytes.write_all(&piece);
        let mut archive = TarArchiveWriter::new(&mut send);
        self.snapshot.add_to(&mut archive)?;
        archive.finish()?;
        unpack_to_temp_dir(&bytes)
    }
}

fn list(dir: &TempDir) -> String {
    let script = "find . -printf '%p %y %m %U:%G %n %l %T@\\n' -type f -exec cksum {} + | sort";
    String::from_utf8_lossy(&run_shell(dir.path(), script)).into_owned()
}

#[test]
fn the_archive_shows_the_tree_of_the_last_round() {
    for change in [
        "echo more >> tool",
        "seq 400000 > tool",
        "truncate -s 0 d/*/hard",
        "echo x | dd of=sparse conv=notrunc status=none",
        "cp -p tool copy; echo c > tool; touch -r copy tool; rm copy",
        "chmod 600 tool",
        "rm d/*/0*/big; rmdir d/*/0*",
        "mv d/*/0* moved",
        "mv d/*/hard empty; mv empty d/renamed",
        "rm tool; mkdir tool; rmdir empty; echo e > empty",
        "rm dangling; ln -s other dangling",
    ] {
        let mut scene = Scene::new("/var/tmp", CREATE_TREE_SCRIPT, PLENTY);
        assert!(scene.copy_live());
        assert!(!scene.copy_live(), "an unchanged tree needs no pause");

        scene.run(change);
        assert!(scene.copy(Round::paused(&|| Ok(()))).unwrap(), "{change}");
        let expected = list(&scene.tree);
        scene.run("find . -type f -exec truncate -s 1 {} +; mkdir later");
        assert_eq!(list(&scene.unpack().unwrap()), expected, "{change}");
    }
}

#[test]
fn a_write_during_the_pause_fails_the_round() {
    for change in ["echo b >> d/file", ": > d/new", "rm d/file", "mv d e"] {
        let mut scene = Scene::new("/var/tmp", "mkdir d; echo a > d/file", PLENTY);
        scene.copy_live();
        let round = Round::paused(&|| Ok(()));
        scene.run(&format!("sleep 0.03; {change}"));
        let error = scene.copy(round).unwrap_err().to_string();
        assert!(error.contains("changed"), "{change}: {error}");
    }
}

#[test]
fn a_cancelled_round_ends() {
    let mut scene = Scene::new("/var/tmp", "echo a > file", PLENTY);
    let error = scene.copy(Round::paused(&|| Err(io::ErrorKind::TimedOut.into()))).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}

#[test]
fn a_write_through_a_mapping_is_a_change() {
    const WRITER: &str = "
import mmap, sys
file = open('file', 'r+b')
page = mmap.mmap(file.fileno(), 0)
for line in sys.stdin:
    page[:1] = line[:1].encode()
    print(flush=True)";
    for (parent, can_be_idle) in [("/var/tmp", true), ("/dev/shm", false)] {
        let mut scene = Scene::new(parent, "printf 0 > file", PLENTY);
        let mut writer = Command::new("python3")
            .args(["-c", WRITER])
            .current_dir(scene.tree.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut answers = BufReader::new(writer.stdout.take().unwrap()).lines();
        let mut write = |digit: u8| {
            writeln!(writer.stdin.as_ref().unwrap(), "{digit}").unwrap();
            answers.next().unwrap().unwrap();
        };
        write(1);
        scene.copy_live();
        assert_eq!(scene.copy_live(), !can_be_idle, "{parent}");
        write(2);
        assert!(scene.copy_live(), "{parent}");
        write(3);
        scene.copy(Round::paused(&|| Ok(()))).unwrap();
        write(4);
        let copy = std::fs::read(scene.unpack().unwrap().path().join("file")).unwrap();
        assert_eq!(copy, b"3", "{parent}");
        writer.wait().unwrap();
    }
}

#[test]
fn a_delegated_file_is_recalled_and_copied_again() {
    // The kernel implements a delegation as a lease. The holder writes when it is asked to return it.
    const HOLDER: &str = "
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
file = os.open('file', os.O_RDWR)
fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
print(flush=True)
signal.sigtimedwait([signal.SIGIO], 60)
if sys.argv[1]:
    os.write(file, sys.argv[1].encode())";
    for (cached_write, expected) in [("", "0"), ("1", "1")] {
        let mut scene = Scene::new("/var/tmp", "printf 0 > file", PLENTY);
        scene.copy_live();
        let mut holder = Command::new("python3")
            .args(["-c", HOLDER, cached_write])
            .current_dir(scene.tree.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap();

        let root = File::open(scene.tree.path()).unwrap();
        scene.snapshot.recall_delegations(&root, &|| Ok(())).unwrap();
        assert!(scene.copy(Round::paused(&|| Ok(()))).unwrap(), "the stamp proves nothing");
        let copy = std::fs::read_to_string(scene.unpack().unwrap().path().join("file")).unwrap();
        assert_eq!(copy, expected);
        assert!(holder.wait().unwrap().success());
    }
}

#[test]
fn without_room_only_the_changing_files_are_copied() {
    let mut scene = Scene::new("/var/tmp", "head -c 20M /dev/urandom > film; echo a > log", 0);
    scene.copy_live();
    scene.run("echo b >> log");
    scene.copy(Round::paused(&|| Ok(()))).unwrap();
    let expected = list(&scene.tree);
    scene.run("echo c >> log");
    assert_eq!(list(&scene.unpack().unwrap()), expected);

    for change in ["echo more >> film", "rm film"] {
        scene.run(change);
        let error = scene.unpack().unwrap_err().to_string();
        assert!(error.contains("./film") && error.contains("make room"), "{error}");
    }
}

#[test]
fn the_spool_keeps_its_limit() {
    // Use a tmpfs, because other tests could free space on the disk meanwhile.
    let mut scene = Scene::new("/dev/shm", "head -c 20M /dev/urandom > table", 0);
    let error = scene.copy(Round::paused(&|| Ok(()))).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull, "{error}");
}
