//! The namespace and name that identify a policy, a pod or another object.

use serde_json::Value;

use crate::object::Metadata;

/// Namespace and name of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    pub(crate) namespace: Box<str>,
    pub(crate) name: Box<str>,
}

impl Name {
    /// Reads the namespace and the name from an object's metadata.
    pub fn of(object: &Value) -> Self {
        let Metadata { namespace, name, .. } = Metadata::of(object);
        Self { namespace, name }
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
