//! Implements `label`, which sets and removes labels. `annotate` uses the same code for
//! annotations.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::WriteObjectArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, update};

/// The arguments of `skiffctl label`.
#[derive(Debug, Args)]
pub(crate) struct LabelArgs {
    #[command(flatten)]
    change: LabelOrAnnotateArgs,
}

/// The arguments that `label` and `annotate` share.
#[derive(Debug, Args)]
pub(crate) struct LabelOrAnnotateArgs {
    /// TYPE NAME… or TYPE/NAME…, then KEY=VALUE to set and KEY- to remove
    words: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Allow changing the value of a key that already exists
    #[arg(long)]
    overwrite: bool,
    /// Print the keys and values without saving any change
    #[arg(long)]
    list: bool,
    /// Change objects from files without contacting the server; -o prints the result
    #[arg(long)]
    local: bool,
    /// Change the object only if it has this resourceVersion
    #[arg(long, hide_short_help = true)]
    resource_version: Option<String>,
}

pub(crate) async fn run(session: &Session, args: LabelArgs) -> anyhow::Result<()> {
    update_labels_or_annotations(session, args.change, "label", "labels").await
}

/// Changes the labels or annotations of the selected objects. `field` is `labels` or `annotations`,
/// and `verb` is the name of the calling verb.
pub(crate) async fn update_labels_or_annotations(
    session: &Session,
    args: LabelOrAnnotateArgs,
    verb: &str,
    field: &str,
) -> anyhow::Result<()> {
    let (targets, changes) = split_targets_and_changes(&args.words)?;
    if changes.is_empty() && !args.list {
        let singular = field.trim_end_matches('s');
        bail!("at least one {singular} update is required, as KEY=VALUE or KEY-");
    }
    if args.list && args.write.output.is_some() {
        bail!("--list cannot be combined with --output; leave out one of them");
    }
    let report = ResultPrinter::new(&args.write)?;
    let mut failures = Failures::default();
    let source = ObjectSource::from_local_flag(args.local);
    let objects = target::find_objects(session, &targets, &args.select, source).await?;
    let version = target::check_resource_version_flag(args.resource_version.as_deref(), &objects)?;
    let several = objects.len() > 1 || args.select.has_selector_or_all();
    for mut found in objects {
        let changed = object_with_changes(&found.object, field, &changes, args.overwrite);
        let (mut after, done) = match changed {
            Ok(changed) => changed,
            Err(error) => {
                failures.add(error.context(found.type_and_name()));
                continue;
            }
        };
        if args.list {
            if several {
                println!(
                    "Listing {field} for {}.{}/{}:",
                    found.kind.kind,
                    found.kind.group,
                    found.name()
                );
            }
            let indent = if several { " " } else { "" };
            for (key, value) in after["metadata"][field].as_object().into_iter().flatten() {
                println!("{indent}{key}={}", value.as_str().unwrap_or_default());
            }
            continue;
        }
        if let Some(version) = version {
            // The server can check `--resource-version` only if the patch contains that version.
            // The patch contains only the fields that differ between `found.object` and `after`. So
            // clear the version in `found.object`, to make sure that the two differ.
            found.object.put(&["metadata", "resourceVersion"], Value::Null);
            after.put(&["metadata", "resourceVersion"], version);
        }
        let sent = if args.local {
            Ok(after)
        } else {
            update(session, &args.write, verb, &found, &after).await
        };
        match sent {
            Ok(object) => report.print_result(&found.kind, object, done)?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

/// A key and its new value. The value `None` removes the key.
type KeyChange = (String, Option<String>);

/// Splits the command's words into the objects to change, and the changes (`KEY=VALUE` or `KEY-`).
fn split_targets_and_changes(words: &[String]) -> anyhow::Result<(Vec<String>, Vec<KeyChange>)> {
    let is_change = |word: &String| word.contains('=') || word.ends_with('-');
    let start = words.iter().position(is_change).unwrap_or(words.len());
    let (targets, changes) = words.split_at(start);
    let changes = changes
        .iter()
        .map(|word| match word.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), Some(value.to_owned()))),
            _ => {
                let key =
                    word.strip_suffix('-').filter(|key| !key.is_empty() && !key.contains('='));
                let key = key.with_context(|| format!("{word:?} is neither KEY=VALUE nor KEY-"))?;
                Ok((key.to_owned(), None))
            }
        })
        .collect::<anyhow::Result<Vec<KeyChange>>>()?;
    for (index, (key, value)) in changes.iter().enumerate() {
        let is_set_and_removed = changes[..index]
            .iter()
            .any(|(other, before)| other == key && before.is_some() != value.is_some());
        if is_set_and_removed {
            bail!("can not both modify and remove {key:?} in the same command");
        }
    }
    Ok((targets.to_vec(), changes))
}

/// Returns a copy of the object with the changed labels or annotations, and the outcome to print,
/// such as `labeled`.
fn object_with_changes(
    object: &Value,
    field: &str,
    changes: &[KeyChange],
    overwrite: bool,
) -> anyhow::Result<(Value, &'static str)> {
    let before = object["metadata"][field].as_object().cloned().unwrap_or_default();
    let mut after = before.clone();
    for (key, value) in changes {
        match (value, before.get(key)) {
            (Some(value), Some(existing)) if !overwrite && *existing != **value => bail!(
                "'{key}' already has a value ({}), and --overwrite is false",
                existing.as_str().unwrap_or_default()
            ),
            (Some(value), _) => {
                after.insert(key.clone(), value.clone().into());
            }
            (None, Some(_)) => {
                after.remove(key);
            }
            (None, None) if field == "labels" => eprintln!("label {key:?} not found."),
            (None, None) => {}
        }
    }
    let done = if field == "annotations" {
        "annotated"
    } else if after == before {
        "not labeled"
    } else if changes.iter().all(|(_, value)| value.is_none()) {
        "unlabeled"
    } else {
        "labeled"
    };
    let mut changed = object.clone();
    // Keep the map even if it is now empty. A patch that removed the whole map would also remove
    // the keys that other clients have added in the meantime.
    if after != before {
        changed.put(&["metadata", field], after);
    }
    Ok((changed, done))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn changes_follow_the_objects() {
        let (targets, changes) = split_targets_and_changes(&words("pod a b=c d- e=")).unwrap();
        assert_eq!(targets, ["pod", "a"]);
        let expected = [("b", Some("c")), ("d", None), ("e", Some(""))]
            .map(|(key, value)| (key.to_owned(), value.map(str::to_owned)));
        assert_eq!(changes, expected);
        for line in ["pod a b=c d", "pod a =c", "pod a b=c b-"] {
            assert!(split_targets_and_changes(&words(line)).is_err(), "{line}");
        }
    }

    #[test]
    fn labels_are_overwritten_only_on_request() {
        let object = json!({"metadata": {"name": "a", "labels": {"x": "1"}}});
        let cases = [
            ("p y=2", false, Ok((json!({"x": "1", "y": "2"}), "labeled"))),
            ("p x=1", false, Ok((json!({"x": "1"}), "not labeled"))),
            ("p x=2", false, Err("'x' already has a value (1), and --overwrite is false")),
            ("p x=2", true, Ok((json!({"x": "2"}), "labeled"))),
            ("p x-", false, Ok((json!({}), "unlabeled"))),
            ("p z-", false, Ok((json!({"x": "1"}), "not labeled"))),
        ];
        for (line, overwrite, expected) in cases {
            let (_, changes) = split_targets_and_changes(&words(line)).unwrap();
            let changed = object_with_changes(&object, "labels", &changes, overwrite);
            let changed =
                changed.map(|(object, done)| (object["metadata"]["labels"].clone(), done));
            assert_eq!(
                changed.map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{line}"
            );
        }
    }
}
