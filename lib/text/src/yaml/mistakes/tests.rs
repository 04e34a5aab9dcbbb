//! Tests the messages for common mistakes in a manifest. In the test cases, `~` stands for a
//! no-break space.

use super::{Written, in_text};
use crate::yaml::{Dialect, Error, read_all};

/// A valid file with two documents. The values of the first document contain everything that would
/// be a mistake outside of a value.
const FILE: &str = "\
apiVersion: v1
kind: ConfigMap
metadata: {name: notes} # “a” – b
data:
  price: 5~€ – “cheap”
  page: |
    ```sh
    $ cat <<EOF
    ~~{{ title }}
    – a:b
---
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels:
    example.com/version: v1
spec:
  hostPID: true
  containers:
  - name: web
    args: [\"a\", \"b\"]
    ports:
    - containerPort: 80
";

/// Returns the test file with the first `from` in its second document replaced by `to`.
fn file_with_change(from: &str, to: &str) -> String {
    let (first, second) = FILE.split_once("---\n").unwrap();
    assert!(second.contains(from), "{from}");
    format!("{first}---\n{}", second.replacen(from, to, 1)).replace('~', "\u{a0}")
}

#[track_caller]
fn assert_message_starts_with(mistake: Option<Error>, expected: &str) {
    let message = mistake.map(|error| error.to_string()).unwrap_or_default();
    assert!(
        message.starts_with(expected) && message.is_empty() == expected.is_empty(),
        "{message:?}"
    );
}

#[test]
fn mistakes_in_the_structure_are_named_with_their_line() {
    let cases = [
        ("apiVersion: v1", "apiVersion:~v1", "line 12, column 12: found a no-break space (U+00A0)"),
        ("  name", "~~name", "line 15, column 1: found a no-break space"),
        ("spec:", "spec: ~", "line 18, column 7: found a no-break space"),
        ("- name", "-~name", "line 21, column 4: found a no-break space"),
        ("- name", "– name", "line 21, column 3: found a typographic dash (U+2013)"),
        ("spec", "\u{200b}spec", "line 18, column 1: found an invisible zero-width space"),
        ("kind: ", "kind：", "line 13, column 5: found a full-width character"),
        ("\"b\"", "\"b”", "line 22, column 19: found a typographic quote (U+201D)"),
        ("name: web", "name: “a: b”", "line 15, column 9: found a typographic quote"),
        ("spec:", "—\nspec:", "line 18: found a typographic dash (U+2014); separate documents"),
        ("  name", "\tname", "line 15, column 1: found a tab"),
        ("kind: ", "kind:", "line 13: found no space after the colon"),
        ("apiVersion", "```yaml\napiVersion", "line 12: found a Markdown code fence"),
        ("80\n", "80\n```", "line 25: found a Markdown code fence"),
        ("apiVersion", "$ cat web.yaml\napiVersion", "line 12: found a shell prompt"),
        ("apiVersion", "me@pc:/srv$ cat web.yaml\napiVersion", "line 12: found a shell prompt"),
        ("apiVersion", "k apply -f - <<'X'\napiVersion", "line 12: found a shell prompt"),
        ("80\n", "80\nEOF\n", "line 25: found a shell prompt"),
        ("name: web", "name: {{ .Release.Name }}", "line 15: found {{ of a template"),
        ("spec:", "{{- if .Values.on }}\nspec:", "line 18: found {{ of a template"),
        ("\"b\"", "\"a – b”", "line 22, column 23: found a typographic quote (U+201D)"),
        ("name: web", "name: \"{{ a \"b\" }}\"", "line 15: found {{ of a template"),
        // The following mistakes get no special explanation, so the user sees the parser's message.
        ("name: web", "name: Error: {{ $labels.job }}", ""),
        ("  labels:", "   note: '{{ a }}'", ""),
        ("name: web", "name: a – b: c", ""),
        ("\"b\"]", "\"b\"", ""),
        ("web", "web", ""),
    ];
    for (from, to, expected) in cases {
        let text = file_with_change(from, to);
        assert_message_starts_with(in_text(&text), expected);
        assert_message_starts_with(
            in_text(&format!("\u{feff}{}", text.replace('\n', "\r\n"))),
            expected,
        );
    }
}

#[test]
fn a_guess_further_up_keeps_the_finding_of_the_parser() {
    let message = in_text("image:\n  nginx:1\na: b\nc: d\n e: f").unwrap().to_string();
    assert!(message.contains("(reading stopped at line 5: "), "{message}");
}

#[test]
fn other_files_are_recognized() {
    let cases = [
        ("\n<!DOCTYPE html>\n<p>a: b: c", "line 2: this is an HTML page"),
        ("version: '3'\nservices:\n  web: {image: nginx}", "line 2: this is a Docker Compose file"),
        ("apiVersion: v2\nname: shop\nversion: 1.0.0", "line 1: this is the Chart.yaml"),
        ("resources: [web.yaml]", "line 1: this is a kustomization"),
        ("apiVersion: kustomize.config.k8s.io/v1\nkind: Component", "line 2: this is a kustomiz"),
        ("apiVersion: kustomize.toolkit.fluxcd.io/v1\nkind: Kustomization", ""),
        ("404: Not Found", "line 1: this is the error message of a failed download"),
        ("{“kind”: “Pod”}", "line 1: a key has a typographic quote"),
        ("apiVersion: v1\nKind: Pod", "line 2: the object has no kind; write Kind as kind"),
        ("# values\nresources: {}", "line 2: the object has no kind; a manifest begins"),
        ("- a", "line 1: expected an object with apiVersion and kind, found a list"),
    ];
    for (text, expected) in cases {
        let in_object = || {
            let written = Written::first(text)?;
            written.misread().or_else(|| written.incomplete())
        };
        assert_message_starts_with(in_text(text).or_else(in_object), expected);
    }
}

#[test]
fn values_of_the_wrong_type_get_a_remedy() {
    let port = "spec.containers[0].ports[0].containerPort";
    let label = "metadata.labels.example.com/version";
    let cases = [
        ("80", "\"80\"", port, "int32", 24, "must be a number, but is quoted; remove the quotes"),
        ("80", "'80'", port, "intstr.IntOrString", 24, "must be a number, but is quoted"),
        ("80", "80~", port, "integer", 24, "must be a number, but is read as text; it has a no-"),
        ("true", "'true'", "spec.hostPID", "bool", 19, "must be a boolean, but is quoted"),
        (
            "n: v1\ns",
            "n: 1.0\ns",
            label,
            "string",
            17,
            "must be text, but is read as a number; put",
        ),
        (
            "n: v1\ns",
            "n: no\ns",
            label,
            "string",
            17,
            "must be text, but is read as a boolean; put",
        ),
        ("- cont", "  cont", "spec.containers[0].ports", "[]v1.Port", 23, "must be a list, but"),
    ];
    for (from, to, path, wanted, line, expected) in cases {
        let written =
            Written::all(&file_with_change(from, to), Dialect::Kubernetes).remove(1).remove(0);
        assert_message_starts_with(
            written.wrong_type(path, wanted),
            &format!("line {line}: {path} {expected}"),
        );
    }
}

#[test]
fn only_the_failed_object_and_field_are_blamed() {
    let text = file_with_change("name: web", "name: “web”");
    assert_eq!(read_all(&text).unwrap()[0]["data"]["price"], "5\u{a0}€ – “cheap”");
    let [notes, pod] =
        [0, 1].map(|document| Written::all(&text, Dialect::Kubernetes).remove(document).remove(0));
    assert_message_starts_with(notes.misread(), "");
    assert_message_starts_with(notes.in_mappings(&["labels"]), "");
    assert_message_starts_with(notes.in_field("data[page]"), "");
    assert_message_starts_with(
        notes.in_field("data[price]"),
        "line 5: data[price] has a no-break space",
    );
    assert_message_starts_with(pod.misread(), "line 15: metadata.name has a typographic quote");

    let list = "kind: List\nitems:\n- kind: A\n- kind: B\n  labels: {a: b–c}";
    let second = Written::all(list, Dialect::Kubernetes).remove(0).remove(1);
    assert_eq!(second.line("kind"), 4);
    assert_message_starts_with(second.in_mappings(&["labels"]), "line 5: a has a typographic dash");
}
