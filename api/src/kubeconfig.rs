//! Reads and edits the lists of clusters, users and contexts in a kubeconfig file.
//!
//! People edit these files, and other tools add fields to them. So the document is kept as untyped
//! JSON. This preserves unknown fields when Skiff changes the file.

use serde_json::{Value, json};

use crate::untyped::{Place as _, items};

/// Identifies one of the three lists in a kubeconfig: clusters, users or contexts.
#[derive(Debug, Clone, Copy)]
pub struct List {
    /// The name of the top-level field that contains the list, such as `clusters`.
    pub name: &'static str,
    /// Each item of a kubeconfig list has a `name` and one field with its settings. This is the
    /// name of that field, such as `cluster` in the list `clusters`.
    pub kind: &'static str,
}

/// The kubeconfig's list of API servers, each with its certificate authority.
pub const CLUSTERS: List = List { name: "clusters", kind: "cluster" };
/// The kubeconfig's list of users, each with its credentials.
pub const USERS: List = List { name: "users", kind: "user" };
/// The kubeconfig's list of contexts. A context combines a cluster and a user.
pub const CONTEXTS: List = List { name: "contexts", kind: "context" };

/// Returns a kubeconfig document that has no clusters, users or contexts.
pub fn empty() -> Value {
    json!({"apiVersion": "v1", "kind": "Config"})
}

impl List {
    /// Returns this list's entries in the kubeconfig `file`. Each entry has a `name` and a field
    /// with its settings.
    pub fn entries(self, file: &Value) -> &[Value] {
        items(&file[self.name])
    }

    /// Returns the settings of the first entry with the given name in this list of the kubeconfig.
    pub fn get<'a>(self, file: &'a Value, name: &str) -> Option<&'a Value> {
        self.entries(file).iter().find(|entry| entry["name"] == name).map(|entry| &entry[self.kind])
    }

    /// Returns the settings of the cluster or user in the kubeconfig's current context.
    pub fn current(self, file: &Value) -> Option<&Value> {
        let context = CONTEXTS.get(file, file["current-context"].as_str()?)?;
        self.get(file, context[self.kind].as_str()?)
    }

    /// Makes sure that this list of the kubeconfig has a cluster, user or context called `name`.
    /// Adds an empty one if necessary. Then returns all list items with that name, so that the
    /// caller can edit them. Returns `None` if the list is malformed.
    pub fn ensure<'a>(
        self,
        file: &'a mut Value,
        name: &str,
    ) -> Option<impl Iterator<Item = &'a mut Value>> {
        let list = file.place(&[self.name]);
        // kubectl writes null for an empty list.
        if list.is_null() {
            *list = json!([]);
        }
        let list = list.as_array_mut()?;
        if list.iter().all(|entry| entry["name"] != name) {
            list.push(json!({"name": name, self.kind: {}}));
        }
        Some(list.iter_mut().filter(move |entry| entry["name"] == name))
    }

    /// Calls `keeps` with the name of each entry, and removes the entry if the result is `false`.
    pub fn retain(self, file: &mut Value, keeps: impl Fn(&Value) -> bool) {
        if let Some(entries) = file.place(&[self.name]).as_array_mut() {
            entries.retain(|entry| keeps(&entry["name"]));
        }
    }
}
