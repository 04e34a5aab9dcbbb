//! Describes in words what a controller, the scheduler or an agent saw before it acted: an object,
//! and the objects that depend on it. A user who runs a paused lab cluster step by step reads these
//! lines.

use serde_json::Value;
use skiff_api::scheduling::Explanation;
use skiff_api::untyped::{items, text};

/// Maximum number of dependent objects or nodes that are described, each on its own line.
const MAX_LISTED_OBJECTS: usize = 6;

/// The fields that controllers use for their decisions. Each entry contains the JSON pointer of a
/// field, and the label that is printed before its value.
const SUMMARY_FIELDS: [(&str, &str); 17] = [
    ("/metadata/annotations/deployment.kubernetes.io~1revision", "revision"),
    ("/spec/replicas", "desired replicas"),
    ("/status/availableReplicas", "available"),
    ("/status/desiredNumberScheduled", "desired pods"),
    ("/spec/minReplicas", "at least"),
    ("/spec/maxReplicas", "at most"),
    ("/status/currentReplicas", "current"),
    ("/spec/completions", "completions"),
    ("/spec/parallelism", "parallelism"),
    ("/spec/schedule", "schedule"),
    ("/status/lastScheduleTime", "last run"),
    ("/status/phase", "phase"),
    ("/spec/nodeName", "on"),
    ("/status/podIP", "address"),
    ("/spec/clusterIP", "address"),
    ("/spec/storageClassName", "class"),
    ("/spec/volumeName", "volume"),
];

/// Formats an API object's kind, namespace and name for display, such as `Pod default/web`. If the
/// object has only a `generateName` so far, the result looks like `Pod default/web-…`.
pub fn name(object: &Value) -> String {
    let kind = text(&object["kind"]);
    let metadata = &object["metadata"];
    let generated = || format!("{}…", text(&metadata["generateName"]));
    let name = metadata["name"].as_str().map_or_else(generated, str::to_owned);
    match metadata["namespace"].as_str() {
        Some(namespace) => format!("{kind} {namespace}/{name}"),
        None => format!("{kind} {name}"),
    }
}

/// Describes an object in one line. The line has the object's name, and the fields that controllers
/// use for their decisions.
pub fn summary(object: &Value) -> String {
    let mut facts = Vec::from_iter(SUMMARY_FIELDS.iter().filter_map(|(path, label)| {
        let value = object.pointer(path)?;
        Some(format!("{label} {}", value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    }));
    if object["kind"] == "Pod" && object["spec"]["nodeName"].is_null() {
        facts.push("no node".into());
    }
    let ready = items(&object["status"]["conditions"])
        .iter()
        .filter(|condition| condition["type"] == "Ready");
    facts.extend(ready.map(|ready| format!("Ready={}", text(&ready["status"]))));
    facts.extend(
        service_selector(object).map(|(key, value)| format!("selects {key}={}", text(value))),
    );
    let taints = items(&object["spec"]["taints"]).iter();
    facts.extend(
        taints.map(|taint| format!("taint {}:{}", text(&taint["key"]), text(&taint["effect"]))),
    );
    if object["metadata"]["deletionTimestamp"].is_string() {
        facts.push("being deleted".into());
    }
    if facts.is_empty() { name(object) } else { format!("{}: {}", name(object), facts.join(", ")) }
}

/// Returns one summary line for `object`, and one for each of the first few objects that it owns or
/// selects. The function `list` takes an API group and a resource, and lists that resource in the
/// object's namespace.
pub fn with_dependents(object: &Value, list: impl Fn(&str, &str) -> Vec<Value>) -> Vec<String> {
    let mut lines = vec![summary(object)];
    let (group, resource) = match text(&object["kind"]) {
        "Deployment" => ("apps", "replicasets"),
        "CronJob" => ("batch", "jobs"),
        "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" | "Job" => {
            ("", "pods")
        }
        "Service" if service_selector(object).next().is_some() => ("", "pods"),
        _ => return lines,
    };
    let mut dependents = list(group, resource);
    dependents.retain(|candidate| {
        if object["kind"] == "Service" {
            return service_selector(object)
                .all(|(key, value)| candidate["metadata"]["labels"][key] == *value);
        }
        let owners = items(&candidate["metadata"]["ownerReferences"]);
        owners.iter().any(|owner| owner["uid"] == object["metadata"]["uid"])
    });
    lines.extend(dependents.iter().take(MAX_LISTED_OBJECTS).map(summary));
    match dependents.len() {
        0 => lines.push(format!("it has no {resource}")),
        total if total > MAX_LISTED_OBJECTS => lines.push(format!("… {total} {resource} in total")),
        _ => {}
    }
    lines
}

/// Returns the labels in a Service's selector. For any other kind of object, the iterator is empty.
fn service_selector(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let labels = object["spec"]["selector"].as_object();
    labels.filter(|_| object["kind"] == "Service").into_iter().flatten()
}

/// Describes each container in a pod status that an agent reports, one line for each container.
pub fn containers(status: &Value) -> Vec<String> {
    let status_lists =
        ["initContainerStatuses", "containerStatuses"].map(|list| items(&status[list]));
    let describe = |container: &Value| {
        let state = &container["state"];
        let state = match (state["terminated"]["exitCode"].as_i64(), state.get("waiting")) {
            (Some(code), _) => format!("has exited with code {code}"),
            (_, Some(waiting)) => format!("is not running ({})", text(&waiting["reason"])),
            _ if container["ready"] == true => "runs and is ready".into(),
            _ => "runs, but is not ready".into(),
        };
        format!("container {} {state}", text(&container["name"]))
    };
    status_lists.into_iter().flatten().map(describe).collect()
}

/// Describes the nodes that the scheduler considered for a pod: first the nodes that fit, with
/// their scores, and then the rejected nodes, with the reasons.
pub fn nodes(explanation: &Explanation) -> Vec<String> {
    let ranked = explanation.ranking.iter();
    let ranked = ranked.map(|node| format!("Node {}: fits, {} points", node.name, node.score));
    let refused = explanation.refused.iter().map(|node| {
        let reasons = Vec::from_iter(node.reasons.iter().map(|reason| reason.message.as_str()));
        format!("Node {}: {}", node.name, reasons.join(", "))
    });
    ranked.take(MAX_LISTED_OBJECTS).chain(refused.take(MAX_LISTED_OBJECTS)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dependents_are_owned_or_selected() {
        let pods = |_: &str, _: &str| {
            let owned = json!({"name": "a", "ownerReferences": [{"uid": "1"}]});
            let selected = json!({"name": "b", "labels": {"app": "web"}});
            [owned, selected].map(|metadata| json!({"kind": "Pod", "metadata": metadata})).into()
        };
        let cases = [
            ("Job", "1", "Job web|Pod a: no node"),
            ("Job", "2", "Job web|it has no pods"),
            ("Service", "1", "Service web: selects app=web|Pod b: no node"),
        ];
        for (kind, uid, expected) in cases {
            let object = json!({"kind": kind, "metadata": {"name": "web", "uid": uid},
                "spec": {"selector": {"app": "web"}}});
            assert_eq!(with_dependents(&object, pods).join("|"), expected);
        }
    }
}
