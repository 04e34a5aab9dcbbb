//! Builds the commands with which the other machines join a cluster that has new keys.
//!
//! The commands have no backticks. They would otherwise be completed with the restored master's
//! data directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use skiff_api::meta;
use skiff_api::node::HOLLOW;
use skiff_api::volume::LOCAL_VOLUMES_DIR;
use skiff_apiserver::join::JoinToken;
use skiff_util::advice::{DATA_DIR, LAB_DIR, as_root, program, quote};

use super::changes::Changes;

/// The lab to which a restored master belongs.
#[derive(Debug)]
pub struct LabLayout {
    /// The lab's directory, which has a data directory for each machine.
    pub dir: PathBuf,
    /// The name of the restored master.
    pub master: String,
    /// The URL of the restored master inside the lab.
    pub url: String,
    /// The names of the other masters that still have data.
    pub other_masters: Vec<String>,
    /// The names of all machines except the restored master.
    pub other_machines: Vec<String>,
}

/// Returns the data directories of all nodes except `own_node`.
pub(super) fn find_node_dirs(changes: &Changes<'_>, own_node: Option<&str>) -> BTreeSet<PathBuf> {
    let mut dirs = BTreeSet::new();
    for (_, node) in changes.list("", "nodes") {
        if Some(meta::name(&node)) == own_node || meta::label(&node, HOLLOW).is_some() {
            continue;
        }
        // A node writes this annotation itself, so it must not be able to add lines to the output.
        let is_plain = |dir: &&str| !dir.contains(['\n', '\r', '`', '\x1b']);
        let volumes_dir = meta::annotation(&node, LOCAL_VOLUMES_DIR).filter(is_plain);
        let data_dir = volumes_dir.and_then(|dir| Path::new(dir).parent());
        dirs.insert(data_dir.unwrap_or(DATA_DIR.default_path()).to_owned());
    }
    dirs
}

/// Returns the lines that tell how real machines join the master at `url`. `node_dirs` are the data
/// directories of the nodes. `master_token` is `None` if the cluster has no other masters.
pub(super) fn report_for_machines(
    url: &str,
    node_token: &JoinToken,
    node_dirs: &BTreeSet<PathBuf>,
    master_token: Option<&JoinToken>,
) -> Vec<String> {
    let flags = format!("--server {url} --token {node_token}");
    let mut lines = vec![
        "once this master runs, run this command as root on each other node, within a day. The \
         node keeps its name and its volumes:"
            .to_owned(),
        format!("  skiff install agent {flags}"),
        "if a node has no service, stop its agent, and start it with the command for its data \
         directory instead. Add any other flags that the agent had:"
            .to_owned(),
    ];
    for dir in node_dirs {
        lines.push(format!("  skiff agent {flags} --data-dir {}", quote(dir)));
    }
    if node_dirs.is_empty() {
        lines.push(format!("  skiff agent {flags}"));
    }
    if let Some(token) = master_token {
        lines.push("on each other master, run this command as root instead:".to_owned());
        lines.push(format!("  skiff member rejoin {url} --token {token}"));
    }
    lines.push(
        "a machine obeys the old keys until it has joined again, and it keeps its pods; if a \
         machine is gone for good, bring its volumes to another node with `skiffctl volume move \
         --from OLD --to NEW`, and then delete its Node, so that its pods are replaced"
            .to_owned(),
    );
    lines
}

/// Returns the lines that tell how the machines of `lab` join the restored master. The nodes need
/// no token from the user, because `skiff lab up` gives a token to each node that it starts.
pub(super) fn report_for_lab(lab: &LabLayout, master_token: &JoinToken) -> Vec<String> {
    let skiff = as_root(&program("skiff"));
    let dir_flag = LAB_DIR.with(&lab.dir);
    let mut lines = vec![
        "these commands start the lab with the new keys; its nodes keep their names and their \
         volumes:"
            .to_owned(),
    ];
    if !lab.other_machines.is_empty() {
        lines.push(format!("  {skiff} lab stop {}{dir_flag}", lab.other_machines.join(" ")));
    }
    if !lab.other_masters.is_empty() {
        lines.push(format!("  {skiff} lab start {}{dir_flag}", lab.master));
        lines.push(format!("wait until {} is ready, and then continue with:", lab.master));
    }
    for master in &lab.other_masters {
        let flags = format!("--token {master_token} --data-dir {}", quote(lab.dir.join(master)));
        lines.push(format!("  {skiff} member rejoin {} {flags}", lab.url));
    }
    lines.push(format!("  {skiff} lab up{dir_flag}"));
    lines
}
