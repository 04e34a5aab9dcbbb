//! Fetches and formats the list of an object's problems that `skiffctl why` prints.
//!
//! The API server follows the object through the steps from its creation to its traffic, such as
//! scheduling and starting containers. The result is called a trace. `why` prints the steps that
//! have not succeeded, with the root cause first.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_diagnosis::trace::{Diagnosis, State, Step, Trace};
use skiff_util::advice::{complete, complete_remedy};

use crate::skiffctl::additions::trace::state_symbol;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::output::align_columns;

pub(crate) async fn fetch_diagnosis(
    session: &Session,
    kind: &Kind,
    name: &str,
) -> anyhow::Result<Diagnosis> {
    let traced_kind = skiff_diagnosis::kind::Kind::of_resource(&kind.group, &kind.plural);
    anyhow::ensure!(
        traced_kind.is_some_and(|traced_kind| traced_kind.is_traceable()),
        "{} has no diagnosis, because Skiff cannot check this kind of object; run this command \
         for a pod or workload that belongs to this object",
        kind.type_and_name(name)
    );
    let namespace = percent_encode(&session.namespace);
    let name = percent_encode(name);
    let path = format!("/skiff/trace?kind={}&namespace={namespace}&name={name}", kind.kind);
    Ok(serde_json::from_value(session.get(&path).await?)?)
}

/// Chooses the pod for the scheduling explanation of `why`. This is the traced pod itself, or else
/// the pod in the worst state. Returns `None` if the trace has no pod, or if only other objects
/// have failed.
pub(crate) fn most_relevant_pod(trace: &Trace) -> Option<&str> {
    let steps = trace
        .steps
        .iter()
        .rev()
        .filter(|step| !step.is_call())
        .filter(|step| trace.state < State::Failed || step.state == State::Failed);
    let mut objects = std::iter::once(&trace.object).chain(steps.map(|step| &step.object));
    objects.find_map(|object| object.strip_prefix("pod/"))
}

pub(crate) fn render_diagnosis(diagnosis: &Diagnosis) -> String {
    let Diagnosis { trace, logs, .. } = diagnosis;
    let mut text = String::new();
    let mut printed = BTreeSet::new();
    let steps = steps_from_cause_to_symptom(diagnosis);
    let unfinished = steps.filter(|step| step.state != State::Done && !step.is_idle());
    // Replicas often fail for the same reason, so print each message only once.
    for step in unfinished.filter(|step| printed.insert(&step.message)) {
        let message = complete(&step.message.replace('\n', " "));
        text += &format!("{} {}: {}\n", state_symbol(step.state), step.object, message);
        if let Some(advice) = &step.advice {
            text += &format!("  → {}\n", complete_remedy(advice));
        }
        // Several replicas may have failed with this message. Print the container log of any one of
        // them, because the first replica has no log if its node did not respond.
        let mut alike = trace.steps.iter().rev().filter(|other| other.message == step.message);
        if let Some(log) = alike.find_map(|other| logs.get(&other.id)) {
            for line in &log.lines {
                text += &format!("  log| {line}\n");
            }
        }
    }
    text += if text.is_empty() { "No problem was found. " } else { "\n" };
    format!("{text}{}\n", trace.summary)
}

/// Returns the steps of a trace, beginning with the root cause.
///
/// The cause is usually the last step. But if a failed call is the cause, the steps lead from the
/// root cause back to the traced object, and end with the object's own problems.
fn steps_from_cause_to_symptom(diagnosis: &Diagnosis) -> impl Iterator<Item = &Step> {
    let steps = &diagnosis.trace.steps;
    let root_cause = steps.iter().position(|step| Some(&step.id) == diagnosis.root_cause.as_ref());
    let (other_steps, from_root_cause) = steps.split_at(root_cause.unwrap_or(steps.len()));
    from_root_cause.iter().chain(other_steps.iter().rev())
}

/// Formats an object's conditions as a table. This is for objects without a trace, such as a node
/// or a namespace. Returns `None` if the object has no conditions.
pub(crate) fn render_conditions_table(object: &Value) -> Option<String> {
    let fields = ["type", "status", "reason", "message"];
    let row = |condition: &Value| {
        fields.map(|field| condition[field].as_str().unwrap_or_default().to_owned()).to_vec()
    };
    let mut rows = vec![fields.map(str::to_uppercase).to_vec()];
    rows.extend(object["status"]["conditions"].as_array()?.iter().map(row));
    Some(align_columns(&rows))
}
