//! Entries of the catalogue.

use std::borrow::Cow;

use serde_json::Value;

use super::{Behaviour, Typed, find};
use crate::field::FieldError;
use crate::warnings::Warn;

/// Verbs of a kind that is stored and can be changed in every way.
pub const ALL_VERBS: &[&str] =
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
    /// Kind of a list, if it is another than the kind with `List` behind it.
    pub list_kind: Option<&'static str>,
    /// Short names, such as `po`.
    pub short_names: &'static [&'static str],
    /// Categories, such as `all`.
    pub categories: &'static [&'static str],
    /// Whether objects live in a namespace.
    pub namespaced: bool,
    /// Verbs in discovery's spelling (`create`, `get`, `list`, `watch`,
    /// `update`, `patch`, `delete`, `deletecollection`).
    pub verbs: &'static [&'static str],
    /// Subresources in the order discovery shows them.
    pub subresources: &'static [Subresource],
    /// Functions over the objects of the kind.
    pub behaviour: &'static dyn Behaviour,
    /// Conversions of a kind that is stored in another group or version: dropped
    /// versions, and pairs such as `events`.
    pub legacy: Option<&'static Legacy>,
    /// Fields behind the `scale` subresource.
    pub scale: Option<&'static ScalePaths>,
    /// Whether a deletion that names no propagation policy leaves the dependents.
    pub orphans: bool,
    /// Whether the response to a deletion is the deleted object, as upstream
    /// chose for some kinds, instead of a `Status`. Clients that are generated
    /// from the API's description rely on it.
    pub returns_deleted: bool,
    /// Whether objects are encrypted at rest.
    pub encrypted: bool,
    /// Whether a PUT of a missing object creates it, as upstream chose for some kinds.
    pub created_by_update: bool,
    /// Whether an update has to name the `resourceVersion` that it changes.
    pub needs_version: bool,
    /// Whether no component implements the kind. Its objects are stored without
    /// effect, and a warning says so.
    pub inert: bool,
    /// Warnings about fields that are valid but probably mistakes.
    pub warn: Option<Warn>,
    /// Text of the `Warning` header for a current version that upstream has
    /// deprecated.
    pub deprecated: Option<&'static str>,
}

impl Resource {
    /// Default values of entries.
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

    /// `apps/v1`, or `v1` for the core group.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Kind of a list.
    pub fn list_kind(&self) -> Cow<'static, str> {
        self.list_kind.map_or_else(|| format!("{}List", self.kind).into(), Cow::Borrowed)
    }

    /// The entry under which objects are stored: itself, or for a view the
    /// kind it maps to. Defaulting, validation, storage and printing use it.
    pub fn stored(&'static self) -> &'static Resource {
        match self.legacy {
            // A view of a kind that is not served would be our own bug; the
            // test `views_point_to_entries` keeps it out.
            Some(legacy) => {
                let (group, version, plural) = legacy.current;
                find(group, version, plural).unwrap_or(self)
            }
            None => self,
        }
    }

    /// API version of managed fields for writes through this entry: its own, or the
    /// stored one for a dropped version whose field names differ.
    pub fn recorded_version(&'static self) -> String {
        match self.legacy {
            Some(legacy) if legacy.reshaped && !legacy.own_type => self.stored().api_version(),
            _ => self.api_version(),
        }
    }

    /// Reads a body in this entry's shape and leaves it in the stored shape,
    /// `apiVersion` included. Returns the paths of unknown fields.
    pub fn decode(&'static self, object: &mut Value) -> Result<Vec<String>, String> {
        let Some(legacy) = self.legacy else { return self.behaviour.normalize(object) };
        let mut unknown =
            if legacy.own_type { self.behaviour.normalize(object)? } else { Vec::new() };
        (legacy.to_current)(object);
        let stored = self.stored();
        set_api_version_and_kind(object, stored);
        unknown.extend(stored.behaviour.normalize(object)?);
        Ok(unknown)
    }

    /// Converts a stored object to this entry's version.
    pub fn encode(&'static self, object: &mut Value) {
        if let Some(legacy) = self.legacy {
            (legacy.from_current)(object);
            set_api_version_and_kind(object, self);
        }
    }

    /// Whether Kubernetes has dropped this version of the kind. Such versions are
    /// served, but not listed in discovery.
    pub fn is_dropped(&self) -> bool {
        self.legacy.is_some_and(|legacy| legacy.warning.is_some())
    }

    /// Text of the `Warning` header for this version.
    pub fn warning(&self) -> Option<&'static str> {
        self.legacy.and_then(|legacy| legacy.warning).or(self.deprecated)
    }

    /// Removes errors for rules that this version of the kind does not have.
    pub fn excuse(&self, errors: &mut Vec<FieldError>) {
        if let Some(legacy) = self.legacy {
            errors.retain(|error| !(legacy.allows)(error));
        }
    }

    /// The subresource of that name.
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }

    /// Whether objects of the kind are stored, and so can be watched. Reviews and
    /// bindings are not.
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

/// A subresource such as `pods/log`.
#[derive(Debug, Clone, Copy)]
pub struct Subresource {
    /// Its name, such as `log`.
    pub name: &'static str,
    /// The kind it exchanges, with group and version where they differ from
    /// the parent's (`Scale` is `autoscaling/v1`).
    pub kind: &'static str,
    /// Group of `kind`.
    pub group: &'static str,
    /// Version of `kind`.
    pub version: &'static str,
    /// Its verbs.
    pub verbs: &'static [&'static str],
}

/// Conversions between a view of a kind and its stored version.
#[derive(Debug)]
pub struct Legacy {
    /// Group, version and plural of the stored kind.
    pub current: (&'static str, &'static str, &'static str),
    /// Whether the entry's behaviour has the view's own type. Dropped versions have
    /// no generated type and are converted first.
    pub own_type: bool,
    /// Whether the names or places of fields differ from the stored kind.
    pub reshaped: bool,
    /// Text of the `Warning` header for a dropped version.
    pub warning: Option<&'static str>,
    /// Rewrites an object of the old version into the current one.
    pub to_current: fn(&mut Value),
    /// Rewrites a stored object into the old version.
    pub from_current: fn(&mut Value),
    /// Whether the old version accepted objects with this error.
    pub allows: fn(&FieldError) -> bool,
}

/// JSON pointers to the fields behind the `scale` subresource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScalePaths {
    /// The desired number.
    pub spec_replicas: &'static str,
    /// The observed number.
    pub status_replicas: &'static str,
    /// The selector: a `LabelSelector`, or a plain map of labels.
    pub selector: &'static str,
}
