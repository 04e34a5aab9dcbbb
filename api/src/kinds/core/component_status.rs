//! Table columns of the ComponentStatus kind, which reports the health of a control plane
//! component.

use k8s_openapi::api::core::v1::ComponentStatus;

use crate::catalogue::{Resource, Typed};
use crate::conditions;
use crate::table::{self, Column, NAME, Printer};

pub(crate) const ENTRY: Resource = Resource {
    kind: "ComponentStatus",
    plural: "componentstatuses",
    singular: "componentstatus",
    short_names: &["cs"],
    namespaced: false,
    verbs: &["get", "list"],
    behaviour: &Typed::<ComponentStatus> { printer: &PRINTER, ..Typed::PLAIN },
    ..Resource::BASE
};

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Status", "Whether the component is healthy."),
        Column::text("Message", "What it says."),
        Column::text("Error", "What is wrong."),
    ],
    row: |object, _| {
        let healthy = conditions::find(conditions::of(object), "Healthy");
        let condition_field =
            |name: &str| healthy.map_or("", |healthy| table::text_or(&healthy[name], ""));
        let status = match condition_field("status") {
            "True" => "Healthy",
            "False" => "Unhealthy",
            _ => "Unknown",
        };
        vec![
            table::name(object),
            status.into(),
            condition_field("message").into(),
            condition_field("error").into(),
        ]
    },
};
