//! The `set resources` command sets the resource requests and limits of containers.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::Place as _;

use super::{CommonSetArgs, edit_and_update_objects, matching_containers, pod_spec_mut};
use crate::skiffctl::shared::connect::Session;

/// The arguments of `skiffctl set resources`.
#[derive(Debug, Args)]
pub(super) struct ResourcesArgs {
    #[command(flatten)]
    common: CommonSetArgs,
    /// Change only containers with this name; `*` matches any text
    #[arg(short, long, default_value = "*")]
    containers: String,
    /// Resource requests, such as cpu=100m,memory=64Mi; the amount 0 removes a request
    #[arg(long, value_delimiter = ',')]
    requests: Vec<String>,
    /// Resource limits, such as cpu=200m,memory=128Mi; the amount 0 removes a limit
    #[arg(long, value_delimiter = ',')]
    limits: Vec<String>,
}

pub(super) async fn run(session: &Session, args: ResourcesArgs) -> anyhow::Result<()> {
    if args.requests.is_empty() && args.limits.is_empty() {
        bail!(
            "you must specify an update to requests or limits (in the form of --requests/--limits)"
        );
    }
    let lists = [
        ("requests", parse_resource_amounts(&args.requests)?),
        ("limits", parse_resource_amounts(&args.limits)?),
    ];
    edit_and_update_objects(
        session,
        &args.common,
        &args.common.words,
        "resource requirements updated",
        |object| {
            let mut found = false;
            for container in matching_containers(pod_spec_mut(object)?, &args.containers) {
                found = true;
                for (list, amounts) in &lists {
                    set_resource_amounts(container, list, amounts);
                }
            }
            if found { Ok(()) } else { bail!("no container matches {:?}", args.containers) }
        },
    )
    .await
}

fn parse_resource_amounts(words: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let pair = |word: &String| {
        let (resource, amount) = word
            .split_once('=')
            .with_context(|| format!("{word:?} is not in the form RESOURCE=AMOUNT"))?;
        let parsed = amount.parse::<skiff_api::quantity::Quantity>();
        parsed.with_context(|| format!("invalid amount {amount:?} of {resource}"))?;
        Ok((resource.to_owned(), amount.to_owned()))
    };
    words.iter().map(pair).collect()
}

fn set_resource_amounts(container: &mut Value, list: &str, amounts: &[(String, String)]) {
    for (resource, amount) in amounts {
        if amount == "0" {
            let list = container.pointer_mut(&format!("/resources/{list}"));
            if let Some(list) = list.and_then(Value::as_object_mut) {
                list.remove(resource);
            }
        } else {
            container.put(&["resources", list, resource], amount.clone());
        }
    }
}
