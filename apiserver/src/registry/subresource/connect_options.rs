//! Converts the query of a streaming request into an object that admission can review, such as
//! `PodExecOptions`, and back.
//!
//! The query for the agent is built from the reviewed object. So the query includes the webhooks'
//! changes, and the webhooks have seen everything in it.

use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items, truthy};

use crate::registry::ResourceCall;

const OPTION_FIELDS: [&str; 7] =
    ["container", "command", "stdin", "stdout", "stderr", "tty", "ports"];

/// Builds the options object for a streaming call, such as `PodExecOptions`, from the call's URL
/// query.
pub(crate) fn options_from_request(call: &ResourceCall, query: &str) -> Value {
    let mut options = match call.info.subresource.as_str() {
        "proxy" => json!({ "path": format!("/{}", call.info.rest) }),
        _ => parse_query(query),
    };
    let subresource = call.resource.subresource(&call.info.subresource);
    options.put(&["kind"], json!(subresource.map(|subresource| subresource.kind)));
    options.put(&["apiVersion"], "v1");
    options
}

/// Converts the options of an exec, attach or port-forward request back into a URL query.
pub(crate) fn options_to_query(options: &Value) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    for field in OPTION_FIELDS {
        for value in items(&options[field]).iter().chain([&options[field]]) {
            match value {
                Value::String(text) => query.append_pair(field, text),
                Value::Bool(_) | Value::Number(_) => query.append_pair(field, &value.to_string()),
                _ => continue,
            };
        }
    }
    query.finish()
}

/// Parses a URL query into an options object. The kubelet's parameter names, such as `input` for
/// `stdin`, are accepted too.
fn parse_query(query: &str) -> Value {
    let mut options = json!({});
    let mut command = Vec::new();
    let mut ports = Vec::new();
    let parse_port = |text: &str| text.parse::<u16>().map_or_else(|_| json!(text), Value::from);
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*key, truthy(&value)) {
            ("stdin" | "input", true) => options.put(&["stdin"], true),
            ("stdout" | "output", true) => options.put(&["stdout"], true),
            ("stderr" | "error", true) => options.put(&["stderr"], true),
            ("tty", true) => options.put(&["tty"], true),
            ("container", _) => options.put(&["container"], &*value),
            ("command", _) => command.push(json!(value)),
            ("ports" | "port", _) => ports.extend(value.split(',').map(parse_port)),
            _ => {}
        }
    }
    for (field, list) in [("command", command), ("ports", ports)] {
        if !list.is_empty() {
            options.put(&[field], Value::Array(list));
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_get_only_what_was_reviewed() {
        let command = "command=a+%26&command=";
        for (given, reviewed, sent) in [
            ("input=1&tty=0&other=1", json!({ "stdin": true }), "stdin=true"),
            ("ports=1,2&port=3", json!({ "ports": [1, 2, 3] }), "ports=1&ports=2&ports=3"),
            (command, json!({ "command": ["a &", ""] }), command),
        ] {
            assert_eq!(parse_query(given), reviewed);
            assert_eq!(options_to_query(&reviewed), sent);
        }
    }
}
