//! Validates objects of the kind Binding. A scheduler uses a Binding to assign a pod to a node.

use k8s_openapi::api::core::v1::Binding;

use crate::catalogue::{Resource, Typed};
use crate::field::{Errors, FieldError, Path, text};

pub(crate) const ENTRY: Resource = Resource {
    kind: "Binding",
    plural: "bindings",
    singular: "binding",
    verbs: &["create"],
    behaviour: &Typed::<Binding> { validate: Some(validate), ..Typed::PLAIN },
    ..Resource::BASE
};

/// Checks that the target of a Binding is a node, and that the target has a name.
fn validate(binding: &Binding) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let target = Path::root("target");
    let kind = text(&binding.target.kind);
    if !kind.is_empty() && kind != "Node" {
        errors.not_supported(&target.child("kind"), kind, &["Node", "<empty>"]);
    }
    errors.check_not_empty(text(&binding.target.name), &target.child("name"));
    errors.into_vec()
}
