//! Formats errors in kubectl's style: one line that includes the file and the object.

use kube::core::Status;
use serde::de::IgnoredAny;

/// Error context that says which operation failed, such as `error when creating "web.yaml"`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(crate) struct FailedOperation(pub(crate) String);

/// Error context that explains the cause of an error from the server, such as a mistake in a
/// manifest. The advice is printed after the server's message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Advice(pub(crate) String);

/// A request has got no response from the server. A write may still have taken effect.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unanswered {
    #[error("the server {server} does not answer; is it running? ({cause})")]
    Unreachable { server: String, cause: String },
    #[error("the server {server} has a certificate that is not trusted ({cause})")]
    UntrustedCertificate { server: String, cause: String },
}

/// An error that makes the process exit with a code other than 1. If `message` is empty, nothing is
/// printed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ErrorWithExitCode {
    pub(crate) code: u8,
    pub(crate) message: String,
}

/// Returns an error that has the same message as `error`, but makes the process exit with `code`.
pub(crate) fn with_exit_code(code: u8, error: &anyhow::Error) -> anyhow::Error {
    ErrorWithExitCode { code, message: format_without_error_prefix(error) }.into()
}

pub(crate) fn exit_code_of(error: &anyhow::Error) -> u8 {
    error.downcast_ref::<ErrorWithExitCode>().map_or(crate::skiffctl::FAILED, |error| error.code)
}

/// Phrases in the certificate errors of rustls, each with the fix to suggest. The errors are
/// recognized by their text, because the layers of the HTTP client hide their type.
const CERTIFICATE_FIXES: [(&str, &str); 3] = [
    (
        "certificate not valid for name",
        "start the master with that name in --tls-san, or run this command with \
         --tls-server-name kubernetes",
    ),
    ("certificate: BadSignature", OTHER_CLUSTER_FIX),
    ("certificate: UnknownIssuer", OTHER_CLUSTER_FIX),
];
const OTHER_CLUSTER_FIX: &str = "if the kubeconfig belongs to another or an earlier cluster, run `skiff kubeconfig` as root \
     on a master to get a new kubeconfig";

/// Formats an error as one line for the user. Errors from the server are formatted as kubectl
/// formats them.
pub(crate) fn format_error(error: &anyhow::Error) -> String {
    let needs_prefix = api_status_of(error).is_none_or(|status| status.reason == "Unauthorized");
    format!("{}{}", if needs_prefix { "error: " } else { "" }, format_without_error_prefix(error))
}

/// Formats an error as one line for the user, without the prefix `error: `.
pub(crate) fn format_without_error_prefix(error: &anyhow::Error) -> String {
    let mut text = match api_status_of(error) {
        Some(status) => shorten_quoted_values(&format_server_error(status, error.downcast_ref())),
        None => format!("{error:#}"),
    };
    if let Some(advice) = error.downcast_ref::<Advice>() {
        text = format!("{text}; {advice}");
    }
    let known_fix = CERTIFICATE_FIXES.iter().find(|(words, _)| text.contains(*words));
    if api_status_of(error).is_none()
        && let Some((_, fix)) = known_fix
    {
        text = format!("{text}; {fix}");
    }
    text.replace('\n', " ")
}

/// Shortens the long values that the server quotes in an error message. If a patch is invalid, the
/// quoted value is the whole object.
fn shorten_quoted_values(message: &str) -> String {
    const VALUE_PREFIX: &str = "Invalid value: ";
    const MAX_BYTES: usize = 300;
    let mut short = String::new();
    let mut rest = message;
    while let Some((before, after)) = rest.split_once(VALUE_PREFIX) {
        let mut values = serde_json::Deserializer::from_str(after).into_iter::<IgnoredAny>();
        let length = values.next().and_then(Result::ok).map_or(0, |_| values.byte_offset());
        short.extend([before, VALUE_PREFIX]);
        rest = after;
        if length > MAX_BYTES {
            short += &format!("{after:.40}…{}", &after[length - 1..length]);
            rest = &after[length..];
        }
    }
    short + rest
}

fn format_server_error(status: &Status, during: Option<&FailedOperation>) -> String {
    let during = during.map_or(String::new(), |during| format!("{during}: "));
    let causes = status.details.iter().flat_map(|details| &details.causes);
    let causes: Vec<String> = causes
        .map(|cause| {
            if cause.field.is_empty() {
                cause.message.clone()
            } else {
                format!("{}: {}", cause.field, cause.message)
            }
        })
        .collect();
    match (status.reason.as_str(), &status.details) {
        ("Invalid", Some(details)) if !causes.is_empty() => {
            let causes = causes.join("; ");
            let kind = &details.kind;
            let name = &details.name;
            let object =
                if kind.is_empty() { "request".into() } else { format!("{kind} {name:?}") };
            format!("{during}The {object} is invalid: {causes}")
        }
        ("Unauthorized", _) => {
            format!("{during}You must be logged in to the server (Unauthorized)")
        }
        ("", _) => format!("Error from server: {during}{}", status.message),
        (reason, _) => format!("Error from server ({reason}): {during}{}", status.message),
    }
}

/// Returns the `Status` that the API server sent, or `None` if the error did not come from the
/// server.
pub(crate) fn api_status_of(error: &anyhow::Error) -> Option<&Status> {
    match error.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) => Some(status),
        _ => None,
    }
}

/// Whether the server reported that the object does not exist.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    api_status_of(error).is_some_and(|status| status.code == 404)
}

/// Returns `true` if the server does not serve the request's path at all. Such a 404 response
/// contains no object name.
pub(crate) fn is_unknown_path(error: &anyhow::Error) -> bool {
    let details = api_status_of(error).and_then(|status| status.details.as_ref());
    is_not_found(error) && details.is_none_or(|details| details.name.is_empty())
}

/// Returns `true` if the user may not make the request (403), or if the resource does not support
/// the verb (405).
pub(crate) fn is_forbidden_or_unsupported(error: &anyhow::Error) -> bool {
    api_status_of(error).is_some_and(|status| matches!(status.code, 403 | 405))
}

/// Returns `true` for a 409 response: another client changed the object first, or the object
/// already exists.
pub(crate) fn is_conflict(error: &anyhow::Error) -> bool {
    api_status_of(error).is_some_and(|status| status.code == 409)
}

/// Collects the errors of a command that continues with the other objects after one object fails.
/// The last error becomes the command's result. Earlier errors are printed.
#[derive(Default)]
pub(crate) struct Failures(Option<anyhow::Error>);

impl Failures {
    pub(crate) fn add(&mut self, error: anyhow::Error) {
        if let Some(earlier) = self.0.replace(error) {
            eprintln!("{}", format_error(&earlier));
        }
    }

    pub(crate) fn into_result(self) -> anyhow::Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_of_the_certificate_name_the_cure() {
        let expected = "a.test".try_into().unwrap();
        let presented = Vec::new();
        let wrong = rustls::CertificateError::NotValidForNameContext { expected, presented };
        assert!(format_error(&rustls::Error::from(wrong).into()).contains("--tls-san"));
        let former = rustls::Error::from(rustls::CertificateError::BadSignature);
        assert!(format_error(&former.into()).contains("skiff kubeconfig"));
    }

    #[test]
    fn errors_name_file_and_object() {
        let error = |status: serde_json::Value| {
            let status: Status = serde_json::from_value(status).unwrap();
            anyhow::Error::from(kube::Error::Api(Box::new(status)))
        };
        let invalid = json!({"status": "Failure", "message": "long", "reason": "Invalid", "code": 422, "details": {
            "kind": "Pod", "name": "a", "causes": [{"field": "spec.x", "message": "bad"}, {"field": "spec.y", "message": "worse"}]}});
        let missing = json!({"status": "Failure", "message": "pods \"a\" not found", "reason": "NotFound", "code": 404});
        let file = || FailedOperation("error when creating \"a.yaml\"".into());
        let cases = [
            (error(invalid.clone()), "The Pod \"a\" is invalid: spec.x: bad; spec.y: worse"),
            (
                Err::<(), _>(error(missing.clone())).context(file()).unwrap_err(),
                "Error from server (NotFound): error when creating \"a.yaml\": pods \"a\" not \
                 found",
            ),
            (error(missing), "Error from server (NotFound): pods \"a\" not found"),
            (anyhow::anyhow!("inner").context("outer"), "error: outer: inner"),
        ];
        for (error, expected) in cases {
            assert_eq!(format_error(&error), expected);
            assert_eq!(exit_code_of(&error), 1);
        }
        let coded = anyhow::Error::from(ErrorWithExitCode { code: 3, message: "three".into() });
        assert_eq!(exit_code_of(&coded.context("outer")), 3);
    }

    #[test]
    fn only_long_quoted_values_are_shortened() {
        let long = serde_json::json!("é\": ".repeat(500));
        let tail = ": no number; b: Invalid value: \"x\": bad; c: Invalid value: core.Type{";
        let short = shorten_quoted_values(&format!("patch: Invalid value: {long}{tail}"));
        assert!(short.len() < 200 && short.ends_with(&format!("…\"{tail}")), "{short}");
    }
}
