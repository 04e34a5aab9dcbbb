//! Adds the results of the checked calls to a trace.
//!
//! A failed call is a warning, and never a failure. The traced application may do useful work
//! without the call, and scripts rely on the exit code of its trace.

use std::collections::BTreeSet;

use skiff_api::{messages, reasons};

use super::CallGraph;
use super::check::Checker;
use crate::kind::Kind;
use crate::object::Object;
use crate::trace::container::LISTENS_ELSEWHERE;
use crate::trace::{Answers, Diagnosis, Excerpt, Scope, Stage, State, Step};

/// The exit codes of a container whose command could not be started.
const START_FAILURES: [i64; 3] = [126, 127, 128];

/// The steps that describe one call. If the call fails, the root cause comes first, and the step of
/// the call itself comes last.
pub(super) type Chain = Vec<CallStep>;

/// A step about a call, or about a problem in a called application.
#[derive(Clone)]
pub(super) struct CallStep {
    pub(super) step: Step,
    /// The namespace of the step's object.
    pub(super) namespace: String,
    /// The advice without the name of its object. It is set only for a mistake in the call itself.
    pub(super) remedy: String,
    pub(super) log: Option<Excerpt>,
}

impl CallStep {
    /// Wraps a step whose object is in the same namespace as `object`.
    pub(super) fn new(step: Step, object: &Object) -> Self {
        let namespace = object.metadata.namespace.clone();
        Self { step, namespace, remedy: String::new(), log: None }
    }

    /// Returns whether the step is about a mistake in the call itself, such as a wrong port.
    pub(super) fn is_mistake(&self) -> bool {
        !self.remedy.is_empty()
    }

    /// Tells the reader of the step `consequence` to begin with this step.
    pub(super) fn refer_to_as_cause_of(&self, consequence: &mut Step) {
        let own_advice = consequence.advice.take().unwrap_or_default();
        let advice = format!(
            "First fix the warning about {}, because a failed call may be the cause. {own_advice}",
            self.step.object
        );
        consequence.advice = Some(advice.trim_end().to_owned());
    }
}

/// Returns the state of the call that `chain` describes.
pub(super) fn state_of(chain: &[CallStep]) -> State {
    chain.last().map_or(State::Done, |last| last.step.state)
}

/// Returns whether a failed call could be the reason for `step`. This is true if a program has
/// exited or fails its probe, unless another reason is evident.
pub(super) fn may_be_caused_by_calls(scope: &Scope<'_>, step: &Step) -> bool {
    let is_about_program = matches!(step.stage, Stage::Container | Stage::Probe);
    let pod = scope.object_of_trace_step(step).filter(|object| object.kind == Kind::Pod);
    let Some(pod) = pod.filter(|_| is_about_program && step.state == State::Failed) else {
        return false;
    };
    // The probe itself is wrong if it uses a path or a port that the program does not serve.
    let has_wrong_path = matches!(messages::http_status_in(&step.message), Some(400..500));
    if has_wrong_path || step.message.contains(LISTENS_ELSEWHERE) {
        return false;
    }
    pod.all_container_statuses().filter(|status| !status.ready).any(|status| {
        let exit = status.state.terminated.as_ref().or(status.last_state.terminated.as_ref());
        match exit {
            Some(exit) => {
                exit.reason != reasons::OOM_KILLED && !START_FAILURES.contains(&exit.exit_code)
            }
            None => status.state.running.is_some(),
        }
    })
}

impl CallGraph<'_> {
    /// Computes the trace of the traced object with its log excerpts, and adds the steps of its
    /// calls. `answers` are the answers to the questions of the traced object's own scope.
    pub fn diagnosis(&self, answers: &Answers) -> Diagnosis {
        let mut diagnosis = self.traced.diagnosis(answers);
        let clock = self.clock.clone();
        let missing_answers =
            Answers { is_pending: true, clock, dns: answers.dns, ..Answers::default() };
        let mut chains = Checker::new(self, &missing_answers).check_calls(self.traced, &self.calls);

        chains = chains.into_iter().map(|chain| self.prefer_own_step(chain, &diagnosis)).collect();

        let failed_chain = chains.iter().find(|chain| state_of(chain) >= State::Warning);
        if let Some(root_cause) = failed_chain.and_then(|chain| chain.first()) {
            self.point_to_root_cause(root_cause, &mut diagnosis);
        }
        self.insert_steps(chains.concat(), &mut diagnosis);
        diagnosis
    }

    /// The traced object's own steps may already explain the mistake in `chain`. In that case, the
    /// own step replaces the chain, so that the advice does not appear twice.
    fn prefer_own_step(&self, chain: Chain, diagnosis: &Diagnosis) -> Chain {
        let [mistake] = &chain[..] else { return chain };
        let has_same_advice = |step: &&Step| {
            let advice = step.advice.as_deref().unwrap_or_default();
            mistake.is_mistake() && advice.contains(&mistake.remedy)
        };
        match diagnosis.trace.steps.iter().rfind(has_same_advice) {
            // A failed step is already shown as the cause.
            Some(step) if step.state == State::Failed => Vec::new(),
            Some(step) => vec![CallStep::new(step.clone(), self.traced.root)],
            None => chain,
        }
    }

    fn point_to_root_cause(&self, root_cause: &CallStep, diagnosis: &mut Diagnosis) {
        let trace = &mut diagnosis.trace;
        let mut explains_failure = false;
        for step in &mut trace.steps {
            if may_be_caused_by_calls(self.traced, step) {
                root_cause.refer_to_as_cause_of(step);
                explains_failure = true;
            }
        }

        // If the trace has failed for another reason, then that reason is more important.
        let Step { id, object, message, .. } = &root_cause.step;
        if trace.state == State::Failed && !explains_failure {
            trace.summary += &format!(" A call fails too: see the warning about {object}.");
            return;
        }
        let namespace = match &root_cause.namespace {
            namespace if *namespace == self.traced.root.metadata.namespace => String::new(),
            namespace => format!(" in namespace {namespace}"),
        };
        let message = message.trim_end_matches('.');
        trace.summary +=
            &format!(" A call fails. The root cause is in {object}{namespace}: {message}.");
        trace.state = trace.state.max(State::Warning);
        diagnosis.root_cause = Some(id.clone());
    }

    /// Inserts the steps of the calls. The trace stays sorted by state, and the traced object's own
    /// problems remain at its end.
    fn insert_steps(&self, call_steps: Vec<CallStep>, diagnosis: &mut Diagnosis) {
        let steps = &mut diagnosis.trace.steps;
        let mut known_ids = BTreeSet::from_iter(steps.iter().map(|step| step.id.clone()));
        let mut own_problems =
            steps.split_off(steps.partition_point(|step| step.state < State::Warning));

        // Several calls can lead to the same broken application, which is shown only once.
        for CallStep { mut step, namespace, log, .. } in call_steps {
            if !known_ids.insert(step.id.clone()) {
                continue;
            }
            if namespace != self.traced.root.metadata.namespace {
                step.message =
                    format!("{} (in namespace {namespace})", step.message.trim_end_matches('.'));
                diagnosis.namespaces.insert(step.id.clone(), namespace);
            }
            if let Some(log) = log {
                diagnosis.logs.insert(step.id.clone(), log);
            }
            let position = steps.partition_point(|earlier| earlier.state <= step.state);
            steps.insert(position, step);
        }
        steps.append(&mut own_problems);
    }
}
