//! The file of `skiff backup --volumes`: writes it, and takes it apart for a restore.
//!
//! It is a tar, so that users can take out a single volume:
//!
//! | member | content |
//! |---|---|
//! | `volumes/NAME.tar.gz` | the files of a PersistentVolume; gzip has the checksum; no bytes without files |
//! | `objects` | a plain backup; it comes last, so a truncated file lacks it |

use std::fs::{DirBuilder, File};
use std::io::{self, BufReader};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Client, ResourceExt};
use skiff_api::volume_transfer::Transfer;

use crate::volumes::{self, Agent, home_among, shown};

const OBJECTS: &str = "objects";
/// End of the name of a volume's archive.
pub(super) const SUFFIX: &str = ".tar.gz";

/// Writes all volumes and the plain backup `objects`, durably. Returns the
/// length of `out`.
pub(super) async fn write(client: &Client, mut objects: File, out: File) -> anyhow::Result<u64> {
    let nodes = volumes::nodes(client).await?;
    let mut tar = tar::Builder::new(out);
    let api = skiff_client::Api::<PersistentVolume>::all(client.clone());
    for listed in volumes::list(client).await? {
        // It may have been moved or deleted while others were saved.
        let Some(volume) = api.get_opt(&listed.name_any()).await? else { continue };
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&objects.metadata()?);
        let saved = async {
            let home = home_among(&volume, &nodes).map_err(|error| {
                let name = volume.name_any();
                anyhow::anyhow!("{error}; join it again, or delete pv/{name} and its claim")
            })?;
            let agent = Agent::new(client, home, &volume)?;
            match Transfer::of(&volume) {
                // Its controller starts again after a restore.
                Some(Transfer::Clone { .. }) => return Ok(0),
                Some(Transfer::Restore) => anyhow::bail!("it still waits for a restore"),
                _ => {}
            }
            let path = format!("volumes/{}{SUFFIX}", volume.name_any());
            if !agent.has_files().await? {
                // Fails if the files are missing because the volume has left the node.
                agent.export(&mut io::sink(), &|_| {}).await?;
                tar.append_writer(&mut header, path)?.finish()?;
                return Ok(0);
            }
            let mut member =
                GzEncoder::new(tar.append_writer(&mut header, path)?, Compression::fast());
            let bytes = agent.export(&mut member, &|_| {}).await?;
            member.finish()?.finish()?;
            anyhow::Ok(bytes)
        };
        let bytes = saved.await.with_context(|| format!("cannot save {}", shown(&volume)))?;
        println!("skiff: saved {}, {bytes} bytes", shown(&volume));
    }
    tar.append_file(OBJECTS, &mut objects)?;
    let out = tar.into_inner()?;
    out.sync_all()?;
    Ok(out.metadata()?.len())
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
