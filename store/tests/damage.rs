//! Tests of a store whose data directory is damaged, locked or full, or was written with another
//! format or key.

#![allow(clippy::unwrap_used)]

mod snapshots;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use skiff_store::{
    Draft, Entry, Key, KeyRange, Revision, Store, StoreConfig, StoreError, Txn, Write,
};

use crate::snapshots::wait_for_snapshot;

const CHILD_DIR_VARIABLE: &str = "SKIFF_STORE_DAMAGE_DIR";

fn put_txn(name: &str, text: &str, encrypted: bool) -> Txn {
    let draft =
        Draft { bytes: Bytes::copy_from_slice(text.as_bytes()), revision_at: None, encrypted };
    Txn::default().write(Write::Put(Key::from(name), draft))
}

fn store_config(dir: &Path) -> StoreConfig {
    StoreConfig { snapshot_log_bytes: 100_000, ..StoreConfig::new(dir, [5; 32]) }
}

async fn write_sample_data(store: &Store, writes: u32) {
    for n in 0..writes {
        let text = format!("value {n} {}", "y".repeat((n * 31 % 700) as usize));
        store.commit(put_txn(&format!("key/{}", n % 97), &text, n % 4 == 0)).await.unwrap();
    }
}

fn revision_and_entries(store: &Store) -> (Revision, Vec<Arc<Entry>>) {
    let snapshot = store.snapshot();
    (snapshot.revision(), snapshot.range(&KeyRange::all()).cloned().collect())
}

fn list_files_recursively(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let file = file.unwrap();
        if file.file_type().unwrap().is_dir() {
            paths.extend(list_files_recursively(&file.path()));
        } else {
            paths.push(file.path());
        }
    }
    paths
}

fn disk_usage_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    // The store may delete a file after the file was listed, so skip files whose metadata cannot be
    // read.
    list_files_recursively(dir)
        .iter()
        .filter_map(|file| Some(file.metadata().ok()?.blocks() * 512))
        .sum()
}

fn copy_dir(from: &Path, to: &Path) {
    for file in list_files_recursively(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(&file, target).unwrap();
    }
}

fn newest_file_with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    list_files_recursively(dir)
        .into_iter()
        .filter(|file| file.to_string_lossy().ends_with(suffix))
        .max()
        .unwrap()
}

fn flip_bit_in_file(file: &Path, offset: usize) {
    let mut content = std::fs::read(file).unwrap();
    content[offset] ^= 0x10;
    std::fs::write(file, content).unwrap();
}

/// Creates a store, writes to it, and closes it cleanly. Returns the store's directory, and its
/// last revision and entries.
async fn create_closed_store(writes: u32) -> (tempfile::TempDir, (Revision, Vec<Arc<Entry>>)) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    write_sample_data(&store, writes).await;
    let state = revision_and_entries(&store);
    store.close().await.unwrap();
    (dir, state)
}

#[tokio::test]
async fn a_damaged_state_tree_is_rebuilt() {
    let (dir, expected) = create_closed_store(600).await;
    let tree = dir.path().join("state").join("db");
    let len = std::fs::metadata(&tree).unwrap().len() as usize;
    // Damage the file at 24 different positions. Each position gets a separate copy of the
    // directory.
    for n in 0..24 {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let file = copy.path().join("state").join("db");
        flip_bit_in_file(&file, (n * len / 24 + n * 13) % len);
        if n % 5 == 0 {
            std::fs::OpenOptions::new()
                .write(true)
                .open(&file)
                .unwrap()
                .set_len((len * n / 24) as u64)
                .unwrap();
        }
        let store = Store::open(store_config(copy.path())).await.unwrap();
        assert_eq!(revision_and_entries(&store), expected, "damage at position {n}");
        write_sample_data(&store, 20).await;
        let expected = revision_and_entries(&store);
        store.close().await.unwrap();
        let store = Store::open(store_config(copy.path())).await.unwrap();
        assert_eq!(
            revision_and_entries(&store),
            expected,
            "damage at position {n}, after the repair"
        );
        store.close().await.unwrap();
    }
}

/// The child process of the next test, which opens the store and aborts on any panic. This function
/// is not a real test.
#[test]
#[ignore = "runs as the child of another test"]
fn open_without_unwinding() {
    let Ok(dir) = std::env::var(CHILD_DIR_VARIABLE) else { return };
    // Abort the process on a panic, as a release build does.
    std::panic::set_hook(Box::new(|_| std::process::abort()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let store = Store::open(store_config(Path::new(&dir))).await.unwrap();
        println!("REVISION {}", store.revision());
        store.close().await.unwrap();
    });
}

#[tokio::test]
async fn a_damaged_state_tree_is_rebuilt_where_a_panic_ends_the_process() {
    let (dir, (revision, _)) = create_closed_store(600).await;
    let len = std::fs::metadata(dir.path().join("state").join("db")).unwrap().len() as usize;
    for n in 0..8 {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        let file = copy.path().join("state").join("db");
        if n % 2 == 0 {
            flip_bit_in_file(&file, (n * len / 8 + n * 13) % len);
        } else {
            std::fs::write(&file, &std::fs::read(&file).unwrap()[..len * n / 8]).unwrap();
        }
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["open_without_unwinding", "--exact", "--ignored", "--nocapture"])
            .env(CHILD_DIR_VARIABLE, copy.path())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "damage at position {n}: {}: {stdout}", output.status);
        assert!(
            stdout.contains(&format!("REVISION {revision}")),
            "damage at position {n}: {stdout}"
        );
    }
}

#[tokio::test]
async fn a_tree_that_was_in_use_is_rebuilt() {
    let (dir, expected) = create_closed_store(100).await;
    std::fs::write(dir.path().join("state.busy"), b"").unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    assert_eq!(revision_and_entries(&store), expected);
    assert!(store.stats().loaded_index < store.stats().applied_index - 1, "{:?}", store.stats());
    store.close().await.unwrap();
    assert!(!dir.path().join("state.busy").exists());
    let store = Store::open(store_config(dir.path())).await.unwrap();
    assert_eq!(
        store.stats().loaded_index,
        store.stats().applied_index - 1,
        "the store must start from the rebuilt state tree"
    );
    store.close().await.unwrap();
}

#[tokio::test]
async fn a_damaged_log_refuses_to_start() {
    let (dir, _) = create_closed_store(300).await;
    let log = newest_file_with_suffix(&dir.path().join("log"), ".raftlog");
    let len = std::fs::metadata(&log).unwrap().len() as usize;
    let mut refused = 0;
    for n in 1..16 {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        // After a clean close, damage to any byte of the log must be detected, unless the byte
        // belongs to an entry that was already dropped.
        flip_bit_in_file(
            &newest_file_with_suffix(&copy.path().join("log"), ".raftlog"),
            len * n / 16,
        );
        match Store::open(store_config(copy.path())).await {
            Ok(store) => assert_eq!(store.stats().last_index, 303, "damage at position {n}"),
            Err(StoreError::Damaged(reason)) => {
                assert!(reason.contains("log is damaged"), "{reason}");
                refused += 1;
            }
            Err(other) => panic!("damage at position {n}: unexpected error: {other}"),
        }
    }
    assert!(refused > 0);
}

#[tokio::test]
async fn a_log_that_lost_its_end_refuses_to_start() {
    // Cut off the end of the log after a clean close. The store notices the loss, because a clean
    // close records the number of batches.
    let (dir, _) = create_closed_store(300).await;
    let log = newest_file_with_suffix(&dir.path().join("log"), ".raftlog");
    let len = std::fs::metadata(&log).unwrap().len();
    std::fs::OpenOptions::new().write(true).open(&log).unwrap().set_len(len - 100).unwrap();
    let error = Store::open(store_config(dir.path())).await.unwrap_err();
    assert!(error.to_string().contains("log is damaged"), "{error}");
}

#[tokio::test]
async fn damage_inside_the_log_is_not_taken_for_a_torn_write() {
    // Imitate a crash by deleting the record of the clean close. The damaged batch is followed by
    // intact batches, so the damage cannot be an interrupted last write.
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig::new(dir.path(), [5; 32]);
    let store = Store::open(config.clone()).await.unwrap();
    write_sample_data(&store, 300).await;
    store.close().await.unwrap();
    std::fs::remove_file(dir.path().join("log").join("CLOSED")).unwrap();
    skiff_util::files::remove_tree(&dir.path().join("state")).unwrap();
    let log = newest_file_with_suffix(&dir.path().join("log"), ".raftlog");
    let len = std::fs::metadata(&log).unwrap().len() as usize;
    for n in 2..14 {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(dir.path(), copy.path());
        flip_bit_in_file(
            &newest_file_with_suffix(&copy.path().join("log"), ".raftlog"),
            len * n / 16,
        );
        // After the store has refused to start, every further start must fail in the same way.
        for start in 1..=3 {
            let error = Store::open(StoreConfig::new(copy.path(), [5; 32])).await.unwrap_err();
            let message = error.to_string();
            assert!(
                message.contains("log is damaged"),
                "damage at position {n}, start {start}: {message}"
            );
        }
    }
}

#[tokio::test]
async fn a_torn_last_batch_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig::new(dir.path(), [5; 32]);
    let store = Store::open(config.clone()).await.unwrap();
    write_sample_data(&store, 50).await;
    store.close().await.unwrap();
    std::fs::remove_file(dir.path().join("log").join("CLOSED")).unwrap();
    // Delete the state tree, because it contains the entry that the log is about to lose.
    skiff_util::files::remove_tree(&dir.path().join("state")).unwrap();
    let log = newest_file_with_suffix(&dir.path().join("log"), ".raftlog");
    let len = std::fs::metadata(&log).unwrap().len();
    std::fs::OpenOptions::new().write(true).open(&log).unwrap().set_len(len - 30).unwrap();
    let store = Store::open(config).await.unwrap();
    assert_eq!(store.revision(), Revision(49));
    write_sample_data(&store, 10).await;
    assert_eq!(store.revision(), Revision(59));
    store.close().await.unwrap();
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_when_it_is_needed() {
    let (dir, expected) = create_closed_store(600).await;
    let snapshot = newest_file_with_suffix(&dir.path().join("snapshot"), ".snapshot");
    flip_bit_in_file(&snapshot, 200);
    // The state tree is intact, so the store starts without the damaged snapshot. The default
    // configuration is used here, so that the store writes no new snapshot.
    let store = Store::open(StoreConfig::new(dir.path(), [5; 32])).await.unwrap();
    assert_eq!(revision_and_entries(&store), expected);
    store.close().await.unwrap();
    skiff_util::files::remove_tree(&dir.path().join("state")).unwrap();
    let error = Store::open(store_config(dir.path())).await.unwrap_err();
    assert!(error.to_string().contains("snapshot is damaged"), "{error}");
}

#[tokio::test]
async fn the_store_continues_without_space_for_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join("snapshot");
    std::fs::create_dir(&snapshots).unwrap();
    std::fs::write(snapshots.join("left.tmp"), "by a process that ended").unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    assert!(!snapshots.join("left.tmp").exists());
    // Link the temporary snapshot files to `/dev/full`, so that every write of a snapshot fails for
    // lack of space.
    for index in 1..=900 {
        let unfinished = snapshots.join(format!("{index:016x}-{:016x}.tmp", 2));
        std::os::unix::fs::symlink("/dev/full", unfinished).unwrap();
    }
    write_sample_data(&store, 800).await;
    assert_eq!(store.stats().snapshot_index, 0);
    assert!(store.stats().log_bytes > 0);
    let left = std::fs::read_dir(&snapshots).unwrap().count();
    assert!(left < 900, "a failed attempt must remove its temporary file");
    // Remove the links, so that space is available again. An attempt to write a snapshot that is
    // still running removes its own file.
    std::fs::read_dir(&snapshots)
        .unwrap()
        .for_each(|file| skiff_util::files::remove_tree(&file.unwrap().path()).unwrap());
    write_sample_data(&store, 800).await;
    wait_for_snapshot(&store, 801).await;
    let expected = revision_and_entries(&store);
    store.close().await.unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    assert_eq!(revision_and_entries(&store), expected);
    store.close().await.unwrap();
}

#[tokio::test]
async fn secrets_never_touch_the_disk_in_clear() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    for n in 0..400 {
        let secret = format!("TOP-SECRET-{n} {}", "TOP-SECRET ".repeat(n % 50));
        store.commit(put_txn(&format!("secrets/{}", n % 40), &secret, true)).await.unwrap();
        store.commit(put_txn(&format!("plain/{}", n % 40), "in the clear", false)).await.unwrap();
    }
    wait_for_snapshot(&store, 1).await;
    let check = || {
        // The store may replace a file with a new snapshot during the search, so skip files that no
        // longer exist.
        let count_files_containing = |text: &[u8]| {
            list_files_recursively(dir.path())
                .iter()
                .filter_map(|file| match std::fs::read(file) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    read => Some(read.unwrap()),
                })
                .filter(|content| memchr::memmem::find(content, text).is_some())
                .count()
        };
        assert_eq!(count_files_containing(b"TOP-SECRET"), 0);
        assert!(
            count_files_containing(b"in the clear") >= 2,
            "the search must find the unencrypted values, or the check above proves nothing"
        );
    };
    check();
    store.close().await.unwrap();
    check();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    assert!(store.snapshot().get("secrets/7").unwrap().value.starts_with(b"TOP-SECRET"));
    store.close().await.unwrap();
    let other = StoreConfig { encryption_key: [6; 32], ..store_config(dir.path()) };
    let error = Store::open(other).await.unwrap_err();
    assert!(error.to_string().contains("made with another sealing key"), "{error}");
}

#[tokio::test]
async fn repeated_rewrites_take_limited_space() {
    const OBJECTS: usize = 1000;
    const VALUE: usize = 4 << 10;
    const ROUNDS: usize = 70;
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig {
        history_bytes: 1 << 20,
        snapshot_log_bytes: 2 << 20,
        ..store_config(dir.path())
    };
    let bound = config.disk_bound((OBJECTS * (VALUE + 64)) as u64);
    assert!(
        bound * 2 < (OBJECTS * VALUE * ROUNDS) as u64,
        "the test must write much more data than the store may keep on disk"
    );
    let store = Store::open(config).await.unwrap();
    let value = "z".repeat(VALUE);
    let mut largest = 0;
    for round in 0..ROUNDS {
        let mut tasks = tokio::task::JoinSet::new();
        for n in 0..OBJECTS {
            let store = store.clone();
            let text = format!("{round} {value}");
            tasks.spawn(async move {
                store.commit(put_txn(&format!("key/{n}"), &text, false)).await.unwrap()
            });
        }
        tasks.join_all().await;
        largest = largest.max(disk_usage_bytes(dir.path()));
    }
    assert!(
        largest < bound,
        "the store used {} MiB of disk space, but its limit is {} MiB",
        largest >> 20,
        bound >> 20
    );
    println!("largest: {} of {} MiB, {:?}", largest >> 20, bound >> 20, store.stats());
    store.close().await.unwrap();
}

#[tokio::test]
async fn the_tree_of_large_values_is_measured_and_bounded() {
    const VALUE: u64 = 200_000;
    for (keys, rounds, writes) in [(1, 4, 20), (40, 1, 40)] {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::new(dir.path(), [5; 32]);
        let value = "z".repeat(VALUE as usize);
        for round in 0..rounds {
            let store = Store::open(config.clone()).await.unwrap();
            for n in 0..writes {
                let key = format!("key/{}", n % keys);
                let text = format!("{round} {n} {value}");
                store.commit(put_txn(&key, &text, false)).await.unwrap();
            }
            store.clone().close().await.unwrap();
            let tree = disk_usage_bytes(&dir.path().join("state"));
            assert!(tree <= store.stats().state_bytes);
            assert!(tree < (33 << 20) + 4 * keys * VALUE, "{keys} keys, round {round}: {tree}");
        }
    }
}

#[tokio::test]
async fn an_oversized_tree_is_replaced_at_the_start() {
    let (dir, expected) = create_closed_store(100).await;
    let leak = "head -c 40M /dev/zero > blobs/1
        sha256sum $(find * -type f | LC_ALL=C sort) > ../state.sums";
    let mut shell = std::process::Command::new("sh");
    let leaked = shell.args(["-ec", leak]).current_dir(dir.path().join("state")).status();
    assert!(leaked.unwrap().success());
    for _ in 0..2 {
        let store = Store::open(store_config(dir.path())).await.unwrap();
        assert!(!dir.path().join("state/blobs/1").exists());
        assert_eq!(revision_and_entries(&store), expected);
        assert!(store.stats().loaded_index > 100, "the store must start from the state tree");
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_newer_format_is_refused() {
    let (dir, _) = create_closed_store(1).await;
    let path = dir.path().join("FORMAT");
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace("skiff-store 1", "skiff-store 2")).unwrap();
    let error = Store::open(store_config(dir.path())).await.unwrap_err();
    assert!(error.to_string().contains("has format 2, this program reads format 1"), "{error}");
    std::fs::write(&path, "something else").unwrap();
    assert!(matches!(Store::open(store_config(dir.path())).await, Err(StoreError::Disk(_))));
    std::fs::remove_file(&path).unwrap();
    let error = Store::open(store_config(dir.path())).await.unwrap_err();
    assert!(error.to_string().contains("a log but no FORMAT file"), "{error}");
}

#[tokio::test]
async fn a_directory_is_used_by_one_store_only() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    let error = Store::open(store_config(dir.path())).await.unwrap_err();
    assert!(matches!(error, StoreError::Locked(_)), "{error}");
    store.close().await.unwrap();
    Store::open(store_config(dir.path())).await.unwrap().close().await.unwrap();
}

#[tokio::test]
async fn a_lock_that_outlasts_its_store_for_a_moment_is_waited_for() {
    let (dir, expected) = create_closed_store(10).await;
    // A child process keeps a copy of its parent's lock until it calls `exec`. This open file
    // imitates such a copy.
    let copy = std::fs::File::open(dir.path().join("LOCK")).unwrap();
    copy.lock().unwrap();
    let release = async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        drop(copy);
    };
    let (store, ()) = tokio::join!(Store::open(store_config(dir.path())), release);
    let store = store.unwrap();
    assert_eq!(revision_and_entries(&store), expected);
    store.close().await.unwrap();
}
