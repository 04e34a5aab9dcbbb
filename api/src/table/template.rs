//! Columns of the kinds that create pods from a template.

use serde_json::{Value, json};

use super::{Column, format_selector};
use crate::untyped::items;

pub(crate) const CONTAINERS: Column =
    Column::wide("Containers", "Names of the containers in the template.");
pub(crate) const IMAGES: Column =
    Column::wide("Images", "Images of the containers in the template.");
pub(crate) const SELECTOR: Column = Column::wide("Selector", "Labels that the pods have.");

/// Columns of a kind with a pod template: name, its own, age, and the cells that
/// [`with_template`] adds.
macro_rules! templated {
    ($($own:expr),+ $(,)?) => {
        &[
            $crate::table::NAME,
            $($own,)+
            $crate::table::AGE,
            $crate::table::template::CONTAINERS,
            $crate::table::template::IMAGES,
            $crate::table::template::SELECTOR,
        ]
    };
}

pub(crate) use templated;

/// Adds the cells for containers, images and selector of a `spec` with a template.
pub(crate) fn append_template_cells(cells: Vec<Value>, spec: &Value) -> Vec<Value> {
    append_template_cells_with_selector(cells, spec, format_selector(&spec["selector"]))
}

/// As [`with_template`], with a `selector` that is text already.
pub(crate) fn append_template_cells_with_selector(
    mut cells: Vec<Value>,
    spec: &Value,
    selector: String,
) -> Vec<Value> {
    let (names, images) = container_names_and_images(&spec["template"]);
    cells.extend([json!(names), json!(images), json!(selector)]);
    cells
}

/// Names and images of the containers of a pod template.
pub(crate) fn container_names_and_images(template: &Value) -> (String, String) {
    let all = items(&template["spec"]["containers"]);
    let join = |field: &str| {
        all.iter()
            .map(|container| container[field].as_str().unwrap_or(""))
            .collect::<Vec<_>>()
            .join(",")
    };
    (join("name"), join("image"))
}
