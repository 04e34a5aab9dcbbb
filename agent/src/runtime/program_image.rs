//! Builds the images for the gateway and the lessons from the running Skiff binary, and loads them
//! into the container runtime.
//!
//! An image contains the binary, the shared libraries that the binary has loaded, and the machine's
//! CA certificates. The gateway image's tag is a hash of the sizes, inode numbers and modification
//! times of these files. So a new image is loaded after an upgrade. The files are streamed, because
//! the binary is larger than the agent's memory budget.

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

use super::sandbox_image::{
    append_file_to_tar, architecture, remove_unused_images_by_name, to_hex_string,
};
use super::{Image, Result, Runtime, RuntimeError};

/// The start of the name of every gateway image: its repository and a colon.
pub(super) const REPOSITORY: &str = "skiff/gateway:";

/// The DNS resolver libraries. Before version 2.34, glibc loads them only when the first host name
/// is looked up.
const RESOLVER_LIBRARIES: [&str; 3] = ["libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2"];

/// The paths at which distributions keep their bundle of CA certificates. Inside the image, the
/// bundle always has the first path.
const CA_BUNDLES: [&str; 5] = [
    // Debian, Ubuntu and Arch
    "/etc/ssl/certs/ca-certificates.crt",
    // Red Hat, and Fedora up to 43
    "/etc/pki/tls/certs/ca-bundle.crt",
    // Fedora from 44 on
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    // SUSE
    "/etc/ssl/ca-bundle.pem",
    // Alpine
    "/etc/ssl/cert.pem",
];

/// The description of the problem that this machine has no bundle of CA certificates.
pub const NO_CA_BUNDLE: &str = "this machine has no CA certificates, so its gateway and its mesh \
                                proxy trust no public HTTPS server";

/// The number of bytes that are sent to the container runtime in one chunk.
const CHUNK_BYTES: usize = 64 * 1024;

/// A short id that distinguishes different builds with the same version number. One build has the
/// same id on all machines. The id is a hash of the binary's first 4 KiB, which contain the
/// linker's build ID and the sizes of the segments.
pub(crate) static BUILD_ID: LazyLock<String> = LazyLock::new(|| {
    let mut page = [0; 4096];
    match File::open("/proc/self/exe").and_then(|mut file| file.read_exact(&mut page)) {
        Ok(()) => to_hex_string(&digest(&SHA256, &page).as_ref()[..3]),
        Err(_) => "unknown".to_owned(),
    }
});

/// Returns the path of this machine's bundle of CA certificates, if the machine has one.
pub fn find_ca_bundle() -> Option<PathBuf> {
    find_ca_bundle_below(Path::new("/"))
}

fn find_ca_bundle_below(root: &Path) -> Option<PathBuf> {
    let mut paths = CA_BUNDLES.iter().map(|path| root.join(path.trim_start_matches('/')));
    paths.find(|path| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0))
}

/// Builds and loads the gateway image, unless it already exists. Before loading, removes the unused
/// gateway images of earlier Skiff binaries.
pub async fn ensure(runtime: &dyn Runtime) -> Result<Image> {
    if find_ca_bundle().is_none() {
        let warning = format!(
            "{NO_CA_BUNDLE}; install the package ca-certificates, and then delete this node's \
             gateway and mesh pods in kube-system"
        );
        skiff_client::machine_problems::warn("MissingCACertificates", warning);
    }
    let content = ImageContent::open().map_err(image_build_error)?;
    let name = content.gateway_image_name().map_err(image_build_error)?;
    if let Some(image) = runtime.image(&name).await? {
        return Ok(image);
    }
    if let Err(error) =
        remove_unused_images_by_name(runtime, |old| old.starts_with(REPOSITORY) && old != name)
            .await
    {
        tracing::warn!(%error, "cannot remove an old gateway image");
    }
    let config = json!({"Entrypoint": ["/skiff"], "Env": [content.library_path_variable()]});
    build_and_load_images(runtime, content, vec![(vec![name.clone()], config)]).await?;
    let removed = || RuntimeError::Refused(format!("image {name} was removed after loading"));
    runtime.image(&name).await?.ok_or_else(removed)
}

/// A set of container images that have the same name and different fixed tags. The agent builds
/// these images itself. They share one layer, which contains the Skiff binary and some extra files.
///
/// Each image has its tag in the environment variable `VERSION`. Each image also gets a second tag,
/// `TAG-build-ID`, which identifies the build of the Skiff binary.
#[derive(Debug, Clone, Copy)]
pub struct Family {
    /// The image name without a tag. It is the same for all images of this `Family`.
    pub repository: &'static str,
    /// The tags of the images. One image is built for each tag.
    pub tags: &'static [&'static str],
    /// The default command of each image of this `Family`. It is the name of a file in `/bin`.
    pub command: &'static str,
    /// A function that opens the extra files for the images. The key of each file is its path in
    /// the image.
    pub files: fn() -> io::Result<BTreeMap<PathBuf, File>>,
}

impl Family {
    /// Builds and loads the images, unless they already exist for this build of Skiff. After
    /// loading, removes the unused images of other builds.
    pub async fn ensure(&self, runtime: &dyn Runtime) -> Result<()> {
        let mut content = ImageContent::open().map_err(image_build_error)?;
        let mut missing = Vec::new();
        for tag in self.tags {
            let name = format!("{}:{tag}", self.repository);
            let build = format!("{name}-build-{}", *BUILD_ID);
            if !runtime.image(&name).await?.is_some_and(|image| image.tags.contains(&build)) {
                let env =
                    ["PATH=/bin".into(), format!("VERSION={tag}"), content.library_path_variable()];
                missing.push((vec![name, build], json!({"Cmd": [self.command], "Env": env})));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let mut files = (self.files)().map_err(image_build_error)?;
        files.extend(content.files);
        content.files = files.into_iter().collect();
        build_and_load_images(runtime, content, missing).await?;
        let is_old = |name: &str| {
            self.includes_image(name) && name.contains("-build-") && !name.ends_with(&*BUILD_ID)
        };
        if let Err(error) = remove_unused_images_by_name(runtime, is_old).await {
            tracing::warn!(%error, self.repository, "cannot remove an old image");
        }
        Ok(())
    }

    /// Removes all images of this `Family` from the container runtime. Removes nothing while a
    /// container uses any of these images. That container's pod may need another tag next.
    pub async fn remove(&self, runtime: &dyn Runtime) -> Result<()> {
        let used = runtime.images_in_use().await?;
        let images = runtime.images().await?;
        let used_images = images.iter().filter(|image| used.contains(&image.id));
        let mut names = used_images.flat_map(|image| &image.tags);
        if !names.any(|name| self.includes_image(name)) {
            remove_unused_images_by_name(runtime, |name| self.includes_image(name)).await?;
        }
        Ok(())
    }

    fn includes_image(&self, name: &str) -> bool {
        let name = name.split_once("-build-").map_or(name, |(name, _)| name);
        self.tags.iter().any(|tag| name.split_once(':') == Some((self.repository, *tag)))
    }
}

/// One image to build: its names, and its configuration for containers, such as the command and the
/// environment.
type ImageVariant = (Vec<String>, Value);

async fn build_and_load_images(
    runtime: &dyn Runtime,
    content: ImageContent,
    variants: Vec<ImageVariant>,
) -> Result<()> {
    // When this channel is full, the thread that writes the archive waits until the runtime has
    // read more.
    let (pieces_tx, pieces_rx) = mpsc::channel(4);
    let writer = tokio::task::spawn_blocking(move || {
        let send = |piece: &[u8]| {
            let sent = pieces_tx.blocking_send(Ok(Bytes::copy_from_slice(piece)));
            sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
        };
        content.write_image(
            &variants,
            &mut BufWriter::with_capacity(CHUNK_BYTES, CallbackWriter(send)),
        )
    });
    runtime.load_stream(Box::pin(ReceiverStream::new(pieces_rx))).await?;
    writer.await.map_err(io::Error::other).flatten().map_err(image_build_error)
}

fn image_build_error(error: io::Error) -> RuntimeError {
    RuntimeError::Refused(format!("cannot build an image from the running Skiff binary: {error}"))
}

/// The files that go into the image. They are read twice, first to hash them and then to send them.
/// They are kept open, so that both passes read the same bytes.
struct ImageContent {
    files: Vec<(PathBuf, File)>,
    library_dirs: BTreeSet<String>,
}

impl ImageContent {
    fn open() -> io::Result<Self> {
        let mut libraries = loaded_libraries();
        let dirs = libraries.iter().filter_map(|library| library.parent()?.to_str());
        let library_dirs: BTreeSet<String> = dirs.map(str::to_owned).collect();
        for dir in &library_dirs {
            let resolvers = RESOLVER_LIBRARIES.iter().map(|name| Path::new(dir).join(name));
            libraries.extend(resolvers.filter(|path| path.exists()));
        }
        let mut files = vec![("/skiff".into(), File::open("/proc/self/exe")?)];
        for path in libraries {
            let file = File::open(&path)?;
            files.push((path, file));
        }
        let bundle = find_ca_bundle().and_then(|path| File::open(path).ok());
        files.extend(bundle.map(|file| (CA_BUNDLES[0].into(), file)));
        Ok(Self { files, library_dirs })
    }

    fn gateway_image_name(&self) -> io::Result<String> {
        let mut hash = Context::new(&SHA256);
        for (_, file) in &self.files {
            let metadata = file.metadata()?;
            hash.update(
                format!("{} {} {} ", metadata.len(), metadata.ino(), metadata.mtime()).as_bytes(),
            );
        }
        Ok(format!("{REPOSITORY}{}", to_hex_string(&hash.finish().as_ref()[..6])))
    }

    fn library_path_variable(&self) -> String {
        format!("LD_LIBRARY_PATH={}", Vec::from_iter(self.library_dirs.iter().cloned()).join(":"))
    }

    fn write_layer(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut layer = tar::Builder::new(out);
        for (path, file) in &self.files {
            let mut file = file;
            file.rewind()?;
            let mut header = executable_tar_header(file.metadata()?.len());
            layer.append_data(&mut header, path.strip_prefix("/").unwrap_or(path), file)?;
        }
        layer.finish()
    }

    /// Writes a tar archive for `docker load`. The layer is generated twice, because its size and
    /// digest must be calculated before it is written.
    fn write_image(&self, variants: &[ImageVariant], out: &mut dyn Write) -> io::Result<()> {
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        self.write_layer(&mut CallbackWriter(|piece: &[u8]| {
            hash.update(piece);
            size += piece.len() as u64;
            Ok(())
        }))?;
        let mut header = executable_tar_header(size);
        header.set_path("layer.tar")?;
        header.set_cksum();
        out.write_all(header.as_bytes())?;
        // The layer is itself a tar archive, whose size is a multiple of the block size. So this
        // entry needs no padding.
        self.write_layer(out)?;

        let layer = format!("sha256:{}", to_hex_string(hash.finish().as_ref()));
        let mut metadata_tar = tar::Builder::new(Vec::new());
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
            let config_name =
                format!("{}.json", to_hex_string(digest(&SHA256, config.as_bytes()).as_ref()));
            append_file_to_tar(&mut metadata_tar, &config_name, 0o644, config.as_bytes())?;
            manifest
                .push(json!({"Config": config_name, "RepoTags": names, "Layers": ["layer.tar"]}));
        }
        append_file_to_tar(
            &mut metadata_tar,
            "manifest.json",
            0o644,
            json!(manifest).to_string().as_bytes(),
        )?;
        out.write_all(&metadata_tar.into_inner()?)?;
        out.flush()
    }
}

fn executable_tar_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o755);
    header.set_size(size);
    header
}

/// Returns the paths of the dynamic loader and of the loaded shared libraries, as the binary
/// requests them. `/proc/self/maps` is not used, because it shows the targets of symbolic links
/// instead of these paths.
fn loaded_libraries() -> BTreeSet<PathBuf> {
    unsafe extern "C" fn add_library_path(
        info: *mut libc::dl_phdr_info,
        _: usize,
        paths: *mut c_void,
    ) -> c_int {
        // SAFETY: the loader passes a valid pointer to the entry of a library.
        let name = unsafe { (*info).dlpi_name };
        // SAFETY: `paths` points to the set that is created below.
        let paths = unsafe { &mut *paths.cast::<BTreeSet<PathBuf>>() };
        if !name.is_null() {
            // SAFETY: the name is a C string that lives as long as its library.
            paths.extend(unsafe { CStr::from_ptr(name) }.to_str().map(PathBuf::from));
        }
        0
    }
    let mut paths = BTreeSet::<PathBuf>::new();
    // SAFETY: the callback runs only during this call, while nothing else uses the set.
    unsafe { libc::dl_iterate_phdr(Some(add_library_path), (&raw mut paths).cast()) };
    // Leave out the binary itself and the kernel's vDSO (a virtual library), which have no file
    // path here.
    paths.retain(|path| path.is_absolute() && !path.starts_with("/proc"));
    paths
}

/// A writer that passes its bytes to a function.
struct CallbackWriter<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for CallbackWriter<F> {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_bundle_of_fedora_44_is_found_behind_empty_and_dangling_files() {
        let root = tempfile::tempdir().unwrap();
        let create_parent = |path: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        std::fs::write(create_parent("etc/ssl/certs/ca-certificates.crt"), "").unwrap();
        let link = create_parent("etc/pki/tls/certs/ca-bundle.crt");
        std::os::unix::fs::symlink("removed", link).unwrap();
        assert_eq!(find_ca_bundle_below(root.path()), None);

        let bundle = create_parent("etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem");
        std::fs::write(&bundle, "certificates").unwrap();
        assert_eq!(find_ca_bundle_below(root.path()), Some(bundle));
    }
}
