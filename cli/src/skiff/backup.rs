//! `skiff backup`: saves the cluster's state in one file.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches};
use futures::AsyncReadExt;
use kube::Client;

use super::args::BackupArgs;
use super::{token, volume_backup};

const VOLUMES: &str = "volumes";

/// The flag `--volumes`. It is no field of `BackupArgs`, which other crates build by literal.
pub(super) fn volumes_flag() -> Arg {
    let flag = Arg::new(VOLUMES).long(VOLUMES).action(ArgAction::SetTrue);
    flag.help("Include the files of all local and shared volumes")
}

/// Requests a backup from the API server, verifies it, and moves it to its
/// final name.
pub(super) async fn run(args: BackupArgs, skiff: &ArgMatches) -> anyhow::Result<()> {
    let client = token::client(&args.master.kubeconfig())?;
    let mut name = args.file.clone().into_os_string();
    name.push(".part");
    let part = PathBuf::from(name);
    let fetched = async {
        let mut bytes = fetch(&client, &part).await?;
        let contents = skiff_store::inspect(&part).context("the backup did not arrive whole")?;
        if skiff.subcommand().is_some_and(|(_, flags)| flags.get_flag(VOLUMES)) {
            // The open file outlives its name.
            bytes = volume_backup::write(&client, File::open(&part)?, create(&part)?).await?;
        }
        skiff_files::rename(&part, &args.file)?;
        anyhow::Ok((bytes, contents))
    };
    let (bytes, contents) = match fetched.await {
        Ok(fetched) => fetched,
        Err(error) => {
            // The first error is the useful one.
            let _ = std::fs::remove_file(&part);
            return Err(error.context(format!("{} was not written", args.file.display())));
        }
    };
    println!(
        "skiff: backup of {} objects at revision {}, {bytes} bytes, in {}",
        contents.keys,
        contents.revision,
        args.file.display()
    );
    Ok(())
}

/// Writes the server's response to `path`, durably and readable only by its
/// owner.
async fn fetch(client: &Client, path: &Path) -> anyhow::Result<u64> {
    let request = http::Request::get(skiff_apiserver::backup::PATH).body(Vec::new())?;
    let mut answer = client.request_stream(request).await.context("the master gave no backup")?;
    let mut file = create(path).with_context(|| format!("cannot write {}", path.display()))?;
    let mut buffer = vec![0; 64 << 10];
    let mut bytes = 0;
    loop {
        let len = answer.read(&mut buffer).await.context("the connection to the master broke")?;
        if len == 0 {
            break;
        }
        file.write_all(&buffer[..len])?;
        bytes += len as u64;
    }
    file.sync_all()?;
    Ok(bytes)
}

/// Creates a file that only its owner can read, in place of one from an earlier
/// attempt.
fn create(path: &Path) -> std::io::Result<File> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    File::options().write(true).create_new(true).mode(0o600).open(path)
}
