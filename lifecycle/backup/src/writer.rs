//! Writes the tar of a backup with volumes, which may be moved, replaced or deleted meanwhile.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::volume::{home, was_created};
use skiff_api::volume_transfer::{Transfer, blocked};
use skiff_client::Api;
use skiff_client::Delays;
use skiff_files::output::Output;
use skiff_files::progress::Progress;
use skiff_files::room::{Guarded, Room};

use crate::Messages;
use crate::archive::{EMPTY_TAR, OBJECTS, SUFFIX};
use crate::volumes::{self, Agent, argument, home_among, shown};

/// Tries for a volume whose object changes during each of them.
const ATTEMPTS: usize = 4;
/// Time in which a restored master releases the volumes that have kept their files.
const RELEASE: Duration = Duration::from_secs(20);

pub(crate) struct Writer<'a> {
    client: &'a Client,
    part: &'a File,
    tar: tar::Builder<Guarded<&'a File>>,
    output: &'a Output,
    /// The bytes that have left `part` for a stream.
    streamed: u64,
    /// Volumes to leave out, as `NAMESPACE/CLAIM` or `pv/NAME`.
    skipped: &'a [String],
    /// The names of the volumes that need no further try.
    done: HashSet<String>,
    nodes: Vec<Node>,
    messages: Messages,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        client: &'a Client,
        part: &'a File,
        room: Room,
        output: &'a Output,
        skipped: &'a [String],
        messages: Messages,
    ) -> Self {
        let (tar, done, nodes) = (tar::Builder::new(room.guard(part)), HashSet::new(), Vec::new());
        Self { client, part, tar, output, streamed: 0, skipped, done, nodes, messages }
    }

    /// Adds the volumes that the file lacks. Returns the failures of bound ones.
    pub(crate) async fn add_volumes(&mut self) -> anyhow::Result<Vec<anyhow::Error>> {
        self.nodes = volumes::nodes(self.client).await?;
        let mut failures = Vec::new();
        let api = Api::<PersistentVolume>::all(self.client.clone());
        let all = api.list(&ListParams::default()).await?;
        let names = |it: &PersistentVolume| [argument(it), format!("pv/{}", it.name_any())];
        for name in
            self.skipped.iter().filter(|name| !all.iter().any(|it| names(it).contains(name)))
        {
            if self.done.insert(format!("/{name}")) {
                (self.messages.warn)(&format!(
                    "cannot skip {name}: no such NAMESPACE/CLAIM or pv/NAME"
                ));
            }
        }
        for volume in all {
            let (name, shown) = (volume.name_any(), shown(&volume));
            if self.done.contains(&name) {
                continue;
            }
            if names(&volume).iter().any(|it| self.skipped.contains(it)) {
                (self.messages.say)(&format!("skipped {shown}"));
                self.done.insert(name);
            } else if home(&volume).is_some() {
                failures.extend(self.follow(volume).await?);
                self.pass_on()?;
            } else if volumes::claim(&volume).is_some() {
                (self.messages.warn)(&format!(
                    "{shown} is left out: a static, NAS or CSI volume needs a backup of its own"
                ));
                self.done.insert(name);
            }
        }
        Ok(failures)
    }

    /// Gives a restore that has just begun the time to release its volumes.
    pub(crate) async fn wait_for_restore(&self) -> anyhow::Result<()> {
        let is_held = |it: &PersistentVolume| Transfer::of(it) == Some(Transfer::Restore);
        let released = async {
            let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(2));
            while volumes::list(self.client).await?.iter().any(is_held) {
                tokio::time::sleep(pauses.next().unwrap_or(RELEASE)).await;
            }
            Ok(())
        };
        tokio::time::timeout(RELEASE, released).await.unwrap_or(Ok(()))
    }

    /// Ends the file with the plain backup `objects`. Returns the bytes that a stream has already.
    pub(crate) fn finish(mut self, mut objects: File) -> io::Result<u64> {
        self.tar.append_file(OBJECTS, &mut objects)?;
        self.tar.finish().map(|()| self.streamed)
    }

    /// Gives a stream the finished volume, so that `$TMPDIR` needs room for only one.
    fn pass_on(&mut self) -> io::Result<()> {
        let Output::Stream(stream) = self.output else { return Ok(()) };
        self.part.rewind()?;
        // Spliced pages would change in the pipe when the file does.
        self.streamed += io::copy(&mut self.part as &mut dyn io::Read, &mut &*stream)?;
        self.part.set_len(0).and_then(|()| self.part.rewind())
    }

    /// Adds a volume that may be moved, replaced or deleted meanwhile. Returns its failure.
    async fn follow(
        &mut self,
        mut volume: PersistentVolume,
    ) -> anyhow::Result<Option<anyhow::Error>> {
        let api = Api::<PersistentVolume>::all(self.client.clone());
        let mut out = self.part;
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
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
        if claim.is_some() && !matches!(phase, Some("Released" | "Failed")) {
            return Ok(Some(error));
        }
        (self.messages.warn)(&format!("a volume without a claim is left out: {error:#}"));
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
            anyhow!(
                "{error}; join it again, or run `skiff restore BACKUP --volume {}`",
                argument(volume)
            )
        })?;
        let agent = Agent::new(self.client, home, volume)?;
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&self.part.metadata()?);
        let member = self.tar.append_writer(&mut header, format!("volumes/{name}{SUFFIX}"))?;
        let mut member = GzEncoder::new(member, Compression::fast());
        let progress = match self.messages.shows_progress {
            true => Some(Progress::on_terminal(agent.usage().await.unwrap_or(0))),
            false => None,
        };
        let exported = agent
            .export(&mut member, &move |bytes| progress.iter().for_each(|it| it.show(bytes)))
            .await?;
        member.finish()?.finish()?;
        // An older agent takes a lost volume for one that was never used.
        let is_lost = exported.bytes == EMPTY_TAR.len() as u64 && was_created(volume);
        ensure!(!is_lost, "its directory is missing on node {}; mount its disk", home.name_any());
        (self.messages.say)(&format!("saved {shown}, {} bytes", exported.bytes));
        if let Some(changes) = exported.changes {
            (self.messages.warn)(&format!("files of {shown} changed during the backup: {changes}"));
        }
        self.done.insert(name);
        Ok(())
    }
}
