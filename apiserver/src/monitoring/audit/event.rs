//! Builds the JSON events of the audit log from the data that is collected about a request.
//!
//! Unlike in Kubernetes, an event gets no annotation when a stale or legacy token is used, or when
//! a token is issued.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use skiff_api::meta::rfc3339_micro;
use skiff_api::untyped::Place as _;

use super::policy::Stage;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

/// The collected data about one request. The request's audit events are written from this data.
#[derive(Default)]
pub(super) struct AuditEvent {
    pub(super) id: String,
    pub(super) level: &'static str,
    pub(super) uri: String,
    pub(super) info: RequestInfo,
    pub(super) user: UserInfo,
    pub(super) impersonated: Option<UserInfo>,
    pub(super) source: Option<IpAddr>,
    pub(super) user_agent: String,
    pub(super) received: Timestamp,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) request: Option<Value>,
    pub(super) response: Option<Value>,
    /// The response body, if the body is a `Status` object.
    pub(super) status: Option<Value>,
    /// The HTTP status code of the response, or 0 if there is no response yet.
    pub(super) code: u16,
    pub(super) omit_managed_fields: bool,
}

impl AuditEvent {
    /// Returns the audit event for one stage of the request, as JSON.
    pub(super) fn to_json(&self, stage: Stage, now: Timestamp) -> Value {
        let mut event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": self.level,
            "auditID": self.id,
            "stage": stage.name(),
            "requestURI": self.uri,
            "verb": self.info.verb,
            "user": user_to_json(&self.user),
            "requestReceivedTimestamp": rfc3339_micro(self.received),
            "stageTimestamp": rfc3339_micro(now),
        });
        let mut put = |key: &str, value: Option<Value>| {
            if let Some(value) = value {
                event.put(&[key], value);
            }
        };
        put("impersonatedUser", self.impersonated.as_ref().map(user_to_json));
        put("sourceIPs", self.source.map(|ip| json!([ip.to_string()])));
        put("userAgent", json_string_if_not_empty(&self.user_agent));
        put("objectRef", self.info.is_resource_request.then(|| self.object_reference()));
        put("responseStatus", (self.code != 0).then(|| self.response_status()));
        put("requestObject", self.request.as_ref().map(|object| self.copy_object_for_log(object)));
        put(
            "responseObject",
            self.response.as_ref().map(|object| self.copy_object_for_log(object)),
        );
        put("annotations", (!self.annotations.is_empty()).then(|| json!(self.annotations)));
        event
    }

    fn object_reference(&self) -> Value {
        let info = &self.info;
        let fields = [
            ("resource", &info.resource),
            ("namespace", &info.namespace),
            ("name", &info.name),
            ("apiGroup", &info.api_group),
            ("apiVersion", &info.api_version),
            ("subresource", &info.subresource),
        ];
        let non_empty_fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        non_empty_fields.map(|(key, value)| (key.to_owned(), json!(value))).collect()
    }

    fn response_status(&self) -> Value {
        let mut outcome = json!({ "metadata": {}, "code": self.code });
        if let Some(status) = &self.status {
            for key in ["status", "message", "reason", "details"] {
                if !status[key].is_null() {
                    outcome.put(&[key], status[key].clone());
                }
            }
        }
        outcome
    }

    /// Copies `object` for the log. If the policy says so, `managedFields` is removed from the
    /// object and from the items of a list.
    fn copy_object_for_log(&self, object: &Value) -> Value {
        let mut object = object.clone();
        if self.omit_managed_fields {
            drop_managed_fields(&mut object);
            let items = object.get_mut("items").and_then(Value::as_array_mut);
            items.into_iter().flatten().for_each(drop_managed_fields);
        }
        object
    }
}

fn drop_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

fn json_string_if_not_empty(text: &str) -> Option<Value> {
    (!text.is_empty()).then(|| json!(text))
}

fn user_to_json(user: &UserInfo) -> Value {
    let mut object = Map::new();
    let mut put = |key: &str, value: Option<Value>| {
        if let Some(value) = value {
            object.insert(key.to_owned(), value);
        }
    };
    put("username", json_string_if_not_empty(&user.name));
    put("uid", json_string_if_not_empty(&user.uid));
    put("groups", (!user.groups.is_empty()).then(|| json!(user.groups)));
    put("extra", (!user.extra.is_empty()).then(|| json!(user.extra)));
    Value::Object(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_have_upstreams_format() {
        let uri: http::Uri = "/api/v1/namespaces/a/pods/p".parse().unwrap();
        let mut event = AuditEvent {
            id: "1".to_owned(),
            level: "Request",
            uri: uri.to_string(),
            info: RequestInfo::parse(&http::Method::PUT, &uri),
            user: UserInfo::new("root", ["system:masters"]),
            impersonated: Some(UserInfo::new("jane", [])),
            source: Some([192, 0, 2, 1].into()),
            user_agent: "kubectl".to_owned(),
            request: Some(json!({ "metadata": { "name": "p", "managedFields": [] } })),
            omit_managed_fields: true,
            ..AuditEvent::default()
        };
        let stage_time = Timestamp::new(1, 1_500).unwrap();
        let expected = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "level": "Request",
            "auditID": "1",
            "stage": "RequestReceived",
            "requestURI": "/api/v1/namespaces/a/pods/p",
            "verb": "update",
            "user": { "username": "root", "groups": ["system:masters"] },
            "impersonatedUser": { "username": "jane" },
            "sourceIPs": ["192.0.2.1"],
            "userAgent": "kubectl",
            "objectRef": { "resource": "pods", "namespace": "a", "name": "p", "apiVersion": "v1" },
            "requestObject": { "metadata": { "name": "p" } },
            "requestReceivedTimestamp": "1970-01-01T00:00:00.000000Z",
            "stageTimestamp": "1970-01-01T00:00:01.000001Z",
        });
        assert_eq!(event.to_json(Stage::RequestReceived, stage_time), expected);
        event.code = 403;
        event.status = Some(
            json!({ "kind": "Status", "status": "Failure", "message": "no", "reason": "Forbidden" }),
        );
        assert_eq!(
            event.to_json(Stage::ResponseComplete, stage_time)["responseStatus"],
            json!({ "metadata": {}, "code": 403, "status": "Failure", "message": "no", "reason": "Forbidden" })
        );
    }
}
