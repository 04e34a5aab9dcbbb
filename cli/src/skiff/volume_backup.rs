//! The file of `skiff backup --volumes`: writes it, and takes it apart for a restore.
//!
//! It is a tar, so that users can take out a single volume:
//!
//! | member | content |
//! |---|---|
//! | `volumes/NAME.tar.gz` | the files of a PersistentVolume; gzip has the checksum; no bytes mean no files |
//! | `objects` | a plain backup; it comes last, so a truncated file lacks it |

use std::collections::HashSet;
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Client, ResourceExt};
use skiff_api::volume::was_created;
use skiff_api::volume_transfer::{Transfer, blocked};

use crate::volumes::{self, Agent, home_among, shown};

const OBJECTS: &str = "objects";
/// End of the name of a volume's archive.
pub(super) const SUFFIX: &str = ".tar.gz";
/// A tar without members: the archive of a volume that has no directory.
pub(super) const EMPTY_TAR: &[u8] = &[0; 1024];
/// Tries for a volume whose object changes during each of them.
const ATTEMPTS: usize = 4;

/// Writes the file.
pub(super) struct Writer<'a> {
    client: &'a Client,
    tar: tar::Builder<&'a File>,
    /// Volumes to leave out, as `NAMESPACE/CLAIM` or `pv/NAME`.
    skipped: Vec<String>,
    /// The names of the volumes that need no further try.
    done: HashSet<String>,
    nodes: Vec<Node>,
    say: fn(&str),
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        client: &'a Client,
        out: &'a File,
        skipped: Vec<String>,
        say: fn(&str),
    ) -> Self {
        let tar = tar::Builder::new(out);
        Self { client, tar, skipped, done: HashSet::new(), nodes: Vec::new(), say }
    }

    /// Adds the volumes that the file lacks. Returns the failures of bound ones.
    pub(super) async fn add_volumes(&mut self) -> anyhow::Result<Vec<anyhow::Error>> {
        self.nodes = volumes::nodes(self.client).await?;
        let mut failures = Vec::new();
        for volume in volumes::list(self.client).await? {
            let name = volume.name_any();
            if self.done.contains(&name) {
                continue;
            }
            let claim = volumes::claim(&volume).map(|(space, claim)| format!("{space}/{claim}"));
            let mut names = claim.into_iter().chain([format!("pv/{name}")]);
            if names.any(|name| self.skipped.contains(&name)) {
                (self.say)(&format!("skipped {}", shown(&volume)));
                self.done.insert(name);
            } else {
                failures.extend(self.follow(volume).await?);
            }
        }
        Ok(failures)
    }

    /// Ends the file with the plain backup `objects`.
    pub(super) fn finish(mut self, mut objects: File) -> io::Result<()> {
        self.tar.append_file(OBJECTS, &mut objects)?;
        self.tar.finish()
    }

    /// Adds a volume that may be moved, replaced or deleted meanwhile. Returns its failure.
    async fn follow(
        &mut self,
        mut volume: PersistentVolume,
    ) -> anyhow::Result<Option<anyhow::Error>> {
        let api = skiff_client::Api::<PersistentVolume>::all(self.client.clone());
        let mut out = *self.tar.get_ref();
        let (start, mut attempts) = (out.stream_position()?, 0_usize);
        let error = loop {
            let Err(error) = self.add(&volume).await else { return Ok(None) };
            // The backup's own disk has failed.
            if error.is::<io::Error>() {
                return Err(error);
            }
            out.set_len(start)?;
            out.seek(SeekFrom::Start(start))?;
            let Some(now) = api.get_opt(&volume.name_any()).await? else { return Ok(None) };
            self.nodes = volumes::nodes(self.client).await?;
            attempts += 1;
            if now.resource_version() == volume.resource_version() || attempts == ATTEMPTS {
                break error.context(format!("cannot save {}", shown(&volume)));
            }
            volume = now;
        };
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if volumes::claim(&volume).is_some() && phase != Some("Failed") {
            return Ok(Some(error));
        }
        eprintln!("skiff: warning: a volume without a claim is left out: {error:#}");
        self.done.insert(volume.name_any());
        Ok(None)
    }

    /// Appends the archive of a volume. An error leaves a part of it behind.
    async fn add(&mut self, volume: &PersistentVolume) -> anyhow::Result<()> {
        let (name, shown) = (volume.name_any(), shown(volume));
        match Transfer::of(volume) {
            // Its controller starts again after a restore.
            Some(Transfer::Clone { .. }) => return Ok(()),
            Some(Transfer::Restore) => bail!(blocked(volume).unwrap_or_default()),
            _ => {}
        }
        let home = home_among(volume, &self.nodes).map_err(|error| {
            anyhow!("{error}; join it again, or give the files up: delete pv/{name} and its claim")
        })?;
        let agent = Agent::new(self.client, home, volume)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&self.tar.get_ref().metadata()?);
        let member = self.tar.append_writer(&mut header, format!("volumes/{name}{SUFFIX}"))?;
        let mut member = GzEncoder::new(member, Compression::fast());
        let exported = agent.export(&mut member, &|_| {}).await?;
        member.finish()?.finish()?;
        // An older agent takes a lost volume for one that was never used.
        let is_lost = exported.bytes == EMPTY_TAR.len() as u64 && was_created(volume);
        ensure!(!is_lost, "its directory is missing on node {}; mount its disk", home.name_any());
        (self.say)(&format!("saved {shown}, {} bytes", exported.bytes));
        if let Some(changes) = exported.changes {
            eprintln!("skiff: warning: files of {shown} changed during the backup: {changes}");
        }
        self.done.insert(name);
        Ok(())
    }
}

/// Whether a file is of this kind, and no plain backup.
pub(super) fn has_volumes(file: &Path) -> bool {
    let mut start = [0; 8];
    let read = File::open(file).and_then(|file| file.read_exact_at(&mut start, 0));
    read.is_ok() && matches!(&start, b"volumes/" | b"objects\0")
}

/// Copies the members into the new directory `dir`, durably, and verifies the volumes. Returns the
/// path of the plain backup.
pub(super) fn split(file: &Path, dir: &Path) -> anyhow::Result<PathBuf> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut tar = tar::Archive::new(BufReader::with_capacity(1 << 20, File::open(file)?));
    let damaged = "this backup is damaged: use another one";
    for member in tar.entries()? {
        let mut member = member.context(damaged)?;
        let path = dir.join(member.path()?.file_name().context(damaged)?);
        let mut copy = File::create_new(&path)?;
        let copied = io::copy(&mut member, &mut copy).and_then(|_| copy.sync_all());
        copied.with_context(|| format!("cannot write {}", path.display()))?;
        if !path.ends_with(OBJECTS) && member.size() > 0 {
            io::copy(&mut GzDecoder::new(File::open(&path)?), &mut io::sink()).context(damaged)?;
        }
    }
    let objects = dir.join(OBJECTS);
    ensure!(objects.exists(), "this backup is truncated: use another one");
    skiff_files::sync_parent(&objects)?;
    Ok(objects)
}
