//! Reads the objects that a page mentions besides its own. A page is useful
//! without them, so failures leave them out.

use serde_json::Value;

use super::super::events::last_seen;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::target::{self, FoundObject};

/// The described object, and access to others.
pub(super) struct RelatedObjects<'a> {
    pub(super) session: &'a Session,
    pub(super) found: &'a FoundObject,
}

impl RelatedObjects<'_> {
    /// Objects of a type in the object's namespace, or in all for objects without
    /// one.
    pub(super) async fn list(&self, resource: &str, query: &str) -> Option<Vec<Value>> {
        let kind = self.session.kinds().await.ok()?.find(resource).ok()?;
        let namespace = self.found.object["metadata"]["namespace"].as_str();
        let list = self.session.get(&(kind.path(namespace) + query)).await.ok()?;
        Some(target::into_list_items(list))
    }

    /// Pods that a selector matches.
    pub(super) async fn list_matching_pods(&self, selector: &Value) -> Option<Vec<Value>> {
        let selector = target::selector_text(selector)?;
        self.list("pods", &format!("?labelSelector={}", percent_encode(&selector))).await
    }

    /// Events of the object, oldest first.
    pub(super) async fn list_events(&self) -> Option<Vec<Value>> {
        let metadata = &self.found.object["metadata"];
        let name = metadata["name"].as_str()?;
        let uid = metadata["uid"].as_str()?;
        let kind = self.session.kinds().await.ok()?.find("events.v1").ok()?;
        // Objects without a namespace have their events in `default`.
        let namespace = metadata["namespace"].as_str().unwrap_or("default");
        let selector =
            format!("involvedObject.name={name},involvedObject.kind={}", self.found.kind.kind);
        let path =
            format!("{}?fieldSelector={}", kind.path(Some(namespace)), percent_encode(&selector));
        let mut events = target::into_list_items(self.session.get(&path).await.ok()?);
        // Kubelets name a node by its name instead of its UID.
        events.retain(|event| {
            let involved_uid = event["involvedObject"]["uid"].as_str().unwrap_or_default();
            involved_uid.is_empty()
                || involved_uid == uid
                || (self.found.kind.kind == "Node" && involved_uid == name)
        });
        events.sort_by_key(last_seen);
        Some(events)
    }
}
