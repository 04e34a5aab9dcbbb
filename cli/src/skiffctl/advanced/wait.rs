//! The `wait` command waits until objects meet a condition. Other commands also use this module to
//! wait for objects.
//!
//! The waits use watches. They poll only if the user is not allowed to watch, or if the connection
//! to the server was lost.

use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Args;
use futures::stream::FuturesUnordered;
use futures::{AsyncBufReadExt, TryStreamExt};
use serde_json::Value;
use skiff_api::jsonpath::Template;

use crate::skiffctl::additions::paused;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::errors::{
    Failures, api_status_of, is_forbidden_or_unsupported, is_not_found,
};
use crate::skiffctl::shared::output::{AsList, Format};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::{duration, target};

/// The time that the server gets to respond when `--timeout=0` checks the condition only once.
const SINGLE_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between two reads of an object that cannot be watched. It is also the delay before the
/// next attempt to reach a server after a watch has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `skiffctl wait`.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// The objects to wait for, as TYPE NAME…, TYPE/NAME… or TYPE
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    /// What to wait for: create, delete, condition=NAME[=VALUE] or jsonpath='{PATH}'[=VALUE]
    #[arg(long = "for", required = true, value_name = "CONDITION")]
    condition: Vec<String>,
    /// Maximum time to wait; 0 checks only once, and a negative time waits for a week
    #[arg(long, default_value = "30s", allow_hyphen_values = true)]
    timeout: String,
    /// Output format: json, yaml, name, …
    #[arg(short, long)]
    output: Option<String>,
}

/// The state to wait for, as given with `--for`.
#[derive(Debug, PartialEq)]
enum WaitGoal {
    Create,
    Delete,
    /// Wait for a status condition. Contains the condition's type and its expected status, both in
    /// lower case.
    Condition(String, String),
    /// Wait until the field at a JSONPath has the expected value. If the expected value is `None`,
    /// the field only has to exist.
    Path(Template, Option<String>),
}

/// An object to wait for. It may not exist yet.
struct AwaitedObject {
    kind: Kind,
    namespace: String,
    name: String,
    uid: Option<String>,
}

pub(crate) async fn run(session: &Session, args: WaitArgs) -> anyhow::Result<()> {
    let goals = args
        .condition
        .iter()
        .map(|text| parse_wait_goal(text))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let limit = duration::parse_timeout(&args.timeout)?;
    let format = args.output.as_deref().map(Format::parse).transpose()?;
    let checks_once = limit.is_zero();
    let limit = if checks_once { SINGLE_CHECK_TIMEOUT } else { limit };
    let deadline = skiff_util::clock::after(tokio::time::Instant::now(), limit);
    if goals.contains(&WaitGoal::Create) && !checks_once {
        let created = tokio::time::timeout_at(deadline, wait_for_first_match(session, &args)).await;
        created.map_err(|_| anyhow!("timed out waiting for a matching object"))??;
    }
    let objects = find_awaited_objects(session, &args, &goals).await?;
    if objects.is_empty() {
        if goals.contains(&WaitGoal::Delete) {
            return Ok(());
        }
        paused::print_notice_once_if_cluster_paused(session).await;
        bail!("no matching resources found");
    }
    let waits = objects.iter().map(|object| async {
        for goal in &goals {
            let waiting = wait_until_object_meets_condition(session, object, goal, checks_once);
            let reached = tokio::time::timeout_at(deadline, waiting).await;
            let timeout_error = || {
                anyhow!(
                    "timed out waiting for the condition on {}/{}",
                    object.kind.plural,
                    object.name
                )
            };
            match reached {
                Ok(Ok(Some(live_object))) => match &format {
                    Some(format) => format
                        .print(vec![(object.kind.clone(), live_object)], AsList::UnlessSingle)?,
                    None => println!("{} condition met", object.kind.type_and_name(&object.name)),
                },
                Ok(Ok(None)) | Err(_) => return Err(timeout_error()),
                Ok(Err(error)) => return Err(error),
            }
        }
        Ok(())
    });
    let mut failures = Failures::default();
    let results: Vec<anyhow::Result<()>> = futures::future::join_all(waits).await;
    results.into_iter().filter_map(Result::err).for_each(|error| failures.add(error));
    failures.into_result()
}

/// Waits until at least one object matches the selectors or `--all`. Returns immediately if the
/// objects are specified by name or in files.
async fn wait_for_first_match(session: &Session, args: &WaitArgs) -> anyhow::Result<()> {
    if args.select.has_files() || !args.select.has_selector_or_all() {
        return Ok(());
    }
    let targets = args.select.select_all_if_no_name_given().targets(session, &args.targets).await?;
    let paths = targets.iter().map(|target| args.select.list_path(&target.kind, &target.namespace));
    let mut waits: FuturesUnordered<_> = paths
        .map(|path| watch_collection_until(session, path, |object| object.map(|_| ())))
        .collect();
    waits.try_next().await.map(drop)
}

fn parse_wait_goal(text: &str) -> anyhow::Result<WaitGoal> {
    let lower = text.to_lowercase();
    if lower == "delete" || lower == "create" {
        return Ok(if lower == "delete" { WaitGoal::Delete } else { WaitGoal::Create });
    }
    if let Some(condition) = lower.strip_prefix("condition=") {
        let (name, value) = condition.split_once('=').unwrap_or((condition, "true"));
        return Ok(WaitGoal::Condition(name.to_owned(), value.to_owned()));
    }
    if let Some(path) = text.strip_prefix("jsonpath=") {
        // Split at the first `=` outside brackets, because a JSONPath filter in brackets may
        // contain `=` too.
        let mut bracket_depth = 0;
        let path_and_value = path.split_once(|character: char| {
            bracket_depth += i32::from(character == '[') - i32::from(character == ']');
            character == '=' && bracket_depth == 0
        });
        let (path, value) = match path_and_value {
            Some((path, value)) => (path, Some(value.trim_matches(['"', '\'']).to_owned())),
            None => (path, None),
        };
        // In `--for=jsonpath=PATH=VALUE`, only a single `=` may separate the path from the value.
        // Reject comparisons such as `!=`, `>=` or `==`.
        let has_invalid_path =
            path.ends_with(['!', '<', '>', ' ']) || path.contains('}') != path.ends_with('}');
        let has_invalid_value =
            value.as_ref().is_some_and(|value| value.is_empty() || value.starts_with('='));
        if has_invalid_path || has_invalid_value {
            bail!("{text:?} is neither jsonpath='{{PATH}}' nor jsonpath='{{PATH}}'=VALUE");
        }
        return Ok(WaitGoal::Path(Template::parse_path(path)?, value));
    }
    bail!(
        "unrecognized condition: {text:?}; use create, delete, condition=NAME or \
         jsonpath='{{PATH}}'=VALUE"
    )
}

async fn find_awaited_objects(
    session: &Session,
    args: &WaitArgs,
    goals: &[WaitGoal],
) -> anyhow::Result<Vec<AwaitedObject>> {
    let awaited = |found: target::FoundObject| AwaitedObject {
        uid: found.object["metadata"]["uid"].as_str().map(str::to_owned),
        name: found.name().to_owned(),
        namespace: found.namespace,
        kind: found.kind,
    };
    // With `--for=create` or `--for=delete`, it is not an error if a named object does not exist.
    let may_be_missing = goals.contains(&WaitGoal::Create) || goals.contains(&WaitGoal::Delete);
    let mut objects = Vec::new();
    let select = args.select.select_all_if_no_name_given().match_selector_against_manifests();
    for target::Target { kind, namespace, name } in select.targets(session, &args.targets).await? {
        let Some(name) = name else {
            let listed =
                target::list_objects_matching_selectors(session, &kind, &namespace, &select)
                    .await?;
            objects.extend(listed.into_iter().map(awaited));
            continue;
        };
        if select.has_files() && !goals.contains(&WaitGoal::Delete) {
            objects.push(AwaitedObject { kind, namespace, name, uid: None });
            continue;
        }
        match session.get(&kind.object_path(&namespace, &name)).await {
            Ok(object) => objects.push(awaited(target::FoundObject { kind, namespace, object })),
            Err(error) if may_be_missing && is_not_found(&error) => {
                if !goals.contains(&WaitGoal::Delete) {
                    objects.push(AwaitedObject { kind, namespace, name, uid: None });
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(objects)
}

/// Waits until the object reaches the goal. Returns the object, or JSON `null` if the goal is its
/// deletion.
///
/// If `checks_once` is set and the object has not reached the goal, returns `None` without waiting.
async fn wait_until_object_meets_condition(
    session: &Session,
    object: &AwaitedObject,
    goal: &WaitGoal,
    checks_once: bool,
) -> anyhow::Result<Option<Value>> {
    let result_if_reached = |live_object: Option<&Value>| -> Option<anyhow::Result<Value>> {
        // An object with another UID is a new object that has the same name.
        let has_same_uid = |live_object: &&Value| match &object.uid {
            Some(uid) => live_object["metadata"]["uid"] == **uid,
            None => true,
        };
        if matches!(goal, WaitGoal::Delete) {
            let is_deleted = live_object.filter(has_same_uid).is_none();
            return is_deleted.then_some(Ok(Value::Null));
        }
        let live_object = live_object?;
        match meets_goal(live_object, goal) {
            Ok(true) => Some(Ok(live_object.clone())),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    };
    let result_if_done = |live_object: Option<&Value>| match result_if_reached(live_object) {
        None if checks_once => Some(Ok(None)),
        result => result.map(|reached| reached.map(Some)),
    };
    let AwaitedObject { kind, namespace, name, .. } = object;
    let reached = watch_object_until(session, kind, namespace, name, result_if_done).await??;
    if reached.is_none() {
        paused::print_notice_once_if_cluster_paused(session).await;
    }
    Ok(reached)
}

/// Watches one object until `decide` returns a value, and returns that value. `decide` receives
/// each state of the object, or `None` while the object does not exist.
pub(crate) async fn watch_object_until<T>(
    session: &Session,
    kind: &Kind,
    namespace: &str,
    name: &str,
    decide: impl FnMut(Option<&Value>) -> Option<T>,
) -> anyhow::Result<T> {
    let field = percent_encode(&format!("metadata.name={name}"));
    let path = format!("{}?fieldSelector={field}", kind.path(Some(namespace)));
    watch_collection_until(session, path, decide).await
}

/// Lists and then watches the collection at `path` until `decide` returns a value, and returns that
/// value. After the first list has succeeded, transient errors are retried, so the server may
/// restart during the wait.
async fn watch_collection_until<T>(
    session: &Session,
    path: String,
    mut decide: impl FnMut(Option<&Value>) -> Option<T>,
) -> anyhow::Result<T> {
    let is_transient = |error: &anyhow::Error| {
        api_status_of(error).is_none_or(|status| matches!(status.code, 410 | 429 | 500..))
    };
    let mut is_first = true;
    loop {
        if !is_first {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let list = match session.get(&path).await {
            Err(error) if !is_first && is_transient(&error) => continue,
            list => list?,
        };
        is_first = false;
        let version = list["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
        if let Some(decided) = decide(target::into_list_items(list).first()) {
            return Ok(decided);
        }
        paused::print_notice_once_if_cluster_paused(session).await;
        let mut lines = match session.watch(&path, &version, "application/json").await {
            Err(error) if is_transient(&error) => continue,
            stream => stream?.lines(),
        };
        while let Ok(Some(line)) = lines.try_next().await {
            let Ok(event) = serde_json::from_str::<Value>(&line) else { break };
            let decided = match event["type"].as_str() {
                Some("DELETED") => decide(None),
                // The watch's revision is too old; list again.
                Some("ERROR") => break,
                Some("BOOKMARK") => None,
                _ => decide(Some(&event["object"])),
            };
            if let Some(decided) = decided {
                return Ok(decided);
            }
        }
    }
}

/// Waits until the workload or Service `type_and_name` (TYPE/NAME) has at least one pod. If the
/// time `limit` passes first, returns without an error.
pub(crate) async fn wait_for_first_pod(
    session: &Session,
    type_and_name: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    let Some((kind, name)) = type_and_name.split_once('/') else { return Ok(()) };
    let kinds = session.kinds().await?;
    let owner = session.get(&kinds.find(kind)?.object_path(&session.namespace, name)).await?;
    let Some(selector) = target::selector_of(&owner) else { return Ok(()) };
    let path = kinds.find("pods")?.selector_path(&session.namespace, &selector);
    let first_pod = watch_collection_until(session, path, |pod| pod.map(|_| ()));
    tokio::time::timeout(limit, first_pod).await.unwrap_or(Ok(()))
}

/// Waits until an object is removed. If an object has the same name but not the given `uid`, it is
/// a new object, so the old object counts as removed.
pub(crate) async fn wait_until_object_deleted(
    session: &Session,
    kind: &Kind,
    namespace: &str,
    name: &str,
    uid: Option<&str>,
) -> anyhow::Result<()> {
    let gone = |object: Option<&Value>| match (object, uid) {
        (None, _) => Some(()),
        (Some(object), Some(uid)) => (object["metadata"]["uid"] != uid).then_some(()),
        _ => None,
    };
    match watch_object_until(session, kind, namespace, name, gone).await {
        // Fall back to polling if watching is not allowed, or if the resource no longer exists
        // because its CRD was deleted.
        Err(error) if is_forbidden_or_unsupported(&error) || is_not_found(&error) => {}
        watched => return watched,
    }
    loop {
        match session.get(&kind.object_path(namespace, name)).await {
            Ok(object) if gone(Some(&object)).is_none() => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => return Ok(()),
        }
    }
}

fn meets_goal(object: &Value, goal: &WaitGoal) -> anyhow::Result<bool> {
    Ok(match goal {
        WaitGoal::Create => true,
        WaitGoal::Delete => false,
        WaitGoal::Condition(name, value) => {
            let lower_case = |value: &Value| value.as_str().unwrap_or_default().to_lowercase();
            let generation = object["metadata"]["generation"].as_i64();
            // Ignore a condition from an earlier generation of the object, because it may not be
            // true for the current spec.
            let is_outdated = |condition: &Value| {
                let observed_generation = condition["observedGeneration"]
                    .as_i64()
                    .or(object["status"]["observedGeneration"].as_i64());
                match (observed_generation, generation) {
                    (Some(observed), Some(current)) => observed < current,
                    _ => false,
                }
            };
            let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|condition| {
                lower_case(&condition["type"]) == *name
                    && lower_case(&condition["status"]) == *value
                    && !is_outdated(condition)
            })
        }
        WaitGoal::Path(path, value) => match (path.all(object).as_slice(), value) {
            ([], _) => false,
            ([_], None) => true,
            ([Value::Array(_) | Value::Object(_)], _) | ([_, _, ..], _) => {
                bail!(
                    "the jsonpath matches more than one value; change it so that it selects a \
                     single value"
                )
            }
            ([found], Some(value)) => {
                crate::skiffctl::shared::output::cell_text(found).trim() == value.trim()
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn goals_are_recognized() {
        let object = json!({"metadata": {"generation": 2}, "status": {"phase": "Running", "observedGeneration": 2,
            "conditions": [{"type": "Ready", "status": "True"}, {"type": "Old", "status": "True", "observedGeneration": 1}],
            "parts": [{"id": "a", "n": 1}]}});
        let cases = [
            ("condition=Ready", true),
            ("condition=ready=True", true),
            ("condition=Ready=False", false),
            ("condition=Old", false),
            ("condition=Other", false),
            ("jsonpath={.status.phase}=Running", true),
            ("jsonpath='{.status.phase}'=Running", true),
            ("jsonpath=.status.phase=Pending", false),
            ("jsonpath={.status.phase}", true),
            ("jsonpath={.status.ip}", false),
            ("jsonpath={.status.parts[?(@.id==\"a\")].n}=1", true),
            ("jsonpath=.status.parts[?(@.id==\"a\")].n=1", true),
            ("create", true),
        ];
        for (text, expected) in cases {
            let goal = parse_wait_goal(&text.replace('\'', "")).unwrap();
            assert_eq!(meets_goal(&object, &goal).unwrap(), expected, "{text}");
        }
        for text in [
            "ready",
            "",
            "jsonpath={.a}=",
            "jsonpath={.a}!=b",
            "jsonpath={.a}>1",
            "jsonpath={.a}==b",
            "jsonpath={.a[",
        ] {
            assert!(parse_wait_goal(text).is_err(), "{text}");
        }
    }
}
