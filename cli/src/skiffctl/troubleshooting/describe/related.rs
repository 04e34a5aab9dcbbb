//! Reads the other objects that the description of an object mentions, such as its pods and Events.
//! A description is still useful without these objects, so a failed read returns `None` instead of
//! an error.

use serde_json::Value;

use super::super::events::last_seen;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::target::{self, FoundObject};

/// The object that is being described, and the session for reading related objects.
pub(super) struct RelatedObjects<'a> {
    pub(super) session: &'a Session,
    pub(super) found: &'a FoundObject,
}

impl RelatedObjects<'_> {
    /// Lists the objects of the type `resource` in the described object's namespace. If the
    /// described object has no namespace, lists them in all namespaces. Returns `None` if the
    /// request fails.
    pub(super) async fn list(&self, resource: &str, query: &str) -> Option<Vec<Value>> {
        let kind = self.session.kinds().await.ok()?.find(resource).ok()?;
        let namespace = self.found.object["metadata"]["namespace"].as_str();
        let list = self.session.get(&(kind.path(namespace) + query)).await.ok()?;
        Some(target::into_list_items(list))
    }

    /// Lists the pods that match a label selector. Returns `None` if they cannot be read.
    pub(super) async fn list_matching_pods(&self, selector: &Value) -> Option<Vec<Value>> {
        let selector = target::selector_text(selector)?;
        self.list("pods", &format!("?labelSelector={}", percent_encode(&selector))).await
    }

    /// Lists the Events of the described object, oldest first. Returns `None` if they cannot be
    /// read.
    pub(super) async fn list_events(&self) -> Option<Vec<Value>> {
        let metadata = &self.found.object["metadata"];
        let name = metadata["name"].as_str()?;
        let uid = metadata["uid"].as_str()?;
        let kind = self.session.kinds().await.ok()?.find("events.v1").ok()?;
        // The Events of a cluster-scoped object are stored in the namespace `default`.
        let namespace = metadata["namespace"].as_str().unwrap_or("default");
        let selector =
            format!("involvedObject.name={name},involvedObject.kind={}", self.found.kind.kind);
        let path =
            format!("{}?fieldSelector={}", kind.path(Some(namespace)), percent_encode(&selector));
        let mut events = target::into_list_items(self.session.get(&path).await.ok()?);
        // Skip the Events of earlier objects with the same name. In the Events of a node, a kubelet
        // writes the node's name into the UID field, so accept the name too.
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
