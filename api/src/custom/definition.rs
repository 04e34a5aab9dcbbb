//! CustomResourceDefinitions as the API server uses them.
//!
//! A definition is read from its stored bytes, which it keeps. Schemas make up nearly
//! all of it, and most kinds of a cluster are hardly ever used: a schema is compiled
//! when the first object needs it.

use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::Deserialize;
use serde_json::Value;

use super::rules::Rules;
use super::schema::Schema;

/// Stored bytes of a definition.
pub type Source = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// One CustomResourceDefinition.
pub struct Definition {
    /// Its name, `PLURAL.GROUP`.
    pub name: String,
    /// Its uid, which no other definition of that name has.
    pub uid: String,
    /// The API group.
    pub group: String,
    /// The names under which the kind is served.
    pub names: Names,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
    /// Whether the kind is served.
    pub established: bool,
    /// Whether it has all names that it asks for.
    pub has_all_names: bool,
    /// Whether the definition is being deleted.
    pub terminating: bool,
    /// Whether its objects have to be deleted before it.
    pub awaits_cleanup: bool,
    /// Number of changes of its specification.
    pub generation: i64,
    /// Whether unknown fields are kept in all objects, as with `v1beta1`.
    pub preserves_unknown: bool,
    /// Whether a webhook converts objects between versions.
    pub converts_by_webhook: bool,
    /// Its versions, in order of preference.
    pub versions: Vec<Version>,
    /// The revision that wrote it.
    pub revision: u64,
    conversion: OnceLock<Value>,
    source: Source,
}

/// Names of a kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Names {
    /// Plural name, such as `widgets`.
    pub plural: String,
    /// Singular name, such as `widget`.
    pub singular: String,
    /// Short names.
    pub short_names: Vec<String>,
    /// Kind, such as `Widget`.
    pub kind: String,
    /// Kind of a list.
    pub list_kind: String,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
}

/// One version of a custom kind.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Version {
    /// Its name, such as `v1`.
    pub name: String,
    /// Whether clients can use it.
    pub served: bool,
    /// Whether objects are stored in it.
    pub storage: bool,
    /// Whether requests get a warning.
    pub deprecated: bool,
    /// Text of the warning.
    pub deprecation_warning: Option<String>,
    /// The subresources `status` and `scale`.
    pub subresources: Subresources,
    /// Columns of `kubectl get`.
    pub additional_printer_columns: Vec<PrinterColumn>,
    /// Fields for field selectors.
    pub selectable_fields: Vec<SelectableField>,
    #[serde(skip)]
    schema: OnceLock<Schema>,
    #[serde(skip)]
    rules: OnceLock<Option<Rules>>,
}

/// Subresources of a version.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Subresources {
    /// Set if there is a `status`.
    pub status: Option<serde::de::IgnoredAny>,
    /// The fields behind `scale`.
    pub scale: Option<Scale>,
}

/// Paths of the fields behind `scale`, such as `.spec.replicas`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Scale {
    /// The desired number.
    pub spec_replicas_path: String,
    /// The observed number.
    pub status_replicas_path: String,
    /// The selector, as text.
    pub label_selector_path: Option<String>,
}

/// A column of `kubectl get`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PrinterColumn {
    /// Header.
    pub name: String,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub r#type: String,
    /// Format of the type.
    pub format: String,
    /// Meaning of the column.
    pub description: String,
    /// 0 is always shown, others with `-o wide`.
    pub priority: i32,
    /// Path of the value.
    pub json_path: String,
}

/// A field for field selectors.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SelectableField {
    /// Its path, such as `.spec.color`.
    pub json_path: String,
}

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

#[derive(Default, Deserialize)]
#[serde(default)]
struct Conversion {
    strategy: String,
}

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

/// The part of a definition with the schemas.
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

#[derive(Deserialize)]
struct Validation {
    #[serde(rename = "openAPIV3Schema")]
    schema: Option<Value>,
}

impl Definition {
    /// Reads a stored definition, written at `revision`.
    pub fn read(source: Source, revision: u64) -> Result<Self, String> {
        let stored: Stored =
            serde_json::from_slice((*source).as_ref()).map_err(|error| error.to_string())?;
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

    /// The definition without its bytes and schemas, with `version` as the first. That is
    /// enough for the last events of a watch.
    pub(super) fn to_outline(&self, version: &Version) -> Self {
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

    pub(super) fn is_outline(&self) -> bool {
        self.size() == 0
    }

    /// The version in which objects are stored.
    pub fn storage(&self) -> &Version {
        // Validation allows exactly one.
        static EMPTY_VERSION: std::sync::LazyLock<Version> =
            std::sync::LazyLock::new(Version::default);
        self.versions.iter().find(|version| version.storage).unwrap_or(&EMPTY_VERSION)
    }

    /// Its size in bytes.
    pub fn size(&self) -> usize {
        (*self.source).as_ref().len()
    }

    /// The version of that name.
    pub fn version(&self, name: &str) -> Option<&Version> {
        self.versions.iter().find(|version| version.name == name)
    }

    /// The compiled schema of a version.
    pub fn schema<'a>(&self, version: &'a Version) -> &'a Schema {
        version.schema.get_or_init(|| match self.raw_schema(&version.name) {
            Some(schema) => Schema::read(&schema),
            // Only definitions of `v1beta1` may have none.
            None => Schema { preserves_unknown: true, ..Schema::default() },
        })
    }

    /// The validation rules of a version, if it has any.
    pub fn rules<'a>(&self, version: &'a Version) -> Option<&'a Rules> {
        let compile_rules = || Rules::new(&self.raw_schema(&version.name)?);
        version.rules.get_or_init(compile_rules).as_ref()
    }

    /// `spec.conversion` as it was written.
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

    /// The schema of a version as it was written.
    pub fn raw_schema(&self, version: &str) -> Option<Value> {
        let schemas: Schemas = serde_json::from_slice((*self.source).as_ref()).ok()?;
        let matching =
            schemas.spec.versions.into_iter().find(|candidate| candidate.name == version)?;
        matching.schema?.schema
    }
}

/// Schemas can be very long.
impl fmt::Debug for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Definition({} at {})", self.name, self.revision)
    }
}
