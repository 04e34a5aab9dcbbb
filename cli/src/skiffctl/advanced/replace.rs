//! The `replace` command replaces objects in the cluster with the objects from manifest files.

use anyhow::{anyhow, bail};
use clap::Args;
use http::Method;
use serde_json::Value;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::{DryRun, FileArgs, ValidateArgs, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::{FailedOperation, Failures, api_status_of, is_not_found};
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::origin::ManifestLocation;
use crate::skiffctl::shared::recreate::{self, ObjectToRecreate};
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::write::{ResultPrinter, field_manager_query};

/// The arguments of `skiffctl replace`.
#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    #[command(flatten)]
    validate: ValidateArgs,
    /// Delete the old object, then create the new one
    #[arg(long)]
    force: bool,
    /// Seconds that pods get to shut down before they are killed; needs --force
    #[arg(long)]
    grace_period: Option<i64>,
    /// Replace a subresource, such as status
    #[arg(long)]
    subresource: Option<String>,
    /// Save the manifest in an annotation, for a later `apply`
    #[arg(long)]
    save_config: bool,
}

pub(crate) async fn run(session: &Session, args: ReplaceArgs) -> anyhow::Result<()> {
    if args.force && args.write.dry_run != DryRun::None {
        bail!("--force deletes the object, so it cannot be combined with --dry-run");
    }
    if args.force && args.subresource.is_some() {
        bail!("--force deletes the whole object, so it cannot be combined with --subresource");
    }
    if !args.force && args.grace_period.is_some_and(|seconds| seconds >= 0) {
        bail!("--grace-period needs --force");
    }
    let report = ResultPrinter::new(&args.write)?;
    let mut failures = Failures::default();
    let query = field_manager_query(&args.write, "replace")
        + "&fieldValidation="
        + args.validate.field_validation();
    let mut to_recreate = Vec::new();
    for manifest in manifest::load(session, &args.files).await? {
        let kind = manifest.kind(session).await?;
        let manifest::Manifest { source, mut object, origin } = manifest;
        let namespace = target::namespace_of(session, &kind, &object)
            .map_err(|error| origin.add_manifest_hint_to_error(error))?;
        let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(origin.add_manifest_hint_to_error(anyhow!(
                "an object in {source} has no metadata.name"
            )));
        }
        if kind.namespaced {
            object.put(&["metadata", "namespace"], namespace.clone());
        }
        if args.save_config || super::apply::has_last_applied_annotation(&object) {
            super::apply::set_last_applied_annotation(&mut object)?;
        }
        let new = FoundObject { kind: kind.clone(), namespace, object };
        let during = FailedOperation(format!("error when replacing {source:?}"));
        if args.force {
            to_recreate.push((new, origin, during));
            continue;
        }
        match replace_object(session, &args, &query, new).await {
            Ok(object) => report.print_result(&kind, object, "replaced")?,
            Err(error) => failures.add(origin.add_manifest_hint_to_error(error).context(during)),
        }
    }
    if args.force {
        return replace_by_force(session, &args, &query, &report, to_recreate).await;
    }
    failures.into_result()
}

async fn replace_object(
    session: &Session,
    args: &ReplaceArgs,
    query: &str,
    mut new: FoundObject,
) -> anyhow::Result<Value> {
    if args.write.dry_run == DryRun::Client {
        return Ok(new.object);
    }
    let path = new.subresource_path(args.subresource.as_deref());
    let put_path = format!("{path}{query}");
    let has_version = new.object["metadata"]["resourceVersion"].is_string();
    match session.request_json(Method::PUT, &put_path, Some(&new.object)).await {
        // The server rejects an update without a `resourceVersion` for custom resources and a few
        // other kinds. In that case, retry below with the version of the live object.
        Err(error)
            if !has_version && api_status_of(&error).is_some_and(|refusal| refusal.code == 422) => {
        }
        replaced => return replaced,
    }
    let live = session.get(&path).await?;
    new.object.put(&["metadata", "resourceVersion"], live["metadata"]["resourceVersion"].clone());
    session.request_json(Method::PUT, &put_path, Some(&new.object)).await
}

/// Deletes the old objects and creates the new objects, for `--force`. Nothing is deleted unless
/// every object first passes a check in a dry run.
async fn replace_by_force(
    session: &Session,
    args: &ReplaceArgs,
    query: &str,
    report: &ResultPrinter,
    objects: Vec<(FoundObject, ManifestLocation, FailedOperation)>,
) -> anyhow::Result<()> {
    let mut checked: Vec<ObjectToRecreate> = Vec::new();
    let mut contexts = Vec::new();
    for (new, origin, during) in objects {
        let old = match session.get(&new.path()).await {
            Ok(object) => Some(FoundObject { object, ..new.clone() }),
            Err(error) if is_not_found(&error) => None,
            Err(error) => return Err(error.context(during)),
        };
        let replacement = ObjectToRecreate { old, new };
        if let Err(error) =
            recreate::check_with_dry_run(session, &replacement, &checked, query).await
        {
            return Err(origin.add_manifest_hint_to_error(error).context(during));
        }
        checked.push(replacement);
        contexts.push(during);
    }
    // Use a grace period of at least one second. With 0, the new pod could start while the old pod
    // is still running.
    let grace = args.grace_period.filter(|seconds| *seconds >= 0).map(|seconds| seconds.max(1));
    let results = recreate::delete_and_recreate_objects(session, &checked, query, grace).await;
    let mut failures = Failures::default();
    for ((ObjectToRecreate { old, new }, result), during) in
        checked.iter().zip(results).zip(contexts)
    {
        if old.is_some() && result.is_ok() && !report.prints_objects() {
            println!("{} {:?} deleted", new.kind.singular_with_group(), new.name());
        }
        match result {
            Ok(object) => report.print_result(&new.kind, object, "replaced")?,
            Err(error) => failures.add(error.context(during)),
        }
    }
    failures.into_result()
}
