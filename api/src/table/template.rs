//! Some kinds, such as Deployment and Job, create pods from a template. This module has the
//! `kubectl get` columns that these kinds share.

use serde_json::{Value, json};

use super::{Column, format_selector};
use crate::untyped::items;

pub(crate) const CONTAINERS: Column =
    Column::text_for_wide_output("Containers", "Names of the containers in the template.");
pub(crate) const IMAGES: Column =
    Column::text_for_wide_output("Images", "Images of the containers in the template.");
pub(crate) const SELECTOR: Column =
    Column::text_for_wide_output("Selector", "Labels that the pods have.");

/// Builds the list of columns for a kind with a pod template. The list has the name, the kind's own
/// columns, the age, and the columns whose cells [`append_template_cells`] adds.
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

/// Appends the cells for the container names, the images and the selector to a row. `spec` is the
/// spec of a kind with a pod template.
pub(crate) fn append_template_cells(cells: Vec<Value>, spec: &Value) -> Vec<Value> {
    append_template_cells_with_selector(cells, spec, format_selector(&spec["selector"]))
}

/// Appends the same cells as [`append_template_cells`], but takes a selector that is already
/// formatted as text.
pub(crate) fn append_template_cells_with_selector(
    mut cells: Vec<Value>,
    spec: &Value,
    selector: String,
) -> Vec<Value> {
    let (names, images) = container_names_and_images(&spec["template"]);
    cells.extend([json!(names), json!(images), json!(selector)]);
    cells
}

/// Returns the names and the images of a pod template's containers, as two comma-separated lists.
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
