//! Two plug-ins that deal with nodes that are not ready. DefaultTolerationSeconds sets how long a
//! pod may remain on such a node. TaintNodesByCondition taints every new node as not ready.

use k8s_openapi::api::core::v1::{NodeSpec, Taint};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin, get_or_create_list};
use crate::authz::typed::spec_of;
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
        let own: PodTolerations<'_> = request.view(spec_of(pod))?;
        let taints = [NOT_READY, UNREACHABLE].map(|taint| (taint, own.tolerate_no_execute(taint)));
        for (taint, is_tolerated) in taints {
            if is_tolerated {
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

/// A view of the tolerations in a pod's spec.
#[derive(Default, Deserialize)]
struct PodTolerations<'a> {
    #[serde(borrow)]
    tolerations: Option<Vec<Toleration<'a>>>,
}

#[derive(Deserialize)]
struct Toleration<'a> {
    key: Option<&'a str>,
    effect: Option<&'a str>,
}

impl PodTolerations<'_> {
    /// Whether a toleration matches the taint that has the key `taint` and the effect `NoExecute`.
    fn tolerate_no_execute(&self, taint: &str) -> bool {
        self.tolerations.iter().flatten().any(|toleration| {
            let key = toleration.key.unwrap_or_default();
            let effect = toleration.effect.unwrap_or_default();
            (key == taint || key.is_empty()) && (effect == "NoExecute" || effect.is_empty())
        })
    }
}

/// Adds the `not-ready` taint to a new node. No pods are then scheduled there until the node
/// controller sees the node as ready.
pub(crate) struct TaintNodesByCondition;

impl Plugin for TaintNodesByCondition {
    fn mutate(&self, request: &Attributes<'_>, node: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "nodes") {
            return Ok(());
        }
        if spec_of(node).is_null() {
            node.put(&["spec"], json!({}));
        }
        let spec: NodeSpec = request.decode_spec(node)?;
        let is_not_ready_taint =
            |taint: &Taint| taint.key == NOT_READY && taint.effect == "NoSchedule";
        if spec.taints.iter().flatten().any(is_not_ready_taint) {
            return Ok(());
        }
        if let Some(taints) = get_or_create_list(node.place(&["spec"]), "taints") {
            taints.push(json!({ "key": NOT_READY, "effect": "NoSchedule" }));
        }
        Ok(())
    }
}
