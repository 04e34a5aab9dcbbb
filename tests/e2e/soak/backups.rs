//! The soak test's steps for backups: making backups, a trial restore of each backup, and a real
//! restore of the cluster.
//!
//! A trial restore runs in its own network namespace, as `docs/operate/backup.md` demands, because
//! the restored master has the cluster's keys and knows the nodes' addresses.

use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, umount2};
use skiff_lab::process;
use skiff_tests::{run, skiff, skiffctl};

use super::ledger::{Entries, assert_complete, parse_entries};
use super::machines::lock_ignoring_poison;
use super::objects::name_of;
use super::plan::Step;
use super::shop::{READ_SECRETS, Shop, home_node_of, scale};
use super::world::{LIMIT, SoakLab};

/// A backup that reported success, and the entries that it must contain because they were
/// acknowledged before it started.
pub(super) struct Backup {
    file: PathBuf,
    objects: Entries,
    /// If the backup includes volumes: the database rows and the files that it must contain.
    volumes: Option<(Entries, Entries)>,
}

pub(super) fn back_up_store(world: &SoakLab, shop: &Shop, step: &Step) {
    let objects = shop.objects.acknowledged();
    let file = back_up(world, step, &[]);
    lock_ignoring_poison(&shop.backups).push(Backup { file, objects, volumes: None });
}

/// Dumps the database into its volume, and then backs up the store and the volumes while all pods
/// run.
pub(super) fn back_up_volumes(world: &SoakLab, shop: &Shop, step: &Step) {
    let rows = shop.rows.acknowledged();
    let dump = "pg_dump -f /data/dump.new; mv /data/dump.new /data/dump.sql";
    world.retry_until_success("pg_dump", || world.shell("db-0", dump));
    let objects = shop.objects.acknowledged();
    let files = shop.files.acknowledged();
    let file = back_up(world, step, &["--volumes"]);
    lock_ignoring_poison(&shop.backups).push(Backup {
        file,
        objects,
        volumes: Some((rows, files)),
    });
}

/// Repeats `skiff backup` on a master until it succeeds, and returns the path of the backup.
fn back_up(world: &SoakLab, step: &Step, flags: &[&str]) -> PathBuf {
    let file = world.scratch_path("backups").join(step.kind.to_string());
    world.retry_until_success("backup", || {
        let master = step.choose(&world.machines.members("master"));
        let program = world.binary_of(&master);
        let dir = world.lab.path().join(&master);
        let line = [path_str(&program), "backup", path_str(&file), "--data-dir", path_str(&dir)];
        // Only `flags` may add the volumes. An earlier release refuses `--volumes=false`, but it
        // ignores the variable.
        let only_objects = ["env", "SKIFF_VOLUMES=false"];
        let command = [&only_objects[..], &line[..], flags].concat();
        let result = world.lab.exec(&master, &command).result();
        assert_eq!(file.exists(), result.is_ok(), "only a success makes the file: {result:?}");
        result
    });
    file
}

/// Makes a backup while the database is stopped. Then deletes the stores of all masters and the
/// database's volume, and restores them as `docs/operate/backup.md` describes.
pub(super) fn lose_data_and_restore(world: &SoakLab, shop: &Shop, step: &Step) {
    scale(world, "statefulset/db", 0);
    let objects = shop.objects.acknowledged();
    let rows = shop.rows.acknowledged();
    let file = back_up(world, step, &["--volumes"]);
    scale(world, "statefulset/db", 1);
    let later_rows = shop.rows.wait_for_more(world, 2, LIMIT).pop_last().unwrap();
    let later_object = shop.objects.wait_for_more(world, 2, LIMIT).pop_last().unwrap();
    scale(world, "statefulset/db", 0);

    let reservation = world.reserve_machines(|| world.machines.members(""));
    let masters = world.machines.members("master");
    let home = home_node_of(world, &shop.database_volume);
    for machine in masters.iter().chain([&home]) {
        world.lab.lab(&["stop", machine]).ok();
    }
    shop.objects.rewind(&objects);
    shop.rows.rewind(&rows);
    let volume = world.lab.path().join(&home).join("volumes").join(&shop.database_volume);
    umount2(&volume, MntFlags::empty()).unwrap();
    let [image, first] =
        [volume.with_extension("img"), world.lab.path().join(step.choose(&masters))];
    [&volume, &image].iter().for_each(|path| skiff_util::files::remove_tree(path).unwrap());
    for dir in masters.iter().map(|master| world.lab.path().join(master)) {
        skiff_util::files::remove_tree(&dir.join("store")).unwrap();
        if dir != first {
            skiff_util::files::remove_tree(&dir.join("master.json")).unwrap();
        }
    }
    run(skiff(&["restore", path_str(&file), "--data-dir", path_str(&first)]), None).ok();
    world.retry_until_success("lab up", || world.lab.lab(&["up"]).result());
    drop(reservation);

    scale(world, "statefulset/db", 1);
    let restored_rows = world.wait_for("the rows", || read_rows(world, "postgres"));
    assert!(!restored_rows.contains(&later_rows), "the database is not that of the backup");
    let restored_secrets =
        world.wait_for("the Secrets", || world.skiffctl(&READ_SECRETS, None).result());
    assert!(
        !parse_entries(&restored_secrets).contains(&later_object),
        "the store is not that of the backup"
    );
    remove_newer_volumes(world);
    std::fs::remove_file(file).unwrap();
}

/// Deletes the directories of volumes that were created after the backup. Skiff keeps such
/// directories until an administrator deletes them.
fn remove_newer_volumes(world: &SoakLab) {
    let dirs = world.machines.members("node").into_iter();
    let dirs = dirs.flat_map(|node| std::fs::read_dir(world.lab.path().join(node).join("volumes")));
    let dirs = Vec::from_iter(dirs.flatten().flatten().map(|entry| entry.path()));
    let known = world.wait_for("the volumes", || world.list("/api/v1/persistentvolumes"));
    for dir in dirs {
        if !known.iter().any(|volume| path_str(&dir).contains(&name_of(volume))) {
            skiff_util::files::remove_tree(&dir).unwrap();
        }
    }
}

pub(super) fn read_rows(world: &SoakLab, database: &str) -> Result<Entries, String> {
    world
        .shell("db-0", &format!("psql -d {database} -Atc 'table orders'"))
        .map(|output| parse_entries(&output))
}

/// Restores each new backup on a spare master, and checks that the backup contains all entries that
/// were acknowledged before it.
pub(super) fn verify_new_backups(world: &SoakLab, shop: &Shop) {
    for Backup { file, objects, volumes } in
        std::mem::take(&mut *lock_ignoring_poison(&shop.backups))
    {
        world.note(&format!("check: {} restores", file.file_name().unwrap().display()));
        assert_complete("Secrets in a backup", &objects, &restore_and_read_secrets(world, &file));
        if let Some((rows, files)) = volumes {
            let found = parse_entries(&extract_from_volume(&file, &shop.files_volume, "."));
            assert_complete("files in a backup", &files, &found);
            world.shell("db-0", "createdb trial").unwrap();
            let dump = extract_from_volume(&file, &shop.database_volume, "./dump.sql") + "\n";
            let load = skiff_tests::words("-n shop exec -i db-0 -- psql -v ON_ERROR_STOP=1 trial");
            world.skiffctl(&load, Some(&dump)).ok();
            assert_complete("rows in a backup", &rows, &read_rows(world, "trial").unwrap());
            world.shell("db-0", "dropdb trial").unwrap();
        }
        std::fs::remove_file(file).unwrap();
    }
}

/// The directory of the master that runs a trial restore. The master is killed when this value is
/// dropped.
struct SpareMaster(tempfile::TempDir);

impl Drop for SpareMaster {
    fn drop(&mut self) {
        let _ = process::kill_now(&self.0.path().join("pid"));
    }
}

/// Starts a spare master from a backup, and returns the numbers in the restored Secrets.
fn restore_and_read_secrets(world: &SoakLab, file: &Path) -> Entries {
    let network = skiff_test_needs::netns::Namespace::new();
    let spare = SpareMaster(tempfile::tempdir().unwrap());
    let [data, pid] = ["data", "pid"].map(|name| spare.0.path().join(name));
    let pki = world.lab.path().join(&world.machines.members("master")[0]).join("pki");
    let line = ["restore", path_str(file), "--data-dir", path_str(&data), "--pki", path_str(&pki)];
    run(skiff(&line), None).ok();
    let in_spare_network = |outer: Command| {
        let mut command = process::command(&network.name, outer.get_program().as_ref()).unwrap();
        command.args(outer.get_args()).env("KUBECONFIG", data.join("admin.kubeconfig"));
        command
    };
    let server = in_spare_network(skiff(&[
        "server",
        "--node-ip",
        "127.0.0.1",
        "--data-dir",
        path_str(&data),
    ]));
    process::start(server, &world.scratch_path("removed").join("trials.log"), &pid).unwrap();
    parse_entries(&world.wait_for("the restored master", || {
        assert!(process::running(&pid).is_some(), "the restored master has ended; see trials.log");
        let kubeconfig = data.join("admin.kubeconfig");
        std::fs::metadata(&kubeconfig).map_err(|error| error.to_string())?;
        run(in_spare_network(skiffctl(&kubeconfig, &READ_SECRETS)), None).result()
    }))
}

/// Returns the content of all files at `path` in a volume of the backup `file`.
fn extract_from_volume(file: &Path, volume: &str, path: &str) -> String {
    let script = r#"tar -xOf "$0" "volumes/$1.tar.gz" | tar -xzO "$2""#;
    let mut command = Command::new("bash");
    command.args(["-o", "pipefail", "-c", script, path_str(file), volume, path]);
    run(command, None).ok()
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}
