//! The `delete` command deletes objects, and waits until they are removed.

use std::io::BufRead;

use anyhow::bail;
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::skiffctl::advanced::wait;
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::errors::{Failures, is_forbidden_or_unsupported, is_not_found};
use crate::skiffctl::shared::manifest::NoObjectsError;
use crate::skiffctl::shared::origin::ManifestLocation;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::write::dry_run_suffix;
use crate::skiffctl::shared::{duration, target};

/// The arguments of `skiffctl delete`.
#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The objects to delete, as TYPE NAME… or TYPE/NAME…
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    /// Seconds that pods get to shut down before they are killed
    #[arg(long, allow_negative_numbers = true)]
    grace_period: Option<i64>,
    /// Give pods only one second to shut down
    #[arg(long)]
    now: bool,
    /// Remove pods immediately, without waiting for their containers to stop
    #[arg(long)]
    force: bool,
    /// How to handle dependent objects: background, foreground or orphan
    ///
    /// With background, dependent objects are deleted after their owner. With foreground, they are
    /// deleted before their owner. With orphan, they are kept.
    #[arg(long, value_parser = ["background", "foreground", "orphan", "true", "false"], num_args = 0..=1, default_value = "background", default_missing_value = "background", hide_possible_values = true)]
    cascade: String,
    /// Wait until the objects are removed; --wait=false returns immediately
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    wait: bool,
    /// Maximum time to wait, such as 60s; 0s means no limit
    #[arg(long, default_value = "0s")]
    timeout: String,
    /// Succeed even if an object does not exist [default: true with a selector or --all]
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    ignore_not_found: Option<bool>,
    /// Ask for confirmation before deleting
    #[arg(short, long)]
    interactive: bool,
    /// Output format; only `name` is supported, which prints just the objects' names
    #[arg(short, long)]
    output: Option<String>,
    /// Change nothing: `client` only shows the request, `server` also checks it
    #[arg(long, value_enum, default_value_t, hide_possible_values = true, value_name = "MODE")]
    dry_run: DryRun,
}

/// An object to delete.
#[derive(Debug)]
struct ObjectToDelete {
    kind: Kind,
    namespace: String,
    name: String,
    origin: ManifestLocation,
}

pub(crate) async fn run(session: &Session, args: DeleteArgs) -> anyhow::Result<()> {
    if args.now && args.grace_period.is_some_and(|seconds| seconds >= 0) {
        bail!("--now and --grace-period cannot be specified together");
    }
    if args.force && args.grace_period.is_some_and(|seconds| seconds > 0) {
        bail!("--force and --grace-period greater than 0 cannot be specified together");
    }
    if args.output.as_deref().is_some_and(|output| output != "name") {
        bail!(
            "unexpected -o output mode: {}. We only support '-o name'",
            args.output.unwrap_or_default()
        );
    }
    let limit = duration::parse_timeout(&args.timeout)?;
    let objects = match find_objects_to_delete(session, &args).await {
        Err(error) if error.is::<NoObjectsError>() => Vec::new(),
        found => found?,
    };
    if objects.is_empty() {
        println!("No resources found");
        return Ok(());
    }
    if session.global.given_namespace().is_some()
        && objects.iter().any(|object| !object.kind.namespaced)
    {
        warn("-n does not limit the deletion of cluster-scoped resources");
    }
    if args.interactive && !ask_for_confirmation(&objects)? {
        println!("deletion is cancelled");
        return Ok(());
    }
    if args.force {
        warn(
            "Immediate deletion does not wait for confirmation that the running resource has been \
             terminated. The resource may continue to run on the cluster indefinitely.",
        );
    }
    let may_be_missing = args.ignore_not_found.unwrap_or(args.select.has_selector_or_all());
    let options = build_delete_options(&args);
    let mut failures = Failures::default();
    let mut terminating = Vec::new();
    for object in objects {
        let path = object.kind.object_path(&object.namespace, &object.name);
        let deleted = if args.dry_run == DryRun::Client {
            session.get(&path).await
        } else {
            session.request_json(Method::DELETE, &path, Some(&options)).await
        };
        match deleted {
            Ok(response) => {
                print_deleted(&args, &object);
                terminating.push((object, response));
            }
            Err(error) if may_be_missing && is_not_found(&error) => {}
            Err(error) => failures.add(object.origin.add_manifest_hint_to_error(error)),
        }
    }
    if args.wait && args.dry_run == DryRun::None {
        let limit = if limit.is_zero() { duration::FOREVER } else { limit };
        let deadline = skiff_util::clock::after(tokio::time::Instant::now(), limit);
        for (object, response) in &terminating {
            // The server responds with either the deleted object or a `Status`. Both contain the
            // object's UID.
            let uid = response["metadata"]["uid"].as_str().or(response["details"]["uid"].as_str());
            let ObjectToDelete { kind, namespace, name, .. } = object;
            let gone = wait::wait_until_object_deleted(session, kind, namespace, name, uid);
            match tokio::time::timeout_at(deadline, gone).await {
                // If the user may delete the object but may not read it, skip the wait instead of
                // failing.
                Ok(Err(error)) if is_forbidden_or_unsupported(&error) => {}
                Ok(gone) => gone?,
                Err(_) => bail!("timed out waiting for the condition on {}/{name}", kind.plural),
            }
        }
    }
    failures.into_result()
}

fn print_deleted(args: &DeleteArgs, object: &ObjectToDelete) {
    if args.output.is_some() {
        println!("{}", object.kind.type_and_name(&object.name));
        return;
    }
    let outcome = if args.force { "force deleted" } else { "deleted" };
    println!(
        "{} {:?} {outcome}{}",
        object.kind.singular_with_group(),
        object.name,
        dry_run_suffix(args.dry_run)
    );
}

fn build_delete_options(args: &DeleteArgs) -> Value {
    let policy = match args.cascade.as_str() {
        "foreground" => "Foreground",
        "orphan" | "false" => "Orphan",
        _ => "Background",
    };
    let mut options =
        json!({"kind": "DeleteOptions", "apiVersion": "v1", "propagationPolicy": policy});
    let given_grace = args.grace_period.filter(|seconds| *seconds >= 0);
    let grace = match given_grace {
        Some(seconds) => Some(seconds),
        None if args.now => Some(1),
        None if args.force => Some(0),
        None => None,
    };
    if let Some(seconds) = grace {
        // Only `--force` allows a grace period of 0. Otherwise a pod gets at least one second to
        // shut down.
        options.put(&["gracePeriodSeconds"], if args.force { seconds } else { seconds.max(1) });
    }
    options
}

fn ask_for_confirmation(objects: &[ObjectToDelete]) -> anyhow::Result<bool> {
    println!("You are about to delete the following {} resource(s):", objects.len());
    objects.iter().for_each(|object| println!("{}", object.kind.type_and_name(&object.name)));
    print!("Do you want to continue? (y/N): ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

async fn find_objects_to_delete(
    session: &Session,
    args: &DeleteArgs,
) -> anyhow::Result<Vec<ObjectToDelete>> {
    let select = args.select.match_selector_against_manifests();
    let mut objects = Vec::new();
    let targets = select.targets_with_manifest_locations(session, &args.targets).await?;
    for (target::Target { kind, namespace, name }, origin) in targets {
        match name {
            Some(name) => objects.push(ObjectToDelete { kind, namespace, name, origin }),
            None => {
                let listed =
                    target::list_objects_matching_selectors(session, &kind, &namespace, &select)
                        .await?;
                objects.extend(listed.into_iter().map(|found| ObjectToDelete {
                    name: found.name().to_owned(),
                    namespace: found.namespace,
                    kind: found.kind,
                    origin: ManifestLocation::default(),
                }));
            }
        }
    }
    Ok(objects)
}
