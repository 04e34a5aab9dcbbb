//! `scale`: sets the number of replicas.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::json;
use skiff_api::untyped::Place as _;

use crate::skiffctl::advanced::wait;
use crate::skiffctl::args::{DryRun, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::errors::{Failures, is_conflict};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject, ObjectSource};
use crate::skiffctl::shared::write::{
    MAX_WRITE_ATTEMPTS, MERGE_PATCH, ResultPrinter, field_manager_query,
};

/// The arguments of `skiffctl scale`.
#[derive(Debug, Args)]
pub(crate) struct ScaleArgs {
    /// The objects to scale, as TYPE NAME… or TYPE/NAME…
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// The desired number of replicas
    #[arg(long, allow_negative_numbers = true)]
    replicas: i64,
    /// Scale only if the object has this many replicas now
    #[arg(long)]
    current_replicas: Option<i64>,
    /// Change the object only if it has this resourceVersion
    #[arg(long, hide_short_help = true)]
    resource_version: Option<String>,
    /// How long to wait until the replicas exist; 0s means do not wait
    #[arg(long, default_value = "0s")]
    timeout: String,
}

pub(crate) async fn run(session: &Session, args: ScaleArgs) -> anyhow::Result<()> {
    if args.replicas < 0 {
        bail!(
            "the --replicas=COUNT flag is required, and COUNT must be greater than or equal to 0"
        );
    }
    let timeout = duration::parse(&args.timeout)?;
    let report = ResultPrinter::new(&args.write)?;
    let mut failures = Failures::default();
    let select = args.select.allow_filters_with_all_flag().match_selector_against_manifests();
    let objects =
        target::find_objects(session, &args.targets, &select, ObjectSource::Server).await?;
    if objects.is_empty() {
        bail!("no objects passed to scale; check the selector and the namespace");
    }
    let version = target::check_resource_version_flag(args.resource_version.as_deref(), &objects)?;
    for mut workload in objects {
        if !workload.kind.subresources.iter().any(|subresource| subresource == "scale") {
            bail!(
                "{} cannot be scaled, because they have no scale subresource",
                workload.kind.plural
            );
        }
        if let Err(error) = set_replicas(session, &args, &workload, version).await {
            failures.add(error);
            continue;
        }
        if !timeout.is_zero() && args.write.dry_run == DryRun::None {
            let check_scaled = |object: Option<&serde_json::Value>| {
                let object = object?;
                let observed = object["status"]["observedGeneration"].as_i64();
                let is_status_current = observed.is_none_or(|generation| {
                    Some(generation) >= object["metadata"]["generation"].as_i64()
                });
                (is_status_current
                    && object["status"]["replicas"].as_i64().unwrap_or(0) == args.replicas)
                    .then_some(())
            };
            let scaled = wait::watch_object_until(
                session,
                &workload.kind,
                &workload.namespace,
                workload.name(),
                check_scaled,
            );
            let timeout_message =
                || format!("timed out waiting for {:?} to be synced", workload.name());
            tokio::time::timeout(timeout, scaled).await.with_context(timeout_message)??;
        }
        if let Some(replicas) = workload.object.pointer_mut("/spec/replicas") {
            *replicas = args.replicas.into();
        }
        report.print_result(&workload.kind, workload.object, "scaled")?;
    }
    failures.into_result()
}

/// Sets the number of replicas of one object. Fails if `--current-replicas` or `--resource-version`
/// does not match the object at the time of the write.
async fn set_replicas(
    session: &Session,
    args: &ScaleArgs,
    found: &FoundObject,
    version: Option<&str>,
) -> anyhow::Result<()> {
    let path = found.subresource_path(Some("scale"));
    for _ in 0..MAX_WRITE_ATTEMPTS {
        let mut patch = json!({"spec": {"replicas": args.replicas}});
        if let Some(expected) = args.current_replicas.filter(|expected| *expected != -1) {
            let scale = session.get(&path).await?;
            let current = scale["spec"]["replicas"].as_i64().unwrap_or(0);
            if current != expected {
                bail!(
                    "Expected replicas to be {expected}, was {current}: {}",
                    found.type_and_name()
                );
            }
            patch.put(
                &["metadata", "resourceVersion"],
                scale["metadata"]["resourceVersion"].clone(),
            );
        }
        if let Some(version) = version {
            patch.put(&["metadata", "resourceVersion"], version);
        }
        if args.write.dry_run == DryRun::Client {
            return Ok(());
        }
        match session
            .patch(
                &(path.clone() + &field_manager_query(&args.write, "scale")),
                MERGE_PATCH,
                &patch,
            )
            .await
        {
            Err(error) if version.is_none() && is_conflict(&error) => {}
            patched => return patched.map(drop),
        }
    }
    bail!(
        "cannot scale {}, because other clients keep changing it; try again",
        found.type_and_name()
    )
}
