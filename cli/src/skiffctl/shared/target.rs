//! Finds the objects that a command works on. The user can specify them as `TYPE NAME…`, as
//! `TYPE/NAME…`, as a `TYPE` with selectors, or with files.

use anyhow::{Context, bail};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::Value;
use skiff_api::conditions;
use skiff_api::untyped::{Place as _, text};

use super::connect::Session;
use super::discover::{Kind, percent_encode};
use super::request::check_name;
use super::select::SelectArgs;
use super::typed::items;

/// A reference to one object of a resource type, or to all selected objects of that type if `name`
/// is `None`.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: Option<String>,
}

/// An object that a command works on, together with its resource type and namespace.
#[derive(Debug, Clone)]
pub(crate) struct FoundObject {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) object: Value,
}

impl FoundObject {
    pub(crate) fn name(&self) -> &str {
        text(&self.object["metadata"]["name"])
    }

    pub(crate) fn path(&self) -> String {
        self.kind.object_path(&self.namespace, self.name())
    }

    /// Returns the URL path of `subresource`, or of the object itself if no subresource is given.
    pub(crate) fn subresource_path(&self, subresource: Option<&str>) -> String {
        match subresource.filter(|name| !name.is_empty()) {
            Some(name) => format!("{}/{}", self.path(), percent_encode(name)),
            None => self.path(),
        }
    }

    /// Returns the object's type and name in the form that `skiffctl` prints, such as
    /// `deployment.apps/web`.
    pub(crate) fn type_and_name(&self) -> String {
        self.kind.type_and_name(self.name())
    }
}

/// The place from which a command reads the objects that it works on.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ObjectSource {
    Server,
    /// The manifest files. The server is not contacted.
    Files,
}

impl ObjectSource {
    pub(crate) fn from_local_flag(local: bool) -> Self {
        if local { Self::Files } else { Self::Server }
    }
}

/// Finds the objects that the arguments, files or selectors specify, and reads them from `source`.
pub(crate) async fn find_objects(
    session: &Session,
    words: &[String],
    select: &SelectArgs,
    source: ObjectSource,
) -> anyhow::Result<Vec<FoundObject>> {
    let mut found = Vec::new();
    if source == ObjectSource::Files {
        for (Target { kind, namespace, .. }, manifest) in
            select.load_selected_manifests(session, words, source).await?
        {
            found.push(FoundObject { kind, namespace, object: manifest.object });
        }
        return Ok(found);
    }
    for Target { kind, namespace, name } in select.targets(session, words).await? {
        match name {
            Some(name) => {
                let object = session.get(&kind.object_path(&namespace, &name)).await?;
                found.push(FoundObject { kind, namespace, object });
            }
            None => found
                .extend(list_objects_matching_selectors(session, &kind, &namespace, select).await?),
        }
    }
    Ok(found)
}

/// Returns the value of `--resource-version`, or `None` if the value is empty. Fails if the flag is
/// set and several objects are selected, because a resource version belongs to one object.
pub(crate) fn check_resource_version_flag<'a>(
    version: Option<&'a str>,
    found: &[FoundObject],
) -> anyhow::Result<Option<&'a str>> {
    let version = version.filter(|version| !version.is_empty());
    if version.is_some() && found.len() > 1 {
        bail!("--resource-version is for a single object, but {} are selected", found.len());
    }
    Ok(version)
}

/// Lists the selected objects of a type.
pub(crate) async fn list_objects_matching_selectors(
    session: &Session,
    kind: &Kind,
    namespace: &str,
    select: &SelectArgs,
) -> anyhow::Result<Vec<FoundObject>> {
    let path = select.list_path(kind, namespace);
    let typed = |mut object: Value| {
        // The items of a typed list, such as a `PodList`, have no `apiVersion` and `kind`, so add
        // both fields.
        object.put(&["apiVersion"], kind.api_version());
        object.put(&["kind"], kind.kind.clone());
        let namespace = text(&object["metadata"]["namespace"]).to_owned();
        FoundObject { kind: kind.clone(), namespace, object }
    };
    Ok(into_list_items(session.get(&path).await?).into_iter().map(typed).collect())
}

/// Returns the namespace for an object from a file. Fails if the object specifies a different
/// namespace than `--namespace` does.
pub(crate) fn namespace_of(
    session: &Session,
    kind: &Kind,
    object: &Value,
) -> anyhow::Result<String> {
    let in_file = object["metadata"]["namespace"].as_str().filter(|name| !name.is_empty());
    match (in_file, session.global.given_namespace()) {
        (Some(in_file), Some(given)) if kind.namespaced && in_file != given => bail!(
            "the namespace from the provided object {in_file:?} does not match the namespace \
             {given:?}. You must pass '--namespace={in_file}' to perform this operation."
        ),
        (Some(in_file), _) => Ok(in_file.to_owned()),
        (None, _) => Ok(session.namespace.clone()),
    }
}

pub(crate) async fn parse_targets(
    session: &Session,
    words: &[String],
) -> anyhow::Result<Vec<Target>> {
    let kinds = session.kinds().await?;
    let target = |kind: &Kind, name: Option<&str>| {
        name.map(check_name).transpose()?;
        let namespace = session.namespace.clone();
        anyhow::Ok(Target { kind: kind.clone(), namespace, name: name.map(str::to_owned) })
    };
    if words.iter().any(|word| word.contains('/')) {
        return words
            .iter()
            .map(|word| {
                let (kind, name) = word.split_once('/').with_context(|| {
                    format!(
                        "{word:?} must have the form TYPE/NAME, because another argument has \
                         that form"
                    )
                })?;
                if name.is_empty() || name.contains('/') {
                    bail!("{word:?} must have the form TYPE/NAME");
                }
                target(kinds.find(kind)?, Some(name))
            })
            .collect();
    }
    let Some((types, names)) = words.split_first().filter(|(types, _)| !types.is_empty()) else {
        bail!("you must specify a resource type, such as `pods`, or an object as TYPE/NAME");
    };
    let mut targets = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for word in types.split(',').filter(|word| !word.is_empty()) {
        for kind in kinds
            .find_category_or_type(word)?
            .into_iter()
            .filter(|kind| seen.insert(kind.path(None)))
        {
            if names.is_empty() {
                targets.push(target(kind, None)?);
            }
            for name in names {
                targets.push(target(kind, Some(name))?);
            }
        }
    }
    Ok(targets)
}

/// The reason why a command needs a pod. It influences which of a workload's pods is chosen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum PodPurpose {
    /// The command reads logs. Among pods that are otherwise equally suitable, it prefers the pod
    /// with the most restarts, because that pod's log is the most interesting.
    Logs,
    /// The pod is needed for an open connection, as in `skiffctl exec`. Among pods that are
    /// otherwise equally suitable, the pod with the fewest restarts is preferred, because it is the
    /// most likely to keep running.
    Stream,
}

/// Finds a pod by its name, or by the `TYPE/NAME` of its workload or Service. If several pods
/// match, returns the best pod for `purpose`.
pub(crate) async fn find_best_pod(
    session: &Session,
    word: &str,
    purpose: PodPurpose,
) -> anyhow::Result<Value> {
    let mut found = find_pods(session, word).await?;
    found.sort_by_key(|pod| pod_sort_key(pod, purpose));
    let count = found.len();
    let pod =
        found.into_iter().next().with_context(|| format!("found no pods that belong to {word}"))?;
    if count > 1 && purpose == PodPurpose::Logs {
        let name = text(&pod["metadata"]["name"]);
        eprintln!("Found {count} pods, using pod/{name}");
    }
    Ok(pod)
}

/// Finds the pods that `word` refers to. `word` is a pod's name, or the `TYPE/NAME` of a workload
/// or Service.
pub(crate) async fn find_pods(session: &Session, word: &str) -> anyhow::Result<Vec<Value>> {
    let kinds = session.kinds().await?;
    let pods = kinds.find("pods")?;
    let Some((kind, name)) = word.split_once('/') else {
        return Ok(vec![session.get(&pods.object_path(&session.namespace, word)).await?]);
    };
    let kind = kinds.find(kind)?;
    let object = session.get(&kind.object_path(&session.namespace, name)).await?;
    if kind.plural == "pods" {
        return Ok(vec![object]);
    }
    let selector = selector_of(&object).with_context(|| {
        format!("cannot find the pods of {word}, because it has no pod selector")
    })?;
    Ok(into_list_items(session.get(&pods.selector_path(&session.namespace, &selector)).await?))
}

/// Returns a sort key that puts the most useful pods first, in the same order as kubectl.
fn pod_sort_key(pod: &Value, purpose: PodPurpose) -> impl Ord + use<> {
    let phase = match pod["status"]["phase"].as_str() {
        Some("Running") => 0,
        Some("Pending") => 2,
        _ => 1,
    };
    let ready = conditions::find(conditions::of(&pod["status"]), "Ready");
    let ready = ready.filter(|ready| ready["status"] == "True");
    let time = |value: &Value| value.as_str().and_then(|time| time.parse::<Timestamp>().ok());
    let ready_since = ready.and_then(|condition| time(&condition["lastTransitionTime"]));
    let restarts = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
    let restarts = restarts.filter_map(|status| status["restartCount"].as_i64()).max().unwrap_or(0);
    let created = time(&pod["metadata"]["creationTimestamp"]);
    (
        pod["spec"]["nodeName"].is_null(),
        phase,
        ready.is_none(),
        !pod["metadata"]["deletionTimestamp"].is_null(),
        ready_since.unwrap_or(Timestamp::MAX),
        if purpose == PodPurpose::Logs { -restarts } else { restarts },
        created.unwrap_or(Timestamp::MAX),
    )
}

pub(crate) fn into_list_items(list: Value) -> Vec<Value> {
    match list {
        Value::Object(mut list) => match list.remove("items") {
            Some(Value::Array(items)) => items,
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

/// Returns the label selector of a workload or Service as text, or `None` if the selector is
/// missing or empty.
pub(crate) fn selector_of(object: &Value) -> Option<String> {
    let selector = &object["spec"]["selector"];
    // The selector of a Service or a ReplicationController is a plain map of labels.
    let selector = match skiff_codec::decode(selector) {
        Ok(labels) => LabelSelector { match_labels: Some(labels), match_expressions: None },
        Err(_) => skiff_codec::decode(selector).ok()?,
    };
    Some(selector_text(&selector)).filter(|text| !text.is_empty())
}

/// Formats a label selector as text, such as `app=web,tier in (a,b)`.
pub(crate) fn selector_text(selector: &LabelSelector) -> String {
    let labels = selector.match_labels.iter().flatten();
    let mut terms: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
    for expression in items(&selector.match_expressions) {
        let key = &expression.key;
        let values = items(&expression.values).join(",");
        terms.push(match expression.operator.as_str() {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.clone(),
            _ => format!("!{key}"),
        });
    }
    terms.join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_are_formatted() {
        let cases = [
            (json!({"app": "web", "tier": "x"}), "app=web,tier=x"),
            (json!({"matchLabels": {"a": "b"}}), "a=b"),
            (
                json!({"matchLabels": {"a": "b"}, "matchExpressions": [
                    {"key": "c", "operator": "In", "values": ["d", "e"]}, {"key": "f", "operator": "DoesNotExist"}]}),
                "a=b,c in (d,e),!f",
            ),
        ];
        for (selector, expected) in cases {
            assert_eq!(selector_of(&json!({"spec": {"selector": selector}})).unwrap(), expected);
        }
        assert_eq!(selector_of(&json!({"spec": {}})), None);
    }

    #[test]
    fn the_most_useful_pod_comes_first() {
        let pod = |phase: &str, ready: Option<&str>, restarts: i64| {
            let conditions = ready.map(
                |since| json!([{"type": "Ready", "status": "True", "lastTransitionTime": since}]),
            );
            json!({"spec": {"nodeName": "n"}, "status": {"phase": phase, "conditions": conditions,
                "containerStatuses": [{"restartCount": restarts}]}})
        };
        let old = pod("Running", Some("2026-01-01T00:00:00Z"), 0);
        let new = pod("Running", Some("2026-01-02T00:00:00Z"), 0);
        let failing = pod("Running", None, 5);
        let starting = pod("Running", None, 0);
        let pending = pod("Pending", None, 0);
        for (purpose, expected) in [
            (PodPurpose::Stream, [&old, &new, &starting, &failing, &pending]),
            (PodPurpose::Logs, [&old, &new, &failing, &starting, &pending]),
        ] {
            let mut pods = vec![&pending, &failing, &starting, &new, &old];
            pods.sort_by_key(|pod| pod_sort_key(pod, purpose));
            assert_eq!(pods, expected, "{purpose:?}");
        }
    }
}
