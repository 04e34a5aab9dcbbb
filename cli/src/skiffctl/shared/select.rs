//! The flags that select objects: `-f`, `-l`, `--field-selector`, `--all` and `-A`.
//!
//! The values of these flags are private to this file. A command gets its targets from
//! [`SelectArgs::targets`], which either applies each flag or rejects the combination of flags.

use std::str::FromStr;

use anyhow::{Context, bail};
use clap::Args;
use skiff_api::selector::LabelSelector;

use super::connect::Session;
use super::discover::{Kind, percent_encode};
use super::manifest::{self, Manifest};
use super::origin::ManifestLocation;
use super::request::check_name;
use super::target::{self, ObjectSource, Target};
use crate::skiffctl::args::FileArgs;

/// A label selector or field selector from a flag. A blank selector counts as not set. It would
/// match every object, and it usually comes from a shell variable that is unset.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selector(Option<String>);

/// The error for a selector that has commas, but no terms.
#[derive(Debug, thiserror::Error)]
#[error("the selector contains only commas; specify terms such as KEY=VALUE")]
pub(crate) struct OnlyCommasError;

impl FromStr for Selector {
    type Err = OnlyCommasError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let has_terms = text.contains(|c: char| c != ',' && !c.is_whitespace());
        if !has_terms && text.contains(',') {
            return Err(OnlyCommasError);
        }
        Ok(Self(has_terms.then(|| text.to_owned())))
    }
}

impl Selector {
    pub(crate) fn text(&self) -> Option<&str> {
        self.0.as_deref()
    }

    pub(crate) fn has_selector_terms(&self) -> bool {
        self.0.is_some()
    }

    /// Parses this selector as a label selector.
    pub(crate) fn to_label_selector(&self) -> anyhow::Result<LabelSelector> {
        Ok(LabelSelector::parse(self.text().unwrap_or_default())?)
    }
}

/// Returns the URL query for a list request with these selectors. It is empty if neither selector
/// is set.
pub(crate) fn selector_query(labels: &Selector, fields: &Selector) -> String {
    let terms: Vec<String> = [("labelSelector", labels), ("fieldSelector", fields)]
        .iter()
        .filter_map(|(key, selector)| Some(format!("{key}={}", percent_encode(selector.text()?))))
        .collect();
    if terms.is_empty() { String::new() } else { format!("?{}", terms.join("&")) }
}

/// The flags that select objects by files, labels or fields instead of by name.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SelectArgs {
    /// The flags that specify manifest files.
    #[command(flatten)]
    files: FileArgs,
    /// Select objects with these labels, such as app=web
    #[arg(short = 'l', long, default_value = "", hide_default_value = true, value_name = "LABELS")]
    selector: Selector,
    /// Select objects with these field values, such as status.phase=Running
    #[arg(
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "FIELDS",
        hide_short_help = true
    )]
    field_selector: Selector,
    /// Select all objects of the type
    #[arg(long)]
    all: bool,
    /// Look in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Whether a command that names no object, such as `get pods`, selects all objects of the type.
    #[arg(skip)]
    type_means_all: bool,
    /// Whether `-l` is compared with the labels in the files, not with those in the cluster.
    #[arg(skip)]
    by_file_labels: bool,
}

impl SelectArgs {
    pub(crate) fn from_files(files: &FileArgs) -> Self {
        Self { files: files.clone(), ..Self::default() }
    }

    pub(crate) fn from_label_selector(selector: &Selector) -> Self {
        Self { selector: selector.clone(), ..Self::default() }
    }

    /// Returns a copy in which a type without a name selects all objects of that type, as in
    /// `get pods`.
    pub(crate) fn select_all_if_no_name_given(&self) -> Self {
        Self { type_means_all: true, all: false, ..self.clone() }
    }

    /// Returns a copy in which `--all` may be combined with names and selectors. They then narrow
    /// the selection instead of causing an error.
    pub(crate) fn allow_filters_with_all_flag(&self) -> Self {
        if self.all { self.select_all_if_no_name_given() } else { self.clone() }
    }

    /// Returns a copy of these flags in which the label selector `-l` is compared with the labels
    /// in the manifest files. By default, it is compared with the labels of the objects in the
    /// cluster. Only some of kubectl's commands use the labels in the files.
    pub(crate) fn match_selector_against_manifests(&self) -> Self {
        Self { by_file_labels: true, ..self.clone() }
    }

    pub(crate) fn all_namespaces(&self) -> bool {
        self.all_namespaces
    }

    pub(crate) fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// Returns `true` if the user has set a selector or `--all`.
    pub(crate) fn has_selector_or_all(&self) -> bool {
        self.all || self.has_selector()
    }

    /// Returns the URL path and query that list the selected objects of a type.
    pub(crate) fn list_path(&self, kind: &Kind, namespace: &str) -> String {
        kind.path((!self.all_namespaces).then_some(namespace))
            + &selector_query(&self.selector, &self.field_selector)
    }

    /// Converts the flags and the arguments `TYPE NAME…` into targets. A target without a name
    /// stands for all objects that [`Self::list_path`] lists.
    pub(crate) async fn targets(
        &self,
        session: &Session,
        words: &[String],
    ) -> anyhow::Result<Vec<Target>> {
        let targets = self.targets_with_manifest_locations(session, words).await?;
        Ok(targets.into_iter().map(|(target, _)| target).collect())
    }

    /// Returns the same targets as [`Self::targets`]. Each target that comes from a file also has
    /// its position in that file.
    pub(crate) async fn targets_with_manifest_locations(
        &self,
        session: &Session,
        words: &[String],
    ) -> anyhow::Result<Vec<(Target, ManifestLocation)>> {
        if self.all && self.has_selector() {
            bail!("cannot set --all and a selector at the same time");
        }
        if self.has_files() {
            let manifests =
                self.load_selected_manifests(session, words, ObjectSource::Server).await?;
            return Ok(manifests
                .into_iter()
                .map(|(target, manifest)| (target, manifest.origin))
                .collect());
        }
        let targets = target::parse_targets(session, words).await?;
        targets.iter().try_for_each(|target| self.check_target_against_flags(target))?;
        Ok(targets.into_iter().map(|target| (target, ManifestLocation::default())).collect())
    }

    /// Loads the objects in the files, and keeps those that match the label selector.
    pub(crate) async fn load_selected_manifests(
        &self,
        session: &Session,
        words: &[String],
        object_source: ObjectSource,
    ) -> anyhow::Result<Vec<(Target, Manifest)>> {
        if !words.is_empty() {
            bail!(
                "TYPE and NAME cannot be combined with files or --local; select the objects \
                 with -f only"
            );
        }
        if self.field_selector.has_selector_terms() {
            bail!(
                "--field-selector cannot filter the objects in files; use -l, or specify a \
                 resource type instead of the files"
            );
        }
        let labels = self.selector.to_label_selector()?;
        let local = object_source == ObjectSource::Files;
        let mut selected = Vec::new();
        for manifest in manifest::load(session, &self.files).await? {
            let Manifest { source, object, origin } = &manifest;
            let kind =
                if local { manifest.built_in_kind()? } else { manifest.kind(session).await? };
            let namespace = target::namespace_of(session, &kind, object)
                .map_err(|error| origin.add_manifest_hint_to_error(error))?;
            let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            if !local {
                let checked =
                    check_name(&name).map_err(|error| origin.add_manifest_hint_to_error(error));
                checked.with_context(|| format!("metadata.name in {source}"))?;
            }
            if self.all_namespaces
                && kind.namespaced
                && object["metadata"]["namespace"] != namespace
            {
                bail!(
                    "{} in {source} has no namespace; use -n instead of -A",
                    kind.type_and_name(&name)
                );
            }
            let matches = if local || self.by_file_labels || labels.is_empty() {
                manifest.matches_selector(&labels)?
            } else {
                labels.matches_object(&session.get(&kind.object_path(&namespace, &name)).await?)
            };
            if matches {
                selected.push((Target { kind, namespace, name: Some(name) }, manifest));
            }
        }
        Ok(selected)
    }

    fn has_selector(&self) -> bool {
        self.selector.has_selector_terms() || self.field_selector.has_selector_terms()
    }

    fn check_target_against_flags(&self, target: &Target) -> anyhow::Result<()> {
        match target.name {
            Some(_) if self.has_selector_or_all() => {
                bail!("a name cannot be combined with a selector or --all")
            }
            Some(_) if self.all_namespaces && target.kind.namespaced => {
                bail!("a resource cannot be retrieved by name across all namespaces")
            }
            None if !self.has_selector_or_all() && !self.type_means_all => bail!(
                "resource(s) were provided, but no name was specified; name the {}, or select \
                 them with -l or --all",
                target.kind.plural
            ),
            _ => Ok(()),
        }
    }
}
