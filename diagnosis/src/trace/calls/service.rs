//! Checks one call to a Service, in the order in which a connection meets the obstacles: the name,
//! the port, the endpoints, the NetworkPolicies, and finally the calls of the called application.

use std::rc::Rc;

use jiff::SignedDuration;
use skiff_api::mesh;

use super::check::{CheckedCall, Checker};
use super::observations::Outcome;
use super::ports::CalledPort;
use super::report::{CallStep, Chain, may_be_caused_by_calls};
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::{Object, array_items};
use crate::trace::advice::{Finding, command_arguments_for};
use crate::trace::container::REFERS_TO_LOCALHOST;
use crate::trace::network::{
    Connection, End, PolicyVerdict, blocked_dns_warning, live_pods_selected_by,
};
use crate::trace::{Answers, Clock, Diagnosis, Scope, Stage, State, Step};

/// The maximum number of a Service's pods whose NetworkPolicies are checked for one call.
const MAX_CHECKED_SERVERS: usize = 10;
/// A node needs up to this time to apply a change of endpoints or policies.
const RULE_DELAY: SignedDuration = SignedDuration::from_secs(3);

/// A call to a Service, with everything that is known about the called application.
struct ServiceCall<'a> {
    checked: CheckedCall<'a>,
    service: &'a Object,
    /// The scope, the answers and the trace of the called application.
    scope: &'a Scope<'a>,
    answers: &'a Answers,
    diagnosis: Rc<Diagnosis>,
    /// The pods that the call can lead to, whether they are ready or not.
    pods: Vec<&'a Object>,
}

impl<'a> Checker<'a> {
    /// Checks a call to `service`. `member` is set if the call names one pod of the Service.
    pub(super) fn check_call_to_service(
        &mut self,
        checked: CheckedCall<'a>,
        service: &'a Object,
        member: Option<&str>,
    ) -> Chain {
        let Some(application) = self.graph.called.get(service.metadata.uid.as_str()) else {
            let result = "not checked, because the trace has reached its limit of Services";
            return vec![checked.step(State::Unchecked, service, result, "")];
        };
        let scope = &application.scope;
        let answers = self.answers_for(&service.metadata.namespace);
        let diagnosis = self.diagnosis_of(service, scope);
        let pods = live_pods_selected_by(scope, service).collect();
        let mut call = ServiceCall { checked, service, scope, answers, diagnosis, pods };

        // The name.
        if let Some(step) = call.check_use_of_cluster_dns() {
            return vec![step];
        }
        if service.spec.r#type == "ExternalName" {
            let cause = call.last_step(|step| step.stage == Stage::Endpoint, State::Warning);
            return cause.map(|cause| self.chain_through(&call, cause)).unwrap_or_default();
        }
        if let Some(member) = member
            && let Err(step) = call.select_member(member)
        {
            return Vec::from_iter(step);
        }
        if call.may_be_routed_by_mesh() {
            return vec![call.unchecked("the routes of the mesh are not checked here")];
        }

        // The port.
        let mut ports = match CalledPort::candidates(checked.call, service) {
            Ok(ports) => ports,
            Err(finding) => return vec![checked.mistake_of_caller(finding)],
        };

        // The endpoints. If the pod calls its own Service, its own trace already covers them.
        let calls_own_service = checked.call.pod.metadata.namespace == service.metadata.namespace
            && service.selects_pod(checked.call.pod);
        let port_fault = ports.first().and_then(|port| call.fault_of_port(*port));
        ports.retain(|port| call.fault_of_port(*port).is_none());
        let has_endpoint = call.has_ready_endpoint();
        if !has_endpoint || ports.is_empty() && port_fault.is_some() {
            let cause = port_fault.or_else(|| call.cause_of_missing_endpoints());
            return match cause {
                _ if calls_own_service => Vec::new(),
                Some(cause) => self.chain_through(&call, cause),
                // The application may be waiting for a Service that it cannot reach.
                None => {
                    self.check_next_tier(&call).unwrap_or_else(|| vec![call.waiting_for_endpoint()])
                }
            };
        }
        if let Some(step) = call.check_reachable_pods(&ports) {
            return vec![step];
        }

        // The NetworkPolicies.
        let verdict = call.check_policies(&ports);
        if let PolicyVerdict::Denied { policy, finding } = verdict {
            // A pod often has its own address in a variable only to pass it on to clients.
            let is_only_advertised = calls_own_service && checked.call.lookup.is_none();
            return Vec::from_iter(
                (!is_only_advertised).then(|| checked.denied_by(policy, finding)),
            );
        }
        if let Some(step) = call.check_observed_connection(&self.graph.clock) {
            return vec![step];
        }

        // The call arrives. But the application cannot do its work if its own calls fail.
        if !calls_own_service && let Some(chain) = self.check_next_tier(&call) {
            return chain;
        }
        vec![call.describe_success(&verdict)]
    }

    /// Builds the chain for a call to an application that is broken. `cause` is the step of the
    /// application's trace that says why.
    fn chain_through(&mut self, call: &ServiceCall<'a>, cause: &Step) -> Chain {
        let mut copied_cause = call.copy_step(cause);
        // A crash or a failed probe may be only a consequence of the application's own calls.
        let mut chain = Vec::new();
        if may_be_caused_by_calls(call.scope, cause) {
            chain = self.failed_calls_behind(call.service);
        }
        if let Some(root_cause) = chain.first() {
            root_cause.refer_to_as_cause_of(&mut copied_cause.step);
        }
        chain.push(copied_cause);
        let result = format!("Service {} does not work", call.service.name());
        let advice = call.advice_to_trace_application();
        chain.push(call.checked.step(State::Warning, call.service, &result, &advice));
        chain
    }

    /// Returns a chain if the called application is ready, but its own calls fail.
    fn check_next_tier(&mut self, call: &ServiceCall<'a>) -> Option<Chain> {
        let mut chain = self.failed_calls_behind(call.service);
        if chain.is_empty() {
            // A call to `localhost` never leaves the pod, so only the container's own check finds it.
            let is_about_localhost = |step: &Step| step.message.ends_with(REFERS_TO_LOCALHOST);
            let cause = call.last_step(is_about_localhost, State::Warning)?;
            chain.push(call.copy_step(cause));
        }
        let result = format!("the pods of Service {} make calls that fail", call.service.name());
        let advice = call.advice_to_trace_application();
        // The message says that this call itself works, but the step still warns.
        let mut arrived = call.checked.step(State::Done, call.service, &result, &advice);
        arrived.step.state = State::Warning;
        chain.push(arrived);
        Some(chain)
    }
}

impl<'a> ServiceCall<'a> {
    /// Returns a warning if the pod needs cluster DNS for this call, but cannot use it.
    fn check_use_of_cluster_dns(&self) -> Option<CallStep> {
        let CheckedCall { scope, call } = self.checked;
        let spec = &call.pod.spec;
        let uses_address = call.host.parse::<std::net::IpAddr>().is_ok();
        if uses_address || !spec.host_aliases.is_empty() {
            return None;
        }
        if let Some((policy, finding)) = blocked_dns_warning(scope, call.pod, self.answers) {
            return Some(self.checked.mistake_in(policy, finding));
        }
        let (setting, right_policy) = match spec.dns_policy.as_str() {
            _ if spec.dns_config.is_some() => return None,
            "Default" if !spec.host_network => ("dnsPolicy Default", "ClusterFirst"),
            "Default" | "ClusterFirst" if spec.host_network => {
                ("hostNetwork", "ClusterFirstWithHostNet")
            }
            _ => return None,
        };
        Some(self.checked.mistake_of_caller(Finding::new(
            format!("with {setting}, the pod uses the node's DNS server, which knows no Services"),
            format!("Set dnsPolicy to {right_policy}."),
        )))
    }

    /// Limits the call to the pod with the host name `member`. Fails if DNS has no such name, with a
    /// warning if that is a mistake.
    fn select_member(&mut self, member: &str) -> Result<(), Option<CallStep>> {
        let slices = self.scope.cluster.endpoint_slices_of(self.service);
        let mut endpoints = slices.flat_map(Object::ready_endpoints);
        let endpoint = endpoints.find(|endpoint| {
            let address = endpoint.addresses.first().map_or("", String::as_str);
            endpoint.hostname == member || address.replace(['.', ':'], "-") == member
        });
        let pod_name = endpoint.map_or(member, |endpoint| &endpoint.target_ref.name);
        let pod = self.pods.iter().copied().find(|pod| pod.name() == pod_name);
        let name = self.service.name();

        let finding = match pod {
            Some(pod) if endpoint.is_none() && pod.spec.subdomain != name => Finding::new(
                format!("pod {member} has no DNS name in Service {name}"),
                format!(
                    "Set the StatefulSet's serviceName to {name}, which requires creating the \
                     StatefulSet again. A single pod needs hostname and subdomain instead."
                ),
            ),
            _ if endpoint.is_some() || pod.is_some() || self.pods.is_empty() => {
                self.pods = Vec::from_iter(pod);
                return Ok(());
            }
            // The members of a group often know the names of peers that do not exist yet.
            _ if self.service.selects_pod(self.checked.call.pod) => return Err(None),
            _ => {
                let names = || self.pods.iter().map(|pod| pod.name());
                let example = nearest(member, names()).or(names().next()).unwrap_or_default();
                Finding::new(
                    format!("Service {name} has no pod with the host name {member}"),
                    format!("Use a pod that exists, such as {example}, or use the name {name}."),
                )
            }
        };
        let object = pod.unwrap_or(self.checked.call.pod);
        let cluster = if pod.is_some() { self.scope.cluster } else { self.checked.scope.cluster };
        Err(Some(self.checked.mistake_in(cluster.top_level_owner(object), finding)))
    }

    /// Returns whether the mesh may send the call to another Service than the called one.
    fn may_be_routed_by_mesh(&self) -> bool {
        let cluster = self.scope.cluster;
        let list = |kind| cluster.list(kind, &self.service.metadata.namespace);
        let name = self.service.name();
        let names_service = |virtual_service: &Object| {
            let mut hosts =
                array_items(&virtual_service.spec.hosts).filter_map(|host| host.as_str());
            hosts.any(|host| host.split('.').next() == Some(name))
        };
        let is_attached_to_service = |route: &Object| {
            let mut parents = array_items(&route.spec.parent_refs);
            parents.any(|parent| parent["kind"] == "Service" && parent["name"] == name)
        };
        self.checked.call.pod.has_true_condition(mesh::CONDITION)
            && (list(Kind::VirtualService).any(names_service)
                || Kind::ROUTES.iter().flat_map(|kind| list(*kind)).any(is_attached_to_service))
    }

    /// Returns the last step of the called application's trace that `is_wanted` accepts, and that is
    /// at least as bad as `state`.
    fn last_step(&self, is_wanted: impl Fn(&Step) -> bool, state: State) -> Option<&Step> {
        self.diagnosis.trace.steps.iter().rfind(|step| step.state >= state && is_wanted(step))
    }

    /// Returns the step that says why the Service refuses connections to `port`, if it does.
    fn fault_of_port(&self, port: CalledPort<'_>) -> Option<&Step> {
        let CalledPort::OfService(port) = port else { return None };
        let part = format!("{}/{}", port.port, port.protocol());
        let ids = [(Stage::Socket, part.as_str()), (Stage::Endpoint, &part), (Stage::Endpoint, "")];
        let ids = ids.map(|(stage, part)| Step::new(stage, self.service, part).id);
        self.last_step(|step| ids.contains(&step.id), State::Failed)
    }

    fn has_ready_endpoint(&self) -> bool {
        let mut slices = self.scope.cluster.endpoint_slices_of(self.service);
        let has_selector = self.service.selector_labels().next().is_some();
        slices.any(|slice| slice.ready_endpoints().next().is_some())
            && (!has_selector || !self.ready_pods().is_empty())
    }

    fn ready_pods(&self) -> Vec<&'a Object> {
        self.pods.iter().copied().filter(|pod| pod.has_true_condition("Ready")).collect()
    }

    /// Returns the step that says why the Service has no ready pod. Later stages, such as a route in
    /// front of the Service, do not matter for a call from a pod.
    fn cause_of_missing_endpoints(&self) -> Option<&Step> {
        self.last_step(|step| step.stage <= Stage::Endpoint, State::Failed)
    }

    /// Returns a warning if the Service has ready pods, but this call cannot reach any of them.
    fn check_reachable_pods(&self, ports: &[CalledPort<'_>]) -> Option<CallStep> {
        let pods = self.ready_pods();
        let node = &self.checked.call.pod.spec.node_name;
        let has_local_pod = pods.iter().any(|pod| pod.spec.node_name == *node);
        let is_local_only = self.service.spec.internal_traffic_policy == "Local"
            && self.service.cluster_ip().is_some();
        if is_local_only && !has_local_pod && !pods.is_empty() {
            let finding = Finding::new(
                format!("internalTrafficPolicy is Local, and the Service has no pod on {node}"),
                "Set internalTrafficPolicy to Cluster.",
            );
            return Some(self.checked.mistake_in(self.service, finding));
        }
        let finding = ports.first()?.find_closed_pod_port(&pods, self.answers)?;
        Some(self.checked.mistake_of_caller(finding))
    }

    /// Checks the NetworkPolicies. If the called port is not known, one open port is enough.
    fn check_policies(&self, ports: &[CalledPort<'a>]) -> PolicyVerdict<'a> {
        let mut verdicts = Vec::from_iter(ports.iter().map(|port| self.check_policies_for(*port)));
        verdicts.sort_by_key(PolicyVerdict::severity);
        verdicts.into_iter().next().unwrap_or(PolicyVerdict::Unknown)
    }

    /// Checks the NetworkPolicies for one port. The Service may choose any of its ready pods, so the
    /// worst verdict counts.
    fn check_policies_for(&self, port: CalledPort<'a>) -> PolicyVerdict<'a> {
        let servers = self.ready_pods().into_iter().take(MAX_CHECKED_SERVERS);
        let verdicts = servers.filter_map(|pod| {
            let connection = Connection {
                client: self.checked.client(),
                server: End { scope: self.scope, pod },
                protocol: port.protocol(),
                called_port: port.number(),
                pod_port: port.number_at(pod)?,
            };
            Some(connection.check_policies())
        });
        verdicts.max_by_key(PolicyVerdict::severity).unwrap_or(PolicyVerdict::Unknown)
    }

    /// Returns a warning if the pod's connections fail, although the objects show no reason.
    fn check_observed_connection(&self, clock: &Clock) -> Option<CallStep> {
        let failure = self.checked.recent_failure()?;
        let connection = self.checked.call.connection?;

        // The failure proves nothing if the server has started to listen since then. If the sockets
        // are known, the earlier checks have already found that the server listens now.
        let are_sockets_known =
            self.pods.iter().any(|pod| self.answers.facts.current_sockets_of(pod).is_ok());
        if connection.outcome == Outcome::Refused && (are_sockets_known || self.answers.is_pending)
        {
            return None;
        }
        // It also proves nothing if the pod, the endpoints or the policies have changed since then.
        let policies = [self.checked.scope, self.scope].into_iter().flat_map(|scope| {
            scope.cluster.list(Kind::NetworkPolicy, &scope.root.metadata.namespace)
        });
        let changed_objects = self
            .scope
            .cluster
            .endpoint_slices_of(self.service)
            .chain(policies)
            .chain([self.checked.call.pod]);
        let last_change = changed_objects.filter_map(|object| object.marks.modified.time).max();
        let age = SignedDuration::from_secs(connection.age_seconds).saturating_add(RULE_DELAY);
        if last_change > clock.now()?.checked_sub(age).ok() {
            return None;
        }

        let cause = format!("its connections {failure}, although the Service has ready endpoints");
        let first_check = if self.pods.is_empty() {
            "Check the addresses and ports in the Service's EndpointSlice."
        } else {
            "If this continues, run `skiff check` on the nodes of both pods, because a firewall may \
             be in the way."
        };
        let remedy = format!("{first_check} {}", self.checked.why_connect_advice());
        Some(self.checked.step(State::Warning, self.service, &cause, &remedy))
    }

    fn describe_success(&self, verdict: &PolicyVerdict<'_>) -> CallStep {
        let is_mesh_policy = |step: &Step| {
            let object = self.scope.object_of_trace_step(step);
            step.stage == Stage::Rule
                && object.is_some_and(|found| Kind::MESH.contains(&found.kind))
        };
        if self.last_step(is_mesh_policy, State::Unchecked).is_some() {
            return self.unchecked("the policies of the mesh are not checked here");
        }
        let outcome = self.checked.call.connection.map(|connection| connection.outcome);
        let result = match verdict {
            PolicyVerdict::Allowed => {
                "the Service has ready endpoints, and no policy denies the call"
            }
            _ if outcome == Some(Outcome::Accepted) => "its last connection was accepted",
            _ => {
                return self.unchecked(
                    "the Service has ready endpoints, but its NetworkPolicies are not checked",
                );
            }
        };
        self.checked.step(State::Done, self.service, result, "")
    }

    fn unchecked(&self, result: &str) -> CallStep {
        self.checked.step(
            State::Unchecked,
            self.service,
            result,
            &self.checked.why_connect_advice(),
        )
    }

    fn waiting_for_endpoint(&self) -> CallStep {
        // A Service without pods is not waiting if a TrafficPolicy has scaled its workload to zero.
        let is_starting = self.diagnosis.trace.state >= State::Waiting;
        let state = if is_starting { State::Waiting } else { State::Unchecked };
        let result = "the Service has no ready endpoint at the moment";
        self.checked.step(state, self.service, result, &self.advice_to_trace_application())
    }

    fn advice_to_trace_application(&self) -> String {
        let arguments = command_arguments_for(self.scope.root);
        format!("To see all steps of the called application, run skiffctl trace {arguments}")
    }

    /// Copies a step from the trace of the called application, as a warning.
    fn copy_step(&self, original: &Step) -> CallStep {
        let mut step = Step { state: State::Warning, ..original.clone() };
        // Clients take every pod in a trace for a pod of the traced object. So the step names the
        // Service instead, and its message names the pod.
        if let Some(pod) = original.object.strip_prefix("pod/") {
            step.message = format!("Pod {pod}: {}", step.message);
            step.object = self.service.kind_and_name();
        }
        let log = self.diagnosis.logs.get(&original.id).cloned();
        CallStep { log, ..CallStep::new(step, self.service) }
    }
}
