//! `skiff restore --list` and `--volume`: the claims in a backup, and the return of one.

use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches};
use skiff_backup::Catalog;
use skiff_files::progress::size;

use super::backup::messages;
use crate::skiff::args::RestoreArgs;
use crate::skiff::{access, cluster_dir};
use crate::skiffctl::shared::output::columns;

const LIST: &str = "list";
const VOLUME: &str = "volume";
const NODE: &str = "node";
const OVERWRITE: &str = "overwrite";

/// The flags. They are no fields of `RestoreArgs`, which other crates build by literal.
pub(crate) fn flags() -> [Arg; 4] {
    let flag = |name| Arg::new(name).long(name);
    [
        flag(LIST)
            .action(ArgAction::SetTrue)
            .conflicts_with_all([VOLUME, NODE, OVERWRITE])
            .help("Only list the claims in the backup; needs no cluster and no keys"),
        flag(VOLUME)
            .value_name("NAMESPACE/CLAIM")
            .help("Only bring this claim, or pv/NAME, back into the running cluster"),
        flag(NODE)
            .value_name("NODE")
            .requires(VOLUME)
            .help("The node for its files [default: its own if that is ready, else an open one]"),
        flag(OVERWRITE)
            .action(ArgAction::SetTrue)
            .requires(VOLUME)
            .help("Delete the files that the claim has"),
    ]
}

/// Whether `skiff restore` has one of these flags, and so leaves the store alone.
pub(crate) fn is_asked(flags: &ArgMatches) -> bool {
    flags.get_flag(LIST)
        || flags.get_flag(OVERWRITE)
        || flags.contains_id(VOLUME)
        || flags.contains_id(NODE)
}

pub(crate) async fn run(args: RestoreArgs, flags: &ArgMatches) -> anyhow::Result<()> {
    let file = args.file.display();
    let backup = Catalog::open(&args.file).with_context(|| format!("cannot read {file}"))?;
    if flags.get_flag(LIST) {
        print!("{}", table(&backup));
        return Ok(());
    }
    // clap drops a requirement that conflicts with another flag.
    let name = flags.get_one::<String>(VOLUME).context("--node and --overwrite need --volume")?;
    let dir = if cluster_dir::is_default(flags) { cluster_dir::find() } else { args.data_dir };
    let client = access::client(&dir)?;
    let node = flags.get_one::<String>(NODE).map(String::as_str);
    skiff_backup::claim::restore(
        &client,
        &backup,
        name,
        node,
        flags.get_flag(OVERWRITE),
        messages(),
    )
    .await
    .with_context(|| format!("cannot restore {name} from {file}"))
}

fn table(backup: &Catalog) -> String {
    let mut rows = vec![["CLAIM", "VOLUME", "NODE", "SIZE"].map(str::to_owned).to_vec()];
    for row in backup.rows() {
        let [volume, node] = [row.volume, row.node].map(|cell| cell.unwrap_or("<none>".into()));
        rows.push(vec![row.name, volume, node, row.bytes.map_or("<not saved>".into(), size)]);
    }
    columns(&rows)
}
