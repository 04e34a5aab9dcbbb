//! Selects the node, the container and the options for a streaming request. All functions in this
//! file are pure: they do no I/O.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use skiff_api::catalogue::{FieldError, FieldReason};
use skiff_api::untyped::{items, text, truthy};

use crate::error::ApiError;
use crate::request::info::RequestInfo;

/// The characters that are percent-encoded in a path segment: everything except letters, digits,
/// `-`, `.` and `_`.
const ESCAPED_IN_SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";

/// Returns the name of the node that a pod is bound to, or `None` if the pod has no node yet.
pub(crate) fn node_of_pod(pod: &Value) -> Option<&str> {
    pod["spec"]["nodeName"].as_str().filter(|node| !node.is_empty())
}

/// Returns the URL path on the agent for running `command`, such as `exec`, on the request's pod.
pub(super) fn agent_path(command: &str, info: &RequestInfo, container: Option<&str>) -> String {
    join_path_segments([command, &info.namespace, &info.name].into_iter().chain(container))
}

/// Joins segments into a URL path, and percent-encodes each segment.
pub(super) fn join_path_segments<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    let mut path = String::new();
    for part in parts {
        path.push('/');
        path.extend(utf8_percent_encode(part, ESCAPED_IN_SEGMENT));
    }
    path
}

/// Selects the container for a request. This is the container that the request specifies. Otherwise
/// it is the pod's only container, or the container in the pod's `default-container` annotation.
pub(super) fn select_container(pod: &Value, requested: Option<&str>) -> Result<String, ApiError> {
    let names = |list: &str| -> Vec<&str> {
        let containers = items(&pod["spec"][list]).iter();
        containers.filter_map(|container| container["name"].as_str()).collect()
    };
    let containers = names("containers");
    let init = names("initContainers");
    let ephemeral = names("ephemeralContainers");
    let pod_name = text(&pod["metadata"]["name"]);
    if let Some(name) = requested.filter(|name| !name.is_empty()) {
        let exists = [&containers, &init, &ephemeral].iter().any(|list| list.contains(&name));
        return if exists {
            Ok(name.to_owned())
        } else {
            Err(ApiError::bad_request(format!("container {name} is not valid for pod {pod_name}")))
        };
    }
    let annotated = pod["metadata"]["annotations"][DEFAULT_CONTAINER_ANNOTATION].as_str();
    match (containers.as_slice(), annotated) {
        ([only], _) => Ok((*only).to_owned()),
        (many, Some(name)) if many.contains(&name) => Ok(name.to_owned()),
        _ => {
            let mut message = format!(
                "a container name must be specified for pod {pod_name}, choose one of: [{}]",
                containers.join(" ")
            );
            if !init.is_empty() {
                message.push_str(&format!(" or one of the init containers: [{}]", init.join(" ")));
            }
            if !ephemeral.is_empty() {
                let names = ephemeral.join(" ");
                message.push_str(&format!(" or one of the ephemeral containers: [{names}]"));
            }
            Err(ApiError::bad_request(message))
        }
    }
}

/// Splits the query of an exec, attach or port-forward request into the container's name and a
/// query with all other options.
///
/// The other options are translated to the parameter names and values that the kubelet uses.
/// Skiff's agent understands those too.
pub(super) fn split_container_from_query(query: &str) -> (Option<String>, String) {
    let mut container = None;
    let mut options = form_urlencoded::Serializer::new(String::new());
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        let switch = if truthy(&value) { "1" } else { "0" };
        match &*key {
            "container" => {
                container = Some(value.into_owned());
                continue;
            }
            "stdin" => options.append_pair("input", switch),
            "stdout" => options.append_pair("output", switch),
            "stderr" => options.append_pair("error", switch),
            "tty" => options.append_pair("tty", switch),
            "ports" => options.append_pair("port", &value),
            _ => options.append_pair(&key, &value),
        };
    }
    (container, options.finish())
}

/// Returns a message that explains why a container has no log. The explanation is based on the
/// pod's status.
pub(super) fn missing_log_message(pod: &Value, container: &str, previous: bool) -> String {
    let name = text(&pod["metadata"]["name"]);
    if previous {
        return format!("previous terminated container {container:?} in pod {name:?} not found");
    }
    let statuses = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let reason = statuses
        .iter()
        .flat_map(|list| items(&pod["status"][*list]).iter())
        .find(|status| status["name"] == container)
        .and_then(|status| status["state"]["waiting"]["reason"].as_str());
    match reason {
        Some(
            reason @ ("ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull"
            | "InvalidImageName"),
        ) => format!(
            "container {container:?} in pod {name:?} is waiting to start: trying and failing to \
             pull image ({reason})"
        ),
        Some(reason) => {
            format!("container {container:?} in pod {name:?} is waiting to start: {reason}")
        }
        None => format!("container {container:?} in pod {name:?} is not available"),
    }
}

/// The options in the query of a `pods/log` request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogQuery {
    pub(super) container: Option<String>,
    pub(super) previous: bool,
    /// The validated query parameters that are forwarded to the agent.
    pairs: Vec<(&'static str, String)>,
}

impl LogQuery {
    /// Parses and validates the query of a log request. A validation error lists all invalid
    /// options together.
    pub(super) fn parse(query: &str, pod: &str) -> Result<Self, ApiError> {
        let mut parsed = Self::default();
        let mut errors = Vec::new();
        let mut add_error = |field: &str, value: Value, reason, detail: &str| {
            errors.push(FieldError {
                field: field.to_owned(),
                reason,
                value,
                detail: detail.to_owned(),
            });
        };
        let mut since_seconds = false;
        let mut since_time = false;
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            let flag = || truthy(&value);
            let number = |field: &str| {
                value.parse::<i64>().map_err(|_| {
                    ApiError::bad_request(format!("{field}: {value:?} is not a number"))
                })
            };
            let mut at_least = |field: &'static str, minimum: i64, number: i64| {
                if number < minimum {
                    let detail = format!("must be greater than or equal to {minimum}");
                    add_error(field, json!(number), FieldReason::Invalid, &detail);
                }
                (field, number.to_string())
            };
            match &*key {
                "container" => parsed.container = Some(value.into_owned()),
                "previous" if flag() => {
                    parsed.previous = true;
                    parsed.pairs.push(("previous", "true".to_owned()));
                }
                "follow" if flag() => parsed.pairs.push(("follow", "true".to_owned())),
                "timestamps" if flag() => parsed.pairs.push(("timestamps", "true".to_owned())),
                "tailLines" => {
                    let number = number("tailLines")?;
                    parsed.pairs.push(at_least("tailLines", 0, number));
                }
                "limitBytes" => {
                    let number = number("limitBytes")?;
                    parsed.pairs.push(at_least("limitBytes", 1, number));
                }
                "sinceSeconds" => {
                    let number = number("sinceSeconds")?;
                    since_seconds = true;
                    parsed.pairs.push(at_least("sinceSeconds", 1, number));
                }
                "sinceTime" => {
                    value.parse::<jiff::Timestamp>().map_err(|_| {
                        ApiError::bad_request(format!("sinceTime: {value:?} is not a time"))
                    })?;
                    since_time = true;
                    parsed.pairs.push(("sinceTime", value.into_owned()));
                }
                "stream" => match &*value {
                    "All" | "Stdout" | "Stderr" => {
                        parsed.pairs.push(("stream", value.into_owned()));
                    }
                    other => add_error(
                        "stream",
                        json!(other),
                        FieldReason::NotSupported,
                        "supported values: \"All\", \"Stderr\", \"Stdout\"",
                    ),
                },
                _ => {}
            }
        }
        if since_seconds && since_time {
            let detail = "at most one of `sinceTime` or `sinceSeconds` may be specified";
            add_error("", Value::Null, FieldReason::Forbidden, detail);
        }
        let find_parameter = |name: &str| parsed.pairs.iter().find(|(key, _)| *key == name);
        if find_parameter("tailLines").is_some()
            && find_parameter("stream").is_some_and(|(_, stream)| stream != "All")
        {
            let detail = "`tailLines` and specific `stream` are mutually exclusive for now";
            add_error("", Value::Null, FieldReason::Forbidden, detail);
        }
        if errors.is_empty() {
            Ok(parsed)
        } else {
            Err(ApiError::invalid("", "PodLogOptions", pod, errors))
        }
    }

    /// Returns the query string that is sent to the agent.
    pub(super) fn to_agent_query(&self) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.pairs).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_with_containers(containers: &[&str], init: &[&str]) -> Value {
        let list = |names: &[&str]| -> Vec<Value> {
            names.iter().map(|name| json!({ "name": name })).collect()
        };
        json!({
            "metadata": { "name": "x" },
            "spec": { "containers": list(containers), "initContainers": list(init) },
        })
    }

    #[test]
    fn selects_the_named_default_or_only_container() {
        let single_container = pod_with_containers(&["a"], &["i"]);
        let two_containers = pod_with_containers(&["a", "b"], &["i"]);
        assert_eq!(select_container(&single_container, None).unwrap(), "a");
        assert_eq!(select_container(&single_container, Some("i")).unwrap(), "i");
        assert_eq!(select_container(&two_containers, Some("b")).unwrap(), "b");
        assert_eq!(
            select_container(&two_containers, Some("z")).unwrap_err().message,
            "container z is not valid for pod x"
        );
        assert_eq!(
            select_container(&two_containers, None).unwrap_err().message,
            "a container name must be specified for pod x, choose one of: [a b] or one of the \
             init containers: [i]"
        );
        let mut chosen = pod_with_containers(&["a", "b"], &[]);
        chosen["metadata"]["annotations"][DEFAULT_CONTAINER_ANNOTATION] = json!("b");
        assert_eq!(select_container(&chosen, None).unwrap(), "b");
    }

    #[test]
    fn log_options_are_checked() {
        let good =
            LogQuery::parse("container=c&follow=true&tailLines=0&previous=false", "x").unwrap();
        assert_eq!(good.container.as_deref(), Some("c"));
        assert_eq!(good.to_agent_query(), "follow=true&tailLines=0");
        // Python's client writes booleans with a capital letter.
        let python = LogQuery::parse("follow=True&timestamps=True&previous=False", "x").unwrap();
        assert_eq!(
            (python.to_agent_query(), python.previous),
            ("follow=true&timestamps=true".to_owned(), false)
        );
        let cases = [
            (
                "tailLines=-1",
                "PodLogOptions \"x\" is invalid: tailLines: Invalid value: -1: must be greater \
                 than or equal to 0",
            ),
            (
                "limitBytes=0",
                "PodLogOptions \"x\" is invalid: limitBytes: Invalid value: 0: must be greater \
                 than or equal to 1",
            ),
            (
                "sinceSeconds=0&limitBytes=0",
                "PodLogOptions \"x\" is invalid: [sinceSeconds: Invalid value: 0: must be greater \
                 than or equal to 1, limitBytes: Invalid value: 0: must be greater than or equal \
                 to 1]",
            ),
            (
                "stream=Stdout&tailLines=3",
                "PodLogOptions \"x\" is invalid: : Forbidden: `tailLines` and specific `stream` \
                 are mutually exclusive for now",
            ),
            ("tailLines=x", "tailLines: \"x\" is not a number"),
            ("sinceTime=yesterday", "sinceTime: \"yesterday\" is not a time"),
        ];
        for (query, message) in cases {
            assert_eq!(LogQuery::parse(query, "x").unwrap_err().message, message);
        }
        assert!(LogQuery::parse("sinceSeconds=1&sinceTime=2026-01-01T00:00:00Z", "x").is_err());
    }

    #[test]
    fn names_are_escaped_in_paths() {
        let info = RequestInfo {
            namespace: "a".to_owned(),
            name: "../x?y".to_owned(),
            ..RequestInfo::parse(&http::Method::GET, &"/".parse().unwrap())
        };
        assert_eq!(agent_path("exec", &info, Some("c")), "/exec/a/..%2Fx%3Fy/c");
    }

    #[test]
    fn splits_the_container_from_a_query() {
        let (container, options) =
            split_container_from_query("command=sh&container=c&command=a%26b&stdin=true");
        assert_eq!(container.as_deref(), Some("c"));
        assert_eq!(options, "command=sh&command=a%26b&input=1");
        let (_, options) = split_container_from_query("stdout=True&stderr=false&tty=true&ports=80");
        assert_eq!(options, "output=1&error=0&tty=1&port=80");
    }

    #[test]
    fn missing_logs_have_reasons() {
        let mut pod = pod_with_containers(&["c"], &[]);
        pod["status"]["containerStatuses"] =
            json!([{ "name": "c", "state": { "waiting": { "reason": "ContainerCreating" } } }]);
        assert_eq!(
            missing_log_message(&pod, "c", false),
            "container \"c\" in pod \"x\" is waiting to start: ContainerCreating"
        );
        assert_eq!(
            missing_log_message(&pod, "c", true),
            "previous terminated container \"c\" in pod \"x\" not found"
        );
    }
}
