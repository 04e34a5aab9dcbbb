//! Tracks which mutating policies and webhooks must be called a second time (reinvocation).
//!
//! If a mutating policy or webhook has changed the object, a second round of mutation follows, in
//! which all plug-ins run again. A policy or webhook runs again only if its `reinvocationPolicy` is
//! `IfNeeded` and the object has changed since its first call.

use std::collections::HashSet;

use serde_json::Value;

/// The reinvocation state of the mutating policies and of the mutating webhooks for one request.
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

/// Tracks which mutating policies, or which mutating webhooks, must be called again in the second
/// round.
#[derive(Debug, Default)]
pub(crate) struct ReinvocationState {
    /// Whether the request is in its second round of mutation.
    pub(crate) is_second_round: bool,
    has_changed_object: bool,
    /// The IDs of the webhooks or policies that allow reinvocation and have seen the current
    /// object.
    up_to_date: HashSet<String>,
    /// The IDs of the webhooks or policies that must be called again, because the object has
    /// changed since their call.
    outdated: HashSet<String>,
    /// The object at the end of the first round.
    first_round_object: Option<Value>,
}

impl ReinvocationState {
    /// Starts a round of calls. In the second round, the plug-ins may have changed the object since
    /// the first round ended. In that case, all webhooks or policies that allow reinvocation must
    /// be called again.
    pub(crate) fn before_mutating_webhooks_or_policies(&mut self, object: Option<&Value>) {
        if self.is_second_round && self.first_round_object.as_ref() != object {
            self.outdated.extend(self.up_to_date.drain());
        }
    }

    /// Whether the policy or webhook `id` is skipped, because this is the second round and it needs
    /// no reinvocation.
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

    /// Finishes a round of calls. After the first round, saves the object so that later changes can
    /// be detected.
    pub(crate) fn after_mutating_webhooks_or_policies(&mut self, object: Option<&Value>) {
        if !self.is_second_round {
            self.first_round_object = object.cloned();
        }
    }
}
