//! DefaultIngressClass: assigns the default IngressClass to a new Ingress that specifies no class.

use std::cmp::Reverse;

use k8s_openapi::api::networking::v1::IngressSpec;
use serde_json::Value;
use skiff_api::gateway::{CLASS_ANNOTATION, DEFAULT_CLASS_ANNOTATION};
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

const GROUP: &str = "networking.k8s.io";

/// Assigns the default IngressClass to new Ingresses. If several classes are marked as the default,
/// the newest class is used. If they are equally old, the first name in alphabetical order is used.
pub(crate) struct DefaultIngressClass;

impl Plugin for DefaultIngressClass {
    fn mutate(&self, request: &Attributes<'_>, ingress: &mut Value) -> Result<(), ApiError> {
        if !request.creates(GROUP, "ingresses")
            || request.decode_spec::<IngressSpec>(ingress)?.ingress_class_name.is_some()
            || meta::annotation(ingress, CLASS_ANNOTATION).is_some()
        {
            return Ok(());
        }
        let classes = request.objects.list_shared(GROUP, "ingressclasses", "");
        let defaults = classes
            .iter()
            .filter(|class| meta::annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true"))
            .map(|class| (Reverse(meta::text(class, "creationTimestamp")), meta::name(class)));
        if let Some((_, name)) = defaults.min() {
            ingress.put(&["spec", "ingressClassName"], name);
        }
        Ok(())
    }
}
