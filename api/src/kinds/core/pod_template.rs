//! Defaults, validation and table columns of the PodTemplate kind, which stores a template for
//! pods.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplate;
use serde_json::json;

use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path};
use crate::kinds::core::pod::defaults::fill_pod_template_defaults;
use crate::kinds::core::pod::spec;
use crate::table::template::container_names_and_images;
use crate::table::{self, Column, NAME, Printer};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PodTemplate",
    plural: "podtemplates",
    singular: "podtemplate",
    returns_deleted: true,
    warn: Some(warnings::template),
    behaviour: &Typed::<PodTemplate> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

fn set_defaults(template: &mut PodTemplate) {
    fill_pod_template_defaults(template.template.get_or_insert_default());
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
        let (names, images) = container_names_and_images(&object["template"]);
        vec![
            table::name(object),
            json!(names),
            json!(images),
            table::format_labels(&object["template"]["metadata"]["labels"]).into(),
        ]
    },
};
