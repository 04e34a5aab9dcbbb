//! The smaller subcommands of `set`: `set image`, `set selector` and `set subject`.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Map, Value, json};
use skiff_api::untyped::Place as _;

use super::super::create::build_subjects;
use super::{CommonSetArgs, edit_and_update_objects, matching_containers, pod_spec_mut};
use crate::skiffctl::shared::connect::Session;

/// The error for container names that a workload does not have. The images of the workload's other
/// containers are still updated.
#[derive(Debug, thiserror::Error)]
#[error("unable to find container named {}", .0.join(", "))]
pub(super) struct MissingContainers(Vec<String>);

/// Parses `CONTAINER=IMAGE` words.
pub(super) fn parse_image_assignments(words: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    if words.is_empty() {
        bail!("no image was given; specify the image as CONTAINER=IMAGE");
    }
    let pair = |word: &String| {
        let (container, image) =
            word.split_once('=').context("an image must be given as CONTAINER=IMAGE")?;
        if container.contains('*') && (container != "*" || words.len() > 1) {
            bail!(
                "cannot use * in {word:?}: name each container, or select all containers with a \
                 single *=IMAGE"
            );
        }
        Ok((container.to_owned(), image.to_owned()))
    };
    words.iter().map(pair).collect()
}

pub(super) fn set_images(object: &mut Value, images: &[(String, String)]) -> anyhow::Result<()> {
    let spec = pod_spec_mut(object)?;
    let mut missing = Vec::new();
    for (container, image) in images {
        let mut found = false;
        for existing in matching_containers(spec, container) {
            existing.put(&["image"], image.clone());
            found = true;
        }
        if !found {
            missing.push(format!("{container:?}"));
        }
    }
    if !missing.is_empty() {
        bail!(MissingContainers(missing));
    }
    Ok(())
}

/// Parses a selector of the form `key=value,…` into labels.
pub(super) fn parse_selector_labels(words: &[String]) -> anyhow::Result<Map<String, Value>> {
    let mut labels = Map::new();
    for term in words.iter().flat_map(|word| word.split(',')) {
        let (key, value) = term
            .split_once("==")
            .or(term.split_once('='))
            .with_context(|| format!("{term:?} is not in the form KEY=VALUE"))?;
        labels.insert(key.to_owned(), value.into());
    }
    if labels.is_empty() {
        bail!("one selector is required, as KEY=VALUE");
    }
    Ok(labels)
}

pub(super) fn set_selector(object: &mut Value, labels: &Map<String, Value>) -> anyhow::Result<()> {
    if object["kind"] != "Service" {
        bail!("setting a selector is only supported for Services");
    }
    object.put(&["spec", "selector"], labels.clone());
    Ok(())
}

/// The arguments of `skiffctl set subject`.
#[derive(Debug, Args)]
pub(super) struct SubjectArgs {
    #[command(flatten)]
    common: CommonSetArgs,
    /// Users to add to the binding; you can also write --user
    #[arg(long, value_name = "USER")]
    subject_user: Vec<String>,
    /// Groups to add to the binding
    #[arg(long)]
    group: Vec<String>,
    /// ServiceAccounts to add, as NAMESPACE:NAME
    #[arg(long = "serviceaccount", value_delimiter = ',')]
    account: Vec<String>,
}

pub(super) async fn run(session: &Session, args: SubjectArgs) -> anyhow::Result<()> {
    let added = build_subjects(&args.subject_user, &args.group, &args.account)?;
    if added.is_empty() {
        bail!("you must specify at least one value of user, group or serviceaccount");
    }
    edit_and_update_objects(
        session,
        &args.common,
        &args.common.words,
        "subjects updated",
        |object| add_subjects(object, &added),
    )
    .await
}

fn add_subjects(object: &mut Value, added: &[Value]) -> anyhow::Result<()> {
    if !object["roleRef"].is_object() {
        bail!("setting subjects is only supported for RoleBindings and ClusterRoleBindings");
    }
    let mut subjects = object["subjects"].as_array().cloned().unwrap_or_default();
    for subject in added {
        let is_same_subject = |known: &Value| {
            ["kind", "name", "namespace"].iter().all(|field| known[*field] == subject[*field])
        };
        if !subjects.iter().any(is_same_subject) {
            subjects.push(subject.clone());
        }
    }
    object.put(&["subjects"], json!(subjects));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_set_by_container() {
        let pod = json!({"spec": {"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "y:1"}], "initContainers": [{"name": "i", "image": "z:1"}]}});
        let set = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            let mut object = json!({"spec": {"template": pod}});
            let set =
                parse_image_assignments(&words).and_then(|images| set_images(&mut object, &images));
            let images = |list: &str| {
                let list = object["spec"]["template"]["spec"][list].as_array().unwrap().clone();
                list.iter()
                    .map(|container| container["image"].as_str().unwrap().to_owned())
                    .collect::<Vec<_>>()
            };
            set.map(|()| [images("containers"), images("initContainers")].concat().join(" "))
                .map_err(|error| error.to_string())
        };
        let cases = [
            (&["a=x:2"][..], Ok("x:2 y:1 z:1")),
            (&["i=z:2", "b=y:2"], Ok("x:1 y:2 z:2")),
            (&["*=n"], Ok("n n n")),
            (&["ghost=n"], Err("unable to find container named \"ghost\"")),
        ];
        for (words, expected) in cases {
            assert_eq!(set(words), expected.map(str::to_owned).map_err(str::to_owned), "{words:?}");
        }
    }

    #[test]
    fn subjects_are_added_once() {
        let added = build_subjects(&["jane".into()], &[], &["ns:sa".into()]).unwrap();
        let mut binding = json!({"roleRef": {}, "subjects": [{"kind": "User", "name": "jane"}]});
        add_subjects(&mut binding, &added).unwrap();
        assert_eq!(binding["subjects"].as_array().unwrap().len(), 2);
        assert!(add_subjects(&mut json!({}), &added).is_err());
    }
}
