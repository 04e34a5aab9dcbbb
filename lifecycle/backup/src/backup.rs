//! Writes and verifies a backup, and gives it its name only if it lacks nothing.
//!
//! It stops before its disk reaches the eviction threshold, and keeps a predecessor that has the
//! last copy of a volume.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use futures::AsyncReadExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};
use serde_json::Value;
use skiff_api::node::{is_hollow, is_ready};
use skiff_apiserver::scheduled_backups::{INCOMPLETE, RESERVE};
use skiff_files::output::{Output, readable};
use skiff_files::progress::Progress;
use skiff_files::room::Thresholds;
use skiff_store::Contents;
use tempfile::NamedTempFile;

use crate::archive::{Archive, has_volumes};
use crate::catalog::Catalog;
use crate::writer::{Rotation, Writer};
use crate::{Messages, volumes};

/// Time for a node on this machine to name its thresholds.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A backup that is about to be written.
pub struct Backup {
    client: Client,
    output: Output,
    objects: NamedTempFile,
    /// The tar, and the volumes to leave out of it.
    volumes: Option<(NamedTempFile, Vec<String>)>,
    /// Set for a scheduled backup; see [`Rotation::missing_generations`].
    missing_generations: Option<u64>,
    messages: Messages,
}

/// A finished backup.
#[non_exhaustive]
pub struct Written {
    /// Its objects.
    pub contents: Contents,
    /// Its length.
    pub bytes: u64,
    /// The fingerprint of the recovery key that opens it.
    pub recovery_key: Option<String>,
    /// The failures of the bound volumes that it lacks.
    pub failures: Vec<anyhow::Error>,
    /// Its file, whose name ends with `.incomplete` after failures; `None` for a stream.
    pub file: Option<PathBuf>,
}

impl Backup {
    /// Prepares a backup of the objects.
    pub fn open(client: Client, file: &Path, messages: Messages) -> io::Result<Self> {
        let output = Output::open(file)?;
        let objects = output.part()?;
        Ok(Self { client, objects, output, volumes: None, missing_generations: None, messages })
    }

    /// Includes the files of all volumes but these, given as `NAMESPACE/CLAIM` or `pv/NAME`.
    pub fn with_volumes(self, skipped: Vec<String>) -> io::Result<Self> {
        // It waits for a long time, and no later run would remove an empty part after a kill.
        self.objects.as_file().set_len(1)?;
        Ok(Self { volumes: Some((self.output.part()?, skipped)), ..self })
    }

    /// Makes this a scheduled backup. No user is there to react to a full disk, so it leaves out
    /// the volumes that do not fit, and saves the others.
    pub(crate) fn scheduled(self, missing_generations: u64) -> Self {
        Self { missing_generations: Some(missing_generations), ..self }
    }

    /// The temporary files, for a process that a signal ends.
    pub fn parts(&self) -> Vec<PathBuf> {
        let parts = self.volumes.iter().map(|(tar, _)| tar).chain([&self.objects]);
        parts.map(|part| part.path().to_owned()).collect()
    }

    /// Writes the file. Blocks its thread while it does.
    pub async fn write(self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let filled = self.fill(thresholds).await;
        let mut written = filled.map_err(|error| self.advise(error))?;
        let Self { mut output, objects, volumes, messages, .. } = self;
        let part = volumes.as_ref().map_or(&objects, |(tar, _)| tar);
        written.bytes += part.as_file().metadata()?.len();
        if let Output::File(path) = &mut output {
            part.as_file().sync_all()?;
            let saved = Archive::open(readable(part))?;
            let progress = messages.shows_progress.then(|| Progress::on_terminal(written.bytes));
            for (name, member) in &saved.volumes {
                let show = |bytes| progress.iter().for_each(|it| it.show(member.start + bytes));
                member
                    .verify(&show)
                    .with_context(|| format!("the disk has damaged volume {name}"))?;
            }
            drop(progress);
            if !written.failures.is_empty() {
                path.as_mut_os_string().push(INCOMPLETE);
            }
            if has_volumes(path) {
                spare(path, &saved, &Catalog::open(readable(&objects))?, messages)?;
            }
            written.file = Some(path.clone());
        }
        output.publish(volumes.map_or(objects, |(tar, _)| tar))?;
        Ok(written)
    }

    async fn fill(&self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let Some((tar, skipped)) = &self.volumes else { return self.fetch(thresholds).await };
        let room = thresholds.room(tar.path())?;
        let rotation = match self.missing_generations {
            Some(missing_generations) => {
                Some(Rotation { room: thresholds.room(tar.path())?, missing_generations })
            }
            None => None,
        };
        let part = tar.as_file();
        let mut writer =
            Writer::new(&self.client, part, room, &self.output, skipped, rotation, self.messages);
        // The objects follow the files, so they know of the moves and deletions meanwhile.
        if !writer.add_volumes().await?.is_empty() {
            writer.wait_for_restore().await?;
        }
        let written = loop {
            match self.fetch(thresholds).await {
                Ok(written) => break written,
                Err(error) => writer.make_room(error)?,
            }
        };
        // They may also have new volumes. Those that failed get another try.
        let mut failures = writer.add_volumes().await?;
        let (bytes, too_large) = writer.finish(self.objects.reopen()?)?;
        failures.extend(too_large);
        Ok(Written { bytes, failures, ..written })
    }

    /// Writes the server's backup of the objects, and verifies it.
    async fn fetch(&self, thresholds: &Thresholds) -> anyhow::Result<Written> {
        let request = http::Request::get(skiff_apiserver::backup::PATH).body(Vec::new())?;
        let answer = self.client.request_stream(request).await;
        let mut answer = answer.context("the master gave no backup")?;
        // An earlier attempt may have run out of room in the middle.
        let mut part = self.objects.as_file();
        part.rewind()?;
        let mut out = thresholds.room_for_objects(self.objects.path())?.guard(part);
        let mut buffer = vec![0; 64 << 10];
        let broke = "the connection to the master broke";
        while let count @ 1.. = answer.read(&mut buffer).await.context(broke)? {
            out.write_all(&buffer[..count])?;
        }
        let length = part.stream_position()?;
        part.set_len(length)?;
        let file = readable(&self.objects);
        let contents = skiff_store::inspect(file).context("the backup did not arrive whole")?;
        let recovery_key = skiff_store::recovery_key_id(file)?;
        Ok(Written { contents, bytes: 0, recovery_key, failures: Vec::new(), file: None })
    }

    fn advise(&self, error: anyhow::Error) -> anyhow::Error {
        let fix = match self.output {
            _ if kind(&error) != ErrorKind::StorageFull => return error,
            Output::File(_) => "make room, or write the backup to another disk",
            Output::Stream(_) => "its parts pass through $TMPDIR, so set that to a larger disk",
        };
        io::Error::new(ErrorKind::StorageFull, format!("{error:#}; {fix}")).into()
    }
}

/// The eviction thresholds of the nodes on this machine, or without any the store's reserve.
pub async fn thresholds(client: &Client, data_dir: &Path) -> Thresholds {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let ask = |node: Node| {
        let info = node.status.as_ref()?.node_info.as_ref()?;
        let is_here = info.boot_id == boot.trim() && is_ready(&node) && !is_hollow(&node);
        let path = format!("/api/v1/nodes/{}/proxy/diskThresholds", node.name_any());
        let request = http::Request::get(path).body(Vec::new()).ok()?;
        is_here.then(|| tokio::time::timeout(TIMEOUT, client.request_text(request)))
    };
    let nodes = tokio::time::timeout(TIMEOUT, volumes::nodes(client)).await;
    let is_listed = matches!(nodes, Ok(Ok(_)));
    let asked = Vec::from_iter(nodes.into_iter().flatten().flatten().filter_map(ask));
    if is_listed && asked.is_empty() && !data_dir.join("agent").exists() {
        return Thresholds::default()
            .with(data_dir, RESERVE)
            .with(&data_dir.join("store"), RESERVE);
    }
    let mut all = Thresholds::around(data_dir);
    for answer in futures::future::join_all(asked).await.into_iter().flatten().flatten() {
        let Ok(Value::Object(disks)) = serde_json::from_str(&answer) else { continue };
        for (dir, bytes) in disks.iter().filter(|(dir, _)| Path::new(dir).exists()) {
            all = all.with(Path::new(dir), bytes.as_u64().unwrap_or(0));
        }
    }
    all
}

pub(crate) fn kind(error: &anyhow::Error) -> ErrorKind {
    error.downcast_ref().map_or(ErrorKind::Other, io::Error::kind)
}

/// The form of TIME in `FILE.TIME`.
const TIME: &str = "%Y%m%dT%H%M%SZ";

/// The existing volumes and claims whose files are in `file` and not in `new`. Of another cluster,
/// all count, by the names of their volumes.
fn only_in(file: &Path, new: &Archive, now: &Catalog) -> anyhow::Result<Vec<String>> {
    let old = Archive::open(file)?;
    let then = Catalog::open(file).ok();
    let rows = now.rows();
    let is_foreign = then.as_ref().is_some_and(|then| then.cluster() != now.cluster());
    let mut lost = Vec::new();
    for name in
        old.volumes.keys().filter(|it| old.files_of(it).is_some() && new.files_of(it).is_none())
    {
        let volume = then.as_ref().filter(|_| !is_foreign).and_then(|then| then.volume(name));
        let claim = volume.map(volumes::argument);
        let exists =
            now.volume(name).is_some() || rows.iter().any(|row| Some(&row.name) == claim.as_ref());
        lost.extend((exists || is_foreign).then(|| claim.unwrap_or(format!("pv/{name}"))));
    }
    Ok(lost)
}

/// The files `FILE.TIME`, oldest first.
fn predecessors(file: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let file = std::path::absolute(file)?;
    let is_kept = |path: &PathBuf| {
        let time = path.extension().unwrap_or_default().as_encoded_bytes();
        path.with_extension("") == file && jiff::civil::DateTime::strptime(TIME, time).is_ok()
    };
    let all = file.parent().unwrap_or(&file).read_dir()?.flatten();
    Ok(all.map(|entry| entry.path()).filter(is_kept).collect())
}

/// Keeps `file` as `FILE.TIME` if it has files that its successor lacks. A claim may be emptied
/// every night, so of the files that stay for the same claims, only the first and the last do.
fn spare(file: &Path, new: &Archive, now: &Catalog, messages: Messages) -> anyhow::Result<()> {
    let lost = only_in(file, new, now)?;
    if lost.is_empty() {
        return Ok(());
    }
    let mut alike = predecessors(file).unwrap_or_default();
    alike.retain(|older| {
        only_in(older, new, now)
            .is_ok_and(|own| !own.is_empty() && own.iter().all(|it| lost.contains(it)))
    });
    let time = Timestamp::try_from(file.metadata()?.modified()?)?;
    let mut kept = file.with_added_extension(time.strftime(TIME).to_string());
    while kept.exists() {
        kept.add_extension("1");
    }
    // Not every file system has links, which leave no moment without `file`.
    std::fs::hard_link(file, &kept).or_else(|_| std::fs::rename(file, &kept))?;
    skiff_files::sync_parent(&kept)?;
    let names = lost.join(", ");
    (messages.warn)(&format!(
        "the former backup stays as {}, because the new one lacks its files of {names}",
        kept.display()
    ));
    let is_intact = |all: Archive| {
        all.volumes.keys().filter_map(|it| all.files_of(it)).all(|it| it.verify(&|_| {}).is_ok())
    };
    if alike.len() > 1 && Archive::open(&kept).is_ok_and(is_intact) {
        for between in alike.iter().skip(1) {
            std::fs::remove_file(between)?;
            (messages.warn)(&format!("it replaces {}", between.display()));
        }
    }
    Ok(())
}
