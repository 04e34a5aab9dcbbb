//! Recognizes in a container's log that the API server has forbidden one of its requests.

use super::TracedContainer;
use crate::trace::advice::{Finding, contains_any_phrase};
use crate::trace::foreign::api_client;
use crate::trace::permissions::{ForbiddenRequest, PermissionCheck};

impl TracedContainer<'_> {
    /// Returns a finding if the log `line` reports a forbidden request of the pod's ServiceAccount.
    pub(super) fn recognize_forbidden_request(&self, line: &str) -> Option<Finding> {
        if !contains_any_phrase(line, api_client::FORBIDDEN) {
            return None;
        }
        let account = &self.pod.spec.service_account_name;
        let user = format!("system:serviceaccount:{}:{account}", self.pod.metadata.namespace);
        // Some programs print only the status of the response. That status can come from any
        // server, so it counts only if the container's command talks to the API server. A working
        // server also logs the status of its own responses, so the container must be in trouble.
        let is_in_trouble = !self.status.ready || self.is_previous_log;
        let is_status_from_api_server = is_in_trouble
            && contains_any_phrase(line, api_client::FORBIDDEN_STATUS)
            && self.command_and_args().any(|word| contains_any_phrase(word, api_client::SERVER));
        if !line.contains(&user) && !is_status_from_api_server {
            return None;
        }

        let request = ForbiddenRequest::parse(line);
        let action = request.as_ref().map(|request| format!(" to {}", request.action()));
        let cause = format!(
            "The container's log says that the API server forbids a request of ServiceAccount \
             {account}{}",
            action.unwrap_or_default()
        );
        let check = PermissionCheck::new(self.cluster, self.pod, request);
        if !check.is_allowed_now() {
            return Some(Finding::new(cause, check.remedy()));
        }
        // The log keeps the error after the user has granted the permission.
        let remedy = "The ServiceAccount has this permission now, so let the program try again.";
        (!self.status.ready).then(|| Finding::new(cause, remedy))
    }
}
