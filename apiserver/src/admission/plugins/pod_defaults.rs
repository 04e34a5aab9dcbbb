//! Two plug-ins that deal with nodes that are not ready. DefaultTolerationSeconds sets how long a
//! pod may remain on such a node. TaintNodesByCondition taints every new node as not ready.

use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items};

use crate::admission::{Attributes, Plugin, get_or_create_list};
use crate::error::ApiError;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Adds tolerations that let a pod remain for five minutes on a node that is not ready or
/// unreachable. A pod that already tolerates one of these taints keeps its own toleration.
///
/// The tolerations are also added on updates. A client that applies its manifest again omits them,
/// and an update is not allowed to remove tolerations.
pub(crate) struct DefaultTolerationSeconds;

impl Plugin for DefaultTolerationSeconds {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.is_write() || !request.is_for("", "pods") {
            return Ok(());
        }
        for taint in [NOT_READY, UNREACHABLE] {
            if items(&pod["spec"]["tolerations"])
                .iter()
                .any(|toleration| tolerates_no_execute(toleration, taint))
            {
                continue;
            }
            if let Some(tolerations) = get_or_create_list(pod.place(&["spec"]), "tolerations") {
                tolerations.push(json!({
                    "key": taint,
                    "operator": "Exists",
                    "effect": "NoExecute",
                    "tolerationSeconds": DEFAULT_TOLERATION_SECONDS,
                }));
            }
        }
        Ok(())
    }
}

/// Whether a toleration matches the taint that has the key `taint` and the effect `NoExecute`.
fn tolerates_no_execute(toleration: &Value, taint: &str) -> bool {
    let text = |key: &str| toleration[key].as_str().unwrap_or_default();
    (text("key") == taint || text("key").is_empty())
        && (text("effect") == "NoExecute" || text("effect").is_empty())
}

/// Adds the `not-ready` taint to a new node. No pods are then scheduled there until the node
/// controller sees the node as ready.
pub(crate) struct TaintNodesByCondition;

impl Plugin for TaintNodesByCondition {
    fn mutate(&self, request: &Attributes<'_>, node: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "nodes") {
            return Ok(());
        }
        if node["spec"].is_null() {
            node.put(&["spec"], json!({}));
        }
        let is_not_ready_taint =
            |taint: &Value| taint["key"] == NOT_READY && taint["effect"] == "NoSchedule";
        if items(&node["spec"]["taints"]).iter().any(is_not_ready_taint) {
            return Ok(());
        }
        if let Some(taints) = get_or_create_list(node.place(&["spec"]), "taints") {
            taints.push(json!({ "key": NOT_READY, "effect": "NoSchedule" }));
        }
        Ok(())
    }
}
