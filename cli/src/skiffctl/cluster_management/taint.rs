//! The `taint` command sets and removes taints, which keep pods away from nodes.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::args::WriteObjectArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::Failures;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, update};

/// The valid effects of a taint.
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// The arguments of `skiffctl taint`.
#[derive(Debug, Args)]
pub(crate) struct TaintArgs {
    /// The nodes, as `node NAME…`, followed by the taints to set or remove
    ///
    /// To set a taint, write KEY=VALUE:EFFECT or KEY:EFFECT. To remove a taint, end it with a minus
    /// sign, as in KEY:EFFECT- or KEY-.
    #[arg(required = true)]
    words: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Allow changes to taints that already exist
    #[arg(long)]
    overwrite: bool,
}

/// The taints to set on a node, and the taints to remove from it.
#[derive(Debug, Default, PartialEq)]
struct TaintChanges {
    set: Vec<Value>,
    /// The key and the effect of each taint to remove. If the effect is `None`, all taints with
    /// that key are removed.
    removed: Vec<(String, Option<String>)>,
}

pub(crate) async fn run(session: &Session, args: TaintArgs) -> anyhow::Result<()> {
    let is_taint = |word: &String| word.ends_with('-') || word.contains(':') || word.contains('=');
    let first_taint = args.words.iter().position(is_taint).unwrap_or(args.words.len());
    let changes = parse_taint_changes(&args.words[first_taint..])?;
    let report = ResultPrinter::new(&args.write)?;
    let mut failures = Failures::default();
    for found in target::find_objects(
        session,
        &args.words[..first_taint],
        &args.select,
        ObjectSource::Server,
    )
    .await?
    {
        if found.kind.kind != "Node" {
            bail!("invalid resource type {}, only node is supported", found.kind.plural);
        }
        let sent = match plan_node_taints(&found.object, &changes, args.overwrite) {
            Ok((after, outcome)) => update(session, &args.write, "taint", &found, &after)
                .await
                .map(|node| (node, outcome)),
            Err(error) => Err(error),
        };
        match sent {
            Ok((node, outcome)) => report.print_result(&found.kind, node, outcome)?,
            Err(error) => failures.add(error),
        }
    }
    failures.into_result()
}

fn parse_taint_changes(words: &[String]) -> anyhow::Result<TaintChanges> {
    let mut changes = TaintChanges::default();
    for word in words {
        let invalid_taint_message = || {
            format!(
                "{word:?} is neither KEY[=VALUE]:EFFECT nor KEY[:EFFECT]-; the first form sets a \
                 taint, and the second removes it"
            )
        };
        let (taint, effect) = match word.trim_end_matches('-').split_once(':') {
            Some((taint, effect)) => (taint, Some(effect)),
            None => (word.trim_end_matches('-'), None),
        };
        if let Some(effect) = effect.filter(|effect| !EFFECTS.contains(effect)) {
            bail!("invalid taint effect: {effect}; use {}", EFFECTS.join(", "));
        }
        let (key, value) = taint.split_once('=').unwrap_or((taint, ""));
        if key.is_empty() || (effect.is_none() && taint.contains('=')) {
            bail!(invalid_taint_message());
        }
        if word.ends_with('-') {
            changes.removed.push((key.to_owned(), effect.map(str::to_owned)));
        } else {
            let mut taint =
                json!({"key": key, "effect": effect.with_context(invalid_taint_message)?});
            if !value.is_empty() {
                taint.put(&["value"], value);
            }
            changes.set.push(taint);
        }
    }
    for (key, effect) in &changes.removed {
        if changes.set.iter().any(|taint| has_key_and_effect(taint, key, effect.as_deref())) {
            bail!("the taint {key:?} is both set and removed; to change it, use --overwrite");
        }
    }
    if changes == TaintChanges::default() {
        bail!("at least one taint update is required, as KEY=VALUE:EFFECT or KEY-");
    }
    Ok(changes)
}

fn has_key_and_effect(taint: &Value, key: &str, effect: Option<&str>) -> bool {
    taint["key"] == key && effect.is_none_or(|effect| taint["effect"] == effect)
}

/// Applies the changes to a copy of the node. Returns the copy and the outcome to print: `tainted`,
/// `untainted` or `modified`.
fn plan_node_taints(
    node: &Value,
    changes: &TaintChanges,
    overwrite: bool,
) -> anyhow::Result<(Value, &'static str)> {
    let name = text(&node["metadata"]["name"]);
    let mut taints = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
    for (key, effect) in &changes.removed {
        let before = taints.len();
        taints.retain(|taint| !has_key_and_effect(taint, key, effect.as_deref()));
        if taints.len() == before {
            bail!("taint {key:?} not found on node {name}");
        }
    }
    for desired in &changes.set {
        let is_same_taint =
            |taint: &Value| taint["key"] == desired["key"] && taint["effect"] == desired["effect"];
        if let Some(existing) = taints.iter().position(is_same_taint) {
            if !overwrite {
                bail!(
                    "node {name} already has {} taint(s) with same effect(s) and --overwrite is \
                     false",
                    text(&desired["key"])
                );
            }
            taints.remove(existing);
        }
        taints.push(desired.clone());
    }
    let sets_and_removes = !changes.set.is_empty() && !changes.removed.is_empty();
    let outcome = if sets_and_removes || overwrite {
        "modified"
    } else if changes.set.is_empty() {
        "untainted"
    } else {
        "tainted"
    };
    let mut after = node.clone();
    after.put(&["spec", "taints"], taints);
    Ok((after, outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taints_are_set_and_removed() {
        let node = json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}});
        let a = json!({"key": "a", "effect": "NoSchedule"});
        let b = json!({"key": "b", "value": "1", "effect": "NoExecute"});
        let cases = [
            ("b=1:NoExecute", false, Some((vec![a.clone(), b.clone()], "tainted"))),
            ("a:NoSchedule-", false, Some((vec![], "untainted"))),
            ("a-", false, Some((vec![], "untainted"))),
            ("a:NoExecute-", false, None),
            ("a:NoSchedule", false, None),
            ("a:NoSchedule", true, Some((vec![a], "modified"))),
            ("a- b=1:NoExecute", false, Some((vec![b], "modified"))),
            ("a:Sometimes", false, None),
            ("a=b", false, None),
        ];
        for (line, overwrite, expected) in cases {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let planned = parse_taint_changes(&words)
                .and_then(|changes| plan_node_taints(&node, &changes, overwrite));
            let planned = planned.ok().map(|(node, outcome)| {
                (node["spec"]["taints"].as_array().unwrap().clone(), outcome)
            });
            assert_eq!(planned, expected, "{line}");
        }
    }
}
