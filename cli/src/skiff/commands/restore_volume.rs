//! `skiff restore --list` and `--volume`: lists the claims in a backup, and restores single claims
//! into a running cluster.

use std::path::Path;

use anyhow::{Context, ensure};
use kube::Client;
use skiff_lifecycle::backup::Catalog;
use skiff_lifecycle::backup::claim::{self, Outcome, Request};
use skiff_util::files::progress::size;

use super::backup::terminal_messages;
use super::check::newest_copy::restore_command;
use crate::skiff::access;
use crate::skiff::args::restore::{RestoreArgs, RestoreClaimArgs};
use crate::skiffctl::shared::output::align_columns;

/// Lists or restores the claims in the backup `file`.
pub(crate) async fn run(file: &Path, args: &RestoreArgs) -> anyhow::Result<()> {
    let backup = Catalog::open(file).with_context(|| format!("cannot read {}", file.display()))?;
    if args.claims.list {
        print!("{}", format_claim_table(&backup));
        return Ok(());
    }
    let request = read_request(&args.claims)?;
    let client = access::admin_client(&args.data_dir)?;
    restore_claims(&client, &backup, file, &args.data_dir, &request).await
}

/// Reads `--volume`, `--node` and `--overwrite`.
pub(super) fn read_request(flags: &RestoreClaimArgs) -> anyhow::Result<Request> {
    let mut names = Vec::new();
    for name in &flags.volume {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    // The flags `--node` and `--overwrite` require `--volume`, but clap does not enforce this if
    // `--volume` conflicts with another given flag.
    ensure!(!names.is_empty(), "--node and --overwrite need --volume");
    Ok(Request { names, node: flags.node.clone(), overwrite: flags.overwrite })
}

/// Restores claims from `backup`, which was read from `file`, and names the other claims of their
/// pods. `dir` is the directory of this machine's cluster.
pub(super) async fn restore_claims(
    client: &Client,
    backup: &Catalog,
    file: &Path,
    dir: &Path,
    request: &Request,
) -> anyhow::Result<()> {
    let messages = terminal_messages();
    let outcome = claim::restore(client, backup, request, messages).await;
    let others = backup.other_saved_claims_of_pods(&request.names);
    let result = outcome.as_ref().ok().copied();
    if let Some(advice) = advise_about_other_claims(&others, request, result, file, dir) {
        (messages.warn)(&advice);
    }
    let names = request.names.join(", ");
    outcome.map(drop).with_context(|| format!("cannot restore {names} from {}", file.display()))
}

/// Returns the advice to restore the `others` together with the requested claims. `outcome` is
/// `None` if the restore has failed.
fn advise_about_other_claims(
    others: &[String],
    request: &Request,
    outcome: Option<Outcome>,
    file: &Path,
    dir: &Path,
) -> Option<String> {
    if others.is_empty() {
        return None;
    }
    let all = [request.names.as_slice(), others].concat();
    let node = request.node.as_deref();
    let others_text = others.join(", ");
    let fact = format!("the same pods also write to {others_text}");
    match outcome {
        Some(Outcome::Restored) => Some(format!(
            "{fact}, which this command has not restored. A database needs all its claims from \
             the same instant. To delete the present files of all these claims, and restore them \
             together, run `{} --overwrite`",
            restore_command(file, &all, node, Some(dir))
        )),
        // The claims have newer files than the backup, so do not recommend replacing them.
        Some(Outcome::Kept) => Some(format!(
            "{fact}; if such a claim is lost too, run `{}`",
            restore_command(file, others, node, Some(dir))
        )),
        None => Some(format!(
            "{fact}; to restore all these claims to the same instant, use `{}`",
            restore_command(file, &all, node, Some(dir))
        )),
    }
}

fn format_claim_table(backup: &Catalog) -> String {
    let mut rows = vec![["CLAIM", "VOLUME", "NODE", "SIZE"].map(str::to_owned).to_vec()];
    for row in backup.rows() {
        let [volume, node] = [row.volume, row.node].map(|cell| cell.unwrap_or("<none>".into()));
        rows.push(vec![row.name, volume, node, row.bytes.map_or("<not saved>".into(), size)]);
    }
    align_columns(&rows)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiff::args::{Cli, Command};

    fn request_of(line: &str) -> Request {
        let command = Cli::try_parse_from(line.split(' ')).unwrap().command;
        let Command::Restore(args) = command else { panic!("{line}") };
        read_request(&args.claims).unwrap()
    }

    #[test]
    fn the_flag_for_a_claim_can_be_repeated() {
        let request = request_of("skiff restore --volume a/b --volume a/c --volume a/b file");
        assert_eq!(request.names, ["a/b", "a/c"]);
    }

    #[test]
    fn the_advice_names_all_claims_of_the_pod() {
        let request = request_of("skiff restore file --volume shop/data");
        let advise = |others: &[String], outcome| {
            advise_about_other_claims(others, &request, outcome, Path::new("f"), Path::new("/d"))
        };
        assert_eq!(advise(&[], Some(Outcome::Restored)), None);
        let cases = [
            (Some(Outcome::Restored), "shop/data --volume shop/log --data-dir /d --overwrite"),
            (Some(Outcome::Kept), "shop/log --data-dir /d"),
            (None, "shop/data --volume shop/log --data-dir /d"),
        ];
        for (outcome, flags) in cases {
            let advice = advise(&["shop/log".to_owned()], outcome).unwrap();
            assert!(advice.ends_with(&format!("`skiff restore f --volume {flags}`")), "{advice}");
        }
    }
}
