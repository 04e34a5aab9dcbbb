//! Changes and reads nftables rules by running the `nft` binary. [`Table`] and [`expr`] build the
//! commands, and each transaction runs in its own `nft` process. [`Listing`] and [`statement`]
//! describe the tables that `nft` prints.
//!
//! A change takes effect about 3 ms after it was planned. After a transaction with deletions, `nft`
//! needs up to 20 ms to exit. When it closes its socket, it must wait until the kernel has freed
//! the deleted objects.
//!
//! The kernel reports every change of a table together with the netlink port ID of the process that
//! made it. For `nft`, this port ID equals the process ID. This module records the IDs of the `nft`
//! processes that it starts, so that [`crate::notices`] can ignore Skiff's own changes.

mod crash;
pub mod expr;
mod listing;
mod reload;
pub mod statement;
mod table;

use std::collections::VecDeque;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

pub use listing::{ListedChain, ListedRule, ListedSet, ListedTable, Listing};
pub use reload::load_table;
pub use table::{Hook, Rule, Table};

/// How long the ID of an `nft` process is remembered after the process exits, because notifications
/// about its changes can arrive late. The time is short because process IDs are reused.
const PROCESS_ID_RETENTION: Duration = Duration::from_secs(5);

/// The maximum number of characters from `nft`'s error output that an `NftError` includes.
const MAX_ERROR_CHARS: usize = 600;

/// The IDs of the `nft` processes that Skiff has recently started for transactions. Each ID comes
/// with the time at which the process exited, or `None` while it is running.
static OWN_NFT_PROCESSES: Mutex<VecDeque<(u32, Option<Instant>)>> = Mutex::new(VecDeque::new());

/// Whether `nft` has ever crashed in a transaction. Skiff then avoids further crashes from the
/// start, because the machine may take a second to record each crash.
static HAS_CRASHED: AtomicBool = AtomicBool::new(false);

/// The usual reason for [`NftError::Crashed`].
pub const CRASH_CAUSE: &str = "probably another program, such as a container with host networking, \
    has created a set with nft 1.1.2 or newer, which an older nft cannot read";
/// What the user can do about [`CRASH_CAUSE`].
pub const CRASH_CURE: &str = "upgrade the package nftables to 1.0.6.1, or to 1.1.2 or newer; \
    otherwise remove that program, and reboot";

/// An error from running the `nft` binary.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// `nft` or the kernel rejected the transaction, so none of its commands took effect.
    #[error("nft refused a transaction of {commands} commands: {said}")]
    Refused {
        /// The number of commands in the rejected transaction.
        commands: usize,
        /// nft's error message.
        said: String,
    },
    /// `nft` crashed.
    #[error("nft crashed with {signal}; {CRASH_CAUSE}; {CRASH_CURE}")]
    Crashed {
        /// The signal that ended `nft`, such as `SIGSEGV`.
        signal: Signal,
    },
    /// Another process or the kernel killed `nft`.
    #[error("nft was killed ({0}); check whether the machine has enough memory")]
    Killed(ExitStatus),
    /// Listing nftables objects failed. An object that does not exist does not cause this error.
    #[error("nft cannot list the rules: {said}")]
    List {
        /// nft's error message.
        said: String,
    },
    /// `nft` could not be run.
    #[error("cannot run nft")]
    Run(#[source] io::Error),
    /// The output of `nft` is not a listing in JSON.
    #[error("cannot parse the output of nft as JSON")]
    Json(#[from] serde_json::Error),
}

/// Runs all commands as one nftables transaction. Does nothing if `commands` is empty.
///
/// The commands should change only one table. Skiff can then also run them on a machine where `nft`
/// crashes when it reads other tables.
pub async fn apply(commands: Vec<Json>) -> Result<(), NftError> {
    if commands.is_empty() {
        return Ok(());
    }
    let count = commands.len();
    let input = &json!({"nftables": commands}).to_string();
    drop(commands);
    Transaction { syntax: Syntax::Json, input, commands: count, is_dry_run: false }.run().await
}

/// Runs a script in `nft`'s text syntax as one transaction, as [`apply`] does for JSON commands.
/// The script must not contain unchecked text from users.
///
/// The rules for NetworkPolicies need the text syntax, because they keep a packet counter for each
/// element of an nftables set. The JSON syntax of nft 1.0.2 (Ubuntu 22.04) cannot express that, and
/// one transaction cannot mix both syntaxes.
pub async fn apply_script(script: &str) -> Result<(), NftError> {
    if script.is_empty() {
        return Ok(());
    }
    Transaction::of_script(script).run().await
}

/// Checks whether the kernel would accept the nftables commands in `script`, by running
/// `nft --check`. No rule is changed.
pub async fn check_script(script: &str) -> Result<(), NftError> {
    Transaction { is_dry_run: true, ..Transaction::of_script(script) }.run().await
}

/// The language in which the commands for `nft` are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Json,
    Text,
}

/// Commands that take effect together or not at all.
#[derive(Debug, Clone, Copy)]
struct Transaction<'a> {
    syntax: Syntax,
    input: &'a str,
    /// The number of commands in `input`.
    commands: usize,
    is_dry_run: bool,
}

impl<'a> Transaction<'a> {
    fn of_script(input: &'a str) -> Self {
        Self { syntax: Syntax::Text, input, commands: input.lines().count(), is_dry_run: false }
    }

    async fn run(self) -> Result<(), NftError> {
        if !HAS_CRASHED.load(Ordering::Relaxed) {
            match self.run_nft().await {
                Err(NftError::Crashed { .. }) => HAS_CRASHED.store(true, Ordering::Relaxed),
                result => return result,
            }
        }
        if crash::run_without_reading_other_tables(self).await {
            return Ok(());
        }
        // The way around the crash does not suit every transaction, and its errors would mislead.
        // So let the unchanged transaction decide the result.
        self.run_nft().await
    }

    async fn run_nft(self) -> Result<(), NftError> {
        let mut nft = Command::new("nft")
            .args((self.syntax == Syntax::Json).then_some("-j"))
            .args(self.is_dry_run.then_some("--check"))
            // If the transaction lists a table, `--terse` leaves out the elements of its sets.
            .args(["--terse", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(NftError::Run)?;
        // Record the process ID before writing the input. `nft` changes nothing until it has read
        // its input, so no notification about its changes can arrive before the ID is known.
        let _process_record = NftProcessRecord::register(nft.id().unwrap_or_default());
        if let Some(mut stdin) = nft.stdin.take() {
            // Writing fails if `nft` exits early. Ignore that error, because `nft` gives the reason
            // on stderr.
            let _ = stdin.write_all(self.input.as_bytes()).await;
        }
        let output = nft.wait_with_output().await.map_err(NftError::Run)?;
        fail_if_ended_by_signal(output.status)?;
        if output.status.success() {
            return Ok(());
        }
        Err(NftError::Refused { commands: self.commands, said: summarize_stderr(&output.stderr) })
    }
}

/// Runs `nft -j` with the arguments `words`, and returns what it lists. Returns `None` if the
/// requested object does not exist, or if `nft` is not installed.
pub async fn observe(words: &[&str]) -> Result<Option<Listing>, NftError> {
    let output = match Command::new("nft").arg("-j").args(words).output().await {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(NftError::Run)?,
    };
    fail_if_ended_by_signal(output.status)?;
    if output.status.success() {
        return Ok(Some(serde_json::from_slice(&output.stdout)?));
    }
    let message = summarize_stderr(&output.stderr);
    if message.contains("No such file") { Ok(None) } else { Err(NftError::List { said: message }) }
}

/// Returns the name of the interface with this index, for use in a rule. Returns `None` if the
/// interface does not exist, or if its name contains a character that is special to `nft`.
///
/// Skiff's tables refer to interfaces by name, never by index. A saved ruleset with an index cannot
/// be loaded before that interface exists. The machine would then boot without its firewall.
pub fn interface_name(index: u32) -> Option<String> {
    let name = nix::net::if_::if_indextoname(index).ok()?.into_string().ok()?;
    (!name.is_empty() && !name.contains(['"', '\\', '*', '@'])).then_some(name)
}

fn fail_if_ended_by_signal(status: ExitStatus) -> Result<(), NftError> {
    match status.signal().map(Signal::try_from) {
        None => Ok(()),
        Some(Ok(signal @ (Signal::SIGSEGV | Signal::SIGABRT | Signal::SIGBUS))) => {
            Err(NftError::Crashed { signal })
        }
        Some(_) => Err(NftError::Killed(status)),
    }
}

fn summarize_stderr(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words.chars().take(MAX_ERROR_CHARS).collect()
}

/// Returns whether a change notification was caused by an `nft` process that Skiff started.
/// `sender` is the netlink port ID in the notification.
pub(crate) fn is_own_process(sender: u32) -> bool {
    let mut processes = OWN_NFT_PROCESSES.lock();
    processes.retain(|(_, ended)| {
        ended.is_none_or(|exited_at| exited_at.elapsed() < PROCESS_ID_RETENTION)
    });
    processes.iter().any(|(id, _)| *id == sender)
}

/// A guard that adds the ID of a running `nft` process to `OWN_NFT_PROCESSES`. When the guard is
/// dropped, it records the time at which the process exited.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_by_a_signal_is_explained() {
        for (signal, expected) in [
            (Signal::SIGSEGV, ["SIGSEGV", "nft 1.1.2", "upgrade the package"]),
            (Signal::SIGKILL, ["SIGKILL", "was killed", "memory"]),
        ] {
            let error = fail_if_ended_by_signal(ExitStatus::from_raw(signal as i32)).unwrap_err();
            assert!(expected.iter().all(|part| error.to_string().contains(part)), "{error}");
        }
    }
}
