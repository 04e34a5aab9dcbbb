//! Configures and starts Envoy, the proxy with which the benchmarks compare Skiff's gateway and
//! mesh.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::process::Process;

/// Writes `config` to `file` in `dir`, and starts the Envoy binary `program` in that directory with
/// one worker thread.
pub fn start(program: &Path, dir: &Path, file: &str, config: &Value) -> anyhow::Result<Process> {
    std::fs::write(dir.join(file), config.to_string())?;
    let flags = ["-c", file, "--concurrency", "1", "--disable-hot-restart", "-l", "error"];
    let flush = ["--file-flush-interval-msec", "100"];
    Process::start(Command::new(program.canonicalize()?).args(flags).args(flush).current_dir(dir))
}

/// Returns the JSON that configures an Envoy extension. `name` is the extension's type, without the
/// prefix `envoy.extensions.`.
pub fn extension(name: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.{name}").into();
    json!({"name": name, "typed_config": config})
}
