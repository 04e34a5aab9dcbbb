//! Reads the other objects that the description of an object mentions, such as its pods and Events.
//! A description is still useful without these objects, so a failed read returns `None` instead of
//! an error.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::Event;
use serde::de::DeserializeOwned;
use skiff_api::meta;

use super::super::events::last_seen;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::typed::{self, text};

/// The object that is being described, and the session for reading related objects.
pub(super) struct RelatedObjects<'a> {
    pub(super) session: &'a Session,
    pub(super) found: &'a FoundObject,
}

/// Selects the objects of a list.
pub(super) enum Filter<'a> {
    All,
    /// The objects that match this label selector.
    Labels(&'a str),
    /// The objects that match this field selector.
    Fields(&'a str),
}

impl RelatedObjects<'_> {
    /// Lists objects in the described object's namespace. If the described object has no namespace,
    /// lists them in all namespaces.
    pub(super) async fn list<T>(&self, filter: Filter<'_>) -> Option<Vec<T>>
    where
        T: Resource + DeserializeOwned,
    {
        self.list_in_namespace(self.namespace(), filter).await
    }

    /// Lists objects in `namespace`, or in all namespaces if `namespace` is `None`.
    pub(super) async fn list_in_namespace<T>(
        &self,
        namespace: Option<&str>,
        filter: Filter<'_>,
    ) -> Option<Vec<T>>
    where
        T: Resource + DeserializeOwned,
    {
        let path = Kind::built_in(T::API_VERSION, T::KIND)?.path(namespace);
        let query = match filter {
            Filter::All => String::new(),
            Filter::Labels(selector) => format!("?labelSelector={}", percent_encode(selector)),
            Filter::Fields(selector) => format!("?fieldSelector={}", percent_encode(selector)),
        };
        let list = self.session.get(&format!("{path}{query}")).await.ok()?;
        Some(target::into_list_items(list).iter().filter_map(typed::decode_or_warn).collect())
    }

    /// Lists the Events of the described object, oldest first.
    pub(super) async fn list_events(&self) -> Option<Vec<Event>> {
        let kind = &self.found.kind.kind;
        let name = self.found.name();
        let uid = meta::uid(&self.found.object);
        if uid.is_empty() {
            return None;
        }
        // The Events of a cluster-scoped object are stored in the namespace `default`.
        let namespace = self.namespace().unwrap_or("default");
        let selector = format!("involvedObject.name={name},involvedObject.kind={kind}");
        let mut events: Vec<Event> =
            self.list_in_namespace(Some(namespace), Filter::Fields(&selector)).await?;
        // Skip the Events of earlier objects with the same name. In the Events of a node, a kubelet
        // writes the node's name into the UID field, so accept the name too.
        events.retain(|event| {
            let involved_uid = text(&event.involved_object.uid);
            involved_uid.is_empty()
                || involved_uid == uid
                || (kind == "Node" && involved_uid == name)
        });
        events.sort_by_key(last_seen);
        Some(events)
    }

    fn namespace(&self) -> Option<&str> {
        Some(meta::namespace(&self.found.object)).filter(|namespace| !namespace.is_empty())
    }
}
