//! Backward-compatible types for `skiffctl trace`. They describe the report, and the data that it
//! needs from the nodes and the scheduler. They lack the variants and fields that later releases of
//! `skiff-observability` have added.

use std::collections::BTreeMap;

pub use current::{MAX_NODES, PodQuestion};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skiff_api::scheduling::Explanation;
use skiff_observability::trace as current;

use crate::cluster::{Cluster, Key};
use crate::traffic::{Reports, Revisions};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    pub object: String,
    pub uid: String,
    pub state: State,
    pub summary: String,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Step {
    pub id: String,
    pub stage: Stage,
    pub state: State,
    pub object: String,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    pub exact: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elapsed_millis: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    Request,
    Controller,
    Scheduler,
    Node,
    Volume,
    Image,
    Container,
    Probe,
    Endpoint,
    Rule,
    Route,
    Packets,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    #[default]
    Done,
    Waiting,
    Warning,
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Questions {
    pub pods: Vec<PodQuestion>,
    pub nodes: Vec<String>,
    pub revisions: Revisions,
}

#[derive(Debug, Default)]
pub struct Answers {
    pub explanations: BTreeMap<String, Explanation>,
    pub reports: Reports,
}

pub struct Scope<'a>(current::Scope<'a>);

impl Answers {
    pub fn update_reports(&mut self, reports: Reports) {
        let answers_with = |reports| current::Answers { reports, ..current::Answers::default() };
        let mut answers = answers_with(std::mem::take(&mut self.reports));
        answers.update(answers_with(reports));
        self.reports = answers.reports;
    }
}

impl Trace {
    pub fn absent(key: &Key) -> Self {
        convert_via_json(&current::Trace::absent(&key.to_current_key()))
    }
}

impl<'a> Scope<'a> {
    pub fn of(cluster: &'a Cluster, key: &Key, max_pods: usize) -> Option<Self> {
        current::Scope::of(&cluster.0, &key.to_current_key(), max_pods).map(Self)
    }

    pub fn questions(&self) -> Questions {
        let current::Questions { pods, nodes, revisions, .. } = self.0.questions();
        Questions { pods, nodes, revisions }
    }

    pub fn trace(&self, answers: &Answers) -> Trace {
        let explanations = answers.explanations.clone();
        let reports = answers.reports.clone();
        convert_via_json(&self.0.trace(&current::Answers {
            explanations,
            reports,
            ..Default::default()
        }))
    }
}

/// Converts a trace between the current `Trace` type of `skiff-observability` and this crate's
/// backward-compatible `Trace` type, in either direction. This works because both types read and
/// write the same JSON.
pub(crate) fn convert_via_json<T: DeserializeOwned>(trace: &impl Serialize) -> T {
    serde_json::to_value(trace)
        .and_then(serde_json::from_value)
        .expect("the released and the current form of a trace have the same JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_clients_read_newer_values_and_newer_clients_lose_none() {
        let stage = current::Stage::Socket;
        let state = current::State::Unchecked;
        let steps = vec![current::Step { stage, state, ..Default::default() }, Default::default()];
        let sent = current::Trace { state, steps, ..Default::default() };
        assert_eq!(convert_via_json::<current::Trace>(&sent), sent);
        let Trace { state, steps, .. } = convert_via_json(&sent);
        assert_eq!(state, State::Done);
        assert_eq!((steps[0].stage, steps[0].state), (Stage::Endpoint, State::Waiting));
    }
}
