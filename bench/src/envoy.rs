//! Envoy as a peer of the gateway and the mesh.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::process::Process;

/// Writes `config` to `file` in `dir`, and starts Envoy there with one worker.
pub fn start(program: &Path, dir: &Path, file: &str, config: &Value) -> anyhow::Result<Process> {
    std::fs::write(dir.join(file), config.to_string())?;
    let flags = ["-c", file, "--concurrency", "1", "--disable-hot-restart", "-l", "error"];
    let flush = ["--file-flush-interval-msec", "100"];
    Process::start(Command::new(program.canonicalize()?).args(flags).args(flush).current_dir(dir))
}

/// The configuration of the extension with the type `name`.
pub fn extension(name: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.{name}").into();
    json!({"name": name, "typed_config": config})
}
