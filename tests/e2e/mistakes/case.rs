//! One mistake: its manifests, and the diagnosis that it must get.

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_tests::Output;

/// A mistake, or without `cause` a healthy control. It runs in a namespace of its name.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Case {
    /// The public page that describes the mistake.
    pub(super) source: String,
    /// Whole manifests. Containers without an image or a command serve HTTP on port 8080.
    objects: Vec<Value>,
    /// Each of these three adds the Deployment `app`, and sets fields of it.
    container: Option<Value>,
    pod: Option<Value>,
    spec: Option<Value>,
    /// Lines for `skiffctl`. Each is repeated until it succeeds. A line
    /// `docker tag IMAGE NAME` gives an image a name until the case ends.
    pub(super) then: Vec<String>,
    /// The line for `skiffctl` that must find the cause.
    ask: Option<String>,
    /// Part of a step that has failed or warns; for other commands, of the output.
    cause: Option<String>,
    /// Part of that step's advice.
    remedy: String,
    /// The cause is in a neighbour, so the traced object must not count as failed.
    spared: bool,
    /// Texts that must not be printed.
    never: Vec<String>,
}

impl Case {
    pub(super) fn diagnosis_command(&self) -> &str {
        self.ask.as_deref().unwrap_or("trace deploy/app")
    }

    pub(super) fn manifest(&self) -> String {
        let mut items = self.objects.clone();
        let parts = [&self.container, &self.pod, &self.spec];
        if parts.iter().any(|part| part.is_some()) {
            let [container, mut pod, mut spec] =
                parts.map(|part| part.clone().unwrap_or(json!({})));
            add_missing_fields(&mut pod, json!({"containers": [container]}));
            let template = json!({"metadata": {"labels": {"app": "app"}}, "spec": pod});
            add_missing_fields(
                &mut spec,
                json!({"selector": {"matchLabels": {"app": "app"}}, "template": template}),
            );
            items.push(json!({
                "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": spec,
            }));
        }
        items.iter_mut().for_each(add_pod_defaults);
        json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
    }

    /// The output, as an error unless it is the expected diagnosis.
    pub(super) fn check_diagnosis(&self, output: &Output) -> Result<String, String> {
        let text = format!("{}{}", output.stdout, output.stderr);
        let is_alarm = |line: &str| line.contains(" ✗ ") || line.contains(" ! ");
        let is_right = match &self.cause {
            None => output.code == 0 && !is_alarm(&text) && !text.contains(" … "),
            Some(cause) if text.starts_with("TIME") => {
                // In a trace, the remedy must be in the first advice after the step with the cause.
                let mut lines = text.lines();
                let has_cause = lines.any(|line| is_alarm(line) && line.contains(cause));
                let advice = lines.find(|line| line.contains(" → ")).unwrap_or_default();
                has_cause && advice.contains(&self.remedy)
            }
            Some(cause) => text.contains(cause) && text.contains(&self.remedy),
        };
        let is_spared = output.code == 0 && text.contains("See the warning about");
        let has_forbidden_text = self.never.iter().any(|part| text.contains(part));
        if is_right && (is_spared || !self.spared) && !has_forbidden_text {
            Ok(text)
        } else {
            Err(text)
        }
    }
}

/// Gives all pod specs in an object the fields that a case need not repeat.
fn add_pod_defaults(value: &mut Value) {
    if value.get("containers").is_some() {
        add_missing_fields(value, json!({"terminationGracePeriodSeconds": 0}));
    }
    for (key, field) in value.as_object_mut().into_iter().flatten() {
        if key != "containers" && key != "initContainers" {
            add_pod_defaults(field);
            continue;
        }
        for container in field.as_array_mut().unwrap() {
            let defaults = json!({
                "name": "main", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never",
                "command": ["httpd", "-f", "-p", "8080", "-h", "/etc"],
            });
            add_missing_fields(container, defaults);
        }
    }
}

fn add_missing_fields(object: &mut Value, defaults: Value) {
    for (key, value) in defaults.as_object().unwrap() {
        object.as_object_mut().unwrap().entry(key).or_insert_with(|| value.clone());
    }
}
