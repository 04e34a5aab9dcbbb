//! nftables: [`Table`] and [`expr`] plan commands, and `nft` runs them as one process per
//! transaction.
//!
//! A change is effective about 3 ms after it was planned. `nft` itself takes up to 20
//! ms to exit after a transaction with deletions, because closing its socket waits
//! until the kernel has freed the deleted objects.
//!
//! The kernel reports every change of a table with the netlink port of its author,
//! which for `nft` is the process id. The ids of our runs are recorded, so that
//! [`crate::notices`] can ignore our own changes.

pub mod expr;
mod table;

use std::collections::VecDeque;
use std::io;
use std::process::Stdio;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

pub use table::{Hook, Rule, Table};

/// Time for which notifications may arrive after a run has ended. Not longer, because
/// process ids are reused.
const PROCESS_ID_RETENTION: Duration = Duration::from_secs(5);

/// Maximum length of nft's output in an error.
const MAX_ERROR_CHARS: usize = 600;

/// Process ids of our runs that change something, with their end time; `None` while
/// they are running.
static OWN_NFT_PROCESSES: Mutex<VecDeque<(u32, Option<Instant>)>> = Mutex::new(VecDeque::new());

/// Errors of nft.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The transaction was rejected as a whole.
    #[error("nft refused {commands} commands: {said}")]
    Refused {
        /// Number of commands.
        commands: usize,
        /// nft's error message.
        said: String,
    },
    /// A listing failed, except for missing objects.
    #[error("nft cannot list: {said}")]
    List {
        /// nft's error message.
        said: String,
    },
    /// `nft` could not be run.
    #[error("cannot run nft")]
    Run(#[source] io::Error),
    /// The output of `nft` is not JSON.
    #[error("nft's listing is not JSON")]
    Json(#[from] serde_json::Error),
}

/// Runs all commands as one transaction. Runs nothing for an empty list.
pub async fn apply(commands: Vec<Json>) -> Result<(), NftError> {
    if commands.is_empty() {
        return Ok(());
    }
    let count = commands.len();
    let payload = json!({"nftables": commands}).to_string();
    drop(commands);
    run_transaction(&["-j", "-f", "-"], &payload, count).await
}

/// Like [`apply`], for commands in `nft`'s own syntax. They must contain no unchecked
/// text from users.
///
/// Only NetworkPolicies need this: their cache counts packets per element, which the JSON
/// of nft 1.0.2 (Ubuntu 22.04) cannot express, and a transaction has one syntax.
pub async fn apply_script(script: &str) -> Result<(), NftError> {
    if script.is_empty() {
        return Ok(());
    }
    run_transaction(&["-f", "-"], script, script.lines().count()).await
}

/// Asks the kernel whether it would accept a script, and changes nothing.
pub async fn check_script(script: &str) -> Result<(), NftError> {
    run_transaction(&["--check", "-f", "-"], script, script.lines().count()).await
}

async fn run_transaction(
    arguments: &[&str],
    payload: &str,
    command_count: usize,
) -> Result<(), NftError> {
    let mut nft = Command::new("nft")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(NftError::Run)?;
    // `nft` changes nothing before it has its input, so no notification arrives
    // earlier.
    let _process_record = NftProcessRecord::register(nft.id().unwrap_or_default());
    if let Some(mut stdin) = nft.stdin.take() {
        // If nft exits early, stderr has the reason.
        let _ = stdin.write_all(payload.as_bytes()).await;
    }
    let output = nft.wait_with_output().await.map_err(NftError::Run)?;
    match output.status.success() {
        true => Ok(()),
        false => Err(NftError::Refused {
            commands: command_count,
            said: summarize_stderr(&output.stderr),
        }),
    }
}

/// The output of `nft -j WORDS…`; `None` if the object does not exist or `nft` is not
/// installed.
pub async fn observe(words: &[&str]) -> Result<Option<Json>, NftError> {
    let output = match Command::new("nft").arg("-j").args(words).output().await {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(NftError::Run)?,
    };
    if output.status.success() {
        return Ok(Some(serde_json::from_slice(&output.stdout)?));
    }
    let message = summarize_stderr(&output.stderr);
    if message.contains("No such file") { Ok(None) } else { Err(NftError::List { said: message }) }
}

/// The name of an interface, if it exists and `nft` takes the name literally.
///
/// Tables hold no interface indexes: a saved ruleset with one does not load before that
/// interface exists, and the machine would boot without its firewall.
pub fn interface_name(index: u32) -> Option<String> {
    let name = nix::net::if_::if_indextoname(index).ok()?.into_string().ok()?;
    (!name.is_empty() && !name.contains(['"', '\\', '*', '@'])).then_some(name)
}

/// The objects of a listing.
pub fn objects(listing: &Json) -> impl Iterator<Item = &Json> {
    listing["nftables"].as_array().into_iter().flatten()
}

fn summarize_stderr(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words.chars().take(MAX_ERROR_CHARS).collect()
}

/// Whether one of our runs made a change, by the sender of its notification.
pub(crate) fn is_own_process(sender: u32) -> bool {
    let mut processes = OWN_NFT_PROCESSES.lock();
    processes.retain(|(_, ended)| {
        ended.is_none_or(|exited_at| exited_at.elapsed() < PROCESS_ID_RETENTION)
    });
    processes.iter().any(|(id, _)| *id == sender)
}

struct NftProcessRecord(u32);

impl NftProcessRecord {
    fn register(process_id: u32) -> Self {
        let mut processes = OWN_NFT_PROCESSES.lock();
        processes.retain(|(_, ended)| {
            ended.is_none_or(|exited_at| exited_at.elapsed() < PROCESS_ID_RETENTION)
        });
        processes.push_back((process_id, None));
        Self(process_id)
    }
}

impl Drop for NftProcessRecord {
    fn drop(&mut self) {
        let mut processes = OWN_NFT_PROCESSES.lock();
        if let Some(process) =
            processes.iter_mut().find(|(id, ended)| *id == self.0 && ended.is_none())
        {
            process.1 = Some(Instant::now());
        }
    }
}
