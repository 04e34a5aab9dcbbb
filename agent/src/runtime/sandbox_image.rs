//! Builds the sandbox image from the small static binary `pause`, and loads it into the container
//! runtime.
//!
//! The image is never pulled, so a node works without a registry. The image's tag is a hash of its
//! content. If an upgrade changes the binary, a new image is loaded beside the old image. Pods that
//! use the old image keep running.

use bytes::Bytes;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Result, Runtime, RuntimeError};

/// The `pause` binary that runs in each sandbox. `build.rs` compiles it.
const PAUSE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Docker's security option for a seccomp filter that allows only what the `pause` binary needs.
/// The filter is a subset of Docker's default filter, and runc compiles it much faster.
pub(crate) const SECCOMP_OPTION: &str =
    concat!("seccomp=", include_str!("../../sandbox/seccomp.json"));

/// The path of the `pause` binary inside the sandbox image.
pub(crate) const PAUSE_PATH: &str = "/pause";

/// The start of the name of every sandbox image: its repository and a colon.
const REPOSITORY: &str = "skiff/pause:";

/// Returns the name of the sandbox image, including its tag.
pub(crate) fn name() -> String {
    format!("{REPOSITORY}{}", &to_hex_string(&Sha256::digest(PAUSE))[..12])
}

/// Removes the unused sandbox and gateway images of this and earlier Skiff versions, and returns
/// how many were removed. If another Skiff installation on this machine needs such an image, it
/// loads the image again.
pub(crate) async fn remove_unused(runtime: &dyn Runtime) -> Result<usize> {
    let repositories = [REPOSITORY, super::program_image::REPOSITORY];
    remove_unused_images_by_name(runtime, |name| {
        repositories.iter().any(|repository| name.starts_with(repository))
    })
    .await
}

/// Removes each unused image if `selected` returns `true` for its name. Returns the number of
/// removed images.
pub(super) async fn remove_unused_images_by_name(
    runtime: &dyn Runtime,
    selected: impl Fn(&str) -> bool,
) -> Result<usize> {
    let mut removed = 0;
    for name in runtime.images().await?.into_iter().flat_map(|image| image.tags) {
        if !selected(&name) {
            continue;
        }
        match runtime.remove_image(&name).await {
            Ok(()) => removed += 1,
            // A container still uses this image, so the image is kept.
            Err(RuntimeError::Conflict(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(removed)
}

/// Loads the sandbox image unless it already exists, and returns its name.
pub(crate) async fn ensure(runtime: &dyn Runtime) -> Result<String> {
    let name = name();
    if runtime.image(&name).await?.is_none() {
        let tar =
            image_tar(&name, PAUSE).map_err(|error| RuntimeError::Refused(error.to_string()))?;
        runtime.load(tar).await?;
    }
    Ok(name)
}

/// Builds a tar archive for `docker load` that contains an image with a single executable. Tests
/// also use this function.
pub(crate) fn image_tar(name: &str, program: &[u8]) -> std::io::Result<Bytes> {
    let layer = {
        let mut layer = tar::Builder::new(Vec::new());
        append_file_to_tar(&mut layer, PAUSE_PATH.trim_start_matches('/'), 0o755, program)?;
        layer.into_inner()?
    };
    let config = json!({
        "architecture": architecture(),
        "os": "linux",
        // A fixed date gives the image the same id on every machine.
        "created": "2026-01-01T00:00:00Z",
        "config": { "Entrypoint": [PAUSE_PATH], "StopSignal": "SIGTERM" },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", to_hex_string(&Sha256::digest(&layer)))] },
    })
    .to_string();
    let config_name = format!("{}.json", to_hex_string(&Sha256::digest(config.as_bytes())));
    let manifest =
        json!([{ "Config": config_name, "RepoTags": [name], "Layers": ["layer.tar"] }]).to_string();

    let mut image = tar::Builder::new(Vec::new());
    append_file_to_tar(&mut image, &config_name, 0o644, config.as_bytes())?;
    append_file_to_tar(&mut image, "layer.tar", 0o644, &layer)?;
    append_file_to_tar(&mut image, "manifest.json", 0o644, manifest.as_bytes())?;
    Ok(Bytes::from(image.into_inner()?))
}

pub(super) fn append_file_to_tar(
    tar: &mut tar::Builder<Vec<u8>>,
    path: &str,
    mode: u32,
    content: &[u8],
) -> std::io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_mode(mode);
    header.set_size(content.len() as u64);
    header.set_mtime(0);
    header.set_cksum();
    tar.append_data(&mut header, path, content)
}

/// Returns the machine's CPU architecture in the form that images and Node objects use, such as
/// `amd64`.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

pub(super) fn to_hex_string(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_is_a_small_static_executable() {
        assert_eq!(&PAUSE[..4], b"\x7fELF");
        assert!(PAUSE.len() < 32 * 1024, "{} bytes", PAUSE.len());
    }

    #[test]
    fn the_same_program_gives_the_same_image() {
        assert_eq!(image_tar("a:b", b"x").unwrap(), image_tar("a:b", b"x").unwrap());
        assert!(name().starts_with("skiff/pause:"));
    }

    #[tokio::test]
    async fn unused_sandbox_images_are_removed() {
        let fake = crate::runtime::fake::FakeRuntime::new();
        let name = ensure(&fake).await.unwrap();
        fake.add_image("theirs/pause:1");
        let spec = crate::runtime::ContainerSpec {
            name: "c".into(),
            image: name.clone(),
            ..Default::default()
        };
        let id = fake.create(&spec).await.unwrap();
        assert_eq!(remove_unused(&fake).await.unwrap(), 0);
        fake.remove(&id).await.unwrap();
        assert_eq!(remove_unused(&fake).await.unwrap(), 1);
        assert_eq!(fake.images().await.unwrap().len(), 1, "what is not ours stays");
    }
}
