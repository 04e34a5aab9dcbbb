//! Tracks which mutating policies and webhooks must be called a second time (reinvocation).
//!
//! A second round of mutation follows if a mutating policy or webhook has changed the object. All
//! plug-ins run again in that round. A policy or webhook runs again only if its
//! `reinvocationPolicy` is `IfNeeded` and the object has changed since its first call.

use std::collections::HashSet;

use serde_json::Value;

/// Mutating admission runs a second time if a policy or a webhook has changed the object. This type
/// tracks, for one request, which policies and webhooks must then be called again.
#[derive(Debug, Default)]
pub(crate) struct MutatingAdmissionState {
    pub(crate) policies: ReinvocationState,
    pub(crate) webhooks: ReinvocationState,
}

impl MutatingAdmissionState {
    /// Whether a policy or webhook has changed the object.
    pub(crate) fn has_changed_object(&self) -> bool {
        self.policies.has_changed_object || self.webhooks.has_changed_object
    }

    /// Switches to the second round of mutation, in which only some policies and webhooks are
    /// called again.
    pub(crate) fn begin_second_mutation_run(&mut self) {
        self.policies.is_second_round = true;
        self.webhooks.is_second_round = true;
    }
}

/// Mutating admission runs in a second round if the first round has changed the object. This type
/// tracks which mutating policies, or which mutating webhooks, must be called again in that second
/// round.
#[derive(Debug, Default)]
pub(crate) struct ReinvocationState {
    /// Whether mutating admission is running for the second time for this request. That happens if
    /// a policy or a webhook changed the object the first time.
    pub(crate) is_second_round: bool,
    has_changed_object: bool,
    /// The IDs of the webhooks or policies with `reinvocationPolicy: IfNeeded` that have seen the
    /// current object. They want to be called again if the object changes.
    up_to_date: HashSet<String>,
    /// The IDs of the webhooks or policies that must be called again, because the object has
    /// changed since their call.
    outdated: HashSet<String>,
    /// The object after the first run of these mutating policies or webhooks.
    first_round_object: Option<Value>,
}

impl ReinvocationState {
    /// Call this method before running the mutating webhooks or policies. They run in up to two
    /// rounds for each request.
    ///
    /// Before the second round, the admission plug-ins may have changed the object. In that case,
    /// this method marks all webhooks or policies with `reinvocationPolicy: IfNeeded` to be called
    /// again.
    pub(crate) fn before_mutating_webhooks_or_policies(&mut self, object: Option<&Value>) {
        if self.is_second_round && self.first_round_object.as_ref() != object {
            self.outdated.extend(self.up_to_date.drain());
        }
    }

    /// Whether to skip the mutating policy or webhook `id`. The first run of mutating admission
    /// skips nothing. The second run for the same request calls only the policies and webhooks that
    /// must see a changed object.
    pub(crate) fn should_skip_webhook_or_policy(&self, id: &str) -> bool {
        self.is_second_round && !self.outdated.contains(id)
    }

    /// Records that the policy or webhook `id` was called. `changed` says whether the call has
    /// changed the object. `allows_reinvocation` says whether the call may be repeated in the
    /// second round.
    pub(crate) fn record_call(&mut self, id: &str, changed: bool, allows_reinvocation: bool) {
        if changed {
            self.has_changed_object = true;
            self.outdated.extend(self.up_to_date.drain());
        }
        if allows_reinvocation {
            self.up_to_date.insert(id.to_owned());
        }
    }

    /// Call this method after running the mutating webhooks or policies. If they ran for the first
    /// time for this request, it saves the object, so that later changes can be detected.
    pub(crate) fn after_mutating_webhooks_or_policies(&mut self, object: Option<&Value>) {
        if !self.is_second_round {
            self.first_round_object = object.cloned();
        }
    }
}
