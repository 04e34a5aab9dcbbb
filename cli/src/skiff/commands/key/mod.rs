//! `skiff key`: shows and rotates the key that encrypts Secrets, and sets the recovery key for
//! backups.

mod paths;
pub(crate) mod take_away;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use http::Method;
use kube::Client;
use skiff_apiserver::key_rotation::{KeyStatus, PATH};
use skiff_apiserver::pki;
use skiff_apiserver::recovery::{self, KEY_FILE, RecoveryError, RecoveryKey};
use skiff_lifecycle::disk::recovery_key::is_retired;
use skiff_util::advice::quote;

use crate::skiff::access;
use crate::skiff::args::MasterArgs;
use paths::Paths;

/// How long to wait for the master's response. This is longer than the master's own time-out for a
/// request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);

/// Arguments of `skiff key`.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
    #[command(flatten)]
    pub(crate) master: MasterArgs,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    /// Give all masters a new key, and encrypt all Secrets with it
    Rotate {
        /// Number of masters in the cluster, whether they run or not
        ///
        /// Use this flag only if the cluster stores its state in an external etcd.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
        masters: Option<u16>,
    },
    /// Print the encryption key's fingerprint; fails if a rotation is unfinished
    Status,
    /// Write the recovery key of the backups to a file, or replace that key
    Recovery {
        /// File with the recovery key; if the file name is new, a new key is created
        ///
        /// A file name is new if the file does not exist, and you have never given this name to
        /// `skiff key recovery` before. If Skiff has created the current key by itself, the file
        /// gets that key instead of a new one.
        #[arg(value_name = "KEY")]
        file: PathBuf,
        /// Create a new key if the file does not exist, even if its name was used before
        ///
        /// If you gave the same file name to `skiff key recovery` earlier, Skiff normally assumes
        /// that you have moved the file to a safe place, and keeps the current key.
        #[arg(long)]
        replace: bool,
    },
}

pub(crate) async fn run(args: KeyArgs) -> anyhow::Result<()> {
    let dir = &args.master.data_dir;
    let status = match args.command {
        KeyCommand::Recovery { file, replace } => return set_recovery_key(dir, &file, replace),
        KeyCommand::Status => {
            send_key_request(&access::admin_client(dir)?, Method::GET, "").await?
        }
        KeyCommand::Rotate { masters } => {
            let client = access::admin_client(dir)?;
            let query = masters.map(|count| format!("?masters={count}")).unwrap_or_default();
            let key = send_key_request(&client, Method::POST, &query).await?.key;
            println!(
                "skiff: the new key is {key}; new backups contain it, encrypted with the recovery key"
            );
            send_key_request(&client, Method::GET, "?wait").await?
        }
    };
    if let Some(masters) = status.waiting_for {
        bail!(
            "the rotation to key {} waits for {masters}; it finishes automatically when every \
             master is running, see `skiff key status`",
            status.key
        );
    }
    println!("skiff: all Secrets are encrypted with key {}", status.key);
    Ok(())
}

/// Saves the recovery key from `file` on the master in `dir`, or on all masters of a lab. The
/// masters do not need to be running.
fn set_recovery_key(dir: &Path, file: &Path, replace: bool) -> anyhow::Result<()> {
    let keys = access::find_keys_dir(dir)?;
    let masters = master_dirs(dir)?;
    let shown = file.display();
    let (key, verb) = match file.exists() {
        true => (read_existing_recovery_key(file, &keys)?, "read"),
        false => {
            let path = std::path::absolute(file)?;
            let is_in = |dir| {
                path.parent().is_some_and(|parent| skiff_util::files::is_same_place(parent, dir))
            };
            ensure!(
                !(path.ends_with(KEY_FILE) && masters.iter().any(|dir| is_in(dir))),
                "{shown} is the master's own copy of the key, which a purge erases; name \
                 another file"
            );
            if !replace && let Some(key) = find_key_to_hand_over(&masters, file)? {
                key.export(file)?;
                take_away::remove_files(&masters, &key, file)?;
                (key, "saved")
            } else if !replace && keep_key_if_file_was_moved(&masters, file)? {
                return Ok(());
            } else {
                (RecoveryKey::create(file)?, "created")
            }
        }
    };
    for master in &masters {
        ensure!(
            !is_retired(master, &key.id())?,
            "{shown} contains the recovery key {}, which `skiff restore --new-keys` has replaced \
             because it was lost or stolen; for the cluster's new key, name a file that does not \
             exist",
            key.id()
        );
    }
    let is_present_key = |master: &PathBuf| {
        RecoveryKey::of_master(master).is_ok_and(|saved| saved.as_ref() == Some(&key))
    };
    ensure!(
        !replace || !masters.iter().any(is_present_key),
        "--replace needs a different key: {shown} contains the present recovery key, so it \
         cannot replace that key; for a new key, name a file that does not exist"
    );
    let mut replaced = Vec::new();
    for master in &masters {
        // If the master's copy of the key is damaged, ignore the error and overwrite the copy.
        let former = RecoveryKey::of_master(master).ok().flatten();
        if former.as_ref().is_some_and(|former| *former != key) {
            let saved_copy = skiff_lifecycle::disk::former::keep_keys(master)?.join(KEY_FILE);
            println!("skiff: the former recovery key is set aside in {}", saved_copy.display());
        }
        key.save(master)?;
        Paths::remember_key_file_path(master, file, Some(&key))?;
        replaced.extend(former.filter(|former| *former != key && !replaced.contains(former)));
    }
    println!("skiff: {verb} the recovery key {} in {shown}", key.id());
    if verb == "saved" {
        println!(
            "skiff: the masters already use this key, so it also opens their earlier backups; if \
             it has leaked, repeat this command with another file name"
        );
    }
    let is_further_master = masters == [dir] && skiff_lifecycle::disk::has_joined(dir);
    if verb == "created" && replaced.is_empty() && is_further_master {
        eprintln!(
            "warning: if you have given another master a recovery key, this master's backups now need a different key. To use one key for \
             all, copy the other master's key file to {shown}, and repeat this command"
        );
    }
    for former in replaced {
        println!(
            "skiff: it replaces the key {}; keep the old key, because the earlier backups need it",
            former.id()
        );
    }
    println!(
        "New backups can be restored with this key alone.\n\
         Keep the file on another machine, apart from the backups: with both, anybody controls the cluster.\n\
         Other masters adopt the key after this master's next backup, unless you have run this command there."
    );
    Ok(())
}

/// Returns the recovery key that Skiff has created by itself, because the user should get that key
/// rather than a second one. Returns `None` if the user only repeats a command with `file`.
fn find_key_to_hand_over(masters: &[PathBuf], file: &Path) -> anyhow::Result<Option<RecoveryKey>> {
    for master in masters {
        if Paths::read(master)?.contains(file) {
            return Ok(None);
        }
    }
    let has_user_key =
        |master: &PathBuf| master.join(KEY_FILE).exists() && !recovery::is_automatic(master);
    if masters.iter().any(has_user_key) {
        return Ok(None);
    }
    Ok(masters.iter().find_map(|master| RecoveryKey::of_master(master).ok().flatten()))
}

/// Decides what to do if the key file `file` does not exist. Users move that file to a safe place,
/// so a missing file does not always mean that they want a new recovery key.
///
/// If `file` may have contained the masters' current key, keeps that key and returns true. Returns
/// false if the file's name was never used before, or if the masters have no key.
fn keep_key_if_file_was_moved(masters: &[PathBuf], file: &Path) -> anyhow::Result<bool> {
    let shown = file.display();
    let replace = format!("`skiff key recovery {} --replace`", quote(file));
    let records = masters.iter().map(|master| Paths::read(master));
    let records = records.collect::<anyhow::Result<Vec<_>>>()?;
    let is_repeated = records.iter().any(|record| record.contains(file));

    let copies = Vec::from_iter(masters.iter().map(|master| RecoveryKey::of_master(master)));
    let Some(key) = copies.iter().flatten().flatten().next() else {
        ensure!(
            !is_repeated || copies.iter().all(Result::is_ok),
            "this master's copy of the recovery key is unreadable, and {shown} does not exist. Copy \
             your key file there and repeat this command, or create a new key with {replace}"
        );
        return Ok(false);
    };
    if !is_repeated && records.iter().any(|record| record.is_key_file_path_known(key)) {
        return Ok(false);
    }

    // Copy the current recovery key to every master that has none, such as a master that was added
    // to the lab later.
    for (master, copy) in masters.iter().zip(&copies) {
        if !matches!(copy, Ok(Some(_))) {
            key.save(master)?;
        }
        Paths::remember_key_file_path(master, file, None)?;
    }
    let reason = match is_repeated {
        true => format!("this command was run with {shown} before"),
        false => format!("Skiff has no record of that key's file, which may have been {shown}"),
    };
    println!("skiff: kept the recovery key {}, because {reason}", key.id());
    let advice =
        format!("no key was created in {shown}; if the key is lost or has leaked, run {replace}");
    eprintln!("skiff: {}", skiff_util::advice::complete(&advice));
    Ok(true)
}

/// Reads a recovery key from an existing file. Refuses a key that encrypts or has encrypted
/// Secrets. `keys` is the directory with the cluster's other keys.
fn read_existing_recovery_key(file: &Path, keys: &Path) -> anyhow::Result<RecoveryKey> {
    const ADVICE: &str = "for a new recovery key, name a file that does not exist";
    let shown = file.display();
    ensure!(
        !skiff_util::files::output::is_stdout(file),
        "{shown} is this command's standard output; {ADVICE}"
    );
    let key = match RecoveryKey::read(file) {
        Err(error @ RecoveryError::NotAKey(_)) => bail!("{error}; {ADVICE}"),
        read => read?,
    };
    let mut encryption_keys =
        pki::read_key_history(keys)?.into_iter().chain(pki::read_encryption_key(keys)?);
    ensure!(
        encryption_keys.all(|other| skiff_store::key_id(&other) != key.id()),
        "{shown} contains a key of Secrets, which cannot be a recovery key because it must not \
         decrypt anything new after `skiff key rotate`; {ADVICE}"
    );
    Ok(key)
}

/// Returns the data directories of the lab's masters if `dir` is a lab. Otherwise returns only
/// `dir`.
pub(crate) fn master_dirs(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let Some(lab) = access::find_lab(dir)? else { return Ok(vec![dir.to_owned()]) };
    Ok(lab
        .plan
        .masters()
        .map(|master| lab.plan.data_dir(master))
        .filter(|dir| dir.is_dir())
        .collect())
}

async fn send_key_request(
    client: &Client,
    method: Method,
    query: &str,
) -> anyhow::Result<KeyStatus> {
    const NO_RESPONSE: &str = "the master does not answer; when it does, see `skiff key status`";
    let request = http::Request::builder().method(method).uri(format!("{PATH}{query}"));
    let response =
        tokio::time::timeout(RESPONSE_TIMEOUT, client.request(request.body(Vec::new())?)).await;
    match response.context(NO_RESPONSE)? {
        // After a server error, the write may still take effect.
        Err(kube::Error::Api(status)) if status.code >= 500 => {
            bail!(
                "{}; `skiff key status` shows whether the key that encrypts Secrets has changed",
                status.message
            )
        }
        Err(kube::Error::Api(status)) => bail!("{}", status.message),
        response => response.context(NO_RESPONSE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_key_is_created_or_adopted_and_no_file_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let [first_master, second_master, file] =
            ["one", "two", "key"].map(|name| dir.path().join(name));
        assert!(
            set_recovery_key(&first_master, &file, false).is_err() && !file.exists(),
            "no cluster"
        );
        for master in [&first_master, &second_master] {
            pki::encryption_key(master).unwrap();
            std::fs::write(master.join("pki/ca.key"), "other").unwrap();
            for wrong in
                ["pki/ca.key", "pki/sealing.key", "pki", KEY_FILE].map(|name| master.join(name))
            {
                let before = std::fs::read(&wrong).ok();
                assert!(set_recovery_key(master, &wrong, false).is_err(), "{wrong:?}");
                assert_eq!(std::fs::read(&wrong).ok(), before);
                assert!(!master.join(KEY_FILE).exists());
            }
            set_recovery_key(master, &file, false).unwrap();
        }
        let key = Some(RecoveryKey::read(&file).unwrap());
        assert!(
            [first_master, second_master]
                .iter()
                .all(|master| RecoveryKey::of_master(master).unwrap() == key)
        );
    }

    #[tokio::test]
    async fn the_automatic_key_is_handed_over() {
        let dir = tempfile::tempdir().unwrap();
        let [master, file] = ["master", "key"].map(|name| dir.path().join(name));
        pki::encryption_key(&master).unwrap();
        std::fs::write(master.join("pki/ca.key"), "other").unwrap();
        let store = skiff_store::Store::memory().await.unwrap();
        recovery::attach(&store, &master, recovery::Settings::default());
        store.backup().await.unwrap();
        let automatic_key = RecoveryKey::of_master(&master).unwrap();
        assert_eq!(take_away::reminders(&master).len(), 1);

        set_recovery_key(&master, &file, false).unwrap();
        assert!(Some(RecoveryKey::read(&file).unwrap()) == automatic_key);
        assert!(RecoveryKey::of_master(&master).unwrap() == automatic_key);
        assert!(take_away::reminders(&master).is_empty());

        let retired = RecoveryKey::create(&dir.path().join("stolen")).unwrap();
        std::fs::write(master.join("recovery.retired"), retired.id()).unwrap();
        assert!(set_recovery_key(&master, &dir.path().join("stolen"), false).is_err());
    }

    #[test]
    fn only_a_new_file_name_or_the_flag_replaces_a_key_that_was_moved_away() {
        let dir = tempfile::tempdir().unwrap();
        let master = dir.path().join("master");
        pki::encryption_key(&master).unwrap();
        std::fs::write(master.join("pki/ca.key"), "other").unwrap();
        let changes_key = |name: &str, replace: bool| {
            let before = RecoveryKey::of_master(&master).unwrap();
            set_recovery_key(&master, &dir.path().join(name), replace).unwrap();
            let has_created_file = std::fs::remove_file(dir.path().join(name)).is_ok();
            let has_changed = RecoveryKey::of_master(&master).unwrap() != before;
            assert_eq!(has_created_file, has_changed);
            has_changed
        };
        assert!(changes_key("first", false));
        assert!(!changes_key("first", false));
        assert!(changes_key("second", false));
        assert!(!changes_key("first", false), "the line of a former key");
        assert!(changes_key("second", true));

        // A data directory can have a recovery key without a list of paths.
        std::fs::remove_file(master.join("recovery.paths")).unwrap();
        assert!(!changes_key("first", false));
        assert!(!changes_key("second", false));
        assert!(changes_key("third", true));
        assert!(!changes_key("first", false));

        std::fs::write(master.join(KEY_FILE), "damaged").unwrap();
        assert!(set_recovery_key(&master, &dir.path().join("third"), false).is_err());
    }
}
