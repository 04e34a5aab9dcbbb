//! Implements `skiffctl volume export` and `skiffctl volume import`. They copy the files of a
//! PersistentVolume to and from a tar archive.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Client, ResourceExt};
use skiff_api::volume::{SELECTED_NODE, is_built_in};
use skiff_api::volume_transfer::Transfer;
use skiff_client::Api;
use skiff_controllers::snapshot::{Group, Snapshot};
use skiff_lifecycle::backup::Messages;
use skiff_lifecycle::backup::volumes::replacement::{Facts, Plan, plan_replacement};
use skiff_lifecycle::backup::volumes::{
    self, Agent, Endangered, check_room, home_among, node_named, shown, targets, unmark, update,
};
use skiff_util::files::output::Output;
use skiff_util::files::room::Thresholds;

use super::mark::{
    attempt, check_volume_unused, is_running, pods_of, run_until_ctrl_c,
    run_while_volume_is_blocked_for_pods,
};
use super::on_disk::{is_directory_lost, name_in_backups, require_volume_node_is_ready};
use super::preview::{Archive, ArchivePreview};
use super::whole_backup;
use super::{bound_volume_name, find_volume, resolve_volume_name, strip_claim_prefix};
use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::{Session, warn};
use skiff_util::files::progress::{Progress, size};

/// The maximum time to wait for a new claim to get its volume.
const PROVISIONING_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(super) struct ExportArgs {
    /// Name of the volume's claim, or pv/NAME
    claim: String,
    /// Archive to write, compressed if its name ends in .gz or .tgz; `-` writes to standard output
    #[arg(default_value = "-")]
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// Name of the volume's claim, or pv/NAME
    claim: String,
    /// The tar or tar.gz archive to read; `-` reads standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Replace the files that the volume already has
    #[arg(long)]
    overwrite: bool,
    /// Node for the volume, if the claim has none yet [default: the eligible node with the most
    /// free space]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

pub(super) async fn export_volume(session: &Session, args: ExportArgs) -> anyhow::Result<()> {
    let client = session.client()?;
    let volume = find_volume(session, &args.claim).await?;
    let nodes = volumes::nodes(client).await?;
    let agent = Agent::new(client, home_among(&volume, &nodes)?, &volume)?;
    let export = Export { client, volume: &volume, nodes: &nodes, agent };
    if args.file == Path::new("-") {
        ensure!(
            !std::io::stdout().is_terminal(),
            "cannot write an archive to a terminal; specify a file, or redirect standard output"
        );
        return export.write_to(&mut std::io::stdout(), ArchiveFormat::Tar).await.map(drop);
    }
    // If this machine is a node, the export must not fill its disk so far that pods are evicted. A
    // machine without a data directory, such as a laptop, has no pods to evict.
    let thresholds = match skiff_util::advice::DATA_DIR.default_path() {
        dir if dir.exists() => skiff_lifecycle::backup::thresholds(client, dir).await,
        _ => Thresholds::default(),
    };
    let saved = run_until_ctrl_c(export.write_to_file(&args.file, &thresholds)).await;
    let bytes = saved.with_context(|| format!("cannot write {}", args.file.display()))?;
    eprintln!("{} ({}) exported to {}", shown(&volume), size(bytes), args.file.display());
    Ok(())
}

/// A volume that is about to be exported.
struct Export<'a> {
    client: &'a Client,
    volume: &'a PersistentVolume,
    nodes: &'a [Node],
    agent: Agent,
}

/// The format of an exported archive.
#[derive(Clone, Copy, PartialEq)]
enum ArchiveFormat {
    Tar,
    TarGzip,
}

impl Export<'_> {
    async fn write_to_file(&self, path: &Path, thresholds: &Thresholds) -> anyhow::Result<u64> {
        let is_gzip =
            path.extension().is_some_and(|extension| extension == "gz" || extension == "tgz");
        let format = if is_gzip { ArchiveFormat::TarGzip } else { ArchiveFormat::Tar };
        let mut output = Output::open(path)?;
        // A backup with volumes is a tar file too, but an export must not replace it.
        let is_export =
            |start: &[u8]| is_tar_or_gzip(start) && !skiff_lifecycle::backup::has_volumes(path);
        output.refuse_other_content("the archive of a volume", is_export)?;
        if let Output::Stream(stream) = &mut output {
            return self.write_to(stream, format).await;
        }
        let mut part = output.part()?;
        let room = thresholds.room(path)?;
        let bytes = self.write_to(&mut room.guard(part.as_file_mut()), format).await?;
        output.publish(part)?;
        Ok(bytes)
    }

    /// Streams the volume's archive to `out`, and returns the number of exported bytes.
    async fn write_to(&self, out: &mut dyn Write, format: ArchiveFormat) -> anyhow::Result<u64> {
        let snapshot = self.take_snapshot().await;
        let snapshot = snapshot.with_context(|| format!("cannot copy {}", shown(self.volume)))?;
        let id = snapshot.as_ref().map(|snapshot| snapshot.id.as_str());
        // Measuring the size fails if a pod moves a directory at the same time. The export still
        // works then, so ignore that error.
        let progress = Progress::new(self.agent.usage().await.unwrap_or(0));
        let show = |bytes: u64| progress.show(bytes);
        let bytes = if format == ArchiveFormat::TarGzip {
            let mut out = GzEncoder::new(&mut *out, Compression::fast());
            let bytes = self.agent.export(id, &mut out, &show).await?;
            out.finish().map(|_| bytes)?
        } else {
            self.agent.export(id, &mut *out, &show).await?
        };
        out.flush()?;
        Ok(bytes)
    }

    /// Takes a snapshot of the volume if a pod writes to it.
    async fn take_snapshot(&self) -> anyhow::Result<Option<Snapshot>> {
        let Some(mut group) = Group::find(self.client, self.volume, &[], self.nodes).await? else {
            return Ok(None);
        };
        let snapshot = Snapshot::take(self.client, &mut group, &|_| None).await?;
        if let Some(pause) = snapshot.as_ref().and_then(|snapshot| snapshot.pause) {
            eprintln!("{}", group.describe_pause(pause));
        }
        Ok(snapshot)
    }
}

/// Whether a file that begins with `start` is a tar archive, or is compressed with gzip.
fn is_tar_or_gzip(start: &[u8]) -> bool {
    let is_empty_tar = start.iter().all(|byte| *byte == 0);
    start.starts_with(b"\x1f\x8b") || start.get(257..262) == Some(&b"ustar"[..]) || is_empty_tar
}

pub(super) async fn import_volume(session: &Session, args: ImportArgs) -> anyhow::Result<()> {
    let (total, mut archive): (u64, Archive) = if args.file == Path::new("-") {
        ensure!(
            !std::io::stdin().is_terminal(),
            "cannot read an archive from a terminal; specify a file, or redirect standard input"
        );
        (0, Box::new(tokio::io::stdin()))
    } else {
        ensure!(
            !args.file.is_dir(),
            "{} is a directory; use `tar -C DIRECTORY -c . | skiffctl volume import CLAIM`",
            args.file.display()
        );
        let file = tokio::fs::File::open(&args.file).await;
        let file = file.with_context(|| format!("cannot read {}", args.file.display()))?;
        (file.metadata().await?.len(), Box::new(file))
    };
    let client = session.client()?;
    let nodes = volumes::nodes(client).await?;
    let requested_node = args.node.as_deref().map(|name| node_named(&nodes, name)).transpose()?;
    if resolve_volume_name(session, &args.claim).await?.is_none() {
        let name = strip_claim_prefix(&args.claim);
        let preview = ArchivePreview::read(&mut archive).await?;
        whole_backup::reject_cluster_backup(&preview, &format!("{}/{name}", session.namespace))?;
        provision_claim(session, name, requested_node, &nodes).await?;
    }
    let volume = find_volume(session, &args.claim).await?;
    // Some of the volume's files may exist only as long as its pods run. Look for such files first.
    // The later checks may advise the user to stop a pod, and that would erase these files.
    let endangered = Endangered::find(client, &volume).await?;
    let mut facts = Facts {
        // The archive and the volume have not been inspected yet. Until then, assume the most
        // harmful case for an import: the archive is empty, and the volume has files.
        archive_has_files: false,
        volume_has_files: true,
        overwrite: args.overwrite,
        stopping_pods_erases_files: !endangered.is_empty(),
    };
    if plan_replacement(facts) == Plan::Rescue {
        let error = endangered.rescue(client).await;
        return Err(error.context(format!("cannot import into {}", shown(&volume))));
    }
    let home = require_volume_node_is_ready(
        client,
        &volume,
        &nodes,
        args.node.as_deref().unwrap_or("NODE"),
    )
    .await?;
    let shown = shown(&volume);
    let node = home.name_any();
    let is_on_requested_node = args.node.as_ref().is_none_or(|requested| *requested == node);
    ensure!(
        is_on_requested_node,
        "{shown} is on node {node}, not on the node that --node specifies; move the volume \
         first, or leave out --node"
    );
    let agent = Agent::new(client, home, &volume)?;
    let transfer = Transfer::Import { attempt: attempt() };
    let work = async {
        let overwrite = if args.overwrite { " --overwrite" } else { "" };
        let preview = ArchivePreview::read(&mut archive).await?;
        whole_backup::reject_cluster_backup(&preview, &(name_in_backups(&volume) + overwrite))?;

        facts.archive_has_files = preview.has_files();
        // Ignore `--overwrite` if the archive contains no file or directory at all. `tar` writes
        // such an archive if the user mistypes a path, and it must never erase the files of the
        // volume.
        facts.overwrite &= preview.has_any_tar_entry();
        // If the agent does not answer and `--overwrite` is not set, the volume is assumed to be
        // empty. No data is lost if that is wrong. The agent itself refuses to replace files unless
        // it is told to overwrite them.
        facts.volume_has_files = agent.has_files().await.unwrap_or(facts.overwrite);
        let files_kept_error = format!(
            "the volume already has files; {}",
            facts.advice_about_kept_files("--overwrite")
        );
        match plan_replacement(facts) {
            Plan::Keep | Plan::Rescue => bail!(files_kept_error),
            plan => plan.warn_if_empty(&shown, stderr_messages()).await,
        }

        check_room(client, home, &volume.name_any(), total).await?;
        // Refuse the import if pods use the volume. There is one exception: the volume's files are
        // lost, and none of these pods is running. Such pods keep waiting, and start after the
        // import.
        if let Err(in_use) = check_volume_unused(client, &volume).await
            && (pods_of(client, &volume).await?.iter().any(is_running)
                || !is_directory_lost(client, &volume, &nodes).await)
        {
            return Err(in_use);
        }
        let progress = Progress::new(total);
        let show_progress = |bytes| progress.show(bytes);
        let sent = agent.import(&transfer, facts.overwrite, archive, &show_progress).await?;
        sent.context(files_kept_error)?;
        update(client, &volume.name_any(), |latest| unmark(latest, &transfer)).await
    };
    let imported = run_while_volume_is_blocked_for_pods(client, &volume, &transfer, work).await;
    imported.with_context(|| format!("cannot import into {shown}"))?;
    println!("{shown} imported on node/{node}");
    Ok(())
}

fn stderr_messages() -> Messages {
    let shows_progress = std::io::stderr().is_terminal();
    Messages { say: |line| eprintln!("{line}"), warn, shows_progress }
}

/// Gets a volume for a claim that waits for its first pod. Selects a node for the claim, and waits
/// until the claim is bound.
async fn provision_claim(
    session: &Session,
    name: &str,
    requested_node: Option<&Node>,
    nodes: &[Node],
) -> anyhow::Result<()> {
    let claims =
        Api::<PersistentVolumeClaim>::namespaced(session.client()?.clone(), &session.namespace);
    let classes = Api::<StorageClass>::all(session.client()?.clone());
    loop {
        let mut claim = claims.get(name).await?;
        let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        if let Some(class) = class.filter(|class| !class.is_empty()) {
            let provisioner = classes.get(class).await?.provisioner;
            ensure!(
                is_built_in(&provisioner),
                "claim {name} gets its volume from the provisioner {provisioner}, which is not \
                 part of Skiff; use `skiffctl cp`"
            );
        }
        let node = match requested_node {
            Some(node) => node,
            None => {
                *targets(session.client()?, nodes, class.as_slice(), &[]).await?.first().context(
                    "no node is ready, accepts pods and is allowed by the claim's StorageClass; \
                     choose a node with --node",
                )?
            }
        };
        claim.annotations_mut().entry(SELECTED_NODE.to_owned()).or_insert_with(|| node.name_any());
        match claims.replace(name, &PostParams::default(), &claim).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error.into()),
            Ok(_) => break,
        }
    }
    let kind = session.kinds().await?.find("persistentvolumeclaims")?;
    let bound = wait::watch_object_until(session, kind, &session.namespace, name, |claim| {
        bound_volume_name(claim?)
    });
    let timed_out = |_| {
        anyhow!(
            "claim {name} did not get a volume in time; `skiffctl describe pvc {name}` shows why"
        )
    };
    tokio::time::timeout(PROVISIONING_TIMEOUT, bound).await.map_err(timed_out)?.map(drop)
}
