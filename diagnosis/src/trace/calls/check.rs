//! Checks the calls of an application, and continues in the applications that it calls.
//!
//! The result for one call is a chain of steps. If the call fails, the chain begins with the root
//! cause, and leads back through the tiers to the calling pod.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

use super::CallGraph;
use super::collect::Call;
use super::names::NameCheck;
use super::report::{CallStep, Chain, state_of};
use super::targets::Target;
use crate::cluster::Key;
use crate::kind::Kind;
use crate::object::Object;
use crate::trace::advice::Finding;
use crate::trace::network::{Connection, End, PolicyVerdict, egress_policy_names};
use crate::trace::{Answers, Diagnosis, Scope, Stage, State, Step};

/// A failed connection without a known cause is reported only if it is at most this many seconds
/// old. The cause of an older failure may be gone.
const UNEXPLAINED_FAILURE_SECONDS: i64 = 20;

/// Checks the calls in a [`CallGraph`].
pub(super) struct Checker<'a> {
    pub(super) graph: &'a CallGraph<'a>,
    /// Stands for the answers of a namespace that have not arrived yet.
    missing_answers: &'a Answers,
    /// The trace of each called application, by the UID of its Service.
    diagnoses: BTreeMap<&'a str, Rc<Diagnosis>>,
    /// The steps of the failed calls of each called application, by the UID of its Service. The list
    /// is empty while the application is being checked, so that a cycle of calls ends.
    failures: BTreeMap<&'a str, Chain>,
}

/// One call, and the application that makes it.
#[derive(Clone, Copy)]
pub(super) struct CheckedCall<'a> {
    pub(super) scope: &'a Scope<'a>,
    pub(super) call: &'a Call<'a>,
}

impl<'a> Checker<'a> {
    pub(super) fn new(graph: &'a CallGraph<'a>, missing_answers: &'a Answers) -> Self {
        Self { graph, missing_answers, diagnoses: BTreeMap::new(), failures: BTreeMap::new() }
    }

    /// Checks the `calls` of the application in `scope`, and returns one chain for each destination.
    /// The calls that a node has seen failing come first, because they are the most likely causes.
    pub(super) fn check_calls(
        &mut self,
        scope: &'a Scope<'a>,
        calls: &'a [Call<'a>],
    ) -> Vec<Chain> {
        // Replicas make the same calls. Keep the worst result for each destination.
        let mut results: BTreeMap<String, (&Call<'_>, Chain)> = BTreeMap::new();
        for call in calls {
            let checked = CheckedCall { scope, call };
            let chain = self.check_call(checked, calls);
            let is_outdated =
                matches!(&chain[..], [step] if step.is_mistake()) && !call.is_current();
            let known_state = results.get(&checked.id()).map(|(_, known)| state_of(known));
            if !chain.is_empty() && !is_outdated && known_state < Some(state_of(&chain)) {
                results.insert(checked.id(), (call, chain));
            }
        }
        let mut results = Vec::from_iter(results.into_values());
        results.sort_by_key(|(call, _)| !call.was_seen_failing());
        results.into_iter().map(|(_, chain)| chain).collect()
    }

    /// Returns the steps of the failed calls that the application behind `service` makes.
    pub(super) fn failed_calls_behind(&mut self, service: &'a Object) -> Chain {
        let uid = service.metadata.uid.as_str();
        let Some(application) = self.graph.called.get(uid) else { return Vec::new() };
        if let Some(known) = self.failures.get(uid) {
            return known.clone();
        }
        self.failures.insert(uid, Vec::new());
        let chains = self.check_calls(&application.scope, &application.calls);

        // Several calls can lead to the same broken application. Keep its steps only once, because
        // their number would otherwise multiply with each tier.
        let failed_chains = chains.into_iter().filter(|chain| state_of(chain) >= State::Warning);
        let mut known_ids = BTreeSet::new();
        let steps = failed_chains.flatten().filter(|entry| known_ids.insert(entry.step.id.clone()));
        let steps = Vec::from_iter(steps);
        self.failures.insert(uid, steps.clone());
        steps
    }

    /// Returns the trace of the application behind `service`. It is computed only once.
    pub(super) fn diagnosis_of(&mut self, service: &'a Object, scope: &Scope<'_>) -> Rc<Diagnosis> {
        let answers = self.answers_for(&service.metadata.namespace);
        let entry = self.diagnoses.entry(&service.metadata.uid);
        Rc::clone(entry.or_insert_with(|| Rc::new(scope.diagnosis(answers))))
    }

    pub(super) fn answers_for(&self, namespace: &str) -> &'a Answers {
        self.graph.answers.by_namespace.get(namespace).unwrap_or(self.missing_answers)
    }

    fn check_call(&mut self, checked: CheckedCall<'a>, all_calls: &'a [Call<'a>]) -> Chain {
        let call = checked.call;
        let step = match &call.target {
            Target::Service { service, member } => {
                return self.check_call_to_service(checked, service, member.as_deref());
            }
            Target::Hidden { namespace } if !call.has_failed_lookup() => {
                Some(checked.check_call_to_hidden_namespace(namespace))
            }
            Target::UnknownName | Target::Hidden { .. } => {
                let check = NameCheck {
                    call,
                    other_calls: all_calls,
                    cluster: checked.scope.cluster,
                    answers: self.answers_for(&call.pod.metadata.namespace),
                    namespaces: &self.graph.namespaces,
                };
                check.find_mistake().map(|finding| checked.mistake_of_caller(finding))
            }
            Target::Pod(server) => self.check_call_to_pod(checked, server),
            Target::UnknownAddress => {
                checked.check_call_to_unknown_address(all_calls, self.missing_answers.dns)
            }
        };
        Vec::from_iter(step)
    }

    /// Explains a failed connection to the address of a pod.
    fn check_call_to_pod(&self, checked: CheckedCall<'a>, server: &'a Object) -> Option<CallStep> {
        let namespace = &server.metadata.namespace;
        let cluster = self.graph.namespaces.get(namespace)?;
        let server_scope = Scope::of(cluster, &Key::new(Kind::Pod, namespace, server.name()), 1)?;
        let port = checked.call.port?;
        let connection = Connection {
            client: checked.client(),
            server: End { scope: &server_scope, pod: server },
            protocol: "TCP",
            called_port: port,
            pod_port: port,
        };
        if let PolicyVerdict::Denied { policy, finding } = connection.check_policies() {
            return Some(checked.denied_by(policy, finding));
        }
        // It is normal that a pod refuses connections while it is not ready.
        let ready = server.condition("Ready").filter(|condition| condition.status == "True")?;
        let age_seconds = checked.call.connection?.age_seconds;
        let seconds_ready = self.missing_answers.clock.seconds_since(ready.last_transition_time);
        let was_ready = seconds_ready.is_none_or(|seconds| seconds > age_seconds + 1);
        let failure = checked.recent_failure().filter(|_| was_ready)?;
        let cause = format!("its connections to pod {} {failure}", server.name());
        Some(checked.mistake_of_caller(Finding::new(cause, checked.why_connect_advice())))
    }
}

impl<'a> CheckedCall<'a> {
    pub(super) fn client(self) -> End<'a> {
        End { scope: self.scope, pod: self.call.pod }
    }

    fn workload(self) -> &'a Object {
        self.scope.cluster.top_level_owner(self.call.pod)
    }

    /// Returns the ID of the call's step. It is the same for all replicas of a workload.
    fn id(self) -> String {
        let destination = match &self.call.target {
            Target::Service { service, member: None } => &service.metadata.uid,
            _ => &self.call.host,
        };
        let port = self.call.port.unwrap_or_default();
        format!("{}{}/{destination}/{port}", Step::CALL_ID_PREFIX, self.workload().metadata.uid)
    }

    /// Names the destination, and says how the trace knows about the call.
    fn describe_destination(self) -> String {
        let destination = self.call.destination();
        match &self.call.place {
            Some(place) => format!("{destination} (from {})", place.name),
            None => format!("{destination} (a call that its node has seen)"),
        }
    }

    /// Creates the step of this call. The step names `object`, and its message continues with
    /// `result`.
    pub(super) fn step(
        self,
        state: State,
        object: &Object,
        result: &str,
        advice: &str,
    ) -> CallStep {
        let verb = if state >= State::Warning { "cannot call" } else { "calls" };
        let pod = self.call.pod.name();
        let message = format!("Pod {pod} {verb} {}: {result}", self.describe_destination());
        // Clients take every pod in a trace for a pod of the traced object. So a step about a pod
        // names the object through which the trace has reached that pod.
        let object = if object.kind == Kind::Pod { self.scope.root } else { object };
        // The JSON of a trace has a fixed set of stages, so the ID marks the step as a call.
        let step = Step::new(Stage::Packets, object, "").failed(&message, advice);
        CallStep::new(Step { id: self.id(), state, ..step }, object)
    }

    /// Creates a warning about a mistake that the user must correct in `object`.
    pub(super) fn mistake_in(self, object: &Object, finding: Finding) -> CallStep {
        let advice = format!("For {}: {}", object.kind_and_name(), finding.remedy);
        let step = self.step(State::Warning, object, &finding.cause, &advice);
        CallStep { remedy: finding.remedy, ..step }
    }

    /// Creates a warning about a call that `policy` denies.
    pub(super) fn denied_by(self, policy: &Object, finding: Finding) -> CallStep {
        let mut denial = self.mistake_in(policy, finding);
        // The user may have made the call by hand to test the policy, or the pod may never make it.
        let is_certain = self.call.place.is_some() && self.call.was_seen_failing();
        if let Some(advice) = denial.step.advice.as_mut().filter(|_| !is_certain) {
            *advice += " If the policy is meant to deny this call, change nothing.";
        }
        denial
    }

    /// Creates a warning about a mistake in the calling pod, such as a wrong name.
    pub(super) fn mistake_of_caller(self, finding: Finding) -> CallStep {
        self.mistake_in(self.workload(), finding)
    }

    /// Describes how the pod's connections fail, if they have failed a moment ago.
    pub(super) fn recent_failure(self) -> Option<&'static str> {
        let connection = self.call.connection?;
        connection
            .describe_failure()
            .filter(|_| connection.age_seconds <= UNEXPLAINED_FAILURE_SECONDS)
    }

    pub(super) fn why_connect_advice(self) -> String {
        let pod = self.call.pod;
        let port = if self.call.port.is_none() { ":PORT" } else { "" };
        format!(
            "Check this connection in detail: skiffctl why connect {} {}{port} -n {}",
            pod.name(),
            self.call.destination(),
            pod.metadata.namespace
        )
    }

    /// Reports a call to a namespace that the trace cannot look into. The step contains only what
    /// the calling pod itself has experienced, and is the same whether or not the Service exists.
    fn check_call_to_hidden_namespace(self, namespace: &str) -> CallStep {
        let limit = format!("this trace cannot look into namespace {namespace}");
        let Some(failure) = self.recent_failure() else {
            let result = format!("not checked, because {limit}");
            return self.step(State::Unchecked, self.workload(), &result, "");
        };
        let remedy = format!(
            "{}If you may not read namespace {namespace}, ask somebody who may read it to run this \
             trace.",
            self.egress_hint()
        );
        self.mistake_of_caller(Finding::new(
            format!("its connections {failure}, and {limit}"),
            remedy,
        ))
    }

    /// Explains a failed connection to an address that belongs to no known Service or pod.
    /// `cluster_dns` is the cluster IP of the DNS Service.
    fn check_call_to_unknown_address(
        self,
        all_calls: &[Call<'_>],
        cluster_dns: Option<IpAddr>,
    ) -> Option<CallStep> {
        let failure = self.recent_failure()?;
        let address = self.call.connection?.destination.ip();

        // The ranges of Services and of pods do not overlap. So a cluster IP has more leading bits
        // in common with another cluster IP than with the address of a pod.
        let pod_address = self.call.pod.status.pod_ip.parse().ok();
        let is_cluster_ip =
            common_prefix_bits(address, cluster_dns) > common_prefix_bits(address, pod_address);

        // Healthy programs also call the address of a pod that has just ended, for example to
        // collect metrics. And an address must stay hidden if it may be in a hidden namespace.
        let is_needed = is_cluster_ip || self.call.is_pod_in_trouble;
        let may_be_hidden =
            all_calls.iter().any(|call| matches!(call.target, Target::Hidden { .. }));
        if self.call.place.is_none() && (!is_needed || may_be_hidden) {
            return None;
        }
        let cause = format!(
            "its connections {failure}, and the trace finds no Service or pod with this address"
        );
        let remedy = format!(
            "{}Use the name of a Service instead of an address, because addresses change. If the \
             program has resolved a name only at its start, restart it.",
            self.egress_hint()
        );
        Some(self.mistake_of_caller(Finding::new(cause, remedy)))
    }

    /// Returns a sentence about the pod's egress policies, or nothing if it has none.
    fn egress_hint(self) -> String {
        let names = egress_policy_names(self.scope, self.call.pod);
        names
            .map(|names| format!("Check that an egress rule in {names} allows this call. "))
            .unwrap_or_default()
    }
}

/// Returns how many leading bits two addresses have in common. Returns `None` if they are not of the
/// same IP family.
fn common_prefix_bits(first: IpAddr, second: Option<IpAddr>) -> Option<u32> {
    match (first, second?) {
        (IpAddr::V4(first), IpAddr::V4(second)) => {
            Some((first.to_bits() ^ second.to_bits()).leading_zeros())
        }
        (IpAddr::V6(first), IpAddr::V6(second)) => {
            Some((first.to_bits() ^ second.to_bits()).leading_zeros())
        }
        _ => None,
    }
}
