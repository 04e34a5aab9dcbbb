//! The second round of mutation.
//!
//! If a mutating policy or webhook has changed the object, all plug-ins run a second time.
//! Of the policies and webhooks only those run again that want it and whose input has
//! changed since.

use std::collections::HashSet;

use serde_json::Value;

/// State of the mutating policies and webhooks of one request.
#[derive(Debug, Default)]
pub(crate) struct MutationRounds {
    pub(crate) policies: ReinvocationState,
    pub(crate) webhooks: ReinvocationState,
}

impl MutationRounds {
    /// Whether a policy or webhook has changed the object.
    pub(crate) fn has_changed_object(&self) -> bool {
        self.policies.has_changed_object || self.webhooks.has_changed_object
    }

    /// Begins the second round.
    pub(crate) fn begin_second_round(&mut self) {
        self.policies.is_second_round = true;
        self.webhooks.is_second_round = true;
    }
}

/// State of either the policies or the webhooks.
#[derive(Debug, Default)]
pub(crate) struct ReinvocationState {
    /// Whether this is the second round.
    pub(crate) is_second_round: bool,
    has_changed_object: bool,
    /// Webhooks and policies that were called and want to be called again, and those of
    /// them after whose call the object has changed.
    up_to_date: HashSet<String>,
    outdated: HashSet<String>,
    /// The object at the end of the first round.
    first_round_object: Option<Value>,
}

impl ReinvocationState {
    /// Begins the calls. In the second round the plug-ins may have changed the object.
    pub(crate) fn begin_calls(&mut self, object: Option<&Value>) {
        if self.is_second_round && self.first_round_object.as_ref() != object {
            self.outdated.extend(self.up_to_date.drain());
        }
    }

    /// Whether this policy or webhook has nothing new to see.
    pub(crate) fn should_skip(&self, id: &str) -> bool {
        self.is_second_round && !self.outdated.contains(id)
    }

    /// Notes a call, whether it has changed the object, and whether it may be repeated.
    pub(crate) fn record_call(&mut self, id: &str, changed: bool, allows_reinvocation: bool) {
        if changed {
            self.has_changed_object = true;
            self.outdated.extend(self.up_to_date.drain());
        }
        if allows_reinvocation {
            self.up_to_date.insert(id.to_owned());
        }
    }

    /// Ends the calls.
    pub(crate) fn end_calls(&mut self, object: Option<&Value>) {
        if !self.is_second_round {
            self.first_round_object = object.cloned();
        }
    }
}
