//! Tests that pack and unpack directory trees, also with GNU tar as the writer or the reader, and
//! tests with broken archives.

use std::path::Path;
use std::process::Command;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use tar::EntryType::{self, Directory, Link, Regular, Symlink};
use tempfile::{TempDir, tempdir};

use super::*;

pub(super) const CREATE_TREE_SCRIPT: &str = r#"
long=$(printf %0200d 0); mkdir -p empty d/$long/$long; seq 300000 > d/$long/$long/big
echo a > "$(printf 'new\nline \377')"; : > ./-; mkfifo pipe; echo b > tool
ln d/$long/$long/big d/$long/hard; ln -s /$long dangling; ln -s .. d/up; truncate -s 2M hole
for at in $(seq 1 2 61); do echo x | dd of=sparse bs=32K seek=$at status=none; done
[ $(id -u) != 0 ] || chown -h 3000000:7 . tool dangling
chmod 4711 tool; chmod 3770 . d; touch -h -d @-1.5 tool; touch -h -d @1000.000000001 dangling d"#;
const ATTRIBUTE: (&str, &[u8]) = ("user.a=%3D", b"\0\n\xff");

pub(super) fn run_shell(dir: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn pack_to_bytes(dir: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    let mut send = |piece: bytes::Bytes| io::Write::write_all(&mut archive, &piece);
    let mut packer = TarArchiveWriter::new(&mut send);
    packer.add_tree(&File::open(dir).unwrap()).unwrap();
    packer.finish().unwrap();
    archive
}

pub(super) fn unpack_to_temp_dir(mut archive: &[u8]) -> io::Result<TempDir> {
    let dir = tempdir()?;
    unpack(&mut archive, &File::open(dir.path())?, &mut |_| Ok(())).map(|_| dir)
}

#[test]
fn a_tree_survives() {
    // Do not use `/tmp`, because it may be a tmpfs that does not support extended attributes.
    let new_dir = || tempfile::tempdir_in("/var/tmp").unwrap();
    let tree = new_dir();
    let by_tar = new_dir();
    let scratch = new_dir();
    run_shell(tree.path(), CREATE_TREE_SCRIPT);
    setxattr(tree.path().join("d"), ATTRIBUTE.0, ATTRIBUTE.1, XattrFlags::empty()).unwrap();
    let skiff_archive = pack_to_bytes(tree.path());
    let file = scratch.path().join("tar");
    std::fs::write(&file, &skiff_archive).unwrap();
    run_shell(by_tar.path(), &format!("tar --xattrs -xpf {}", file.display()));
    let unpack_with_skiff = |archive: Vec<u8>| {
        let dir = new_dir();
        unpack(&mut archive.as_slice(), &File::open(dir.path()).unwrap(), &mut |_| Ok(())).unwrap();
        dir
    };
    for (name, copy, is_exact) in [
        ("ours", unpack_with_skiff(skiff_archive), true),
        ("read by tar", by_tar, true),
        ("posix", unpack_with_skiff(run_shell(tree.path(), "tar --xattrs -cS .")), true),
        (
            "gnu",
            unpack_with_skiff(run_shell(tree.path(), "tar -H gnu -czS .; head -c 99 /dev/zero")),
            false,
        ),
    ] {
        let time = if is_exact { "%T@" } else { "%Ts" };
        let list = format!(
            "find . -printf '%p %y %m %U:%G %n %l {time}\\n' -type f -exec cksum {{}} + | LC_ALL=C sort
             [ $(du -k sparse | cut -f1) -lt 1500 ]"
        );
        let list =
            |dir: &TempDir| String::from_utf8_lossy(&run_shell(dir.path(), &list)).into_owned();
        assert_eq!(list(&copy), list(&tree), "{name}");
        let mut value = [0_u8; 3];
        let _ = getxattr(copy.path().join("d"), ATTRIBUTE.0, &mut value);
        assert_eq!(value == ATTRIBUTE.1, is_exact, "{name}");
    }
}

#[test]
fn a_tree_that_changes_meanwhile_is_refused() {
    for (change, named_file) in [
        ("cat big d/e/file", None),
        ("echo next > big", Some("./big")),
        ("echo more >> big", Some("./big")),
        ("echo x | dd of=big conv=notrunc", Some("./big")),
        (": > d/e/file", Some("./d/e/file")),
        ("mv d/e/file d", Some("./d/")),
        ("rm d/e/file; rmdir d/e d", Some("./")),
        ("mv d old; ln -s old d", Some("./")),
    ] {
        let tree = tempdir().unwrap();
        run_shell(tree.path(), "seq 200000 > big; mkdir -p d/e; echo a > d/e/file");
        let mut is_first_chunk = true;
        let mut send = |_| {
            // Make the change after the first chunk, which ends inside the file `big`. Sleep first,
            // because file timestamps have a coarse resolution.
            if std::mem::take(&mut is_first_chunk) {
                run_shell(tree.path(), &format!("sleep 0.03; {change}"));
            }
            Ok(())
        };
        let packed = TarArchiveWriter::new(&mut send).add_tree(&File::open(tree.path()).unwrap());
        match (packed.map_err(|error| error.to_string()), named_file) {
            (Err(error), Some(file)) => {
                assert!(error.contains(file) && error.contains("changed"), "{change}: {error}");
            }
            (packed, _) => assert!(packed.is_ok() && named_file.is_none(), "{change}: {packed:?}"),
        }
    }
}

#[test]
fn every_truncation_is_noticed() {
    let tree = tempdir().unwrap();
    let zipped = run_shell(tree.path(), "head -c 2048 /dev/zero > a; echo b > b; tar -cz .");
    for (archive, step) in [(pack_to_bytes(tree.path()), 256), (zipped, 1)] {
        unpack_to_temp_dir(&archive).unwrap();
        for length in (0..archive.len()).step_by(step) {
            assert!(
                unpack_to_temp_dir(&archive[..length]).is_err(),
                "{length} of {}",
                archive.len()
            );
        }
    }
    assert!(unpack_to_temp_dir(&[b'x'; 2048]).unwrap_err().to_string().contains("neither tar"));
}

#[test]
fn the_output_of_a_failed_tar_differs_from_an_empty_directory() {
    let dir = tempdir().unwrap();
    let root = File::open(dir.path()).unwrap();
    for (script, has_members) in [
        ("tar -c missing || true", false),
        ("tar -cz missing || true", false),
        ("head -c 1024 /dev/zero; echo a disk image", false),
        ("tar -c .", true),
        ("tar -cz .", true),
    ] {
        let archive = run_shell(dir.path(), script);
        assert_eq!(
            unpack(&mut archive.as_slice(), &root, &mut |_| Ok(())).unwrap(),
            has_members,
            "{script}"
        );
    }
}

#[test]
fn nothing_outside_changes() {
    let outside = tempdir().unwrap();
    let list = "find . -printf '%p %m %n %s %C@\\n'";
    let before = run_shell(outside.path(), &format!("echo kept > file; {list}"));
    let dir = outside.path().to_str().unwrap();
    let file = format!("{dir}/file");
    let up = format!("../../../..{dir}/file");
    let file = file.as_str();
    let up = up.as_str();
    let block = |&(kind, path, link): &(EntryType, &str, &str)| {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&std::fs::metadata(dir).unwrap());
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_link_name_literal(link).unwrap();
        header.set_entry_type(kind);
        header.set_cksum();
        *header.as_bytes()
    };
    for (members, is_accepted) in [
        (vec![(Regular, up, "")], false),
        (vec![(Regular, file, "")], true),
        (vec![(Link, "a", up)], false),
        (vec![(Link, "a", file)], false),
        (vec![(Symlink, ".", dir)], false),
        (vec![(Symlink, "a", dir), (Regular, "a/file", "")], false),
        (vec![(Symlink, "a", dir), (Directory, "a", "")], false),
        (vec![(Directory, "a", ""), (Symlink, "a", dir)], false),
        (vec![(Symlink, "a", dir), (Link, "b", "a/file")], false),
        (vec![(Symlink, "a", file), (Link, "b", "a"), (Regular, "a", "")], true),
    ] {
        let archive: Vec<u8> = members.iter().flat_map(block).chain([0; 1024]).collect();
        assert_eq!(unpack_to_temp_dir(&archive).is_ok(), is_accepted, "{members:?}");
        assert_eq!(run_shell(outside.path(), list), before, "{members:?}");
    }
}
