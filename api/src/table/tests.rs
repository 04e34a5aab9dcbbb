//! Tests that check the `kubectl get` printers of all kinds.

use serde_json::json;

use crate::catalogue;
use crate::kinds::testing::now;

#[test]
fn every_kind_prints_an_empty_object() {
    for resource in catalogue::all() {
        let columns = resource.behaviour.columns();
        let cells = resource.behaviour.row(&json!({"metadata": {"name": "x"}}), now());
        assert_eq!(cells.len(), columns.len(), "{} {}", resource.api_version(), resource.plural);
        assert!(columns.iter().all(|column| !column.description.is_empty()), "{}", resource.plural);
    }
}
