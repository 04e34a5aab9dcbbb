//! Issues ServiceAccount tokens. A client requests a token by sending a TokenRequest with
//! `POST …/serviceaccounts/NAME/token`.

use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::Authenticator;
use crate::error::{ApiError, invalid_field};
use crate::pki::revocation::dated_token_id;

const GROUP: &str = "authentication.k8s.io";
const DEFAULT_LIFETIME_SECONDS: i64 = 3600;
const MIN_LIFETIME_SECONDS: i64 = 600;
const MAX_LIFETIME_SECONDS: i64 = 1 << 32;
/// The ServiceAccount admission plug-in requests this lifetime for the token that it mounts into
/// pods. The API server recognizes such a token by this unusual value.
const MOUNTED_LIFETIME_SECONDS: i64 = 3607;
/// The real lifetime of a token that is mounted into a pod: one year, because some applications
/// read the token only once. The node requests a lifetime of about one hour. The response reports
/// that requested lifetime, so that the node keeps renewing the token.
const EXTENDED_LIFETIME_SECONDS: i64 = 365 * 24 * 3600;

/// The pod, Secret or Node that a token is bound to. The token becomes invalid when this object is
/// deleted.
struct BoundObject {
    kind: String,
    name: String,
    uid: String,
    /// If the bound object is a pod, the name and UID of the pod's node. The UID is empty if the
    /// Node does not exist.
    node: Option<(String, String)>,
}

impl Authenticator {
    /// Issues a token for a ServiceAccount. Returns the TokenRequest with the token in its status.
    pub(crate) fn request_token(
        &self,
        namespace: &str,
        name: &str,
        request: Value,
    ) -> Result<Value, ApiError> {
        self.request_token_at(namespace, name, request, skiff_util::clock::now())
    }

    /// Fills in the default lifetime and audiences if a TokenRequest omits them, so that admission
    /// sees the complete request.
    pub(crate) fn set_token_request_defaults(&self, request: &mut Value) -> Result<(), ApiError> {
        if request["spec"]["expirationSeconds"].is_null() {
            request.put(&["spec", "expirationSeconds"], DEFAULT_LIFETIME_SECONDS);
        }
        let audiences = self.audiences_or_default(&request["spec"]["audiences"])?;
        request.put(&["spec", "audiences"], json!(audiences));
        Ok(())
    }

    pub(super) fn request_token_at(
        &self,
        namespace: &str,
        name: &str,
        mut request: Value,
        now: Timestamp,
    ) -> Result<Value, ApiError> {
        let account = self
            .objects
            .get("", "serviceaccounts", namespace, name)
            .ok_or_else(|| ApiError::not_found("", "serviceaccounts", name))?;
        let seconds = parse_lifetime_seconds(&request["spec"]["expirationSeconds"])?;
        let audiences = self.audiences_or_default(&request["spec"]["audiences"])?;
        let bound = self.find_bound_object(namespace, name, &request["spec"]["boundObjectRef"])?;

        let issued_at = now.as_second();
        let mut kubernetes_claims = json!({
            "namespace": namespace,
            "serviceaccount": { "name": name, "uid": account["metadata"]["uid"] },
        });
        if let Some(bound) = &bound {
            let key = bound.kind.to_lowercase();
            kubernetes_claims.put(&[&key], json!({ "name": bound.name, "uid": bound.uid }));
            if let Some((name, uid)) = &bound.node {
                kubernetes_claims.put(&["node"], json!({ "name": name, "uid": uid }));
            }
        }
        let is_extended = seconds == MOUNTED_LIFETIME_SECONDS
            && bound.is_some_and(|bound| bound.kind == "Pod")
            && audiences.iter().all(|audience| *audience == self.issuer);
        if is_extended {
            kubernetes_claims.put(&["warnafter"], json!(issued_at + seconds));
        }
        let valid_seconds = if is_extended { EXTENDED_LIFETIME_SECONDS } else { seconds };
        let id = dated_token_id(self.pki.revocations().next_time(now));
        let token = self
            .pki
            .service_account()
            .sign(&json!({
                "iss": self.issuer,
                "sub": format!("system:serviceaccount:{namespace}:{name}"),
                "aud": audiences,
                "exp": issued_at + valid_seconds,
                "iat": issued_at,
                "nbf": issued_at,
                "jti": id,
                "kubernetes.io": kubernetes_claims,
            }))
            .map_err(|error| {
                tracing::error!(%error, namespace, name, "cannot sign a token");
                ApiError::internal("the token could not be signed")
            })?;

        request.put(&["kind"], json!("TokenRequest"));
        request.put(&["apiVersion"], json!(format!("{GROUP}/v1")));
        request.put(&["metadata", "name"], json!(name));
        request.put(&["metadata", "namespace"], json!(namespace));
        request.put(&["metadata", "uid"], account["metadata"]["uid"].clone());
        request.put(&["metadata", "creationTimestamp"], json!(format_rfc3339(issued_at)));
        request.put(&["spec", "expirationSeconds"], json!(seconds));
        request.put(&["spec", "audiences"], json!(audiences));
        request.put(
            &["status"],
            json!({ "token": token, "expirationTimestamp": format_rfc3339(issued_at + seconds) }),
        );
        Ok(request)
    }

    fn audiences_or_default(&self, requested: &Value) -> Result<Vec<String>, ApiError> {
        let requested: Vec<String> = match requested {
            Value::Null => Vec::new(),
            list => serde_json::from_value(list.clone())
                .map_err(|error| ApiError::bad_request(format!("spec.audiences: {error}")))?,
        };
        Ok(if requested.is_empty() { vec![self.issuer.clone()] } else { requested })
    }

    fn find_bound_object(
        &self,
        namespace: &str,
        account: &str,
        reference: &Value,
    ) -> Result<Option<BoundObject>, ApiError> {
        if reference.is_null() {
            return Ok(None);
        }
        let text = |key: &str| reference[key].as_str().unwrap_or_default();
        let kind = text("kind");
        let name = text("name");
        let (resource, scope) = match (text("apiVersion"), kind) {
            ("v1" | "", "Pod") => ("pods", namespace),
            ("v1" | "", "Secret") => ("secrets", namespace),
            ("v1" | "", "Node") => ("nodes", ""),
            (version, kind) => {
                return Err(ApiError::bad_request(format!(
                    "cannot bind token for serviceaccount {account:?} to object of kind {kind:?} \
                     in {version:?}"
                )));
            }
        };
        let object = self
            .objects
            .get("", resource, scope, name)
            .ok_or_else(|| ApiError::not_found("", resource, name))?;
        let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
        if !text("uid").is_empty() && text("uid") != uid {
            let why = format!(
                "the UID in the bound object reference ({}) does not match the UID in record. \
                 The object might have been deleted and then recreated",
                text("uid")
            );
            return Err(ApiError::conflict("", resource, name, &why));
        }
        let mut node = None;
        if kind == "Pod" {
            if object["spec"]["serviceAccountName"] != account {
                return Err(ApiError::bad_request(format!(
                    "cannot bind token for serviceaccount {account:?} to pod running with \
                     different serviceaccount name."
                )));
            }
            if let Some(name) = object["spec"]["nodeName"].as_str().filter(|name| !name.is_empty())
            {
                let uid = self
                    .objects
                    .get("", "nodes", "", name)
                    .and_then(|node| node["metadata"]["uid"].as_str().map(str::to_owned));
                node = Some((name.to_owned(), uid.unwrap_or_default()));
            }
        }
        Ok(Some(BoundObject {
            kind: kind.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            node,
        }))
    }
}

fn parse_lifetime_seconds(requested: &Value) -> Result<i64, ApiError> {
    let detail = match requested {
        Value::Null => return Ok(DEFAULT_LIFETIME_SECONDS),
        value => match value.as_i64() {
            Some(seconds) if seconds < MIN_LIFETIME_SECONDS => {
                "may not specify a duration less than 10 minutes"
            }
            Some(seconds) if seconds > MAX_LIFETIME_SECONDS => {
                "may not specify a duration larger than 2^32 seconds"
            }
            Some(seconds) => return Ok(seconds),
            None => "must be a number of seconds",
        },
    };
    let error = invalid_field("spec.expirationSeconds", requested.clone(), detail);
    Err(ApiError::invalid(GROUP, "TokenRequest", "", vec![error]))
}

/// Formats a Unix timestamp in seconds as an RFC 3339 time, as Kubernetes does.
fn format_rfc3339(second: i64) -> String {
    Timestamp::from_second(second).unwrap_or(Timestamp::MAX).to_string()
}
