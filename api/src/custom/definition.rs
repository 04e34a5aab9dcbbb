//! The parsed form of a CustomResourceDefinition (CRD), as the API server uses it.
//!
//! A [`Definition`] is parsed from the CRD's stored bytes, and keeps these bytes. Schemas make up
//! nearly all of a CRD, and most kinds of a cluster are rarely used. A schema is therefore compiled
//! only when the first object needs it.

use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::Deserialize;
use serde_json::Value;

use super::rules::Rules;
use super::schema::Schema;

/// The JSON bytes of a CRD, as they are in the store.
pub type Source = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// One CustomResourceDefinition.
pub struct Definition {
    /// The CRD's name, in the form `PLURAL.GROUP`.
    pub name: String,
    /// The CRD's UID. It distinguishes this CRD from earlier and later CRDs of the same name.
    pub uid: String,
    /// The API group.
    pub group: String,
    /// The names under which the kind is served.
    pub names: Names,
    /// Whether the custom resources of this kind belong to namespaces.
    pub namespaced: bool,
    /// Whether the CRD's condition `Established` is true, which means that its kind is served.
    pub established: bool,
    /// Whether all names in the CRD's `spec.names` have been accepted.
    pub has_all_names: bool,
    /// Whether the CRD is being deleted.
    pub terminating: bool,
    /// Whether the CRD has the finalizer that keeps it until its custom resources are deleted.
    pub awaits_cleanup: bool,
    /// The CRD's `metadata.generation`, which increases with each change of its `spec`.
    pub generation: i64,
    /// Whether all objects keep their unknown fields (`spec.preserveUnknownFields`), as they did
    /// with CRDs of the API version `v1beta1`.
    pub preserves_unknown: bool,
    /// Whether a webhook converts objects between versions.
    pub converts_by_webhook: bool,
    /// The versions of the custom kind, in the order of `spec.versions`.
    pub versions: Vec<Version>,
    /// The store revision at which the CRD was last written.
    pub revision: u64,
    conversion: OnceLock<Value>,
    source: Source,
}

/// The names of a custom kind, as in a CRD's `spec.names`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Names {
    /// Plural name, such as `widgets`.
    pub plural: String,
    /// Singular name, such as `widget`.
    pub singular: String,
    /// Abbreviations that clients such as kubectl accept instead of the plural name.
    pub short_names: Vec<String>,
    /// Kind, such as `Widget`.
    pub kind: String,
    /// The kind of a list of these objects, such as `WidgetList`.
    pub list_kind: String,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
}

/// One version of a custom kind.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Version {
    /// The name of the version, such as `v1`.
    pub name: String,
    /// Whether the API server serves this version to clients.
    pub served: bool,
    /// Whether objects are stored in this version.
    pub storage: bool,
    /// Whether this version is deprecated, so that each request for it gets a warning.
    pub deprecated: bool,
    /// The text that replaces the default deprecation warning.
    pub deprecation_warning: Option<String>,
    /// The subresources `status` and `scale`.
    pub subresources: Subresources,
    /// The columns that `kubectl get` shows in addition to the name.
    pub additional_printer_columns: Vec<PrinterColumn>,
    /// The fields that clients can use in field selectors.
    pub selectable_fields: Vec<SelectableField>,
    #[serde(skip)]
    schema: OnceLock<Schema>,
    #[serde(skip)]
    rules: OnceLock<Option<Rules>>,
}

/// The subresources that a CRD enables for one of its versions.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Subresources {
    /// `Some` if the `status` subresource is enabled.
    pub status: Option<serde::de::IgnoredAny>,
    /// The paths of the fields that the `scale` subresource uses, or `None` if it is disabled.
    pub scale: Option<Scale>,
}

/// Paths of the fields that the `scale` subresource reads and writes, such as `.spec.replicas`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Scale {
    /// Path of the field that contains the desired number of replicas.
    pub spec_replicas_path: String,
    /// Path of the field that contains the observed number of replicas.
    pub status_replicas_path: String,
    /// Path of the field that contains the label selector as a string.
    pub label_selector_path: Option<String>,
}

/// A column of `kubectl get`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PrinterColumn {
    /// The text in the column's header.
    pub name: String,
    /// The type of the column's values: `string`, `integer`, `number`, `boolean` or `date`.
    pub r#type: String,
    /// An OpenAPI format that describes the column's type more exactly, such as `int32`.
    pub format: String,
    /// A description of the column for human readers.
    pub description: String,
    /// A column with priority 0 is always shown. Other columns are shown only with `-o wide`.
    pub priority: i32,
    /// The JSONPath expression that selects the column's value in an object.
    pub json_path: String,
}

/// A field of a custom resource that clients can use in field selectors.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SelectableField {
    /// The path of the field, such as `.spec.color`.
    pub json_path: String,
}

/// The fields of a stored CRD that are parsed immediately. They do not include the schemas.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Stored {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    generation: i64,
    deletion_timestamp: Option<String>,
    finalizers: Vec<String>,
}

/// The fields of a CRD's `spec` that are parsed immediately. They do not include the schemas.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    group: String,
    names: Names,
    scope: String,
    versions: Vec<Version>,
    preserve_unknown_fields: bool,
    conversion: Option<Conversion>,
}

/// A CRD's `spec.conversion`, which says how objects are converted between the CRD's versions.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Conversion {
    strategy: String,
}

/// The `status` of a CRD.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    accepted_names: Names,
    conditions: Option<Vec<Condition>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

/// A stored CRD, reduced to the fields that lead to the schemas of its versions.
#[derive(Deserialize)]
struct Schemas {
    spec: SchemasSpec,
}

#[derive(Deserialize)]
struct SchemasSpec {
    versions: Vec<SchemaVersion>,
}

#[derive(Deserialize)]
struct SchemaVersion {
    name: String,
    schema: Option<Validation>,
}

/// The field `schema` of a CRD version, which Kubernetes calls `CustomResourceValidation`.
#[derive(Deserialize)]
struct Validation {
    #[serde(rename = "openAPIV3Schema")]
    schema: Option<Value>,
}

impl Definition {
    /// Parses a CRD from its stored bytes. `revision` is the store revision at which it was
    /// written.
    pub fn read(source: Source, revision: u64) -> serde_json::Result<Self> {
        let stored: Stored = serde_json::from_slice((*source).as_ref())?;
        let Stored { metadata, spec, status } = stored;
        let is_established = |condition: &Condition| {
            condition.r#type == super::ESTABLISHED && condition.status == "True"
        };
        Ok(Self {
            name: metadata.name,
            uid: metadata.uid,
            terminating: metadata.deletion_timestamp.is_some(),
            awaits_cleanup: metadata.finalizers.iter().any(|finalizer| finalizer == super::CLEANUP),
            generation: metadata.generation,
            has_all_names: spec.names == status.accepted_names,
            group: spec.group,
            namespaced: spec.scope == "Namespaced",
            preserves_unknown: spec.preserve_unknown_fields,
            converts_by_webhook: spec
                .conversion
                .is_some_and(|conversion| conversion.strategy == "Webhook"),
            versions: spec.versions,
            established: status.conditions.iter().flatten().any(is_established),
            names: status.accepted_names,
            revision,
            conversion: OnceLock::new(),
            source,
        })
    }

    /// Returns a small copy of this CRD, without the stored bytes and the schemas. The copy lists
    /// only two versions: first `version`, and then the storage version. It is enough for sending
    /// the last events of a watch after the CRD or the version has been deleted.
    pub(super) fn to_copy_without_schemas(&self, version: &Version) -> Self {
        let without_description =
            |column: &PrinterColumn| PrinterColumn { description: String::new(), ..column.clone() };
        let versions = [version, self.storage()].map(|version| Version {
            name: version.name.clone(),
            storage: version.storage,
            subresources: version.subresources.clone(),
            additional_printer_columns: version
                .additional_printer_columns
                .iter()
                .map(without_description)
                .collect(),
            selectable_fields: version.selectable_fields.clone(),
            ..Version::default()
        });
        let conversion = self.converts_by_webhook.then(|| self.conversion().clone());
        Self {
            name: self.name.clone(),
            uid: self.uid.clone(),
            group: self.group.clone(),
            names: self.names.clone(),
            versions: versions.into(),
            conversion: conversion.unwrap_or_default().into(),
            source: Arc::new(""),
            ..*self
        }
    }

    /// Whether this is a copy of a CRD without its schemas. Only such a copy is kept after the CRD
    /// or one of its versions was deleted.
    pub(super) fn is_copy_without_schemas(&self) -> bool {
        self.size() == 0
    }

    /// The version in which objects are stored.
    pub fn storage(&self) -> &Version {
        // This empty version is a fallback for a CRD without a storage version. It is normally
        // unused, because validation ensures that each CRD has exactly one storage version.
        static EMPTY_VERSION: std::sync::LazyLock<Version> =
            std::sync::LazyLock::new(Version::default);
        self.versions.iter().find(|version| version.storage).unwrap_or(&EMPTY_VERSION)
    }

    /// The size of the CRD's stored JSON, in bytes.
    pub fn size(&self) -> usize {
        (*self.source).as_ref().len()
    }

    /// Returns the version with the given name, or `None` if the CRD has no such version.
    pub fn version(&self, name: &str) -> Option<&Version> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// Returns the schema of a version. The first call compiles the schema.
    pub fn schema<'a>(&self, version: &'a Version) -> &'a Schema {
        version.schema.get_or_init(|| match self.raw_schema(&version.name) {
            Some(schema) => Schema::read(&schema),
            // Only CRDs of the API version `v1beta1` may have no schema.
            None => Schema { preserves_unknown: true, ..Schema::default() },
        })
    }

    /// Returns the compiled CEL validation rules of a version, or `None` if it has no rules.
    pub fn rules<'a>(&self, version: &'a Version) -> Option<&'a Rules> {
        let compile_rules = || Rules::new(&self.raw_schema(&version.name)?);
        version.rules.get_or_init(compile_rules).as_ref()
    }

    /// Returns the CRD's `spec.conversion` as JSON, or `null` if the CRD does not have this field.
    pub fn conversion(&self) -> &Value {
        self.conversion.get_or_init(|| self.parse_conversion().unwrap_or_default())
    }

    fn parse_conversion(&self) -> Option<Value> {
        #[derive(Deserialize)]
        struct Stored {
            spec: Spec,
        }
        #[derive(Deserialize)]
        struct Spec {
            conversion: Option<Value>,
        }
        serde_json::from_slice::<Stored>((*self.source).as_ref()).ok()?.spec.conversion
    }

    /// Returns the `openAPIV3Schema` of a version as uncompiled JSON, or `None` if there is none.
    pub(crate) fn raw_schema(&self, version: &str) -> Option<Value> {
        let schemas: Schemas = serde_json::from_slice((*self.source).as_ref()).ok()?;
        let matching =
            schemas.spec.versions.into_iter().find(|candidate| candidate.name == version)?;
        matching.schema?.schema
    }
}

/// Prints only the CRD's name and revision, because its schemas can be very long.
impl fmt::Debug for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Definition({} at {})", self.name, self.revision)
    }
}
