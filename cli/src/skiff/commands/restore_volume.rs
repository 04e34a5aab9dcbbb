//! `skiff restore --list` and `--volume`: lists the claims in a backup, and restores single claims
//! into a running cluster.

use std::path::Path;

use anyhow::{Context, ensure};
use clap::{Arg, ArgAction, ArgMatches};
use kube::Client;
use skiff_lifecycle::backup::Catalog;
use skiff_lifecycle::backup::claim::{self, Outcome, Request};
use skiff_util::files::progress::size;

use super::backup::terminal_messages;
use super::check::newest_copy::restore_command;
use crate::skiff::args::RestoreArgs;
use crate::skiff::{access, cluster_dir};
use crate::skiffctl::shared::output::align_columns;

const LIST_FLAG: &str = "list";
const VOLUME_FLAG: &str = "volume";
const NODE_FLAG: &str = "node";
const OVERWRITE_FLAG: &str = "overwrite";

/// Builds the flags for listing and restoring claims. They are not fields of `RestoreArgs`, because
/// other crates construct that struct with a literal.
pub(crate) fn flags() -> [Arg; 4] {
    let flag = |name| Arg::new(name).long(name);
    [
        flag(LIST_FLAG)
            .action(ArgAction::SetTrue)
            .conflicts_with_all([VOLUME_FLAG, NODE_FLAG, OVERWRITE_FLAG])
            .help("Only list the claims in the backup; needs no cluster and no keys"),
        flag(VOLUME_FLAG)
            .value_name("NAMESPACE/CLAIM")
            .action(ArgAction::Append)
            .help("Only bring this claim, or pv/NAME, back into the running cluster")
            .long_help(
                "Only bring this claim, or pv/NAME, back into the running cluster\n\n\
                 Repeat the flag to restore several claims from one backup. Their pods start only \
                 when all of them are restored.",
            ),
        flag(NODE_FLAG).value_name("NODE").requires(VOLUME_FLAG).help(
            "Node for the claim's files [default: its former node if ready, else a suitable \
             node]",
        ),
        flag(OVERWRITE_FLAG)
            .action(ArgAction::SetTrue)
            .requires(VOLUME_FLAG)
            .help("Delete the claim's existing files, so that the restored files replace them"),
    ]
}

/// Returns whether `skiff restore` was given `--list`, `--volume`, `--node` or `--overwrite`. In
/// that case the command works with the backup's volumes, and does not replace the store.
pub(crate) fn has_volume_flag(flags: &ArgMatches) -> bool {
    flags.get_flag(LIST_FLAG)
        || flags.get_flag(OVERWRITE_FLAG)
        || flags.contains_id(VOLUME_FLAG)
        || flags.contains_id(NODE_FLAG)
}

pub(crate) async fn run(args: RestoreArgs, flags: &ArgMatches) -> anyhow::Result<()> {
    let file = args.file.display();
    let backup = Catalog::open(&args.file).with_context(|| format!("cannot read {file}"))?;
    if flags.get_flag(LIST_FLAG) {
        print!("{}", format_claim_table(&backup));
        return Ok(());
    }
    let request = read_request(flags)?;
    let dir = if cluster_dir::is_data_dir_default(flags) {
        cluster_dir::find_cluster_dir()
    } else {
        args.data_dir
    };
    let client = access::admin_client(&dir)?;
    restore_claims(&client, &backup, &args.file, &dir, &request).await
}

/// Reads `--volume`, `--node` and `--overwrite`.
pub(super) fn read_request(flags: &ArgMatches) -> anyhow::Result<Request> {
    let mut names = Vec::new();
    for name in flags.get_many::<String>(VOLUME_FLAG).into_iter().flatten() {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    // The flags `--node` and `--overwrite` require `--volume`, but clap does not enforce this if
    // `--volume` conflicts with another given flag.
    ensure!(!names.is_empty(), "--node and --overwrite need --volume");
    let node = flags.get_one::<String>(NODE_FLAG).cloned();
    Ok(Request { names, node, overwrite: flags.get_flag(OVERWRITE_FLAG) })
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
    use clap::CommandFactory;

    use super::*;
    use crate::skiff::args::Cli;

    fn request_of(line: &str) -> Request {
        let matches = Cli::command().try_get_matches_from(line.split(' ')).unwrap();
        read_request(matches.subcommand_matches("restore").unwrap()).unwrap()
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
