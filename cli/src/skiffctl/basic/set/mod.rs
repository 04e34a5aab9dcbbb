//! The `set` command changes common settings of existing objects, such as the images of a workload
//! or the subjects of a binding.

mod env;
mod resources;
mod simple;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::WriteObjectArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, remove_field, update};

/// The command-line arguments of `skiffctl set`, which changes one setting of existing objects,
/// such as a container's image.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    #[command(subcommand)]
    part: SetSubcommand,
}

/// The subcommands of `set`. Each subcommand changes one part of an object.
#[derive(Debug, Subcommand)]
enum SetSubcommand {
    /// Set container images: TYPE/NAME CONTAINER=IMAGE…; `*` means every container
    Image(CommonSetArgs),
    /// Set environment variables with NAME=VALUE, or remove them with NAME-
    Env(env::EnvArgs),
    /// Set the resource requests and limits of containers
    Resources(resources::ResourcesArgs),
    /// Set the pod selector of a Service: TYPE/NAME KEY=VALUE,…
    Selector(CommonSetArgs),
    /// Set the ServiceAccount of a workload's pods: TYPE/NAME ACCOUNT
    #[command(name = "serviceaccount", visible_alias = "sa")]
    ServiceAccount(CommonSetArgs),
    /// Add users, groups or ServiceAccounts to a role binding
    Subject(simple::SubjectArgs),
}

/// The arguments that all subcommands of `set` share.
#[derive(Debug, Args)]
struct CommonSetArgs {
    /// The objects, as TYPE NAME or TYPE/NAME, then any new values, such as CONTAINER=IMAGE
    words: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Change the objects from the files without contacting a server
    ///
    /// Use -o to print the result.
    #[arg(long)]
    local: bool,
}

pub(crate) async fn run(session: &Session, args: SetArgs) -> anyhow::Result<()> {
    match args.part {
        SetSubcommand::Image(common) => {
            let (targets, images) = split_targets_and_assignments(&common.words);
            let images = simple::parse_image_assignments(&images)?;
            edit_and_update_objects(session, &common, &targets, "image updated", |object| {
                simple::set_images(object, &images)
            })
            .await
        }
        SetSubcommand::Env(args) => env::run(session, args).await,
        SetSubcommand::Resources(args) => resources::run(session, args).await,
        SetSubcommand::Selector(common) => {
            let (targets, terms) = split_targets_and_assignments(&common.words);
            let labels = simple::parse_selector_labels(&terms)?;
            edit_and_update_objects(session, &common, &targets, "selector updated", |object| {
                simple::set_selector(object, &labels)
            })
            .await
        }
        SetSubcommand::ServiceAccount(common) => {
            let words = common.words.split_last().filter(|(account, _)| !account.is_empty());
            let Some((account, targets)) = words else {
                bail!("the service account is missing; name the objects, then the service account");
            };
            edit_and_update_objects(session, &common, targets, "serviceaccount updated", |object| {
                pod_spec_mut(object)?.put(&["serviceAccountName"], account.clone());
                // Remove the deprecated field `serviceAccount`, so that its old value cannot take
                // precedence over `serviceAccountName`.
                remove_field(pod_spec_mut(object)?, "serviceAccount");
                Ok(())
            })
            .await
        }
        SetSubcommand::Subject(args) => simple::run(session, args).await,
    }
}

/// Splits the positional arguments into the words that specify objects, and the assignments, which
/// contain `=`.
fn split_targets_and_assignments(words: &[String]) -> (Vec<String>, Vec<String>) {
    words.iter().cloned().partition(|word| !word.contains('='))
}

/// Calls `edit` on each selected object, and updates and reports the objects that changed.
/// `outcome` is the text to print for each object, such as `image updated`.
async fn edit_and_update_objects(
    session: &Session,
    common: &CommonSetArgs,
    targets: &[String],
    outcome: &str,
    edit: impl Fn(&mut Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&common.write)?;
    let mut failures = Failures::default();
    let source = ObjectSource::from_local_flag(common.local);
    for found in target::find_objects(session, targets, &common.select, source).await? {
        let mut after = found.object.clone();
        if let Err(error) = edit(&mut after) {
            let is_partly_changed =
                error.is::<simple::MissingContainers>() && after != found.object;
            failures.add(error.context(found.type_and_name()));
            if !is_partly_changed {
                continue;
            }
        }
        if after == found.object && !report.prints_objects() {
            continue;
        }
        let sent = if common.local {
            Ok(after)
        } else {
            update(session, &common.write, "set", &found, &after).await
        };
        match sent {
            Ok(object) => report.print_result(&found.kind, object, outcome)?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

/// Returns the pod spec inside a pod, a workload or a CronJob.
fn pod_spec_mut(object: &mut Value) -> anyhow::Result<&mut Value> {
    let paths = ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/spec"];
    let path = paths
        .into_iter()
        .find(|path| object.pointer(path).is_some_and(|spec| spec["containers"].is_array()));
    let path = path.context("the object has no pod template")?;
    object.pointer_mut(path).context("the object has no pod template")
}

/// Returns whether `name` matches `pattern`, in which each `*` matches any text.
fn matches_wildcard_pattern(pattern: &str, name: &str) -> bool {
    let Some((start, after_first_star)) = pattern.split_once('*') else { return name == pattern };
    let (middle, end) = after_first_star.rsplit_once('*').unwrap_or(("", after_first_star));
    let Some(inner) = name.strip_prefix(start).and_then(|name| name.strip_suffix(end)) else {
        return false;
    };
    // The parts between the stars must occur in this order.
    let mut unmatched = inner;
    for part in middle.split('*') {
        let Some((_, after_part)) = unmatched.split_once(part) else { return false };
        unmatched = after_part;
    }
    true
}

/// Returns the containers and init containers whose names match the wildcard `pattern`.
fn matching_containers<'a>(
    spec: &'a mut Value,
    pattern: &'a str,
) -> impl Iterator<Item = &'a mut Value> {
    let fields = spec.as_object_mut().into_iter().flatten();
    let lists = fields.filter(|(key, _)| *key == "containers" || *key == "initContainers");
    lists.filter_map(|(_, list)| list.as_array_mut()).flatten().filter(move |container| {
        container["name"].as_str().is_some_and(|name| matches_wildcard_pattern(pattern, name))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_star_stands_for_anything() {
        for pattern in ["my-db-1", "*", "my*", "*1", "my*1", "*db*", "m*-*-*", "**my-db-1**"] {
            assert!(super::matches_wildcard_pattern(pattern, "my-db-1"), "{pattern}");
        }
        for pattern in ["", "db", "*db", "db*", "*db*my*", "my-db*db-1", "*-*-*-*"] {
            assert!(!super::matches_wildcard_pattern(pattern, "my-db-1"), "{pattern}");
        }
    }
}
