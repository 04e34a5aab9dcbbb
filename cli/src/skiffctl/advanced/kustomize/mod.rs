//! An implementation of Kustomize, which builds objects from a `kustomization.yaml`. The flag `-k`
//! and the `kustomize` command use it.
//!
//! It supports the fields that most kustomizations use: resources (including directories),
//! components, generators, patches, images, replicas, name prefixes and suffixes, namespace,
//! labels, annotations and replacements. Any other field causes an error that contains the field's
//! name, so nothing is silently ignored. The `references` module updates references to renamed
//! objects.

mod fields;
mod generators;
mod merge;
mod patches;
mod places;
mod references;
mod replacements;
mod resource;
#[cfg(test)]
mod tests;
mod transformers;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::{items, text};

pub(crate) use self::generators::{HashInput, append_hash};
use self::resource::{Resource, check_unique_names, group_and_version};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::origin::{ManifestLocation, ManifestText, add_yaml_hint_to_error};

/// The possible names of a kustomization file. A directory must contain exactly one of them.
const KUSTOMIZATION_FILES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// The maximum nesting depth of kustomizations. The limit stops the build if directories include
/// each other in a cycle.
const MAX_DEPTH: usize = 50;

/// The arguments of `skiffctl kustomize`.
#[derive(Debug, Args)]
pub(crate) struct KustomizeArgs {
    /// Directory that contains a kustomization.yaml
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// Write the objects to this file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(crate) async fn run(_: &Session, args: KustomizeArgs) -> anyhow::Result<()> {
    let documents = build_objects(&args.directory)?;
    let documents = documents.iter().map(skiff_text::yaml::write).collect::<Result<Vec<_>, _>>()?;
    let text = documents.join("---\n");
    match &args.output {
        Some(path) => {
            std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
        }
        None => {
            skiff_util::console::write_raw(text);
            Ok(())
        }
    }
}

/// Builds the objects that the kustomization in `directory` describes.
fn build_objects(directory: &Path) -> anyhow::Result<Vec<Value>> {
    Ok(build_with_origins(directory)?.into_iter().map(|(object, _)| object).collect())
}

/// Builds the objects that the kustomization in `directory` describes. Each object comes with its
/// origin, which records the source locations of the object and of its patches.
pub(crate) fn build_with_origins(
    directory: &Path,
) -> anyhow::Result<Vec<(Value, ManifestLocation)>> {
    let mut resources = load_and_transform_resources(directory, None, 0)?;
    for resource in resources.iter_mut().filter(|resource| resource.needs_hash_suffix) {
        resource.remember_name_and_namespace();
        append_hash(&mut resource.object, HashInput::Content)?;
    }
    references::update_references(&mut resources)?;
    let mut objects: Vec<_> = resources.into_iter().filter_map(Resource::into_output).collect();
    objects.sort_by_key(|(object, _)| output_sort_key(object));
    Ok(objects)
}

/// Returns the key by which Kustomize sorts its output. An object comes after the objects that it
/// depends on.
fn output_sort_key(object: &Value) -> impl Ord + use<> {
    const KIND_ORDER: [&str; 22] = [
        "Namespace",
        "ResourceQuota",
        "StorageClass",
        "CustomResourceDefinition",
        "ServiceAccount",
        "PodSecurityPolicy",
        "Role",
        "ClusterRole",
        "RoleBinding",
        "ClusterRoleBinding",
        "ConfigMap",
        "Secret",
        "Endpoints",
        "Service",
        "LimitRange",
        "PriorityClass",
        "PersistentVolume",
        "PersistentVolumeClaim",
        "Deployment",
        "StatefulSet",
        "CronJob",
        "PodDisruptionBudget",
    ];
    let kind = text(&object["kind"]);
    let kind_rank = KIND_ORDER.iter().position(|known| *known == kind).unwrap_or(KIND_ORDER.len());
    let metadata = &object["metadata"];
    // Webhook configurations come last, because a webhook would reject other objects as long as its
    // Service is not running.
    let is_webhook = kind.ends_with("WebhookConfiguration");
    // An empty group or namespace is replaced by `~`, so that it sorts last.
    let (group, version) = group_and_version(object);
    let [group, namespace] =
        [group, text(&metadata["namespace"])].map(|part| if part.is_empty() { "~" } else { part });
    let name = text(&metadata["name"]);
    (is_webhook, kind_rank, format!("{group}_{version}_{kind}"), format!("{namespace}|{name}"))
}

/// Returns the value as a string, or `None` if the value is missing, empty or not a string.
fn non_empty_string(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Collects and transforms the resources of the kustomization in `directory`. If the directory is a
/// component, `parent` contains the resources of the including kustomization, and the component
/// starts with these resources.
fn load_and_transform_resources(
    directory: &Path,
    parent: Option<Vec<Resource>>,
    depth: usize,
) -> anyhow::Result<Vec<Resource>> {
    let directory_name = directory.display();
    if depth > MAX_DEPTH {
        bail!(
            "the kustomization in {directory_name} refers to itself, directly or through other \
             directories"
        );
    }
    let mut files =
        KUSTOMIZATION_FILES.iter().map(|name| directory.join(name)).filter(|path| path.is_file());
    let file = match (files.next(), files.next()) {
        (Some(file), None) => file,
        (None, _) => bail!(
            "unable to find one of {} in directory \"{directory_name}\"",
            KUSTOMIZATION_FILES.join(", ")
        ),
        _ => bail!(
            "{directory_name} contains more than one of the files {}; keep only one",
            KUSTOMIZATION_FILES.join(", ")
        ),
    };
    let content = manifest::read(&file).with_context(|| file.display().to_string())?;
    let build = || {
        let mut documents = skiff_text::yaml::read_all(&content)?;
        let [kustomization @ Value::Object(_)] = documents.as_mut_slice() else {
            bail!("the kustomization must be one mapping, such as `resources: []`");
        };
        for tag in fields::quote_integer_tags(kustomization, &content) {
            let file = file.display();
            warn(&format!("{file}: Kubernetes' kubectl refuses newTag: {tag}; put it in quotes"));
        }
        fields::check_kustomization(kustomization, &content)?;
        if depth > 0 && parent.is_some() != (kustomization["kind"] == "Component") {
            bail!(
                "the directory is listed in the wrong field; check the `kind` in its \
                 kustomization file. In the including file, list the kind Component under \
                 components, and the kind Kustomization under resources"
            );
        }
        apply_kustomization(directory, kustomization, parent.unwrap_or_default(), depth)
    };
    let built = build().map_err(|error| add_yaml_hint_to_error(&content, error));
    built.with_context(|| file.display().to_string())
}

/// Resolves the path of a file that a kustomization refers to. As in `kubectl`, the file must be
/// inside `directory`, so that somebody else's kustomization cannot upload the user's private
/// files.
fn resolve_file_inside(directory: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path =
        directory.join(name).canonicalize().with_context(|| format!("cannot read {name:?}"))?;
    if !path.starts_with(directory.canonicalize()?) || !path.is_file() {
        bail!(
            "{name:?} is not a file below {}; copy the file into that directory",
            directory.display()
        );
    }
    Ok(path)
}

/// Applies the fields of a kustomization in the same order as Kustomize. Each field works on the
/// results of the earlier fields.
fn apply_kustomization(
    directory: &Path,
    kustomization: &Value,
    mut resources: Vec<Resource>,
    depth: usize,
) -> anyhow::Result<Vec<Resource>> {
    let list = |field: &str| items(&kustomization[field]);
    for name in list("resources").iter().chain(list("bases")).map(text) {
        resources.extend(
            load_resources_entry(directory, name, depth)
                .with_context(|| format!("resource {name}"))?,
        );
    }
    check_unique_names(&resources)?;
    generators::generate_config_maps_and_secrets(directory, kustomization, &mut resources)?;
    for component in list("components") {
        resources = load_and_transform_resources(
            &directory.join(text(component)),
            Some(resources),
            depth + 1,
        )?;
    }
    patches::apply_patches(directory, kustomization, "patchesStrategicMerge", &mut resources)?;
    patches::apply_patches(directory, kustomization, "patches", &mut resources)?;
    for resource in &mut resources {
        if let Some(namespace) = non_empty_string(&kustomization["namespace"]) {
            transformers::set_namespace(resource, namespace);
        }
        transformers::add_name_prefix_and_suffix(resource, kustomization);
        transformers::add_labels_and_annotations(&mut resource.object, kustomization);
    }
    patches::apply_patches(directory, kustomization, "patchesJson6902", &mut resources)?;
    for entry in list("replicas") {
        transformers::set_replicas(&mut resources, entry)?;
    }
    for entry in list("images") {
        transformers::set_images(&mut resources, entry)?;
    }
    for (index, entry) in list("replacements").iter().enumerate() {
        replacements::apply_entry(directory, entry, &mut resources)
            .with_context(|| format!("replacements[{index}]"))?;
    }
    check_unique_names(&resources)?;
    Ok(resources)
}

/// Loads the objects of one entry in `resources`. The entry is a file or a directory.
fn load_resources_entry(
    directory: &Path,
    name: &str,
    depth: usize,
) -> anyhow::Result<Vec<Resource>> {
    let path = directory.join(name);
    if path.is_dir() {
        return load_and_transform_resources(&path, None, depth + 1);
    }
    if !path.is_file() {
        bail!(
            "the file or directory does not exist; remote resources need the standalone \
             `kustomize` tool"
        );
    }
    let content = manifest::read(&resolve_file_inside(directory, name)?)?;
    let documents = skiff_text::yaml::read_all_as_kustomize(&content)
        .map_err(|error| add_yaml_hint_to_error(&content, error.into()))?;
    let has_content = |document: &Value| {
        let is_empty_list = text(&document["kind"]).ends_with("List")
            && document.get("items") == Some(&Value::Null);
        !is_empty_list && document.as_object().is_none_or(|fields| !fields.is_empty())
    };
    let source = ManifestText::for_kustomization(&path.display().to_string(), &content);
    let manifests =
        manifest::manifests_from_documents(&source, documents, &has_content)?.into_iter();
    Ok(manifests
        .map(|loaded| Resource { origin: loaded.origin, ..Resource::new(loaded.object) })
        .collect())
}
