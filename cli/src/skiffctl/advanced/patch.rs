//! The `patch` command changes fields of an object.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::catalogue::Outline;
use skiff_api::patch::{apply_json, apply_merge, apply_strategic};

use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::api_status_of;
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject, ObjectSource};
use crate::skiffctl::shared::write::{
    JSON_PATCH, MERGE_PATCH, ResultPrinter, STRATEGIC_MERGE_PATCH, field_manager_query,
};

/// The arguments of `skiffctl patch`.
#[derive(Debug, Args)]
pub(crate) struct PatchArgs {
    /// The objects to patch, as TYPE NAME or TYPE/NAME
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// The patch to apply, in JSON or YAML
    #[arg(short, long)]
    patch: Option<String>,
    /// Read the patch from this file
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    patch_file: Option<String>,
    /// Patch type: strategic (merges lists by key), merge (replaces lists) or json (RFC 6902)
    #[arg(long, default_value = "strategic", value_parser = ["strategic", "merge", "json"], hide_possible_values = true)]
    r#type: String,
    /// Patch a subresource, such as status or scale
    #[arg(long)]
    subresource: Option<String>,
    /// Patch the objects from the files without contacting a server
    ///
    /// Use -o to print the result.
    #[arg(long)]
    local: bool,
}

pub(crate) async fn run(session: &Session, args: PatchArgs) -> anyhow::Result<()> {
    let text = match (&args.patch, &args.patch_file) {
        (Some(text), _) => text.clone(),
        (None, Some(file)) => manifest::read(file.as_ref())
            .with_context(|| format!("unable to read patch file {file}"))?,
        (None, None) => {
            bail!("must specify --patch or --patch-file containing the contents of the patch")
        }
    };
    let documents =
        manifest::parse_documents(&text).with_context(|| format!("unable to parse {text:?}"))?;
    let [patch] = documents.as_slice() else {
        bail!("the patch must contain exactly one JSON or YAML document")
    };
    let content_type = match args.r#type.as_str() {
        "json" => JSON_PATCH,
        "merge" => MERGE_PATCH,
        _ => STRATEGIC_MERGE_PATCH,
    };
    let has_expected_form =
        if content_type == JSON_PATCH { patch.is_array() } else { patch.is_object() };
    if !has_expected_form {
        bail!(
            "the patch has to be {} for --type={}",
            if content_type == JSON_PATCH { "a list" } else { "a mapping" },
            args.r#type
        );
    }
    let report = ResultPrinter::new(&args.write)?;
    let source = ObjectSource::from_local_flag(args.local);
    for mut found in target::find_objects(session, &args.targets, &args.select, source).await? {
        let path = found.subresource_path(args.subresource.as_deref());
        if args.subresource.is_some() && !args.local {
            found.object = session.get(&path).await?;
        }
        let before = &found.object;
        let after = if args.local || args.write.dry_run == DryRun::Client {
            apply_patch_locally(&found, patch, content_type)?
        } else {
            let path = path + &field_manager_query(&args.write, "patch");
            session.patch(&path, content_type, patch).await.map_err(|error| {
                // The server rejects a strategic merge patch for a custom resource with the status
                // 415 (Unsupported Media Type).
                if api_status_of(&error).is_some_and(|status| status.code == 415) {
                    error.context(format!(
                        "{} needs --type=merge, because it does not support strategic merge \
                         patches",
                        found.type_and_name()
                    ))
                } else {
                    error
                }
            })?
        };
        // Find out whether the patch has changed anything. Nothing has changed if the object is the
        // same as before. An unchanged `resourceVersion` shows this too, but only if the patch was
        // really stored: no dry run, `--local` or subresource.
        let was_written =
            args.subresource.is_none() && args.write.dry_run == DryRun::None && !args.local;
        let has_same_version = !after["metadata"]["resourceVersion"].is_null()
            && after["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"];
        let is_unchanged = after == *before || (was_written && has_same_version);
        let outcome = if is_unchanged { "patched (no change)" } else { "patched" };
        report.print_result(&found.kind, after, outcome)?;
    }
    Ok(())
}

/// Applies a patch to a copy of the object, without contacting the server.
fn apply_patch_locally(
    found: &FoundObject,
    patch: &Value,
    content_type: &str,
) -> anyhow::Result<Value> {
    let mut object = found.object.clone();
    let kind = &found.kind;
    let shape = Outline::find(&kind.group, &kind.version, &kind.plural).and_then(Outline::shape);
    match (content_type, shape) {
        (JSON_PATCH, _) => apply_json(&mut object, patch)?,
        (STRATEGIC_MERGE_PATCH, Some(shape)) => apply_strategic(&mut object, patch, shape)?,
        (STRATEGIC_MERGE_PATCH, None) => bail!(
            "{} needs --type=merge, because it does not support strategic merge patches",
            found.type_and_name()
        ),
        _ => apply_merge(&mut object, patch),
    }
    Ok(object)
}
