//! Defines `Resource` and the types that it contains. A `Resource` is the catalogue entry for one
//! version of a kind.

use std::borrow::Cow;

use serde_json::Value;

use super::{Behaviour, DecodeError, Typed, find};
use crate::field::FieldError;
use crate::warnings::Warn;

/// The verbs of a resource that supports all standard API operations.
const ALL_VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// One served resource: a kind in one group and version.
#[derive(Clone, Copy)]
pub struct Resource {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// Version, such as `v1`.
    pub version: &'static str,
    /// Kind, such as `Pod`.
    pub kind: &'static str,
    /// Plural resource name, such as `pods`.
    pub plural: &'static str,
    /// Singular name, such as `pod`.
    pub singular: &'static str,
    /// The kind of a list of these objects. `None` means the usual name, which is the kind followed
    /// by `List`.
    pub list_kind: Option<&'static str>,
    /// Short names, such as `po`.
    pub short_names: &'static [&'static str],
    /// Categories, such as `all`.
    pub categories: &'static [&'static str],
    /// Whether each object of this kind belongs to a namespace. If not, the kind is cluster-scoped.
    pub namespaced: bool,
    /// The supported verbs, as API discovery spells them: `create`, `get`, `list`, `watch`,
    /// `update`, `patch`, `delete` and `deletecollection`.
    pub verbs: &'static [&'static str],
    /// Subresources in the order discovery shows them.
    pub subresources: &'static [Subresource],
    /// The functions that decode, default, validate and print objects of this kind.
    pub behaviour: &'static dyn Behaviour,
    /// The conversions to and from the stored version. Some served API versions need them, because
    /// their objects are stored under another group or version. Examples are the API versions that
    /// Kubernetes has removed. Another example is `events`, which two groups serve.
    pub legacy: Option<&'static Legacy>,
    /// The fields that the `scale` subresource reads and writes, if the kind has this subresource.
    pub scale: Option<&'static ScalePaths>,
    /// Whether a delete request without a propagation policy orphans the object's dependents
    /// instead of deleting them.
    pub orphans: bool,
    /// Whether a delete request returns the deleted object instead of a `Status`. Kubernetes does
    /// this for some kinds. Clients generated from the OpenAPI documents rely on it.
    pub returns_deleted: bool,
    /// Whether objects are encrypted at rest.
    pub encrypted: bool,
    /// Whether a PUT request creates the object if it does not exist. Kubernetes allows this for
    /// some kinds.
    pub created_by_update: bool,
    /// Whether an update must specify the `resourceVersion` of the object that it changes.
    pub needs_version: bool,
    /// Whether the kind has no effect, because no component of Skiff implements it. The API server
    /// stores such objects, and warns the client that they do nothing.
    pub inert: bool,
    /// The function that warns about valid fields that are probably mistakes.
    pub warn: Option<Warn>,
    /// The text of the `Warning` header, if Kubernetes still serves this version but has deprecated
    /// it.
    pub deprecated: Option<&'static str>,
}

impl Resource {
    /// The default values for the fields of a catalogue entry. Entries use them with
    /// `..Resource::BASE`.
    pub(crate) const BASE: Resource = Resource {
        group: "",
        version: "v1",
        kind: "",
        plural: "",
        singular: "",
        list_kind: None,
        short_names: &[],
        categories: &[],
        namespaced: true,
        verbs: ALL_VERBS,
        subresources: &[],
        behaviour: &Typed::<k8s_openapi::api::core::v1::ConfigMap>::PLAIN,
        legacy: None,
        scale: None,
        orphans: false,
        returns_deleted: false,
        encrypted: false,
        created_by_update: false,
        needs_version: false,
        inert: false,
        warn: None,
        deprecated: None,
    };

    /// Returns the `apiVersion` of the objects, such as `apps/v1`, or just `v1` for the core group.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the kind of a list of these objects, such as `PodList`.
    pub fn list_kind(&self) -> Cow<'static, str> {
        self.list_kind.map_or_else(|| format!("{}List", self.kind).into(), Cow::Borrowed)
    }

    /// Returns the `Resource` of this kind's stored API version. This is `self`, unless the objects
    /// are converted to another version for storage. Defaulting, validation, storage and printing
    /// use the returned `Resource`.
    pub fn stored(&'static self) -> &'static Resource {
        match self.legacy {
            // Look up the stored version among the built-in resources. The test
            // `views_point_to_entries` checks that every stored version exists, so only a bug can
            // make `find` fail.
            Some(legacy) => {
                let (group, version, plural) = legacy.current;
                find(group, version, plural).unwrap_or(self)
            }
            None => self,
        }
    }

    /// Returns the API version that `managedFields` records when a client writes to this resource.
    /// Normally, this is the resource's own version.
    ///
    /// In some API versions that Kubernetes has removed, the fields have other names than in the
    /// stored version. For these versions, the stored version is recorded instead.
    pub fn recorded_version(&'static self) -> String {
        match self.legacy {
            Some(legacy) if legacy.reshaped && !legacy.own_type => self.stored().api_version(),
            _ => self.api_version(),
        }
    }

    /// Converts a request body from this resource's API version to the stored version, and updates
    /// its `apiVersion`. Returns the paths of unknown fields.
    pub fn decode(&'static self, object: &mut Value) -> Result<Vec<String>, DecodeError> {
        let Some(legacy) = self.legacy else { return self.behaviour.normalize(object) };
        let mut unknown =
            if legacy.own_type { self.behaviour.normalize(object)? } else { Vec::new() };
        (legacy.to_current)(object);
        let stored = self.stored();
        set_api_version_and_kind(object, stored);
        unknown.extend(stored.behaviour.normalize(object)?);
        Ok(unknown)
    }

    /// Converts an object from its stored API version to the API version of this resource.
    pub fn encode(&'static self, object: &mut Value) {
        if let Some(legacy) = self.legacy {
            (legacy.from_current)(object);
            set_api_version_and_kind(object, self);
        }
    }

    /// Whether Kubernetes has removed this version of the kind. Skiff still serves such versions.
    /// API discovery hides them from some clients, and lists them without verbs for the other
    /// clients.
    pub fn is_dropped(&self) -> bool {
        self.legacy.is_some_and(|legacy| legacy.warning.is_some())
    }

    /// Returns the text of the `Warning` header if this version is deprecated or was removed from
    /// Kubernetes.
    pub fn warning(&self) -> Option<&'static str> {
        self.legacy.and_then(|legacy| legacy.warning).or(self.deprecated)
    }

    /// Removes the validation errors that do not apply to this version of the kind, because this
    /// version did not have the rule.
    pub fn excuse(&self, errors: &mut Vec<FieldError>) {
        if let Some(legacy) = self.legacy {
            errors.retain(|error| !(legacy.allows)(error));
        }
    }

    /// Finds the kind's subresource with the given name.
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }

    /// Whether objects of this kind are saved in the store, and can therefore be watched. Reviews,
    /// such as TokenReview, and Bindings are not stored.
    pub fn is_stored(&self) -> bool {
        self.verbs.contains(&"watch")
    }
}

/// Writes the entry's `apiVersion` and `kind` into an object.
fn set_api_version_and_kind(object: &mut Value, resource: &Resource) {
    if let Value::Object(map) = object {
        map.insert("apiVersion".into(), resource.api_version().into());
        map.insert("kind".into(), resource.kind.into());
    }
}

/// Describes a subresource, which is a part of an object that has its own URL, such as `pods/log`.
#[derive(Debug, Clone, Copy)]
pub struct Subresource {
    /// The subresource's name, such as `log`.
    pub name: &'static str,
    /// The kind of the objects that clients send to the subresource and receive from it. This kind
    /// can belong to another group and version than the parent. For example, `Scale` belongs to
    /// `autoscaling/v1`.
    pub kind: &'static str,
    /// The API group of the subresource's `kind`.
    pub group: &'static str,
    /// The API version of the subresource's `kind`.
    pub version: &'static str,
    /// The verbs that the subresource supports.
    pub verbs: &'static [&'static str],
}

/// Some API versions are served to clients, but their objects are stored in another version. This
/// type describes how to convert objects between the served version and the stored version.
#[derive(Debug)]
pub struct Legacy {
    /// Group, version and plural of the stored kind.
    pub current: (&'static str, &'static str, &'static str),
    /// Whether the served API version has its own Rust type. If so, a request body is checked
    /// against that type before it is converted to the stored version. API versions that Kubernetes
    /// has removed have no generated type, so their bodies are converted first.
    pub own_type: bool,
    /// Whether some fields have other names or locations than in the stored version.
    pub reshaped: bool,
    /// The text of the `Warning` header, if Kubernetes has removed this version.
    pub warning: Option<&'static str>,
    /// Converts an object from the old version to the current version.
    pub to_current: fn(&mut Value),
    /// Converts a stored object to the old version.
    pub from_current: fn(&mut Value),
    /// A function that returns `true` if a validation error must be ignored. Such an error comes
    /// from a rule of the stored API version that the client's API version did not have.
    pub allows: fn(&FieldError) -> bool,
}

/// The JSON pointers to the fields of an object that its `scale` subresource reads and writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScalePaths {
    /// The JSON pointer to the desired number of replicas.
    pub spec_replicas: &'static str,
    /// The JSON pointer to the observed number of replicas.
    pub status_replicas: &'static str,
    /// The JSON pointer to the pod selector. In a built-in kind, the selector is either a
    /// `LabelSelector` or a plain map of labels. In a custom kind, the selector is a string, and
    /// the pointer is empty if the CRD specifies no selector.
    pub selector: &'static str,
}
