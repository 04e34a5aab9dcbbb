//! The kind RuntimeClass, which describes a container runtime that pods can choose.

use k8s_openapi::api::node::v1::RuntimeClass;

use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, list};
use crate::kinds::core::pod::{resources, scheduling};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::lists::reject_duplicate_keys;
use crate::validation::meta::labels;
use crate::validation::{MetaRules, names};
use crate::warnings;

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: "node.k8s.io",
    kind: "RuntimeClass",
    plural: "runtimeclasses",
    singular: "runtimeclass",
    created_by_update: true,
    warn: Some(warnings::runtime_class),
    namespaced: false,
    behaviour: &Typed::<RuntimeClass> { printer: &PRINTER, ..Typed::with_validation() },
    ..Resource::BASE
};

impl Validate for RuntimeClass {
    const META: MetaRules = MetaRules::cluster(names::subdomain_name);

    fn validate(errors: &mut Errors, class: &Self) {
        errors.check_format(&Path::root("handler"), &class.handler, names::dns1123_label);
        if let Some(overhead) =
            class.overhead.as_ref().and_then(|overhead| overhead.pod_fixed.as_ref())
        {
            resources::validate_pod_overhead(errors, overhead, &Path::root("overhead"));
        }
        if let Some(rules) = &class.scheduling {
            let path = Path::root("scheduling");
            labels(errors, rules.node_selector.as_ref(), &path.child("nodeSelector"));
            let tolerations = list(&rules.tolerations);
            let path = path.child("tolerations");
            scheduling::validate_tolerations(errors, tolerations, &path);
            let keys = tolerations.iter().map(|toleration| {
                [&toleration.key, &toleration.operator, &toleration.value, &toleration.effect]
            });
            reject_duplicate_keys(errors, keys, &path, None);
        }
    }

    /// Validates an update of a RuntimeClass. The field `handler` is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        errors.immutable(&Path::root("handler"), &new.handler, &old.handler);
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("Handler", "Name of the runtime on the node."), AGE],
    row: |object, now| {
        vec![table::name(object), object["handler"].clone(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<RuntimeClass> {
            minimal: json!({"metadata": {"name": "runc"}, "handler": "runc"}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            ("/handler", json!("A"), &["handler: Invalid"]),
            ("/overhead", json!({"podFixed": {"cpu": "-1"}}), &["overhead.limits[cpu]: Invalid"]),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[("/handler", json!("kata"), &["handler: Invalid: field is immutable"])],
        );
    }
}
