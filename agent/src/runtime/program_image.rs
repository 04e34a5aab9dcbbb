//! Builds the images of the gateway and the lessons from the running program, and loads them.
//!
//! The image has the program, the shared libraries that it has loaded, and the machine's
//! CA certificates. Its tag is a hash of their sizes and times, so an upgrade loads a new
//! image. Files are streamed: the program is larger than the agent's memory budget.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, c_int, c_void};
use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use bytes::Bytes;
use nix::libc;
use ring::digest::{Context, SHA256, digest};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::sandbox_image::{append, architecture, hex, remove_unused_of};
use super::{Image, Result, Runtime, RuntimeError};
use crate::blocking;

/// Repository of all images of the program.
pub(super) const REPOSITORY: &str = "skiff/gateway:";

/// Libraries that glibc before 2.34 loads at the first look-up of a name.
const RESOLVERS: [&str; 3] = ["libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2"];

/// CA certificates on Debian, Red Hat and SUSE. The image uses the first path.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// Bytes that are sent to the runtime at a time.
const PIECE: usize = 64 * 1024;

/// Tells builds of one version number apart, alike on all machines: a hash of the program's
/// first page, which has the linker's build ID and the sizes of the segments.
pub(crate) static BUILD: LazyLock<String> = LazyLock::new(|| {
    let mut page = [0; 4096];
    match File::open("/proc/self/exe").and_then(|mut file| file.read_exact(&mut page)) {
        Ok(()) => hex(&digest(&SHA256, &page).as_ref()[..3]),
        Err(_) => "unknown".to_owned(),
    }
});

/// Loads the image unless it exists, and removes unused ones of earlier programs.
pub async fn ensure(runtime: &dyn Runtime) -> Result<Image> {
    let content = Content::open().map_err(unreadable)?;
    let name = content.name().map_err(unreadable)?;
    if let Some(image) = runtime.image(&name).await? {
        return Ok(image);
    }
    if let Err(error) =
        remove_unused_of(runtime, |old| old.starts_with(REPOSITORY) && old != name).await
    {
        tracing::warn!(%error, "an old image of the gateway stays");
    }
    let config = json!({"Entrypoint": ["/skiff"], "Env": [content.library_path()]});
    load(runtime, content, vec![(vec![name.clone()], config)]).await?;
    let removed = || RuntimeError::Refused(format!("image {name} was removed after loading"));
    runtime.image(&name).await?.ok_or_else(removed)
}

/// Images with fixed tags that share one layer: the program and further files.
///
/// Each has its tag in the variable `VERSION`. A second tag, `TAG-build-ID`, names the program.
#[derive(Debug, Clone, Copy)]
pub struct Family {
    /// Their name without a tag.
    pub repository: &'static str,
    /// One tag for each image.
    pub tags: &'static [&'static str],
    /// Their command, a file in `/bin`.
    pub command: &'static str,
    /// Opens the further files, by their path in the image.
    pub files: fn() -> io::Result<BTreeMap<PathBuf, File>>,
}

impl Family {
    /// Loads the images unless this program's exist, and removes unused ones of other programs.
    pub async fn ensure(&self, runtime: &dyn Runtime) -> Result<()> {
        let mut content = Content::open().map_err(unreadable)?;
        let mut missing = Vec::new();
        for tag in self.tags {
            let name = format!("{}:{tag}", self.repository);
            let build = format!("{name}-build-{}", *BUILD);
            if !runtime.image(&name).await?.is_some_and(|image| image.tags.contains(&build)) {
                let env = ["PATH=/bin".into(), format!("VERSION={tag}"), content.library_path()];
                missing.push((vec![name, build], json!({"Cmd": [self.command], "Env": env})));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let mut files = (self.files)().map_err(unreadable)?;
        files.extend(content.files);
        content.files = files.into_iter().collect();
        load(runtime, content, missing).await?;
        let is_old =
            |name: &str| self.has(name) && name.contains("-build-") && !name.ends_with(&*BUILD);
        if let Err(error) = remove_unused_of(runtime, is_old).await {
            tracing::warn!(%error, self.repository, "an old image stays");
        }
        Ok(())
    }

    /// Removes all images, or none while a container uses one: its pod may want the next.
    pub async fn remove(&self, runtime: &dyn Runtime) -> Result<()> {
        let used = runtime.images_in_use().await?;
        let images = runtime.images().await?;
        let mut names = images.iter().filter(|it| used.contains(&it.id)).flat_map(|it| &it.tags);
        if !names.any(|name| self.has(name)) {
            remove_unused_of(runtime, |name| self.has(name)).await?;
        }
        Ok(())
    }

    fn has(&self, name: &str) -> bool {
        let name = name.split_once("-build-").map_or(name, |(name, _)| name);
        self.tags.iter().any(|tag| name.split_once(':') == Some((self.repository, *tag)))
    }
}

/// The names of an image, and its settings for containers.
type Variant = (Vec<String>, Value);

async fn load(runtime: &dyn Runtime, content: Content, variants: Vec<Variant>) -> Result<()> {
    // When the channel is full, the writer waits for the runtime.
    let (pieces_tx, pieces_rx) = mpsc::channel(4);
    let writer = blocking::spawn(move || {
        let send = |piece: &[u8]| {
            let sent = pieces_tx.blocking_send(Ok(Bytes::copy_from_slice(piece)));
            sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
        };
        content.write_image(&variants, &mut BufWriter::with_capacity(PIECE, Sink(send)))
    });
    runtime.load_stream(Box::pin(ReceiverStream::new(pieces_rx))).await?;
    writer.await.map_err(io::Error::other).flatten().map_err(unreadable)
}

fn unreadable(error: io::Error) -> RuntimeError {
    RuntimeError::Refused(format!("cannot make an image of the running program: {error}"))
}

/// The files of the image. They stay open, so that both passes read the same bytes.
struct Content {
    files: Vec<(PathBuf, File)>,
    library_dirs: BTreeSet<String>,
}

impl Content {
    fn open() -> io::Result<Self> {
        let mut libraries = loaded_libraries();
        let dirs = libraries.iter().filter_map(|library| library.parent()?.to_str());
        let library_dirs: BTreeSet<String> = dirs.map(str::to_owned).collect();
        for dir in &library_dirs {
            let resolvers = RESOLVERS.iter().map(|name| Path::new(dir).join(name));
            libraries.extend(resolvers.filter(|path| path.exists()));
        }
        let mut files = vec![("/skiff".into(), File::open("/proc/self/exe")?)];
        for path in libraries {
            let file = File::open(&path)?;
            files.push((path, file));
        }
        let bundle = CA_BUNDLES.iter().find_map(|path| File::open(path).ok());
        files.extend(bundle.map(|file| (CA_BUNDLES[0].into(), file)));
        Ok(Self { files, library_dirs })
    }

    fn name(&self) -> io::Result<String> {
        let mut hash = Context::new(&SHA256);
        for (_, file) in &self.files {
            let facts = file.metadata()?;
            hash.update(format!("{} {} {} ", facts.len(), facts.ino(), facts.mtime()).as_bytes());
        }
        Ok(format!("{REPOSITORY}{}", hex(&hash.finish().as_ref()[..6])))
    }

    fn library_path(&self) -> String {
        format!("LD_LIBRARY_PATH={}", Vec::from_iter(self.library_dirs.iter().cloned()).join(":"))
    }

    fn write_layer(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut layer = tar::Builder::new(out);
        for (path, file) in &self.files {
            let mut file = file;
            file.rewind()?;
            let mut header = header(file.metadata()?.len());
            layer.append_data(&mut header, path.strip_prefix("/").unwrap_or(path), file)?;
        }
        layer.finish()
    }

    /// Writes a tar for `docker load`. A first pass finds the layer's size and digest.
    fn write_image(&self, variants: &[Variant], out: &mut dyn Write) -> io::Result<()> {
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        self.write_layer(&mut Sink(|piece: &[u8]| {
            hash.update(piece);
            size += piece.len() as u64;
            Ok(())
        }))?;
        let mut header = header(size);
        header.set_path("layer.tar")?;
        header.set_cksum();
        out.write_all(header.as_bytes())?;
        // A tar consists of whole blocks, so it needs no padding.
        self.write_layer(out)?;

        let layer = format!("sha256:{}", hex(hash.finish().as_ref()));
        let mut rest = tar::Builder::new(Vec::new());
        let mut manifest = Vec::new();
        for (names, settings) in variants {
            let config = json!({
                "architecture": architecture(),
                "os": "linux",
                "created": "2026-01-01T00:00:00Z",
                "config": settings,
                "rootfs": {"type": "layers", "diff_ids": [layer]},
            })
            .to_string();
            let config_name = format!("{}.json", hex(digest(&SHA256, config.as_bytes()).as_ref()));
            append(&mut rest, &config_name, 0o644, config.as_bytes())?;
            manifest
                .push(json!({"Config": config_name, "RepoTags": names, "Layers": ["layer.tar"]}));
        }
        append(&mut rest, "manifest.json", 0o644, json!(manifest).to_string().as_bytes())?;
        out.write_all(&rest.into_inner()?)?;
        out.flush()
    }
}

fn header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o755);
    header.set_size(size);
    header
}

/// The dynamic loader and the libraries, by the names that the program asks for.
/// `/proc/self/maps` would give the targets of their symbolic links instead.
fn loaded_libraries() -> BTreeSet<PathBuf> {
    unsafe extern "C" fn add(info: *mut libc::dl_phdr_info, _: usize, paths: *mut c_void) -> c_int {
        // SAFETY: the loader passes a valid entry, and `paths` is the set below.
        let (name, paths) = unsafe { ((*info).dlpi_name, &mut *paths.cast::<BTreeSet<PathBuf>>()) };
        if !name.is_null() {
            // SAFETY: the name is a C string that lives as long as its library.
            paths.extend(unsafe { CStr::from_ptr(name) }.to_str().map(PathBuf::from));
        }
        0
    }
    let mut paths = BTreeSet::<PathBuf>::new();
    // SAFETY: the callback runs only during this call, while nothing else uses the set.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut paths).cast()) };
    // The program and the kernel's vDSO have no path.
    paths.retain(|path| path.is_absolute() && !path.starts_with("/proc"));
    paths
}

/// A writer that passes its bytes to a function.
struct Sink<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for Sink<F> {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
