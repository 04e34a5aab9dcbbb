//! Finds container settings that are valid, but do not have the effect that their author expects.

use std::path::Path;

use skiff_api::quantity::Quantity;

use super::TracedContainer;
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::names::nearest;
use crate::object::Object;
use crate::trace::advice::{self, Finding};
use crate::trace::correction::Correction;

/// If an amount of memory or disk space is smaller than this, the user has probably forgotten or
/// mistyped the unit.
const MIN_PLAUSIBLE_BYTES: i64 = 100_000;

impl TracedContainer<'_> {
    /// Runs all checks of the container's settings. Returns each check's short name and the problem
    /// that it found, if any. The caller uses the name to give each warning a unique ID.
    pub(super) fn check_settings(&self) -> [(&str, Option<Finding>); 8] {
        [
            ("amount", self.find_wrong_resource_unit()),
            ("expansion", self.find_unexpanded_variable()),
            ("envFrom", self.find_file_used_as_variable()),
            ("mountPath", self.find_file_mounted_as_directory()),
            ("newline", self.find_newline_in_secret()),
            ("optional", self.find_mistyped_optional_key()),
            ("subPath", self.find_mount_of_missing_config_key()),
            ("outdated", self.find_outdated_configuration()),
        ]
    }

    /// Finds a request or limit of memory or disk space that is implausibly small, such as `128m`
    /// instead of `128Mi`.
    pub(super) fn find_wrong_resource_unit(&self) -> Option<Finding> {
        let resources = &self.spec.resources;
        let limits = resources.limits.iter().map(|amount| ("limits", amount));
        let mut amounts =
            limits.chain(resources.requests.iter().map(|amount| ("requests", amount)));
        amounts.find_map(|(field, (name, text))| {
            let bytes = text.parse::<Quantity>().ok()?.bytes();
            let (meaning, number) = match text.strip_suffix('m') {
                Some(number) => ("m means thousandths of a byte", number.to_owned()),
                None => ("this is a number of bytes", bytes.to_string()),
            };
            let is_measured_in_bytes = matches!(&**name, "memory" | "ephemeral-storage");
            (is_measured_in_bytes && (1..MIN_PLAUSIBLE_BYTES).contains(&bytes)).then(|| {
                Finding::new(
                    format!("The container's resources.{field}.{name} is {text}, and {meaning}"),
                    format!("Write the unit Mi or Gi, as in {number}Mi instead of {text}."),
                )
            })
        })
    }

    /// Finds an environment variable whose value comes from a Secret and ends with a newline.
    pub(super) fn find_newline_in_secret(&self) -> Option<Finding> {
        let mut secrets =
            self.spec.config_map_and_secret_refs().filter(|(kind, _)| *kind == Kind::Secret);
        secrets.find_map(|(kind, source)| {
            let mut values = self.find_in_namespace(kind, &source.name)?.data.iter();
            let (key, _) = values.find(|(key, value)| {
                value.has_stray_newline && reference_includes_key(&source.key, key)
            })?;
            Some(Finding::new(
                format!(
                    "Key {key} of Secret {} ends with a newline, which becomes part of the \
                     variable",
                    source.name
                ),
                "Encode the value with echo -n, or write it under stringData.",
            ))
        })
    }

    /// Finds an environment variable with `optional: true` whose key does not exist in its
    /// ConfigMap or Secret. That alone is normal. So the variable is reported only if an almost
    /// equal key exists, which suggests a typo.
    fn find_mistyped_optional_key(&self) -> Option<Finding> {
        self.spec.config_map_and_secret_refs().filter(|(_, source)| source.optional).find_map(
            |(kind, source)| {
                let object = self
                    .find_in_namespace(kind, &source.name)
                    .filter(|object| !object.data.contains_key(&source.key))?;
                let similar =
                    object.data_keys().filter(|key| key.len().abs_diff(source.key.len()) < 2);
                Some(Finding::new(
                    format!(
                        "{} {} lacks the optional key {}, so the environment variable is not set",
                        kind.name(),
                        source.name,
                        source.key
                    ),
                    Correction::to(&source.key, nearest(&source.key, similar)?).advise("the key")
                        + ".",
                ))
            },
        )
    }

    /// Finds a `subPath` that names no file of its ConfigMap or Secret volume.
    pub(super) fn find_mount_of_missing_config_key(&self) -> Option<Finding> {
        self.spec.volume_mounts.iter().find_map(|mount| {
            let sub_path = mount.sub_path.trim_start_matches("./");
            let volume = self.find_volume(&mount.name)?;
            let (kind, source) = volume.config_map_and_secret_refs().next()?;
            let object = self.find_in_namespace(kind, &source.name)?;
            // An item's path can contain directories, and `subPath` may name such a directory.
            let files = self.files_in_volume(&mount.name);
            let exists = files.iter().any(|file| Path::new(file).starts_with(sub_path));
            if sub_path.is_empty() || exists || !volume.projected.sources.is_empty() {
                return None;
            }

            let title = object.kind_and_name();
            let files_in_volume = match source.items.is_empty() {
                true => format!("a key of {title}"),
                false => format!("the path of an item of volume {}", mount.name),
            };
            let remedy = match Correction::find(sub_path, files) {
                Some(correction) => correction.advise("subPath") + ".",
                None => format!("Add the key {sub_path} to {title}."),
            };
            Some(Finding::new(
                format!(
                    "The subPath {sub_path} is not {files_in_volume}, so the mount is an empty \
                     directory"
                ),
                remedy,
            ))
        })
    }

    /// Finds a whole ConfigMap or Secret that is mounted at a path meant for just one of its files.
    /// The path then becomes a directory.
    pub(super) fn find_file_mounted_as_directory(&self) -> Option<Finding> {
        let mut whole_volume_mounts =
            self.spec.volume_mounts.iter().filter(|mount| mount.sub_path.is_empty());
        whole_volume_mounts.find_map(|mount| {
            let path = &mount.mount_path;
            let file = path.rsplit('/').next().filter(|file| file.contains('.'))?;
            let (kind, source) =
                self.find_volume(&mount.name)?.config_map_and_secret_refs().next()?;
            self.find_in_namespace(kind, &source.name)?.data_keys().any(|key| key == file).then(
                || {
                    Finding::new(
                        format!(
                            "The mount {path} is a directory, and the file is inside that directory"
                        ),
                        format!("Add subPath: {file} to the mount."),
                    )
                },
            )
        })
    }

    /// Finds a ConfigMap or Secret that has changed since the container started. Environment
    /// variables and files with `subPath` do not see such a change, because they are copied only at
    /// the start.
    fn find_outdated_configuration(&self) -> Option<Finding> {
        let variables = self.spec.config_map_and_secret_refs();
        let variables = variables.filter_map(|(kind, source)| {
            Some((self.find_in_namespace(kind, &source.name)?, &*source.key, "variables"))
        });
        let files =
            self.sub_path_sources().map(|(object, key)| (object, key, "files with subPath"));
        let (object, _, copies) = variables
            .chain(files)
            .find(|(object, key, _)| self.has_key_changed_since_container_start(object, key))?;
        Some(Finding::new(
            format!(
                "{} {} has changed since the container started, and {copies} keep their old \
                 values",
                object.kind.name(),
                object.name()
            ),
            format!(
                "To use the new values, {}",
                advice::how_to_replace_pod(self.cluster, self.pod)
            ),
        ))
    }

    /// Returns whether `key` of the ConfigMap or Secret `object` changed after the container
    /// started. An empty `key` means any key.
    fn has_key_changed_since_container_start(&self, object: &Object, key: &str) -> bool {
        let Some(running) = &self.status.state.running else { return false };
        let is_later = |time: Option<jiff::Timestamp>| {
            time.zip(running.started_at)
                .is_some_and(|(time, start)| time.as_second() > start.as_second())
        };
        let changes = object.data.iter().filter_map(|(key, value)| {
            Some((
                key,
                object
                    .marks
                    .write_that_reached_milestone(&Milestone::Value(key.clone(), value.hash))?,
            ))
        });
        if changes.clone().next().is_none() {
            // The keys of this ConfigMap or Secret were set before its oldest cached version, so
            // their times are unknown. Use `managedFields` instead. It records only the time of the
            // last write to any key.
            let mut managers = object.metadata.managed_fields.iter();
            return managers
                .any(|manager| manager.fields_v1.data.is_some() && is_later(manager.time));
        }
        let mut relevant_changes =
            changes.filter(|(changed_key, _)| reference_includes_key(key, changed_key));
        relevant_changes.any(|(_, change)| match self.earliest_record_of_container_start() {
            Some(start) => change.revision > start.revision,
            None => is_later(change.time),
        })
    }

    /// Returns the keys that the container mounts with `subPath`. Each key comes with its ConfigMap
    /// or Secret.
    fn sub_path_sources(&self) -> impl Iterator<Item = (&Object, &str)> {
        self.spec.volume_mounts.iter().filter(|mount| !mount.sub_path.is_empty()).filter_map(
            |mount| {
                let volume = self
                    .find_volume(&mount.name)
                    .filter(|volume| volume.projected.sources.is_empty())?;
                let (kind, source) = volume
                    .config_map_and_secret_refs()
                    .find(|(_, source)| source.items.is_empty())?;
                Some((
                    self.find_in_namespace(kind, &source.name)?,
                    mount.sub_path.trim_start_matches("./"),
                ))
            },
        )
    }
}

/// Returns whether a reference to the key `wanted` includes `key`. A reference with an empty key
/// includes all keys.
fn reference_includes_key(wanted: &str, key: &str) -> bool {
    wanted.is_empty() || wanted == key
}
