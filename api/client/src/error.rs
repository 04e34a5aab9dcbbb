//! Formats errors for users and logs. Also recognizes the error for a namespace that is being
//! deleted.

use std::error::Error;

/// Formats an error and all its causes on one line. For an error from the API server, only the
/// server's message is shown.
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    let mut next = Some(error);
    while let Some(error) = next {
        if !text.is_empty() {
            text.push_str(": ");
        }
        if let Some(kube::Error::Api(status)) = error.downcast_ref() {
            text.push_str(&status.message);
            break;
        }
        text.push_str(&error.to_string());
        next = error.source();
    }
    text
}

/// Whether the API server rejected a request because the namespace is being deleted. No new objects
/// can be created in such a namespace.
pub fn is_namespace_terminating(error: &kube::Error) -> bool {
    let kube::Error::Api(status) = error else { return false };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    status.code == 403 && causes.any(|cause| cause.reason == "NamespaceTerminating")
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot make a pod")]
    struct PodCreationError(#[source] kube::Error);

    #[test]
    fn api_errors_show_the_servers_message() {
        let status = Status::failure("pods \"a\" is forbidden: exceeded quota", "Forbidden");
        let refused = PodCreationError(kube::Error::Api(Box::new(status)));
        assert_eq!(chain(&refused), "cannot make a pod: pods \"a\" is forbidden: exceeded quota");
        let broken = std::io::Error::other("no route");
        assert_eq!(chain(&broken), "no route");
    }
}
