//! `skiff restore --list` and `--volume`: lists the claims in a backup, and restores a single claim
//! into a running cluster.

use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches};
use skiff_backup::Catalog;
use skiff_files::progress::size;

use super::backup::terminal_messages;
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
            .help("Only bring this claim, or pv/NAME, back into the running cluster"),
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
    // Check that `--volume` is given. The flags `--node` and `--overwrite` require it, but clap
    // does not enforce this if `--volume` conflicts with another given flag.
    let name =
        flags.get_one::<String>(VOLUME_FLAG).context("--node and --overwrite need --volume")?;
    let dir = if cluster_dir::is_data_dir_default(flags) {
        cluster_dir::find_cluster_dir()
    } else {
        args.data_dir
    };
    let client = access::admin_client(&dir)?;
    let node = flags.get_one::<String>(NODE_FLAG).map(String::as_str);
    skiff_backup::claim::restore(
        &client,
        &backup,
        name,
        node,
        flags.get_flag(OVERWRITE_FLAG),
        terminal_messages(),
    )
    .await
    .with_context(|| format!("cannot restore {name} from {file}"))
}

fn format_claim_table(backup: &Catalog) -> String {
    let mut rows = vec![["CLAIM", "VOLUME", "NODE", "SIZE"].map(str::to_owned).to_vec()];
    for row in backup.rows() {
        let [volume, node] = [row.volume, row.node].map(|cell| cell.unwrap_or("<none>".into()));
        rows.push(vec![row.name, volume, node, row.bytes.map_or("<not saved>".into(), size)]);
    }
    align_columns(&rows)
}
