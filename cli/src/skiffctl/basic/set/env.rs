//! The `set env` command sets and removes environment variables of containers.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};

use super::{CommonSetArgs, edit_and_update_objects, matching_containers, pod_spec_mut};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::remove_field;

/// The arguments of `skiffctl set env`.
#[derive(Debug, Args)]
pub(super) struct EnvArgs {
    #[command(flatten)]
    common: CommonSetArgs,
    /// Change only containers with this name; `*` matches any text
    #[arg(short, long, default_value = "*")]
    containers: String,
    /// Set another variable, as NAME=VALUE; `-` reads variables from standard input
    #[arg(short, long)]
    env: Vec<String>,
    /// Set a variable for each key of a ConfigMap or Secret, as TYPE/NAME
    #[arg(long, value_name = "TYPE/NAME")]
    from: Option<String>,
    /// With --from: use only these keys
    #[arg(long, value_delimiter = ',', requires = "from")]
    keys: Vec<String>,
    /// With --from: add this prefix to the names of the variables
    #[arg(long, requires = "from")]
    prefix: Option<String>,
    /// Allow changes to existing variables; with --overwrite=false, such a change is an error
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide_possible_values = true)]
    overwrite: bool,
    /// List the variables instead of updating the objects
    #[arg(long)]
    list: bool,
}

/// The environment variables to set, and the names of the variables to remove.
#[derive(Debug, Default, PartialEq)]
struct EnvChanges {
    set: Vec<Value>,
    removed: Vec<String>,
}

pub(super) async fn run(session: &Session, args: EnvArgs) -> anyhow::Result<()> {
    let is_change = |word: &String| word.contains('=') || word.ends_with('-');
    let (words, targets): (Vec<String>, Vec<String>) =
        args.common.words.iter().cloned().partition(is_change);
    let mut changes = parse_env_changes(&words, &args.env)?;
    if let Some(from) = &args.from {
        changes.set.extend(variables_from_object_keys(session, &args, from).await?);
    }
    if args.list {
        return print_variables(session, &args, &targets, &changes).await;
    }
    if changes == EnvChanges::default() {
        bail!("at least one environment variable must be provided");
    }
    edit_and_update_objects(session, &args.common, &targets, "env updated", |object| {
        apply_env_changes(object, &args.containers, &changes, args.overwrite)
    })
    .await
}

/// Prints the environment variables as they would be after the changes. The objects are not
/// updated.
async fn print_variables(
    session: &Session,
    args: &EnvArgs,
    targets: &[String],
    changes: &EnvChanges,
) -> anyhow::Result<()> {
    if args.common.write.output.is_some() {
        bail!("--list and --output cannot be combined; remove one of these flags");
    }
    let source = ObjectSource::from_local_flag(args.common.local);
    for mut found in target::find_objects(session, targets, &args.common.select, source).await? {
        if *changes != EnvChanges::default() {
            apply_env_changes(&mut found.object, &args.containers, changes, args.overwrite)?;
        }
        let kind = found.kind.kind.clone();
        let name = found.name().to_owned();
        for container in matching_containers(pod_spec_mut(&mut found.object)?, &args.containers) {
            println!("# {kind} {name}, container {}", text(&container["name"]));
            for variable in container["env"].as_array().into_iter().flatten() {
                let name = text(&variable["name"]);
                match variable.get("valueFrom") {
                    Some(from) => println!("# {name} from {from}"),
                    None => println!("{name}={}", text(&variable["value"])),
                }
            }
        }
    }
    Ok(())
}

fn parse_env_changes(words: &[String], env_flags: &[String]) -> anyhow::Result<EnvChanges> {
    let mut changes = EnvChanges::default();
    // The argument `-` means that standard input contains more changes, one on each line.
    let mut stdin_text = String::new();
    if env_flags.iter().chain(words).any(|word| word == "-") {
        stdin_text = crate::skiffctl::shared::manifest::read("-".as_ref())?;
    }
    let from_arguments =
        words.iter().chain(env_flags).map(String::as_str).filter(|word| *word != "-");
    let from_stdin = stdin_text
        .lines()
        .map(str::trim_start)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    for word in from_arguments.chain(from_stdin) {
        match (word.split_once('='), word.strip_suffix('-')) {
            (Some((name, value)), _) if !name.is_empty() => {
                changes.set.push(json!({"name": name, "value": value}));
            }
            (None, Some(name)) => changes.removed.push(name.to_owned()),
            _ => bail!(
                "{word:?} is neither NAME=VALUE nor NAME-; the first form sets a variable, and \
                 the second removes it"
            ),
        }
    }
    let is_set = |name: &&String| changes.set.iter().any(|set| set["name"] == **name);
    if let Some(name) = changes.removed.iter().find(is_set) {
        bail!("the variable {name} is both set and removed; leave out one of the two changes");
    }
    Ok(changes)
}

/// Builds an environment variable for each selected key of the ConfigMap or Secret in `--from`.
/// Each variable refers to its key with `valueFrom`.
async fn variables_from_object_keys(
    session: &Session,
    args: &EnvArgs,
    from: &str,
) -> anyhow::Result<Vec<Value>> {
    let (kind, name) = from.split_once('/').context("--from must be in the form TYPE/NAME")?;
    let kind = session.kinds().await?.find(kind)?;
    let reference = match kind.kind.as_str() {
        "ConfigMap" => "configMapKeyRef",
        "Secret" => "secretKeyRef",
        other => bail!("unsupported resource {other}; --from accepts only ConfigMaps and Secrets"),
    };
    let object = session.get(&kind.object_path(&session.namespace, name)).await?;
    let keys = object["data"].as_object().into_iter().flatten().map(|(key, _)| key);
    let wanted = keys.filter(|key| args.keys.is_empty() || args.keys.contains(key));
    let variable = |key: &String| {
        let normalized_key = key.to_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let variable_name =
            format!("{}{normalized_key}", args.prefix.as_deref().unwrap_or_default());
        json!({"name": variable_name, "valueFrom": {reference: {"name": name, "key": key}}})
    };
    Ok(wanted.map(variable).collect())
}

fn apply_env_changes(
    object: &mut Value,
    pattern: &str,
    changes: &EnvChanges,
    overwrite: bool,
) -> anyhow::Result<()> {
    let mut found = false;
    for container in matching_containers(pod_spec_mut(object)?, pattern) {
        found = true;
        let mut variables = container["env"].as_array().cloned().unwrap_or_default();
        for desired in &changes.set {
            if variables.iter().all(|variable| variable["name"] != desired["name"]) {
                variables.push(desired.clone());
            }
            // A container may define the same variable twice, and then the last definition takes
            // effect. Therefore update every definition.
            for existing in variables.iter_mut().filter(|known| known["name"] == desired["name"]) {
                if !overwrite && existing != desired {
                    bail!("{} already has a value, and --overwrite is false", existing["name"]);
                }
                *existing = desired.clone();
            }
        }
        variables.retain(|variable| !changes.removed.iter().any(|name| variable["name"] == **name));
        if variables.is_empty() {
            remove_field(container, "env");
        } else {
            container.put(&["env"], variables);
        }
    }
    if !found {
        bail!("no container matches {pattern:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_set_and_removed() {
        let pod = json!({"spec": {"containers": [{"name": "a", "env": [{"name": "X", "value": "1"}]}, {"name": "b"}]}});
        let cases = [
            (
                "*",
                "Y=2",
                true,
                Some((
                    json!([{"name": "X", "value": "1"}, {"name": "Y", "value": "2"}]),
                    json!([{"name": "Y", "value": "2"}]),
                )),
            ),
            ("a", "X=2", true, Some((json!([{"name": "X", "value": "2"}]), json!(null)))),
            ("a", "X=2", false, None),
            ("*", "X-", true, Some((json!(null), json!(null)))),
            ("ghost", "X=2", true, None),
        ];
        for (pattern, word, overwrite, expected) in cases {
            let mut object = pod.clone();
            let changes = parse_env_changes(&[word.to_owned()], &[]).unwrap();
            let edited =
                apply_env_changes(&mut object, pattern, &changes, overwrite).ok().map(|()| {
                    let env = |index: usize| object["spec"]["containers"][index]["env"].clone();
                    (env(0), env(1))
                });
            assert_eq!(edited, expected, "{pattern} {word}");
        }
        assert!(parse_env_changes(&["=x".into()], &[]).is_err());
    }
}
