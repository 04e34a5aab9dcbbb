//! `skiff lab step` lets a paused component make one change to an object, and prints the diff. This
//! module shortens that diff to the fields that matter most to a learner.
//!
//! The input is the diff that the API server sends. Each line has a sign (`+`, `-` or a space), a
//! space, and a line of YAML.

/// The fields that are shown in the short summary of a newly created object. Each tuple has:
///
/// 1. The label to print.
/// 2. The path of a YAML mapping or list in the object.
/// 3. The keys to show from there, separated by spaces. `*` shows all keys as `key=value`. An empty
///    string shows the items of a list.
const NEW_OBJECT_SUMMARY_FIELDS: [(&str, &str, &str); 21] = [
    ("owner", "metadata.ownerReferences", "kind name"),
    ("replicas", "spec", "replicas"),
    ("image", "spec.containers", "image"),
    ("image", "spec.template.spec.containers", "image"),
    ("node", "spec", "nodeName"),
    ("addresses", "endpoints.addresses", ""),
    ("ready", "endpoints.conditions", "ready"),
    ("addresses", "subsets.addresses", "ip"),
    ("not ready", "subsets.notReadyAddresses", "ip"),
    ("ports", "ports", "port"),
    ("ports", "subsets.ports", "port"),
    ("selector", "spec.selector.matchLabels", "*"),
    ("labels", "metadata.labels", "*"),
    ("claims", "spec.volumes.persistentVolumeClaim", "claimName"),
    ("requests", "spec.containers.resources.requests", "*"),
    ("requests", "spec.resources.requests", "*"),
    ("capacity", "spec.capacity", "*"),
    ("claim", "spec.claimRef", "name"),
    ("class", "spec", "storageClassName"),
    ("revision", "", "revision"),
    ("data", "data", "*"),
];

/// The status fields and conditions that come first in the summary of a status change, in this
/// order.
const PREFERRED_STATUS_FIELDS: [&str; 7] =
    ["phase", "Ready", "Available", "availableReplicas", "readyReplicas", "replicas", "podIP"];

/// The maximum number of changes that the summary of a status change lists.
const MAX_LISTED_CHANGES: usize = 3;

/// One line of a diff, with its position in the object's structure.
struct DiffLine<'a> {
    text: &'a str,
    /// The path of the keys that enclose this line, joined by dots, such as `spec.template`.
    parent: String,
    /// The top-level key that contains this line, such as `spec`.
    section: &'a str,
    key: &'a str,
    value: &'a str,
    /// Identifies the YAML list item that contains this line. The number increases at each line
    /// that starts with `- `, so all lines of one item have the same number.
    item: usize,
}

/// Summarizes a diff in one phrase, such as `Ready=True`. Returns `None` if the diff changes more
/// than the status, the annotations and the generation.
pub(super) fn summarize_status_change(diff: &[String]) -> Option<String> {
    let lines = parse_diff_lines(diff);
    let changed = Vec::from_iter(lines.iter().filter(|line| !line.text.starts_with(' ')));
    let is_report = |line: &&DiffLine<'_>| {
        line.section == "status"
            || line.parent.starts_with("metadata.annotations")
            || line.parent == "metadata" && matches!(line.key, "annotations" | "generation")
    };
    if !changed.iter().all(is_report) {
        return None;
    }
    let mut facts = Vec::new();
    for line in changed.iter().filter(|line| !line.value.is_empty()) {
        let is_condition = line.parent == "status.conditions" && line.key == "status";
        let condition = lines.iter().find(|other| other.item == line.item && other.key == "type");
        let name = condition.filter(|_| is_condition).map_or(line.key, |type_line| type_line.value);
        let is_field = matches!(line.parent.as_str(), "status" | "metadata.annotations");
        // Rank the changed fields for the one-line summary. Nearly every status update changes
        // `observedGeneration`, so the summary mentions that field only if nothing else has
        // changed.
        let rank = PREFERRED_STATUS_FIELDS
            .iter()
            .position(|field| *field == name)
            .unwrap_or(PREFERRED_STATUS_FIELDS.len());
        let rank = if name == "observedGeneration" { usize::MAX } else { rank };
        let is_set = |other: &&DiffLine<'_>| other.text.starts_with('+') && other.key == line.key;
        if line.text.starts_with('+') && (is_field || is_condition) {
            facts.push((rank, format!("{name}={}", line.value)));
        } else if is_field && !changed.iter().any(is_set) {
            facts.push((rank, format!("no {name}")));
        }
    }
    facts.sort_by_key(|(rank, _)| *rank);
    if facts.len() > 1 {
        facts.retain(|(rank, _)| *rank < usize::MAX);
    }
    Some(
        Vec::from_iter(facts.into_iter().take(MAX_LISTED_CHANGES).map(|(_, fact)| fact)).join(", "),
    )
}

/// Returns the diff in at most `room` lines. If the diff is shortened, the last line says so.
pub(super) fn shorten(diff: &[String], room: usize) -> Vec<String> {
    if diff.len() <= room {
        return diff.to_vec();
    }
    let mut lines = parse_diff_lines(diff);
    let mut short = summarize_new_object(&lines);
    if short.is_empty() {
        // Only the first lines of the diff will be printed. So if an existing object was changed,
        // move the metadata lines to the end. Otherwise its annotations and generation could take
        // the place of the important change.
        let is_change = lines.iter().all(|line| line.section != "kind");
        lines.sort_by_key(|line| is_change && line.section == "metadata");
        short = lines.iter().map(|line| line.text.to_owned()).collect();
    }
    short.truncate(room.saturating_sub(1));
    short.push(format!("(shortened from {} lines; a step with --full prints all)", diff.len()));
    short
}

/// Returns the whole diff. If [`shorten`] would replace the diff by a summary, that summary comes
/// first.
pub(super) fn prepend_summary_to_long_diff(diff: &[String], room: usize) -> Vec<String> {
    let mut lines =
        if diff.len() > room { summarize_new_object(&parse_diff_lines(diff)) } else { Vec::new() };
    if !lines.is_empty() {
        lines.push(format!("(all {} lines follow)", diff.len()));
    }
    [&lines, diff].concat()
}

/// Summarizes a new object by its most important fields. Returns no lines if the diff does not
/// create an object.
fn summarize_new_object(lines: &[DiffLine<'_>]) -> Vec<String> {
    let mut summary = Vec::new();
    if !lines.iter().any(|line| line.text.starts_with("+ kind: ")) {
        return summary;
    }
    for (label, parent, keys) in NEW_OBJECT_SUMMARY_FIELDS {
        let entries = lines.iter().filter(|line| line.parent == parent && !line.value.is_empty());
        let values = Vec::from_iter(entries.filter_map(|line| match keys {
            // A value that starts with `|` or `>` is a multi-line YAML string, whose text is in the
            // following lines. Show only its key.
            "*" if line.value.starts_with(['|', '>']) => Some(line.key.to_owned()),
            "*" => Some(format!("{}={}", line.key, line.value)),
            _ => keys.split(' ').any(|key| key == line.key).then(|| line.value.to_owned()),
        }));
        if !values.is_empty() {
            let separator = if keys.contains(' ') { " " } else { ", " };
            summary.push(format!("+ {label}: {}", values.join(separator)));
        }
    }
    summary
}

fn parse_diff_lines(diff: &[String]) -> Vec<DiffLine<'_>> {
    // The keys that enclose the current line, each with its start column.
    let mut enclosing_keys: Vec<(usize, &str)> = Vec::new();
    let mut lines = Vec::new();
    let mut item = 0;
    for text in diff {
        let yaml = text.get(2..).unwrap_or_default();
        let entry = yaml.trim_start();
        item += usize::from(entry.starts_with("- "));
        let entry = entry.trim_start_matches("- ");
        let column = yaml.len() - entry.len();
        let (key, value) = match entry.strip_suffix(':') {
            Some(key) => (key, ""),
            None => entry.split_once(": ").unwrap_or(("", entry)),
        };
        // An empty line is part of a multi-line text, so it does not close any enclosing key.
        if !entry.is_empty() {
            enclosing_keys.retain(|(above, _)| *above < column);
        }
        let parent = Vec::from_iter(enclosing_keys.iter().map(|(_, key)| *key)).join(".");
        let section = enclosing_keys.first().map_or(key, |(_, top)| *top);
        let value = value.trim_matches(['"', '\'']);
        lines.push(DiffLine { text, parent, section, key, value, item });
        enclosing_keys.push((column, key));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skiff_diagnosis::slow::diff::between;

    use super::*;

    #[test]
    fn a_report_becomes_a_phrase() {
        let ready = |is| json!({"status": {"conditions": [{"type": "Ready", "status": is}]}});
        let counted = json!({"status": {"observedGeneration": 2, "replicas": 2}});
        let annotated = json!({"metadata": {"annotations": {"a.io/revision": "1"}}});
        let cases = [
            (ready("False"), ready("True"), Some("Ready=True")),
            (json!({"status": {}}), ready("True"), Some("Ready=True")),
            (
                json!({"status": {"readyReplicas": 1}}),
                counted,
                Some("no readyReplicas, replicas=2"),
            ),
            (json!({"metadata": {}}), annotated, Some("a.io/revision=1")),
            (json!({"spec": {"replicas": 1}}), json!({"spec": {"replicas": 2}}), None),
        ];
        for (old, new, expected) in cases {
            assert_eq!(summarize_status_change(&between(&old, &new)).as_deref(), expected, "{new}");
        }
        assert_eq!(summarize_status_change(&["+ address 10.244.0.2".into()]), None);
    }

    #[test]
    fn a_long_diff_keeps_the_fields_that_teach() {
        let replica_set = |replicas: u8| {
            let owners = json!([{"kind": "Deployment", "name": "web", "controller": true}]);
            let pod = json!({"containers": [{"name": "a", "image": "nginx"}]});
            json!({"kind": "ReplicaSet",
                "metadata": {"generation": replicas, "labels": {"app": "web"}, "ownerReferences": owners},
                "spec": {"replicas": replicas, "template": {"spec": pod}}})
        };
        let created = shorten(&between(&Value::Null, &replica_set(1)), 6);
        let summary = "+ owner: Deployment web|+ replicas: 1|+ image: nginx|+ labels: app=web";
        assert_eq!(created[..4].join("|"), summary);
        assert!(created[4].contains("--full"));
        let scaled = between(&replica_set(1), &replica_set(2));
        assert_eq!(shorten(&scaled, 6), scaled);
        assert_eq!(shorten(&scaled, 4)[..3].join("|"), "  spec:|-   replicas: 1|+   replicas: 2");
    }
}
