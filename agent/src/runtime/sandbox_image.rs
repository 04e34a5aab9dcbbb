//! Builds the sandbox image from a small static program and loads it.
//!
//! The image is never pulled, so a node works without a registry. Its tag is a hash of
//! its content: an upgrade with another program loads a new image beside the old one,
//! whose pods keep running.

use bytes::Bytes;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{Result, Runtime, RuntimeError};

/// The program, compiled by `build.rs`.
const PAUSE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Security option for a seccomp filter that suffices for the program. It is a subset of Docker's
/// filter, and runc compiles it in a fraction of the time.
pub(crate) const SECCOMP_OPTION: &str =
    concat!("seccomp=", include_str!("../../sandbox/seccomp.json"));

/// The program's path in the image.
pub const PAUSE_PATH: &str = "/pause";

/// Repository of all sandbox images.
const REPOSITORY: &str = "skiff/pause:";

/// The image's name and tag.
pub fn name() -> String {
    format!("{REPOSITORY}{}", &to_hex_string(&Sha256::digest(PAUSE))[..12])
}

/// Removes unused sandbox and gateway images of this and earlier versions. Returns their
/// number. Another installation that needs one loads it again.
pub async fn remove_unused(runtime: &dyn Runtime) -> Result<usize> {
    let repositories = [REPOSITORY, super::program_image::REPOSITORY];
    remove_unused_matching(runtime, |name| {
        repositories.iter().any(|repository| name.starts_with(repository))
    })
    .await
}

/// Removes the unused images whose names are `selected`.
pub(super) async fn remove_unused_matching(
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
            // A container uses it.
            Err(RuntimeError::Conflict(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(removed)
}

/// Loads the image unless it exists. Returns its name.
pub async fn ensure(runtime: &dyn Runtime) -> Result<String> {
    let name = name();
    if runtime.image(&name).await?.is_none() {
        let tar =
            image_tar(&name, PAUSE).map_err(|error| RuntimeError::Refused(error.to_string()))?;
        runtime.load(tar).await?;
    }
    Ok(name)
}

/// A tar for `docker load` with an image of one executable. Tests use it as well.
pub fn image_tar(name: &str, program: &[u8]) -> std::io::Result<Bytes> {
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

/// The machine's architecture, as images and Node objects spell it.
pub fn architecture() -> &'static str {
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
