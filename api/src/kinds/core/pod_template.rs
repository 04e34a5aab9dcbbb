//! PodTemplate: a stored template for pods.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplate;
use serde_json::json;

use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path};
use crate::kinds::core::pod::defaults::pod_template;
use crate::kinds::core::pod::spec;
use crate::table::template::containers;
use crate::table::{self, Column, NAME, Printer};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    returns_deleted: true,
    warn: Some(warnings::template),
    behaviour: &Typed::<PodTemplate> {
        default: Some(default),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::validated()
    },
    ..Resource::BASE
};

fn default(template: &mut PodTemplate) {
    pod_template(template.template.get_or_insert_default());
}

impl Validate for PodTemplate {
    fn validate(errors: &mut Errors, object: &Self) {
        if let Some(template) = &object.template {
            spec::validate_template(errors, template, &Path::root("template"));
        }
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Containers", "Names of the containers."),
        Column::text("Images", "Images of the containers."),
        Column::text("Pod Labels", "Labels of the pods."),
    ],
    row: |object, _: Timestamp| {
        let (names, images) = containers(&object["template"]);
        vec![
            table::name(object),
            json!(names),
            json!(images),
            table::labels(&object["template"]["metadata"]["labels"]).into(),
        ]
    },
};
