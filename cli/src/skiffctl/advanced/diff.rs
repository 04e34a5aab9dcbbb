//! The `diff` command shows what `apply` would change.
//!
//! It writes the live objects and the results of a dry run into two directories, and compares the
//! directories with the external `diff` tool.

use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use clap::Args;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::apply;
use crate::skiffctl::args::FileArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::{FailedOperation, is_not_found, with_exit_code};
use crate::skiffctl::shared::select::Selector;
use crate::skiffctl::shared::{manifest, output, target};

/// The exit code if the comparison itself fails. The exit code 1 already means that there are
/// differences.
const COMPARISON_FAILED: u8 = 2;

/// The arguments of `skiffctl diff`.
#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Compare only objects that have these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Compare with the result of a server-side apply
    #[arg(long)]
    server_side: bool,
    /// Take over fields that other field managers own, instead of failing
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    /// Name of the field manager that owns the applied fields
    #[arg(long, value_name = "NAME")]
    field_manager: Option<String>,
    /// Include metadata.managedFields in the comparison
    #[arg(long)]
    show_managed_fields: bool,
}

pub(crate) async fn run(session: &Session, args: DiffArgs) -> anyhow::Result<ExitCode> {
    compare_with_cluster(session, args)
        .await
        .map_err(|error| with_exit_code(COMPARISON_FAILED, &error))
}

async fn compare_with_cluster(session: &Session, args: DiffArgs) -> anyhow::Result<ExitCode> {
    let root = tempfile::tempdir()?;
    let live = root.path().join("LIVE");
    let merged = root.path().join("MERGED");
    std::fs::create_dir(&live)?;
    std::fs::create_dir(&merged)?;
    write_objects_before_and_after_apply(session, &args, &live, &merged).await?;
    run_diff_tool(&live, &merged)
}

/// Writes each object to two directories. `live` gets the object as it is in the cluster, and
/// `merged` gets the object as it would be after `apply`.
async fn write_objects_before_and_after_apply(
    session: &Session,
    args: &DiffArgs,
    live: &Path,
    merged: &Path,
) -> anyhow::Result<()> {
    let apply_args = apply::ApplyArgs::for_diff(
        args.server_side,
        args.force_conflicts,
        args.field_manager.clone(),
    );
    let labels = args.selector.to_label_selector()?;
    let manifests = manifest::load(session, &args.files).await?;
    for manifest in &manifests {
        if !manifest.matches_selector(&labels)? {
            continue;
        }
        let during = || FailedOperation(format!("error when comparing {:?}", manifest.source));
        let kind = manifest.kind(session).await?;
        let explain = |error| manifest.origin.add_manifest_hint_to_error(error);
        let namespace = target::namespace_of(session, &kind, &manifest.object).map_err(explain)?;
        let name = manifest.object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let mut before = match session.get(&kind.object_path(&namespace, &name)).await {
            Ok(object) => object,
            Err(error) if is_not_found(&error) => Value::Null,
            Err(error) => return Err(explain(error)).with_context(during),
        };
        let applied =
            apply::apply_object(session, &apply_args, &kind, &namespace, manifest.object.clone())
                .await;
        let (_, mut after) = applied.map_err(explain).with_context(during)?;
        if !args.show_managed_fields {
            [&mut before, &mut after].into_iter().for_each(output::hide_managed_fields);
        }
        if kind.kind == "Secret" {
            mask_secret_values(&mut before, &mut after);
        }
        let version = if kind.group.is_empty() {
            kind.version.clone()
        } else {
            format!("{}.{}", kind.group, kind.version)
        };
        let file = format!("{version}.{}.{namespace}.{name}", kind.kind);
        for (directory, object) in [(live, &before), (merged, &after)] {
            let text =
                if object.is_null() { String::new() } else { skiff_text::yaml::write(object)? };
            // The diff tool prints the text directly to the terminal.
            std::fs::write(directory.join(&file), output::escape_controls(&text).as_bytes())?;
        }
    }
    Ok(())
}

/// Replaces the values in two versions of a Secret with asterisks. The placeholders still show
/// which values change.
fn mask_secret_values(before: &mut Value, after: &mut Value) {
    let old = before["data"].clone();
    let new = after["data"].clone();
    for (object, changed_placeholder) in [(before, "*** (before)"), (after, "*** (after)")] {
        let data = object.pointer_mut("/data").and_then(Value::as_object_mut);
        for (key, value) in data.into_iter().flatten() {
            let is_changed = !old[key].is_null() && !new[key].is_null() && old[key] != new[key];
            *value = if is_changed { changed_placeholder } else { "***" }.into();
        }
        // The last-applied annotation contains a copy of the secret values, so remove the
        // annotation.
        let annotations = object.pointer_mut("/metadata/annotations");
        if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
            annotations.remove(apply::LAST_APPLIED);
        }
    }
}

fn run_diff_tool(live: &Path, merged: &Path) -> anyhow::Result<ExitCode> {
    let custom_command = std::env::var("KUBECTL_EXTERNAL_DIFF").unwrap_or_default();
    let mut words = custom_command.split_whitespace();
    let program = words.next().unwrap_or("diff");
    let mut command = Command::new(program);
    command.args(words);
    if custom_command.is_empty() {
        command.args(["-u", "-N"]);
        if std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
            command.arg("--color=always");
        }
    }
    let status = command.arg(live).arg(merged).status();
    let status = status.with_context(|| {
        format!(
            "cannot start {program:?}; install it, or choose another diff tool with \
             KUBECTL_EXTERNAL_DIFF"
        )
    })?;
    match status.code() {
        Some(0) => Ok(ExitCode::SUCCESS),
        Some(1) => Ok(ExitCode::FAILURE),
        None if status.signal() == Some(Signal::SIGPIPE as i32) => {
            Ok(skiff_util::console::EXIT_STDOUT_CLOSED.into())
        }
        _ => bail!("the diff tool {program:?} failed: {status}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_masked() {
        let mut before = json!({"data": {"a": "1", "b": "2"}});
        let mut after = json!({"data": {"a": "1", "b": "3", "c": "4"}});
        mask_secret_values(&mut before, &mut after);
        assert_eq!(before, json!({"data": {"a": "***", "b": "*** (before)"}}));
        assert_eq!(after, json!({"data": {"a": "***", "b": "*** (after)", "c": "***"}}));
    }
}
