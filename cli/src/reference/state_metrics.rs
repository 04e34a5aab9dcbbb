//! Generates the reference of the metrics at `/metrics/state`. Their names are computed at run
//! time, so this test renders the metrics of sample objects.

use serde_json::json;
use skiff_diagnosis::state_metrics::{KINDS, Page};

use super::generated::{check_or_update_page, code_list, escape_markdown, markdown_table};

#[test]
fn reference_is_current() {
    // Build one made-up Kubernetes object from which all metrics can be rendered. Some metrics are
    // omitted if a field is missing, so the object has all such fields.
    let cpu = json!({"cpu": "1"});
    let reason = json!({"reason": "Error"});
    let conditions = ["Ready", "PodScheduled", "Complete", "Failed"]
        .map(|name| json!({"type": name, "status": "True"}));
    let object = json!({
        "metadata": {"name": "a", "namespace": "a"},
        "spec": {"containers": [{"name": "a", "resources": {"requests": cpu, "limits": cpu}}]},
        "status": {
            "conditions": conditions,
            "capacity": cpu,
            "allocatable": cpu,
            "containerStatuses": [{
                "name": "a",
                "state": {"waiting": reason, "terminated": reason},
                "lastState": {"terminated": reason},
            }],
        },
    });
    let mut page = Page::default();
    for kind in KINDS {
        page.add(kind, object.to_string().as_bytes()).unwrap();
    }
    let page = page.finish();
    let rows = page.split("# HELP ").skip(1).map(|family| {
        let lines = Vec::from_iter(family.lines());
        let (name, help) = lines[0].split_once(' ').unwrap();
        let kind = lines[1].rsplit(' ').next().unwrap();
        let labels = lines[2].split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
        [code_list([name]), kind.to_owned(), code_list(labels), escape_markdown(help)]
    });
    let text = markdown_table(["Metric", "Type", "Labels", "Help"], rows);
    check_or_update_page("metrics.md", &[("state", text)]);
}
